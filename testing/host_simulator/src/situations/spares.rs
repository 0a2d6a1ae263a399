//! A leader holds appends back from an idle follower, which must not make anybody wait for long.

use crate::checks::logs;
use crate::checks::replica_loop::HELD_APPENDS;
use crate::faults::nemesis::inject;
use crate::os::scheduler::{self, MachineID, NEVER, check, count, counted};
use crate::os::{dice, disk};
use crate::scenario::Fault;
use crate::situations::steps::{IN_TIME, any_follower, leader_of, millis, seconds};
use crate::situations::steps::{set_fsyncs, time_of_write};
use crate::workload::program;
use std::time::Duration;

/// Much longer than a write takes on these disks and links, and much shorter than a hold.
const PAUSE: Duration = millis(4);
/// The promised 10 ms, and the time that a write takes anyway.
const MAX_LAG: Duration = millis(12);

pub(crate) fn spare_follower() {
    // The calls that have shown the group to serve count for a while.
    scheduler::sleep(seconds(6));
    let leader = leader_of(0);
    let follower = any_follower();
    check!(held_in_writes_at(leader) > 100, IN_TIME, "m{leader} sends each write to everybody");
    let committed = logs::with(0, |logs| logs.last_committed().index);
    // The commit is announced a millisecond later, and an idle follower applies every 5 ms.
    scheduler::sleep(MAX_LAG + millis(6));
    for machine in 1..=3 {
        let applied = program::ask(machine, 0, |client| client.health().applied);
        check!(applied >= Some(committed), IN_TIME, "m{machine} lags at {applied:?}");
    }
    match dice::within(0..4) {
        0 => {
            count("calls at a follower that was idle");
            held_in_writes_at(leader);
            expect_pauses(follower, 0);
        }
        1 => {
            count("idle followers with uneven disks");
            set_fsyncs(millis(10));
            time_of_write(leader);
            check!(
                held_in_writes_at(leader) == 0,
                IN_TIME,
                "a follower is held back on slow disks"
            );
            set_fsyncs(millis(1));
        }
        2 => {
            count("slow disks beside a spare");
            held_in_writes_at(leader);
            disk::with(follower, |disk| disk.fsync = millis(100));
            expect_pauses(leader, 1);
            set_fsyncs(millis(1));
        }
        _ => {
            count("deaths beside a spare");
            held_in_writes_at(leader);
            inject(dice::one_of([Fault::Kill, Fault::PowerCut]), follower, NEVER);
            expect_pauses(leader, 1);
        }
    }
}

/// Makes 300 writes in a row, and returns how many appends were held back meanwhile.
fn held_in_writes_at(machine: MachineID) -> usize {
    let before = counted(HELD_APPENDS);
    (0..300).for_each(|_| _ = time_of_write(machine));
    (counted(HELD_APPENDS) - before) as usize
}

fn expect_pauses(machine: MachineID, allowed: usize) {
    let pauses = Vec::from_iter((0..300).map(|_| time_of_write(machine)).filter(|it| *it > PAUSE));
    if !pauses.is_empty() {
        count("pauses until a spare stands in");
    }
    let is_brief = pauses.len() <= allowed && pauses.iter().all(|pause| *pause <= MAX_LAG);
    check!(is_brief, IN_TIME, "the writes at m{machine} have paused for {pauses:?}");
}
