//! What must be true in every state, and what must happen in some.

use crate::model::{ClusterModel, State};
use crate::replica::{Entry, Replica, Turn};
use little_raft::{Membership, ReplicaID, Term};
use stateright::Property;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A law that one step can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Law {
    /// A term has at most one leader.
    ElectionSafety,
    /// All replicas apply the same entries in the same order.
    StateMachineSafety,
    /// A replica saves at most one vote in each term, and its term never falls.
    OneVote,
    /// No replica panics.
    NoPanic,
}

/// What happened on the way to a state.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The leader of each term.
    pub leaders: BTreeMap<Term, ReplicaID>,
    /// The committed entries, beginning with index 1.
    pub committed: Vec<Committed>,
    /// The law that the last step broke.
    pub broken: Option<Law>,
}

/// An entry that a replica believed to be committed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Committed {
    /// The entry.
    pub entry: Entry,
    /// The term in which it was committed.
    pub term: Term,
}

/// Compares what a turn led to with what happened before. Most turns add nothing to the history, and
/// share it with the state before.
pub(crate) fn record(history: &mut Arc<History>, before: &Replica, turn: &Turn) -> Result<(), Law> {
    let after = &turn.replica;
    let has_changed_vote =
        before.disk.voted_for.is_some() && before.disk.voted_for != after.disk.voted_for;
    let is_same_term = after.disk.term == before.disk.term;
    if after.disk.term < before.disk.term || (is_same_term && has_changed_vote) {
        return Err(Law::OneVote);
    }
    for term in &turn.led {
        // A term that is not saved could be led again after a crash.
        if *term > after.disk.term {
            return Err(Law::ElectionSafety);
        }
        match history.leaders.get(term) {
            Some(leader) if *leader != after.id => return Err(Law::ElectionSafety),
            Some(_) => {}
            None => {
                Arc::make_mut(history).leaders.insert(*term, after.id);
            }
        }
    }
    record_applied(history, after)
}

/// What one replica has applied is committed for all. Also checks that it has applied everything that
/// it believes to be committed, and that this is what its disk holds.
fn record_applied(history: &mut Arc<History>, replica: &Replica) -> Result<(), Law> {
    let Some(running) = &replica.running else { return Ok(()) };
    if running.applied.len() != running.raft.commit {
        return Err(Law::StateMachineSafety);
    }
    let base = replica.disk.base;
    for (place, entry) in running.applied.iter().enumerate() {
        let index = place + 1;
        let is_wrong_base = index == base.index && entry.term != base.term;
        if is_wrong_base || !replica.has_saved(index, entry) {
            return Err(Law::StateMachineSafety);
        }
        match history.committed.get(place) {
            Some(committed) if committed.entry != *entry => return Err(Law::StateMachineSafety),
            Some(_) => {}
            None => {
                let committed = Committed { entry: entry.clone(), term: running.raft.term };
                Arc::make_mut(history).committed.push(committed);
            }
        }
    }
    Ok(())
}

/// Everything that is checked within the bounds of a model.
pub(crate) fn properties(model: &ClusterModel) -> Vec<Property<ClusterModel>> {
    let mut properties = vec![
        Property::always("Election Safety", |_, state| keeps(state, Law::ElectionSafety)),
        Property::always("Log Matching", |_, state| logs_match(state)),
        Property::always("Leader Completeness", |_, state| leaders_are_complete(state)),
        Property::always("State Machine Safety", |_, state| keeps(state, Law::StateMachineSafety)),
        Property::always("committed entries stay saved by a majority", committed_is_durable),
        Property::always("one vote in each term", |_, state| keeps(state, Law::OneVote)),
        Property::always("a leader has the votes of a quorum", |_, state| {
            leaders_have_votes(state)
        }),
        Property::always("no replica panics", |_, state| keeps(state, Law::NoPanic)),
    ];
    let budget = &model.bounds.budget;
    if budget.timeouts == 0 {
        return properties;
    }
    properties.push(Property::sometimes("a leader is elected", has_leader));
    properties.push(Property::sometimes("an entry is committed", has_committed));
    if budget.crashes > 0 {
        properties.push(Property::sometimes("a leader is elected after a crash", has_new_leader));
    }
    if usize::from(budget.crashes) >= model.bounds.replicas() {
        properties.push(Property::sometimes("all have crashed and are back", all_are_back));
    }
    if budget.transfers > 0 && model.bounds.servers > 1 {
        properties.push(Property::sometimes("a leader is elected by a transfer", has_transferred));
    }
    // The log keeps the entries after the previous snapshot, so a leader sends its second one. With two
    // replicas it commits nothing that the other one lacks.
    let entries = usize::from(budget.proposals) + 1;
    if (1..=entries / 2).contains(&model.bounds.snapshot_delta) && model.bounds.servers > 2 {
        properties.push(Property::sometimes("a snapshot is installed", has_installed));
    }
    if !model.bounds.change_to.is_empty() {
        properties.push(Property::sometimes("a joint configuration is committed", is_joint));
        // A leader completes the change with its next heartbeat.
        if budget.timeouts + budget.heartbeats > 1 {
            properties.push(Property::sometimes("the change is complete", has_changed));
        }
    }
    properties
}

/// Whether the last step did not break a law.
fn keeps(state: &State, law: Law) -> bool {
    state.history.broken != Some(law)
}

