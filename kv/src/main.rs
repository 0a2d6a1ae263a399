//! `kv`: a replicated key-value database. `kv --help` explains the commands.

mod cli;

fn main() -> std::process::ExitCode {
    cli::run()
}
