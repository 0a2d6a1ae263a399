//! The course of a run.
//!
//! 1. Faults come and go from the very first moment, and we only demand safety.
//! 2. They end, and the cluster has to recover.
//! 3. A cluster can sit out short faults, which would hide a useless leader that stays in office.
//!    So some runs go on with a minority that stays faulty for good.

use super::history::HEALTHY;
use super::members::{self, Change};
use super::nemesis::{self, inject};
use super::os::dice::{self, chance, one_of};
use super::os::scheduler::{self, MachineID, NEVER, check, count, now, trace};
use super::os::{self, disk, network};
use super::scenario::{Fault, GroupID, KnownFault, STRANGER, scenario};
use super::{audit, logs, operator, program};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// How long a cluster may take to serve. A dead connection is noticed after 5 s, and a lost
/// snapshot is sent again after up to 10 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);
/// Longer than any timeout of a connection or an election.
const LASTING: Duration = Duration::from_secs(7);

pub(super) fn run() {
    let scenario = scenario();
    trace!("{scenario:#?}");
    set_up();
    scheduler::sleep_until(scenario.faults_end);
    end_faults();
    expect_service(&BTreeSet::new());
    match scenario.known_fault {
        Some(KnownFault::ElectionStorm) => fail_over_on_slow_disks(Duration::from_millis(40)),
        Some(KnownFault::SlowDisks) => fail_over_on_slow_disks(Duration::from_secs(1)),
        Some(KnownFault::SlowLeaderDisk) => slow_leader_down(),
        _ if chance(0.25) => harm_minority_for_good(),
        _ => {}
    }
    scenario.machines().for_each(audit::begin);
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
        wires.buffer_bytes = one_of([8 << 10, 128 << 10]);
    });
    let has_upgrades = scenario.faults.contains(&Fault::OtherRelease);
    for id in scenario.machines() {
        disk::with(id, |disk| disk.fsync = dice::around(scenario.fsync));
        program::with(id, |machine| {
            machine.has_new_release = !has_upgrades;
            machine.off_until = dice::up_to(scenario.faults_end / 4);
        });
        scheduler::spawn("supervisor", move || program::supervise(id));
    }
    if scenario.has_stranger {
        scheduler::start_process(STRANGER, || {
            let result = program::run_stranger();
            check!(result.is_ok(), HEALTHY, "{result:?}");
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
    for id in scenario().machines() {
        disk::with(id, |disk| disk.traps.clear());
        disk::with(id, |disk| disk.fails_next = false);
        program::with(id, |machine| machine.has_new_release = true);
        if !program::with(id, |machine| machine.runs_new_release) {
            program::shut_down(id);
        }
    }
}

/// Waits until all members but the faulty ones have served calls that began after this moment.
fn expect_service(faulty: &BTreeSet<MachineID>) {
    let scenario = scenario();
    let deadline = now() + RECOVERY_TIMEOUT;
    let mut served: BTreeMap<(GroupID, MachineID), Rc<Cell<bool>>> = BTreeMap::new();
    loop {
        let mut missing = Vec::new();
        for group in 0..scenario.groups {
            let members = logs::with(group, |logs| logs.membership()).map(|it| it.members());
            for id in &members.unwrap_or(scenario.config.founders.clone()) - faulty {
                let is_served = served.entry((group, id)).or_default();
                if !is_served.get() {
                    missing.push(format!("m{id} of g{group}"));
                    try_calls(id, group, is_served);
                }
            }
        }
        if missing.is_empty() {
            return trace!("all healthy members serve");
        }
        let has_time = now() < deadline;
        check!(
            has_time,
            "a healthy quorum serves",
            "these fail their calls or do not compact: {}",
            missing.join(", ")
        );
        scheduler::sleep(scenario.config.heartbeat_timeout);
    }
}

fn try_calls(id: MachineID, group: GroupID, is_served: &Rc<Cell<bool>>) {
    let is_still_trying = Rc::strong_count(is_served) > 1;
    if !is_still_trying {
        let is_served = is_served.clone();
        program::call(id, group, "health check", move |client| {
            is_served.set(client.is_served() && is_compact(id, group));
        });
    }
}

/// Whether a replica has a recent snapshot, and has deleted its older ones.
fn is_compact(id: MachineID, group: GroupID) -> bool {
    // The library counts at least 512 bytes for an entry. A few more arrive during a snapshot.
    let allowed = (scenario().config.snapshot_bytes + scenario().state_bytes) / 512 + 20;
    let persisted = logs::with(group, |logs| logs.persisted[&id]);
    let names = disk::with(id, |disk| disk.volume.list(&audit::group_dir(group)));
    let snapshots = names.iter().flatten().filter(|name| name.ends_with(".state")).count();
    persisted.applied <= persisted.snapshot + allowed && snapshots <= 3
}

fn harm_minority_for_good() {
    let scenario = scenario();
    if scenario.operators > 0 {
        // Otherwise a change that is still under way could turn our minority into a quorum.
        scheduler::sleep(scenario.config.call_timeout + 4 * scenario.election_timeout());
        expect_service(&BTreeSet::new());
    }
    let mut faulty = BTreeSet::new();
    let leader = dice::maybe(logs::with(0, |logs| logs.latest_leader()), 0.7);
    for victim in leader.into_iter().chain([dice::within(scenario.machines())]) {
        let is_healthy = |id| id != victim && !faulty.contains(&id);
        let mut memberships =
            (0..scenario.groups).flat_map(|it| logs::with(it, |it| it.membership()));
        if memberships.all(|membership| membership.reached_by_quorum(is_healthy)) {
            use Fault::*;
            count("lasting faults");
            let faults = [Kill, PowerCut, Pause, HungDisk, FullDisk, Isolation, Deaf, Mute];
            // A slow leader is a known fault, so we only slow down a replica that will not lead.
            let leads = (0..scenario.groups)
                .any(|it| logs::with(it, |it| it.latest_leader()) == Some(victim));
            let is_slow = leader.is_none() && !leads && chance(0.7);
            let fault =
                if is_slow { one_of([SlowDisk, SlowLinks, Corruption]) } else { one_of(faults) };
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

/// Machine 1 leads all groups, and then dies.
fn fail_over_on_slow_disks(fsync: Duration) {
    for group in 0..scenario().groups {
        program::call(1, group, "operator", |client| client.change(&Change::Transfer(1)));
    }
    scheduler::sleep(LASTING);
    for id in scenario().machines() {
        disk::with(id, |disk| disk.fsync = fsync);
    }
    count("slow disks for good");
    inject(Fault::Kill, 1, NEVER);
    expect_service(&[1].into());
}

fn slow_leader_down() {
    let leader = logs::with(0, |logs| logs.latest_leader()).expect("the group has served");
    count("slow disks for good");
    disk::with(leader, |disk| disk.fsync = Duration::from_millis(300));
    expect_service(&[leader].into());
}
