//! Decides what happens to each call. There are no threads, clocks or sockets in here.
//!
//! Every call has two sides. The replica at which it was made keeps it in [`Calls`] until it is
//! done, and the leader does its part in [`leader`]. The two sides only talk through
//! [envelopes](envelope::Envelope), even if they are the same replica. So a call at the leader and
//! a call at a follower take the same path, and neither cares whether envelopes get lost or
//! repeated.

pub(crate) mod changes;
pub(crate) mod envelope;
pub(crate) mod leader;
pub(crate) mod reads;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;
pub(crate) mod writes;

use crate::config::Config;
use crate::error::Error;
use crate::pending::Wakers;
use changes::Changes;
use reads::Reads;
use snapshots::SnapshotCalls;
use std::time::Instant;
use writes::Writes;

/// The calls that were made at this replica and are not done yet. `O` is a command's outcome.
pub(crate) struct Calls<O> {
    pub(crate) writes: Writes<O>,
    pub(crate) reads: Reads,
    pub(crate) changes: Changes,
    pub(crate) snapshots: SnapshotCalls,
    /// Why this replica takes no writes and reads at the moment.
    refusal: Option<Error>,
}

impl<O> Calls<O> {
    pub(crate) fn new(config: &Config) -> Calls<O> {
        Calls {
            writes: Writes::new(config),
            reads: Reads::new(config),
            changes: Changes::new(config),
            snapshots: SnapshotCalls::default(),
            refusal: None,
        }
    }

    /// Fails if this replica takes no writes and reads at the moment.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        self.refusal.clone().map_or(Ok(()), Err)
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.refusal == Some(Error::Stopped)
    }

    /// Starts to refuse writes and reads, including those that are waiting, or stops doing so.
    pub(crate) fn set_refusal(&mut self, refusal: Option<Error>, wakers: &mut Wakers) {
        if let Some(error) = &refusal {
            self.writes.fail_all(error, wakers);
            self.reads.fail_all(error, wakers);
        }
        self.refusal = refusal;
    }

    /// Fails all calls, now and in the future.
    pub(crate) fn stop(&mut self, wakers: &mut Wakers) {
        self.set_refusal(Some(Error::Stopped), wakers);
        self.changes.stop(wakers);
        self.snapshots.fail_all(&Error::Stopped, wakers);
    }

    /// Fails the calls that have run out of time.
    pub(crate) fn expire(&mut self, now: Instant, wakers: &mut Wakers) {
        self.writes.expire(now, wakers);
        self.reads.expire(now, wakers);
        self.changes.expire(now, wakers);
        self.snapshots.expire(now, wakers);
    }
}
