//! The troubles for which the library promises more than to recover sooner or later. Each begins
//! with three healthy hosts that have the default timeouts, and checks the promised figure.

use crate::checks::history::{self, DURABLE};
use crate::checks::liveness::{expect, expect_service};
use crate::checks::members::Change;
use crate::checks::rules::COMPLETED_HANDOVERS;
use crate::checks::{audit, logs, saving};
use crate::faults::nemesis::{CONGESTED_IN_HANDOVERS, inject};
use crate::os::scheduler::{self, MachineID, NEVER, check, count, now, trace};
use crate::os::{dice, disk, network};
use crate::scenario::{Fault, Kind, scenario, set_quiet};
use crate::situations::steps::{IN_TIME, SPARE, add_spare, any_follower, keep_writing};
use crate::situations::steps::{leader_of, make_leader_of_all, millis, seconds, set_fsyncs};
use crate::situations::steps::{
    term_of, throttle_links_to_spare, time_of, time_of_write, wait_until_a_voter_can_be_spared,
};
use crate::workload::database::{COMMIT_FAILS_ON, COMMIT_TIME};
use crate::workload::ledger::{FATAL_FROM, HANGS_ON};
use crate::workload::program::{self, group_dir};
use little_raft::Term;
use little_raft_cluster::backup::Recovery;
use little_raft_cluster::health::Phase;
use little_raft_testkit::engine::faults::cut_links;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// Every fsync takes about a second. The group keeps its leader, whether it is busy or idle, and
/// elects another once that has died.
pub(crate) fn slow_disks() {
    set_fsyncs(seconds(1));
    let follower = any_follower();
    let keep_leader = || {
        keep_writing(follower, seconds(5));
        let term = term_of(0);
        keep_writing(follower, seconds(30));
        let health = program::ask(follower, 0, |client| client.health());
        let is_serving = health.as_ref().is_some_and(|it| it.phase == Phase::Serving);
        check!(is_serving, IN_TIME, "slow disks make a follower look like this: {health:?}");
        scheduler::sleep(dice::up_to(seconds(60)));
        keep_writing(follower, seconds(5));
        check!(term_of(0) == term, IN_TIME, "slow disks have cost the leader of term {term}");
    };
    keep_leader();
    let victim = dice::any([leader_of(0)].into_iter().filter(|it| *it != follower));
    victim.into_iter().for_each(|victim| inject(Fault::Kill, victim, NEVER));
    keep_leader();
    set_fsyncs(millis(1));
}

/// Reads go on during the writes and compactions of the log, and a hung disk still ends a leadership.
pub(crate) fn cloud_disks() {
    let fsync = millis(30);
    set_fsyncs(fsync);
    let leader = leader_of(0);
    let follower = any_follower();
    let end = now() + seconds(6);
    program::call(follower, 0, "client", move |client| while now() < end && client.write_one() {});
    scheduler::sleep(seconds(3));
    // A follower has to apply what the other one has helped to commit, so it may need its own disk.
    for (machine, allowed) in [(leader, 0), (follower, 15)] {
        let mut slow = 0;
        for _ in 0..30 {
            slow += usize::from(time_of(machine, 0, |client| client.read_one()) > fsync / 4);
            scheduler::sleep(dice::up_to(fsync));
        }
        check!(slow <= allowed, IN_TIME, "{slow} reads at m{machine} have waited for a disk");
    }
    inject(Fault::HungDisk, leader, NEVER);
    let time = time_of_write(follower);
    check!(time <= seconds(3), IN_TIME, "a write has waited {time:?} for a hung disk");
}

/// The machines share their network storage, which pauses while all of them write the same entry.
/// The leader's write ends first, and it has not heard from its followers for seconds.
pub(crate) fn paused_disks() {
    set_fsyncs(millis(10));
    let leader = leader_of(0);
    let follower = any_follower();
    for _ in 0..30 {
        time_of_write(leader);
    }
    scheduler::sleep(millis(100));
    let term = term_of(0);
    for machine in scenario().machines() {
        let delay = if machine == leader { millis(0) } else { millis(50) };
        disk::with(machine, |disk| disk.busy_until = now() + seconds(4) + delay);
    }
    for _ in 0..40 {
        program::call(follower, 0, "client", |client| _ = client.write_one());
        scheduler::sleep(millis(20));
    }
    scheduler::sleep(seconds(5));
    time_of_write(follower);
    check!(term_of(0) == term, IN_TIME, "the pause has cost the leader of term {term}");
}

