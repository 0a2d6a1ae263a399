//! The faults of processes, disks and the network. Each knows from the start when it will end.

use crate::checks::history::MISTAKES;
use crate::checks::{audit, logs};
use crate::faults::moments::Moment;
use crate::faults::{damage, mistakes, operator};
use crate::os;
use crate::os::dice::{self, chance, one_of};
use crate::os::disk::{self, Call};
use crate::os::network::{self, SlowLookups};
use crate::os::scheduler::{self, MachineID, Time, check, count, now, trace};
use crate::scenario::{Fault, GroupID, STRANGER, is_stormy, scenario};
use crate::workload::ledger::APPLY_PANICS_ON;
use crate::workload::program::{self, CLUSTER};
use little_raft_testkit::engine::faults::{self, each_link, extend, trap, trap_anywhere};
use std::cell::Cell;
use std::io::ErrorKind;
use std::time::Duration;

thread_local! {
    /// Whenever this machine hands over, the answers of machine 1 take longer than it can wait.
    pub(crate) static CONGESTED_IN_HANDOVERS: Cell<Option<MachineID>> = const { Cell::new(None) };
}

pub(crate) fn run() {
    let scenario = scenario();
    let is_bootstrapped = |group| logs::with(group, |logs| logs.membership()).is_some();
    while scenario.has_calm_start && is_stormy() && !(0..scenario.groups).all(is_bootstrapped) {
        scheduler::sleep(scenario.config.heartbeat_interval);
    }
    // A machine has only one first start, which a random fault would seldom hit.
    for machine in scenario.machines() {
        if scenario.faults.contains(&Fault::CrashLoop) && chance(0.5) {
            trap(machine, None, dice::within(0..120), move || crash_repeatedly(machine));
        } else if scenario.faults.contains(&Fault::Kill) && chance(0.5) {
            kill_after_rename(machine, dice::within(0..8));
        }
    }
    let mut victim = await_victim();
    while let Some(fault) = dice::any(scenario.faults.iter().copied()) {
        if !is_stormy() {
            return;
        }
        let length = scenario.election_timeout() * one_of([8, 8, 64]);
        let until = scenario.faults_end.min(now() + dice::up_to(length));
        if matches!(fault, Fault::Kill | Fault::PowerCut | Fault::DiskError) && chance(0.7) {
            trap_anywhere(victim, move || inject(fault, victim, until));
        } else {
            inject(fault, victim, until);
        }
        if chance(0.2) {
            let end = now() + dice::up_to(8 * scenario.election_timeout());
            surge(victim, dice::within(0..scenario.groups), end);
        }
        // Many bugs need a second fault at the same machine, before the first is over.
        if chance(0.25) {
            scheduler::sleep(dice::up_to(2 * scenario.election_timeout()));
        } else {
            victim = await_victim();
        }
    }
}

/// Waits for a while, or until something interesting happens, and returns whom to hit.
fn await_victim() -> MachineID {
    let group = dice::within(0..scenario().groups);
    logs::with(group, |logs| {
        logs.onlooker = chance(0.3).then(scheduler::thread);
        logs.scene = None;
    });
    scheduler::park(now() + dice::up_to(scenario().fault_interval));
    scheduler::sleep(dice::up_to(scenario().config.heartbeat_interval));
    let favourite = logs::with(group, |logs| logs.scene.or(logs.latest_leader()));
    dice::maybe(favourite, 0.5).unwrap_or_else(|| dice::within(scenario().machines()))
}

