//! Connects the user's state machine to the callers of a [`Handle`](crate::Handle).
//!
//! The replica keeps its state machine locked for as long as it applies entries or takes a
//! snapshot, which can be seconds. If callers needed that lock to hand in a transition, they would
//! wait far beyond their timeout. So the replica gets a [`Hosted`] that nobody else ever locks, and
//! that shares two things with the callers, each behind a mutex of its own: the user's state
//! machine, and the [`Queues`], which are only ever locked for a moment.

use crate::encoding::{BATCH_BYTES, CheckSnapshot, Measure};
use crossbeam_channel::Sender;
use little_raft::TransitionAbandonedReason::ConflictWithLeader;
use little_raft::{ReadState, Snapshot, StateMachine, StateMachineTransition};
use little_raft::{TransitionAbandonedReason, TransitionState};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::thread::{self, ThreadId};

/// Called with the state right after a transition is applied, or with the reason why it was
/// abandoned.
pub(crate) type OnOutcome<S> = Box<dyn FnOnce(Result<&S, TransitionAbandonedReason>) + Send>;

/// What the replica's thread and its callers share.
pub(crate) struct Shared<S, T: StateMachineTransition> {
    pub(crate) machine: Mutex<S>,
    pub(crate) measure: Measure<T>,
    /// The thread that is running a caller's closure with `machine` locked, if any. This lets
    /// `read_stale` detect that it is about to deadlock.
    holder: Mutex<Option<ThreadId>>,
    queues: Mutex<Queues<S, T>>,
    notify: Sender<()>,
}

/// Identifies a call in the queues, so that its caller can [withdraw](Shared::withdraw) it. Later
/// calls have greater tickets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

struct Queues<S, T: StateMachineTransition> {
    /// The transitions that the replica has not picked up yet.
    transitions: BTreeMap<Ticket, Measured<T>>,
    /// The callers waiting for an outcome. They are in the order of their transitions, so the next
    /// outcome nearly always belongs to the first one.
    writers: BTreeMap<Ticket, Writer<S, T>>,
    /// The reads that the replica has not picked up yet.
    new_readers: BTreeMap<Ticket, Sender<ReadState>>,
    /// The reads that the replica has picked up. It answers them in this order.
    readers: VecDeque<Sender<ReadState>>,
    tickets_issued: u64,
    has_stopped: bool,
}

struct Measured<T> {
    transition: T,
    bytes: usize,
}

struct Writer<S, T: StateMachineTransition> {
    waits_for: T::TransitionID,
    on_outcome: OnOutcome<S>,
}

impl<S, T: StateMachineTransition> Queues<S, T> {
    fn next_ticket(&mut self) -> Ticket {
        self.tickets_issued += 1;
        Ticket(self.tickets_issued)
    }
}

impl<S, T: StateMachineTransition> Shared<S, T> {
    /// `notify` is the sending end of the replica's `recv_transition`.
    pub(crate) fn new(machine: S, measure: Measure<T>, notify: Sender<()>) -> Self {
        let queues = Queues {
            transitions: BTreeMap::new(),
            writers: BTreeMap::new(),
            new_readers: BTreeMap::new(),
            readers: VecDeque::new(),
            tickets_issued: 0,
            has_stopped: false,
        };
        Shared {
            machine: Mutex::new(machine),
            measure,
            holder: Mutex::new(None),
            queues: Mutex::new(queues),
            notify,
        }
    }