pub(crate) fn slow_deletions() {
    let leader = leader_of(0);
    let absent = any_follower();
    let segments = || files_of(leader, "segment");
    inject(Fault::Kill, absent, NEVER);
    while segments() < 20 {
        time_of_write(leader);
    }
    for machine in scenario().machines() {
        disk::with(machine, |disk| disk.freeing = millis(200));
    }
    program::call(leader, 0, "operator", move |client| client.change(&Change::Remove(absent)));
    if dice::chance(0.5) {
        scheduler::sleep(millis(500));
        count("stops during deletions");
        let has_saved = program::ask(leader, 0, |client| client.stop_and_save());
        check!(has_saved == Some(true), IN_TIME, "a stop has waited for the deletions");
        expect_service(&[absent].into());
    }
    for _ in 0..20 {
        let time = time_of_write(leader);
        check!(time < millis(100), IN_TIME, "a write has waited {time:?} for deletions");
        scheduler::sleep(millis(400));
    }
    check!(segments() < 10, IN_TIME, "m{leader} still has {} segments", segments());
}

fn files_of(machine: MachineID, extension: &str) -> usize {
    let files = disk::with(machine, |disk| disk.volume.files(&group_dir(0)));
    files.iter().filter(|(path, _)| path.extension() == Some(extension.as_ref())).count()
}

/// A leader keeps the snapshot that a new member has fetched for a minute. After that, snapshots
/// come due faster than the old ones can be freed.
pub(crate) fn freed_snapshots() {
    let leader = leader_of(0);
    for machine in scenario().machines() {
        disk::with(machine, |disk| disk.freeing = seconds(1));
    }
    program::ask(leader, 0, |client| client.take_snapshot());
    add_spare(0);
    let end = now() + seconds(70);
    while now() < end {
        let time = time_of_write(leader);
        check!(time < millis(400), IN_TIME, "a write has waited {time:?} for a file to be closed");
        scheduler::sleep(millis(400));
    }
    disk::with(leader, |disk| disk.freeing = seconds(5));
    for _ in 0..200 {
        time_of_write(leader);
        let count = files_of(leader, "deleted");
        check!(count <= 2, IN_TIME, "{count} old snapshots take up space on m{leader}");
    }
}

/// Only the leader's fsyncs are slow, so it hands over. Although it has the highest priority, it
/// does not get the leadership back.
pub(crate) fn slow_leader_disk() {
    scheduler::sleep(seconds(15));
    let slow = leader_of(0);
    let follower = any_follower();
    let fsync = millis(dice::one_of([150, 300, 800]));
    disk::with(slow, |disk| disk.fsync = fsync);
    keep_writing(follower, seconds(20));
    let pause = millis(dice::one_of([300, 10_000]));
    for _ in 0..20 {
        let time = time_of_write(follower);
        check!(time < fsync / 2, IN_TIME, "a write takes {time:?} beside the slow disk of m{slow}");
        scheduler::sleep(pause);
    }
}

/// The leadership moves to a replica whose link to the third voter is slow, which the old leader
/// cannot see. It comes back, and stays, although that replica has the highest priority.
pub(crate) fn slow_leader_link() {
    let lag = elect_behind_slow_link();
    scheduler::sleep(seconds(15));
    expect_no_write_to_cross(lag);
}

/// The same, but each attempt to hand back is abandoned. So the leader falls silent, unless the
/// other two voters would be no working quorum.
pub(crate) fn congested_handover() {
    make_leader_of_all(1);
    let has_hung_store = scenario().kind != Kind::State && dice::chance(0.3);
    if has_hung_store {
        HANGS_ON.set(Some(2));
        keep_writing(1, seconds(10));
    }
    let lag = elect_behind_slow_link();
    CONGESTED_IN_HANDOVERS.set(Some(3));
    if has_hung_store {
        count("congested leaders beside a hung store");
        expect_elections(0, seconds(25));
        return HANGS_ON.set(None);
    }
    match dice::within(0..3) {
        0 => {
            count("congested leaders whose successor dies");
            // Machine 1 dies just before the first handover, while it still counts as ready.
            scheduler::sleep(millis(dice::within(8000..9000)));
            inject(Fault::PowerCut, 1, NEVER);
            expect_elections(0, seconds(15));
        }
        1 => {
            // The leader cannot see this, so it tries once.
            count("congested leaders between two voters that cannot reach each other");
            cut_links(|from, to| from != 3 && to != 3, NEVER);
            expect_elections(1, seconds(55));
        }
        _ => {
            count("congested leaders that can be spared");
            scheduler::sleep(seconds(20));
            expect_no_write_to_cross(lag);
        }
    }
}

