//! Records a run for the lab (`examples/lab`), which shows it in the browser.

use crate::durable::Durable;
use crate::simulation::{Driver, Node, Simulation};
use crate::subject::Subject;
use crate::trace::{Packet, Recorder, ReplicaView, RoleView};
use little_raft::ReplicaID;
use std::collections::BTreeMap;

pub(crate) struct Recording<S: Subject> {
    recorder: Recorder,
    text: fn(&S::Transition) -> String,
    /// How many lines of the trace are already recorded.
    lines: usize,
    /// What was last seen of each replica.
    seen: BTreeMap<ReplicaID, ReplicaView>,
}

impl<S: Subject> Simulation<S> {
    /// Records the state after each event, for the lab (`examples/lab`). `text` writes a transition
    /// in a few letters. See [`recording`](Self::recording).
    pub fn recorded(self, title: &str, text: fn(&S::Transition) -> String) -> Self {
        let recorder = Recorder::new(title);
        let recording = Recording { recorder, text, lines: 0, seen: BTreeMap::new() };
        Simulation { recording: Some(recording), ..self.traced() }
    }

    /// The recording so far, if this run is [`recorded`](Self::recorded).
    pub fn recording(&mut self) -> Option<&mut Recorder> {
        self.record();
        self.recording.as_mut().map(|recording| &mut recording.recorder)
    }

    pub(crate) fn record(&mut self) {
        let now = self.now();
        let Some(recording) = &mut self.recording else { return };
        let lines = self.trace.as_deref().unwrap_or_default();
        let mut notes = Vec::new();
        for line in &lines[recording.lines..] {
            // Strip the line's timestamp, because the step has its own.
            let event = line.trim_start().split_once(' ').map_or("", |(_, event)| event);
            notes.push(event.to_string());
        }
        recording.lines = lines.len();
        let mut replicas = Vec::new();
        for (id, node) in self.nodes.iter().enumerate() {
            replicas.push(recording.view(id, node, self.invariants.disk(id)));
        }
        let mut packets = Vec::new();
        for packet in self.network.packets() {
            packets.push(Packet::of(&packet.message, recording.text));
        }
        recording.recorder.add(now, notes, replicas, packets);
    }
}

impl<S: Subject> Recording<S> {
    fn view(&mut self, id: ReplicaID, node: &Node<S>, disk: &Durable) -> ReplicaView {
        if let Some(replica) = &node.replica {
            let view = match &replica.driver {
                Driver::Protocol(raft) => ReplicaView::of(raft, self.text),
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
