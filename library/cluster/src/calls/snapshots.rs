//! The callers that are waiting for a snapshot of this replica.

use super::changes::MAX_RARE_CALLS;
use crate::api::error::Error;
use crate::api::pending::{Pending, Promise, Wakers, promise};
use little_raft::Index;
use std::time::Instant;

#[derive(Default)]
pub(crate) struct SnapshotCalls {
    waiting: Vec<Call>,
    /// The index of the latest snapshot that the storage has.
    stored: Index,
}

struct Call {
    promise: Promise,
    deadline: Instant,
    /// The index that its snapshot has to reach, once the replica has seen the call.
    goal: Option<Index>,
}

impl SnapshotCalls {
    pub(crate) fn begin(&mut self, deadline: Instant) -> Result<Pending<()>, Error> {
        if self.waiting.len() >= MAX_RARE_CALLS.get() {
            return Err(Error::Busy);
        }
        MAX_RARE_CALLS.assert_room(|| self.waiting.len());
        let (promise, pending) = promise();
        self.waiting.push(Call { promise, deadline, goal: None });
        Ok(pending)
    }

    /// Gives the new calls `applied` as their goal.
    pub(crate) fn set_goals(&mut self, applied: Index, wakers: &mut Wakers) {
        for call in &mut self.waiting {
            call.goal.get_or_insert(applied);
        }
        self.release(wakers);
    }

    /// Whether a snapshot at `index` is too old for some call.
    pub(crate) fn has_goal_after(&self, index: Index) -> bool {
        self.waiting.iter().any(|call| call.goal.is_some_and(|goal| goal > index))
    }

    pub(crate) fn on_stored(&mut self, index: Index, wakers: &mut Wakers) {
        self.stored = index;
        self.release(wakers);
    }

    fn release(&mut self, wakers: &mut Wakers) {
        let is_done = |call: &mut Call| call.goal.is_some_and(|goal| goal <= self.stored);
        for call in self.waiting.extract_if(.., is_done) {
            call.promise.resolve(Ok(()), wakers);
        }
    }

    pub(crate) fn fail_all(&mut self, error: &Error, wakers: &mut Wakers) {
        for call in self.waiting.drain(..) {
            call.promise.resolve(Err(error.clone()), wakers);
        }
    }

    pub(crate) fn expire(&mut self, now: Instant, wakers: &mut Wakers) {
        for call in self.waiting.extract_if(.., |call| call.deadline <= now) {
            call.promise.resolve(Err(Error::OutcomeUnknown), wakers);
        }
    }
}
