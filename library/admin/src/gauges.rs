//! Turns the health of each replica into metrics. The README lists them.

use little_raft_cluster::health::{Health, Phase};
use metrics::{Label, gauge};
use std::collections::BTreeMap;

/// Reports the [metrics](crate#metrics) of a program that has no [`Admin`](crate::Admin), because
/// it brings its own commands.
#[derive(Debug, Default)]
pub struct Gauges {
    /// What we have reported last. A gauge cannot be taken back, so we have to set it to 0.
    previous: BTreeMap<String, Health>,
}

impl Gauges {
    /// Sets the gauges in the current recorder. `healths` is by the name of the group.
    pub fn update(&mut self, healths: &BTreeMap<String, Health>) {
        let mut current = healths.clone();
        for (group, previous) in &self.previous {
            let health = current.entry(group.clone()).or_insert_with(|| stopped(previous));
            if health.phase != previous.phase {
                set_phase(group, previous, 0.0);
            }
        }
        current.iter().for_each(|(group, health)| report(group, health));
        self.previous = current;
    }
}

/// What we report once the program has dropped a replica.
fn stopped(last: &Health) -> Health {
    let mut health = last.clone();
    health.phase = Phase::Stopped;
    health.leader = None;
    health.members.clear();
    health.warnings.clear();
    health.can_spare_a_voter = false;
    health
}

fn labels(group: &str, health: &Health) -> Vec<Label> {
    vec![Label::new("group", group.to_string()), Label::new("address", health.address.clone())]
}

fn set_phase(group: &str, health: &Health, value: f64) {
    let mut labels = labels(group, health);
    labels.push(Label::new("phase", health.phase.to_string()));
    gauge!("little_raft_phase", labels).set(value);
}

fn report(group: &str, health: &Health) {
    let set = |name: &'static str, value: f64| gauge!(name, labels(group, health)).set(value);
    let voters = || health.members.iter().filter(|member| member.is_voter);
    set_phase(group, health, 1.0);
    set("little_raft_is_leader", (health.leader.as_ref() == Some(&health.address)).into());
    set("little_raft_term", health.term as f64);
    set("little_raft_commit_index", health.commit as f64);
    set("little_raft_applied_index", health.applied as f64);
    set("little_raft_voters", voters().count() as f64);
    set("little_raft_ready_voters", voters().filter(|voter| voter.is_ready()).count() as f64);
    set("little_raft_can_spare_a_voter", health.can_spare_a_voter.into());
    set("little_raft_warnings", health.warnings.len() as f64);
    set("little_raft_log_write_duration_seconds", health.write_time.as_secs_f64());
    for (name, value) in &health.gauges {
        gauge!(name.clone(), labels(group, health)).set(*value as f64);
    }
    if let Some(bytes) = health.free_bytes {
        set("little_raft_disk_free_bytes", bytes as f64);
    }
}
