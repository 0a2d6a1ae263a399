//! The loop of `Replica::run` in virtual time: it sleeps, begins a time slice, and runs an
//! iteration.

use super::os::dice;
use super::os::scheduler::{self, Time, is_alive, now};
use super::settings::{Raft, settings};
use little_raft_system::Limit;
use little_raft_system::simulator::LoadedReplica;
use rand::SeedableRng;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

pub fn raft_of(replica: &mut dyn LoadedReplica) -> &mut Raft {
    replica.raft().downcast_mut().expect("only a Handle starts replicas here")
}

pub(super) fn run(replica: &mut dyn LoadedReplica) -> io::Result<()> {
    let observer = settings().observer;
    let raft = raft_of(replica);
    // The core initialized `random` and `election_at` from real randomness, so we replace both.
    raft.random = SeedableRng::seed_from_u64(dice::number());
    raft.election_at = dice::within(Time::ZERO..=*raft.election_timeout.end());
    raft.max_batch = Limit::new("transitions in a message", raft.max_batch, 1).get();
    raft.max_inflight = Limit::new("entries in flight", raft.max_inflight, 2).get();
    if observer.on_loaded(raft).is_break() {
        return Ok(());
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
        wake_at = observer.iterate(replica, &alarm)?;
    }
    Ok(())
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
