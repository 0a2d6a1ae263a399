//! The protocol, without threads, clocks, files or sockets. Messages, proposals, reads and the time
//! go in; what must be sent, saved and applied comes out.
//!
//! This file has the state of one replica, the entrance for messages, and the outputs. The rules are
//! in `election`, `replication` and `members`.

use crate::{log::Log, message::*, storage::Change};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};
use std::{collections::*, io, mem::take, ops::RangeInclusive, sync::Arc, time::Duration};

/// What a replica is at the moment.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Role {
    /// It follows a leader, or waits for one.
    Follower,
    /// It hears no leader. If it is a voter, it asks for votes or, with `pre_vote`, whether it would get
    /// them (thesis §9.6).
    Candidate { pre_vote: bool, votes: BTreeSet<ReplicaID> },
    /// It leads its term. `peers` are the other members of the cluster. If there is a `next_leader`,
    /// the leadership is being handed over to it (thesis §3.10).
    Leader { peers: BTreeMap<ReplicaID, Peer>, next_leader: Option<ReplicaID> },
}

/// What a leader knows about another replica.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// The peer has saved the same log up to this index.
    pub matched: Index,
    /// The next entry to send.
    pub next: Index,
    /// When this leader sent the latest message that the peer has answered. The peer still followed it
    /// then. Before the first answer, this is the time when this leader began to send to the peer.
    pub followed_at: Duration,
    /// When this leader last acted on an answer of the peer. If the peer refuses a message that was sent before
    /// that, the refusal is out of date.
    pub answer_handled_at: Duration,
    /// What the peer is doing.
    pub state: PeerState,
}

/// What a peer is doing, as far as its leader knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerState {
    /// It gets the entries that it lacks (§5.3).
    #[default]
    GetsEntries,
    /// It lacks entries that the leader has removed, so a snapshot is on its way (§7). It gets only heartbeats until it
    /// answers with an entry that the leader's log holds.
    GetsSnapshot,
}

/// What a replica knows about itself and its cluster.
#[derive(Clone, Debug)]
pub struct Status {
    /// The current term.
    pub term: Term,
    /// The leader of that term, if this replica hears it.
    pub leader: Option<ReplicaID>,
    /// What this replica is. A leader also knows how far the other replicas are.
    pub role: Role,
    /// The latest configuration of the cluster. It may not be committed yet.
    pub membership: Arc<Membership>,
    /// The index up to which the log is committed, as far as this replica knows.
    pub commit: Index,
    /// The index up to which the log has been applied here.
    pub applied: Index,
}

/// A read that waits until the leader can be sure that it still leads. Reads are ordered by their fields, which
/// only grow. So a later one is answered no sooner than an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Read {
    /// What was committed when the read was asked for.
    pub commit: Index,
    /// When the read was asked for.
    pub asked_at: Duration,
}

/// Messages, each with the replica that must receive it.
pub type Outbox<T, D> = Vec<(ReplicaID, Message<T, D>)>;

/// What to do after each turn of the loop around [`Raft`], in the order of the fields.
#[derive(Clone, Debug)]
pub struct Outputs<T, D = Vec<u8>> {
    /// Messages to send at once. They promise nothing.
    pub before_save: Outbox<T, D>,
    /// What to save. Call [`Raft::saved`] when it is durable.
    pub change: Option<Change<T, D>>,
    /// Messages to send after the save. They promise that it is durable.
    pub after_save: Outbox<T, D>,
}

