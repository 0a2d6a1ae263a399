//! The loop of `Replica::run` in virtual time: it sleeps, begins a time slice, and runs an
//! iteration.

use crate::ledger::{DOOMED, PlannedPanic};
use crate::logs::{self, Persisted, Raft};
use crate::os::dice;
use crate::os::scheduler::{self, MachineID, Time, count, is_alive, machine, now, trace};
use crate::replicas;
use crate::scenario::{GroupID, STRANGER, group_name, is_stormy, scenario};
use crate::traffic::{self, Event};
use little_raft_simulator::Random;
use little_raft_system::Limit;
use little_raft_system::simulator::LoadedReplica;
use rand::SeedableRng;
use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

thread_local! {
    /// The machine on which the next command is going to panic.
    pub(crate) static APPLY_PANICS_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
}

fn raft_of(replica: &mut dyn LoadedReplica) -> &mut Raft {
    replica.raft().downcast_mut().expect("only a Handle starts replicas here")
}

pub(crate) fn run(replica: &mut dyn LoadedReplica) -> io::Result<()> {
    let raft = raft_of(replica);
    let group = (0..scenario().groups).find(|group| raft.name.ends_with(&group_name(*group)));
    let group = group.expect("a replica is named after its group");
    // The core has drawn these two from the real generator.
    raft.random = Random::seed_from_u64(dice::number());
    raft.election_at = dice::within(Time::ZERO..=*raft.election_timeout.end());
    raft.max_batch = Limit::new("transitions in a message", raft.max_batch, 1).get();
    raft.max_inflight = Limit::new("entries in flight", raft.max_inflight, 2).get();
    trace!("has loaded {}", Persisted::of(raft));
    // An audit only wants to know what its copy loads.
    if machine() > STRANGER {
        logs::with(group, |logs| logs.check_loaded(raft));
        return Ok(());
    }
    if is_ours() && is_alive() {
        traffic::on_core(raft, Some(Event::Loaded));
        logs::with(group, |logs| logs.check_loaded(raft));
        replicas::with(group, |replicas| {
            let former_ids = replicas.dir(machine()).former_ids.clone();
            replicas.register(raft.id, former_ids);
            replicas.on_running(raft.id);
            replicas.dir(machine()).is_initialized = true;
            replicas.dir(machine()).is_idle_copy = false;
        });
    }

    let began = now();
    let mut alarm = Rc::new(AtomicBool::new(true));
    let mut slice_ends_at = Time::ZERO;
    let mut wake_at = Time::ZERO;
    while !replica.should_halt() {
        // Even a replica that never sleeps has to let time pass.
        if raft_of(replica).next_to_apply().is_some() || replica.is_notified() {
            scheduler::park(now());
        } else {
            scheduler::watch(began + wake_at, || replica.is_notified() || !is_alive());
        }
        if !is_alive() {
            break;
        }
        let raft = raft_of(replica);
        raft.now = raft.now.max(now() - began);
        if now() >= slice_ends_at && raft.applied < raft.log.last().index {
            slice_ends_at = now() + raft.heartbeat_timeout / 4;
            alarm = begin_slice(slice_ends_at);
        }
        wake_at = iterate(replica, group, &alarm)?;
    }
    Ok(())
}

/// The replicas of other machines are no part of the history. Their entries must never show up in
/// it, which the usual checks make sure of.
fn is_ours() -> bool {
    scenario().machines().contains(&machine())
}

fn begin_slice(end: Time) -> Rc<AtomicBool> {
    let alarm = Rc::new(AtomicBool::new(false));
    let flag = alarm.clone();
    scheduler::spawn("timer", move || {
        scheduler::sleep_until(end);
        flag.store(true, Relaxed);
    });
    alarm
}

fn iterate(
    replica: &mut dyn LoadedReplica, group: GroupID, alarm: &AtomicBool,
) -> io::Result<Time> {
    let began_at = now();
    let Raft { commit: earlier_commit, leader: earlier_leader, .. } = *raft_of(replica);
    traffic::on_core(raft_of(replica), None);
    let result = iterate_or_panic(replica, alarm);
    let raft = raft_of(replica);
    if !is_ours() {
        return result;
    }
    logs::with(group, |logs| logs.observe(raft, earlier_commit, began_at));
    if result.is_ok() && is_alive() {
        traffic::on_core(raft, Some(Event::Iterated));
        let persisted = Persisted::of(raft);
        let before = logs::with(group, |logs| logs.persisted.insert(machine(), persisted));
        if before != Some(persisted) || raft.leader != earlier_leader {
            trace!("{persisted}, commit {}, leader {:?}", raft.commit, raft.leader);
        }
    }
    result
}

/// We turn a panic into an error right here, because a thread must not block while it unwinds.
fn iterate_or_panic(replica: &mut dyn LoadedReplica, alarm: &AtomicBool) -> io::Result<Time> {
    if APPLY_PANICS_ON.get() == Some(machine()) && is_stormy() {
        DOOMED.set(Some(scheduler::thread()));
    }
    let result = catch_unwind(AssertUnwindSafe(|| replica.iterate(alarm)));
    DOOMED.set(None);
    result.unwrap_or_else(|panic| {
        if panic.is::<PlannedPanic>() {
            count("panics in apply");
            APPLY_PANICS_ON.set(None);
            scheduler::with_process(scheduler::process(), |process| process.errors += 1);
        } else {
            scheduler::report_panic(&*panic);
        }
        Err(io::Error::other("the iteration has panicked"))
    })
}
