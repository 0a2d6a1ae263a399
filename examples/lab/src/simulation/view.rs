//! The state of a replica, as the page gets it.

use little_raft::raft::Raft;
use little_raft::{Entry, Index, LogId, LogUpdate, Membership, ReplicaID, Role, Term};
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
    /// The configuration from here on, if the entry names it.
    pub members: Option<Membership>,
    /// Whether it changes the configuration. The first entry of each leader only repeats it.
    pub is_change: bool,
}

impl EntryView {
    fn of(entry: &Entry<String>) -> EntryView {
        let members = entry.membership.as_deref().cloned();
        let is_change = members.is_some() && entry.transitions.is_empty();
        EntryView { term: entry.term, text: entry.transitions.join(" "), members, is_change }
    }
}

/// What a leader knows about another replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PeerView {
    /// The other replica.
    pub id: ReplicaID,
    /// The peer's durable log matches the leader's up to this index.
    pub matched: Index,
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
    /// The other members, if it leads.
    pub peers: Vec<PeerView>,
    /// The index of the first entry of its leadership.
    pub term_start: Option<Index>,
    /// The last entry that was compacted.
    pub base: LogId,
    /// The index of the first one of `entries`.
    pub first: Index,
    /// The last entries of the log.
    pub entries: Vec<EntryView>,
    /// The last entry of the latest snapshot.
    pub snapshot: Index,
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
            peers: Vec::new(),
            term_start: None,
            base: log.base,
            first: log.base.index + 1,
            entries: Vec::new(),
            snapshot: log.snapshot_last().index,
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
            Role::Leader { peers, transferee, since, .. } => {
                view.role = RoleView::Leader;
                view.transferee = *transferee;
                view.term_start = Some(*since);
                for (id, peer) in peers {
                    view.peers.push(PeerView { id: *id, matched: peer.matched });
                }
            }
            // The view defaults to a follower.
            _ => {}
        }
        view
    }

    /// The persisted state of a replica that is down.
    pub fn of_persisted<D>(id: ReplicaID, persisted: Option<&LogUpdate<String, D>>) -> ReplicaView {
        let mut view = ReplicaView {
            id,
            role: RoleView::Down,
            term: 0,
            voted_for: None,
            leader: None,
            votes: BTreeSet::new(),
            transferee: None,
            peers: Vec::new(),
            term_start: None,
            base: LogId::default(),
            first: 1,
            entries: Vec::new(),
            snapshot: 0,
            durable: 0,
            commit: 0,
            applied: 0,
            members: Membership::default(),
        };
        let Some(persisted) = persisted else { return view };
        view.term = persisted.term;
        view.voted_for = persisted.voted_for;
        view.base = persisted.base;
        view.members = Membership::clone(&persisted.membership);
        for entry in &persisted.entries {
            if let Some(members) = &entry.membership {
                view.members = Membership::clone(members);
            }
        }
        let removed = persisted.entries.len().saturating_sub(MAX_ENTRIES);
        view.first = persisted.base.index + 1 + removed;
        for entry in &persisted.entries[removed..] {
            view.entries.push(EntryView::of(entry));
        }
        view.durable = view.last().index;
        view.snapshot =
            persisted.snapshot.as_ref().map_or(0, |snapshot| snapshot.last_included_index);
        view
    }

    /// The last entry of the log.
    pub fn last(&self) -> LogId {
        let term = self.entries.last().map_or(self.base.term, |entry| entry.term);
        LogId { term, index: (self.first + self.entries.len()).saturating_sub(1) }
    }

    /// The entry at an index.
    pub fn entry(&self, index: Index) -> Option<&EntryView> {
        self.entries.get(index.checked_sub(self.first)?)
    }
}
