//! Decides what happens to each call. There are no threads, clocks or sockets in here.
//!
//! Most calls have two sides. The replica at which a call was made keeps it in [`Calls`] until it
//! is done, and the leader does its part. The two sides only talk through messages, even if they
//! are the same replica. So a call at the leader and a call at a follower take the same path, and
//! neither cares whether messages get lost or repeated.
//!
//! Read `protocol::message`, then this table row by row, and then the rest of this file.
//!
//! | call                             | the caller's side | the leader's side |
//! | -------------------------------- | ----------------- | ----------------- |
//! | a write                          | `writes`          | `proposals`       |
//! | a read                           | `reads`           | the core          |
//! | a change of members or of leader | `changes`         | `reconfigure`     |
//! | a bootstrap                      | `bootstrap`       | none              |
//! | a snapshot                       | `snapshots`       | none              |
//! | a repair of diverged data        | `repairs`         | none              |
//! | a wait for a release             | `releases`        | none              |
//! | a wait for the leadership        | `leaderships`     | none              |
//!
//! `window` decides how many writes a caller's side sends at once. Three more files make writes
//! fast at the leader. `batcher` decides when to propose the next entry, `spares` holds it back from the
//! followers that no quorum needs, and `commit_notifier` tells a follower at once that its commands are
//! committed. `drain` finishes the open calls before a clean stop, and `handover` chooses a leader's
//! successor. `tests` runs the two sides against each other.

pub(crate) mod batcher;
pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod commit_notifier;
pub(crate) mod drain;
pub(crate) mod handover;
pub(crate) mod leaderships;
pub(crate) mod proposals;
pub(crate) mod reads;
pub(crate) mod reconfigure;
pub(crate) mod releases;
pub(crate) mod repairs;
pub(crate) mod snapshots;
pub(crate) mod spares;
#[cfg(test)]
mod tests;
mod window;
pub(crate) mod writes;

use crate::api::config::Config;
use crate::api::error::Error;
use crate::api::pending::Wakers;
use bootstrap::BootstrapCall;
use changes::Changes;
use leaderships::Leaderships;
use reads::Reads;
use releases::ReleaseCalls;
use repairs::RepairCalls;
use snapshots::SnapshotCalls;
use std::time::Instant;
use writes::Writes;

/// The calls that were made at this replica and are not done yet.
pub(crate) struct Calls {
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) leaderships: Leaderships,
    pub(crate) changes: Changes,
    pub(crate) snapshots: SnapshotCalls,
    pub(crate) repairs: RepairCalls,
    pub(crate) releases: ReleaseCalls,
    pub(crate) bootstrap: BootstrapCall,
}

impl Calls {
    pub(crate) fn new(config: &Config) -> Calls {
        Calls {
            writes: Writes::new(config),
            reads: Reads::new(config),
            leaderships: Leaderships::default(),
            changes: Changes::new(config),
            snapshots: SnapshotCalls::default(),
            repairs: RepairCalls::default(),
            releases: ReleaseCalls::new(config),
            bootstrap: BootstrapCall::default(),
        }
    }

    /// Fails all calls that need the store. Changes of members or of the leader don't.
    pub(crate) fn fail_store_calls(&mut self, error: &Error, wakers: &mut Wakers) {
        self.writes.fail_all(error, wakers);
        self.reads.fail_all(error, wakers);
        self.snapshots.fail_all(error, wakers);
    }

    /// Fails the calls that have run out of time. Those that had no effect get `timeout`.
    pub(crate) fn expire(&mut self, now: Instant, timeout: &Error, wakers: &mut Wakers) {
        self.writes.expire(now, timeout, wakers);
        self.reads.expire(now, timeout, wakers);
        self.changes.expire(now, timeout, wakers);
        self.snapshots.expire(now, wakers);
        self.repairs.expire(now, timeout, wakers);
    }
}
