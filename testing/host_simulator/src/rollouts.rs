//! The situations in which some machines run a release on trial. Each run begins with the new
//! release, so here it is the old one that is rolled out.

use crate::database::RETIRED_BEFORE;
use crate::history::{self, FOLLOWS_LOG, MISTAKES};
use crate::laggards::{compact, lose_packets_now_and_then, wait_until_caught_up};
use crate::ledger::{ALWAYS_PANICS_ON, ROTS_ON};
use crate::os::dice::{self, chance};
use crate::os::disk::Call;
use crate::os::scheduler::{self, MachineID, check};
use crate::service::{expect, expect_service};
use crate::situations::time_of_write;
use crate::situations::{keep_writing, make_leader_of_all, millis, seconds, time_of};
use crate::stories::{rot, switch_off, switch_on};
use crate::{audit, logs, os, program, replicas, rules};
use little_raft_cluster::health::Phase;
use little_raft_testkit::engine::faults::trap;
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

pub(crate) fn laggard_on_trial() {
    make_leader_of_all(1);
    switch_off(3);
    compact(&[1, 2]);
    switch_off(2);
    change_release(1);
    change_release(3);
    time_of_write(1);
    crash_now_and_then(3);
    time_of_write(1);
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
            // The next files that machine 1 creates are those of the acceptance and of its snapshot.
            trap(1, Some(Call::Create), dice::within(6..14), || os::cut_power(1));
        }
        crash_now_and_then(machine);
        time_of_write(machine);
    }
    expect_service(&BTreeSet::new());
}

/// Machine 3 keeps the accepted release.
pub(crate) fn bad_release() {
    let victims = Vec::from_iter(1..=dice::within(1..=2));
    compact(&dice::sample(1..=3, 0.3));
    lose_packets_now_and_then();
    for &victim in &victims {
        change_release(victim);
        wait_until_caught_up(victim);
        let snapshot = || logs::with(0, |logs| logs.persisted[&victim].snapshot);
        let before = snapshot();
        compact(&[victim]);
        check!(snapshot() == before, FOLLOWS_LOG, "m{victim} takes a snapshot on its trial");
    }
    make_leader_of_all(dice::within(1..=3));
    differ_on_trial();
    keep_writing(3, seconds(2));
    for machines in [vec![1, 3], vec![3, 2, 1]] {
        audit::begin_recovery_from(machines, 0);
    }
    for &victim in &victims {
        change_release(victim);
        crash_now_and_then(victim);
        keep_writing(3, seconds(2));
    }
    expect_repair_of_first();
}

fn expect_repair_of_first() {
    expect_service(&BTreeSet::new());
    let is_repaired = program::ask(1, 0, |client| client.is_rotten()) == Some(false);
    check!(
        is_repaired && scheduler::counted(rules::FENCE) == 0,
        MISTAKES,
        "going back has not repaired m1"
    );
}

/// Returns once machine 1 is rejected.
fn differ_on_trial() {
    // What the trial changes is as good as lost.
    logs::with(0, |logs| logs.has_lost_a_store = true);
    rot(1);
    expect(MISTAKES, || {
        let phase = program::ask(1, 0, |client| client.health().phase);
        Vec::from_iter((phase != Some(Phase::Rejected)).then(|| format!("m1 is {phase:?}")))
    });
    let is_shown = program::ask(1, 0, |client| client.is_rotten() || client.write_one());
    check!(is_shown == Some(false), MISTAKES, "m1 is rejected, but answers calls");
}

pub(crate) fn accepted_difference() {
    change_release(1);
    wait_until_caught_up(1);
    differ_on_trial();
    rules::with(0, |evidence| evidence.may_spread = true);
    time_of(1, 0, |client| client.accept_release());
    for machine in 2..=3 {
        (1..=3).for_each(|it| _ = time_of_write(it));
        replicas::with(0, |replicas| replicas.dir(machine).is_rotten = true);
        change_release(machine);
        expect(MISTAKES, || {
            let has_it = program::ask(machine, 0, |client| client.is_rotten()) == Some(true);
            Vec::from_iter((!has_it).then(|| format!("m{machine} lacks the accepted state")))
        });
    }
    expect_service(&BTreeSet::new());
    check!(scheduler::counted(rules::FENCE) == 0, MISTAKES, "a replica was fenced");
}

/// Only machine 1 has a command left to apply, so only its state changes.
pub(crate) fn bad_release_everywhere() {
    make_leader_of_all(3);
    switch_off(1);
    time_of_write(3);
    wait_until_caught_up(2);
    logs::with(0, |logs| logs.has_lost_a_store = true);
    replicas::with(0, |replicas| replicas.dir(1).is_rotten = true);
    [2, 3].into_iter().for_each(change_release);
    ROTS_ON.set(Some(1));
    change_release(1);
    scheduler::sleep(seconds(5));
    for machine in 1..=3 {
        let health = program::ask(machine, 0, |client| client.health());
        check!(
            health.is_some_and(|it| !it.is_release_accepted),
            MISTAKES,
            "m{machine} accepts a bad release"
        );
    }
    for machine in dice::one_of([[1, 2, 3], [2, 1, 3], [3, 2, 1]]) {
        change_release(machine);
        scheduler::sleep(dice::up_to(seconds(4)));
    }
    expect_repair_of_first();
}

pub(crate) fn panicking_release() {
    make_leader_of_all(3);
    change_release(1);
    ALWAYS_PANICS_ON.set(Some(1));
    switch_off(2);
    keep_writing(3, seconds(3));
    switch_off(1);
    ALWAYS_PANICS_ON.set(None);
    change_release(1);
    expect_service(&[2].into());
}
