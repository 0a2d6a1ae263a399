//! What an operator has decided about this replica's data. It needs no leader, but it has to be
//! durable before the caller hears back, so the replica's thread carries it out.

use super::changes::MAX_RARE_CALLS;
use crate::api::error::Error;
use crate::api::pending::{Pending, Promise, Wakers, promise};
use std::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    ReplaceData,
    KeepState,
}

pub(crate) struct DecisionCall {
    pub(crate) decision: Decision,
    pub(crate) promise: Promise,
    deadline: Instant,
}

#[derive(Default)]
pub(crate) struct Decisions {
    waiting: Vec<DecisionCall>,
}

impl Decisions {
    pub(crate) fn begin(
        &mut self, decision: Decision, deadline: Instant,
    ) -> Result<Pending<()>, Error> {
        if self.waiting.len() >= MAX_RARE_CALLS.get() {
            return Err(Error::Busy);
        }
        let (promise, pending) = promise();
        self.waiting.push(DecisionCall { decision, promise, deadline });
        Ok(pending)
    }

    /// Takes the calls, but leaves those for [`Decision::KeepState`] that have to wait, going by their
    /// deadline.
    pub(crate) fn take(&mut self, has_to_wait: impl Fn(Instant) -> bool) -> Vec<DecisionCall> {
        let is_due = |call: &mut DecisionCall| {
            call.decision != Decision::KeepState || !has_to_wait(call.deadline)
        };
        self.waiting.extract_if(.., is_due).collect()
    }

    pub(crate) fn fail_all(&mut self, error: &Error, wakers: &mut Wakers) {
        for call in self.take(|_| false) {
            call.promise.resolve(Err(error.clone()), wakers);
        }
    }

    pub(crate) fn expire(&mut self, now: Instant, timeout: &Error, wakers: &mut Wakers) {
        for call in self.waiting.extract_if(.., |call| call.deadline <= now) {
            call.promise.resolve(Err(timeout.clone()), wakers);
        }
    }
}
