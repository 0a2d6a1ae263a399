//! Records the path to a state, so that the lab (`examples/lab`) can show it in the browser.

use crate::model::Action;
use crate::replica::Replica;
use crate::setup::Transition;
use crate::state::State;
use little_raft_simulator::trace::{Packet, Recorder, ReplicaView};
use stateright::Path;
use std::time::Duration;

/// The checker's steps have no times, so we space them this far apart in the trace.
const BETWEEN_STEPS: Duration = Duration::from_millis(10);

/// Turns the path to a state into a trace. `invariant` is the name of the invariant that is
/// violated there.
pub fn record_path(path: Path<State, Action>, invariant: &str) -> Recorder {
    let mut recorder = Recorder::new(format!("A counterexample of the model checker: {invariant}"));
    let mut at = Duration::ZERO;
    let mut notes = Vec::new();
    for (state, action) in path.into_vec() {
        let replicas = state.replicas.iter().map(|replica| view(replica)).collect();
        let mut packets = Vec::new();
        for packet in &state.network {
            packets.push(Packet::of(&packet.message, text));
        }
        recorder.add(at, notes, replicas, packets);
        // The action leads from this state to the next one.
        notes = action.iter().map(|action| format!("{action:?}")).collect();
        at += BETWEEN_STEPS;
    }
    recorder.note(format!("This violates an invariant: {invariant}."));
    recorder
}

fn view(replica: &Replica) -> ReplicaView {
    match &replica.running {
        Some(running) => ReplicaView::of(running.raft(), text),
        None => ReplicaView::of_persisted(replica.id, Some(&replica.disk), text),
    }
}

fn text(transition: &Transition) -> String {
    match transition {
        Transition::Noop => String::new(),
        Transition::Proposal(number) => number.to_string(),
    }
}
