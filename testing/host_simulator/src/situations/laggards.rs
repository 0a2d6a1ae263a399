//! The situations in which a replica comes back after the others have compacted their logs. Random
//! faults seldom get all their steps right. `rules` and the audits do most of the checking.

use crate::checks::history::MISTAKES;
use crate::checks::liveness::{expect, expect_service};
use crate::checks::members::Change;
use crate::checks::{audit, logs, replicas, rules};
use crate::faults::damage::{Damage, damage_file, expect_intact_files};
use crate::os;
use crate::os::dice::{self, chance};
use crate::os::disk::{self, Call};
use crate::os::network;
use crate::os::scheduler::{self, MachineID, Time, check, count, now};
use crate::scenario::{DATA, scenario};
use crate::situations::steps::{SPARE, add_spare, any_follower, keep_writing, leader_of};
use crate::situations::steps::{
    make_leader_of_all, millis, seconds, throttle_links_to_spare, time_of,
};
use crate::situations::steps::{set_fsyncs, time_of_write};
use crate::situations::stories::{
    expect_dispute, expect_diverged, has_diverged, replace_data, rot, switch_off, switch_on,
};
use crate::workload::database::store_dir;
use crate::workload::ledger::{PREEMPTED_IN_RESTORES, SLOW_ON};
use crate::workload::program;
use little_raft_testkit::engine::faults::{trap, trap_anywhere};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

/// A log reaches back to the snapshot before the latest, so this takes two.
pub(crate) fn compact(machines: &[MachineID]) {
    for &machine in machines.iter().chain(machines) {
        time_of_write(machine);
        program::ask(machine, 0, |client| client.take_snapshot());
    }
}

/// Whatever is sent to this machine until then gets lost.
fn deafen(machine: MachineID, until: Time) {
    scenario().machines().for_each(|other| cut(other, machine, until));
}

fn cut(from: MachineID, to: MachineID, until: Time) {
    network::with(|wires| {
        let link = wires.link(from, to);
        link.cut_until = until;
        link.is_lossy = true;
    });
}

/// In some runs, connections with packets in flight keep breaking for the next few seconds.
pub(crate) fn lose_packets_now_and_then() {
    if chance(0.4) {
        network::with(|wires| wires.latency = millis(15));
        scheduler::spawn("nemesis", || {
            for _ in 0..60 {
                scheduler::sleep(millis(dice::within(20..200)));
                network::with(|wires| wires.reset_some(dice::within(1..=3)));
            }
        });
    }
}

/// Waits until the latest writes have been checked, so that no entry follows the snapshot.
fn snapshot_when_idle(machine: MachineID) {
    scheduler::sleep(seconds(7));
    program::ask(machine, 0, |client| client.take_snapshot());
}

fn begin_write(machine: MachineID) {
    program::call(machine, 0, "client", |client| _ = client.write_one());
    scheduler::sleep(millis(10));
}

pub(crate) fn wait_until_caught_up(machine: MachineID) {
    time_of(machine, 0, |client| client.read_one());
}

fn installs(machine: MachineID) -> usize {
    logs::with(0, |logs| logs.installs.get(&machine).copied().unwrap_or(0))
}

/// Machine 1 leads and diverges, while machine 3 is off and falls behind its log. Returns whether
/// machine 2 has stayed right.
fn diverge_beside_laggard(spares_witness: bool) -> bool {
    make_leader_of_all(1);
    switch_off(3);
    compact(&[1, 2]);
    rules::with(0, |evidence| evidence.may_spread = true);
    rot(1);
    let is_witness_right = spares_witness || !rot(2);
    // Unless a round comes first, the leader's snapshot is now wrong too.
    for machine in [1, 2, 1, 2] {
        program::ask(machine, 0, |client| client.write_one());
        program::ask(machine, 0, |client| client.take_snapshot());
    }
    is_witness_right
}