/// Keeps writing at machine 3, which leads, and allows for this many elections.
fn expect_elections(allowed: Term, time: Duration) {
    let term = term_of(0);
    let handovers = scheduler::counted(COMPLETED_HANDOVERS);
    keep_writing(3, time);
    // An answer that was already on its way can let a handover through.
    let has_handed_over = scheduler::counted(COMPLETED_HANDOVERS) > handovers;
    let elections = term_of(0) - term;
    check!(elections <= allowed || has_handed_over, IN_TIME, "m3 has caused {elections} elections");
}

/// Machine 3 takes over from machine 1. Returns the lag between machines 2 and 3.
fn elect_behind_slow_link() -> Duration {
    make_leader_of_all(1);
    let lag = millis(dice::one_of([60, 150]));
    for (from, to) in [(2, 3), (3, 2)] {
        network::with(|wires| {
            let link = wires.link(from, to);
            link.lag = lag;
            link.lags_until = NEVER;
        });
    }
    make_leader_of_all(3);
    lag
}

fn expect_no_write_to_cross(lag: Duration) {
    for _ in 0..20 {
        let time = time_of_write(2);
        check!(time < lag, IN_TIME, "a write takes {time:?} at m2, while m{} leads", leader_of(0));
        scheduler::sleep(seconds(3));
    }
}

/// The leader's disk hangs, perhaps a while after all disks were slow.
pub(crate) fn hung_leader_disk() {
    if dice::chance(0.5) {
        set_fsyncs(seconds(1));
        keep_writing(any_follower(), seconds(5));
        set_fsyncs(millis(1));
        scheduler::sleep(dice::up_to(seconds(40)).max(seconds(5)));
    }
    let follower = any_follower();
    let leader = leader_of(0);
    inject(Fault::HungDisk, leader, NEVER);
    for _ in 0..5 {
        let time = time_of_write(follower);
        check!(time <= seconds(3), IN_TIME, "a write has waited {time:?} for a hung disk");
    }
    // It counts as stuck after its own election timeout, which may still be stretched.
    scheduler::sleep(16 * scenario().election_timeout());
    let phase = program::ask(leader, 0, |client| client.health().phase);
    check!(phase == Some(Phase::Stuck), IN_TIME, "m{leader} is {phase:?}");
}

/// In an idle group, a follower's disk hangs, and an operator wants to remove the other follower.
pub(crate) fn hung_follower_disk() {
    set_quiet(true);
    scheduler::sleep(seconds(20));
    let leader = leader_of(0);
    let hung = any_follower();
    let healthy = (1..=3).find(|it| ![leader, hung].contains(it)).expect("there are three");
    inject(Fault::HungDisk, hung, NEVER);
    if dice::chance(0.3) {
        let has_passed = program::ask(healthy, 0, |client| client.passes_probe());
        check!(has_passed == Some(false), IN_TIME, "a probe has missed the disk of m{hung}");
    }
    program::ask(leader, 0, move |client| client.change(&Change::Remove(healthy)));
    expect_service(&[hung].into());
}

/// The leader's store hangs, while its heartbeats and its log go on.
pub(crate) fn hung_leader_store() {
    let leader = leader_of(0);
    HANGS_ON.set(Some(leader));
    let follower = any_follower();
    keep_writing(follower, seconds(3));
    let can_spare = program::ask(follower, 0, |client| client.health().can_spare_a_voter);
    check!(can_spare == Some(false), IN_TIME, "m{leader} is behind, but counts as ready");
    keep_writing(follower, seconds(27));
    check!(leader_of(0) != leader, IN_TIME, "m{leader} still leads with a store that hangs");
    HANGS_ON.set(None);
    expect_service(&BTreeSet::new());
}

