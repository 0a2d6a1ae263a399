//! What must always be true of a cluster. Every function panics if it is not.

use super::{Body, Entry, Message, Node, State, disk::Disk, text::*};
use little_raft::{Index, LogId, Membership, ReplicaID, Role, Term};
use std::collections::BTreeMap;

/// A committed entry.
struct Committed {
    entry: Entry,
    /// The term of the replica that knew first that the entry is committed.
    known_in: Term,
}

/// What has happened in a cluster.
#[derive(Default)]
pub(crate) struct Laws {
    leaders: BTreeMap<Term, ReplicaID>,
    /// Every vote that was ever persisted, by term and voter.
    votes: BTreeMap<(Term, ReplicaID), ReplicaID>,
    committed: BTreeMap<Index, Committed>,
    /// Every entry that was ever persisted, with the one before it.
    persisted: BTreeMap<LogId, (LogId, Entry)>,
}

impl Laws {
    /// The greatest index that is known to be committed anywhere.
    pub(crate) fn last_committed(&self) -> Index {
        self.committed.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// The state that the committed entries up to an index lead to, if they are all known.
    pub(crate) fn state_at(&self, index: Index) -> Option<State> {
        let mut state = State::new();
        for (place, (index, committed)) in self.committed.range(..=index).enumerate() {
            if *index != place + 1 {
                return None;
            }
            state.extend(committed.entry.transitions.iter().cloned());
        }
        (self.committed.range(..=index).count() == index).then_some(state)
    }

    /// An entry is committed.
    pub(crate) fn commits(&mut self, id: LogId, entry: &Entry, term: Term) {
        let new = Committed { entry: entry.clone(), known_in: term };
        let known = self.committed.entry(id.index).or_insert(new);
        assert_eq!(known.entry, *entry, "law: entry {} is committed once", id.index);
    }

    /// A replica votes once in each term (§5.2). Entries with the same index and term are the same, and
    /// so are all before them (§5.3).
    pub(crate) fn persists(&mut self, id: ReplicaID, last_term: Term, disk: &Disk) {
        assert!(disk.term() >= last_term, "law: the term of n{id} never falls");
        if let Some(vote) = disk.voted_for() {
            let first_vote = *self.votes.entry((disk.term(), id)).or_insert(vote);
            assert_eq!(first_vote, vote, "law: n{id} votes once in term {}", disk.term());
        }
        let Some(persisted) = &disk.persisted else { return };
        let mut prev = persisted.base;
        for (index, entry) in (persisted.first..).zip(&persisted.entries) {
            let id = LogId { term: entry.term, index };
            assert!(prev.term <= id.term, "law: terms never fall along a log");
            let known = self.persisted.entry(id).or_insert((prev, entry.clone()));
            assert_eq!(*known, (prev, entry.clone()), "law: logs are the same up to {id:?}");
            prev = id;
        }
    }

    /// A message leaves only after everything is persisted that it promises.
    pub(crate) fn sends(&self, message: &Message, disk: &Disk) {
        let Message { from_id: from, to_id, term, body } = message;
        let term = *term;
        let is_present = term == disk.term();
        let is_durable = match body {
            Body::RequestVote { pre_vote: false, .. } if is_present => {
                disk.voted_for() == Some(*from)
            }
            Body::Vote { pre_vote: false } if is_present => disk.voted_for() == Some(*to_id),
            Body::AppendResponse { success: true, last, .. } if is_present => disk.holds(*last),
            _ => term <= disk.term(),
        };
        let body = show_body(body);
        assert!(is_durable, "law: n{from} persists first, and then sends {body} in term {term}");
    }

    /// Checks a replica after each turn.
    pub(crate) fn check(&mut self, id: ReplicaID, nodes: &BTreeMap<ReplicaID, Node>) {
        let node = &nodes[&id];
        let Some(raft) = &node.raft else { return };
        for index in raft.log.base.index + 1..=raft.commit {
            let entry = raft.log.entry(index).expect("law: what is committed is in the log");
            let is_news = !self.committed.contains_key(&index);
            let id = LogId { term: entry.term, index };
            self.commits(id, entry, raft.term);
            if is_news && let Role::Leader { .. } = raft.role {
                let has_saved = |voter| nodes.get(&voter).is_some_and(|node| node.disk.holds(id));
                let is_durable = is_true_of_majority(raft.log.membership(), has_saved);
                assert!(
                    is_durable,
                    "law: a majority has persisted {}, which is committed",
                    show_id(id)
                );
            }
        }
        let state = self.state_at(raft.applied);
        let is_right = state.is_none_or(|state| state == node.state);
        assert!(is_right, "law: n{id} applies each committed entry once, but has {:?}", node.state);
        let last = node.disk.last_index();
        assert!(
            raft.applied <= last,
            "law: n{id} applies {}, but has persisted {last}",
            raft.applied
        );
        if raft.log.durable == raft.log.last().index && node.disk.persisted.is_some() {
            let persisted = node.disk.membership();
            let used = Some(&**raft.log.membership());
            assert_eq!(persisted, used, "law: the last configuration in the log is in force");
        }
        self.check_leader(id, nodes);
    }

    /// A term has at most one leader (§5.2). It has everything that was committed before (§5.4), and
    /// counts for each other replica only what that has persisted.
    fn check_leader(&mut self, id: ReplicaID, nodes: &BTreeMap<ReplicaID, Node>) {
        let Some(raft) = &nodes[&id].raft else { return };
        let Role::Leader { peers, .. } = &raft.role else { return };
        let votes_for_it = |voter| self.votes.get(&(raft.term, voter)) == Some(&id);
        let is_elected = is_true_of_majority(raft.log.membership(), votes_for_it);
        assert!(
            is_elected || self.leaders.contains_key(&raft.term),
            "law: a majority elects n{id}"
        );
        let leader = *self.leaders.entry(raft.term).or_insert(id);
        assert_eq!(leader, id, "law: term {} has one leader", raft.term);
        for (index, Committed { entry, known_in }) in &self.committed {
            let is_here = *index <= raft.log.base.index || raft.log.entry(*index) == Some(entry);
            assert!(is_here || *known_in >= raft.term, "law: n{id} leads, but lacks entry {index}");
        }
        for (peer_id, peer) in peers {
            let is_member = raft.log.membership().members().contains(peer_id);
            let Some(node) = nodes.get(peer_id).filter(|node| is_member && !node.has_lost_data)
            else {
                continue;
            };
            let is_durable = raft.log.id(peer.matched).is_none_or(|id| node.disk.holds(id));
            assert!(
                is_durable,
                "law: n{peer_id} has not persisted {}, but counts for it",
                peer.matched
            );
        }
    }
}

/// Whether something is true of a majority of the voters; during a change, of both groups (§6).
fn is_true_of_majority(membership: &Membership, is_true: impl Fn(ReplicaID) -> bool) -> bool {
    for voters in [&membership.voters, &membership.outgoing] {
        let count = voters.iter().filter(|voter| is_true(**voter)).count();
        if count <= voters.len() / 2 && !voters.is_empty() {
            return false;
        }
    }
    true
}