/// Machine 2 contradicts the leader. It may be wrong too, so that only the laggard is right.
pub(crate) fn dispute() {
    let is_witness_right = diverge_beside_laggard(chance(0.6));
    scheduler::sleep(dice::up_to(seconds(10)));
    audit::begin_recovery_from(vec![1, 2], 0);
    if chance(0.5) {
        expect_dispute(&[1, 2]);
    }
    let applied = |machine| program::ask(machine, 0, |client| client.health().applied);
    let missed = applied(2);
    switch_on(3);
    keep_trying(2, seconds(20));
    // Whatever the dispute is about, the laggard must be able to catch up.
    expect(MISTAKES, || Vec::from_iter((applied(3) < missed).then(|| "m3 stays behind".into())));
    if !is_witness_right || replicas::dir(0, 3).is_rotten {
        expect_dispute(&[1, 2, 3]);
        let is_outvoted = (1..=3).any(has_diverged);
        return check!(
            !is_outvoted,
            rules::DIVERGENCE,
            "only a copy agrees with m1, but one is outvoted"
        );
    }
    // If it has caught up from old entries, it decides the dispute. Otherwise the operator does.
    if installs(3) <= 1 {
        expect_diverged(1);
    }
    replace_data(1);
    expect_service(&BTreeSet::new());
}

/// Like `keep_writing`, for a group that may be in a dispute.
fn keep_trying(machine: MachineID, time: Duration) {
    let end = now() + time;
    while now() < end {
        begin_write(machine);
        scheduler::sleep(dice::up_to(seconds(1)));
    }
}

/// The leader diverges, and a new member needs its snapshot before any routine check.
pub(crate) fn diverged_leader() {
    make_leader_of_all(1);
    // The round that follows the start comes first, and perhaps a routine one.
    scheduler::sleep(seconds(dice::one_of([3, 6])));

    rot(1);
    compact(&[1]);
    add_spare(0);
    expect_diverged(1);
    wait_until_caught_up(SPARE);
}

/// Machine 2 goes down before it can contradict the leader, and returns after the laggard.
pub(crate) fn unwitnessed_divergence() {
    diverge_beside_laggard(true);
    switch_off(2);
    switch_on(3);
    scheduler::sleep(seconds(20));
    switch_on(2);
    keep_trying(2, seconds(20));
}

/// A voter misses its own write and an election, catches up, and then has to serve a learner that
/// is even further behind.
pub(crate) fn relayed_snapshot() {
    throttle_links_to_spare(Duration::ZERO, millis(50));
    add_spare(0);
    for _ in 0..3 {
        wait_until_caught_up(SPARE);
        if chance(0.5) {
            compact(&[1, 2, 3]);
        }
        switch_off(SPARE);
        compact(&dice::sample(1..=3, 0.5));
        let leader = leader_of(0);
        let relay = any_follower();
        let third = (1..=3).find(|it| ![leader, relay].contains(it)).expect("there are three");
        let earlier_installs = installs(relay);
        deafen(relay, now() + seconds(2));
        begin_write(relay);
        make_leader_of_all(dice::one_of([leader, third]));
        compact(&[leader, third]);
        wait_until_caught_up(relay);
        if chance(0.7) {
            make_leader_of_all(relay);
        }
        if leader_of(0) == relay && installs(relay) > earlier_installs {
            count("leaders that have installed a snapshot");
        }
        compact(&dice::sample(1..=3, 0.3));
        switch_on(SPARE);
        // The log may also move on in the middle of the transfer.
        for _ in 0..dice::one_of([0, 6]) {
            scheduler::sleep(millis(150));
            compact(&[leader_of(0)]);
        }
    }
    expect_service(&BTreeSet::new());
}

