#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// The user's program and the operator's command share `admin_dir` and `protocol`. `server`,
// `metrics` and `metrics_port` run in the program. `cli` parses a command, `online` and `offline`
// carry it out, and `display` prints the result, with `text`. `signals` ends a process that is
// interrupted.

mod admin_dir;
mod cli;
mod display;
#[cfg(feature = "prometheus")]
mod metric_help;
#[cfg(feature = "prometheus")]
mod metrics;
#[cfg(feature = "prometheus")]
mod metrics_port;
mod offline;
mod online;
mod protocol;
mod server;
mod signals;
mod table;
mod text;

pub use cli::{command, run, run_to};
#[cfg(feature = "prometheus")]
pub use metrics::metrics_of;
pub use online::ask;
pub use server::Admin;

// Not part of the public API. The commands of kv and `little_raft_methods` use these.
#[doc(hidden)]
pub use {
    signals::delete_scratch_on_signal, signals::exit_on_signal_as_pid_1, table::table,
    text::escape, text::escape_lines,
};
