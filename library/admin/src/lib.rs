#![doc = include_str!("../README.md")]

// `admin_dir` and `protocol` are what the two sides share. `server` and `reporter` run in the
// program. `cli` parses a command, `online` and `offline` carry it out, and `display` prints the
// result.

mod admin_dir;
mod cli;
mod display;
mod offline;
mod online;
mod protocol;
mod reporter;
mod server;

pub use cli::{command, run, run_to};
pub use online::ask;
pub use reporter::Reporter;
pub use server::Admin;