/// One replica.
///
/// A turn consists of any number of calls of [`step`](Self::step), [`propose`](Self::propose),
/// [`read`](Self::read) and [`request`](Self::request), and then one of [`outputs`](Self::outputs).
/// After that, load the snapshot of [`take_restore`](Self::take_restore), if there is one, into the state
/// machine, and apply the entries of [`next_to_apply`](Self::next_to_apply).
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
/// for turn in 1..=20 {
///     // First take in what has arrived.
///     raft.propose(Arc::new(vec!["hello"]));
///     // Then do what comes out.
///     let outputs = raft.outputs(turn * Duration::from_millis(50));
///     // Send `outputs.before_save`, save `outputs.change`, and send `outputs.after_save`.
///     raft.saved();
///     while let Some(entry) = raft.next_to_apply() {
///         applied.extend(entry.transitions.iter().copied());
///         raft.entry_applied();
///     }
/// }
/// assert_eq!(applied[..3], ["no-op", "hello", "hello"]);
/// ```
///
/// You can read all fields. Change only `election_timeout`: otherwise the protocol would break.
#[derive(Clone, Debug)]
pub struct Raft<T, D = Vec<u8>> {
    /// The id of this replica.
    pub id: ReplicaID,
    /// The first entry of each leadership.
    pub noop: Arc<Vec<T>>,
    /// The time between two heartbeats of a leader.
    pub heartbeat_timeout: Duration,
    /// How long a replica waits for a leader before it starts an election. It draws a new time from
    /// this range again and again. A program may change it at any time, for example while a disk is slow.
    pub election_timeout: RangeInclusive<Duration>,
    /// How much a leader sends at once. One number serves for two limits:
    ///
    /// * A message is full when its entries hold this many transitions.
    /// * A replica gets nothing more while this many entries wait for its answer.
    ///
    /// A replica that lacks more committed entries than this is not ready to become a voter.
    pub limit: usize,
    /// The source of random numbers.
    pub random: Xoshiro256PlusPlus,
    /// The time since the replica was started.
    pub now: Duration,
    /// The current term.
    pub term: Term,
    /// The replica that got this replica's vote in that term.
    pub voted_for: Option<ReplicaID>,
    /// Term and vote as they were last given out to be saved.
    pub saved_vote: (Term, Option<ReplicaID>),
    /// The leader of the current term, if this replica hears it.
    pub leader: Option<ReplicaID>,
    /// What this replica is.
    pub role: Role,
    /// When the election timer was started. That happens whenever this replica hears a leader.
    pub timer_started_at: Duration,
    /// How long the timer runs. Then a replica starts an election, and a leader that hands over gives up.
    pub timer_length: Duration,
    /// When a leader sends the next heartbeats.
    pub heartbeat_at: Duration,
    /// The log.
    pub log: Log<T, D>,
    /// The last entry of the log that is being saved, while a save is in progress.
    pub saving: Option<LogId>,
    /// The latest snapshot, if it is not saved yet.
    pub unsaved_snapshot: Option<Snapshot<D>>,
    /// The index up to which the log is committed, as far as this replica knows.
    pub commit: Index,
    /// The index up to which the log has been applied.
    pub applied: Index,
    /// The index of the first entry of this replica's latest leadership. Until that is committed, a leader
    /// does not know what else is committed (§5.4.2).
    pub term_start: Index,
    /// Messages for the next [`Outputs::before_save`].
    pub before_save: Outbox<T, D>,
    /// Messages for the next [`Outputs::after_save`].
    pub after_save: Outbox<T, D>,
}

