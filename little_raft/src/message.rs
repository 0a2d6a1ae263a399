//! The vocabulary: what the log holds, what replicas say to each other, what users ask of them, and
//! what they report about themselves.

#![allow(missing_docs)] // The variants explain their fields.

use {crate::ReplicaID, crate::Snapshot, std::collections::*, std::sync::Arc, std::time::Duration};

/// Numbers an election and the period that follows it (§5.1). Terms only ever increase, and 0 means
/// "before the first election".
pub type Term = usize;

/// A log index. The first entry has index 1; 0 stands for "before the first entry".
pub type Index = usize;

/// Identifies an entry and, with it, everything before it in the log (Log Matching, §5.3).
///
/// These are ordered by term first and by index second. To find out which of two logs is more
/// up-to-date (§5.4.1), you can therefore just compare the ids of their last entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: Index,
}

/// One entry of the log. It does not store its index, which follows from its position in the log.
///
/// This struct is exhaustive on purpose. A storage that has its own encoding for `T` takes entries
/// apart and puts them together again, and it would lose data if it overlooked a new field.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry<T> {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The transitions that were proposed together. May be empty.
    pub transitions: Arc<Vec<T>>,
    /// If this entry sets the membership, the membership that applies from here on.
    pub membership: Option<Arc<Membership>>,
}

/// The configuration of a cluster (§6): which replicas vote, and which only receive the log.
///
/// Later releases may add fields, so persist the whole struct using the `serde` feature. To
/// construct one, start from the default, which has no members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Membership {
    /// The replicas whose votes and acknowledgements count.
    pub voters: BTreeSet<ReplicaID>,
    /// The former voters while a change is in progress, and empty otherwise. Until the change is
    /// complete, a quorum needs both a majority of `voters` and a majority of `outgoing` (joint
    /// consensus, §6).
    pub outgoing: BTreeSet<ReplicaID>,
    /// The replicas that receive the log, but whose votes do not count.
    pub learners: BTreeSet<ReplicaID>,
}

impl Membership {
    /// Everybody whose vote counts: `voters`, plus `outgoing` during a change.
    pub fn all_voters(&self) -> BTreeSet<ReplicaID> {
        &self.voters | &self.outgoing
    }

    /// All replicas that receive the log.
    pub fn members(&self) -> BTreeSet<ReplicaID> {
        &self.all_voters() | &self.learners
    }

    /// Returns the highest value that a quorum has reached, where `each` gives the value of one
    /// voter. For example, if the logs of three voters are durable up to 9, 7 and 4, a quorum has
    /// reached 7. This also works for counting votes: if `each` says whether a voter granted its
    /// vote, the result says whether the election is won.
    pub fn reached_by_quorum<V: Ord + Copy + Default>(&self, each: impl Fn(ReplicaID) -> V) -> V {
        let reached = [&self.voters, &self.outgoing].map(|voters| {
            let mut values: Vec<V> = voters.iter().map(|id| each(*id)).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            // An empty group, such as `outgoing` between changes, yields `None` and has no say.
            values.get(values.len() / 2).copied()
        });
        reached.into_iter().flatten().min().unwrap_or_default()
    }
}

/// An update of the persistent state, to be written atomically: the hard state (term and vote),
/// entries to append, and how far the log is compacted.
///
/// This struct is exhaustive on purpose. A storage has to act on every field and give it back in
/// [`Storage::load`](crate::Storage::load), so a new field must break its build rather than be lost
/// in the next crash.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogUpdate<T, D = Vec<u8>> {
    /// The current term.
    pub term: Term,
    /// The candidate that this replica voted for in `term`, if any.
    pub voted_for: Option<ReplicaID>,
    /// The last compacted entry. Remove it and all entries before it, but keep its term and index.
    pub base: LogId,
    /// The membership in effect at `base`.
    pub membership: Arc<Membership>,
    /// The index of the first entry in `entries`. Any stored entries from this index on are
    /// replaced.
    pub first: Index,
    /// New entries.
    pub entries: Vec<Entry<T>>,
    /// A new snapshot, which replaces the stored one. `None` means that the stored one stays.
    pub snapshot: Option<Snapshot<D>>,
}

