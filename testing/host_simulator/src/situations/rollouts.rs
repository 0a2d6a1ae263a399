//! The situations in which some machines get another release. Each run begins with the new
//! release, so here it is the old one that is rolled out.

use crate::checks::history::{self, FOLLOWS_LOG, MISTAKES};
use crate::checks::liveness::{expect, expect_service};
use crate::checks::{audit, logs, replicas, rules};
use crate::os;
use crate::os::dice::{self, chance};
use crate::os::disk::Call;
use crate::os::scheduler::{self, MachineID, NEVER, check, count};
use crate::scenario::{Kind, scenario};
use crate::situations::laggards::{compact, lose_packets_now_and_then, wait_until_caught_up};
use crate::situations::steps::time_of_write;
use crate::situations::steps::{keep_writing, make_leader_of_all, millis, seconds, time_of};
use crate::situations::stories::{
    expect_diverged, has_diverged, replace_data, rot, switch_off, switch_on,
};
use crate::workload::database::RETIRED_BEFORE;
use crate::workload::ledger::{ALWAYS_PANICS_ON, MISREADS_ON, ROTS_ON, SLOW_ON};
use crate::workload::program;
use little_raft_cluster::backup::Recovery;
use little_raft_cluster::health::Phase;
use little_raft_testkit::engine::faults::{keep_off, trap};
use std::collections::BTreeSet;

/// Stops a machine cleanly if it is running, and starts it with the release that it did not have.
fn change_release(id: MachineID) {
    program::with(id, |machine| machine.has_new_release = !machine.has_new_release);
    program::shut_down(id);
    switch_on(id);
    while program::with(id, |machine| machine.runs_new_release != machine.has_new_release) {
        scheduler::sleep(millis(50));
    }
}

fn crash_now_and_then(machine: MachineID) {
    if chance(0.5) {
        scheduler::sleep(dice::up_to(seconds(2)));
        switch_off(machine);
        switch_on(machine);
    }
}

pub(crate) fn laggard_in_rollout() {
    make_leader_of_all(1);
    switch_off(3);
    compact(&[1, 2]);
    switch_off(2);
    change_release(1);
    change_release(3);
    time_of_write(1);
    crash_now_and_then(3);
    time_of(3, 0, |client| client.write_backup());
    compact(&[1, 3]);
    change_release(2);
    crash_now_and_then(3);
    expect_service(&BTreeSet::new());
}

pub(crate) fn retired_commands() {
    keep_writing(1, seconds(dice::one_of([1, 7])));
    (1..=3).for_each(wait_until_caught_up);
    RETIRED_BEFORE.set(Some(history::with(0, |history| history.next_command())));
    lose_packets_now_and_then();
    for machine in 1..=3 {
        change_release(machine);
        if machine == 3 {
            // By now, machine 1 has to come back without the old commands, wherever it is interrupted.
            trap(1, Some(Call::Create), dice::within(0..8), || os::cut_power(1));
        }
        crash_now_and_then(machine);
        time_of_write(machine);
    }
    expect_service(&BTreeSet::new());
}

fn snapshot_of(machine: MachineID) -> usize {
    logs::with(0, |logs| logs.persisted[&machine].snapshot)
}

fn is_rotten(machine: MachineID) -> bool {
    program::ask(machine, 0, |client| client.is_rotten()) != Some(false)
}

/// Machine 1 gets a release that changes its state, and machine 2 may get that release too.
pub(crate) fn bad_release() {
    let victims = Vec::from_iter(1..=dice::within(1..=2));
    compact(&dice::sample(1..=3, 0.3));
    lose_packets_now_and_then();
    for &victim in &victims {
        change_release(victim);
        wait_until_caught_up(victim);
    }
    make_leader_of_all(dice::within(1..=3));
    // What the release changes is as good as lost.
    logs::with(0, |logs| logs.has_lost_a_store = true);
    let clean_snapshot = snapshot_of(1);
    rot(1);
    expect_diverged(1);
    scheduler::sleep(seconds(1));
    let last_snapshot = snapshot_of(1);
    keep_writing(3, seconds(3));
    program::ask(1, 0, |client| client.take_snapshot());
    check!(snapshot_of(1) == last_snapshot, FOLLOWS_LOG, "m1 has diverged, but takes a snapshot");
    for machines in [vec![1, 3], vec![3, 2, 1]] {
        audit::begin_recovery_from(machines, 0);
    }
    if chance(0.5) {
        switch_off(1);
        switch_on(1);
        for _ in 0..40 {
            scheduler::sleep(millis(50));
            let is_shown = program::ask(1, 0, |client| client.is_rotten()) == Some(true);
            check!(!is_shown, MISTAKES, "a restart has made m1 show a state that has diverged");
        }
    }
    for &victim in &victims {
        change_release(victim);
        crash_now_and_then(victim);
        keep_writing(3, seconds(2));
    }
    if scenario().kind == Kind::DurableStore || last_snapshot != clean_snapshot {
        scheduler::sleep(seconds(7));
        if has_diverged(1) {
            replace_data(1);
        }
    }
    expect_service(&BTreeSet::new());
    check!(!is_rotten(1), MISTAKES, "going back has not repaired m1");
}

