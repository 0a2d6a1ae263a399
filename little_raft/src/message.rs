//! The vocabulary: what the log holds, and what replicas say to each other.

#![allow(missing_docs)] // The variants explain their fields.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Identifies a replica in its cluster.
pub type ReplicaID = usize;

/// The number of an election and of the time after it (§5.1). It only grows; 0 stands for "before the
/// first election".
pub type Term = usize;

/// A place in the log. The first entry has index 1; 0 stands for "before the first entry".
pub type Index = usize;

/// Identifies an entry and, with it, everything before it in the log (Log Matching, §5.3).
///
/// Terms are compared first, then indices. So of two logs, the one whose last entry is greater is more
/// up-to-date (§5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The place of the entry in the log.
    pub index: Index,
}

/// One entry of the log. Its index is its place there.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry<T> {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// Transitions that were proposed together. There may be none.
    pub transitions: Arc<Vec<T>>,
    /// The configuration of the cluster from here on, if this entry changes it.
    pub membership: Option<Arc<Membership>>,
}

/// A configuration of the cluster: which replicas vote, and which only receive the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Membership {
    /// The replicas whose votes and acknowledgements count.
    pub voters: BTreeSet<ReplicaID>,
    /// The former voters while a change is in progress, otherwise empty. Until the change is
    /// complete, each decision needs a majority of the voters and also a majority of the former voters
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

    /// The greatest value that a majority of the voters has reached. If three voters have saved their logs up
    /// to 9, 7 and 4, a majority has reached 7. If the values are votes (true: granted), the result says whether
    /// the election is won. During a change, a majority of the former voters must have reached it as well.
    pub fn reached_by_majority<V: Ord + Copy + Default>(&self, each: impl Fn(ReplicaID) -> V) -> V {
        let reached = [&self.voters, &self.outgoing].map(|voters| {
            let mut values: Vec<V> = voters.iter().map(|id| each(*id)).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            // A group without voters has no value here, and decides nothing.
            values.get(values.len() / 2).copied()
        });
        reached.into_iter().flatten().min().unwrap_or_default()
    }
}

/// The state of a state machine after all entries up to `last_included_index`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Snapshot<D> {
    /// The index of the last entry in the snapshot. Programs for Little Raft 0.2 use this name.
    pub last_included_index: usize,
    /// The term of that entry.
    pub last_included_term: usize,
    /// The state itself, or a handle to it. It is cloned for each replica that needs it.
    pub data: D,
}

impl<D> Snapshot<D> {
    /// The last entry in the snapshot.
    pub fn last(&self) -> LogId {
        LogId { term: self.last_included_term, index: self.last_included_index }
    }
}

/// What a [`Cluster`](crate::Cluster) carries from one replica to another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Message<T, D = Vec<u8>> {
    /// The sender.
    pub from_id: ReplicaID,
    /// The sender's term.
    pub term: Term,
    /// What the message says.
    pub body: Body<T, D>,
}

/// What a message says.
///
/// A leader's messages carry the time at which they were sent, by the leader's clock, and answers
/// repeat it. So the leader knows that the follower still followed it at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Body<T, D = Vec<u8>> {
    /// A candidate, whose log ends with `last`, asks for a vote (§5.2). With `pre_vote` it only asks
    /// whether it would get the vote (thesis §9.6). With `leader_agrees`, the present leader
    /// itself has asked for this election (thesis §3.10).
    RequestVote { last: LogId, pre_vote: bool, leader_agrees: bool },
    /// Grants that vote. No answer means no. A pre-vote and its answers carry the current term, and the election
    /// carries the next one. So a pre-vote never counts as a real vote.
    Vote,
    /// The leader's entries after `prev`, and the index up to which the log is committed (§5.3).
    /// Without entries this is a heartbeat.
    Append { prev: LogId, entries: Vec<Entry<T>>, commit: Index, sent_at: Duration },
    /// A snapshot for a follower that needs entries which the leader has removed from its log (§7),
    /// and the configuration at its end.
    InstallSnapshot { snapshot: Snapshot<D>, membership: Arc<Membership>, sent_at: Duration },
    /// Answers `Append` and `InstallSnapshot`. The follower's log is committed up to `commit`, and `last` is an entry
    /// that the follower has saved:
    ///
    /// | the follower | `last` |
    /// |---|---|
    /// | accepts entries | the last one of them |
    /// | accepts a heartbeat | its last saved entry of this term, or `prev` if there is none |
    /// | refuses, because it lacks `prev` | the last entry of its log |
    Answer { accepts: bool, last: LogId, commit: Index, sent_at: Duration },
    /// The leader asks the receiver to start an election at once (thesis §3.10).
    TimeoutNow,
    /// The receiver's term is over, because the sender knows a newer one.
    NewerTerm,
}

/// A request to change the cluster. Only the leader can fulfil it. If it refuses, it prints a warning
/// that says why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Change the members of the cluster to these voters and learners. These are all members, not only the
    /// new ones.
    ///
    /// Add a new replica as a learner first, and make it a voter when [`Status`](crate::Status)
    /// shows that it has caught up. The leader refuses a change after which the cluster could not
    /// commit anything, because a majority of the new voters has not caught up, or does not answer. It also refuses
    /// one during another change or a handover, and until its own first entry is committed.
    ChangeMembers { voters: BTreeSet<ReplicaID>, learners: BTreeSet<ReplicaID> },
    /// Make this voter the next leader (thesis §3.10). Until it has caught up and taken over, no
    /// transitions are accepted. After an election timeout the leader gives up and continues.
    TransferLeadership(ReplicaID),
}