/// A bit flips in the snapshots of an idle leader, so it has to make a new one for a learner.
pub(crate) fn corrupt_snapshot() {
    // Right after the bootstrap, the leader still offers the initial snapshot.
    keep_writing(1, seconds(7));
    let leader = leader_of(0);
    // The learner gets this very snapshot, and the leader has no other reason to replace it.
    program::ask(leader, 0, |client| client.take_snapshot());
    let list_files = || disk::with(leader, |disk| disk.volume.files(&group_dir(0)));
    let mut files = list_files();
    files.retain(|(path, _)| path.extension() == Some("state".as_ref()));
    // The audits expect intact disks, so they have to wait until the leader has repaired its own.
    disk::with(leader, |disk| disk.traps.clear());
    saving::on_damage(0, leader);
    for (_, file) in &files {
        disk::with(leader, |disk| {
            let bytes = disk.volume.bytes(*file);
            let middle = bytes.len() / 2;
            disk.volume.write(*file, middle, &[bytes[middle] ^ 1]);
            disk.volume.finish_sync(*file, u64::MAX);
        });
    }
    add_spare(0);
    time_of(SPARE, 0, |client| client.read_one());
    // The learner has told the leader, which has to replace the file that its next start needs.
    scheduler::sleep(seconds(1));
    let is_kept = list_files().iter().any(|file| files.contains(file));
    check!(!is_kept, IN_TIME, "the leader keeps its corrupt snapshot");
}

/// Some of machine 2's packets only reach machine 1 after machine 1 has lost the leadership and won
/// it back.
pub(crate) fn late_requests() {
    for _ in 0..8 {
        make_leader_of_all(1);
        let end = now() + seconds(8);
        network::with(|wires| wires.link(2, 1).stalls_until = end);
        program::call(2, 0, "client", |client| _ = client.write_one());
        program::ask(2, 0, |client| client.change(&Change::Transfer(3)));
        make_leader_of_all(1);
        scheduler::sleep_until(end + seconds(1));
        check!(leader_of(0) == 1, IN_TIME, "a transfer was made twice");
    }
    // With the same leader, a command that was sent again is followed by its original.
    for _ in 0..4 {
        let end = now() + seconds(8);
        network::with(|wires| wires.link(2, 1).stalls_until = end);
        while now() < end + seconds(1) {
            program::call(2, 0, "client", |client| _ = client.write_one());
            scheduler::sleep(millis(300));
        }
    }
}

/// Each fsync takes longer than the timer of an early election, and yet most take only one term.
pub(crate) fn failovers() {
    const ROUNDS: usize = 9;
    set_fsyncs(millis(30));
    let mut quick = 0;
    for _ in 0..ROUNDS {
        let follower = any_follower();
        wait_until_a_voter_can_be_spared(follower);
        let term = term_of(0);
        inject(Fault::Kill, leader_of(0), now() + seconds(2));
        let time = time_of_write(follower);
        trace!("the failover has taken {time:?}, and {} terms", term_of(0) - term);
        quick += usize::from(term_of(0) == term + 1);
        scheduler::sleep(seconds(2));
    }
    check!(2 * quick > ROUNDS, IN_TIME, "only {quick} failovers have taken a single term");
}

/// With `Config::for_many_groups`, an election timeout takes 5 to 10 s, and we never wait for one.
pub(crate) fn rare_heartbeats() {
    for restarts_third in [false, true] {
        for (leader, follower, third) in [(1, 2, 3), (2, 3, 1), (3, 1, 2)] {
            make_leader_of_all(leader);
            wait_until_a_voter_can_be_spared(follower);
            if restarts_third {
                // It comes back knowing no leader, so it cannot share the follower's suspicion.
                // It also misses a write, so only the follower can win that group's election.
                inject(Fault::Kill, third, now() + seconds(2));
                time_of_write(leader);
            }
            inject(Fault::Pause, leader, now() + seconds(10));
            while scheduler::processes_on(third).is_empty() {
                scheduler::sleep(millis(10));
            }
            let began = now();
            for group in 0..scenario().groups {
                time_of(follower, group, |client| client.read_one());
            }
            check!(now() - began < seconds(2), IN_TIME, "the elections took {:?}", now() - began);
            scheduler::sleep(seconds(12));
        }
    }
    failovers();
}

/// Machine 3 has the highest priority. It leads unless it is down, or the operator wants another.
pub(crate) fn priority() {
    let expect_leader = |machine: MachineID| {
        scheduler::sleep(seconds(15));
        let term = term_of(0);
        scheduler::sleep(seconds(25));
        let is_settled = leader_of(0) == machine && term_of(0) == term;
        check!(is_settled, IN_TIME, "m{} leads rather than m{machine}", leader_of(0));
    };
    expect_leader(3);
    make_leader_of_all(1);
    expect_leader(1);
    inject(Fault::Kill, 1, now());
    expect_leader(3);
}

