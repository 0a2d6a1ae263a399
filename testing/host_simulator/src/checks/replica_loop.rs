//! Looks at each core when it has loaded its log, and around each iteration.

use crate::checks::logs::{self, Persisted, Raft};
use crate::checks::traffic::{self, Event};
use crate::checks::{replicas, rules, saving};
use crate::faults::moments::{self, Moment};
use crate::os::scheduler::{Time, count, is_alive, machine, now, trace};
use crate::scenario::{GroupID, STRANGER, scenario};
use crate::workload::ledger;
use little_raft::Role;
use little_raft_system::simulator::{Action, LoadedReplica, Observation};
use little_raft_testkit::engine::replica_loop::raft_of;
use little_raft_testkit::engine::settings::Observer;
use std::io;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicBool;

pub(crate) const HELD_APPENDS: &str = "appends that were held back";

pub(crate) struct Checks;

impl Observer for Checks {
    fn on_loaded(&self, raft: &Raft) -> ControlFlow<()> {
        on_loaded(raft, group_of(raft))
    }

    fn iterate(&self, replica: &mut dyn LoadedReplica, alarm: &AtomicBool) -> io::Result<Time> {
        let group = group_of(raft_of(replica));
        iterate(replica, group, alarm)
    }

    fn observe(&self, observation: Observation<'_>) {
        if let Observation::Acting(Action::HoldsBack) = observation {
            count(HELD_APPENDS);
        }
        rules::observe(observation);
        if rules::is_part_of_history() {
            observe_saving(observation);
        }
        traffic::on_traffic(observation);
    }
}

/// Passes an observation on to the run of the replica that it is about.
fn observe_saving(observation: Observation<'_>) {
    let group = match observation {
        Observation::Acting(Action::StoresSnapshot { .. }) => {
            ledger::last_serialized().map(|content| content.group)
        }
        Observation::Applied { store, .. } => rules::group_of_store(store),
        _ => rules::group_of_thread(),
    };
    if let Some(group) = group {
        saving::observe(group, observation);
    }
}

fn group_of(raft: &Raft) -> GroupID {
    let number = raft.name.rsplit('g').next().and_then(|number| number.parse().ok());
    number.expect("a replica is named after its group")
}

fn on_loaded(raft: &Raft, group: GroupID) -> ControlFlow<()> {
    trace!("has loaded {}", Persisted::of(raft));
    // An audit only wants to know what its copy loads.
    if machine() > STRANGER {
        logs::with(group, |logs| logs.check_loaded(raft));
        return ControlFlow::Break(());
    }
    if is_ours() && is_alive() {
        rules::with(group, |evidence| evidence.on_loaded(raft));
        saving::with(group, machine(), |saving| saving.on_loaded(raft));
        logs::with(group, |logs| logs.check_loaded(raft));
        replicas::with(group, |replicas| {
            let former_ids = replicas.dir(machine()).former_ids.clone();
            replicas.register(raft.id, former_ids);
            replicas.on_running(group, raft.id);
            replicas.dir(machine()).is_initialized = true;
            replicas.dir(machine()).is_idle_copy = false;
        });
        traffic::on_core(raft, Some(Event::Loaded));
    }
    ControlFlow::Continue(())
}

/// The replicas of other machines are no part of the history. Their entries must never show up in
/// it, which the usual checks make sure of.
fn is_ours() -> bool {
    scenario().machines().contains(&machine())
}

fn iterate(
    replica: &mut dyn LoadedReplica, group: GroupID, alarm: &AtomicBool,
) -> io::Result<Time> {
    let began_at = now();
    let Raft { commit: earlier_commit, leader: earlier_leader, .. } = *raft_of(replica);
    traffic::on_core(raft_of(replica), None);
    let result = iterate_or_panic(replica, alarm);
    let is_stopping = replica.should_halt();
    let raft = raft_of(replica);
    if !is_ours() {
        return result;
    }
    logs::with(group, |logs| logs.observe(raft, earlier_commit, began_at));
    rules::with(group, |evidence| evidence.check_iteration(raft, earlier_commit));
    if result.is_ok() && is_alive() {
        traffic::on_core(raft, Some(Event::Iterated));
        saving::with(group, machine(), |saving| saving.check_iteration(group, raft, is_stopping));
        if matches!(raft.role, Role::Leader { transferee: Some(_), .. }) {
            moments::report(Moment::HandoverRuns, group);
        }
        let persisted = rules::with(group, |evidence| evidence.check_written(raft));
        let before = logs::with(group, |logs| logs.persisted.insert(machine(), persisted));
        if before != Some(persisted) || raft.leader != earlier_leader {
            trace!("{persisted}, commit {}, leader {:?}", raft.commit, raft.leader);
        }
    }
    result
}

/// We turn a panic into an error right here, because a thread must not block while it unwinds.
fn iterate_or_panic(replica: &mut dyn LoadedReplica, alarm: &AtomicBool) -> io::Result<Time> {
    let result = catch_unwind(AssertUnwindSafe(|| replica.iterate(alarm)));
    result.unwrap_or_else(|_| Err(io::Error::other("the iteration has panicked")))
}
