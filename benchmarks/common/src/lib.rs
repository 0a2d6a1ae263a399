//! What the benchmarks' programs share.
//!
//! `served` starts three processes of `baseline`, `library`, `raft-rs` or `traits`. Each of these
//! programs implements [`Service`] and calls [`serve`], so they all get the same [`Command`]s from
//! the same clients.

mod arguments;
mod calls;
mod clients;
mod command;
mod control;

pub use arguments::{Arguments, MEMBERS};
pub use calls::{Caller, Outcome, new_call, receive};
pub use command::{Command, Data, Encoded, VALUE_BYTES, text};
pub use control::{Service, serve};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use std::time::Duration;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The CPU time that this process has used so far.
pub fn cpu_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process can read its own usage");
    let total = usage.user_time() + usage.system_time();
    Duration::from_micros(total.num_microseconds() as u64)
}
