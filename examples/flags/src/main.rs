//! Feature flags that survive the loss of a machine. `flags` is the service, `shards` replicates
//! it, and `web` puts it on HTTP.

mod cli;
mod flags;
mod shards;
mod web;

fn main() -> std::process::ExitCode {
    cli::main()
}
