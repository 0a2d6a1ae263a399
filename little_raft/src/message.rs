//! The vocabulary: what the log holds, what replicas say to each other, what users ask of them, and
//! what they report about themselves.

#![allow(missing_docs)] // The variants explain their fields.

use crate::{ReplicaID, Snapshot};
use std::{collections::BTreeMap, collections::BTreeSet, sync::Arc, time::Duration};

/// The number of an election and of the time after it (§5.1). It only grows; 0 stands for "before
/// the first election".
pub type Term = usize;

/// A log index. The first entry has index 1; 0 stands for "before the first entry".
pub type Index = usize;

/// Identifies an entry and, with it, everything before it in the log (Log Matching, §5.3).
///
/// Terms are compared first, then indices. So of two logs, the one whose last entry is greater is
/// more up-to-date (§5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: Index,
}

/// One entry of the log. Its index is its position there.
///
/// This struct is exhaustive on purpose. A storage that has its own encoding for `T` takes entries
/// apart and puts them together again, and it would lose data if it overlooked a new field.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry<T> {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// Transitions that were proposed together. There may be none.
    pub transitions: Arc<Vec<T>>,
    /// The membership from here on, if this entry sets it.
    pub membership: Option<Arc<Membership>>,
}

/// The configuration of a cluster (§6): which replicas vote, and which only receive the log.
///
/// Later releases may add fields, so persist it as a whole, with the feature `serde`. To make one,
/// start from the default, which has no members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Membership {
    /// The replicas whose votes and acknowledgements count.
    pub voters: BTreeSet<ReplicaID>,
    /// The former voters while a change is in progress, otherwise empty. Until the change is
    /// complete, a quorum is a majority of the voters and also a majority of the former voters
    /// (joint consensus, §6).
    pub outgoing: BTreeSet<ReplicaID>,
    /// The replicas that receive the log, but whose votes do not count.
    pub learners: BTreeSet<ReplicaID>,
}

impl Membership {
    /// The voters, and the former voters as long as they count.
    pub fn all_voters(&self) -> BTreeSet<ReplicaID> {
        &self.voters | &self.outgoing
    }

    /// All replicas that receive the log.
    pub fn members(&self) -> BTreeSet<ReplicaID> {
        &self.all_voters() | &self.learners
    }

    /// The highest value that a quorum has reached. If the logs of three voters are durable up to
    /// 9, 7 and 4, a quorum has reached 7. If the values are votes (true: granted), the result says
    /// whether the election is won.
    pub fn reached_by_quorum<V: Ord + Copy + Default>(&self, each: impl Fn(ReplicaID) -> V) -> V {
        let reached = [&self.voters, &self.outgoing].map(|voters| {
            let mut values: Vec<V> = voters.iter().map(|id| each(*id)).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            // A group without voters has no value here, and decides nothing.
            values.get(values.len() / 2).copied()
        });
        reached.into_iter().flatten().min().unwrap_or_default()
    }
}

/// What a [`Cluster`](crate::Cluster) carries from one replica to another.
///
/// Later releases may add fields, so send it as a whole: through a channel or, with the feature
/// `serde`, over a network.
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
    /// What the message says.
    pub body: Body<T, D>,
}

impl<T, D> Message<T, D> {
    /// Makes a message by hand, for example to test a transport.
    pub fn new(from_id: ReplicaID, to_id: ReplicaID, term: Term, body: Body<T, D>) -> Self {
        Message { from_id, to_id, term, body }
    }
}

/// What a message says. A transport has no need to look inside, and later releases may add kinds.
///
/// A leader's messages carry the time at which they were sent, by the leader's own clock, and the
/// responses echo it. That tells the leader that the follower was still following it at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Body<T, D = Vec<u8>> {
    /// A candidate whose log ends with `last` asks for a vote (§5.2). With `pre_vote`, it has not
    /// raised its term yet, and only asks whether it would get the vote (thesis §9.6).
    ///
    /// A voter that has recently heard from its leader normally ignores the request. `early` asks
    /// it not to, because the candidate has a reason for not waiting: either the leader handed over
    /// to it (thesis §3.10), or it was told that the leader is [down](crate::Hint::Down).
    RequestVote { last: LogId, pre_vote: bool, early: bool },
    /// Grants a vote or, with `pre_vote`, a pre-vote. No response means no.
    Vote { pre_vote: bool },
    /// The leader's entries after `prev`, and its commit index (§5.3). Without entries this is a
    /// heartbeat.
    Append { prev: LogId, entries: Vec<Entry<T>>, commit: Index, sent_at: Duration },
    /// A snapshot for a follower that needs entries which the leader has compacted (§7), and the
    /// membership at its end.
    InstallSnapshot { snapshot: Snapshot<D>, membership: Arc<Membership>, sent_at: Duration },
    /// Responds to `Append` and `InstallSnapshot`, with the follower's commit index. `success` is
    /// false if the follower lacks `prev`. Either way, the follower's log is durable up to the
    /// entry `last`. If the leader has that entry too, both logs match up to there (§5.3).
    AppendResponse { success: bool, last: LogId, commit: Index, sent_at: Duration },
    /// The leader asks the receiver to start an election at once (thesis §3.10).
    TimeoutNow,
    /// The receiver's term is over, because the sender knows a newer one.
    NewerTerm,
}

/// A request to change the cluster. Only the leader can fulfil it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Request {
    /// Change the membership to these voters and learners. These are all members, not only the new
    /// ones. Add a new replica as a learner first, and make it a voter when it has caught up.
    ChangeMembers { voters: BTreeSet<ReplicaID>, learners: BTreeSet<ReplicaID> },
    /// Transfer the leadership to this voter (thesis §3.10). Until it has caught up and taken over,
    /// no transitions are accepted. After an election timeout the leader aborts the transfer.
    TransferLeadership(ReplicaID),
}

/// Why a [`Request`] was rejected. It has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RejectionReason {
    /// This replica is not the leader. Ask the leader.
    NotLeader,
    /// A leadership transfer is in progress. Ask again when it has ended.
    TransferInProgress,
    /// The latest membership change is not complete, or the leader is new and does not know yet
    /// whether it is. Ask again later.
    ChangeInProgress,
    /// No quorum of the new voters has caught up and responds, or there are no voters. The cluster
    /// could commit nothing after the change, not even a way back.
    NoQuorum,
    /// The transferee is not a voter, or is the leader itself.
    InvalidTransferee,
}

/// What a replica is at the moment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Role {
    /// It follows a leader, or waits for one.
    Follower,
    /// Its election timer has run out. If it is a voter, it asks for votes or, with `pre_vote`,
    /// whether it would get them (thesis §9.6). A learner only waits.
    #[non_exhaustive]
    Candidate { pre_vote: bool, votes: BTreeSet<ReplicaID> },
    /// It leads its term, whose first entry has the index `since`. `peers` are the other members.
    /// If there is a `transferee`, the leadership is being handed over to it (thesis §3.10).
    #[non_exhaustive]
    Leader { since: Index, peers: BTreeMap<ReplicaID, Progress>, transferee: Option<ReplicaID> },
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
#[non_exhaustive]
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
