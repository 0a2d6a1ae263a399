//! The laws of Raft. They are judged by what replicas save, send, apply and answer.

use crate::durable::{Digest, Durable, Map, Summary, digest_of};
use little_raft::Log;
use little_raft::{
    Body, Entry, Index, LogId, LogUpdate, Membership, Message, ReplicaID, Request, Term,
};
use std::collections::BTreeSet;
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;

/// A law that was broken, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The name of the law. The documentation of this crate lists them.
    pub law: &'static str,
    /// What happened.
    pub detail: String,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\": {}", self.law, self.detail)
    }
}

impl std::error::Error for Broken {}

pub(crate) fn broken<V>(law: &'static str, detail: String) -> Result<V, Broken> {
    Err(Broken { law, detail })
}

/// An entry that was sent or saved, committed or not.
#[derive(Clone, Debug)]
struct Known {
    summary: Summary,
    previous_term: Term,
    transitions: Vec<Digest>,
    /// The configuration in force after this entry, and the entry that has it.
    membership: Arc<Membership>,
    configured_by: LogId,
}

/// A committed entry.
#[derive(Clone, Debug)]
struct Committed {
    id: LogId,
    digest: Digest,
    /// The term of the leader that committed it.
    leader_term: Term,
    membership: Arc<Membership>,
    /// The state after this entry, when a replica has applied it.
    state: Option<u64>,
}

/// A change of the members that a leader was asked for.
#[derive(Clone, Debug, PartialEq)]
struct RequestedChange {
    term: Term,
    voters: BTreeSet<ReplicaID>,
    learners: BTreeSet<ReplicaID>,
}

/// What is known about the whole cluster.
#[derive(Debug)]
pub(crate) struct Laws {
    /// What each replica has saved.
    pub(crate) disks: Vec<Durable>,
    leaders: Map<Term, ReplicaID>,
    /// Every vote that has been durable, by term and voter.
    votes: Map<(Term, ReplicaID), ReplicaID>,
    /// The entries at each index, one for each term.
    known: Vec<Vec<Known>>,
    /// The committed entries. The first one stands for the beginning of the log.
    committed: Vec<Committed>,
    /// Where each transition is committed.
    places: Map<Digest, Index>,
    /// The transitions that were reported as never applied.
    refused: BTreeSet<Digest>,
    requested_changes: Vec<RequestedChange>,
    noop: Digest,
}

impl Laws {
    /// The laws of a cluster whose log begins after `base`.
    pub(crate) fn new(replicas: usize, voters: usize, base: LogId, noop: Digest) -> Laws {
        let voters = (0..voters).collect();
        let beginning = Committed {
            id: base,
            digest: 0,
            leader_term: 0,
            membership: Arc::new(Membership { voters, ..Membership::default() }),
            state: None,
        };
        Laws {
            disks: vec![Durable::default(); replicas],
            leaders: Map::default(),
            votes: Map::default(),
            known: Vec::new(),
            committed: vec![beginning],
            places: Map::default(),
            refused: BTreeSet::new(),
            requested_changes: Vec::new(),
            noop,
        }
    }

    fn base(&self) -> LogId {
        self.committed[0].id
    }

    /// The last index that any replica has committed.
    pub(crate) fn commit(&self) -> Index {
        self.base().index + self.committed.len() - 1
    }

    fn committed(&self, index: Index) -> Option<&Committed> {
        self.committed.get(index.checked_sub(self.base().index)?)
    }

    /// The configuration in force after a committed index.
    pub(crate) fn membership_at(&self, index: Index) -> Option<&Arc<Membership>> {
        self.committed(index).map(|committed| &committed.membership)
    }

    /// Whether a committed entry has a configuration.
    pub(crate) fn is_configuration(&self, index: Index) -> bool {
        let Some(committed) = self.committed(index) else { return false };
        self.known(committed.id).is_some_and(|known| known.configured_by == committed.id)
    }

    fn known(&self, id: LogId) -> Option<&Known> {
        self.known.get(id.index)?.iter().find(|known| known.summary.term == id.term)
    }

    /// One leader per term.
    pub(crate) fn leads(&mut self, id: ReplicaID, term: Term) -> Result<(), Broken> {
        match self.leaders.insert(term, id) {
            Some(other) if other != id => {
                broken("one leader per term", format!("{other} and {id} both lead term {term}"))
            }
            _ => Ok(()),
        }
    }

