#![doc = include_str!("../README.md")]

pub use little_raft::raft::ReadIndex;
pub use little_raft_cluster::storage::{append, append_to};

use little_raft::raft::Raft;
use little_raft::{Entry, Hint, Index, LogId, LogUpdate, Membership, Message, ReadState};
use little_raft::{RejectionReason, ReplicaID, Request, Snapshot, Status};
use std::collections::BTreeSet;
use std::io;
use std::mem::take;
use std::ops::{Deref, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

/// Returns the membership of a new cluster with these voters and no learners.
pub fn founding_membership(voters: impl IntoIterator<Item = ReplicaID>) -> Membership {
    let mut membership = Membership::default();
    membership.voters.extend(voters);
    membership
}

/// The work to do at the end of an iteration. Handle the fields in the order in which they appear.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ready<T, D = Vec<u8>> {
    /// Messages that promise nothing about the disk, and so may be sent before the fsync.
    pub before_persist: Vec<Message<T, D>>,
    /// What to persist. Call [`Protocol::persisted`] once it is durable.
    pub update: Option<LogUpdate<T, D>>,
    /// Messages to send only once the update is durable, or right away if there is none.
    pub after_persist: Vec<Message<T, D>>,
}

/// One replica, as a state machine that does no I/O.
///
/// An iteration of your loop consists of any number of calls to [`step`](Self::step),
/// [`hint`](Self::hint), [`propose`](Self::propose), [`read_index`](Self::read_index) and
/// [`request`](Self::request), followed by one call to [`ready`](Self::ready). After that, load the
/// snapshot of [`take_restore`](Self::take_restore) into your state machine if there is one, and
/// apply the entries of [`next_to_apply`](Self::next_to_apply). Wherever a method takes `now`, pass
/// the time on a monotonic clock since this replica started.
///
/// Only the methods can change the state of the protocol, so this does not compile:
///
/// ```compile_fail,E0594
/// fn break_the_protocol(raft: &mut little_raft_sans_io::Protocol<String>) {
///     raft.term = 0;
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Protocol<T, D = Vec<u8>> {
    raft: Raft<T, D>,
}

impl<T: Clone, D: Clone> Protocol<T, D> {
    /// Creates a replica of a new cluster with these voters. For a replica that is going to join an
    /// existing cluster, pass no voters. [`Replica::new`](little_raft::Replica::new) explains the
    /// no-op and the timeouts. `seed` must differ between replicas, and from one start to the next.
    ///
    /// # Panics
    /// Later calls panic if `election_timeout` is an empty range.
    pub fn new(
        id: ReplicaID, voters: BTreeSet<ReplicaID>, noop: T, heartbeat_timeout: Duration,
        election_timeout: RangeInclusive<Duration>, seed: u64,
    ) -> Self {
        let raft = Raft::new(id, voters, noop, heartbeat_timeout, election_timeout, seed);
        Protocol { raft }
    }

    /// Resumes from what [`Storage::load`](little_raft::Storage::load) returned. `applied` is the
    /// index of the last entry that your state machine already reflects. Call this before anything
    /// else.
    ///
    /// # Errors
    /// If what was stored contradicts itself, or if the log ends before `applied`.
    pub fn load(&mut self, stored: Option<LogUpdate<T, D>>, applied: Index) -> io::Result<()> {
        self.raft.load(stored, applied)
    }

    /// Limits replication. A message is full once its entries hold `max_batch` transitions, and a
    /// peer gets no more entries while `max_inflight` of them are unacknowledged. Both default to
    /// 4,096, and must be at least 1.
    pub fn set_limits(&mut self, max_batch: usize, max_inflight: usize) {
        self.raft.max_batch = max_batch;
        self.raft.max_inflight = max_inflight;
    }

    /// Sets when this replica campaigns, unless it hears from a leader first.
    pub fn campaign_at(&mut self, time: Duration) {
        self.raft.election_at = time;
    }

