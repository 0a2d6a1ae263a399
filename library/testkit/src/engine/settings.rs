//! What the engine has to know about a run, and how it reports what the replicas do.

use super::os::scheduler::{MachineID, Time, now};
use little_raft_cluster::{SnapshotData, Transition};
use little_raft_system::simulator::{LoadedReplica, Observation};
use std::cell::Cell;
use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub type Raft = little_raft::raft::Raft<Transition, SnapshotData>;

#[derive(Clone, Copy)]
pub struct Settings {
    pub observer: &'static dyn Observer,
    pub is_traced: bool,
    /// Faults hit the machines from 1 up to this one.
    pub last_machine: MachineID,
    /// The shortest election timeout, which is our unit for most times.
    pub election_timeout: Duration,
    pub faults_end: Time,
    pub locks_per_preemption: u64,
    pub longest_preemption: Duration,
    /// How likely each of the library's limits is to be small.
    pub small_limits: f64,
}

/// Observes the replicas. Each method is called on the simulated thread that it reports on.
pub trait Observer {
    /// A replica has loaded its log. `Break` stops it before its first iteration.
    fn on_loaded(&self, _raft: &Raft) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }

    /// Must call [`LoadedReplica::iterate`].
    fn iterate(&self, replica: &mut dyn LoadedReplica, alarm: &AtomicBool) -> io::Result<Time>;

    fn observe(&self, observation: Observation<'_>);
}

thread_local! {
    static SETTINGS: Cell<Option<Settings>> = const { Cell::new(None) };
}

pub(super) fn set(settings: Settings) {
    SETTINGS.set(Some(settings));
}

pub fn settings() -> Settings {
    SETTINGS.get().expect("a run begins with its settings")
}

pub fn all_machines() -> RangeInclusive<MachineID> {
    1..=settings().last_machine
}

/// Whether faults may still begin.
pub fn is_stormy() -> bool {
    now() < settings().faults_end
}
