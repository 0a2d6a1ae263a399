//! Times the writes to the log and the calls to the store. Other threads can see how long the
//! current write or call has been running, which is how we tell a hung disk from a hung store.

use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::time::{Duration, Instant};

#[derive(Default)]
pub(crate) struct IoTimers {
    log: Mutex<LogWrites>,
    /// Since when a store's thread has been working on its current command, commit or checkpoint.
    store_busy_since: Mutex<Option<Instant>>,
    /// The name of the command that the store is applying, if it has one.
    command: Mutex<Option<&'static str>>,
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

impl IoTimers {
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
        self.set_command(None);
    }

    /// The store has applied a command, so it is not stuck, however long its batch may take.
    pub(super) fn on_store_progress(&self, now: Instant) {
        if let Some(since) = &mut *self.store_busy_since.lock() {
            *since = now;
        }
        self.set_command(None);
    }

    pub(super) fn set_command(&self, name: Option<&'static str>) {
        *self.command.lock() = name;
    }

    pub(super) fn command(&self) -> Option<&'static str> {
        *self.command.lock()
    }

    pub(super) fn store_busy_for(&self, now: Instant) -> Duration {
        self.store_busy_since.lock().map_or(Duration::ZERO, |it| now.saturating_duration_since(it))
    }
}
