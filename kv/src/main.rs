//! `kv`: a replicated key-value database. `kv --help` explains the commands.

mod cli;

/// Most of kv's memory is allocated on one thread and freed on another, which the allocator of the C
/// library is slow at.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cli::run()
}
