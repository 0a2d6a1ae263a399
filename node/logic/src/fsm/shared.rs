//! The counters that the server and the applier share: how far the state has got, what it is doing,
//! and how much memory requests and results take. These change all the time, so sending them as
//! messages would keep waking the other thread.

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

/// The size that we assume for a method's results until it has returned once. It is a deliberately
/// high guess.
const UNKNOWN_RESULT: usize = 1 << 20;
/// With each call, the expected size of a method's results shrinks by `1 / SHRINK`. The value is
/// arbitrary. After one large result, it halves the estimate about every 22 calls.
const SHRINK: usize = 32;

/// What the server and the applier of one node share.
#[derive(Clone, Debug)]
pub struct Shared {
    pub(crate) budget: Budget,
    /// The call that is running.
    pub activity: Activity,
    pub(crate) limits: Limits,
    /// How far the state has got.
    pub progress: ApplierProgress,
    /// The counters for the threads that write files.
    pub disk: DiskCounters,
    /// The handles of the node's metrics.
    pub metrics: Metrics,
}

impl Shared {
    /// Creates the counters for a node whose service has these commands.
    pub fn new(config: &Config, commands: &[&'static str]) -> Shared {
        let budget = Budget::new(config.memory_budget);
        let limits = Limits {
            result_sizes: ResultSizes::new(commands),
            // A broken connection can lose at most this many bytes of replies, so that is how much
            // a session has to keep.
            max_result_bytes: Some(budget.replies.limit),
            idempotency_cache: config.idempotency_cache as u64,
            ..Limits::default()
        };
        let metrics = Metrics::new(config, budget.clone());
        let activity = Activity::default();
        let disk = DiskCounters::default();
        disk.set_reserve(config.disk_reserve);
        Shared { budget, activity, limits, progress: ApplierProgress::default(), disk, metrics }
    }

    /// Whether the state is at least as new as any that this node showed before it restarted.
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
    /// How many bytes of free space exports, backups and the archive must leave.
    pub fn reserve(&self) -> u64 {
        self.reserve.load(Ordering::Relaxed)
    }

    pub(crate) fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Adds to the progress of an export or a backup that is being written.
    pub fn add_written(&self, bytes: u64) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Removes a file's bytes from the progress, once it is complete or has failed.
    pub fn remove_written(&self, bytes: u64) {
        self.written.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// How far the state has got. The applier writes this, and the server reads it.
#[derive(Clone, Debug, Default)]
pub struct ApplierProgress(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    applied: AtomicUsize,
    confirmed: AtomicUsize,
    unconfirmed_bytes: AtomicU64,
    bytes: AtomicU64,
    is_current: AtomicBool,
}

impl ApplierProgress {
    /// The index up to which the log has been applied.
    pub fn applied(&self) -> Index {
        self.0.applied.load(Ordering::Acquire)
    }

    /// The index up to which a quorum has confirmed our results.
    pub(crate) fn confirmed(&self) -> Index {
        self.0.confirmed.load(Ordering::Acquire)
    }

    /// The size of the applied entries after [`confirmed`](Self::confirmed).
    pub(crate) fn unconfirmed_bytes(&self) -> u64 {
        self.0.unconfirmed_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_applied(&self, applied: Index, results: &Results) {
        self.0.unconfirmed_bytes.store(results.unconfirmed_bytes(), Ordering::Relaxed);
        self.0.confirmed.store(results.confirmed_index(applied), Ordering::Release);
        self.0.applied.store(applied, Ordering::Release);
    }

    /// How many bytes of snapshots and commands the state has processed since the node started.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_bytes(&self, bytes: usize) {
        self.0.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Wraps a reader so that the bytes read from it count as progress.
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
    progress: &'a ApplierProgress,
}

impl Read for Counted<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let length = self.from.read(to)?;
        self.progress.add_bytes(length);
        Ok(length)
    }
}

/// The limits on the memory that results may take.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) backlogged: Backlogged,
    pub(crate) result_sizes: ResultSizes,
    /// How many bytes of a client's latest results its session keeps. `None` keeps as many as it
    /// can.
    pub(crate) max_result_bytes: Option<usize>,
    /// The leader accepts no new idempotency keys while the existing ones take up this many bytes.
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

/// For each write method, the size of its largest recent result, or 0 if it has not returned yet.
///
/// A call of a few bytes may return megabytes. If we admitted calls by their own size, a burst of
/// them could exhaust the memory with their results, so we have to estimate those in advance.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResultSizes(Arc<HashMap<&'static str, AtomicUsize>>);

impl ResultSizes {
    pub(crate) fn new(methods: &[&'static str]) -> ResultSizes {
        ResultSizes(Arc::new(methods.iter().map(|name| (*name, AtomicUsize::new(0))).collect()))
    }

    /// How many bytes we should expect the method's next result to have.
    pub(crate) fn expected(&self, method: &str) -> usize {
        match self.0.get(method).map(|size| size.load(Ordering::Relaxed)) {
            Some(0) => UNKNOWN_RESULT,
            Some(size) => size,
            // There is no such method, so the call will be refused.
            None => 0,
        }
    }

    /// Records that a method has returned a result of this size.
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
    /// Whether the set is non-empty. That is rare, so this usually saves us from taking the lock.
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

    /// Removes and returns the connections for which `has_capacity` is true.
    pub(crate) fn remove_if(
        &self, has_capacity: impl Fn(ConnectionID) -> bool,
    ) -> Vec<ConnectionID> {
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
