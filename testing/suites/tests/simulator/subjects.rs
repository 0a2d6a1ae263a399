//! State machines and storages with bugs. The simulator must find each of them.

use little_raft::{
    LogUpdate, ReplicaID, Snapshot, StateMachine, StateMachineTransition, Storage, TransitionState,
};
use little_raft_simulator::invariants::STATE_MACHINE_SAFETY;
use little_raft_simulator::{Faults, MemoryStorage, Random, Simulation, Subject, shrink};
use std::collections::BTreeMap;
use std::io::Result;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    Nothing,
    /// The storage ignores every seventh fsync.
    LosesWrites,
    /// The state machine diverges on replica 1.
    DependsOnReplica,
    /// The snapshot lacks a part of the state.
    ForgetsInSnapshots,
    /// The state on disk is newer than the index that is persisted with it.
    AppliesTwice,
    /// Clients see a value that was never written.
    WrongValue,
}
use Bug::*;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Add(u64);

impl StateMachineTransition for Add {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.0
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    sum: u64,
    count: u64,
}

/// What a state machine has written to disk.
#[derive(Debug, Default)]
struct StateOnDisk {
    state: State,
    applied: usize,
}

struct Sum {
    bug: Bug,
    id: ReplicaID,
    state: State,
    disk: Arc<Mutex<StateOnDisk>>,
}

impl StateMachine<Add, State> for Sum {
    fn register_transition_state(&mut self, _: u64, _: TransitionState) {}

    fn apply_transition(&mut self, Add(mut number): Add) {
        if self.bug == DependsOnReplica && self.id == 1 && self.state.count == 20 {
            number += 1;
        }
        self.state.sum = self.state.sum.wrapping_mul(31).wrapping_add(number);
        self.state.count += 1;
    }

    fn get_pending_transitions(&mut self) -> Vec<Add> {
        Vec::new()
    }

    fn get_applied_index(&mut self) -> usize {
        self.disk.lock().unwrap().applied
    }

    fn register_applied_index(&mut self, last_index: usize, _: usize) {
        let mut disk = self.disk.lock().unwrap();
        disk.state = self.state;
        let is_late = self.bug == AppliesTwice && last_index.is_multiple_of(5);
        disk.applied = if is_late { last_index - 1 } else { last_index };
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<State> {
        let mut data = self.state;
        if self.bug == ForgetsInSnapshots {
            data.count = 0;
        }
        Snapshot { last_included_index: last_index, last_included_term: last_term, data }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<State>) {
        self.state = snapshot.data;
        self.register_applied_index(snapshot.last_included_index, 0);
    }
}

struct Disk {
    memory: MemoryStorage<Add, State>,
    bug: Bug,
    fsyncs: usize,
}

impl Storage<Add, State> for Disk {
    fn load(&mut self) -> Result<Option<LogUpdate<Add, State>>> {
        self.memory.load()
    }

    fn persist(&mut self, change: LogUpdate<Add, State>) -> Result<()> {
        self.fsyncs += 1;
        if self.bug == LosesWrites && self.fsyncs.is_multiple_of(7) {
            return Ok(());
        }
        self.memory.persist(change)
    }
}

struct Sums {
    bug: Bug,
    disks: BTreeMap<ReplicaID, MemoryStorage<Add, State>>,
    states: BTreeMap<ReplicaID, Arc<Mutex<StateOnDisk>>>,
}

impl Sums {
    fn new(bug: Bug) -> Sums {
        Sums { bug, disks: BTreeMap::new(), states: BTreeMap::new() }
    }
}

impl Subject for Sums {
    type Transition = Add;
    type Data = State;
    type Machine = Sum;
    type Storage = Disk;

    fn machine(&mut self, id: ReplicaID) -> Sum {
        let disk = self.states.entry(id).or_default().clone();
        let state = disk.lock().unwrap().state;
        Sum { bug: self.bug, id, state, disk }
    }

    fn storage(&mut self, id: ReplicaID) -> Disk {
        let memory = self.disks.entry(id).or_default().clone();
        Disk { memory, bug: self.bug, fsyncs: 0 }
    }

    fn noop(&self) -> Add {
        Add(0)
    }

    fn transition(&mut self, number: u64, _: &mut Random) -> Add {
        Add(number + 1)
    }

    fn digest(&self, machine: &Sum) -> u64 {
        machine.state.sum ^ machine.state.count
    }

    fn verdict(&mut self) -> std::result::Result<u64, String> {
        if self.bug == WrongValue { Err("this value was never written".into()) } else { Ok(0) }
    }
}

fn faults() -> Faults {
    let mut faults = Faults::none(3);
    faults.crashes = Some(Duration::from_secs(1));
    faults.snapshot_delta = 10;
    faults
}

/// The first invariant that is violated with some seeds, if there is one.
fn invariant_violated_by(bug: Bug) -> Option<&'static str> {
    for seed in 0..20 {
        let mut simulation = Simulation::with_faults(Sums::new(bug), faults(), seed);
        if let Err(violation) = simulation.run() {
            return Some(violation.invariant);
        }
    }
    None
}

#[test]
fn a_subject_without_bugs_violates_no_invariant() {
    assert_eq!(invariant_violated_by(Nothing), None);
}

#[test]
fn each_bug_violates_an_invariant() {
    for (bug, invariant) in [
        (LosesWrites, "storage"),
        (DependsOnReplica, STATE_MACHINE_SAFETY),
        (ForgetsInSnapshots, STATE_MACHINE_SAFETY),
        (AppliesTwice, STATE_MACHINE_SAFETY),
        (WrongValue, "linearizability"),
    ] {
        assert_eq!(invariant_violated_by(bug), Some(invariant), "{bug:?}");
    }
}

#[test]
fn a_failure_is_shrunk_to_the_faults_that_matter() {
    let subject = || Sums::new(DependsOnReplica);
    let (simpler, _, violation) =
        shrink(subject, faults(), 0, 20).expect("the invariant is violated");
    assert_eq!(violation.invariant, STATE_MACHINE_SAFETY);
    assert_eq!(simpler.crashes, None);
    assert!(simpler.duration < faults().duration);
    assert!(shrink(|| Sums::new(Nothing), faults(), 0, 3).is_none());
}
