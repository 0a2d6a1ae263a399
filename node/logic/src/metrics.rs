//! Metrics for monitoring. `docs/monitoring.md` explains them.

use crate::budget::Budget;
use crate::config::{Config, NodeID};
use crate::proto::status::{CallSite, MemberState, NodeStatus};
use metrics::{Counter, Gauge, Histogram, Label, counter, gauge, histogram};

/// The metrics of one node. They cost nothing unless the program has installed a recorder.
#[derive(Clone, Debug)]
pub struct Metrics {
    labels: Vec<Label>,
    budget: Budget,
    /// One gauge for each share of the budget.
    used: [Gauge; 6],
    is_leader: Gauge,
    is_healthy: Gauge,
    term: Gauge,
    committed: Gauge,
    applied: Gauge,
    voters: Gauge,
    unreachable: Gauge,
    connections: Gauge,
    snapshot_failed: Gauge,
    version: Gauge,
    migration_failed: Gauge,
    loaded: Gauge,
    time_ahead: Gauge,
    pub(crate) clock_skew: Gauge,
    pub(crate) key_bytes: Gauge,
    pub(crate) snapshot_bytes: Gauge,
    pub(crate) log_bytes: Gauge,
    pub(crate) first_index: Gauge,
    pub(crate) archive_bytes: Gauge,
    pub(crate) disk_free_bytes: Gauge,
    pub(crate) disk_needed_bytes: Gauge,
    pub(crate) commands: Counter,
    pub(crate) queries: Counter,
    /// How long each write of the WAL takes.
    pub fsync_seconds: Histogram,
    pub(crate) commit_seconds: Histogram,
}

/// Counts the bytes that a node exchanges with one other member, before encryption.
#[derive(Clone, Debug)]
pub struct Traffic {
    /// The bytes sent to it.
    pub sent: Counter,
    /// The bytes received from it.
    pub received: Counter,
}

fn gauge_with(name: &'static str, labels: &[Label], more: &[(&'static str, &str)]) -> Gauge {
    let more = more.iter().map(|(key, value)| Label::new(*key, value.to_string()));
    gauge!(name, labels.iter().cloned().chain(more).collect::<Vec<_>>())
}

impl Metrics {
    /// Registers the metrics of a node.
    pub(crate) fn new(config: &Config, budget: Budget) -> Metrics {
        let labels = vec![
            Label::new("cluster", config.cluster.clone()),
            Label::new("node", config.node.to_string()),
        ];
        let gauge = |name| gauge_with(name, &labels, &[]);
        // Publish these as 0, so that they show up before anything has gone wrong.
        gauge("little_raft_stopped_member").set(0);
        gauge("little_raft_stuck_call_index").set(0);
        gauge("little_raft_crashed_call_index").set(0);
        let used = budget.shares().map(|(name, share)| {
            let name = [("share", name)];
            gauge_with("little_raft_budget_limit_bytes", &labels, &name).set(share.limit as f64);
            gauge_with("little_raft_budget_used_bytes", &labels, &name)
        });
        Metrics {
            budget,
            used,
            is_leader: gauge("little_raft_is_leader"),
            is_healthy: gauge("little_raft_is_healthy"),
            term: gauge("little_raft_term"),
            committed: gauge("little_raft_commit_index"),
            applied: gauge("little_raft_applied_index"),
            voters: gauge("little_raft_voters"),
            unreachable: gauge("little_raft_unreachable_members"),
            connections: gauge("little_raft_connections"),
            snapshot_failed: gauge("little_raft_snapshot_failed"),
            version: gauge("little_raft_cluster_version"),
            migration_failed: gauge("little_raft_migration_failed"),
            loaded: gauge("little_raft_loaded_percent"),
            time_ahead: gauge("little_raft_cluster_time_ahead_seconds"),
            clock_skew: gauge("little_raft_clock_skew_seconds"),
            key_bytes: gauge("little_raft_idempotency_cache_bytes"),
            snapshot_bytes: gauge("little_raft_snapshot_bytes"),
            log_bytes: gauge("little_raft_log_bytes"),
            first_index: gauge("little_raft_first_index"),
            archive_bytes: gauge("little_raft_archive_bytes"),
            disk_free_bytes: gauge("little_raft_disk_free_bytes"),
            disk_needed_bytes: gauge("little_raft_disk_needed_bytes"),
            commands: counter!("little_raft_commands_applied_total", labels.clone()),
            queries: counter!("little_raft_reads_total", labels.clone()),
            fsync_seconds: histogram!("little_raft_wal_fsync_duration_seconds", labels.clone()),
            commit_seconds: histogram!("little_raft_commit_duration_seconds", labels.clone()),
            labels,
        }
    }

