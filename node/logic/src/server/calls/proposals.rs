//! Tracks commands on the leader, from their arrival until the applier gets them.
//!
//! Invariant: each command gets exactly one reply. If its entry is committed while this node is
//! still the leader, the applier sends the result. Otherwise we send `Retry`, which is safe because
//! the client's session detects duplicates.

use super::admission::LARGE_RESULT;
use crate::budget::{Budget, REQUEST_OVERHEAD, Reservation};
use crate::fsm::tasks::Task;
use crate::metrics::Metrics;
use crate::proto::frame::{ConnectionID, Origin};
use crate::proto::log::{Batch, Command, ENTRY_OVERHEAD, NodeRaft};
use crate::server::io::{Action, Outbox, Party};
use crate::server::log::replication::MAX_ENTRY;
use bytes::Bytes;
use little_raft::LogId;
use std::collections::BTreeMap;
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

/// We propose an entry with this many commands even if more keep arriving. The value is arbitrary.
/// By then, each command's share of the fsync is small, and waiting only adds latency.
const ENOUGH_COMMANDS: usize = 200;
/// The capacity that we keep for the next entry. It fits `ENOUGH_COMMANDS` of a kilobyte each.
const KEPT_BUFFER: usize = 256 << 10;
/// The origin of the leader's own commands. No connection has this ID.
const NOBODY: Origin = Origin { connection: ConnectionID(0), tag: 0 };

#[derive(Debug)]
pub(crate) struct Proposals {
    budget: Budget,
    next: NextEntry,
    /// The number of commands in `next` at the previous poll, so that we can tell whether it is
    /// still filling.
    earlier_commands: usize,
    in_flight: BTreeMap<LogId, Proposed>,
}

#[derive(Debug, Default)]
struct NextEntry {
    commands: Vec<u8>,
    /// Where the reply to each command goes.
    origins: Vec<Origin>,
    reservations: Vec<Reservation>,
    /// If true, we propose the entry even if it has no commands.
    is_due: bool,
}

#[derive(Debug)]
struct Proposed {
    at: Duration,
    origins: Vec<Origin>,
    reservations: Vec<Reservation>,
}

/// Charges a command and its expected result to the budget, and adds the reservations to `to`.
///
/// Commands that a peer has forwarded use `replication`, a share that the leader has little other
/// use for, so they don't compete with those of our own clients. A client's large result is charged
/// to `replies`, which is where admission looks for room. Any other result is charged along with
/// its command.
pub(crate) fn reserve(
    budget: &Budget, party: Party, bytes: usize, result_bytes: usize, to: &mut Vec<Reservation>,
) {
    let share = if party == Party::Peer { &budget.replication } else { &budget.commands };
    if party == Party::Client && result_bytes > LARGE_RESULT {
        share.reserve_in(to, bytes + REQUEST_OVERHEAD);
        budget.replies.reserve_in(to, result_bytes);
    } else {
        share.reserve_in(to, bytes + REQUEST_OVERHEAD + result_bytes);
    }
}

impl Proposals {
    pub(crate) fn new(budget: Budget) -> Proposals {
        let next = NextEntry::default();
        Proposals { budget, next, earlier_commands: 0, in_flight: BTreeMap::new() }
    }

    pub(crate) fn has_capacity_for(&self, bytes: usize) -> bool {
        self.next.commands.len() + bytes <= MAX_ENTRY
    }

    /// Adds a client's command to the next entry.
    pub(crate) fn add(
        &mut self, origin: Origin, party: Party, command: &[u8], result_bytes: usize,
    ) {
        Batch::push(&mut self.next.commands, command);
        self.next.origins.push(origin);
        reserve(&self.budget, party, command.len(), result_bytes, &mut self.next.reservations);
    }

    /// Adds one of the leader's own commands, which has no client to reply to.
    pub(crate) fn add_own(&mut self, command: &Command<'_>) {
        self.add(NOBODY, Party::Unknown, &command.to_bytes(0), 0);
    }

    /// Makes sure that the next entry gets proposed, even if it is empty.
    pub(crate) fn force(&mut self) {
        self.next.is_due = true;
    }

    pub(crate) fn has_next(&self) -> bool {
        !self.next.origins.is_empty() || self.next.is_due
    }

    /// Whether the next entry should stay open for one more poll, because commands keep arriving.
    /// Each entry costs every node an fsync, however small it is.
    pub(crate) fn poll_growth(&mut self) -> bool {
        let commands = self.next.origins.len();
        let earlier = replace(&mut self.earlier_commands, commands);
        // It takes two new commands to count as growth. A single one may come from a lone client,
        // which would gain nothing from waiting.
        commands >= earlier + 2 && commands < ENOUGH_COMMANDS
    }

    /// Proposes the next entry, stamped with the cluster time `time`.
    pub(crate) fn propose(
        &mut self, now: Duration, time: u64, raft: &mut NodeRaft, io: &mut Outbox,
    ) {
        let NextEntry { mut commands, origins, reservations, .. } = take(&mut self.next);
        self.earlier_commands = 0;
        // The log gets a copy without spare capacity, and the next entry reuses the buffer.
        let batch = Batch { time, commands: Bytes::copy_from_slice(&commands), ..Batch::default() };
        commands.clear();
        commands.shrink_to(KEPT_BUFFER);
        self.next.commands = commands;
        match raft.propose(Arc::new(vec![batch])) {
            Some(id) => {
                drop(self.in_flight.insert(id, Proposed { at: now, origins, reservations }))
            }
            None => io.retry(origins),
        }
    }

    /// Hands a committed entry to the applier. Entries that we replay while the state is loading
    /// are not charged to the budget. They could fill it, and the cluster may need this node to
    /// accept new entries in the meantime.
    pub(crate) fn apply(
        &mut self, now: Duration, id: LogId, batch: Batch, is_loading: bool, metrics: &Metrics,
        io: &mut Outbox,
    ) {
        let bytes = if is_loading { 0 } else { batch.commands.len() + ENTRY_OVERHEAD as usize };
        let (origins, reservations) = match self.in_flight.remove(&id) {
            Some(Proposed { at, origins, reservations }) => {
                metrics.commit_seconds.record(now - at);
                (origins, reservations)
            }
            // Another node admitted these commands, but they take up our memory until they are
            // applied.
            None => (Vec::new(), vec![self.budget.replication.reserve(bytes)]),
        };
        io.push(Action::Apply(Task::Apply { id, batch, origins, reservations }));
    }

    /// Called when this node stops being the leader. Tells all waiting clients to retry.
    pub(crate) fn abandon(&mut self, io: &mut Outbox) {
        for proposed in take(&mut self.in_flight).into_values() {
            io.retry(proposed.origins);
        }
        io.retry(take(&mut self.next).origins);
    }
}
