//! Hands the outcome of a call from the client's I/O thread to the caller.

use little_raft_node_logic::error::CallError;
use little_raft_node_logic::session::Outcome;
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

/// Where the outcome of a call arrives.
#[derive(Debug, Default)]
pub(super) struct Slot(Mutex<Progress>);

/// The state of a call, as its caller sees it.
#[derive(Debug, Default)]
pub(super) enum Progress {
    /// The call is running, and nobody is waiting for it.
    #[default]
    Running,
    /// The call is running, and somebody is waiting for it with a timeout.
    Awaited(Waker),
    /// The call is still running, but a wait has timed out and the caller has not been told yet.
    TimedOut,
    /// The call has its final outcome.
    Ended(Outcome),
}

impl Slot {
    pub(super) fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Delivers an outcome from a session. In a session, [`CallError::Unknown`] only ends the wait
    /// and not the call.
    pub(super) fn deliver(&self, outcome: Outcome) {
        match outcome {
            Err(CallError::Unknown) => self.set(Progress::TimedOut),
            outcome => self.end(outcome),
        }
    }

    pub(super) fn end(&self, outcome: Outcome) {
        self.set(Progress::Ended(outcome));
    }

    fn set(&self, next: Progress) {
        let previous = replace(&mut *self.lock(), next);
        debug_assert!(!matches!(previous, Progress::Ended(_)), "a call ends only once");
        if let Progress::Awaited(waker) = previous {
            // A waker is the user's code. If it panics, the other callers still get their results.
            let _ = catch_unwind(AssertUnwindSafe(|| waker.wake()));
        }
    }
}
