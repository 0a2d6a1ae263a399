//! What Raft's log holds for a [`State`](crate::State).
//!
//! Commands and states are only bytes here. A replica can therefore store them, vote on them and
//! send them to others even if its own program cannot read them.

use bytes::Bytes;
use little_raft::{LogId, LogUpdate, StateMachineTransition};
use serde::{Deserialize, Serialize};

/// One item of a log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Transition {
    /// What the core appends for each new leader.
    Noop,
    /// The end of the group. Nothing after it is ever applied.
    Dissolve,
    /// A command of the user's.
    Command {
        /// Lets the replica at which the command was submitted recognize it.
        stream: StreamID,
        /// The encoded command.
        command: Bytes,
    },
}

/// A *stream* is the sequence of commands that one replica sends to the leader of one term. Its ID
/// is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StreamID(#[serde(with = "postcard::fixint::le")] pub(crate) u64);

impl Transition {
    /// Roughly how many bytes this takes up in a queue or in the log.
    pub(crate) fn size(&self) -> usize {
        match self {
            Transition::Noop | Transition::Dissolve => 0,
            Transition::Command { command, .. } => queued_size(command),
        }
    }
}

/// What we count for these bytes in a queue. Even an empty item needs some bookkeeping.
pub(crate) fn queued_size(bytes: &[u8]) -> usize {
    const OVERHEAD: usize = 32;
    bytes.len() + OVERHEAD
}

// A replica recognizes its commands by their stream and their order, so we have no use for IDs.
impl StateMachineTransition for Transition {
    type TransitionID = ();

    fn get_id(&self) {}
}

/// Whether a stored log has this entry, or has it as its base.
pub(crate) fn contains<D>(log: &LogUpdate<Transition, D>, id: LogId) -> bool {
    let entry = id.index.checked_sub(log.first).and_then(|offset| log.entries.get(offset));
    id == log.base || entry.is_some_and(|entry| entry.term == id.term)
}

/// The last entry of a stored log or an update, or its base if there are no entries after that.
pub(crate) fn last_entry<D>(log: &LogUpdate<Transition, D>) -> LogId {
    let term = log.entries.last().map_or(log.base.term, |entry| entry.term);
    LogId { term, index: log.first + log.entries.len() - 1 }
}
