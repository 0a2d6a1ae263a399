//! The user's state machine, together with the callers that wait for it.

use crossbeam_channel::{Receiver, Sender, bounded};
use little_raft::{ReadState, Snapshot, StateMachine, StateMachineTransition};
use little_raft::{TransitionAbandonedReason, TransitionState};
use std::collections::VecDeque;
use std::mem::take;

/// Gets the state right after a transition was applied, or why that will not happen here.
type OnOutcome<S> = Box<dyn FnOnce(Result<&S, TransitionAbandonedReason>) + Send>;

/// Passes every call on to the user's state machine, and adds the transitions and reads of a
/// [`Handle`](crate::Handle). When the replica has stopped, no caller waits here any more.
pub(crate) struct Hosted<S, T: StateMachineTransition> {
    pub(crate) machine: S,
    /// The reads of the handle have the id of the no-op, which nothing of the user may have. One id
    /// is enough, because reads end in their order.
    noop: T,
    new_transitions: Vec<T>,
    /// In the order of their transitions, so the next outcome is nearly always that of the first.
    writers: VecDeque<(T::TransitionID, OnOutcome<S>)>,
    new_reads: usize,
    readers: VecDeque<Sender<ReadState>>,
    has_stopped: bool,
}

impl<S, T: StateMachineTransition> Hosted<S, T> {
    pub(crate) fn new(machine: S, noop: T) -> Self {
        Hosted {
            machine,
            noop,
            new_transitions: Vec::new(),
            writers: VecDeque::new(),
            new_reads: 0,
            readers: VecDeque::new(),
            has_stopped: false,
        }
    }

    /// Queues a transition. `on_outcome` is dropped if the replica stops without an outcome.
    pub(crate) fn submit(&mut self, transition: T, on_outcome: OnOutcome<S>) {
        if !self.has_stopped {
            self.writers.push_back((transition.get_id(), on_outcome));
            self.new_transitions.push(transition);
        }
    }

    /// Queues a read. The channel is closed if the replica stops without an outcome.
    pub(crate) fn read(&mut self) -> Receiver<ReadState> {
        let (reader, state) = bounded(1);
        if !self.has_stopped {
            self.readers.push_back(reader);
            self.new_reads += 1;
        }
        state
    }

    /// The replica has stopped.
    pub(crate) fn release_callers(&mut self) {
        self.has_stopped = true;
        self.writers.clear();
        self.readers.clear();
    }
}

impl<S, T, D> StateMachine<T, D> for Hosted<S, T>
where
    S: StateMachine<T, D>,
    T: StateMachineTransition,
    D: Clone,
{
    fn register_transition_state(&mut self, id: T::TransitionID, state: TransitionState) {
        let outcome = match &state {
            TransitionState::Queued | TransitionState::Committed => {
                return self.machine.register_transition_state(id, state);
            }
            TransitionState::Applied => Ok(()),
            TransitionState::Abandoned(reason) => Err(reason.clone()),
        };
        let position = self.writers.iter().position(|(waits_for, _)| *waits_for == id);
        self.machine.register_transition_state(id, state);
        if let Some((_, on_outcome)) = position.and_then(|position| self.writers.remove(position)) {
            on_outcome(outcome.map(|()| &self.machine));
        }
    }

    fn apply_transition(&mut self, transition: T) {
        self.machine.apply_transition(transition);
    }

    fn get_pending_transitions(&mut self) -> Vec<T> {
        let mut transitions = take(&mut self.new_transitions);
        transitions.extend(self.machine.get_pending_transitions());
        transitions
    }

    fn get_applied_index(&mut self) -> usize {
        self.machine.get_applied_index()
    }

    fn register_applied_index(&mut self, last_index: usize, last_term: usize) {
        self.machine.register_applied_index(last_index, last_term);
    }

    fn get_snapshot(&mut self) -> Option<Snapshot<D>> {
        self.machine.get_snapshot()
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<D> {
        self.machine.create_snapshot(last_index, last_term)
    }

    fn get_finished_snapshot(&mut self) -> Option<Snapshot<D>> {
        self.machine.get_finished_snapshot()
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<D>) {
        self.machine.set_snapshot(snapshot);
    }

    fn get_pending_reads(&mut self) -> Vec<T::TransitionID> {
        let mut reads = self.machine.get_pending_reads();
        for _ in 0..take(&mut self.new_reads) {
            reads.push(self.noop.get_id());
        }
        reads
    }

    fn register_read_state(&mut self, id: T::TransitionID, state: ReadState) {
        if id != self.noop.get_id() {
            self.machine.register_read_state(id, state);
        } else if let Some(reader) = self.readers.pop_front() {
            let _ = reader.send(state);
        }
    }
}
