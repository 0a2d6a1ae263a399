//! The protocol, without threads, clocks, files or sockets. Messages, proposals, reads and the time
//! go in; what must be sent, persisted and applied comes out.
//!
//! This file has the state of one replica, the entrance for messages, and the [`Ready`]. The rules
//! are in `election`, `replication` and `members`.

use crate::{Log, LogUpdate, message::*};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};
use std::{collections::*, io, mem::take, ops::RangeInclusive, sync::Arc, time::Duration};

/// What a replica is at the moment.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Role {
    /// It follows a leader, or waits for one.
    Follower,
    /// Its election timer has run out. If it is a voter, it asks for votes or, with `pre_vote`,
    /// whether it would get them (thesis §9.6). A learner only waits.
    Candidate { pre_vote: bool, votes: BTreeSet<ReplicaID> },
    /// It leads its term. `peers` are the other members of the cluster. If there is a `transferee`,
    /// the leadership is being transferred to it (thesis §3.10).
    Leader { peers: BTreeMap<ReplicaID, Progress>, transferee: Option<ReplicaID> },
}

/// What a leader knows about a peer. All times are those of the leader's clock.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The peer's log is durable, and matches the leader's, up to this index.
    pub matched: Index,
    /// The next entry to send.
    pub next: Index,
    /// When the latest message was sent that the peer has acknowledged. It still followed this
    /// leader then, which confirms earlier reads.
    pub acked_at: Duration,
    /// The latest sign of life: a response, a [hint](crate::Hint::Streaming), or the time when the
    /// peer was added. It only keeps the leader from stepping down.
    pub active_at: Duration,
    /// When a response last updated `matched` and `next`. The rejection of a message that was sent
    /// before that is stale.
    pub updated_at: Duration,
    /// When the snapshot was sent that is in flight, if there is one (§7). Until the peer has it,
    /// it gets only heartbeats.
    pub snapshot_sent_at: Option<Duration>,
}

/// What a replica knows about itself and its cluster.
#[derive(Clone, Debug)]
pub struct Status {
    /// The current term.
    pub term: Term,
    /// The leader of that term, if this replica hears it.
    pub leader: Option<ReplicaID>,
    /// What this replica is. A leader also knows the progress of the other replicas.
    pub role: Role,
    /// The latest membership. It may not be committed yet.
    pub membership: Arc<Membership>,
    /// Whether that membership is joint, or not known to be committed. A leader's first entry
    /// repeats the membership, so this is also true until that entry is committed. Only then does
    /// the leader know the outcome of earlier changes (§5.4.2).
    pub is_changing: bool,
    /// The commit index, as far as this replica knows.
    pub commit: Index,
    /// The index up to which the log has been applied here.
    pub applied: Index,
}

/// A read that waits until the leader is sure that it still leads (thesis §6.4). Reads are ordered
/// by their fields, which only grow. So a later one is ready no sooner than an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadIndex {
    /// The commit index when the read was asked for.
    pub commit: Index,
    /// When the read was asked for.
    pub asked_at: Duration,
}

/// What to do after each iteration of the loop around [`Raft`], in the order of the fields.
#[derive(Clone, Debug)]
pub struct Ready<T, D = Vec<u8>> {
    /// Messages that acknowledge no unpersisted state, and may be sent before the fsync.
    pub before_persist: Vec<Message<T, D>>,
    /// What to persist. Call [`Raft::persisted`] when it is durable.
    pub update: Option<LogUpdate<T, D>>,
    /// Messages to send only when the update is durable.
    pub after_persist: Vec<Message<T, D>>,
}

