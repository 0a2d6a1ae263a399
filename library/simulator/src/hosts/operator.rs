//! Somebody who changes the members and the leader, at any replica and without waiting for the
//! previous change. The clients of a replica keep calling it while it comes and goes.

use super::members::Change;
use super::os::dice::{self, chance};
use super::os::scheduler;
use super::program;
use super::scenario::{is_stormy, scenario};

pub(super) fn run() {
    let scenario = scenario();
    let any_machine = || dice::within(scenario.machines());
    let some_machines = |share| scenario.machines().filter(|_| chance(share)).collect();
    while is_stormy() {
        let change = match dice::within(0..10) {
            0..4 => Change::Add(any_machine()),
            4..6 => Change::Remove(any_machine()),
            6 => Change::Set { voters: some_machines(0.7), learners: some_machines(0.5) },
            _ => Change::Transfer(any_machine()),
        };
        let group = dice::within(0..scenario.groups);
        program::call(any_machine(), group, "operator", move |client| client.change(&change));
        scheduler::sleep(dice::up_to(6 * scenario.election_timeout()));
    }
}