/// A leader that is cut off fills its log, while the others commit fewer entries in a later term.
/// We recover from each quorum, and then let a snapshot replace that log.
///
/// If that snapshot ends at the same index as the log, installing it looks like an append. So in some
/// runs it does, and the disks are slow enough for appends to be written in the background.
pub(crate) fn conflicting_logs() {
    make_leader_of_all(1);
    let ends_at_same_index = chance(0.3);
    if ends_at_same_index {
        set_fsyncs(millis(5));
        (0..20).for_each(|_| _ = time_of_write(1));
    }
    let end = now() + seconds(4);
    deafen(1, end);
    cut(1, 2, end);
    cut(1, 3, end);
    (0..40).for_each(|_| begin_write(1));
    time_of_write(2);
    let [stale, current] = logs::with(0, |logs| [1, 2].map(|it| logs.persisted[&it].last));
    if stale.index > current.index {
        count("recoveries beside a longer, stale log");
    }
    for machines in [vec![1, 2], vec![3, 1], vec![2, 1, 3], vec![1]] {
        audit::begin_recovery_from(machines, 0);
    }
    compact(&[2, 3]);
    if ends_at_same_index {
        while logs::with(0, |logs| logs.last_committed().index) < stale.index {
            time_of_write(leader_of(0));
        }
        program::ask(leader_of(0), 0, |client| client.take_snapshot());
    }
    // Without one of those, nothing can be committed until the old leader has caught up.
    let absent = BTreeSet::from_iter(dice::maybe(dice::any([2, 3]), 0.4));
    absent.iter().copied().for_each(switch_off);
    expect_service(&absent);
}

/// One follower after the other falls behind and catches up, and we audit the disks in the middle
/// of their writes. Meanwhile, some snapshots fail an fsync.
pub(crate) fn torn_writes() {
    for _ in 0..6 {
        let laggard = any_follower();
        let others = Vec::from_iter((1..=3).filter(|it| *it != laggard));
        switch_off(laggard);
        disk::with(others[0], |disk| {
            // The fsyncs of a new snapshot fail, or those of the group's directory.
            disk.flaky_suffix = dice::one_of([".state.new", "g0"]);
            disk.flaky_until = now() + seconds(1);
        });
        for _ in 0..4 {
            let machine = others[0];
            trap(machine, Some(Call::Sync), 0, move || audit::begin(machine));
            compact(&others);
        }
        // A replica frees segments after its start even if it hears from nobody.
        deafen(laggard, now() + seconds(2));
        switch_on(laggard);
        scheduler::sleep(seconds(2));
        audit::begin(laggard);
        wait_until_caught_up(laggard);
        // A follower that is slower than its leader gets several entries into one record.
        disk::with(laggard, |disk| disk.fsync = millis(20));
        (0..20).for_each(|_| begin_write(others[0]));
        for _ in 0..4 {
            scheduler::sleep(millis(dice::within(50..250)));
            audit::begin(laggard);
        }
        set_fsyncs(millis(1));
        for _ in 0..3 {
            trap(laggard, Some(Call::Write), 0, move || audit::begin(laggard));
            time_of_write(laggard);
        }
    }
}

/// One or two replicas lose their stores, but not their logs. The third has to serve them.
pub(crate) fn deleted_stores() {
    for _ in 0..3 {
        compact(&[1, 2, 3]);
        let victims = BTreeSet::from([dice::within(1..=3), dice::within(1..=3)]);
        for &machine in &victims {
            count("deleted stores");
            switch_off(machine);
            let file = store_dir(Path::new(DATA), 0).join("data");
            disk::with(machine, |disk| disk.volume.remove(&file)).expect("it has been durable");
            logs::with(0, |logs| logs.has_lost_a_store = true);
            switch_on(machine);
        }
        for _ in 0..dice::within(0..6) {
            scheduler::sleep(dice::up_to(dice::up_to(seconds(3))));
            let machine = dice::within(1..=3);
            switch_off(machine);
            switch_on(machine);
        }
        expect_service(&BTreeSet::new());
    }
}