/// A new replica is 150 ms away, behind a link of 100 kB/s. Its snapshot takes longer than the log
/// lasts, and it needs no second one.
pub(crate) fn distant_replica() {
    throttle_links_to_spare(Duration::from_micros(10), millis(150));
    let term = term_of(0);
    add_spare(0);
    scheduler::sleep(seconds(30));
    let time = time_of(SPARE, 0, |client| client.read_one());
    check!(time < seconds(2), IN_TIME, "a read at the distant replica takes {time:?}");
    let installed = logs::with(0, |logs| logs.installs.get(&SPARE).copied());
    check!(installed == Some(1), IN_TIME, "it has installed {installed:?} snapshots");
    check!(term_of(0) == term, IN_TIME, "it has caused an election");
}

/// The leader's links carry 500 kB/s, so its heartbeats wait behind an entry for up to 4 s.
pub(crate) fn large_writes() {
    make_leader_of_all(1);
    let term = term_of(0);
    let throttle_until = |end| {
        for follower in [2, 3] {
            network::with(|wires| {
                let link = wires.link(1, follower);
                link.time_per_byte = Duration::from_micros(2);
                link.slow_until = end;
            });
        }
    };
    throttle_until(NEVER);
    // The sizes are random, and we need a write that outlasts any election timeout.
    while time_of_write(1) < seconds(2) {}
    check!(term_of(0) == term, IN_TIME, "a large write has caused an election");
    throttle_until(now());
}

/// A command kills every process that applies it. The group is recovered up to just before it.
pub(crate) fn fatal_command() {
    let acknowledged = history::with(0, |history| history.applied);
    let fatal = history::with(0, |history| history.next_command());
    FATAL_FROM.set(Some(fatal));
    expect("a healthy quorum can be repaired", || {
        program::call(dice::within(1..=3), 0, "client", |client| _ = client.write_one());
        let applied = history::with(0, |history| history.applied);
        let Some(state) = audit::recover_from_all(Recovery::from_quorum().before_fatal_command())
        else {
            return vec!["the replicas name no fatal command".into()];
        };
        check!(state.count == applied && applied >= acknowledged, DURABLE, "we recover {state:?}");
        Vec::new()
    });
}

/// Forty groups share disks that do 25 fsyncs a second, and all lose their leader at once.
pub(crate) fn election_storm() {
    make_leader_of_all(1);
    set_fsyncs(millis(40));
    let began = now();
    inject(Fault::Kill, 1, NEVER);
    for group in 0..scenario().groups {
        time_of(3, group, |client| client.read_one());
    }
    check!(now() - began < seconds(25), IN_TIME, "the elections took {:?}", now() - began);
    set_fsyncs(millis(1));
}

/// Sixteen groups send their snapshots through one link of 20 Mbit/s, while another is busy.
pub(crate) fn snapshot_storm() {
    make_leader_of_all(1);
    add_spare(0);
    time_of(SPARE, 0, |client| client.read_one());
    throttle_links_to_spare(Duration::from_nanos(400), Duration::ZERO);
    (1..scenario().groups).for_each(add_spare);
    let end = now() + seconds(10);
    scheduler::spawn("client", move || {
        while now() < end {
            program::call(1, 0, "client", |client| _ = client.write_one());
            scheduler::sleep(millis(20));
        }
    });
    while now() < end {
        let time = time_of(SPARE, 0, |client| client.read_one());
        check!(time < seconds(1), IN_TIME, "a read has waited {time:?} for other groups");
        scheduler::sleep(millis(200));
    }
    expect_service(&BTreeSet::new());
}

/// Each host is restarted as soon as the one before it says that this is safe. Writes go on all the
/// while, and afterwards the hosts share the leadership again.
pub(crate) fn rolling_restart() {
    for machine in 1..=3 {
        let other = machine % 3 + 1;
        inject(Fault::Shutdown, machine, now() + seconds(2));
        scheduler::sleep(millis(200));
        let time = time_of_write(other);
        check!(time < seconds(3), IN_TIME, "a write has waited {time:?} for a restart");
        let can_spare = program::ask(other, 0, |client| client.health().can_spare_a_voter);
        check!(can_spare == Some(false), IN_TIME, "m{other} could spare a second voter");
        wait_until_a_voter_can_be_spared(machine);
    }
    scheduler::sleep(seconds(50));
    let groups = scenario().groups;
    let terms = || (0..groups).map(term_of).sum::<Term>();
    let earlier_terms = terms();
    scheduler::sleep(seconds(10));
    check!(terms() == earlier_terms, IN_TIME, "the leaders keep moving");
    for machine in 1..=3 {
        let led = (0..groups).filter(|group| leader_of(*group) == machine).count();
        check!(100 * led <= 40 * groups, IN_TIME, "m{machine} leads {led} of {groups} groups");
    }
}