/// One replica.
///
/// An iteration consists of any number of calls of [`step`](Self::step), [`hint`](Self::hint),
/// [`propose`](Self::propose), [`read_index`](Self::read_index) and [`request`](Self::request),
/// and then one of [`ready`](Self::ready). After that, load the snapshot of
/// [`take_restore`](Self::take_restore), if there is one, into the state machine, and apply the
/// entries of [`next_to_apply`](Self::next_to_apply).
///
/// ```
/// use little_raft::Raft;
/// use std::{collections::BTreeSet, sync::Arc, time::Duration};
///
/// // The only replica of a cluster elects itself.
/// let voters = BTreeSet::from([1]);
/// let heartbeat = Duration::from_millis(100);
/// let election = Duration::from_millis(500)..=Duration::from_millis(1000);
/// let mut raft: Raft<&str> = Raft::new(1, voters, "no-op", heartbeat, election, rand::random());
/// let mut applied = Vec::new();
/// for iteration in 1..=25 {
///     // First take in what has arrived.
///     raft.propose(Arc::new(vec!["hello"]));
///     // Then do what comes out.
///     let ready = raft.ready(iteration * Duration::from_millis(50));
///     // Send `ready.before_persist`, persist `ready.update`, and send `ready.after_persist`.
///     raft.persisted();
///     while let Some(entry) = raft.next_to_apply() {
///         applied.extend(entry.transitions.iter().copied());
///         raft.entry_applied();
///     }
/// }
/// assert_eq!(applied[..3], ["no-op", "hello", "hello"]);
/// ```
///
/// You can read all fields. Change only `election_timeout`, `max_batch` and `max_inflight`:
/// otherwise the protocol would break.
#[derive(Clone, Debug)]
pub struct Raft<T, D = Vec<u8>> {
    /// The id of this replica.
    pub id: ReplicaID,
    /// The transitions of the first entry of each term that this replica leads.
    pub noop: Arc<Vec<T>>,
    /// The time between two heartbeats of a leader.
    pub heartbeat_timeout: Duration,
    /// How long a replica waits for a leader before it campaigns. It draws a new time from this
    /// range again and again. A program may change it at any time, for example for a slow disk.
    pub election_timeout: RangeInclusive<Duration>,
    /// A message is full when its entries hold this many transitions. At least 1.
    pub max_batch: usize,
    /// A peer gets no more entries while this many are not acknowledged. At least 1.
    pub max_inflight: usize,
    /// The source of random numbers.
    pub random: Xoshiro256PlusPlus,
    /// The time since the replica was started.
    pub now: Duration,
    /// The current term.
    pub term: Term,
    /// The replica that got this replica's vote in that term.
    pub voted_for: Option<ReplicaID>,
    /// The hard state, which is term and vote, of the previous [`Ready::update`]. It is durable
    /// once [`persisted`](Self::persisted) is called.
    pub prev_hard_state: (Term, Option<ReplicaID>),
    /// The leader of the current term, if this replica hears it.
    pub leader: Option<ReplicaID>,
    /// What this replica is.
    pub role: Role,
    /// When this replica campaigns, unless it leads, or hears a leader before.
    pub election_at: Duration,
    /// Until then, this replica ignores requests for votes, because it has heard a leader.
    pub lease_until: Duration,
    /// When a leader sends the next heartbeats.
    pub heartbeat_at: Duration,
    /// When a leader sends heartbeats sooner, because its followers lack the commit index.
    pub announce_commit_at: Duration,
    /// When a leader aborts the transfer of its leadership.
    pub transfer_until: Duration,
    /// The log.
    pub log: Log<T, D>,
    /// While an update is being persisted: the last entry of the log that is durable afterwards.
    pub persisting: Option<LogId>,
    /// The snapshot for the next [`Ready::update`].
    pub new_snapshot: Option<Snapshot<D>>,
    /// The commit index, as far as this replica knows.
    pub commit: Index,
    /// The index up to which the log has been applied.
    pub applied: Index,
    /// The index of the first entry of the latest term that this replica has led. Until that is
    /// committed, a leader does not know what else is committed (§5.4.2).
    pub term_start: Index,
    /// Messages for the next [`Ready::before_persist`].
    pub before_persist: Vec<Message<T, D>>,
    /// Messages for the next [`Ready::after_persist`].
    pub after_persist: Vec<Message<T, D>>,
}

