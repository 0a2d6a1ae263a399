//! An operator who creates the groups with calls to machine 1. The first calls may come while an
//! initial member is still off, and the program may be stopped or killed in the middle of one.

use crate::checks::history::DEFINITE;
use crate::checks::replicas;
use crate::faults::nemesis::inject;
use crate::os;
use crate::os::dice::{self, chance};
use crate::os::scheduler::{self, check, count, now, trace};
use crate::scenario::{Fault, GroupID, is_stormy, scenario};
use crate::workload::ledger::{Ledger, New};
use crate::workload::program;
use little_raft_cluster::{Error, backup};
use little_raft_testkit::engine::faults::trap;

pub(crate) fn begin() {
    let scenario = scenario();
    if scenario.initial_members > 1 && chance(0.7) {
        let after_first_call = scenario.config.call_timeout + 2 * scenario.election_timeout();
        os::machines::with(2, |machine| {
            machine.off_until = after_first_call.min(scenario.faults_end / 2)
        });
    }
    for group in 0..scenario.groups {
        scheduler::spawn("operator", move || keep_calling(group));
    }
}

fn keep_calling(group: GroupID) {
    let scenario = scenario();
    let exists = || scenario.machines().any(|machine| replicas::dir(group, machine).is_initialized);
    let mut may_exist = false;
    while !exists() {
        let result = call(group);
        trace!("bootstrap of g{group}: {result:?}");
        let mut pause = scenario.config.heartbeat_interval;
        match result {
            Some(Ok(())) => return count("bootstraps by a call"),
            Some(Err(error)) if error.is_definite() => {
                count("failed bootstraps");
                // A plan that still stands gets the time to be accepted.
                pause = 3 * scenario.election_timeout();
            }
            Some(Err(_)) => may_exist = true,
            None => {}
        }
        scheduler::sleep(pause);
        check!(may_exist || !exists(), DEFINITE, "g{group} exists, but every bootstrap has failed");
    }
}

/// Returns `None` if it did not get as far as making the call.
fn call(group: GroupID) -> Option<Result<(), Error>> {
    program::ask(1, group, move |client| {
        // A restored group never yields to an earlier one, which `stories` expect of a lone member.
        let file =
            (scenario().initial_members > 1 && chance(0.6)).then(|| format!("/initial-{group}"));
        if let Some(file) = &file {
            backup::write(file, &New::with(Ledger::initial(group))).ok()?;
        }
        if is_stormy() && chance(0.4) {
            trap(1, None, dice::within(0..60), interrupt);
        }
        let result = client.bootstrap(file.as_deref());
        Some(if scheduler::is_alive() { result } else { Err(Error::OutcomeUnknown) })
    })?
}

fn interrupt() {
    if chance(0.5) {
        program::shut_down(1);
    } else {
        inject(Fault::Kill, 1, now());
    }
}
