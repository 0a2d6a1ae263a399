//! What keeps the memory of a node limited: it counts the requests that are not done yet, and notices clients that do
//! not read their answers.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// While more bytes of answers than this wait for a client, its further queries wait too.
pub(crate) const MAX_UNREAD: usize = 16 << 20;

/// What a node remembers about a request beside its content, roughly.
const OVERHEAD: usize = 128;

/// Counts the bytes of all requests that are not done yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    bytes: Arc<AtomicUsize>,
}

/// Some requests that are not done yet. They count until this is dropped.
#[derive(Debug)]
pub(crate) struct Underway {
    backlog: Backlog,
    bytes: usize,
}

impl Backlog {
    /// Counts requests that have this many bytes together.
    pub(crate) fn add(&self, requests: usize, bytes: usize) -> Underway {
        let bytes = bytes + requests * OVERHEAD;
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Underway { backlog: self.clone(), bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Underway {
    fn drop(&mut self) {
        self.backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The connections of clients whose unread answers exceed [`MAX_UNREAD`]. The loop of the node changes this, and the thread of
/// the state looks at it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unread {
    connections: Arc<Mutex<HashSet<u64>>>,
    /// Whether there is any. That is seldom so, and then nobody needs the lock.
    has_any: Arc<AtomicBool>,
}

impl Unread {
    fn lock(&self) -> MutexGuard<'_, HashSet<u64>> {
        self.connections.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(crate) fn insert(&self, connection: u64) {
        self.lock().insert(connection);
        self.has_any.store(true, Ordering::Release);
    }

    pub(crate) fn contains(&self, connection: u64) -> bool {
        self.has_any.load(Ordering::Acquire) && self.lock().contains(&connection)
    }

    /// Removes those for which this holds, and returns them.
    pub(crate) fn remove_if(&self, has_room: impl Fn(u64) -> bool) -> Vec<u64> {
        if !self.has_any.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut connections = self.lock();
        let removed = connections.extract_if(|id| has_room(*id)).collect();
        self.has_any.store(!connections.is_empty(), Ordering::Release);
        removed
    }
}
