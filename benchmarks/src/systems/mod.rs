//! The systems that are measured, each in its own file. To add one, write a file, and name it in
//! [`all`].

mod little_raft;
mod omnipaxos;
mod openraft;
mod tikv_raft;

use crate::client::Measurement;
use crate::scenario::{Scenario, Setup};

/// The maximum number of applied commands that any system keeps in a replica's log. At this size
/// the log fits in the CPU's caches, and compaction is still almost free.
const RETAINED: usize = 16 * 1024;

pub struct System {
    pub name: &'static str,
    /// One line for `--list`: what it is, and how it is used.
    pub about: &'static str,
    /// The name of its package in `Cargo.lock`, for its version in the report.
    pub package: &'static str,
    pub supports: fn(&Scenario) -> bool,
    /// Runs in a process of its own, so it does not have to clean up threads or memory.
    pub measure: fn(&Setup) -> Result<Measurement, String>,
}

pub fn all() -> Vec<System> {
    vec![
        omnipaxos::batched(),
        omnipaxos::one_by_one(),
        tikv_raft::system(),
        tikv_raft::without_yield(),
        openraft::system(),
        little_raft::system(),
        little_raft::pure_in_threads(),
    ]
}

pub fn named(name: &str) -> Option<System> {
    all().into_iter().find(|system| system.name == name)
}

/// Calls a generic function with the command type that a scenario's payload asks for.
macro_rules! with_command {
    ($payload:expr, $function:ident($($argument:expr),*)) => {
        match $payload {
            $crate::scenario::Payload::Fixed16 => {
                $function::<$crate::command::Fixed<16>>($($argument),*)
            }
            $crate::scenario::Payload::Fixed256 => {
                $function::<$crate::command::Fixed<256>>($($argument),*)
            }
            $crate::scenario::Payload::Bytes16 => {
                $function::<$crate::command::Counted<16>>($($argument),*)
            }
            $crate::scenario::Payload::Bytes256 => {
                $function::<$crate::command::Counted<256>>($($argument),*)
            }
        }
    };
}
pub(crate) use with_command;
