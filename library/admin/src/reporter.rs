//! Turns the health of each replica into metrics. The README lists them.

use little_raft_cluster::health::{CallStatistics, Health, Histogram, Phase, Statistics};
use metrics::{Label, counter, describe_counter, describe_gauge, describe_histogram};
use metrics::{gauge, histogram};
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

/// A gauge cannot be taken back, and 0 would be a lie. No comparison in an alert is true for this.
const UNKNOWN: f64 = f64::NAN;

/// Reports the [metrics](crate#metrics) of a program that has no [`Admin`](crate::Admin), because
/// it brings its own commands.
#[derive(Debug, Default)]
pub struct Reporter {
    /// What we have reported last, by the name of the group.
    previous: BTreeMap<String, Health>,
}

impl Reporter {
    /// Updates the metrics in the current recorder. `healths` is by the name of the group. Call this
    /// about once a second, because a histogram gets all of its new samples at once.
    pub fn update(&mut self, healths: &BTreeMap<String, Health>) {
        describe();
        let mut current = healths.clone();
        for (group, previous) in &self.previous {
            current.entry(group.clone()).or_insert_with(|| stopped(previous));
        }
        for (group, health) in &current {
            let previous = self.previous.remove(group).unwrap_or_default();
            let labels = [("group", group), ("address", &health.address)];
            let series = Series(labels.map(|(name, value)| Label::new(name, value.clone())).into());
            series.report_gauges(health);
            series.report_followers(health, &previous);
            series.report_statistics(&health.statistics, &previous.statistics);
        }
        self.previous = current;
    }
}

/// Takes each metric's type and help text from the table in the README.
fn describe() {
    for row in include_str!("../README.md").lines().filter(|it| it.starts_with("| `little_raft_")) {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let name = cells[1].trim_matches('`');
        match cells[2] {
            "counter" => describe_counter!(name, cells[3]),
            "histogram" => describe_histogram!(name, cells[3]),
            _ => describe_gauge!(name, cells[3]),
        }
    }
}

/// What we report once the program has dropped a replica.
fn stopped(last: &Health) -> Health {
    let mut health = Health::default();
    health.address.clone_from(&last.address);
    health.phase = Phase::Stopped;
    health.gauges.clone_from(&last.gauges);
    health.statistics = last.statistics.clone();
    health
}

fn is_leader(health: &Health) -> bool {
    health.leader.as_ref() == Some(&health.address)
}

/// The labels of one replica's metrics, or of some of them.
struct Series(Vec<Label>);

impl Series {
    fn with(&self, name: &'static str, value: impl ToString) -> Series {
        let mut labels = self.0.clone();
        labels.push(Label::new(name, value.to_string()));
        Series(labels)
    }

    fn set(&self, name: &'static str, value: impl Into<Option<f64>>) {
        gauge!(name, self.0.clone()).set(value.into().unwrap_or(UNKNOWN));
    }

    /// A number that has fallen belongs to a replica that was started again.
    fn count(&self, name: &'static str, total: u64, earlier: u64) {
        counter!(name, self.0.clone()).increment(total.checked_sub(earlier).unwrap_or(total));
    }

    fn record(&self, name: &'static str, durations: &Histogram, earlier: &Histogram) {
        let histogram = histogram!(name, self.0.clone());
        for (seconds, count) in durations.since(earlier) {
            histogram.record_many(seconds, count as usize);
        }
    }

    fn report_gauges(&self, health: &Health) {
        for phase in PHASES {
            self.with("phase", phase).set("little_raft_phase", f64::from(phase == health.phase));
        }
        self.set("little_raft_is_leader", f64::from(is_leader(health)));
        self.set("little_raft_can_spare_a_voter", f64::from(health.can_spare_a_voter));
        self.set("little_raft_warnings", health.warnings.len() as f64);

        // These are only 0 while the replica knows nothing.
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
        for (name, value) in &health.gauges {
            describe_gauge!(name.clone(), "A gauge that the program has added to its health");
            gauge!(name.clone(), self.0.clone()).set(*value as f64);
        }
    }

    /// Only the leader reports how far its followers are behind.
    fn report_followers(&self, health: &Health, previous: &Health) {
        let followers = |health: &Health| {
            let members = if is_leader(health) { &health.members[..] } else { &[] };
            let furthest = members.iter().map(|member| member.stored).max().unwrap_or(0);
            let others = members.iter().filter(|member| member.address != health.address);
            // A new leader does not know the log of a follower that has not answered yet.
            let lag = |stored| (stored > 0).then(|| (furthest - stored) as f64);
            BTreeMap::from_iter(others.map(|member| (member.address.clone(), lag(member.stored))))
        };
        let mut lags = followers(health);
        for follower in followers(previous).into_keys() {
            lags.entry(follower).or_default();
        }
        for (follower, lag) in lags {
            self.with("follower", follower).set("little_raft_follower_lag_entries", lag);
        }
    }

    fn report_statistics(&self, now: &Statistics, earlier: &Statistics) {
        self.with("kind", "write").report_calls(&now.writes, &earlier.writes);
        self.with("kind", "read").report_calls(&now.reads, &earlier.reads);
        self.with("kind", "operator").report_calls(&now.operator_calls, &earlier.operator_calls);
        self.record("little_raft_log_fsync_duration_seconds", &now.log_writes, &earlier.log_writes);
        self.count("little_raft_leader_changes_total", now.leader_changes, earlier.leader_changes);
        let name = "little_raft_snapshot_duration_seconds";
        self.record(name, &now.snapshots_taken, &earlier.snapshots_taken);
        for (result, total, earlier) in [
            ("taken", now.snapshots_taken.count(), earlier.snapshots_taken.count()),
            ("failed", now.snapshots_failed, earlier.snapshots_failed),
            ("received", now.snapshots_received, earlier.snapshots_received),
        ] {
            self.with("result", result).count("little_raft_snapshots_total", total, earlier);
        }
    }

    fn report_calls(&self, now: &CallStatistics, earlier: &CallStatistics) {
        self.record("little_raft_call_duration_seconds", &now.succeeded, &earlier.succeeded);
        for (result, total, earlier) in [
            ("ok", now.succeeded.count(), earlier.succeeded.count()),
            ("unknown", now.unknown, earlier.unknown),
            ("timeout", now.timed_out, earlier.timed_out),
            ("busy", now.busy, earlier.busy),
            ("refused", now.refused, earlier.refused),
        ] {
            self.with("result", result).count("little_raft_calls_total", total, earlier);
        }
    }
}
