//! How we set the library up: its timeouts, the transitions and the state machine.

use little_raft::{Index, Snapshot};
use std::time::Duration;

/// The time between two heartbeats, and how far a timeout moves the clock.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(5);
/// The election timeout. It does not have to be random, because the checker decides when a timer
/// expires. In a real cluster it is longer than the heartbeat interval. We make it shorter, so that
/// a leader that gets no responses steps down at its second heartbeat rather than later, which
/// leaves fewer states.
pub(crate) const ELECTION: Duration = Duration::from_secs(3);
/// Every input takes a little time.
pub(crate) const TICK: Duration = Duration::from_micros(1);

/// The transitions that we replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transition {
    /// The no-op that each new leader appends.
    Noop,
    /// A user's proposal. Proposals are numbered from 1.
    Proposal(u8),
}

/// An entry of the log.
pub type Entry = little_raft::Entry<Transition>;
/// Our state machine is simply the list of all entries that it has applied.
pub(crate) type Applied = Vec<Entry>;
pub(crate) type Raft = little_raft::raft::Raft<Transition, Applied>;
pub(crate) type Log = little_raft::raft::Log<Transition, Applied>;
pub(crate) type LogUpdate = little_raft::LogUpdate<Transition, Applied>;
pub(crate) type Message = little_raft::Message<Transition, Applied>;

/// A snapshot of `applied`, if that has grown by `delta` entries since the snapshot at `previous`.
pub(crate) fn due_snapshot(
    applied: &[Entry], previous: Index, delta: usize,
) -> Option<Snapshot<Applied>> {
    if delta == 0 || applied.len() < previous + delta {
        return None;
    }
    Some(Snapshot {
        last_included_index: applied.len(),
        last_included_term: applied.last()?.term,
        data: applied.to_vec(),
    })
}