    /// Registers the gauge for the remaining lifetime of the node's certificate, in seconds. A node
    /// without a certificate never reports this metric.
    pub fn certificate_left(&self) -> Gauge {
        gauge_with("little_raft_certificate_seconds_left", &self.labels, &[])
    }

    /// Registers the counters for the connections with another member.
    pub fn traffic(&self, member: NodeID) -> Traffic {
        let mut labels = self.labels.clone();
        labels.push(Label::new("member", member.to_string()));
        Traffic {
            sent: counter!("little_raft_peer_sent_bytes_total", labels.clone()),
            received: counter!("little_raft_peer_received_bytes_total", labels),
        }
    }

    /// Records that another node has stopped because of an error, or that it is running again.
    pub(crate) fn set_stopped(&self, id: NodeID, is_stopped: bool) {
        let member = id.to_string();
        let more = [("member", member.as_str())];
        gauge_with("little_raft_stopped_member", &self.labels, &more).set(u8::from(is_stopped));
    }

    /// Takes back the claims of a stuck event loop. It sets them again at its next tick.
    pub fn set_stuck(&self) {
        self.is_leader.set(0);
        self.is_healthy.set(0);
    }

    /// Updates the metrics that describe the status of the node.
    pub(crate) fn set_status(&self, before: &NodeStatus, status: &NodeStatus, connections: usize) {
        let is_unreachable = |state| matches!(state, MemberState::Unreachable { .. });
        let members = status.members.values();
        let unreachable = members.filter(|member| is_unreachable(member.state)).count();
        let own_state = status.members.get(&status.id).map(|member| member.state);
        let loaded = match own_state {
            Some(MemberState::LoadingState { progress }) => progress.percent(),
            _ => 100,
        };
        self.loaded.set(loaded);
        self.is_leader.set(u8::from(status.leader == Some(status.id)));
        self.is_healthy.set(u8::from(status.health().is_ok()));
        self.time_ahead.set(status.time_ahead.unwrap_or_default());
        self.version.set(status.version);
        self.migration_failed.set(u8::from(status.migration_error.is_some()));
        self.term.set(status.term as f64);
        self.committed.set(status.committed as f64);
        self.applied.set(status.applied as f64);
        self.voters.set(status.voters().len() as f64);
        self.unreachable.set(unreachable as f64);
        self.connections.set(connections as f64);
        self.snapshot_failed.set(u8::from(status.snapshot_error.is_some()));
        for (gauge, (_, share)) in self.used.iter().zip(self.budget.shares()) {
            gauge.set(share.used() as f64);
        }
        self.set_call("little_raft_stuck_call_index", &before.stuck_in, &status.stuck_in);
        self.set_call("little_raft_crashed_call_index", &before.crashed_in, &status.crashed_in);
    }

    fn set_call(&self, name: &'static str, before: &Option<CallSite>, now: &Option<CallSite>) {
        let gauge = |call: &CallSite| gauge_with(name, &self.labels, &[("method", &call.method)]);
        if before == now {
            return;
        }
        if let Some(call) = before {
            gauge(call).set(0);
        }
        if let Some(call) = now {
            gauge(call).set(call.index as f64);
        }
    }
}
