//! The callers that wait until all members run a given release. That needs no leader, because each
//! member announces its release: in its notes on a `Host`, and in its reports on an `Endpoint`.
//!
//! A member that is silent may be in the middle of a rollback. So a note only counts for the calls
//! that had begun when it arrived.

use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::error::Error;
use crate::api::pending::{Pending, Promise, Wakers, promise};
use crate::util::rollout::{Sighting, find_laggard};
use std::time::Instant;

/// Roughly how much memory a waiting call takes.
const CALL_BYTES: usize = 128;

struct Call {
    promise: Promise,
    release: u32,
    began_at: Instant,
    deadline: Instant,
}

/// A member, and the release in its latest note.
pub(crate) type MemberRelease = (Address, Option<Sighting<u32>>);

pub(crate) struct ReleaseCalls {
    waiting: Vec<Call>,
    max_calls: usize,
}

/// Succeeds if all `members` have announced `release`, or a later one, since `began_at`. Otherwise
/// returns the error to report if the call times out now. An empty list fails too, because it means
/// that we have not joined the group yet.
pub(crate) fn check_release(
    members: &[MemberRelease], release: u32, began_at: Instant,
) -> Result<(), Error> {
    match find_laggard(members, Some(began_at), |named| *named >= release) {
        Some(address) => Err(Error::NotUpgraded { address: address.to_string() }),
        None if members.is_empty() => Err(Error::Timeout),
        None => Ok(()),
    }
}

impl ReleaseCalls {
    pub(crate) fn new(config: &Config) -> ReleaseCalls {
        ReleaseCalls {
            waiting: Vec::new(),
            max_calls: config.max_pending_bytes.div_ceil(CALL_BYTES),
        }
    }

    pub(crate) fn begin(
        &mut self, release: u32, began_at: Instant, deadline: Instant,
    ) -> Result<Pending<()>, Error> {
        if self.waiting.len() >= self.max_calls {
            return Err(Error::Busy);
        }
        let (promise, pending) = promise();
        self.waiting.push(Call { promise, release, began_at, deadline });
        Ok(pending)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Ends the calls that have heard from all `members`, or have run out of time.
    pub(crate) fn on_tick(&mut self, members: &[MemberRelease], now: Instant, wakers: &mut Wakers) {
        let result_of = |call: &Call| check_release(members, call.release, call.began_at);
        let is_over = |call: &mut Call| call.deadline <= now || result_of(call).is_ok();
        for call in self.waiting.extract_if(.., is_over) {
            let result = result_of(&call);
            call.promise.resolve(result, wakers);
        }
    }

    pub(crate) fn fail_all(&mut self, error: &Error, wakers: &mut Wakers) {
        for call in self.waiting.drain(..) {
            call.promise.resolve(Err(error.clone()), wakers);
        }
    }
}