/// What a [`Cluster`](crate::Cluster) carries from one replica to another.
///
/// Later releases may add fields, so send the whole struct, either through a channel or, with the
/// `serde` feature, over a network.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Message<T, D = Vec<u8>> {
    /// The sender.
    pub from_id: ReplicaID,
    /// The receiver. Any other replica ignores the message.
    pub to_id: ReplicaID,
    /// The sender's term.
    pub term: Term,
    /// The content of the message.
    pub body: Body<T, D>,
}

impl<T, D> Message<T, D> {
    /// Builds a message by hand, for example to test a transport.
    pub fn new(from_id: ReplicaID, to_id: ReplicaID, term: Term, body: Body<T, D>) -> Self {
        Message { from_id, to_id, term, body }
    }
}

/// The content of a message. A transport does not need to look inside, and later releases may add
/// variants.
///
/// The leader stamps its messages with `sent_at`, the time on its own clock, and followers echo
/// that in their responses. From the echo, the leader knows that the follower was still following
/// it at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Body<T, D = Vec<u8>> {
    /// A candidate whose log ends with `last` asks for a vote (§5.2). An election has two rounds.
    /// In the first, `pre_vote` is set, and the candidate only asks whether it would get the vote
    /// (thesis §9.6). `early` says that it did not wait for its election timeout, because the
    /// leader has handed over to it (thesis §3.10) or seems to be [down](crate::Hint::Down).
    RequestVote { last: LogId, pre_vote: bool, early: bool },
    /// Grants a vote, or a pre-vote if `pre_vote` is set. A voter refuses by not responding.
    Vote { pre_vote: bool },
    /// The leader's entries after `prev`, and its commit index (§5.3). Without entries this is a
    /// heartbeat.
    Append { prev: LogId, entries: Vec<Entry<T>>, commit: Index, sent_at: Duration },
    /// A snapshot for a follower that needs entries the leader has already compacted (§7), along
    /// with the membership as of the snapshot's last entry.
    InstallSnapshot { snapshot: Snapshot<D>, membership: Arc<Membership>, sent_at: Duration },
    /// The response to `Append` and `InstallSnapshot`, with the follower's `commit` index. If the
    /// follower has `prev`, it reports `success`, and `last` is where the leader's message ended.
    /// Otherwise, `last` is where its own log ends. Either way that entry is durable on the
    /// follower, so if the leader has it too, their logs match up to there (§5.3).
    AppendResponse { success: bool, last: LogId, commit: Index, sent_at: Duration },
    /// The leader tells the receiver to start an election right away (thesis §3.10).
    TimeoutNow,
    /// Tells the receiver that its term is out of date.
    NewerTerm,
    /// The sender has started without data, and asks how far its log must reach to cover what it
    /// may have lost. It picks a new `nonce` at each start.
    Recover { nonce: u64 },
    /// The response to `Recover`. The log up to `floor` covers every entry that the receiver may
    /// have acknowledged. A `floor` with the term 0 only says that the sender has no entries
    /// either.
    Recovered { nonce: u64, floor: LogId },
}

/// A request to change the cluster. Only the leader can carry it out.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Request {
    /// Change the membership to these voters and learners. List all members, not just the new ones.
    /// A new replica should join as a learner, and become a voter once it has caught up.
    ChangeMembers { voters: BTreeSet<ReplicaID>, learners: BTreeSet<ReplicaID> },
    /// Transfer the leadership to this voter (thesis §3.10). The leader accepts no transitions
    /// while the voter catches up and takes over, and aborts the transfer if that takes longer than
    /// an election timeout.
    TransferLeadership(ReplicaID),
}