impl<T: Clone, D: Clone> Raft<T, D> {
    /// A replica of a new cluster with these voters. `seed` must differ between replicas, and from
    /// one start to the next.
    ///
    /// # Panics
    /// Here or in a later call, if `election_timeout` is an empty range.
    pub fn new(
        id: ReplicaID, voters: BTreeSet<ReplicaID>, noop: T, heartbeat_timeout: Duration,
        election_timeout: RangeInclusive<Duration>, seed: u64,
    ) -> Self {
        let membership = Arc::new(Membership { voters, ..Membership::default() });
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        Raft {
            id,
            noop: Arc::new(vec![noop]),
            heartbeat_timeout,
            // There may be no leader to wait for. If there is one, a pre-vote does no harm.
            election_at: random.random_range(Duration::ZERO..=*election_timeout.end()),
            election_timeout,
            max_batch: 4096,
            max_inflight: 4096,
            random,
            now: Duration::ZERO,
            term: 0,
            voted_for: None,
            prev_hard_state: (0, None),
            leader: None,
            role: Role::Follower,
            lease_until: Duration::ZERO,
            heartbeat_at: Duration::ZERO,
            announce_commit_at: Duration::MAX,
            transfer_until: Duration::ZERO,
            log: Log::new(LogId::default(), membership, None),
            persisting: None,
            new_snapshot: None,
            commit: 0,
            applied: 0,
            term_start: 0,
            before_persist: Vec::new(),
            after_persist: Vec::new(),
        }
    }

    /// Continues from what [`Storage::load`](crate::Storage::load) has returned. `applied` is the
    /// index up to which the state machine already contains the log. Call this before all else.
    ///
    /// # Errors
    /// If what was stored contradicts itself, or if the log ends before `applied`.
    pub fn load(&mut self, stored: Option<LogUpdate<T, D>>, applied: Index) -> io::Result<()> {
        let has_no_gap = stored.as_ref().is_none_or(|stored| stored.first == stored.base.index + 1);
        if let Some(stored) = stored {
            // `prev_hard_state` stays, so term and vote are persisted once more. That does no harm.
            self.term = stored.term;
            self.voted_for = stored.voted_for;
            self.log = Log::new(stored.base, stored.membership, stored.snapshot);
            stored.entries.into_iter().for_each(|entry| self.log.append(entry));
            self.log.durable = self.log.last().index;
        }
        self.commit = applied.max(self.log.snapshot_last().index);
        self.applied = applied;
        let last = self.log.last();
        let is_consistent = last.term <= self.term && self.log.contains(self.log.snapshot_last());
        if !has_no_gap || !is_consistent || self.commit > last.index {
            return Err(io::Error::other("the log is inconsistent, or older than the state"));
        }
        Ok(())
    }

    /// Takes in a message.
    pub fn step(&mut self, now: Duration, message: Message<T, D>) {
        self.now = now.max(self.now);
        // A term that is very far ahead comes from a corrupt message, and would use up all terms.
        let is_corrupt = message.term.saturating_sub(self.term) > Term::MAX / 4;
        let is_led = self.leader == Some(self.id) || self.now < self.lease_until;
        match message.body {
            _ if message.to_id != self.id || is_corrupt => return,
            _ if message.term < self.term => return self.send(message.from_id, Body::NewerTerm),
            // The lease, see `election`. Such a request does not even raise the term.
            Body::RequestVote { early: false, .. } if is_led => return,
            // An early pre-vote is granted only by a replica that suspects the leader itself.
            Body::RequestVote { pre_vote: true, early: true, .. } if !self.suspects() => return,
            _ if message.term > self.term => self.enter_term(message.term),
            _ => {}
        }
        self.dispatch(message.from_id, message.body);
    }

    /// Takes in a message of the current term.
    fn dispatch(&mut self, from: ReplicaID, body: Body<T, D>) {
        if let Body::Append { .. } | Body::InstallSnapshot { .. } = body {
            if self.leader.is_some_and(|leader| leader != from) {
                return log::warn!("ignored replica {from}: it leads too. Are two clusters mixed?");
            }
            self.follow(Some(from));
        }
        match body {
            Body::RequestVote { last, pre_vote, .. } => self.on_request_vote(from, last, pre_vote),
            Body::Vote { pre_vote } => self.on_vote(from, pre_vote),
            Body::Append { prev, entries, commit, sent_at } => {
                self.on_append(from, prev, entries, commit, sent_at);
            }
            Body::InstallSnapshot { snapshot, membership, sent_at } => {
                let last = snapshot.last();
                self.install(snapshot, membership);
                // The rest is the same as for a heartbeat after the snapshot's last entry.
                self.on_append(from, last, Vec::new(), last.index, sent_at);
            }
            Body::AppendResponse { success, last, commit, sent_at } if sent_at <= self.now => {
                self.on_append_response(from, success, last, commit, sent_at);
            }
            Body::TimeoutNow if self.leader == Some(from) => self.start_election(true),
            // `step` has taken the term of `NewerTerm`. A response from the future is corrupt.
            Body::TimeoutNow | Body::NewerTerm | Body::AppendResponse { .. } => {}
        }
    }