fn has_leader(_: &ClusterModel, state: &State) -> bool {
    state.replicas.iter().any(|replica| replica.leader().is_some())
}

fn has_committed(_: &ClusterModel, state: &State) -> bool {
    !state.history.committed.is_empty()
}

fn has_new_leader(_: &ClusterModel, state: &State) -> bool {
    state.replicas.iter().any(|replica| replica.leader().is_some() && replica.has_crashed)
}

fn all_are_back(_: &ClusterModel, state: &State) -> bool {
    state.replicas.iter().all(|replica| replica.has_crashed && replica.running.is_some())
}

/// Each timeout leads to one leader at most, so another one comes from a transfer.
fn has_transferred(model: &ClusterModel, state: &State) -> bool {
    let timeouts = model.bounds.budget.timeouts - state.left.timeouts;
    state.history.leaders.len() > timeouts.into()
}

/// Whether a replica has a snapshot from a leader. It keeps no entries before that, as it does before
/// its own.
fn has_installed(_: &ClusterModel, state: &State) -> bool {
    state.replicas.iter().any(|replica| {
        let snapshot = replica.disk.snapshot.as_ref();
        snapshot.is_some_and(|snapshot| snapshot.last() == replica.disk.base)
    })
}

fn is_joint(_: &ClusterModel, state: &State) -> bool {
    let latest = latest_configuration(state);
    latest.is_some_and(|latest| !latest.membership.outgoing.is_empty())
}

fn has_changed(model: &ClusterModel, state: &State) -> bool {
    let next_voters = BTreeSet::from_iter(model.bounds.change_to.iter().copied());
    let latest = latest_configuration(state);
    latest.is_some_and(|latest| {
        latest.membership.outgoing.is_empty() && latest.membership.voters == next_voters
    })
}

/// A committed configuration.
struct Configuration<'a> {
    index: usize,
    membership: &'a Membership,
}

/// The latest configuration in the committed entries.
fn latest_configuration(state: &State) -> Option<Configuration<'_>> {
    for (place, committed) in state.history.committed.iter().enumerate().rev() {
        if let Some(membership) = &committed.entry.membership {
            return Some(Configuration { index: place + 1, membership });
        }
    }
    None
}

/// Log Matching (§5.3): if two logs have an entry of the same term at the same index, they are the
/// same up to there.
pub fn logs_match(state: &State) -> bool {
    for (place, one) in state.replicas.iter().enumerate() {
        for other in &state.replicas[place + 1..] {
            let mut must_match = false;
            let last = one.disk.base.index + one.disk.entries.len();
            for index in (1..=last).rev() {
                if let Some(mine) = one.saved_entry(index)
                    && let Some(theirs) = other.saved_entry(index)
                {
                    must_match |= mine.term == theirs.term;
                    if must_match && mine != theirs {
                        return false;
                    }
                }
            }
        }
    }
    true
}

/// Leader Completeness (§5.4): a leader has all entries that were committed in earlier terms.
pub fn leaders_are_complete(state: &State) -> bool {
    for replica in &state.replicas {
        let Some(raft) = replica.leader() else { continue };
        for (place, committed) in state.history.committed.iter().enumerate() {
            if committed.term < raft.term && !replica.has_saved(place + 1, &committed.entry) {
                return false;
            }
        }
    }
    true
}

/// A quorum of the voters that a leader began with has durably voted for it (§5.2). A voter in a
/// later term may have done so.
fn leaders_have_votes(state: &State) -> bool {
    for raft in state.replicas.iter().filter_map(|replica| replica.leader()) {
        // Its first entry repeats that membership, unless it is compacted.
        let Some(first) = raft.log.entry(raft.term_start) else { continue };
        let Some(membership) = &first.membership else { return false };
        let has_voted = |id: &&ReplicaID| {
            let disk = &state.replicas[**id].disk;
            disk.term > raft.term || (disk.term == raft.term && disk.voted_for == Some(raft.id))
        };
        for voters in [&membership.voters, &membership.outgoing] {
            let votes = voters.iter().filter(has_voted).count();
            if !voters.is_empty() && votes * 2 <= voters.len() {
                return false;
            }
        }
    }
    true
}

/// What was ever committed stays on the disks of a majority. During a change this is a majority of both
/// groups of voters, but of the former ones only up to the entry that began the change: the next
/// configuration does without them, and a leader may use it before it is committed.
pub fn committed_is_durable(model: &ClusterModel, state: &State) -> bool {
    let all = state.history.committed.len();
    if let Some(latest) = latest_configuration(state) {
        let outgoing = &latest.membership.outgoing;
        return is_saved_by_majority(state, &latest.membership.voters, all)
            && (outgoing.is_empty() || is_saved_by_majority(state, outgoing, latest.index));
    }
    is_saved_by_majority(state, &model.bounds.first_membership(0).voters, all)
}

/// Whether a majority has saved the committed entries up to an index. This does not use
/// [`Membership::reached_by_quorum`], which is a part of what is checked.
fn is_saved_by_majority(state: &State, voters: &BTreeSet<ReplicaID>, last: usize) -> bool {
    let mut count = 0;
    for id in voters {
        let replica = &state.replicas[*id];
        let mut entries = state.history.committed[..last].iter().enumerate();
        if entries.all(|(place, committed)| replica.has_saved(place + 1, &committed.entry)) {
            count += 1;
        }
    }
    count * 2 > voters.len()
}
