//! More load than a disk or a store can keep up with, or nearly so.
//!
//! It takes megabytes a second to reach the library's limits, which would be slow to simulate. So
//! these situations divide the limits and the load by the same factor.

use crate::checks::liveness::expect_service;
use crate::checks::members::Change;
use crate::checks::{history, logs, saving};
use crate::faults::nemesis::inject;
use crate::os::dice::{self, chance};
use crate::os::scheduler::{self, MachineID, check, count, counted, now, trace};
use crate::os::{self, disk, network};
use crate::scenario::{Fault, Kind, scenario};
use crate::situations::steps::{IN_TIME, any_follower, leader_of, make_leader_of_all};
use crate::situations::steps::{millis, seconds, set_fsyncs, wait_until_a_voter_can_be_spared};
use crate::situations::stories::{switch_off, switch_on};
use crate::workload::ledger::APPLY_TIME;
use crate::workload::program;
use little_raft_testkit::engine::faults::cut_links;
use little_raft_testkit::engine::limit;
use std::collections::BTreeSet;
use std::time::Duration;

/// Begins this many writes a second, whether or not the earlier ones have ended.
fn write_at_rate(machines: &[MachineID], per_second: u32, time: Duration) {
    let end = now() + time;
    while now() < end {
        let machine = dice::any(machines.iter().copied()).expect("there is a machine");
        program::call(machine, 0, "client", |client| _ = client.write_one());
        scheduler::sleep(seconds(1) / per_second);
    }
}

fn applied_by(machine: MachineID) -> usize {
    program::ask(machine, 0, |client| client.health().applied).unwrap_or(0)
}

/// A follower's fsyncs are slow, but it could store all entries if it wrote many at once. In some
/// runs, it begins so far behind that the leader has to read the entries from its disk.
pub(crate) fn slow_follower() {
    const RATE: u32 = 100;
    make_leader_of_all(1);
    APPLY_TIME.set(millis(dice::one_of([2, 6])));
    if chance(0.6) {
        count("slow followers that were off");
        switch_off(3);
        write_at_rate(&[1], RATE, seconds(dice::one_of([1, 8])));
        switch_on(3);
    }
    // Each checkpoint of a durable store takes three more fsyncs, and its disk does one at a time.
    let slowest = if scenario().kind == Kind::DurableStore { 150 } else { 300 };
    disk::with(3, |disk| disk.fsync = millis(dice::one_of([150, slowest])));
    for _ in 0..30 {
        write_at_rate(&[1], RATE, seconds(1));
        let backlog = program::ask(3, 0, |client| client.health().overdue_backlog).flatten();
        check!(backlog.is_none(), IN_TIME, "m3 is catching up, and warns of {backlog:?}");
    }
    let committed = logs::with(0, |logs| logs.last_committed().index);
    write_at_rate(&[1], RATE, seconds(4));
    let applied = applied_by(3);
    check!(applied >= committed, IN_TIME, "m3 has applied {applied}, but 4 s ago had {committed}");
    APPLY_TIME.take();
    set_fsyncs(millis(1));
}

/// The replicas drop a long log before their snapshots from memory, whether they are busy or idle.
pub(crate) fn dropped_log() {
    let max_bytes = limit("bytes of log before a snapshot").expect("the scenario has set it");
    write_at_rate(&[1], 100, seconds(3));
    if chance(0.5) {
        count("snapshots of a state that was just compared");
        // By then, the rounds have stopped.
        scheduler::sleep(seconds(17));
    }
    // A follower may be the only replica that needs another round.
    let machines = if chance(0.5) { vec![any_follower()] } else { vec![1, 2, 3] };
    for &machine in &machines {
        program::ask(machine, 0, |client| client.take_snapshot());
    }
    scheduler::sleep(seconds(7));
    for machine in machines {
        let bytes = saving::with(0, machine, |saving| saving.earlier_bytes);
        check!(bytes <= max_bytes, IN_TIME, "m{machine} keeps {bytes} bytes before its snapshot");
    }
}

/// The followers store far more than the limit for entries that wait to be applied, but the leader
/// does not hear of that. Then all machines crash.
pub(crate) fn long_uncommitted_log() {
    make_leader_of_all(1);
    cut_links(|_, to| to == 1, now() + seconds(2));
    write_at_rate(&[1], 200, seconds(1));
    scenario().machines().for_each(os::cut_power);
    // These commands arrive just when the next leader commits all that at once.
    write_at_rate(&[1, 2, 3], 200, seconds(3));
    expect_service(&BTreeSet::new());
}

/// The group gets three times as many writes as its disks or its store can take.
pub(crate) fn overload() {
    const TIME: Duration = seconds(30);
    if chance(0.5) {
        count("overloaded disks");
        set_fsyncs(millis(300));
    } else {
        count("overloaded stores");
        APPLY_TIME.set(millis(dice::one_of([20, 100])));
    }
    let writers = if chance(0.5) { vec![1, 2, 3] } else { vec![dice::within(1..=3)] };
    let best_rate = best_rate_at(&writers);

    let applied_before = history::with(0, |history| history.applied);
    let successes_before = counted("writes");
    scheduler::spawn("operator", || {
        scheduler::sleep(TIME / 2);
        let changes_before = counted("changes");
        program::ask(1, 0, |client| client.change(&Change::AddLearner(4)));
        let has_written = program::ask(1, 0, |client| client.write_as_operator());
        check!(has_written == Some(true), IN_TIME, "an operator's write has failed");
        check!(counted("changes") > changes_before, IN_TIME, "an operator's change has failed");
    });
    write_at_rate(&writers, 3 * best_rate, TIME);
    let rate = (counted("writes") - successes_before) / TIME.as_secs();
    scheduler::sleep(2 * scenario().config.call_timeout);
    let applied = (history::with(0, |history| history.applied) - applied_before) as u64;
    let unknown = applied - (counted("writes") - successes_before);
    trace!("{rate} writes a second, of at best {best_rate}. {unknown} of {applied} are unknown");
    check!(10 * unknown <= applied, IN_TIME, "{unknown} of {applied} applied writes are unknown");
    check!(2 * rate > best_rate.into(), IN_TIME, "{rate} of {best_rate} writes a second succeed");
    APPLY_TIME.take();
    set_fsyncs(millis(1));
}

