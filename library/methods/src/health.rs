//! Tells an operator what the service is doing, in `status` and in the metrics. None of this waits
//! for the store, so it also works during a migration.

use crate::header::{Header, Program};
use crate::keys::KeyUsage;
use crate::shared::{Shared, Summary};
use little_raft_cluster::health::{Health, Phase};
use little_raft_system as system;
use std::time::Duration;

pub(crate) fn amend(health: &mut Health, shared: &Shared, program: &Program) {
    // A node that has none of the group's data yet knows nothing about the service.
    if matches!(health.phase, Phase::Waiting | Phase::Loading) && health.commit == 0 {
        return;
    }
    let summary = shared.summary.lock().clone();
    let header = &summary.header;
    let (Ok(version) | Err(version)) = describe_version(shared, program);
    let migration = migration_age(shared, header);
    correct_phases(health, shared, program, &version);
    if health.reason != version {
        health.details.push(version);
    }
    health.warnings.extend(shared.warnings.lock().clone());
    set(health, "cluster_version", header.version.into());
    set(health, "release_is_enabled", is_enabled(header, program).into());
    set(health, "is_migrating", migration.is_some().into());
    set(health, "migration_age_seconds", migration.unwrap_or_default().as_secs());
    for (timer, failure) in &*header.timer_failures {
        let age = time_since(failure.since, shared, header).as_secs();
        health.details.push(format!("the timer `{timer}` has been overdue for {age} s"));
    }
    set(health, "overdue_timers", header.timer_failures.len() as u64);
    describe_keys(health, summary.keys);
    describe_queries(health, shared);
}

fn set(health: &mut Health, gauge: &str, value: u64) {
    health.gauges.insert(format!("little_raft_{gauge}"), value);
}

fn is_enabled(header: &Header, program: &Program) -> bool {
    header.enabled.as_deref() == Some(program)
}

fn migration_error<'a>(header: &'a Header, program: &Program) -> Option<&'a str> {
    if header.version < program.version { header.migration_error.as_deref() } else { None }
}

fn time_since(time: u64, shared: &Shared, header: &Header) -> Duration {
    let now = shared.clock.lock().stamp(system::now()).map_or(header.time, |stamp| stamp.time);
    Duration::from_micros(now.saturating_sub(time))
}

/// For how long writes have been waiting for a migration, which includes its trial.
pub(crate) fn migration_age(shared: &Shared, header: &Header) -> Option<Duration> {
    // If `Prepare` and `Enable` are in the same batch, we have not seen the header with the trial.
    let own_run = shared.migrating_since.lock().map(|since| system::now() - since);
    header.trial.as_ref().map(|trial| time_since(trial.time, shared, header)).max(own_run)
}

/// Describes the cluster version. The description is an `Err` unless this release is enabled.
pub(crate) fn describe_version(shared: &Shared, program: &Program) -> Result<String, String> {
    let header = shared.header();
    let text = format!("the cluster version is {}", header.version);
    if let Some(age) = migration_age(shared, &header) {
        let age = age.as_secs();
        Err(format!("{text}, and writes have been waiting for a migration for {age} s"))
    } else if is_enabled(&header, program) {
        Ok(format!("{text}, and this release is enabled"))
    } else if let Some(error) = migration_error(&header, program) {
        Err(format!("{text}, because {error}"))
    } else {
        Err(format!("{text}, and this release is not enabled until all nodes run it"))
    }
}

/// Corrects the phases that the library reports. To the library, a migrating store looks stuck, and
/// a store that rejects every call seems to be serving.
fn correct_phases(health: &mut Health, shared: &Shared, program: &Program, reason: &str) {
    let header = shared.header();
    let is_migrating = migration_age(shared, &header).is_some();
    let correct = |phase, may_be_in_migration| match phase {
        Phase::Stuck if may_be_in_migration => Phase::Loading,
        Phase::Serving if header.enabled.is_some() => Phase::Serving,
        Phase::Serving if is_migrating => Phase::Loading,
        Phase::Serving if migration_error(&header, program).is_some() => Phase::Waiting,
        Phase::Serving => Phase::Loading,
        other => other,
    };
    let own = correct(health.phase, shared.migrating_since.lock().is_some());
    if own != health.phase {
        health.phase = own;
        health.reason = reason.into();
    }
    for member in &mut health.members {
        member.phase = correct(member.phase, is_migrating);
    }
    health.can_spare_a_voter &= !is_migrating;
}

/// The problems of the store itself.
pub(crate) fn warnings(summary: &Summary, program: &Program) -> Vec<String> {
    const REMEDY: &str =
        "restart this node with a higher `--max-key-bytes`, or keep keys for less time";
    let Summary { header, keys, .. } = summary;
    let mut warnings = Vec::new();
    if let Some(error) = migration_error(header, program) {
        let version = header.version;
        warnings.push(format!(
            "stays at version {version}, because {error}. Once the cause is gone, run `migrate`"
        ));
    }
    for (timer, failure) in &*header.timer_failures {
        warnings.push(format!(
            "keeps retrying the timer `{timer}`: {}. If this lasts, repair the data, or raise the \
             version and only change the timer from that `version()` on",
            failure.error
        ));
    }
    if !keys.has_room() {
        warnings.push(format!("has no room for new idempotency keys: {REMEDY}"));
    } else if keys.is_half_full() {
        warnings.push(format!("has used over half of its room for idempotency keys: {REMEDY}"));
    }
    warnings
}

fn describe_keys(health: &mut Health, KeyUsage { count, bytes, max_bytes }: KeyUsage) {
    set(health, "idempotency_keys", count);
    let in_memory = max_bytes.map(|max_bytes| max_bytes.saturating_sub(bytes) as u64);
    let Some(free) = in_memory.or(health.free_bytes) else { return };
    set(health, "idempotency_keys_free_bytes", free);
    let place = if in_memory.is_some() { "in memory" } else { "on disk" };
    let free = free / 1_000_000;
    health.details.push(format!("idempotency keys: {count}, with room for {free} MB more {place}"));
}

fn describe_queries(health: &mut Health, shared: &Shared) {
    let slow = shared.views.lock().count();
    let queued = shared.queued_queries.get();
    let blocked = shared.blocked_queries.get();
    set(health, "slow_queries", slow as u64);
    set(health, "queued_queries", queued as u64);
    set(health, "blocked_queries", blocked as u64);
    health.details.push(format!(
        "queries: {slow} slow, {queued} queued behind slow queries, {blocked} waiting for a change"
    ));
}
