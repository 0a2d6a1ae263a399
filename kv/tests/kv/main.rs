//! All of kv's integration tests. They share one binary, because linking is slow.

mod api;
mod cli;
mod common;
mod config;
mod conformance;
mod etcd_flags;
mod exit_codes;
mod formats;
mod http;
mod inputs;
mod lock;
mod members;
mod operations;
mod page;
mod processes;
mod readme;
mod recovery;
mod security;
mod snapshots;
mod store;
#[cfg(target_os = "linux")]
mod strangers;
mod upgrade;
mod watches;