/// Begins a fault. Those that take any time end at `until`.
pub(crate) fn inject(fault: Fault, victim: MachineID, until: Time) {
    trace!("FAULT: {fault:?} at m{victim} until {until:.3?}");
    let scenario = scenario();
    let processes = scheduler::processes_on(victim);
    let group = dice::within(0..scenario.groups);
    match fault {
        Fault::Kill => faults::kill(victim, until),
        Fault::PowerCut => faults::cut_power(victim, until),
        Fault::Blackout => scenario.machines().for_each(os::cut_power),
        Fault::CrashLoop => trap_anywhere(victim, move || crash_repeatedly(victim)),
        Fault::Shutdown => {
            faults::keep_off(victim, until);
            program::shut_down(victim);
        }
        Fault::GroupStops => program::call(victim, group, "nemesis", |client| client.stop()),
        Fault::OtherRelease => {
            program::with(victim, |machine| machine.has_new_release = !machine.has_new_release);
            program::shut_down(victim);
        }
        Fault::Pause => faults::pause(victim, until),
        Fault::OutOfThreads => {
            for process in processes {
                scheduler::with_process(process, |it| extend(&mut it.out_of_threads_until, until));
            }
        }
        Fault::OutOfDescriptors => {
            for process in processes {
                scheduler::with_process(process, |it| extend(&mut it.out_of_files_until, until));
            }
            program::call(victim, group, "nemesis", |client| client.stop());
        }
        Fault::ApplyPanics => APPLY_PANICS_ON.set(Some(victim)),
        Fault::SecondProcess => {
            program::call(victim, group, "nemesis", move |_| open_again(victim))
        }
        Fault::SlowDisk => faults::slow_down_disk(victim, until),
        Fault::HungDisk => faults::hang_disk(victim, until),
        Fault::FullDisk => faults::fill_disk(victim, until),
        Fault::LowSpace => disk::with(victim, |disk| extend(&mut disk.low_until, until)),
        Fault::SmallDisk => disk::with(victim, |disk| {
            disk.capacity =
                disk.used_bytes() + dice::within(0..=one_of([1 << 10, 16 << 10, 256 << 10]));
            extend(&mut disk.small_until, until);
        }),
        Fault::SlowLookups => network::with(|wires| {
            let time = dice::up_to(until.saturating_sub(now()));
            wires.slow_lookups.insert(victim, SlowLookups { time, until });
            wires.reset_some(victim);
        }),
        Fault::DiskError => disk::with(victim, |disk| disk.fails_next = true),
        Fault::FlakyFsyncs => fail_fsyncs(victim, until),
        Fault::MountOver => mount_over(victim),
        Fault::Isolation => faults::isolate(victim, until),
        Fault::Partition => {
            // A machine on neither side can still reach both.
            let sides = Vec::from_iter(scenario.machines().map(|_| one_of([-1, -1, 0, 1, 1])));
            faults::cut_links(|from, to| sides[from - 1] * sides[to - 1] < 0, until);
        }
        Fault::Deaf => faults::cut_incoming(victim, until),
        Fault::Mute => faults::cut_outgoing(victim, until),
        Fault::SlowLinks => each_link(
            |from, to| from == victim || to == victim,
            |link| {
                link.time_per_byte = dice::up_to(Duration::from_millis(1));
                extend(&mut link.slow_until, until);
            },
        ),
        Fault::Lag => faults::delay_packets(victim, until),
        Fault::Corruption => {
            each_link(|from, _| from == victim, |link| extend(&mut link.corrupts_until, until));
        }
        Fault::StalledReceivers => {
            each_link(|_, to| to == victim, |link| extend(&mut link.stalls_until, until));
        }
        Fault::Resets => network::with(|wires| wires.reset_some(victim)),
        Fault::BlackHole => network::with(|wires| wires.swallow_one(victim)),
        Fault::StaleName => network::with(|wires| {
            let other = one_of([STRANGER, dice::within(scenario.machines())]);
            wires.stale_names.insert(victim, (other, until));
            wires.reset_some(victim);
        }),
        Fault::StrandedLeader => strand_leader(group),
        Fault::RestartInTheDark => restart_in_the_dark(victim, group),
        Fault::Wipe => mistakes::wipe(victim),
        Fault::LostDir => mistakes::lose_dir(victim, group),
        Fault::CopiedDisk => mistakes::copy(victim),
        Fault::MistypedAddress => mistakes::mistype_address(victim, until),
        Fault::Clones => mistakes::start_clones(until),
        Fault::WrongState => damage::make_state_differ(victim, until),
        Fault::DamagedFile => damage::damage_any_file(victim),
    }
}

/// Keeps new callers coming. The usual clients soon all wait for a replica that is in trouble.
fn surge(machine: MachineID, group: GroupID, until: Time) {
    let calls = dice::within(1..60);
    let interval = until.saturating_sub(now()) / calls;
    scheduler::spawn("surge", move || {
        for _ in (0..calls).take_while(|_| is_stormy()) {
            if scenario().operators > 0 && chance(0.1) {
                operator::ask(machine, group);
            } else {
                program::call(machine, group, "client", |client| client.write_or_read());
            }
            scheduler::sleep(interval);
        }
    });
}

/// Cuts a busy leader off until it has been replaced. It returns with many entries that have to go.
fn strand_leader(group: GroupID) {
    let Some(leader) = logs::with(group, |logs| logs.latest_leader()) else { return };
    let until = scenario().faults_end.min(now() + dice::around(5 * scenario().election_timeout()));
    inject(Fault::Isolation, leader, until);
    surge(leader, group, until);
    scheduler::spawn("nemesis", move || {
        scheduler::sleep_until(until);
        disk::with(leader, |disk| disk.renames.clear());
        for skip in 1..4 {
            trap(leader, Some(Call::RareRename), skip, move || audit::begin(leader));
        }
    });
}

/// While nothing reaches a busy replica, restarts either it or its leader. So its successor gets
/// the answers to its calls, or it has to find out in a later term what has become of them.
fn restart_in_the_dark(machine: MachineID, group: GroupID) {
    let timeout = scenario().election_timeout();
    let until = scenario().faults_end.min(now() + dice::around(3 * timeout));
    inject(Fault::Deaf, machine, until);
    surge(machine, group, until);
    scheduler::spawn("nemesis", move || {
        scheduler::sleep(dice::around(timeout / 2));
        let leader = dice::maybe(logs::with(group, |logs| logs.latest_leader()), 0.5);
        program::call(leader.unwrap_or(machine), group, "nemesis", |client| client.stop());
    });
}

