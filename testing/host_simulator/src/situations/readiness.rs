//! The situations in which a member has the log, or is in touch with the leader, but is not ready.

use crate::checks::liveness::expect_service;
use crate::checks::logs;
use crate::checks::members::Change;
use crate::faults::nemesis::inject;
use crate::os::scheduler::{self, MachineID, NEVER, check, now};
use crate::os::{dice, network};
use crate::scenario::Fault;
use crate::situations::steps::{SPARE, keep_writing, leader_of, make_leader_of_all};
use crate::situations::steps::{millis, seconds, time_of_write};
use crate::workload::ledger::HANGS_ON;
use crate::workload::program;
use little_raft_cluster::health::Phase;
use std::collections::BTreeSet;
use std::time::Duration;

const READY: &str = "ready means ready";
const NOMINATED: &str = "a promotion goes on until it is done or called off";

fn ask(machine: MachineID, change: Change) {
    program::ask(machine, 0, move |client| client.change(&change));
}

fn voters() -> usize {
    logs::with(0, |logs| logs.membership()).map_or(0, |it| it.voters.len())
}

/// A newcomer's import outlasts the call, a restart of all voters, and the entry of its nomination.
/// The last leader has only heard of that through a snapshot.
pub(crate) fn slow_import() {
    make_leader_of_all(1);
    inject(Fault::Kill, 3, now() + seconds(30));
    HANGS_ON.set(Some(SPARE));
    ask(2, Change::Add(SPARE));
    keep_writing(1, seconds(25));
    (1..=3).for_each(|machine| inject(Fault::Kill, machine, now()));
    time_of_write(3);
    make_leader_of_all(3);
    keep_writing(1, seconds(13));
    check!(voters() == 3, READY, "m{SPARE} votes during its import");
    let health = program::ask(1, 0, |client| client.health()).unwrap_or_default();
    let promotion = health.members.iter().find_map(|member| member.promotion);
    let is_shown = promotion.is_some_and(|it| it.age > seconds(45) && it.idle > seconds(10));
    let has_warning = health.warnings.iter().any(|it| it.contains("a voter"));
    check!(is_shown && has_warning, NOMINATED, "it has stalled unnoticed: {health:?}");

    let stay = Change::Set { voters: [1, 2, 3].into(), learners: [SPARE].into() };
    let is_called_off = dice::chance(0.4);
    if is_called_off {
        ask(2, Change::AddLearner(SPARE));
    }
    HANGS_ON.set(None);
    keep_writing(1, seconds(10));
    check!((voters() == 3) == is_called_off, NOMINATED, "there are {} voters", voters());
    ask(2, stay);
    scheduler::sleep(seconds(3));
    check!(voters() == 3, NOMINATED, "m{SPARE} has got its vote back");
}

/// A follower's store hangs, while its log goes on. Nothing that is planned may rely on it, but it
/// does not keep a dead member from being removed.
pub(crate) fn hung_follower_store() {
    make_leader_of_all(1);
    HANGS_ON.set(Some(3));
    keep_writing(1, seconds(3));
    ask(2, Change::Transfer(3));
    check!(leader_of(0) == 1, READY, "m3 was made the leader");
    ask(1, Change::Remove(2));
    check!(voters() == 3, READY, "the quorum was made to depend on m3");
    inject(Fault::PowerCut, 2, NEVER);
    ask(1, Change::Remove(2));
    check!(voters() == 2, READY, "m3 holds up the removal of a dead member");
    HANGS_ON.set(None);
    expect_service(&BTreeSet::from([2]));
}

/// A follower falls behind on a link of 50 kB/s, where the leader's reports wait behind the entries.
pub(crate) fn thin_follower() {
    make_leader_of_all(1);
    let throttle_until = |end| {
        network::with(|wires| {
            let link = wires.link(1, 3);
            link.time_per_byte = Duration::from_micros(20);
            link.slow_until = end;
        });
    };
    throttle_until(NEVER);
    let restarts = dice::chance(0.6);
    if restarts {
        inject(Fault::Kill, 3, now() + seconds(6));
    }
    (0..30).for_each(|_| _ = time_of_write(1));
    let committed = logs::with(0, |logs| logs.last_committed().index);
    scheduler::sleep(if restarts { seconds(1) } else { seconds(6) });
    for _ in 0..200 {
        let health = program::ask(3, 0, |client| client.health()).unwrap_or_default();
        let is_true = health.phase != Phase::Serving || health.applied >= committed;
        check!(is_true, READY, "m3 serves with {} of {committed} entries", health.applied);
        scheduler::sleep(millis(50));
    }
    throttle_until(now());
    expect_service(&BTreeSet::new());
}