    /// Runs a caller's closure, recording this thread as the `holder` in the meantime. The thread
    /// must have `machine` locked.
    pub(crate) fn holding<R>(&self, run: impl FnOnce() -> R) -> R {
        *self.holder.lock() = Some(thread::current().id());
        let result = catch_unwind(AssertUnwindSafe(run));
        *self.holder.lock() = None;
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    pub(crate) fn is_held_by_this_thread(&self) -> bool {
        *self.holder.lock() == Some(thread::current().id())
    }

    pub(crate) fn notify(&self) {
        // If the channel is full, the replica has been notified already.
        let _ = self.notify.try_send(());
    }

    /// Queues a transition. `on_outcome` is dropped if the replica stops without an outcome.
    pub(crate) fn submit(&self, transition: T, bytes: usize, on_outcome: OnOutcome<S>) -> Ticket {
        let writer = Writer { waits_for: transition.get_id(), on_outcome };
        let mut queues = self.queues.lock();
        let ticket = queues.next_ticket();
        if !queues.has_stopped {
            queues.writers.insert(ticket, writer);
            queues.transitions.insert(ticket, Measured { transition, bytes });
        }
        drop(queues);
        self.notify();
        ticket
    }

    /// Queues a read. `reader` is dropped if the replica stops without an outcome.
    pub(crate) fn read(&self, reader: Sender<ReadState>) -> Ticket {
        let mut queues = self.queues.lock();
        let ticket = queues.next_ticket();
        if !queues.has_stopped {
            queues.new_readers.insert(ticket, reader);
        }
        drop(queues);
        self.notify();
        ticket
    }

    /// Removes a call that has timed out from the queues. Otherwise, callers that keep retrying on
    /// a stuck replica would fill its memory, and all their attempts would be applied once it
    /// recovers.
    pub(crate) fn withdraw(&self, ticket: Ticket) {
        let mut queues = self.queues.lock();
        queues.transitions.remove(&ticket);
        queues.writers.remove(&ticket);
        queues.new_readers.remove(&ticket);
    }

    /// Fails all waiting calls, because the replica has stopped.
    pub(crate) fn release_callers(&self) {
        let mut queues = self.queues.lock();
        queues.has_stopped = true;
        queues.writers.clear();
        queues.new_readers.clear();
        queues.readers.clear();
    }

    fn take_writer(&self, id: &T::TransitionID) -> Option<OnOutcome<S>> {
        let mut queues = self.queues.lock();
        let (&ticket, _) = queues.writers.iter().find(|(_, writer)| writer.waits_for == *id)?;
        queues.writers.remove(&ticket).map(|writer| writer.on_outcome)
    }
}

/// The state machine as the replica sees it. It forwards every call to the user's state machine,
/// and mixes in the transitions and reads of the handle's callers.
pub(crate) struct Hosted<S, T: StateMachineTransition, D> {
    shared: Arc<Shared<S, T>>,
    check_snapshot: CheckSnapshot<D>,
    /// We give all reads from the handle's callers the ID of this no-op, because it is the only ID
    /// that we know the user's state machine won't use for its own reads. They can share one ID
    /// because the replica answers reads in order.
    noop: T,
    /// Whether we still have to ask the user's state machine for its pending transitions and reads,
    /// because a reader had it locked when we wanted to.
    has_skipped_poll: bool,
}

impl<S, T: StateMachineTransition, D> Hosted<S, T, D> {
    pub(crate) fn new(
        shared: Arc<Shared<S, T>>, noop: T, check_snapshot: CheckSnapshot<D>,
    ) -> Self {
        Hosted { shared, check_snapshot, noop, has_skipped_poll: false }
    }

    /// Keeps a snapshot that cannot be stored from reaching the storage. All replicas have the same
    /// state, so they would all stop, and again after every restart. We label such a snapshot as
    /// empty instead, which makes the replica ignore it and keep its log.
    fn screen(&self, mut snapshot: Snapshot<D>) -> Snapshot<D> {
        if let Err(error) = (self.check_snapshot)(&snapshot) {
            log::error!("the log keeps growing, because a snapshot cannot be stored: {error}");
            snapshot.last_included_index = 0;
            snapshot.last_included_term = 0;
        }
        snapshot
    }

