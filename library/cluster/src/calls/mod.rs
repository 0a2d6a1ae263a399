//! Decides what happens to each call. There are no threads, clocks or sockets in here.
//!
//! Most calls have two sides. The replica at which a call was made keeps it in [`Calls`] until it
//! is done, and the leader does its part. The two sides only talk through *envelopes*, even if they
//! are the same replica. So a call at the leader and a call at a follower take the same path, and
//! neither cares whether envelopes get lost or repeated.
//!
//! Read `peer_message`, then this table row by row, and then the rest of this file.
//!
//! | call                             | the caller's side | the leader's side |
//! | -------------------------------- | ----------------- | ----------------- |
//! | a write                          | `writes`          | `proposals`       |
//! | a read                           | `reads`           | the core          |
//! | a change of members or of leader | `changes`         | `reconfigurer`           |
//! | a snapshot                       | `snapshots`       | none              |

pub(crate) mod batcher;
pub(crate) mod changes;
pub(crate) mod commit_notifier;
pub(crate) mod proposals;
pub(crate) mod reads;
pub(crate) mod reconfigure;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;
pub(crate) mod writes;

use crate::api::config::Config;
use crate::api::error::{Error, FenceReason};
use crate::api::pending::Wakers;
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
    admission: Admission,
}

/// Which calls a replica takes.
pub(crate) enum Admission {
    All,
    /// It takes all, but is no member yet. Those that time out fail with this reason.
    Soon(Error),
    /// Its state is of no use, for this reason. Changes don't need the state.
    OnlyChanges(Error),
    /// It takes none, but still expects the answers to its changes.
    Fenced(FenceReason),
    /// It takes none, for this reason.
    Nothing(Error),
}

impl<O> Calls<O> {
    pub(crate) fn new(config: &Config) -> Calls<O> {
        Calls {
            writes: Writes::new(config),
            reads: Reads::new(config),
            changes: Changes::new(config),
            snapshots: SnapshotCalls::default(),
            admission: Admission::All,
        }
    }

    /// Fails unless we take writes, reads and calls for a snapshot.
    pub(crate) fn admit_use_of_state(&self) -> Result<(), Error> {
        match &self.admission {
            Admission::OnlyChanges(reason) => Err(reason.clone()),
            _ => self.admit_change(),
        }
    }

    pub(crate) fn admit_change(&self) -> Result<(), Error> {
        match &self.admission {
            Admission::All | Admission::Soon(_) | Admission::OnlyChanges(_) => Ok(()),
            Admission::Fenced(reason) => Err(Error::Fenced(*reason)),
            Admission::Nothing(reason) => Err(reason.clone()),
        }
    }

    /// This also fails the waiting calls that we would no longer take.
    pub(crate) fn set_admission(&mut self, admission: Admission, wakers: &mut Wakers) {
        self.admission = admission;
        if let Err(error) = self.admit_use_of_state() {
            self.writes.fail_all(&error, wakers);
            self.reads.fail_all(&error, wakers);
            self.snapshots.fail_all(&error, wakers);
        }
        if let Admission::Nothing(reason) = &self.admission {
            self.changes.fail_all(reason, wakers);
        }
    }

    /// Undoes [`Admission::OnlyChanges`].
    pub(crate) fn admit_use_of_state_again(&mut self) {
        if matches!(self.admission, Admission::OnlyChanges(_)) {
            self.admission = Admission::All;
        }
    }

    /// Fails the calls that have run out of time.
    pub(crate) fn expire(&mut self, now: Instant, wakers: &mut Wakers) {
        let timeout = match &self.admission {
            Admission::Soon(reason) => reason,
            _ => &Error::Timeout,
        };
        self.writes.expire(now, timeout, wakers);
        self.reads.expire(now, timeout, wakers);
        self.changes.expire(now, timeout, wakers);
        self.snapshots.expire(now, wakers);
    }
}
