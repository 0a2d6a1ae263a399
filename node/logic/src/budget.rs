//! A node's memory budget.
//!
//! With a single pool, waiting requests could take up all the memory, and leave none for the
//! entries and replies that would complete them. So the budget is divided into shares, one for each
//! use. `docs/limits.md` explains what happens when a share is used up.
//!
//! We check that a share has capacity before we accept a request, and then charge its full size. A
//! share can therefore be exceeded, but by at most one request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A rough estimate of the bookkeeping for one request, in bytes, on top of its content.
pub(crate) const REQUEST_OVERHEAD: usize = 128;

#[derive(Clone, Debug)]
pub(crate) struct Budget {
    /// Large requests that are still being received.
    pub(crate) large_requests: Share,
    /// Commands, until they are applied or abandoned, even if their client has disconnected.
    pub(crate) commands: Share,
    /// Queries, until their first run.
    pub(crate) queries: Share,
    /// Parked queries, until they are answered.
    pub(crate) parked: Share,
    /// The large results that we expect from commands that we have admitted. Unsent replies share
    /// this limit, but `Outbox` counts them, so they are not part of `used`.
    pub(crate) replies: Share,
    /// On a follower, entries that have not been applied yet. On the leader, commands that peers
    /// have forwarded.
    pub(crate) replication: Share,
}

impl Budget {
    /// Divides a budget of `bytes` into shares. They add up to three quarters, and the last quarter
    /// is for the results that sessions keep.
    ///
    /// The exact split is a judgement call. Queries get little because they are small, and
    /// `replication` gets the most because a follower has to hold one window of entries while it
    /// receives the next.
    pub(crate) fn new(bytes: usize) -> Budget {
        let share = |parts: usize| Share { used: Arc::default(), limit: bytes.div_ceil(parts) };
        Budget {
            large_requests: share(8),
            commands: share(8),
            queries: share(16),
            parked: share(16),
            replies: share(8),
            replication: share(4),
        }
    }

    /// All shares, each with the name that it has in metrics.
    pub(crate) fn shares(&self) -> [(&'static str, &Share); 6] {
        [
            ("uploads", &self.large_requests),
            ("commands", &self.commands),
            ("queries", &self.queries),
            ("parked", &self.parked),
            ("replies", &self.replies),
            ("replication", &self.replication),
        ]
    }
}

/// One share of the budget. Clones update the same counter.
#[derive(Clone, Debug)]
pub(crate) struct Share {
    used: Arc<AtomicUsize>,
    pub(crate) limit: usize,
}

impl Share {
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.used() < self.limit
    }

    pub(crate) fn reserve(&self, bytes: usize) -> Reservation {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Reservation { used: self.used.clone(), bytes }
    }

    /// Adds a reservation to a list that will be released as a whole. We enlarge an earlier one if
    /// we can, so that an entry needs one for each share, and not one for each command.
    pub(crate) fn reserve_in(&self, reservations: &mut Vec<Reservation>, bytes: usize) {
        match reservations.iter_mut().find(|earlier| Arc::ptr_eq(&earlier.used, &self.used)) {
            Some(earlier) => {
                self.used.fetch_add(bytes, Ordering::Relaxed);
                earlier.bytes += bytes;
            }
            None => reservations.push(self.reserve(bytes)),
        }
    }
}

/// A number of bytes charged to a share. Dropping this releases them.
#[derive(Debug)]
pub struct Reservation {
    used: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
