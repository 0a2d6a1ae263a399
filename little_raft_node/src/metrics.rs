//! Metrics for monitoring. `docs/monitoring.md` explains them.

use crate::config::NodeID;
use crate::proto::status::{MemberState, NodeStatus};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use std::time::Duration;

/// The metrics of one node. Without a recorder in the program, they cost nothing.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    node: String,
    is_leader: Gauge,
    term: Gauge,
    committed: Gauge,
    applied: Gauge,
    unreachable: Gauge,
    connections: Gauge,
    snapshot_failed: Gauge,
    loaded: Gauge,
    pub(crate) clock_skew: Gauge,
    pub(crate) backlog: Gauge,
    pub(crate) key_bytes: Gauge,
    pub(crate) snapshot_bytes: Gauge,
    pub(crate) commands: Counter,
    pub(crate) queries: Counter,
    pub(crate) fsync_seconds: Histogram,
    pub(crate) commit_seconds: Histogram,
}

impl Metrics {
    /// Registers the metrics of a node.
    pub(crate) fn new(id: NodeID) -> Metrics {
        let node = id.to_string();
        // So that it can be seen before anything has happened.
        gauge!("little_raft_stopped_member", "node" => node.clone()).set(0);
        Metrics {
            is_leader: gauge!("little_raft_is_leader", "node" => node.clone()),
            term: gauge!("little_raft_term", "node" => node.clone()),
            committed: gauge!("little_raft_commit_index", "node" => node.clone()),
            applied: gauge!("little_raft_applied_index", "node" => node.clone()),
            unreachable: gauge!("little_raft_unreachable_members", "node" => node.clone()),
            connections: gauge!("little_raft_connections", "node" => node.clone()),
            snapshot_failed: gauge!("little_raft_snapshot_failed", "node" => node.clone()),
            loaded: gauge!("little_raft_loaded_percent", "node" => node.clone()),
            clock_skew: gauge!("little_raft_clock_skew_seconds", "node" => node.clone()),
            backlog: gauge!("little_raft_backlog_bytes", "node" => node.clone()),
            key_bytes: gauge!("little_raft_idempotency_cache_bytes", "node" => node.clone()),
            snapshot_bytes: gauge!("little_raft_snapshot_bytes", "node" => node.clone()),
            commands: counter!("little_raft_commands_applied_total", "node" => node.clone()),
            queries: counter!("little_raft_reads_total", "node" => node.clone()),
            fsync_seconds: histogram!("little_raft_wal_fsync_duration_seconds", "node" => node.clone()),
            commit_seconds: histogram!("little_raft_commit_duration_seconds", "node" => node.clone()),
            node,
        }
    }

    /// Only a node with a certificate has this one.
    pub(crate) fn set_certificate_left(&self, left: Duration) {
        let gauge = gauge!("little_raft_certificate_seconds_left", "node" => self.node.clone());
        gauge.set(left.as_secs() as f64);
    }

    /// Another node has stopped because of an error, or runs again after it.
    pub(crate) fn set_stopped(&self, id: NodeID, error: &str, is_stopped: bool) {
        let labels = [
            ("node", self.node.clone()),
            ("member", id.to_string()),
            ("problem", error.to_string()),
        ];
        gauge!("little_raft_stopped_member", &labels).set(if is_stopped { 1 } else { 0 });
    }

    /// Updates the metrics that describe the status of the node.
    pub(crate) fn set_status(&self, status: &NodeStatus, connections: usize) {
        let is_unreachable = |state| matches!(state, MemberState::Unreachable { .. });
        let members = status.members.values();
        let unreachable = members.filter(|member| is_unreachable(member.state)).count();
        let own_state = status.members.get(&status.id).map(|member| member.state);
        let loaded = match own_state {
            Some(MemberState::LoadingState { percent }) => percent,
            _ => 100,
        };
        self.loaded.set(loaded);
        self.is_leader.set(if status.leader == Some(status.id) { 1 } else { 0 });
        self.term.set(status.term as f64);
        self.committed.set(status.committed as f64);
        self.applied.set(status.applied as f64);
        self.unreachable.set(unreachable as f64);
        self.connections.set(connections as f64);
        self.snapshot_failed.set(if status.snapshot_error.is_some() { 1 } else { 0 });
    }
}