/// Stops a replica cleanly while it may still be comparing a state that differs, and starts it again.
fn upgrade_and_stop_while_verifying(machine: MachineID) {
    SLOW_ON.set(Some(machine));
    change_release(machine);
    keep_off(machine, NEVER);
    scheduler::sleep(millis(dice::within(0..400)));
    if program::ask(machine, 0, |client| client.health().is_verifying) == Some(true) {
        count("stops of a replica that differs, while it verifies");
    }
    program::shut_down(machine);
    while !scheduler::processes_on(machine).is_empty() {
        scheduler::sleep(millis(50));
    }
    SLOW_ON.set(None);
    ROTS_ON.set(Some(machine));
    switch_on(machine);
}

/// The operator tries to recover a state, and then goes back.
pub(crate) fn bad_release_everywhere() {
    time_of_write(1);
    scheduler::sleep(seconds(12));
    (1..=3).for_each(switch_off);
    audit::recover_with_bad_release();
    rules::with(0, |evidence| evidence.may_spread = true);
    for machine in [3, 2, 1] {
        replicas::with(0, |replicas| replicas.dir(machine).is_rotten = true);
        ROTS_ON.set(Some(machine));
        if chance(0.5) {
            upgrade_and_stop_while_verifying(machine);
        } else {
            change_release(machine);
        }
        expect_diverged(machine);
        switch_off(machine);
    }
    let recovered = audit::recover_from_all(Recovery::from_quorum());
    check!(recovered.is_none(), MISTAKES, "we recover a state that is known to have diverged");
    expect_recovery_with_state_of(dice::within(1..=3));
    (1..=3).for_each(change_release);
    expect_service(&BTreeSet::new());
    check!(!(1..=3).any(is_rotten), MISTAKES, "going back has not repaired all");
}

fn expect_recovery_with_state_of(machine: MachineID) {
    let recovery = Recovery::from_quorum().with_state_of(audit::copy_of(machine));
    let recovered = audit::recover_from_all(recovery);
    let applied = history::with(0, |history| history.applied);
    check!(
        recovered.is_some_and(|it| it.count >= applied),
        FOLLOWS_LOG,
        "we recover {recovered:?}"
    );
    count("diverged states that were recovered");
}

/// Only the log of machine 1 reaches back to its state, and it may lack the last write. If the others
/// keep entries for members that are behind, it also lacks writes that they have compacted.
pub(crate) fn outvoted_replica() {
    make_leader_of_all(3);
    rot(1);
    expect_diverged(1);
    for _ in 0..3 {
        compact(&[2, 3]);
    }
    scheduler::sleep(seconds(1));
    switch_off(1);
    if scenario().config.catch_up_bytes > 0 {
        compact(&[2, 3]);
        scheduler::sleep(seconds(3));
    }
    if chance(0.5) {
        time_of_write(3);
    }
    (2..=3).for_each(switch_off);
    expect_recovery_with_state_of(1);
    (1..=3).for_each(switch_on);
    expect_service(&[1].into());
}

/// Machine 3 gets a build that misreads what it loads. That is either what it has saved at its stop,
/// which no round has covered, or the leader's snapshot.
pub(crate) fn misread_snapshot() {
    make_leader_of_all(1);
    time_of_write(3);
    keep_off(3, NEVER);
    program::shut_down(3);
    while !scheduler::processes_on(3).is_empty() {
        scheduler::sleep(millis(10));
    }
    if chance(0.5) {
        compact(&[1, 2]);
    }
    logs::with(0, |logs| logs.has_lost_a_store = true);
    replicas::with(0, |replicas| replicas.dir(3).is_rotten = true);
    MISREADS_ON.set(Some(3));
    switch_on(3);
    let phase = || program::ask(3, 0, |client| client.health().phase);
    expect(MISTAKES, || {
        let answers = program::ask(3, 0, |client| client.read_one() || client.write_one());
        check!(answers != Some(true), FOLLOWS_LOG, "m3 has misread its state, but answers calls");
        let has_noticed = phase().is_some_and(Phase::needs_operator);
        Vec::from_iter((!has_noticed).then(|| "m3 does not notice that it misreads".into()))
    });
    switch_off(3);
    MISREADS_ON.set(None);
    switch_on(3);
    scheduler::sleep(seconds(7));
    if has_diverged(3) {
        replace_data(3);
    }
    expect_service(&BTreeSet::new());
    check!(!is_rotten(3), MISTAKES, "going back has not repaired m3");
}

pub(crate) fn panic_after_divergence() {
    make_leader_of_all(3);
    rot(1);
    expect_diverged(1);
    ALWAYS_PANICS_ON.set(Some(1));
    switch_off(2);
    keep_writing(3, seconds(3));
    ALWAYS_PANICS_ON.set(None);
    replace_data(1);
    expect_service(&[2].into());
}
