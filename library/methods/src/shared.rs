//! What a service store shares with the other threads of its node. They can look at it while the
//! store is busy, so none of these locks is ever held for long.

use crate::clock::Clock;
use crate::header::Header;
use crate::keys::KeyUsage;
use crate::migration::MigrationResult;
use crate::throttle::{Count, Throttle};
use crate::views::Views;
use event_listener::Event;
use little_raft_cluster::Error;
use little_raft_system as system;
use little_raft_system::sync::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::task::Wake;
use std::time::Instant;

pub(crate) struct Shared {
    /// A random ID that distinguishes this service store from all others, including this node's own
    /// before a restart.
    pub(crate) incarnation: u64,
    pub(crate) summary: Mutex<Summary>,
    /// The result of our latest trial, with the value of `Header::steps` during that trial.
    pub(crate) trial_result: Mutex<Option<(u64, MigrationResult)>>,
    /// Set while this node runs a migration, on trial or for real.
    pub(crate) migrating_since: Mutex<Option<Instant>>,
    /// How many queries wait for the state to change, and how many for a view.
    pub(crate) blocked_queries: Count,
    pub(crate) queued_queries: Count,
    /// What the maintenance thread has found wrong in its latest check.
    pub(crate) warnings: Mutex<Vec<String>>,
    /// The methods that we must not call, each with the address of a voter that lacks it.
    pub(crate) lacking: Mutex<BTreeMap<String, String>>,
    pub(crate) clock: Mutex<Clock>,
    pub(crate) views: Mutex<Views>,
    pub(crate) throttle: Mutex<Throttle>,
    /// Why the state must no longer be used. A read can discover such a failure too, but has to
    /// leave it to the maintenance thread to stop the replica.
    pub(crate) failure: OnceLock<String>,
    /// Why the replica has stopped, once it has.
    pub(crate) stop: OnceLock<Error>,
    /// Set to wake the maintenance thread, when the replica stops or when the commands that the
    /// thread submitted to fire timers are applied.
    is_woken: Mutex<bool>,
    woken: Condvar,
    /// Fires after each log entry, and at each tick of the maintenance thread. The ticks let a call
    /// notice that its time is up, without an async runtime.
    pub(crate) changed: Event,
    /// Like `changed`, but only fires at the maintenance thread's ticks.
    ticked: Event,
}

/// The store as of its latest entry.
#[derive(Clone)]
pub(crate) struct Summary {
    pub(crate) header: Header,
    /// When the store needs another entry, usually for a timer, in microseconds since 1970.
    pub(crate) next_tick: Option<u64>,
    pub(crate) keys: KeyUsage,
    /// A counter that grows whenever the user's state may have changed.
    pub(crate) changes: u64,
    /// How many programs this store has enabled since it was opened, which includes a replay.
    pub(crate) enables: u64,
}

impl Shared {
    pub(crate) fn new(header: Header) -> Shared {
        let summary =
            Summary { header, next_tick: None, keys: KeyUsage::default(), changes: 0, enables: 0 };
        Shared {
            incarnation: system::random(),
            summary: Mutex::new(summary),
            trial_result: Mutex::default(),
            migrating_since: Mutex::default(),
            blocked_queries: Count::default(),
            queued_queries: Count::default(),
            warnings: Mutex::default(),
            lacking: Mutex::default(),
            clock: Mutex::default(),
            views: Mutex::default(),
            throttle: Mutex::default(),
            failure: OnceLock::new(),
            stop: OnceLock::new(),
            is_woken: Mutex::default(),
            woken: Condvar::default(),
            changed: Event::new(),
            ticked: Event::new(),
        }
    }

    pub(crate) fn header(&self) -> Header {
        self.summary.lock().header.clone()
    }

    /// The result of the trial that `header` names, if this node has run that trial.
    pub(crate) fn trial_result_for(&self, header: &Header) -> Option<MigrationResult> {
        let (steps, trial_result) = self.trial_result.lock().clone()?;
        (steps == header.steps).then_some(trial_result)
    }

    /// Blocks the maintenance thread until the deadline, or until somebody wakes it.
    pub(crate) fn sleep_until(&self, deadline: Instant) {
        let mut is_woken = self.is_woken.lock();
        self.woken.wait_while(&mut is_woken, Some(deadline), |is_woken| !is_woken);
        *is_woken = false;
    }

    pub(crate) fn announce(&self) {
        self.changed.notify(usize::MAX);
    }

    pub(crate) fn announce_tick(&self) {
        self.announce();
        self.ticked.notify(usize::MAX);
    }

    /// Resolves with the first `Some` that `look` returns. `look` runs again whenever `changed`
    /// fires.
    pub(crate) async fn wait_for<R>(&self, look: impl Fn() -> Option<R>) -> Result<R, Error> {
        self.wait_on(&self.changed, look).await
    }

    /// Like [`wait_for`](Self::wait_for), but `look` only runs at each tick of the maintenance
    /// thread, so that many callers can wait without slowing the writes down.
    pub(crate) async fn wait_idly_for<R>(&self, look: impl Fn() -> Option<R>) -> Result<R, Error> {
        self.wait_on(&self.ticked, look).await
    }

    async fn wait_on<R>(&self, event: &Event, look: impl Fn() -> Option<R>) -> Result<R, Error> {
        loop {
            let fired = event.listen();
            if let Some(reason) = self.stop.get() {
                return Err(reason.clone());
            }
            if let Some(found) = look() {
                return Ok(found);
            }
            fired.await;
        }
    }
}

/// Wakes the maintenance thread.
impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        *self.is_woken.lock() = true;
        self.woken.notify_one();
    }
}