    /// When [`ready`](Self::ready) must be called next, even if nothing arrives.
    pub fn deadline(&self) -> Duration {
        // An election waits for the disk: the vote could not become durable before.
        let election_at = if self.persisting.is_some() { Duration::MAX } else { self.election_at };
        let Role::Leader { .. } = self.role else { return election_at };
        self.heartbeat_at.min(self.announce_commit_at)
    }

    /// Ends an iteration: acts on the timers, and returns what to do.
    ///
    /// If your own loop persists in the background, also call this meanwhile: heartbeats and a
    /// leader's entries do not wait for the disk (thesis §10.2.1). Stop calling it if the disk
    /// hangs, so that another replica can lead.
    pub fn ready(&mut self, now: Duration) -> Ready<T, D> {
        self.now = now.max(self.now);
        self.campaign_if_due();
        self.lead();
        let before_persist = take(&mut self.before_persist);
        if self.persisting.is_some() {
            return Ready { before_persist, update: None, after_persist: Vec::new() };
        }
        let after_persist = take(&mut self.after_persist);
        Ready { before_persist, update: self.take_update(), after_persist }
    }

    /// Takes everything that is not persisted yet.
    fn take_update(&mut self) -> Option<LogUpdate<T, D>> {
        let Raft { term, voted_for, log: Log { base, durable, .. }, .. } = *self;
        let snapshot = self.new_snapshot.take();
        let has_entries = durable < self.log.last().index;
        if (term, voted_for) == self.prev_hard_state && !has_entries && snapshot.is_none() {
            return None;
        }
        self.prev_hard_state = (term, voted_for);
        self.persisting = Some(self.log.last());
        let membership = self.log.membership_at(base.index).clone();
        let first = durable.max(base.index) + 1;
        let entries = self.log.entries_from(first, usize::MAX);
        Some(LogUpdate { term, voted_for, base, membership, first, entries, snapshot })
    }

    /// Call this when [`Ready::update`] is durable.
    pub fn persisted(&mut self) {
        // What has arrived meanwhile may have replaced those entries.
        if let Some(last) = self.persisting.take().filter(|last| self.log.contains(*last)) {
            self.log.durable = last.index;
        }
        // A candidate's own vote counts when it is durable, like that of any other voter.
        if self.prev_hard_state == (self.term, Some(self.id)) {
            self.on_vote(self.id, false);
        }
        self.advance_commit();
    }

    /// A snapshot that is newer than the state machine: from the leader or, after a start, from the
    /// storage. Load it into the state machine before anything else is applied.
    pub fn take_restore(&mut self) -> Option<Snapshot<D>> {
        let last = self.log.snapshot_last().index;
        // It must be durable first.
        if self.applied >= last || self.log.durable < last {
            return None;
        }
        self.applied = last;
        self.log.snapshot.clone()
    }

    /// The next entry to apply. Call [`entry_applied`](Self::entry_applied) afterwards.
    pub fn next_to_apply(&self) -> Option<&Entry<T>> {
        // It must be durable here as well. A state machine that keeps its state on disk could
        // otherwise be newer than the log after a crash.
        let last = self.commit.min(self.log.durable);
        if self.applied < last { self.log.entry(self.applied + 1) } else { None }
    }

    /// Reports that the next entry has been applied, and returns its term and index. Call this
    /// before the next [`step`](Self::step).
    pub fn entry_applied(&mut self) -> LogId {
        self.applied += 1;
        self.log.id(self.applied).unwrap_or_default()
    }

    /// What this replica knows about itself and its cluster.
    pub fn status(&self) -> Status {
        let Raft { term, leader, commit, applied, .. } = *self;
        let membership = self.log.membership().clone();
        let is_changing = !self.membership_is_committed() || !membership.outgoing.is_empty();
        Status { term, leader, role: self.role.clone(), membership, is_changing, commit, applied }
    }

    /// Sends a message in the current term, when all that has changed until now is durable. If a
    /// newer leader truncates entries meanwhile, a response that acknowledges them still has the
    /// old term. It is as harmless as one that the network has delayed.
    pub(crate) fn send(&mut self, to_id: ReplicaID, body: Body<T, D>) {
        self.after_persist.push(Message { from_id: self.id, to_id, term: self.term, body });
    }
}
