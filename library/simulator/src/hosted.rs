//! A real [`Replica`] on its [`Host`], and what we remember in order to check the calls it makes.

use crate::host::{Call, Host, Lazy};
use crate::subject::Subject;
use little_raft::raft::Raft;
use little_raft::{Index, Replica, ReplicaID, Request, StateMachineTransition};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) type HostOf<S> = Host<<S as Subject>::Transition, <S as Subject>::Data>;
pub(crate) type CallOf<S> = Call<<S as Subject>::Transition, <S as Subject>::Data>;
pub(crate) type IdOf<S> = <<S as Subject>::Transition as StateMachineTransition>::TransitionID;

/// A replica, and what its user is waiting for.
pub(crate) struct Hosted<S: Subject> {
    pub(crate) replica: Replica<HostOf<S>, S::Transition, HostOf<S>, Lazy<S::Data>>,
    pub(crate) host: Arc<Mutex<HostOf<S>>>,
    /// The proposals that the replica has taken, but has not reported on yet.
    pub(crate) taken: VecDeque<S::Transition>,
    /// The proposals that the replica has reported as queued.
    pub(crate) queued: Vec<S::Transition>,
    pub(crate) requests: VecDeque<Request>,
    pub(crate) reads: VecDeque<OpenRead<S>>,
    /// The leader that the replica has reported.
    pub(crate) leader: Option<ReplicaID>,
    pub(crate) iteration: Iteration<S>,
}

pub(crate) struct OpenRead<S: Subject> {
    pub(crate) id: IdOf<S>,
    pub(crate) number: u64,
    /// What was committed when the replica took the read.
    pub(crate) committed: Index,
}

/// The iteration that is being replayed.
pub(crate) struct Iteration<S: Subject> {
    /// The calls that are not replayed yet.
    pub(crate) calls: VecDeque<CallOf<S>>,
    /// When the replica wants to run the next iteration, on its own clock.
    pub(crate) next_at: Duration,
    /// Whether the iteration began with entries to apply, and has not applied anything yet.
    pub(crate) owes_progress: bool,
    pub(crate) is_slice_over: bool,
    pub(crate) has_asked_for_snapshot: bool,
    pub(crate) has_reported_status: bool,
    /// The end of the background snapshot that the replica was given in this iteration, or 0.
    pub(crate) finished_snapshot: Index,
}

impl<S: Subject> Iteration<S> {
    pub(crate) fn new() -> Self {
        Iteration {
            calls: VecDeque::new(),
            next_at: Duration::ZERO,
            owes_progress: false,
            is_slice_over: false,
            has_asked_for_snapshot: false,
            has_reported_status: false,
            finished_snapshot: 0,
        }
    }
}

impl<S: Subject> Hosted<S> {
    /// The protocol's state. During a replay, this is already the state at the end of the
    /// iteration.
    pub(crate) fn raft(&self) -> &Raft<S::Transition, Lazy<S::Data>> {
        &self.replica.raft
    }

    pub(crate) fn has_open_reads(&self) -> bool {
        !self.reads.is_empty()
    }
}