/// Somebody cleans up under a running replica. After a probe, that would survive a power cut. If
/// only its newest segment is gone, the next write that it acknowledges has to be enough.
pub(crate) fn lost_files() {
    for _ in 0..6 {
        let victim = dice::within(1..=3);
        compact(&dice::sample([victim], 0.5));
        keep_writing(victim, seconds(1));
        let is_idle = chance(0.25);
        if is_idle {
            snapshot_when_idle(victim);
        }
        let Some(Damage { is_corrupted, is_newest_segment }) = damage_file(victim) else {
            continue;
        };
        count("files that were lost under a running replica");
        if is_idle && !is_corrupted {
            scheduler::sleep(seconds(5));
        } else if is_newest_segment && !is_corrupted {
            time_of_write(victim);
        } else {
            time_of(victim, 0, |client| client.passes_probe());
        }
        expect_intact_files(victim);
    }
}

pub(crate) fn diverged_follower() {
    compact(&[leader_of(0)]);
    time_of_write(1);
    let victim = dice::one_of([SPARE, any_follower()]);
    if victim == SPARE {
        add_spare(0);
    } else if chance(0.5) {
        switch_off(victim);
        switch_on(victim);
    }
    lose_packets_now_and_then();
    SLOW_ON.set(dice::maybe(Some(victim), 0.5));
    rot(victim);
    if chance(0.3) {
        make_leader_of_all(dice::any((1..=3).filter(|it| *it != victim)).expect("two are left"));
    }
    expect_diverged(victim);
    if chance(0.5) {
        // With writes going on, the snapshot is older than the data that it replaces.
        SLOW_ON.set(None);
        PREEMPTED_IN_RESTORES.set(Some(victim));
        let writer = dice::any((1..=3).filter(|it| *it != victim)).expect("two are left");
        let end = now() + millis(500);
        program::call(
            writer,
            0,
            "client",
            move |client| while now() < end && client.write_one() {},
        );
    }
    replace_data(victim);
}

/// The leader stays in office, so no election can hide that a catch-up is stuck.
pub(crate) fn troubled_catch_ups() {
    if chance(0.4) {
        snapshot_when_idle(leader_of(0));
    }
    throttle_links_to_spare(Duration::ZERO, millis(50));
    add_spare(0);
    wait_until_caught_up(SPARE);
    for _ in 0..3 {
        switch_off(SPARE);
        let leader = leader_of(0);
        time_of_write(leader);
        if chance(0.4) {
            // This leaves entries in its segments that were never committed.
            let follower = any_follower();
            let end = now() + seconds(3);
            scenario().machines().for_each(|other| cut(leader, other, end));
            (0..3).for_each(|_| begin_write(leader));
            time_of_write(follower);
            scheduler::sleep_until(end);
            make_leader_of_all(leader);
        }
        compact(&[leader]);
        if chance(0.2) {
            switch_off(leader);
            switch_on(leader);
            wait_until_caught_up(leader);
            make_leader_of_all(leader);
        }
        switch_on(SPARE);
        disturb_catch_up(leader);
        wait_until_caught_up(SPARE);
    }
}

fn disturb_catch_up(leader: MachineID) {
    let trouble = dice::within(0..5);
    for _ in 0..dice::within(4..12) {
        match trouble {
            0 => disk::with(leader, |disk| disk.low_until = now() + millis(200)),
            1 => compact(&[leader]),
            2 if chance(0.3) => trap_anywhere(SPARE, || os::cut_power(SPARE)),
            _ => network::with(|wires| wires.reset_some(SPARE)),
        }
        scheduler::sleep(millis(dice::within(50..400)));
    }
}

/// Machine 4 replaces machine 1, and then only machines 3 and 4 get the latest writes.
pub(crate) fn changed_quorum() {
    make_leader_of_all(3);
    compact(&dice::sample(1..=3, 0.3));
    program::ask(3, 0, |client| client.change(&Change::Add(SPARE)));
    switch_off(1);
    program::ask(3, 0, |client| client.change(&Change::Remove(1)));
    wait_until_caught_up(2);
    switch_off(2);
    time_of_write(3);
    compact(&dice::sample([3, SPARE], 0.3));
    for machines in [vec![1, 2], vec![2], vec![SPARE, 2], vec![1, 2, 3], vec![3, SPARE]] {
        audit::begin_recovery_from(machines, 0);
    }
}
