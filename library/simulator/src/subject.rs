//! The system under test: a state machine, its transitions and a storage.

use crate::{Faults, Random};
use little_raft::{ReplicaID, StateMachine, StateMachineTransition, Storage};
use std::hash::Hash;
use std::time::Duration;

/// How a proposal ended at the replica where it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The proposal has just been applied at that replica.
    Applied,
    /// The proposal was not applied anywhere, and never will be.
    Refused,
    /// This replica cannot know whether the proposal was applied, or has crashed.
    Unknown,
}

/// The system under test of a [`Simulation`](crate::Simulation): a state machine and a storage.
///
/// The methods from [`proposed`](Subject::proposed) on report what clients see. With them you can
/// write a history of your own, and check it in [`verdict`](Subject::verdict).
pub trait Subject {
    /// What is proposed. Two transitions with the same hash count as the same.
    type Transition: StateMachineTransition<TransitionID: Send> + Hash + Send + Sync + 'static;
    /// The data of a snapshot.
    type Data: Clone + Send + Sync + 'static;
    /// The state machine.
    type Machine: StateMachine<Self::Transition, Self::Data>;
    /// Where a replica persists what it must remember after a crash.
    type Storage: Storage<Self::Transition, Self::Data>;

    /// A run begins. State machines may follow
    /// [`state_on_disk`](Faults::state_on_disk) and [`initial_state`](Faults::initial_state).
    fn begin(&mut self, _faults: &Faults) {}

    /// The state machine of a replica that starts. It is empty, unless it keeps its state on disk.
    fn machine(&mut self, id: ReplicaID) -> Self::Machine;

    /// The storage of a replica that starts, for the first time or after a crash. The replica's
    /// previous storage has been dropped, and the new storage must hold whatever was persisted
    /// there.
    fn storage(&mut self, id: ReplicaID) -> Self::Storage;

    /// Deletes all that a replica has stored, in its storage and in its state machine, and returns
    /// true. This is only called after the replica has crashed. By default this returns false, and
    /// no disk is ever lost.
    fn wipe(&mut self, _id: ReplicaID) -> bool {
        false
    }

    /// The first transition of each leader.
    fn noop(&self) -> Self::Transition;

    /// A transition to propose. It must differ from all others, and `number` is unique.
    fn transition(&mut self, number: u64, random: &mut Random) -> Self::Transition;

    /// A digest of a state. Replicas that have applied the same transitions must have the same
    /// digest.
    fn digest(&self, machine: &Self::Machine) -> u64;

    /// A transition was proposed.
    fn proposed(&mut self, _at: Duration, _number: u64, _transition: &Self::Transition) {}

    /// Reports the outcome of a proposal. `machine` is the state machine of the replica where it
    /// was made.
    fn ended(
        &mut self, _at: Duration, _number: u64, _ending: ProposalOutcome, _machine: &Self::Machine,
    ) {
    }

    /// A linearizable read started. Reads and proposals are numbered independently.
    fn read(&mut self, _at: Duration, _number: u64) {}

    /// A read can be answered from this state machine.
    fn ready(&mut self, _at: Duration, _number: u64, _machine: &Self::Machine) {}

    /// The run is over. Returns how many histories took too long to check.
    ///
    /// # Errors
    /// What clients saw, if it was wrong. This violates the invariant `linearizability`.
    fn verdict(&mut self) -> Result<u64, String> {
        Ok(0)
    }
}