/// The writes don't wait for each other, and go on for long enough to meet a consistency check.
pub(crate) fn slow_commits() {
    const WRITES: usize = 2400;
    COMMIT_TIME.set(millis(100));
    let times = Rc::new(RefCell::new(Vec::new()));
    for _ in 0..WRITES {
        let times = times.clone();
        program::call(dice::within(1..=3), 0, "client", move |client| {
            let began = now();
            if client.write_one() {
                times.borrow_mut().push(now() - began);
            }
        });
        scheduler::sleep(seconds(1) / 400);
    }
    scheduler::sleep(seconds(1));
    let mut times = times.take();
    check!(times.len() == WRITES, IN_TIME, "only {} of {WRITES} writes succeed", times.len());
    times.sort();
    let p99 = times[WRITES * 99 / 100];
    trace!("99 % of the writes take at most {p99:?}");
    check!(p99 < 5 * COMMIT_TIME.take(), IN_TIME, "1 % of the writes take {p99:?} or more");
}

/// The store is never idle, because the next writes arrive during each commit.
pub(crate) fn awaited_reads() {
    const READS: usize = 400;
    COMMIT_TIME.set(millis(100));
    let end = now() + seconds(15);
    scheduler::spawn("writers", move || {
        for _ in 0..490 {
            program::call(1, 0, "client", |client| _ = client.write_one());
            scheduler::sleep(millis(30));
        }
    });
    scheduler::sleep(seconds(1));
    let began = now();
    let successes = program::ask(1, 0, |client| client.await_reads(READS, millis(3)));
    let time = now() - began;
    check!(
        successes == Some(READS) && time < seconds(2),
        IN_TIME,
        "{successes:?} reads in {time:?}"
    );
    let successes = program::ask(1, 0, |client| client.await_reads(5, millis(300)));
    check!(successes == Some(5), IN_TIME, "{successes:?} reads on a late executor have succeeded");
    COMMIT_TIME.take();
    scheduler::sleep_until(end);

    // The writer gets its turn too, even if one of two slow readers has the store at all times.
    for _ in 0..2 {
        program::call(1, 0, "slow reader", |client| {
            (0..20).for_each(|_| client.read_locally_for(millis(300)));
        });
        scheduler::sleep(millis(150));
    }
    let time = time_of_write(1);
    check!(time < seconds(3), IN_TIME, "a write takes {time:?} beside two slow readers");
    scheduler::sleep(seconds(8));
}

/// The leader has heartbeats to send while readers queue up.
pub(crate) fn many_readers() {
    const READS: usize = 1500;
    let leader = leader_of(0);
    let term = term_of(0);
    let end = now() + seconds(5);
    program::call(leader, 0, "client", move |client| while now() < end && client.write_one() {});
    let successes = program::ask(leader, 0, |client| client.await_reads(READS, millis(3)));
    check!(successes == Some(READS), IN_TIME, "{successes:?} reads have succeeded");
    scheduler::sleep_until(end);
    time_of_write(leader);
    check!(term_of(0) == term, IN_TIME, "the readers have cost the leader of term {term}");
}

pub(crate) fn steady_load() {
    // Snapshots wait for the round that follows a start.
    scheduler::sleep(seconds(3));

    let mut taken = BTreeSet::new();
    for _ in 0..200 {
        time_of_write(1);
        logs::with(0, |logs| taken.extend((1..=3).map(|it| (it, logs.persisted[&it].snapshot))));
    }
    let indexes = BTreeSet::from_iter(taken.iter().map(|(_, index)| index));
    check!(5 * indexes.len() > 2 * taken.len(), IN_TIME, "the snapshots coincide: {taken:?}");
}

pub(crate) fn failed_commits() {
    COMMIT_FAILS_ON.set(Some(dice::within(1..=3)));
    while COMMIT_FAILS_ON.get().is_some() {
        for _ in 0..6 {
            program::call(1, 0, "client", |client| _ = client.write_one());
        }
        scheduler::sleep(millis(200));
    }
    expect_service(&BTreeSet::new());
}