    /// Asks the user's state machine for what it has queued, unless a reader has it locked. If we
    /// waited for the lock, one slow read would hold up the heartbeats although nothing is written.
    fn poll<V>(&mut self, take_pending: impl FnOnce(&mut S) -> Vec<V>) -> Vec<V> {
        let pending = self.shared.machine.try_lock().map(|mut machine| take_pending(&mut machine));
        self.has_skipped_poll |= pending.is_none();
        pending.unwrap_or_default()
    }
}

impl<S, T, D> StateMachine<T, D> for Hosted<S, T, D>
where
    S: StateMachine<T, D>,
    T: StateMachineTransition,
    D: Clone,
{
    fn register_transition_state(&mut self, id: T::TransitionID, state: TransitionState) {
        let outcome = match &state {
            TransitionState::Queued | TransitionState::Committed => {
                return self.shared.machine.lock().register_transition_state(id, state);
            }
            TransitionState::Applied => Ok(()),
            TransitionState::Abandoned(reason) => Err(reason.clone()),
        };
        let writer = self.shared.take_writer(&id);
        let mut machine = self.shared.machine.lock();
        machine.register_transition_state(id, state);
        if let Some(on_outcome) = writer {
            self.shared.holding(|| on_outcome(outcome.map(|()| &*machine)));
        }
    }

    fn apply_transition(&mut self, transition: T) {
        self.shared.machine.lock().apply_transition(transition);
    }

    fn apply_borrowed(&mut self, transition: &T) {
        self.shared.machine.lock().apply_borrowed(transition);
    }

    /// What we return becomes one entry, and an entry cannot be split later. So we return no more
    /// than fits into a message, and leave the rest for the next iteration.
    fn get_pending_transitions(&mut self) -> Vec<T> {
        // The user's state machine may have transitions of its own. They join the same queue as
        // those from the handle's callers, so that one size limit covers both.
        let mut own = Vec::new();
        for transition in self.poll(S::get_pending_transitions) {
            match (self.shared.measure)(&transition) {
                Ok(bytes) => own.push(Measured { transition, bytes }),
                Err(error) => {
                    // The storage would stop the replica if we proposed it. There is no caller to
                    // return the error to, so we report `ConflictWithLeader`, which promises that
                    // the transition will never be applied. `NotLeader` would invite a retry
                    // elsewhere.
                    log::error!("dropped a transition from the state machine: {error}");
                    let state = TransitionState::Abandoned(ConflictWithLeader);
                    self.register_transition_state(transition.get_id(), state);
                }
            }
        }
        let mut queues = self.shared.queues.lock();
        for measured in own {
            let ticket = queues.next_ticket();
            queues.transitions.insert(ticket, measured);
        }
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some(next) = queues.transitions.first_entry() {
            batch_bytes += next.get().bytes;
            if batch_bytes > BATCH_BYTES && !batch.is_empty() {
                self.shared.notify();
                break;
            }
            batch.push(next.remove().transition);
        }
        batch
    }

    fn get_applied_index(&mut self) -> usize {
        self.shared.machine.lock().get_applied_index()
    }

    fn register_applied_index(&mut self, last_index: usize, last_term: usize) {
        self.shared.machine.lock().register_applied_index(last_index, last_term);
    }

    fn get_snapshot(&mut self) -> Option<Snapshot<D>> {
        self.shared.machine.lock().get_snapshot()
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<D> {
        let snapshot = self.shared.machine.lock().create_snapshot(last_index, last_term);
        self.screen(snapshot)
    }

    fn get_finished_snapshot(&mut self) -> Option<Snapshot<D>> {
        // The replica asks this in every iteration, so this is where we catch up on a skipped poll.
        let mut machine = self.shared.machine.try_lock()?;
        if take(&mut self.has_skipped_poll) {
            self.shared.notify();
        }
        let snapshot = machine.get_finished_snapshot()?;
        drop(machine);
        Some(self.screen(snapshot))
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<D>) {
        self.shared.machine.lock().set_snapshot(snapshot);
    }

    fn get_pending_reads(&mut self) -> Vec<T::TransitionID> {
        let mut reads = self.poll(S::get_pending_reads);
        let mut queues = self.shared.queues.lock();
        for reader in take(&mut queues.new_readers).into_values() {
            queues.readers.push_back(reader);
            reads.push(self.noop.get_id());
        }
        reads
    }

    fn register_read_state(&mut self, id: T::TransitionID, state: ReadState) {
        if id != self.noop.get_id() {
            self.shared.machine.lock().register_read_state(id, state);
        } else if let Some(reader) = self.shared.queues.lock().readers.pop_front() {
            let _ = reader.send(state);
        }
    }
}
