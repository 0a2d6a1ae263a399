//! The steps that situations are made of: calls that are timed, and changes to disks and links.

use crate::checks::liveness::expect;
use crate::checks::logs;
use crate::checks::members::Change;
use crate::os::scheduler::{self, MachineID, NEVER, check, now};
use crate::os::{dice, disk, network};
use crate::scenario::{GroupID, scenario};
use crate::workload::clients::AnyClient;
use crate::workload::program;
use little_raft::Term;
use std::time::Duration;

pub(crate) const IN_TIME: &str = "trouble costs what we promise";
/// The machine that is not an initial member, if there is one.
pub(crate) const SPARE: MachineID = 4;

pub(crate) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(crate) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(crate) fn leader_of(group: GroupID) -> MachineID {
    logs::with(group, |logs| logs.latest_leader()).expect("the group has served")
}

pub(crate) fn term_of(group: GroupID) -> Term {
    logs::with(group, |logs| logs.last_committed().term)
}

pub(crate) fn any_follower() -> MachineID {
    dice::any((1..=3).filter(|machine| *machine != leader_of(0))).expect("there are two")
}

pub(crate) fn set_fsyncs(time: Duration) {
    scenario().machines().for_each(|machine| disk::with(machine, |disk| disk.fsync = time));
}

/// How long a call takes, including any attempts that fail.
pub(crate) fn time_of(
    machine: MachineID, group: GroupID, call: fn(&dyn AnyClient) -> bool,
) -> Duration {
    let began = now();
    while program::ask(machine, group, call) != Some(true) {
        check!(now() - began < seconds(45), IN_TIME, "m{machine} of g{group} fails its calls");
        scheduler::sleep(millis(10));
    }
    now() - began
}

pub(crate) fn time_of_write(machine: MachineID) -> Duration {
    time_of(machine, 0, |client| client.write_one())
}

pub(crate) fn keep_writing(machine: MachineID, time: Duration) {
    let end = now() + time;
    while now() < end {
        time_of_write(machine);
        scheduler::sleep(dice::up_to(seconds(1)));
    }
}

pub(crate) fn make_leader_of_all(machine: MachineID) {
    for group in 0..scenario().groups {
        while leader_of(group) != machine {
            program::ask(machine, group, move |client| client.change(&Change::Transfer(machine)));
        }
    }
    scheduler::sleep(seconds(1));
}

pub(crate) fn wait_until_a_voter_can_be_spared(machine: MachineID) {
    expect("a healthy quorum serves", || {
        let can_spare = |group| program::ask(machine, group, |it| it.health().can_spare_a_voter);
        let unready = (0..scenario().groups).find(|group| can_spare(*group) != Some(true));
        Vec::from_iter(unready.map(|group| format!("g{group} is not ready at m{machine}")))
    });
}

pub(crate) fn throttle_links_to_spare(time_per_byte: Duration, lag: Duration) {
    for member in 1..=3 {
        for (from, to) in [(member, SPARE), (SPARE, member)] {
            network::with(|wires| {
                let link = wires.link(from, to);
                link.time_per_byte = time_per_byte;
                link.slow_until = NEVER;
                link.lag = lag;
                link.lags_until = NEVER;
            });
        }
    }
}

pub(crate) fn add_spare(group: GroupID) {
    program::call(1, group, "operator", |client| client.change(&Change::AddLearner(SPARE)));
}
