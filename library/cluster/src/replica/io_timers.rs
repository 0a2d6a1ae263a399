//! What a replica's threads are busy with. Other threads can look at this while they hang, so none
//! of these locks is ever held for long.

use crate::protocol::stats::GroupHealth;
use crate::storage::crash_marker::CommandPlace;
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::time::{Duration, Instant};

#[derive(Default)]
pub(crate) struct Watch {
    log: Mutex<LogWrites>,
    /// Since when a store's thread has been working on its current entry or checkpoint.
    store_busy_since: Mutex<Option<Instant>>,
    /// The latest overview of the current leader.
    pub(super) group_health: Mutex<Option<GroupHealth>>,
    /// Why the latest snapshot or export has failed, if it has.
    pub(super) snapshot_error: Mutex<Option<String>>,
    /// The size of the latest snapshot or export that had any bytes.
    pub(super) snapshot_bytes: Mutex<u64>,
    /// The command in which the previous run died.
    pub(super) fatal_command: Mutex<Option<CommandPlace>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LogWrite {
    pub(super) time: Duration,
    pub(super) finished_at: Instant,
}

#[derive(Default)]
struct LogWrites {
    busy_since: Option<Instant>,
    latest: Option<LogWrite>,
}

impl Watch {
    pub(super) fn time_write<R>(&self, write: impl FnOnce() -> R) -> R {
        let began = system::now();
        self.log.lock().busy_since = Some(began);
        let result = write();
        let finished_at = system::now();
        let latest = Some(LogWrite { time: finished_at - began, finished_at });
        *self.log.lock() = LogWrites { busy_since: None, latest };
        result
    }

    pub(super) fn latest_write(&self) -> Option<LogWrite> {
        self.log.lock().latest
    }

    /// How long the current write to the log has taken so far, if there is one.
    pub(super) fn writing_for(&self, now: Instant) -> Option<Duration> {
        Some(now - self.log.lock().busy_since?)
    }

    pub(super) fn time_store(&self, work: impl FnOnce()) {
        *self.store_busy_since.lock() = Some(system::now());
        work();
        *self.store_busy_since.lock() = None;
    }

    pub(super) fn store_busy_for(&self, now: Instant) -> Duration {
        self.store_busy_since.lock().map_or(Duration::ZERO, |since| now - since)
    }
}
