#![doc = include_str!("../README.md")]

// `admin_dir` and `protocol` are what the two sides share. `server` and `gauges` run in the
// program. `cli` parses a command, `online` and `offline` carry it out, and `display` prints the
// result.

mod admin_dir;
mod cli;
mod display;
mod gauges;
mod offline;
mod online;
mod protocol;
mod server;

pub use cli::{command, run, run_to};
pub use gauges::Gauges;
pub use online::ask;
pub use server::Admin;