impl<T: Clone, D: Clone> Raft<T, D> {
    /// A replica of a new cluster with these voters. `seed` must differ between replicas, and from one
    /// start to the next.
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
            // The first election may come at once, because there may be no leader to wait for. If there is one,
            // a pre-vote does no harm.
            timer_length: random.random_range(Duration::ZERO..=*election_timeout.end()),
            election_timeout,
            limit: 4096,
            timer_started_at: Duration::ZERO,
            random,
            now: Duration::ZERO,
            term: 0,
            voted_for: None,
            saved_vote: (0, None),
            leader: None,
            role: Role::Follower,
            heartbeat_at: Duration::ZERO,
            log: Log::new(LogId::default(), membership, None),
            saving: None,
            unsaved_snapshot: None,
            commit: 0,
            applied: 0,
            term_start: 0,
            before_save: Vec::new(),
            after_save: Vec::new(),
        }
    }

    /// Continues from what was saved, if anything was. `applied` is the index up to which the state
    /// machine already contains the log. Call this before the first turn.
    ///
    /// # Errors
    /// If what was saved contradicts itself, or if the log ends before `applied`.
    pub fn load(&mut self, saved: Option<Change<T, D>>, applied: Index) -> io::Result<()> {
        let is_whole = saved.as_ref().is_none_or(|saved| saved.first == saved.base.index + 1);
        if let Some(saved) = saved {
            // `saved_vote` stays 0, so the first turn saves term and vote once more. That does no harm.
            self.term = saved.term;
            self.voted_for = saved.voted_for;
            self.log = Log::new(saved.base, saved.membership, saved.snapshot);
            saved.entries.into_iter().for_each(|entry| self.log.append(entry));
            self.log.saved = self.log.last().index;
        }
        self.commit = applied.max(self.log.snapshot_last().index);
        self.applied = applied;
        let term_is_possible = self.log.last().term <= self.term;
        let snapshot_is_in_log = self.log.holds(self.log.snapshot_last());
        if !(is_whole && term_is_possible && snapshot_is_in_log && self.commit <= self.log.saved) {
            return Err(io::Error::other("the saved log is inconsistent, or older than the state"));
        }
        Ok(())
    }

    /// Takes in a message, unless its term is over.
    pub fn step(&mut self, now: Duration, message: Message<T, D>) {
        self.now = now.max(self.now);
        if message.term < self.term {
            return self.send(message.from_id, Body::NewerTerm);
        }
        // A leader, and a replica that has heard one within the least election timeout, do not help to replace
        // it, unless the leader agrees (thesis §4.2.3).
        let is_disruptive = matches!(message.body, Body::RequestVote { leader_agrees: false, .. });
        // The timer starts whenever the leader is heard.
        let is_silent = self.now - self.timer_started_at >= *self.election_timeout.start();
        let is_led = self.leader == Some(self.id) || (self.leader.is_some() && !is_silent);
        // A term that is very far ahead comes from a damaged message, and would use up all terms.
        let is_damaged = message.term - self.term > Term::MAX / 4;
        if is_damaged || (is_disruptive && is_led) {
            return;
        }
        if message.term > self.term {
            self.enter_term(message.term);
            self.become_follower(None);
        }
        self.receive(message.from_id, message.body);
    }

    /// Takes in a message of the current term.
    fn receive(&mut self, from: ReplicaID, body: Body<T, D>) {
        if let Body::Append { .. } | Body::InstallSnapshot { .. } = body {
            if self.leader.is_some_and(|leader| leader != from) {
                return log::warn!("ignored replica {from}: it leads too. Are two clusters mixed?");
            }
            self.become_follower(Some(from));
            self.reset_election_timer();
        }
        match body {
            Body::RequestVote { last, pre_vote, .. } => self.on_request_vote(from, last, pre_vote),
            Body::Vote => self.on_vote(from),
            Body::Append { prev, entries, commit, sent_at } => {
                self.on_append(from, prev, entries, commit, sent_at);
            }
            Body::InstallSnapshot { snapshot, membership, sent_at } => {
                self.on_install_snapshot(from, snapshot, membership, sent_at);
            }
            Body::Answer { accepts, last, commit, sent_at } if sent_at <= self.now => {
                self.on_answer(from, accepts, last, commit, sent_at);
            }
            // The leader agrees to this election.
            Body::TimeoutNow if self.leader == Some(from) => self.become_candidate(true),
            // What matters about `NewerTerm` is its term, which `step` has taken over. An answer to what was never
            // sent is damaged.
            Body::TimeoutNow | Body::NewerTerm | Body::Answer { .. } => {}
        }
    }

    /// Ends a turn. Call this several times per heartbeat timeout.
    ///
    /// If your own loop saves in the background, also call this during a save: heartbeats and a leader's entries do
    /// not wait for the disk (thesis §10.2.1). Stop calling it if the disk hangs, so that another replica can lead.
    pub fn outputs(&mut self, now: Duration) -> Outputs<T, D> {
        self.now = now.max(self.now);
        if self.saving.is_none() {
            // No save is in progress, so `saved_vote` is durable. Only now does a candidate's own vote count, so
            // a leader's term is always saved. For other roles, `on_vote` does nothing.
            if self.saved_vote == (self.term, self.voted_for) {
                self.on_vote(self.id);
            }
            self.start_election_if_due();
        }
        self.lead();
        let before_save = take(&mut self.before_save);
        if self.saving.is_some() {
            return Outputs { before_save, change: None, after_save: Vec::new() };
        }
        Outputs { before_save, change: self.take_unsaved(), after_save: take(&mut self.after_save) }
    }

    /// Takes everything that is not saved yet.
    fn take_unsaved(&mut self) -> Option<Change<T, D>> {
        let vote = (self.term, self.voted_for);
        let log_is_saved = self.log.saved == self.log.last().index;
        if vote == self.saved_vote && log_is_saved && self.unsaved_snapshot.is_none() {
            return None;
        }
        self.saved_vote = vote;
        self.saving = Some(self.log.last());
        let first = self.log.saved.max(self.log.base.index) + 1;
        Some(Change {
            term: self.term,
            voted_for: self.voted_for,
            base: self.log.base,
            membership: self.log.membership_at(self.log.base.index).clone(),
            first,
            entries: self.log.entries_from(first, usize::MAX),
            snapshot: self.unsaved_snapshot.take(),
        })
    }

    /// A snapshot that is newer than the state machine: from the leader or, after a start, the one that was saved. Load
    /// it into the state machine before anything else is applied.
    pub fn take_restore(&mut self) -> Option<Snapshot<D>> {
        let last = self.log.snapshot_last().index;
        // It must be durable first.
        if self.applied >= last || self.log.saved < last {
            return None;
        }
        self.applied = last;
        self.log.snapshot.clone()
    }

    /// The next entry to apply. Call [`entry_applied`](Self::entry_applied) afterwards.
    pub fn next_to_apply(&self) -> Option<&Entry<T>> {
        // It must be durable here as well. A state machine that keeps its state on disk could otherwise
        // be newer than the log after a crash.
        let last = self.commit.min(self.log.saved);
        if self.applied < last { self.log.entry(self.applied + 1) } else { None }
    }

    /// Reports that the next entry has been applied. Returns its term and index. Call this before the next
    /// [`step`](Self::step).
    pub fn entry_applied(&mut self) -> LogId {
        self.applied += 1;
        self.log.id(self.applied).unwrap_or_default()
    }

    /// What this replica knows about itself and its cluster.
    pub fn status(&self) -> Status {
        Status {
            term: self.term,
            leader: self.leader,
            role: self.role.clone(),
            membership: self.log.membership().clone(),
            commit: self.commit,
            applied: self.applied,
        }
    }

    /// Sends a message in the current term, after the next save.
    pub(crate) fn send(&mut self, to: ReplicaID, body: Body<T, D>) {
        self.after_save.push((to, Message { from_id: self.id, term: self.term, body }));
    }
}
