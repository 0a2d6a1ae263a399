//! The memory budget of a node. Each use has a share of its own, so that none can starve what would
//! free it. `docs/limits.md` says what happens when a share is used up.
//!
//! A share is asked for capacity before bytes are taken in. So it is exceeded by one request at
//! most.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// What a node remembers about a request beside its content, roughly.
pub(crate) const REQUEST_OVERHEAD: usize = 128;

#[derive(Clone, Debug)]
pub(crate) struct Budget {
    /// Large requests that are still arriving.
    pub(crate) uploads: Share,
    /// Commands, until they are applied or abandoned, even if their client has gone.
    pub(crate) commands: Share,
    /// Queries, until they are first run.
    pub(crate) queries: Share,
    /// Queries that are parked, until they are answered.
    pub(crate) parked: Share,
    /// The results that admitted commands are expected to have. Unsent replies count as well.
    pub(crate) replies: Share,
    /// At a follower: entries that are not applied. At the leader: commands that peers forward.
    pub(crate) replication: Share,
}

impl Budget {
    /// Divides so many bytes. The last quarter is for the results that sessions keep.
    pub(crate) fn new(bytes: usize) -> Budget {
        let share = |parts: usize| Share { used: Arc::default(), limit: bytes.div_ceil(parts) };
        Budget {
            uploads: share(8),
            commands: share(8),
            queries: share(16),
            parked: share(16),
            replies: share(8),
            replication: share(4),
        }
    }

    /// Each share, with its name in metrics.
    pub(crate) fn shares(&self) -> [(&'static str, &Share); 6] {
        [
            ("uploads", &self.uploads),
            ("commands", &self.commands),
            ("queries", &self.queries),
            ("parked", &self.parked),
            ("replies", &self.replies),
            ("replication", &self.replication),
        ]
    }
}

/// A part of the budget. Clones count together.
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
}

/// Bytes of a share. They count until this is dropped.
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
