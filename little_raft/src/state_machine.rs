//! The user's side of replication: transitions, and the state machine that they change.

/// A change of the state machine. Users propose it; every replica applies it, all in the same
/// order.
///
/// Each replica clones a transition to apply it, unless you override
/// [`StateMachine::apply_borrowed`].
pub trait StateMachineTransition: Clone + std::fmt::Debug {
    /// The type of the ids.
    type TransitionID: Eq;

    /// The id under which [`StateMachine::register_transition_state`] reports what became of this
    /// transition.
    ///
    /// Never use an id twice, not even after a restart. With a [`Storage`], old transitions are
    /// applied again after a restart, and reported again. With the same id, a waiting client would
    /// take such a report for its own. A random number will do, or the time of the start together
    /// with a counter. Only the no-op, which you pass to [`Replica::new`](crate::Replica::new), is
    /// applied many times under one id, so no other transition may have that id.
    ///
    /// [`Storage`]: crate::Storage
    fn get_id(&self) -> Self::TransitionID;
}

/// What has become of a transition.
///
/// The replica where a transition was proposed reports one of these sequences:
///
/// * `Queued`, `Committed`, `Applied`: all went well.
/// * `Queued`, `Abandoned`: the leader changed meanwhile.
/// * `Abandoned`: this replica is not the leader.
///
/// In one rare case, `Abandoned(OutcomeUnknown)` follows `Applied`: the replica paused halfway
/// through an entry, and then a snapshot replaced that entry. The transition was applied, so trust
/// the first report.
///
/// A replica that has stopped reports nothing more. The outcome of queued transitions is unknown.
///
/// Every replica reports `Committed` and `Applied` when it applies a transition. After
/// `Abandoned(OutcomeUnknown)` this can still happen.
///
/// This enum and [`TransitionAbandonedReason`] are exhaustive on purpose: you have to know what
/// each variant means in order to tell whether a transition is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransitionState {
    /// The leader has appended the transition to its log. It can still be lost.
    Queued,
    /// The transition is durable on a quorum, so it cannot be lost any more. It is applied next.
    Committed,
    /// This replica has just applied the transition.
    Applied,
    /// The proposal has ended without a result, for this reason.
    Abandoned(TransitionAbandonedReason),
}

/// Why a transition was abandoned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransitionAbandonedReason {
    /// This replica is not the leader, or is transferring the leadership. The transition was not
    /// applied anywhere: propose it again at the leader.
    NotLeader,
    /// Another leader replaced the entry. The transition was not applied and never will be.
    ConflictWithLeader,
    /// This replica cannot know whether the transition was or will be applied: it has heard no
    /// leader for an election timeout, or has received a snapshot that may contain the transition.
    OutcomeUnknown,
}

/// The answer to a read that [`StateMachine::get_pending_reads`] asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadState {
    /// Answer the read from the local state now. That is linearizable: the state includes every
    /// transition that was applied anywhere before the read was asked for.
    Ready,
    /// This replica does not lead, or does not lead any more. Ask the leader.
    Abandoned,
}

/// The state of a state machine after all entries up to `last_included_index`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Snapshot<D> {
    /// The index of the last entry in the snapshot. Programs for Little Raft 0.2 use this name.
    pub last_included_index: usize,
    /// The term of that entry.
    pub last_included_term: usize,
    /// The state itself, or a handle to it. It is cloned for each replica that needs it.
    pub data: D,
}

impl<D> Snapshot<D> {
    /// The last entry in the snapshot.
    pub fn last(&self) -> crate::LogId {
        crate::LogId { term: self.last_included_term, index: self.last_included_index }
    }
}

