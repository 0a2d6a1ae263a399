//! What must be true in every state, and what must happen in some.
//!
//! The invariants come from [`little_raft_simulator::invariants`]. The other properties show that
//! the bounds are wide enough for the check to mean something. A cluster that never elects a leader
//! would satisfy every invariant.

use crate::bounds::Bounds;
use crate::state::State;
use little_raft::{ReadState, TransitionState};
use stateright::{Model, Property};
use std::collections::BTreeSet;

/// What the properties need to know about the model.
pub(crate) trait Bounded: Model<State = State> {
    fn bounds(&self) -> &Bounds;
}

/// All properties that apply within a model's bounds.
pub(crate) fn properties<M: Bounded>(model: &M) -> Vec<Property<M>> {
    let mut properties = vec![Property::always("all invariants hold", has_no_violation)];
    let budget = &model.bounds().budget;
    if budget.timeouts == 0 {
        return properties;
    }
    properties.push(Property::sometimes("a leader is elected", has_leader));
    properties.push(Property::sometimes("an entry is committed", has_committed));
    if budget.reads > 0 {
        properties.push(Property::sometimes("a read is answered", has_answered));
    }
    if budget.proposals > 0 && model.bounds().replica {
        properties.push(Property::sometimes("a proposal is reported as applied", has_applied));
    }
    if budget.crashes > 0 {
        properties.push(Property::sometimes("a leader is elected after a crash", has_new_leader));
    }
    if budget.wipes > 0 && budget.heartbeats > 0 {
        properties.push(Property::sometimes("a replica has recovered its log", has_recovered));
    }
    if usize::from(budget.crashes) >= model.bounds().replicas() {
        properties.push(Property::sometimes("all have crashed and are back", all_are_back));
    }
    if budget.transfers > 0 && model.bounds().servers > 1 {
        properties.push(Property::sometimes("a leader is elected by a transfer", has_transferred));
    }
    // The log keeps the entries since the previous snapshot, so a leader only sends a snapshot once
    // it has taken two. With only two replicas, it never commits anything that the other one lacks.
    let entries = usize::from(budget.proposals) + 1;
    if (1..=entries / 2).contains(&model.bounds().snapshot_delta) && model.bounds().servers > 2 {
        properties.push(Property::sometimes("a snapshot is installed", has_installed));
    }
    if !model.bounds().change_to.is_empty() {
        properties.push(Property::sometimes("a joint configuration is committed", is_joint));
        // A leader completes the change with its next heartbeat.
        if budget.timeouts + budget.heartbeats > 1 {
            properties.push(Property::sometimes("the change is complete", has_changed));
        }
    }
    properties
}

fn has_no_violation(_: &impl Bounded, state: &State) -> bool {
    state.history.violation.is_none()
}

fn has_leader(_: &impl Bounded, state: &State) -> bool {
    state.replicas.iter().any(|replica| replica.leader().is_some())
}

fn has_committed(_: &impl Bounded, state: &State) -> bool {
    state.history.invariants.commit() > 0
}

fn has_answered(_: &impl Bounded, state: &State) -> bool {
    let mut answers = state.replicas.iter().flat_map(|replica| replica.clients.answers.values());
    answers.any(|answer| *answer == ReadState::Ready)
}

fn has_applied(_: &impl Bounded, state: &State) -> bool {
    let mut outcomes = state.replicas.iter().flat_map(|replica| replica.clients.outcomes.values());
    outcomes.any(|outcome| *outcome == TransitionState::Applied)
}

fn has_new_leader(_: &impl Bounded, state: &State) -> bool {
    state.replicas.iter().any(|replica| replica.leader().is_some() && replica.has_crashed)
}

fn has_recovered(_: &impl Bounded, state: &State) -> bool {
    let mut wiped = state.replicas.iter().filter(|replica| replica.starts_since_wipe.is_some());
    wiped.any(|replica| replica.disk.term > 0 && !replica.disk.entries.is_empty())
}

fn all_are_back(_: &impl Bounded, state: &State) -> bool {
    state.replicas.iter().all(|replica| replica.has_crashed && replica.running.is_some())
}

/// Each timeout produces at most one leader, so any additional leader must come from a transfer.
fn has_transferred(model: &impl Bounded, state: &State) -> bool {
    let timeouts = model.bounds().budget.timeouts - state.left.timeouts;
    state.history.invariants.leaders().len() > timeouts.into()
}

/// Whether a replica has installed a snapshot from a leader. We can tell because its log then
/// starts right after the snapshot, whereas a replica keeps some entries from before its own
/// snapshots.
fn has_installed(_: &impl Bounded, state: &State) -> bool {
    state.replicas.iter().any(|replica| {
        let snapshot = replica.disk.snapshot.as_ref();
        snapshot.is_some_and(|snapshot| snapshot.last() == replica.disk.base)
    })
}

fn is_joint(_: &impl Bounded, state: &State) -> bool {
    !state.history.invariants.last_committed().membership.outgoing.is_empty()
}

fn has_changed(model: &impl Bounded, state: &State) -> bool {
    let next_voters = BTreeSet::from_iter(model.bounds().change_to.iter().copied());
    let membership = &state.history.invariants.last_committed().membership;
    has_committed(model, state)
        && membership.outgoing.is_empty()
        && membership.voters == next_voters
}
