//! The systems that are measured, each in its own file. To add one, write a file, and name it in
//! [`all`].

mod little_raft;
mod omnipaxos;
mod openraft;
mod tikv_raft;

use crate::client::Measurement;
use crate::node::{Node, REPLICAS};
use crate::scenario::{Mode, Setup};
use crate::{one_thread, threads};

/// The maximum number of applied commands that any system keeps in a replica's log. At this size
/// the log fits in the CPU's caches, and compaction is still almost free.
const RETAINED: usize = 16 * 1024;

pub struct System {
    pub name: &'static str,
    /// The modes in which it can run.
    pub modes: &'static [Mode],
    /// Runs in a process of its own, so it does not have to clean up threads or memory.
    pub measure: fn(&Setup) -> Result<Measurement, String>,
}

pub fn all() -> Vec<System> {
    vec![
        little_raft::with_replica(),
        little_raft::system(),
        omnipaxos::batched(),
        omnipaxos::one_by_one(),
        tikv_raft::system(),
        openraft::system(),
    ]
}

pub fn named(name: &str) -> Option<System> {
    all().into_iter().find(|system| system.name == name)
}

/// Measures three nodes, with one thread or several as the scenario says.
fn measure<N: Node>(setup: &Setup, nodes: [N; REPLICAS]) -> Result<Measurement, String> {
    match setup.scenario.mode {
        Mode::OneThread => one_thread::measure(setup, nodes),
        Mode::Blocking | Mode::Spinning => threads::measure(setup, nodes),
    }
}

/// Calls a generic function with the command type that a scenario's payload asks for.
macro_rules! with_command {
    ($payload:expr, $function:ident($($argument:expr),*)) => {
        match $payload {
            $crate::scenario::Payload::ByValue => {
                $function::<$crate::command::Fixed>($($argument),*)
            }
            $crate::scenario::Payload::Bytes => {
                $function::<$crate::command::Counted>($($argument),*)
            }
        }
    };
}
pub(crate) use with_command;
