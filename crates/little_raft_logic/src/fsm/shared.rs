//! The counters that the server and the applier share, so that neither wakes the other for them:
//! how far the state is, what it does, and how much memory requests and results take.

use crate::budget::Budget;
use crate::config::Config;
use crate::fsm::activity::Activity;
use crate::fsm::results::Results;
use crate::metrics::Metrics;
use crate::proto::frame::ConnectionID;
use foldhash::HashMap;
use little_raft::Index;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// Until a method has returned for the first time, its results are expected to have so many bytes.
const UNKNOWN_RESULT: usize = 1 << 20;
/// With each call, the expected size of a method's results shrinks by one of this many parts.
const SHRINK: usize = 32;

/// What the server and the applier of one node share.
#[derive(Clone, Debug)]
pub struct Shared {
    pub(crate) budget: Budget,
    /// The call that is running.
    pub activity: Activity,
    pub(crate) limits: Limits,
    /// How far the state has come.
    pub progress: Progress,
    /// What the threads that write files need to know, and have done.
    pub disk: DiskCounters,
    /// The handles of the node's metrics.
    pub metrics: Metrics,
}

impl Shared {
    /// The counters of a node whose service has these commands.
    pub fn new(config: &Config, commands: &[&'static str]) -> Shared {
        let budget = Budget::new(config.memory_budget);
        let limits = Limits {
            result_sizes: ResultSizes::new(commands),
            // A session keeps as many bytes of results as a broken connection can lose.
            max_result_bytes: Some(budget.replies.limit),
            idempotency_cache: config.idempotency_cache as u64,
            ..Limits::default()
        };
        let metrics = Metrics::new(config, budget.clone());
        let activity = Activity::default();
        let disk = DiskCounters::default();
        disk.set_reserve(config.disk_reserve);
        Shared { budget, activity, limits, progress: Progress::default(), disk, metrics }
    }

    /// Whether the state is no older than any that this node has shown before its restart.
    pub fn is_current(&self) -> bool {
        self.progress.is_current()
    }
}

/// What the server shares with the threads that write files.
#[derive(Clone, Debug, Default)]
pub struct DiskCounters {
    reserve: Arc<AtomicU64>,
    written: Arc<AtomicU64>,
}

impl DiskCounters {
    /// The bytes of free space that exports, backups and the archive must leave.
    pub fn reserve(&self) -> u64 {
        self.reserve.load(Ordering::Relaxed)
    }

    pub(crate) fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Counts bytes of an export or a backup that is being written.
    pub fn add_written(&self, bytes: u64) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Takes all the bytes of such a file back, once it is complete or has failed.
    pub fn remove_written(&self, bytes: u64) {
        self.written.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// How far the state is. The applier writes this, and the server reads it.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    applied: AtomicUsize,
    agreed: AtomicUsize,
    unconfirmed_bytes: AtomicU64,
    bytes: AtomicU64,
    is_current: AtomicBool,
}

impl Progress {
    /// The index up to which the log is applied.
    pub fn applied(&self) -> Index {
        self.0.applied.load(Ordering::Acquire)
    }

    /// The index up to which a quorum has had the same results.
    pub(crate) fn agreed(&self) -> Index {
        self.0.agreed.load(Ordering::Acquire)
    }

    /// The size of the applied entries after [`agreed`](Self::agreed).
    pub(crate) fn unconfirmed_bytes(&self) -> u64 {
        self.0.unconfirmed_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_applied(&self, applied: Index, results: &Results) {
        self.0.unconfirmed_bytes.store(results.unconfirmed_bytes(), Ordering::Relaxed);
        self.0.agreed.store(results.agreed_index(applied), Ordering::Release);
        self.0.applied.store(applied, Ordering::Release);
    }

    /// The bytes of snapshots and commands that the state has taken in since the start.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_bytes(&self, bytes: usize) {
        self.0.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts the bytes that are read.
    pub(crate) fn count<'a>(&'a self, from: &'a mut dyn Read) -> impl Read + 'a {
        Counted { from, progress: self }
    }

    pub(crate) fn is_current(&self) -> bool {
        self.0.is_current.load(Ordering::Acquire)
    }

    pub(crate) fn mark_current(&self) {
        self.0.is_current.store(true, Ordering::Release);
    }
}

struct Counted<'a> {
    from: &'a mut dyn Read,
    progress: &'a Progress,
}

impl Read for Counted<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let length = self.from.read(to)?;
        self.progress.add_bytes(length);
        Ok(length)
    }
}

/// What bounds the memory of results.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) backlogged: Backlogged,
    pub(crate) result_sizes: ResultSizes,
    /// The bytes of a client's latest results that its session keeps. `None` keeps all.
    pub(crate) max_result_bytes: Option<usize>,
    /// While idempotency keys take this many bytes, the leader accepts no new ones.
    idempotency_cache: u64,
    key_bytes: Arc<AtomicU64>,
}

impl Limits {
    pub(crate) fn keys_are_full(&self) -> bool {
        self.key_bytes.load(Ordering::Relaxed) >= self.idempotency_cache
    }

    pub(crate) fn set_key_bytes(&self, bytes: u64) {
        self.key_bytes.store(bytes, Ordering::Relaxed);
    }
}

/// For each method that changes the state: the size of its largest recent result, or 0 before the
/// first one. A call of a few bytes may return megabytes, so a node must know that before it takes
/// in many such calls.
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

/// The connections that have too many unsent replies. The server writes this, and the applier reads
/// it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlogged {
    connections: Arc<Mutex<BTreeSet<ConnectionID>>>,
    /// Whether there is any. That is seldom so, and then nobody needs the lock.
    has_any: Arc<AtomicBool>,
}

impl Backlogged {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<ConnectionID>> {
        self.connections.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(crate) fn insert(&self, connection: ConnectionID) {
        self.lock().insert(connection);
        self.has_any.store(true, Ordering::Release);
    }

    pub(crate) fn contains(&self, connection: ConnectionID) -> bool {
        self.has_any.load(Ordering::Acquire) && self.lock().contains(&connection)
    }

    /// Removes those for which this holds, and returns them.
    pub(crate) fn remove_if(&self, has_capacity: impl Fn(u64) -> bool) -> Vec<u64> {
        if !self.has_any.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut connections = self.lock();
        let removed = connections.extract_if(.., |id| has_capacity(*id)).collect();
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