    /// A new leader has the durable votes of a quorum (§5.2).
    pub(crate) fn check_votes(
        &self, id: ReplicaID, term: Term, membership: &Membership,
    ) -> Result<(), Broken> {
        if has_majority(membership, |voter| self.votes.get(&(term, voter)) == Some(&id)) {
            return Ok(());
        }
        broken("terms and votes", format!("{id} leads term {term} without a quorum of votes"))
    }

    /// A leader has accepted a request.
    pub(crate) fn requested(&mut self, term: Term, request: &Request) {
        if let Request::ChangeMembers { voters, learners } = request.clone() {
            self.requested_changes.push(RequestedChange { term, voters, learners });
        }
    }

    /// Log matching: an index and a term stand for one entry and one predecessor.
    fn know<T: Hash>(&mut self, id: LogId, prev: LogId, entry: &Entry<T>) -> Result<(), Broken> {
        let summary = Summary::of(entry);
        if let Some(known) = self.known(id) {
            if known.summary == summary && known.previous_term == prev.term {
                return Ok(());
            }
            return broken("log matching", format!("two entries {id:?}: {summary:?}, {known:?}"));
        }
        let mut configured_by = self.base();
        let mut membership = self.committed[0].membership.clone();
        if let Some(previous) = self.known(prev) {
            configured_by = previous.configured_by;
            membership = previous.membership.clone();
        } else if prev != self.base() {
            return broken("log matching", format!("{id:?} follows an unknown entry, {prev:?}"));
        }
        // The first entry of a leader repeats the configuration, which changes nothing.
        if let Some(next) = &entry.membership
            && *next != membership
        {
            self.changes_members(id, configured_by, &membership, next)?;
            configured_by = id;
            membership = next.clone();
        }
        if self.known.len() <= id.index {
            self.known.resize(id.index + 1, Vec::new());
        }
        self.known[id.index].push(Known {
            summary,
            previous_term: prev.term,
            transitions: entry.transitions.iter().map(digest_of).collect(),
            membership,
            configured_by,
        });
        Ok(())
    }

    /// Changes of the members: one after another, only on request, and never to voters that could not
    /// commit anything.
    fn changes_members(
        &self, id: LogId, configured_by: LogId, from: &Membership, to: &Membership,
    ) -> Result<(), Broken> {
        const LAW: &str = "changes of the members";
        if self.commit_id(configured_by.index) != Some(configured_by) {
            let detail = format!("{id:?}: the last change, {configured_by:?}, is not committed");
            return broken(LAW, detail);
        }
        let completed = Membership { outgoing: BTreeSet::new(), ..from.clone() };
        if !from.outgoing.is_empty() {
            if *to == completed {
                return Ok(());
            }
            return broken(LAW, format!("{id:?} changes {from:?} to {to:?}"));
        }
        let request = RequestedChange {
            term: id.term,
            voters: to.voters.clone(),
            learners: to.learners.clone(),
        };
        if to.outgoing != from.voters || !self.requested_changes.contains(&request) {
            return broken(LAW, format!("{id:?} changes {from:?} to {to:?} without a request"));
        }
        // A replica that has an entry of this term has the log of its leader.
        let leader = self.leaders.get(&id.term);
        let has_caught_up =
            |voter: ReplicaID| leader == Some(&voter) || self.disks[voter].last().term >= id.term;
        let to = &Membership { outgoing: BTreeSet::new(), ..to.clone() };
        if !has_majority(to, has_caught_up) {
            return broken(LAW, format!("{id:?}: most of {:?} have not caught up", to.voters));
        }
        Ok(())
    }

    /// Judges a change that is about to be saved, and writes it down.
    pub(crate) fn saves<T: Hash, D>(
        &mut self, id: ReplicaID, change: &LogUpdate<T, D>,
    ) -> Result<(), Broken> {
        let held = self.last_committed_on(id);
        self.disks[id].save(change)?;
        if let Some(candidate) = change.voted_for {
            self.votes.insert((change.term, id), candidate);
        }
        // Replicas that have not heard of any configuration yet have an empty one.
        let membership = self.membership_at(change.base.index);
        let is_known = *change.membership != Membership::default();
        if is_known && membership.is_some_and(|membership| *membership != change.membership) {
            let detail = format!("{id} saves {:?} at {:?}", change.membership, change.base);
            return broken("configuration in force", detail);
        }
        let Some(held) = held else { return Ok(()) };
        // A leader of an earlier term than the one that committed the entry may still remove it from a
        // replica that was not needed for that.
        let leader_term = self.committed(held.index).map(|committed| committed.leader_term);
        let remover_term = change.entries.first().map(|entry| entry.term);
        if !self.disks[id].has(held) && remover_term >= leader_term {
            let detail = format!("{id} had saved {held:?}, which is committed, and removes it");
            return broken("committed entries stay", detail);
        }
        Ok(())
    }

