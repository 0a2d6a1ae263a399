//! The next release of `flags`. Only its `flags.rs` has changed.

#[path = "../cli.rs"]
mod cli;
mod flags;
#[path = "../shards.rs"]
mod shards;
#[path = "../web.rs"]
mod web;

fn main() -> std::process::ExitCode {
    cli::main()
}