/// Why a [`Request`] was rejected. A rejected request has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RejectionReason {
    /// This replica is not the leader. Ask the leader.
    NotLeader,
    /// A leadership transfer is in progress. Try again when it is over.
    TransferInProgress,
    /// The previous membership change is not complete yet, or the leader was just elected and
    /// cannot tell yet. Try again later.
    ChangeInProgress,
    /// Too few of the new voters are caught up and responding to form a quorum, or the request
    /// lists no voters. After such a change the cluster could not commit anything, not even a
    /// change back.
    NoQuorum,
    /// The transferee is not a voter, or is the leader itself.
    InvalidTransferee,
}

/// The part that a replica currently plays in the cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Role {
    /// Follows a leader, or is waiting to hear from one.
    #[default]
    Follower,
    /// Has given up waiting for a leader. If the replica may be elected, it is collecting `votes`,
    /// or pre-votes if `pre_vote` is set (thesis §9.6).
    #[non_exhaustive]
    Candidate { pre_vote: bool, votes: BTreeSet<ReplicaID> },
    /// Leads the current term. `since` is the index of the term's first entry, and `peers` tracks
    /// the other members. `transferee` is set while the leadership is being transferred to that
    /// replica (thesis §3.10).
    #[non_exhaustive]
    Leader { since: Index, peers: BTreeMap<ReplicaID, Progress>, transferee: Option<ReplicaID> },
    /// Has started without data, and takes no part until it learns how far its log must reach to
    /// cover what it may have lost. `awaited` holds the other replicas that have not reported being
    /// empty. Once at most `spare` of them remain, this replica founds a new cluster instead. A
    /// replica that is joining, or has part of a log, must never found one, so its `spare` is
    /// `None`. Responses must echo `nonce`, which tells them from responses to an earlier start.
    #[non_exhaustive]
    Recovering { nonce: u64, awaited: BTreeSet<ReplicaID>, spare: Option<usize> },
}

/// What a leader knows about a peer. All times are on the leader's clock, which starts at zero when
/// its replica starts.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Progress {
    /// The peer's log is durable, and matches the leader's, up to this index.
    pub matched: Index,
    /// The next entry to send.
    pub next: Index,
    /// The send time of the latest message that the peer has responded to. The peer was still
    /// following this leader at that time, which confirms any reads that started before it.
    pub acked_at: Duration,
    /// When the peer last showed a sign of life, through a response or a
    /// [hint](crate::Hint::Streaming). Starts out as the time at which the peer was added. This is
    /// only used to decide whether the leader should step down.
    pub active_at: Duration,
    /// When a response last updated `matched` and `next`. If the peer rejects a message that was
    /// sent before then, the rejection is stale and we ignore it.
    pub updated_at: Duration,
    /// If a snapshot is on its way to the peer, when it was sent (§7). The peer only gets
    /// heartbeats until it has installed the snapshot.
    pub snapshot_sent_at: Option<Duration>,
    /// The entry that the leader must commit without the peer before the peer may take part again.
    /// There is one for each [recovery](Role::Recovering) of the peer in this term, keyed by nonce.
    pub floors: BTreeMap<u64, LogId>,
}

/// What a replica knows about itself and its cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Status {
    /// The current term.
    pub term: Term,
    /// The leader of the current term, if this replica is hearing from it.
    pub leader: Option<ReplicaID>,
    /// This replica's role. On the leader, it includes the progress of the other replicas.
    pub role: Role,
    /// The latest membership. It may not be committed yet.
    pub membership: Arc<Membership>,
    /// True while `membership` is joint or not known to be committed. It is also true after an
    /// election, until the new leader has committed its first entry, which repeats the membership.
    /// Only then does the leader know how earlier changes turned out (§5.4.2).
    pub is_changing: bool,
    /// The commit index, as far as this replica knows.
    pub commit: Index,
    /// The index up to which the log has been applied here.
    pub applied: Index,
}