    /// Takes note of entries that are durable now.
    pub(crate) fn saved<T: Hash, D>(
        &mut self, id: ReplicaID, change: &LogUpdate<T, D>,
    ) -> Result<(), Broken> {
        let index = change.first - 1;
        let term = self.disks[id].term_at(index).unwrap_or_default();
        self.know_all(LogId { term, index }, &change.entries)
    }

    fn know_all<T: Hash>(&mut self, mut prev: LogId, entries: &[Entry<T>]) -> Result<(), Broken> {
        for entry in entries {
            let id = LogId { term: entry.term, index: prev.index + 1 };
            self.know(id, prev, entry)?;
            prev = id;
        }
        Ok(())
    }

    /// The last committed entry that a replica has saved.
    fn last_committed_on(&self, id: ReplicaID) -> Option<LogId> {
        let disk = &self.disks[id];
        let last = disk.last().index.min(self.commit());
        for index in (disk.snapshot.index + 1..=last).rev() {
            let id = self.commit_id(index);
            if id.is_some_and(|id| disk.has(id)) {
                return id;
            }
        }
        None
    }

    /// Leader completeness: a new leader has everything that earlier leaders have committed.
    pub(crate) fn check_completeness(&self, id: ReplicaID, term: Term) -> Result<(), Broken> {
        let mut earlier = self.committed.iter().rev();
        let Some(last) = earlier.find(|committed| committed.leader_term < term) else {
            return Ok(());
        };
        if self.disks[id].has(last.id) {
            return Ok(());
        }
        let detail = format!("{id} leads term {term} and lacks {:?}, which is committed", last.id);
        broken("leader completeness", detail)
    }

    /// The commit rule: a leader commits entries of its own term, and what is before them, when they
    /// are durable on a majority of the voters; during a change of the members, of both groups.
    /// `memberships` are the configurations that were in force at that moment.
    pub(crate) fn commits<T: Clone, D>(
        &mut self, term: Term, commit: Index, log: &Log<T, D>, memberships: [&Membership; 2],
    ) -> Result<(), Broken> {
        const LAW: &str = "commit rule";
        let Some(last) = log.id(commit) else {
            return broken(LAW, format!("the leader of term {term} commits {commit}, without it"));
        };
        if last.term != term {
            return broken(LAW, format!("the leader of term {term} commits {last:?}"));
        }
        let has_saved = |voter: ReplicaID| self.disks[voter].has(last);
        if !memberships.iter().any(|membership| has_majority(membership, has_saved)) {
            let detail = format!("{last:?} is not durable on a majority of {memberships:?}");
            return broken(LAW, detail);
        }
        for index in self.commit() + 1..=commit {
            self.commit_entry(log.id(index).unwrap_or_default(), term)?;
        }
        Ok(())
    }

    fn commit_entry(&mut self, id: LogId, leader_term: Term) -> Result<(), Broken> {
        let Some(known) = self.known(id).cloned() else {
            return broken("commit rule", format!("{id:?} was never sent or saved"));
        };
        for transition in &known.transitions {
            if *transition == self.noop {
                continue;
            }
            if let Some(earlier) = self.places.insert(*transition, id.index) {
                let detail = format!("one transition is committed at {earlier} and {}", id.index);
                return broken("outcomes", detail);
            }
            if self.refused.contains(transition) {
                let detail = format!("a transition in {id:?} was refused and is committed");
                return broken("outcomes", detail);
            }
        }
        self.committed.push(Committed {
            id,
            digest: known.summary.digest,
            leader_term,
            membership: known.membership,
            state: None,
        });
        Ok(())
    }

    /// A user was told that a transition will never be applied.
    pub(crate) fn refuses(&mut self, transition: Digest) -> Result<(), Broken> {
        self.refused.insert(transition);
        match self.places.get(&transition) {
            None => Ok(()),
            Some(index) => broken("outcomes", format!("refused a transition committed at {index}")),
        }
    }

