#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// `admin_dir` and `protocol` are what the two sides share. `server`, `metrics` and `metrics_port`
// run in the program. `cli` parses a command, `online` and `offline` carry it out, and `display` prints the
// result.

mod admin_dir;
mod cli;
mod display;
#[cfg(feature = "prometheus")]
mod metrics;
#[cfg(feature = "prometheus")]
mod metrics_port;
mod offline;
mod online;
mod protocol;
mod server;

pub use cli::{command, run, run_to};
#[cfg(feature = "prometheus")]
pub use metrics::metrics_of;
pub use online::ask;
pub use server::Admin;
