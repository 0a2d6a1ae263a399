//! What Raft's log holds for a [`Store`](crate::Store).
//!
//! Commands and states are only bytes here. A replica can therefore store them, vote on them and
//! send them to others even if its own program cannot read them.

use super::check::{CheckResult, Hashing};
use super::commands::Commands;
use super::nomination::Nominees;
use crate::api::store::Position;
use little_raft::{Entry, LogId, LogUpdate, Snapshot, StateMachineTransition};
use serde::{Deserialize, Serialize};

/// The bytes that we count for an entry besides its commands. On disk, an entry that is written by
/// itself takes at least a sector.
pub(crate) const ENTRY_BYTES: usize = 512;

/// One item of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transition {
    /// An empty transition. The core appends a `Noop` for each new leader, and the library appends
    /// one whenever it needs an entry.
    Noop,
    /// Commands that the user has submitted at one replica.
    Commands {
        /// The stream of the commands, which lets the submitting replica recognize its own
        /// commands.
        stream: StreamID,
        /// The encoded commands.
        commands: Commands,
    },
    /// Asks every replica for a digest of its state.
    ComputeHash {
        /// Whether the operator has asked for this round. If so, the replicas read their data,
        /// rather than rely on a stored digest.
        is_requested: bool,
        /// How the replicas compute their digests.
        hashing: Hashing,
    },
    /// The result of a consistency check, against which each replica verifies its digest.
    VerifyHash(CheckResult),
    /// The learners that are to become voters from now on.
    Nominate(Nominees),
}

/// A *stream* is the sequence of commands that one replica sends to the leader of one term. Its ID
/// is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StreamID(#[serde(with = "postcard::fixint::le")] pub(crate) u64);

impl StreamID {
    /// The stream of a leader's [stamps](crate::Handle::stamp_entries), which have no caller.
    pub(crate) const STAMPS: StreamID = StreamID(0);
}

impl Transition {
    /// Roughly how many bytes the transition takes up in a queue or in the log.
    pub(crate) fn size(&self) -> usize {
        match self {
            Transition::Commands { commands, .. } => commands.size(),
            _ => 0,
        }
    }

    /// The transition's commands, if it has any.
    pub fn commands(&self) -> Commands {
        match self {
            Transition::Commands { commands, .. } => commands.clone(),
            _ => Commands::default(),
        }
    }
}

pub(crate) fn entry_size(entry: &Entry<Transition>) -> usize {
    entry.transitions.iter().map(Transition::size).sum()
}

// A replica recognizes its commands by their stream and their order, so we have no use for IDs.
impl StateMachineTransition for Transition {
    type TransitionID = ();

    fn get_id(&self) {}
}

pub(crate) fn snapshot_at<D>(last: LogId, data: D) -> Snapshot<D> {
    Snapshot { last_included_index: last.index, last_included_term: last.term, data }
}

pub(crate) fn with_snapshot<D, NewD>(
    update: LogUpdate<Transition, D>, snapshot: Option<Snapshot<NewD>>,
) -> LogUpdate<Transition, NewD> {
    let LogUpdate { term, voted_for, base, membership, first, entries, snapshot: _ } = update;
    LogUpdate { term, voted_for, base, membership, first, entries, snapshot }
}

/// Whether a stored log has this entry, or has it as its base.
pub(crate) fn contains<D>(log: &LogUpdate<Transition, D>, id: LogId) -> bool {
    let entry = id.index.checked_sub(log.first).and_then(|offset| log.entries.get(offset));
    id == log.base || entry.is_some_and(|entry| entry.term == id.term)
}

/// The last entry of a stored log that is not just part of a consistency check, or else its base.
pub(crate) fn last_entry_before_checks<D>(log: &LogUpdate<Transition, D>) -> LogId {
    let is_check =
        |it: &Transition| matches!(it, Transition::ComputeHash { .. } | Transition::VerifyHash(_));
    let offset = log.entries.iter().rposition(|entry| !entry.transitions.iter().all(is_check));
    offset.map_or(log.base, |offset| LogId {
        term: log.entries[offset].term,
        index: log.first + offset,
    })
}

/// The last entry of a stored log or an update, or its base if no entries follow the base.
pub(crate) fn last_entry<D>(log: &LogUpdate<Transition, D>) -> LogId {
    let term = log.entries.last().map_or(log.base.term, |entry| entry.term);
    LogId { term, index: log.first + log.entries.len() - 1 }
}

impl Position {
    /// Whether a store at this position can simply go on with a log, which has a snapshot up to
    /// `snapshot`. If not, it needs that snapshot.
    pub(crate) fn continues<D>(self, log: &LogUpdate<Transition, D>, snapshot: LogId) -> bool {
        self.last >= snapshot && contains(log, self.last)
    }

    /// Whether the store has a command that a log with this last entry lacks.
    pub(crate) fn is_beyond(self, last: LogId) -> bool {
        (self.last, self.commands) > (last, 0)
    }
}