    /// Every replica applies the committed entries.
    pub(crate) fn applies<T: Hash>(
        &self, id: ReplicaID, index: Index, entry: &Entry<T>,
    ) -> Result<(), Broken> {
        let summary = Summary::of(entry);
        let committed = self.committed(index);
        if committed.is_some_and(|committed| committed.digest == summary.digest) {
            return Ok(());
        }
        let detail = format!("{id} applies {summary:?} at {index} instead of {committed:?}");
        broken("same transitions", detail)
    }

    /// The states after an index are the same on all replicas.
    pub(crate) fn reaches(
        &mut self, id: ReplicaID, index: Index, state: u64,
    ) -> Result<(), Broken> {
        let place = index.checked_sub(self.base().index);
        let Some(committed) = place.and_then(|place| self.committed.get_mut(place)) else {
            return broken("same states", format!("{id} applied {index}, which is not committed"));
        };
        if *committed.state.get_or_insert(state) == state {
            return Ok(());
        }
        let detail = format!("after entry {index}, the state of {id} is not that of the others");
        broken("same states", detail)
    }

    /// The committed entry at an index.
    pub(crate) fn commit_id(&self, index: Index) -> Option<LogId> {
        self.committed(index).map(|committed| committed.id)
    }

    /// Promises are durable: what a message says is true of the sender's disk when it leaves.
    pub(crate) fn sends<T: Hash, D>(
        &mut self, from: ReplicaID, message: &Message<T, D>, context: &Context,
    ) -> Result<(), Broken> {
        let to = message.to_id;
        let term = message.term;
        let is_leaders = matches!(
            &message.body,
            Body::Append { .. } | Body::InstallSnapshot { .. } | Body::TimeoutNow
        );
        if is_leaders {
            self.leads(from, term)?;
        }
        if let Body::Append { prev, entries, .. } = &message.body {
            self.know_all(*prev, entries)?;
        }
        let disk = &self.disks[from];
        // Promises of a term before the one on disk do not count any more.
        let is_current = term == disk.term;
        let is_true = match &message.body {
            Body::RequestVote { pre_vote, last, .. } => {
                // The replica may have given up this election in the same turn.
                context.election != Some(*pre_vote) || !is_current || *last == disk.last()
            }
            Body::Vote { pre_vote } => *pre_vote || !is_current || disk.voted_for == Some(to),
            Body::Append { commit, .. } => *commit <= self.commit(),
            Body::InstallSnapshot { snapshot, membership, .. } => {
                let id = snapshot.last();
                let is_committed = self.commit_id(id.index) == Some(id);
                is_committed && self.membership_at(id.index) == Some(membership)
            }
            Body::AppendResponse { success, last, commit, .. } => {
                let is_saved = disk.has(*last) || !context.receiver_has_last;
                let is_committed = *commit <= self.commit() && *commit <= disk.last().index;
                !is_current || ((!success || is_saved) && is_committed)
            }
            Body::TimeoutNow | Body::NewerTerm => true,
        };
        let asks_for_votes = matches!(&message.body, Body::RequestVote { pre_vote: false, .. });
        let needs_own_vote = (is_leaders || asks_for_votes) && is_current;
        let has_own_vote = !needs_own_vote || disk.voted_for == Some(from);
        if is_true && has_own_vote && term <= disk.term && message.from_id == from {
            return Ok(());
        }
        let text = crate::trace::message(message);
        let Durable { term, voted_for, .. } = disk;
        let last = disk.last();
        let detail = format!(
            "{from} sends to {to}: {text}; saved are term {term}, vote {voted_for:?}, last {last:?}"
        );
        broken("promises are durable", detail)
    }
}

/// What else is needed to judge a message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Context {
    /// The sender asks for votes (`false`) or pre-votes (`true`).
    pub(crate) election: Option<bool>,

    /// The receiver has the last entry that the message names.
    pub(crate) receiver_has_last: bool,
}

/// Whether a condition is true for a majority of the voters, and of the former voters if there are any.
pub(crate) fn has_majority(membership: &Membership, condition: impl Fn(ReplicaID) -> bool) -> bool {
    let is_majority = |group: &BTreeSet<ReplicaID>| {
        let count = group.iter().filter(|id| condition(**id)).count();
        count * 2 > group.len()
    };
    let outgoing = &membership.outgoing;
    is_majority(&membership.voters) && (outgoing.is_empty() || is_majority(outgoing))
}
