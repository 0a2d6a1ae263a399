//! What keeps the memory of a node limited: it counts the requests that are not done yet, with the results that they
//! will have, and notices clients that do not read their answers.

use foldhash::HashMap;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// What a node remembers about a request beside its content, roughly.
const OVERHEAD: usize = 128;
/// Until a method has returned for the first time, its results are expected to have so many bytes.
const UNKNOWN_RESULT: usize = 1 << 20;
/// With each call, the expected size of a method's results shrinks by one of this many parts.
const SHRINK: usize = 32;

/// What the loop of a node and the thread of its state both know about its memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) unread: Unread,
    pub(crate) result_sizes: ResultSizes,
    /// The latest results of one client that are kept in its session, in bytes. `None` keeps all.
    pub(crate) max_results: Option<usize>,
    /// While the keys of calls take this many bytes, the leader accepts no new ones.
    pub(crate) max_keys: u64,
    /// How many bytes they take.
    pub(crate) key_bytes: Arc<AtomicU64>,
}

impl Limits {
    pub(crate) fn keys_are_full(&self) -> bool {
        self.key_bytes.load(Ordering::Relaxed) >= self.max_keys
    }
}

/// For each method that changes the state: the size of its largest recent result, or 0 before the first one. A call of
/// a few bytes may return megabytes, so a node must know that before it takes in many such calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResultSizes(Arc<HashMap<&'static str, AtomicUsize>>);

impl ResultSizes {
    pub(crate) fn new(methods: &[&'static str]) -> ResultSizes {
        ResultSizes(Arc::new(methods.iter().map(|name| (*name, AtomicUsize::new(0))).collect()))
    }

    /// How many bytes the next result of a method may have.
    pub(crate) fn expected(&self, method: &str) -> usize {
        match self.0.get(method).map(|size| size.load(Ordering::Relaxed)) {
            Some(0) => UNKNOWN_RESULT,
            Some(size) => size,
            // There is no such method, so the call is refused.
            None => 0,
        }
    }

    /// A method has returned so many bytes.
    pub(crate) fn record(&self, method: &str, bytes: usize) {
        let Some(size) = self.0.get(method) else { return };
        let before = size.load(Ordering::Relaxed);
        let next = bytes.max(before - before.div_ceil(SHRINK));
        if next != before {
            size.store(next, Ordering::Relaxed);
        }
    }
}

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

/// The connections of clients whose unread answers exceed [`MAX_UNREAD`](crate::wire::network::MAX_UNREAD). The loop of
/// the node changes this, and the thread of the state looks at it.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_large_result_is_expected_again_for_a_while() {
        let sizes = ResultSizes::new(&["take"]);
        sizes.record("take", 100 << 20);
        sizes.record("take", 10);
        assert!(sizes.expected("take") > 90 << 20);
        for _ in 0..500 {
            sizes.record("take", 10);
        }
        assert_eq!(sizes.expected("take"), 10);
    }
}