/// How many writes succeed in a second if there are always enough of them waiting.
fn best_rate_at(writers: &[MachineID]) -> u32 {
    const CALLERS: usize = 90;
    const TIME: Duration = seconds(10);
    let before = counted("writes");
    let end = now() + TIME;
    for &machine in writers.iter().cycle().take(CALLERS) {
        program::call(
            machine,
            0,
            "client",
            move |client| {
                while now() < end && client.write_one() {}
            },
        );
    }
    scheduler::sleep_until(end);
    let successes = counted("writes") - before;
    scheduler::sleep(scenario().config.call_timeout);
    (successes / TIME.as_secs()) as u32
}

/// Each fsync takes up to an eighth of the calls' timeout, but the disks could write far more at once.
pub(crate) fn long_round_trips() {
    // A durable store's own fsyncs come on top of the log's.
    let share = if scenario().kind == Kind::DurableStore { 16 } else { 8 };
    let fsync = scenario().config.call_timeout / share;
    // The election timeouts need a few writes to stretch.
    for share in [8, 4, 2, 1] {
        set_fsyncs(fsync / share);
        write_at_rate(&[1], 2, 5 * fsync);
    }
    write_at_rate(&[any_follower()], 10, seconds(100));
    // The window takes a few round trips to grow, and a checkpoint can stall it.
    let refused = counted("errors: busy");
    check!(refused <= 100, IN_TIME, "{refused} of 1,000 writes have failed with `Busy`");
    set_fsyncs(millis(1));
}

/// A follower's link to the leader becomes too slow for its writes. They cost the store nothing, so
/// only the window of bytes keeps them from timing out, once it has shrunk.
pub(crate) fn overloaded_link() {
    const RATE: u32 = 100;
    let timeout = scenario().config.call_timeout;
    make_leader_of_all(1);
    // This opens the window all the way.
    write_at_rate(&[2], RATE, seconds(1));
    let window = limit("unsettled bytes").expect("the scenario has set it") as u32;
    network::with(|wires| {
        let link = wires.link(2, 1);
        link.time_per_byte = timeout.mul_f64(dice::within(2.0..=3.0)) / window;
        link.slow_until = now() + 10 * timeout;
    });
    // What the open window lets out times out, as `docs/limits.md` says.
    write_at_rate(&[2], RATE, 6 * timeout);
    let applied_before = history::with(0, |history| history.applied);
    let successes_before = counted("writes");
    write_at_rate(&[2], RATE, 4 * timeout);
    scheduler::sleep(2 * timeout);
    let applied = (history::with(0, |history| history.applied) - applied_before) as u64;
    let unknown = applied.saturating_sub(counted("writes") - successes_before);
    check!(counted("errors: busy") > 0, IN_TIME, "no write was refused");
    check!(10 * unknown <= applied, IN_TIME, "{unknown} of {applied} applied writes are unknown");
}

/// Far more writes arrive during an election than the new leader can be sent at once.
pub(crate) fn election_under_load() {
    let leader = leader_of(0);
    let follower = any_follower();
    write_at_rate(&[follower], 200, seconds(1));
    inject(dice::one_of([Fault::Kill, Fault::Pause]), leader, now() + seconds(10));
    write_at_rate(&[follower], 200, seconds(8));
    let refused = counted("errors: busy");
    check!(refused == 0, IN_TIME, "an election has made {refused} writes fail with `Busy`");
}

/// Each machine stops in turn, while callers keep all of them busy.
pub(crate) fn clean_stops() {
    for machine in 1..=3 {
        wait_until_a_voter_can_be_spared(machine);
        if chance(0.7) {
            make_leader_of_all(machine);
        }
        let unknown = counted("errors: outcome unknown");
        let end = now() + seconds(1);
        for caller in [machine, machine % 3 + 1].repeat(4) {
            program::call(caller, 0, "client", move |client| {
                while now() < end {
                    let began = now();
                    let is_written = client.write_one();
                    if caller == machine && !is_written {
                        return;
                    }
                    let time = now() - began;
                    check!(
                        is_written,
                        IN_TIME,
                        "a write at m{caller} fails while m{machine} stops"
                    );
                    check!(time < millis(400), IN_TIME, "a write has waited {time:?} for a stop");
                    scheduler::sleep(dice::up_to(millis(20)));
                }
            });
        }
        scheduler::sleep(dice::up_to(millis(300)));
        inject(Fault::Shutdown, machine, end + seconds(1));
        scheduler::sleep(seconds(3));
        let unknown = counted("errors: outcome unknown") - unknown;
        check!(unknown == 0, IN_TIME, "a clean stop leaves {unknown} outcomes unknown");
    }
    expect_service(&BTreeSet::new());
}
