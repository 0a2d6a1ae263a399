//! The callers that want this replica's data replaced. That needs no leader, but it has to be
//! durable before a caller hears back, so the replica's thread carries it out.

use super::changes::MAX_RARE_CALLS;
use crate::api::error::Error;
use crate::api::pending::{Pending, Promise, Wakers, promise};
use std::time::Instant;

struct Call {
    promise: Promise,
    deadline: Instant,
}

#[derive(Default)]
pub(crate) struct RepairCalls {
    waiting: Vec<Call>,
}

impl RepairCalls {
    pub(crate) fn begin(&mut self, deadline: Instant) -> Result<Pending<()>, Error> {
        if self.waiting.len() >= MAX_RARE_CALLS.get() {
            return Err(Error::Busy);
        }
        let (promise, pending) = promise();
        self.waiting.push(Call { promise, deadline });
        Ok(pending)
    }

    pub(crate) fn take(&mut self) -> Vec<Promise> {
        self.waiting.drain(..).map(|call| call.promise).collect()
    }

    pub(crate) fn fail_all(&mut self, error: &Error, wakers: &mut Wakers) {
        for promise in self.take() {
            promise.resolve(Err(error.clone()), wakers);
        }
    }

    pub(crate) fn expire(&mut self, now: Instant, timeout: &Error, wakers: &mut Wakers) {
        for call in self.waiting.extract_if(.., |call| call.deadline <= now) {
            call.promise.resolve(Err(timeout.clone()), wakers);
        }
    }
}
