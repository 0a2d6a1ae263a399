//! Somebody who changes the members and the leader, at any replica and without waiting for the
//! previous change. The clients of a replica keep calling it while it comes and goes.

use crate::checks::members::Change;
use crate::os::dice;
use crate::os::scheduler::{self, MachineID};
use crate::scenario::{GroupID, STRANGER, is_stormy, scenario};
use crate::workload::program;

pub(crate) fn run() {
    let scenario = scenario();
    while is_stormy() {
        ask(dice::within(scenario.machines()), dice::within(0..scenario.groups));
        scheduler::sleep(dice::up_to(6 * scenario.election_timeout()));
    }
}

/// Asks a replica for a random change.
pub(crate) fn ask(machine: MachineID, group: GroupID) {
    let member = dice::within(scenario().machines());
    let some_machines = |share| dice::sample(scenario().machines(), share).into_iter().collect();
    let change = match dice::within(0..12) {
        0..4 => Change::Add(member),
        4..6 => Change::Remove(member),
        6 => Change::Set { voters: some_machines(0.7), learners: some_machines(0.5) },
        7 => Change::AddLearner(member),
        // Until it has bootstrapped its own group, it is an empty replica, which anybody may add.
        8 if scheduler::counted("strangers") > 0 => Change::Add(STRANGER),
        9 => Change::Demote(member),
        _ => Change::Transfer(member),
    };
    program::call(machine, group, "operator", move |client| client.change(&change));
}
