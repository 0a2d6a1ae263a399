//! The course of a run.
//!
//! 1. Faults come and go from the very first moment, and we only demand safety.
//! 2. They end, and the cluster has to recover. In some runs, it first has to catch up without any load.
//! 3. A cluster can sit out short faults, which would hide a useless leader that stays in office.
//!    So some runs go on with a minority that stays faulty for good. Others end with one of the
//!    `stories` or `floods`, or skip the faults and play one of the `situations`.

use crate::checks::liveness::{
    expect_catch_up, expect_repair, expect_service, expect_tidy_disks, is_lost,
};
use crate::checks::replicas;
use crate::checks::{audit, logs, members};
use crate::faults::nemesis::{self, inject};
use crate::faults::{bootstrap, mistakes, moments, operator};
use crate::os::dice::{self, chance, one_of};
use crate::os::scheduler::{self, NEVER, count, trace};
use crate::os::{self, disk, network};
use crate::scenario::{Fault, scenario, set_quiet};
use crate::situations::{self, floods, stories};
use crate::workload::ledger::ROTS_ON;
use crate::workload::program;
use little_raft_cluster::config::Joining;
use std::collections::BTreeSet;
use std::time::Duration;

/// Longer than any timeout of a connection or an election.
const LASTING: Duration = Duration::from_secs(7);

pub(crate) fn run() {
    moments::LISTENER.set(nemesis::on_moment);
    let scenario = scenario();
    trace!("{scenario:#?}");
    set_up();
    scheduler::sleep_until(scenario.faults_end);
    end_faults();
    let has_checks = scenario.config.consistency_check_interval.is_some();
    if scenario.situation.is_none() && !has_checks && chance(0.7) {
        set_quiet(true);
        expect_catch_up();
        set_quiet(false);
    }
    expect_repair();
    expect_service(&BTreeSet::new());
    if scenario.situation.is_none() {
        expect_tidy_disks();
    }
    match scenario.situation {
        Some(situation) => situations::play(situation),
        _ if scenario.is_recorded => {}
        // A difference may yet be found, and would upset the later phases.
        _ if replicas::is_any_rotten() => {}
        // Few runs have a group that has grown from one member, so those should not miss their
        // story.
        _ if scenario.initial_members == 1 && scenario.spares > 0 && scenario.groups == 1 => {
            after_settling(stories::tell_one);
        }
        _ if chance(0.25) => after_settling(harm_minority_for_good),
        _ if scenario.groups == 1 && chance(0.3) => after_settling(stories::tell_one),
        _ if floods::fits(&scenario) && chance(0.7) => {
            after_settling(floods::any_load_after_faults)
        }
        _ => {}
    }
    scenario.machines().for_each(audit::begin);
    audit::begin_recovery();
    // This also ends the iterations that are stuck, so that we see what they have committed.
    scenario.machines().for_each(|machine| inject(Fault::Kill, machine, NEVER));
    scheduler::sleep(Duration::from_secs(1));
    (0..scenario.groups).for_each(members::judge);
    os::kill(scheduler::process());
}

fn set_up() {
    let scenario = scenario();
    network::with(|wires| {
        wires.latency = scenario.latency;
        let is_small = scenario.situation.is_none() && chance(0.5);
        wires.buffer_bytes = if is_small { 8 << 10 } else { 128 << 10 };
    });
    let has_upgrades = scenario.faults.contains(&Fault::OtherRelease);
    for id in scenario.machines() {
        disk::with(id, |disk| disk.fsync = dice::around(scenario.fsync));
        program::with(id, |machine| machine.has_new_release = !has_upgrades);
        os::machines::with(id, |machine| {
            let spread = if scenario.has_calm_start { 32 } else { 4 };
            machine.off_until = dice::up_to(scenario.faults_end / spread);
        });
        scheduler::spawn("supervisor", move || program::supervise(id));
    }
    if scenario.bootstraps_by_call {
        bootstrap::begin();
    }
    if scenario.has_stranger {
        mistakes::start_stranger();
    }
    if let Some(odd) = scenario.odd_member {
        let mended_at = scenario.mended_at;
        scheduler::spawn("operator", move || {
            scheduler::sleep_until(mended_at);
            program::shut_down(odd);
        });
    }
    for _ in 0..scenario.operators {
        scheduler::spawn("operator", operator::run);
    }
    scheduler::spawn("nemesis", nemesis::run);
    scheduler::spawn("auditor", nemesis::run_audits);
}

fn end_faults() {
    trace!("the faults end");
    ROTS_ON.take();
    for id in scenario().machines() {
        disk::with(id, |disk| disk.traps.clear());
        disk::with(id, |disk| disk.fails_next = false);
        program::with(id, |machine| machine.has_new_release = true);
        if !program::with(id, |machine| machine.runs_new_release) {
            program::shut_down(id);
        }
    }
}

/// Otherwise a change that is still under way could turn a minority into a quorum.
fn after_settling(next_phase: fn()) {
    let scenario = scenario();
    if scenario.operators > 0 || scenario.config.joining != Joining::Never {
        scheduler::sleep(scenario.config.call_timeout + 4 * scenario.election_timeout());
        expect_repair();
        expect_service(&BTreeSet::new());
    }
    if (0..scenario.groups).any(is_lost) {
        count("groups that have lost a quorum");
    } else {
        next_phase();
    }
}

fn harm_minority_for_good() {
    let scenario = scenario();
    let mut faulty = BTreeSet::new();
    let leader = dice::maybe(logs::with(0, |logs| logs.latest_leader()), 0.7);
    for victim in leader.into_iter().chain([dice::within(scenario.machines())]) {
        let has_quorum = |group| {
            let is_healthy = |id| {
                replicas::machine_of(group, id)
                    .is_some_and(|it| it != victim && !faulty.contains(&it))
            };
            logs::with(group, |it| it.membership())
                .is_some_and(|it| it.reached_by_quorum(is_healthy))
        };
        if (0..scenario.groups).all(has_quorum) {
            use Fault::*;
            count("lasting faults");
            let faults =
                [Kill, PowerCut, Pause, HungDisk, SlowDisk, FullDisk, Isolation, Deaf, Mute];
            // A leader stays in office behind a bad link, as long as a quorum keeps answering it.
            let leads = (0..scenario.groups)
                .any(|it| logs::with(it, |it| it.latest_leader()) == Some(victim));
            let is_slow = leader.is_none() && !leads && chance(0.5);
            let fault = if is_slow { one_of([SlowLinks, Corruption]) } else { one_of(faults) };
            inject(fault, victim, NEVER);
            faulty.insert(victim);
        }
    }
    if !faulty.is_empty() {
        expect_service(&faulty);
        scheduler::sleep(LASTING);
        expect_service(&faulty);
    }
}
