//! The state of a replica, as the page gets it.

use little_raft::raft::Raft;
use little_raft::{Entry, Index, LogId, Membership, ReplicaID, Role, Term};
use serde::Serialize;
use std::collections::BTreeSet;

/// A view holds at most this many entries, from the end of the log.
const MAX_ENTRIES: usize = 24;

/// An entry of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EntryView {
    /// The term of the leader that created it.
    pub term: Term,
    /// Its transitions.
    pub text: String,
    /// Whether it changes the configuration. The first entry of each leader only repeats it.
    pub is_change: bool,
}

impl EntryView {
    fn of(entry: &Entry<String>) -> EntryView {
        let is_change = entry.membership.is_some() && entry.transitions.is_empty();
        EntryView { term: entry.term, text: entry.transitions.join(" "), is_change }
    }
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RoleView {
    /// It is down. The view shows what it has persisted.
    Down,
    /// Following a leader, or waiting for one.
    Follower,
    /// Asking for pre-votes.
    PreCandidate,
    /// Asking for votes.
    Candidate,
    /// The leader of its term.
    Leader,
}

/// One replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicaView {
    /// Its id.
    pub id: ReplicaID,
    /// Its role.
    pub role: RoleView,
    /// Its term.
    pub term: Term,
    /// Its vote in that term.
    pub voted_for: Option<ReplicaID>,
    /// The leader that it follows.
    pub leader: Option<ReplicaID>,
    /// The votes or pre-votes that it has, if it is a candidate.
    pub votes: BTreeSet<ReplicaID>,
    /// The replica to which it transfers its leadership.
    pub transferee: Option<ReplicaID>,
    /// The last entry that was compacted.
    pub base: LogId,
    /// The index of the first one of `entries`.
    pub first: Index,
    /// The last entries of the log.
    pub entries: Vec<EntryView>,
    /// The log is durable up to here.
    pub durable: Index,
    /// The log is committed up to here, as far as this replica knows.
    pub commit: Index,
    /// The log is applied up to here.
    pub applied: Index,
    /// The latest configuration in the log.
    pub members: Membership,
}

impl ReplicaView {
    /// The state of a running replica.
    pub fn of<D: Clone>(raft: &Raft<String, D>) -> ReplicaView {
        let log = &raft.log;
        let mut view = ReplicaView {
            id: raft.id,
            role: RoleView::Follower,
            term: raft.term,
            voted_for: raft.voted_for,
            leader: raft.leader,
            votes: BTreeSet::new(),
            transferee: None,
            base: log.base,
            first: log.base.index + 1,
            entries: Vec::new(),
            durable: log.durable,
            commit: raft.commit,
            applied: raft.applied,
            members: Membership::clone(log.membership()),
        };
        view.first = view.first.max((log.last().index + 1).saturating_sub(MAX_ENTRIES));
        for entry in log.entries_from(view.first, usize::MAX) {
            view.entries.push(EntryView::of(&entry));
        }
        match &raft.role {
            Role::Candidate { pre_vote, votes, .. } => {
                view.role = if *pre_vote { RoleView::PreCandidate } else { RoleView::Candidate };
                view.votes = votes.clone();
            }
            Role::Leader { transferee, .. } => {
                view.role = RoleView::Leader;
                view.transferee = *transferee;
            }
            // The view defaults to a follower.
            _ => {}
        }
        view
    }
}
