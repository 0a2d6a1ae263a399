//! Turns the health of each replica into metrics. The README lists them.
//!
//! We compute them for each scrape and keep no copy, so an erased group has no metrics.

use crate::metric_help::help_for;
use little_raft_cluster::health::{CallStatistics, Health, Histogram, Phase, Statistics};
use prometheus::TextEncoder;
use prometheus::proto::{self, LabelPair, Metric, MetricFamily, MetricType};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The phases that a replica can report for itself.
const PHASES: [Phase; 8] = [
    Phase::Waiting,
    Phase::Loading,
    Phase::Serving,
    Phase::Leaderless,
    Phase::Stuck,
    Phase::Outdated,
    Phase::Diverged,
    Phase::Stopped,
];

/// The value of a gauge that we don't know. 0 would be misleading, whereas NaN triggers no
/// threshold in an alert.
const UNKNOWN: f64 = f64::NAN;

/// Returns the [metrics](crate#metrics) of these replicas in Prometheus' text format. `healths` is
/// keyed by group name. This is for a program that has no [`Admin`](crate::Admin), because it
/// brings its own commands. It needs the feature `prometheus`.
pub fn metrics_of(healths: &BTreeMap<String, Health>) -> String {
    let families = RefCell::default();
    for (group, health) in healths {
        let series = Series { families: &families, labels: Vec::new() };
        let series = series.with("group", group).with("address", &health.address);
        series.report_gauges(health);
        series.report_followers(health);
        series.report_statistics(&health.statistics);
    }
    let families = Vec::from_iter(families.into_inner().into_values());
    // This only fails for a family without a name or without any series.
    TextEncoder::new().encode_to_string(&families).unwrap_or_default()
}

/// Whether Prometheus accepts this name. An invalid name would cost us the whole scrape.
fn is_valid(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_:".contains(letter);
    name.starts_with(|first: char| !first.is_ascii_digit()) && name.chars().all(is_allowed)
}

fn is_leader(health: &Health) -> bool {
    health.leader.as_ref() == Some(&health.address)
}

/// The labels of one replica's metrics, or of some of them, and where those metrics go.
#[derive(Clone)]
struct Series<'a> {
    families: &'a RefCell<BTreeMap<String, MetricFamily>>,
    labels: Vec<LabelPair>,
}

