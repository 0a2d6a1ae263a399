//! Hands the result of a call from the thread of all clients to its caller.

use little_raft_logic::codec::values::unpack;
use little_raft_logic::error::CallError;
use little_raft_logic::session::Outcome;
use serde::de::DeserializeOwned;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

/// Where the result of a call arrives.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    progress: Mutex<Progress>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) result: Option<Outcome>,
    pub(super) waker: Option<Waker>,
    /// A thread waits for the result. If there is none, waking it would still cost a system call.
    has_waiting_thread: bool,
    /// The caller has got the result. If it waits again, it wants to ask again.
    pub(super) was_returned: bool,
}

impl Progress {
    /// The result for the caller, if there is one.
    pub(super) fn hand_out<R: DeserializeOwned>(&mut self) -> Option<Result<R, CallError>> {
        let result = decode(self.result.as_ref()?);
        self.was_returned = true;
        Some(result)
    }
}

impl Slot {
    pub(super) fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until a function finds a result.
    pub(super) fn wait<R>(&self, find: impl Fn(&mut Progress) -> Option<R>) -> R {
        let mut progress = self.lock();
        loop {
            if let Some(result) = find(&mut progress) {
                return result;
            }
            progress.has_waiting_thread = true;
            progress = self.changed.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Ends the call.
    pub(crate) fn end(&self, result: Outcome) {
        let mut progress = self.lock();
        progress.result = Some(result);
        let waker = progress.waker.take();
        if take(&mut progress.has_waiting_thread) {
            self.changed.notify_all();
        }
        drop(progress);
        if let Some(waker) = waker {
            // A waker belongs to the user. If it panics, the other callers still get their results.
            let _ = catch_unwind(AssertUnwindSafe(|| waker.wake()));
        }
    }
}

fn decode<R: DeserializeOwned>(result: &Outcome) -> Result<R, CallError> {
    let answer = result.as_ref().map_err(CallError::clone)?;
    unpack(&answer.result).map_err(CallError::Unreadable)
}
