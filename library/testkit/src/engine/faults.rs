//! The faults of processes, disks and links. Each knows from the start when it will end.

use super::os::dice::{self, chance, one_of};
use super::os::disk::{self, Call, Trap};
use super::os::network::{self, Link};
use super::os::scheduler::{self, MachineID, Time, count};
use super::os::{self, machines};
use super::settings::{all_machines, settings};

/// If the machine's program ends, it is not started again before `until`.
pub fn keep_off(victim: MachineID, until: Time) {
    machines::with(victim, |machine| extend(&mut machine.off_until, until));
}

pub fn kill(victim: MachineID, until: Time) {
    count("kills");
    keep_off(victim, until);
    scheduler::processes_on(victim).into_iter().for_each(os::kill);
}

pub fn cut_power(victim: MachineID, until: Time) {
    count("power cuts");
    keep_off(victim, until);
    os::cut_power(victim);
    isolate(victim, until);
}

pub fn pause(victim: MachineID, until: Time) {
    for process in scheduler::processes_on(victim) {
        scheduler::pause(process, until);
    }
}

pub fn slow_down_disk(victim: MachineID, until: Time) {
    disk::with(victim, |disk| {
        disk.slowdown = dice::up_to(2 * settings().election_timeout);
        extend(&mut disk.slow_until, until);
    });
}

pub fn hang_disk(victim: MachineID, until: Time) {
    disk::with(victim, |disk| extend(&mut disk.hung_until, until));
}

pub fn fill_disk(victim: MachineID, until: Time) {
    disk::with(victim, |disk| extend(&mut disk.full_until, until));
}

pub fn isolate(victim: MachineID, until: Time) {
    cut_links(|from, to| from == victim || to == victim, until);
}

pub fn cut_incoming(victim: MachineID, until: Time) {
    cut_links(|_, to| to == victim, until);
}

pub fn cut_outgoing(victim: MachineID, until: Time) {
    cut_links(|from, _| from == victim, until);
}

pub fn delay_packets(victim: MachineID, until: Time) {
    each_link(
        |from, to| from == victim || to == victim,
        |link| {
            link.lag = dice::up_to(4 * settings().election_timeout);
            extend(&mut link.lags_until, until);
        },
    );
}

pub fn cut_links(is_hit: impl Fn(MachineID, MachineID) -> bool, until: Time) {
    let is_lossy = chance(0.5);
    each_link(is_hit, |link| {
        extend(&mut link.cut_until, until);
        link.is_lossy = is_lossy;
    });
}

pub fn extend(end: &mut Time, until: Time) {
    *end = until.max(*end);
}

pub fn each_link(is_hit: impl Fn(MachineID, MachineID) -> bool, harm: impl Fn(&mut Link)) {
    for from in all_machines() {
        for to in all_machines().filter(|to| *to != from && is_hit(from, *to)) {
            network::with(|wires| harm(wires.link(from, to)));
        }
    }
}

pub fn trap(machine: MachineID, after: Option<Call>, skip: usize, action: impl FnOnce() + 'static) {
    disk::with(machine, |disk| disk.traps.push(Trap { after, skip, action: Box::new(action) }));
}

/// Runs `action` in the middle of a machine's work on its files.
pub fn trap_anywhere(machine: MachineID, action: impl FnOnce() + 'static) {
    use Call::*;
    let after = one_of([Write, Sync, Create, Rename, RareRename, Remove]);
    let skip = dice::within(0..one_of([1, 4, 16]));
    trap(machine, Some(after), skip, action);
}