/// A rename is how the library commits to a new file, so the moments after one deserve more audits.
fn audit_rare_renames(machine: MachineID) {
    trap(machine, Some(Call::RareRename), dice::within(1..6), move || {
        if chance(0.3) {
            audit::begin(machine);
        }
        audit_rare_renames(machine);
    });
}

/// While a leader's snapshot replaces a log, the disk has files of both.
fn audit_next_write(machine: MachineID, group: GroupID) {
    trap(machine, Some(Call::Write), one_of([0, 0, 1, 2]), move || {
        audit::begin_for(machine, group)
    });
}

/// Starts an audit every so often.
pub(crate) fn run_audits() {
    scenario().machines().for_each(audit_rare_renames);
    while is_stormy() {
        let machine = dice::within(scenario().machines());
        trap_anywhere(machine, move || audit::begin(machine));
        if chance(0.3) {
            audit::begin_recovery();
        }
        // The first moments, in which the directories are created, get more than their share.
        scheduler::sleep(dice::up_to(scenario().faults_end / 3).min(now()));
    }
}

/// Makes one kind of fsync unreliable. Only a power cut shows what an ignored error has cost.
fn fail_fsyncs(machine: MachineID, until: Time) {
    disk::with(machine, |disk| {
        // Most fsyncs are those of the log, so we also aim at new files and at a directory.
        disk.flaky_suffix = one_of(["", ".new", ".new", "g0"]);
        extend(&mut disk.flaky_until, until);
    });
    scheduler::spawn("auditor", move || {
        scheduler::sleep_until(until);
        audit::begin(machine);
    });
}

/// Kills a process between a rename and its fsync, after `skip` other renames.
fn kill_after_rename(machine: MachineID, skip: usize) {
    trap(machine, Some(Call::RareRename), 1, move || match skip {
        0 => inject(Fault::Kill, machine, now()),
        _ => kill_after_rename(machine, skip - 1),
    });
}

/// Crashes a machine now, and probably again while it recovers.
fn crash_repeatedly(machine: MachineID) {
    inject(
        one_of([Fault::Kill, Fault::PowerCut, Fault::PowerCut, Fault::DiskError]),
        machine,
        now(),
    );
    let again = move || {
        count("faults during recovery");
        if chance(0.6) { crash_repeatedly(machine) } else { audit::begin(machine) }
    };
    // A replica begins its repairs by cutting its log to size, so that is a good moment to wait
    // for.
    let after = one_of([None, Some(Call::Resize)]);
    trap(machine, after, dice::within(0..20), again);
}

/// Moves a running machine to a copy of its disk. Whatever it still writes to its open files is
/// lost.
fn mount_over(machine: MachineID) {
    // A copy that is taken in the middle of a write is an old copy, and perhaps no peer could tell.
    if disk::with(machine, |disk| disk.waiting == 0) {
        count("disks that were mounted over");
        disk::with(machine, |disk| disk.volume.mount_copy());
        for process in scheduler::processes_on(machine) {
            scheduler::with_process(process, |process| {
                process.errors += 1;
                process.has_lost_its_disk = true;
            });
        }
    }
}

/// Opens a directory that is in use.
fn open_again(machine: MachineID) {
    // The port is taken too, but a host must not even get that far.
    let error = program::open_host(CLUSTER, &network::name_of(machine)).err();
    let has_got_far = error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse);
    let is_shutting_down = program::with(machine, |machine| machine.is_shutting_down);
    // If the disk was mounted over, the lock has stayed with the original.
    let is_troubled = scheduler::errors() > 0;
    check!(
        !has_got_far || is_shutting_down || is_troubled,
        MISTAKES,
        "a directory was opened twice"
    );
}

pub(crate) fn on_moment(moment: Moment, group: GroupID) {
    let machine = scheduler::machine();
    match moment {
        Moment::StoreFails => {
            program::call(machine, group, "client", |client| client.read_locally())
        }
        Moment::StoreJoins | Moment::StoreSplitsEntry => audit::begin_for(machine, group),
        Moment::SnapshotReplacesLog => audit_next_write(machine, group),
        Moment::HandoverRuns if CONGESTED_IN_HANDOVERS.get() == Some(machine) => {
            count("congested handovers");
            each_link(
                |from, to| (from, to) == (1, machine),
                |link| {
                    link.lag = 3 * scenario().election_timeout();
                    link.lags_until = now() + link.lag;
                },
            );
        }
        Moment::StateIsHidden if is_stormy() && chance(0.3) => program::shut_down(machine),
        Moment::HandoverRuns | Moment::StateIsHidden => {}
    }
}
