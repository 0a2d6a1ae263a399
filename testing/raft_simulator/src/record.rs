//! Records a run for the lab (`examples/lab`), which shows it in the browser.

use crate::durable::Durable;
use crate::invariants::Invariants;
use crate::network::Network;
use crate::node::{Driver, Node};
use crate::subject::Subject;
use crate::trace::{Packet, Recorder, ReplicaView, RoleView};
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) struct Recording<S: Subject> {
    pub(crate) recorder: Recorder,
    text: fn(&S::Transition) -> String,
    /// How many lines of the trace are already recorded.
    lines: usize,
    /// What was last seen of each replica.
    seen: BTreeMap<ReplicaID, ReplicaView>,
}

impl<S: Subject> Recording<S> {
    pub(crate) fn new(title: &str, text: fn(&S::Transition) -> String) -> Self {
        Recording { recorder: Recorder::new(title), text, lines: 0, seen: BTreeMap::new() }
    }

    /// Adds a step with the current state. `lines` is the whole trace so far.
    pub(crate) fn add(
        &mut self, now: Duration, lines: &[String], nodes: &[Node<S>],
        network: &Network<S::Transition, S::Data>, invariants: &Invariants,
    ) {
        let mut notes = Vec::new();
        for line in &lines[self.lines..] {
            // Strip the line's timestamp, because the step has its own.
            let event = line.trim_start().split_once(' ').map_or("", |(_, event)| event);
            notes.push(event.to_string());
        }
        self.lines = lines.len();
        let mut replicas = Vec::new();
        for (id, node) in nodes.iter().enumerate() {
            replicas.push(self.view(id, node, invariants.disk(id)));
        }
        let mut packets = Vec::new();
        for packet in network.packets() {
            packets.push(Packet::of(&packet.message, self.text));
        }
        self.recorder.add(now, notes, replicas, packets);
    }

    fn view(&mut self, id: ReplicaID, node: &Node<S>, disk: &Durable) -> ReplicaView {
        if let Some(replica) = &node.replica {
            let view = match &replica.driver {
                Driver::Raft(raft) => ReplicaView::of(raft, self.text),
                Driver::Replica(hosted) => ReplicaView::of(hosted.raft(), self.text),
            };
            self.seen.insert(id, view.clone());
            return view;
        }
        let text = self.text;
        let nothing = || ReplicaView::of_persisted::<S::Transition, ()>(id, None, text);
        let mut view = self.seen.get(&id).cloned().unwrap_or_else(nothing);
        // The replica is down, so only its persisted state is left.
        let last = disk.last();
        view.role = RoleView::Down;
        view.term = disk.term;
        view.voted_for = disk.voted_for;
        view.leader = None;
        view.votes.clear();
        view.peers.clear();
        view.transferee = None;
        view.term_start = None;
        view.entries.truncate((last.index + 1).saturating_sub(view.first));
        view.durable = last.index;
        view.commit = 0;
        view.applied = 0;
        view
    }
}
