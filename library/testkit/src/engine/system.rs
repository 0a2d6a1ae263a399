//! Answers the library's calls to `little_raft_system`, and its logging, from our models.

use super::os::scheduler::{self, NEVER, ProcessID, check, count, now, trace};
use super::os::{dice, disk, machines, network};
use super::replica_loop;
use super::settings::{is_stormy, settings};
use little_raft_system::Descriptors;
use little_raft_system::files::FileSystem;
use little_raft_system::simulator::{
    self, LoadedReplica, Observation, Simulator, Static, simulator,
};
use little_raft_system::streams::Network;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

thread_local! {
    /// An `Instant` cannot be made from nothing. Only the differences from `EPOCH` ever matter.
    static EPOCH: Instant = Instant::now();
    static STATICS: RefCell<BTreeMap<(ProcessID, usize), Static>> = RefCell::default();
    static LIMITS: RefCell<BTreeMap<&'static str, usize>> = RefCell::default();
    /// We count locks down to the next preemption, which is cheaper than generating a random number
    /// for each lock.
    static LOCKS_LEFT: Cell<u64> = const { Cell::new(0) };
    /// How long the next preemption takes, if `preempt_within` has asked for one.
    static NEXT_PREEMPTION: Cell<Option<Duration>> = const { Cell::new(None) };
}

struct System;

pub(crate) fn take_over(is_traced: bool) {
    simulator::take_over(&System);
    if is_traced && log::set_logger(&System).is_ok() {
        log::set_max_level(log::LevelFilter::Debug);
    }
}

/// Holds up the thread that takes one of the next `locks` locks, which is most likely the caller.
/// Unlike a random preemption, this also happens once the faults are over.
pub fn preempt_within(locks: u64, time: Duration) {
    LOCKS_LEFT.set(dice::within(0..locks));
    NEXT_PREEMPTION.set(Some(time));
}

/// Gives the library's limit of this name a value, in the place of a random one.
pub fn set_limit(name: &'static str, value: usize) {
    LIMITS.with_borrow_mut(|limits| limits.insert(name, value));
}

/// The value of the library's limit of this name, or `None` if nobody has needed it yet.
pub fn limit(name: &'static str) -> Option<usize> {
    LIMITS.with_borrow(|limits| limits.get(name).copied())
}

impl Simulator for System {
    fn now(&self) -> Instant {
        EPOCH.with(|epoch| *epoch + now())
    }

    fn unix_time(&self) -> Duration {
        machines::wall_clock()
    }

    fn random(&self) -> u64 {
        dice::number()
    }

    fn files(&self) -> &'static dyn FileSystem {
        &disk::Files
    }

    fn network(&self) -> &'static dyn Network {
        &network::Tcp
    }

    fn descriptors(&self) -> Option<Descriptors> {
        const LIMIT: u64 = 4096;
        let process = scheduler::process();
        if now() >= scheduler::with_process(process, |process| process.out_of_files_until) {
            return Some(Descriptors { open: 0, limit: LIMIT });
        }
        count("refusals for lack of descriptors");
        scheduler::with_process(process, |process| process.errors += 1);
        Some(Descriptors { open: LIMIT - 1, limit: LIMIT })
    }

    fn observe(&self, observed: Observation<'_>) {
        settings().observer.observe(observed);
    }

    fn spawn(&self, name: String, run: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let process = scheduler::process();
        if now() < scheduler::with_process(process, |process| process.out_of_threads_until) {
            count("threads that could not start");
            scheduler::with_process(process, |process| process.errors += 1);
            return Err(ErrorKind::WouldBlock.into());
        }
        scheduler::spawn(&name, run);
        Ok(())
    }

    fn preempt(&self) {
        if scheduler::is_interruptible() {
            // A user's thread may retry a call that fails at once, and time has to pass meanwhile.
            if dice::chance(0.01) {
                scheduler::preempt(Duration::from_millis(10));
            }
            return scheduler::unwind_if_killed();
        }
        if LOCKS_LEFT.get() > 0 {
            return LOCKS_LEFT.set(LOCKS_LEFT.get() - 1);
        }
        LOCKS_LEFT.set(dice::within(0..2 * settings().locks_per_preemption));
        let draw = || is_stormy().then(|| dice::up_to(dice::up_to(settings().longest_preemption)));
        if let Some(time) = NEXT_PREEMPTION.take().or_else(draw) {
            count("preemptions");
            scheduler::preempt(time);
        }
    }

    fn block_until(&self, deadline: Option<Instant>, is_ready: &mut dyn FnMut() -> bool) -> bool {
        let deadline = deadline.map_or(NEVER, |deadline| EPOCH.with(|epoch| deadline - *epoch));
        scheduler::watch(deadline, is_ready)
    }

    fn static_at(&self, address: usize) -> Static {
        let key = (scheduler::process(), address);
        STATICS.with_borrow_mut(|statics| statics.entry(key).or_default().clone())
    }

    fn limit(&self, name: &'static str, range: RangeInclusive<usize>) -> usize {
        let (smallest, usual) = range.into_inner();
        let draw = || {
            if !dice::chance(settings().small_limits) {
                return usual;
            }
            let value = dice::within(smallest..=smallest << dice::within(0..6)).min(usual);
            trace!("the limit for {name} is {value}");
            value
        };
        LIMITS.with_borrow_mut(|limits| *limits.entry(name).or_insert_with(draw))
    }

    fn check_queue(&self, name: &'static str, size: usize, limit: usize) {
        let has_room = size < limit;
        check!(has_room, "queues are bounded", "there are {size} {name}, and the limit is {limit}");
    }

    fn run_replica(&self, replica: &mut dyn LoadedReplica) -> io::Result<()> {
        replica_loop::run(replica)
    }
}

impl log::Log for System {
    fn enabled(&self, _metadata: &log::Metadata<'_>) -> bool {
        simulator().is_some()
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) && record.target().starts_with("little_raft") {
            trace!("{}: {}", record.level(), record.args());
        }
    }

    fn flush(&self) {}
}
