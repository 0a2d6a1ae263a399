//! Records what a script does, for the lab (`examples/lab`).

use super::Cluster;
use little_raft_simulator::trace::{Packet, Recorder, ReplicaView};
use std::time::Duration;

impl Cluster {
    /// From now on, records the state after each message and each command.
    pub(crate) fn record_as(&mut self, title: &str) {
        self.recorder = Some(Recorder::new(title));
    }

    /// What was recorded.
    pub(crate) fn recorder(&self) -> Option<&Recorder> {
        self.recorder.as_ref()
    }

    pub(super) fn record(&mut self, note: &str) {
        let Some(recorder) = &mut self.recorder else { return };
        // We show a leader's no-op without any text.
        let text =
            |transition: &String| transition.strip_prefix("noop").unwrap_or(transition).into();
        let mut replicas = Vec::new();
        for (id, node) in &self.nodes {
            replicas.push(match &node.raft {
                Some(raft) => ReplicaView::of(raft, text),
                None => ReplicaView::of_persisted(*id, node.disk.persisted.as_ref(), text),
            });
        }
        let mut packets = Vec::new();
        for envelope in self.sent.iter().chain(&self.held) {
            packets.push(Packet::of(&envelope.message, text));
        }
        let notes = if note.is_empty() { Vec::new() } else { vec![note.to_string()] };
        // Scripts say what happens but not when, so we space the steps evenly in the trace.
        self.steps += 1;
        recorder.add(self.steps * Duration::from_millis(10), notes, replicas, packets);
    }
}