/// What is replicated. It must be deterministic: the same transitions in the same order lead to the
/// same state on every replica. So it must not use clocks, random numbers or any other input.
///
/// All methods are called by the thread that runs [`Replica::start`](crate::Replica::start), with
/// the state machine's mutex locked and no other. While a method runs, no heartbeat can leave. If
/// that delays heartbeats, the replica logs a warning.
///
/// `D` is what a snapshot holds: the state itself, or a handle to it.
pub trait StateMachine<T: StateMachineTransition, D: Clone = Vec<u8>> {
    /// Reports what has become of a transition; see [`TransitionState`].
    fn register_transition_state(&mut self, transition_id: T::TransitionID, state: TransitionState);

    /// Applies a transition that is committed. Each one is applied once, in the order of the log.
    /// After a restart the transitions that follow the latest snapshot are applied again, unless
    /// [`get_applied_index`](Self::get_applied_index) says otherwise. Each new leader adds one
    /// no-op, which arrives here as well.
    fn apply_transition(&mut self, transition: T);

    /// Like [`apply_transition`](Self::apply_transition), but the transition stays in the log. This
    /// is what the replica calls, so override it if your transitions are expensive to clone.
    fn apply_borrowed(&mut self, transition: &T) {
        self.apply_transition(transition.clone());
    }

    /// The transitions to propose; each is returned once. Called after a notification on the
    /// channel `recv_transition` of [`Replica::start`](crate::Replica::start).
    ///
    /// Up to 4,096 of them become one log entry, which always travels in one message. So if your
    /// transitions are large, return a few megabytes at a time and send another notification.
    fn get_pending_transitions(&mut self) -> Vec<T>;

    /// For a state machine that keeps its state on disk: the index of the last entry that is
    /// contained in it. Called once, at the start. Only later entries are applied.
    fn get_applied_index(&mut self) -> usize {
        0
    }

    /// All transitions up to this index have been applied. The log consists of entries, each with
    /// any number of transitions; this is called after each complete entry. A state machine that
    /// keeps its state on disk persists the index together with the state, in one atomic write.
    fn register_applied_index(&mut self, _last_index: usize, _last_term: usize) {}

    /// The initial state of a new cluster, if it should not start out empty. Called only at the
    /// very first start, and all replicas must return the same state. The replica chooses a term
    /// and an index for it, and hands it back through [`set_snapshot`](Self::set_snapshot).
    fn get_snapshot(&mut self) -> Option<Snapshot<D>> {
        None
    }

    /// Returns a snapshot of the present state, with exactly this index and term. Called when
    /// [`Replica::with_snapshots`](crate::Replica::with_snapshots) asked for snapshots and enough
    /// transitions have been applied.
    ///
    /// # Panics
    /// If it is called, but not implemented.
    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<D> {
        panic!("implement StateMachine::create_snapshot, called at {last_index}@{last_term}")
    }

    /// For snapshots that take long to write. Copy the state in
    /// [`register_applied_index`](Self::register_applied_index), and only there: at other times,
    /// half an entry may have been applied. Write the copy in a thread of your own, and return the
    /// snapshot here, once, with that index and term. Called several times per heartbeat timeout.
    fn get_finished_snapshot(&mut self) -> Option<Snapshot<D>> {
        None
    }

    /// Replaces the state by that of the snapshot. Called at the start, and when this replica has
    /// fallen so far behind that the leader sends its state instead of the log.
    ///
    /// # Panics
    /// If it is called, but not implemented.
    fn set_snapshot(&mut self, snapshot: Snapshot<D>) {
        panic!("implement StateMachine::set_snapshot, called with {:?}", snapshot.last())
    }

    /// The ids of reads that wait for permission to use the local state; each is returned once. The
    /// leader gives it when it is sure that it still leads. Called together with
    /// [`get_pending_transitions`](Self::get_pending_transitions).
    fn get_pending_reads(&mut self) -> Vec<T::TransitionID> {
        Vec::new()
    }

    /// Answers a read that [`get_pending_reads`](Self::get_pending_reads) returned, exactly once,
    /// unless the replica stops before.
    fn register_read_state(&mut self, _read_id: T::TransitionID, _state: ReadState) {}
}