impl Series<'_> {
    fn with(&self, name: &str, value: impl ToString) -> Self {
        let mut label = LabelPair::default();
        label.set_name(name.into());
        label.set_value(value.to_string());
        let mut series = self.clone();
        series.labels.push(label);
        series
    }

    fn add(&self, name: &str, kind: MetricType, set_value: impl FnOnce(&mut Metric)) {
        let mut metric = Metric::from_label(self.labels.clone());
        set_value(&mut metric);
        let mut families = self.families.borrow_mut();
        let family = families.entry(name.into()).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.into());
            family.set_help(help_for(name).into());
            family.set_field_type(kind);
            family
        });
        family.mut_metric().push(metric);
    }

    fn set(&self, name: &str, value: impl Into<Option<f64>>) {
        let mut gauge = proto::Gauge::default();
        gauge.set_value(value.into().unwrap_or(UNKNOWN));
        self.add(name, MetricType::GAUGE, |metric| metric.set_gauge(gauge));
    }

    fn count(&self, name: &str, total: u64) {
        let mut counter = proto::Counter::default();
        counter.set_value(total as f64);
        self.add(name, MetricType::COUNTER, |metric| metric.set_counter(counter));
    }

    fn record(&self, name: &str, durations: &Histogram) {
        let mut buckets = Vec::new();
        let mut so_far = 0;
        for (bound, count) in Histogram::BOUNDS.into_iter().zip(durations.counts()) {
            so_far += count;
            let mut bucket = proto::Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(so_far);
            buckets.push(bucket);
        }
        let mut histogram = proto::Histogram::default();
        histogram.set_bucket(buckets);
        histogram.set_sample_count(durations.count());
        histogram.set_sample_sum(durations.sum().as_secs_f64());
        self.add(name, MetricType::HISTOGRAM, |metric| metric.set_histogram(histogram));
    }

    fn report_gauges(&self, health: &Health) {
        for phase in PHASES {
            self.with("phase", phase).set("little_raft_phase", f64::from(phase == health.phase));
        }
        self.set("little_raft_is_leader", f64::from(is_leader(health)));
        self.set("little_raft_can_spare_a_voter", f64::from(health.can_spare_a_voter));
        self.set("little_raft_warnings", health.warnings.len() as f64);
        self.set("little_raft_secret_is_optional", f64::from(health.is_secret_optional));

        // The following numbers are only 0 while the replica knows nothing.
        let known = |number: usize| (number > 0).then_some(number as f64);
        let voters = || health.members.iter().filter(|member| member.is_voter);
        self.set("little_raft_term", known(health.term));
        self.set("little_raft_commit_index", known(health.commit));
        self.set("little_raft_applied_index", known(health.applied));
        self.set("little_raft_snapshot_index", known(health.snapshot_index));
        self.set("little_raft_voters", known(voters().count()));
        let has_report = voters().any(|voter| voter.phase != Phase::Unknown);
        let ready = voters().filter(|voter| voter.is_ready()).count();
        self.set("little_raft_ready_voters", has_report.then_some(ready as f64));
        let unapplied = health.commit.saturating_sub(health.applied) as f64;
        self.set("little_raft_unapplied_entries", known(health.commit).and(Some(unapplied)));
        let backlog = health.overdue_backlog.unwrap_or_default();
        self.set("little_raft_overdue_backlog_seconds", backlog.as_secs_f64());

        let write_time = Some(health.write_time.as_secs_f64()).filter(|seconds| *seconds > 0.0);
        self.set("little_raft_log_write_duration_seconds", write_time);
        self.set("little_raft_log_size_bytes", health.log_bytes.map(|bytes| bytes as f64));
        self.set("little_raft_disk_free_bytes", health.free_bytes.map(|bytes| bytes as f64));
        let room = health.free_bytes.zip(health.needed_bytes);
        let headroom = room.map(|(free, needed)| free as f64 - needed as f64);
        self.set("little_raft_disk_headroom_bytes", headroom);
        for (name, value) in health.gauges.iter().filter(|(name, _)| is_valid(name)) {
            self.set(name, *value as f64);
        }
    }

    /// Only the leader reports how far its followers are behind.
    fn report_followers(&self, health: &Health) {
        let members = if is_leader(health) { &health.members[..] } else { &[] };
        let furthest = members.iter().map(|member| member.stored).max().unwrap_or(0);
        // A member that is being replaced has two replicas at one address, which get one series.
        let stored = BTreeMap::from_iter(members.iter().map(|it| (&it.address, it.stored)));
        for (follower, stored) in stored.into_iter().filter(|(it, _)| **it != health.address) {
            // A new leader does not know the log of a follower that has not answered yet.
            let lag = (stored > 0).then(|| (furthest - stored) as f64);
            self.with("follower", follower).set("little_raft_follower_lag_entries", lag);
        }
    }

    fn report_statistics(&self, statistics: &Statistics) {
        self.with("kind", "write").report_calls(&statistics.writes);
        self.with("kind", "read").report_calls(&statistics.reads);
        self.with("kind", "operator").report_calls(&statistics.operator_calls);
        self.record("little_raft_log_fsync_duration_seconds", &statistics.log_writes);
        self.count("little_raft_leader_changes_total", statistics.leader_changes);
        self.record("little_raft_snapshot_duration_seconds", &statistics.snapshots_taken);
        for (result, total) in [
            ("taken", statistics.snapshots_taken.count()),
            ("failed", statistics.snapshots_failed),
            ("received", statistics.snapshots_received),
        ] {
            self.with("result", result).count("little_raft_snapshots_total", total);
        }
    }

    fn report_calls(&self, calls: &CallStatistics) {
        self.record("little_raft_call_duration_seconds", &calls.succeeded);
        for (result, total) in [
            ("ok", calls.succeeded.count()),
            ("unknown", calls.unknown),
            ("timeout", calls.timed_out),
            ("busy", calls.busy),
            ("refused", calls.refused),
        ] {
            self.with("result", result).count("little_raft_calls_total", total);
        }
    }
}