    /// Handles a message from another replica.
    pub fn step(&mut self, now: Duration, message: Message<T, D>) {
        self.advance_clock(now);
        self.raft.step(message);
    }

    /// Handles a hint from the transport about another replica.
    pub fn hint(&mut self, now: Duration, hint: Hint) {
        self.advance_clock(now);
        self.raft.hint(hint);
    }

    /// The protocol subtracts earlier times from the present one, so its clock must not go back,
    /// even if the caller's does.
    fn advance_clock(&mut self, now: Duration) {
        self.raft.now = now.max(self.raft.now);
    }

    /// Appends the transitions to the log as one entry, and returns its ID. They will be applied if
    /// and only if the entry with that ID is committed. Returns `None` if this replica is not the
    /// leader, or is about to step down.
    pub fn propose(&mut self, transitions: Arc<Vec<T>>) -> Option<LogId> {
        self.raft.propose(transitions)
    }

    /// Begins a linearizable read (thesis §6.4). Only messages that are sent later can confirm it,
    /// so read the clock again before you call [`ready`](Self::ready).
    pub fn read_index(&mut self) -> ReadIndex {
        self.raft.read_index()
    }

    /// Whether a read can be answered from the state machine now. `None` if it has to wait.
    pub fn read_state(&self, read: ReadIndex) -> Option<ReadState> {
        self.raft.read_state(read)
    }

    /// Begins a membership change or a leadership transfer.
    ///
    /// # Errors
    /// Returns the reason if the request is rejected, in which case nothing has changed.
    pub fn request(&mut self, request: Request) -> Result<(), RejectionReason> {
        self.raft.request(request)
    }

    /// When [`ready`](Self::ready) must be called next, even if nothing arrives.
    pub fn deadline(&self) -> Duration {
        self.raft.deadline()
    }

    /// Ends an iteration. Fires any timers that are due, and returns what you have to send and
    /// persist.
    ///
    /// Pass in nothing until you have called [`persisted`](Self::persisted), just as a `Replica`
    /// takes no input during an fsync.
    pub fn ready(&mut self, now: Duration) -> Ready<T, D> {
        self.advance_clock(now);
        let raft = &mut self.raft;
        raft.tick();
        let update = raft.take_update();
        let before_persist = take(&mut raft.before_persist);
        Ready { before_persist, update, after_persist: take(&mut raft.after_persist) }
    }

    /// Reports that [`Ready::update`] is durable, or that there was none.
    pub fn persisted(&mut self) {
        self.raft.persisted();
    }

    /// Returns the snapshot if it is newer than your state machine. That happens when the leader
    /// sends one, and after a restart. Load it before you apply anything else.
    pub fn take_restore(&mut self) -> Option<Snapshot<D>> {
        self.raft.take_restore()
    }

    /// The next entry to apply. Call [`entry_applied`](Self::entry_applied) afterwards.
    pub fn next_to_apply(&self) -> Option<&Entry<T>> {
        self.raft.next_to_apply().map(|(_, entry)| entry)
    }

    /// Reports that the next entry has been applied, and returns its term and index. Call this
    /// before the next [`step`](Self::step).
    pub fn entry_applied(&mut self) -> LogId {
        self.raft.applied += 1;
        self.raft.log.id(self.raft.applied).unwrap_or_default()
    }

    /// Stores a snapshot of your state machine, and compacts the log up to the previous snapshot
    /// (§7). A snapshot that does not end at an applied entry is ignored with a warning.
    pub fn compact(&mut self, snapshot: Snapshot<D>) {
        self.raft.compact(snapshot);
    }

    /// What this replica knows about itself and its cluster.
    pub fn status(&self) -> Status {
        self.raft.status()
    }
}

// The other packages of Little Raft read the internals. Those may change in any release.
#[doc(hidden)]
impl<T, D> Deref for Protocol<T, D> {
    type Target = Raft<T, D>;

    fn deref(&self) -> &Raft<T, D> {
        &self.raft
    }
}
