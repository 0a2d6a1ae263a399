//! Tracks which of the user's code the applier is running, so that we can name a call that hangs or
//! kills the process.

use crate::proto::frame::Origin;
use crate::proto::status::CallSite;
use little_raft::Index;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The name under which we report the checkpoint of a durable state.
pub(crate) const CHECKPOINT: &str = "Durable::checkpoint";

/// The name under which we report whatever the applier does between calls.
const BETWEEN_CALLS: &str = "apply thread";

/// Stores a call site where the next process can find it after a crash.
pub(crate) type Journal = Arc<dyn Fn(&CallSite) + Send + Sync>;

/// What the applier is doing. The applier writes this, and the server reads it.
#[derive(Clone, Default)]
pub struct Activity {
    running: Arc<Mutex<Running>>,
    is_migrating: Arc<AtomicBool>,
    pub journal: Option<Journal>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Running {
    /// Increases with each call, which distinguishes one long call from many short ones.
    pub(crate) serial: u64,
    stage: Stage,
    pub(crate) site: CallSite,
    /// If the call is a query, where its reply goes.
    pub(crate) origin: Option<Origin>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    BetweenCalls,
    InCall,
}

impl Activity {
    fn lock(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The call that is running, for the watchdog.
    pub(crate) fn running(&self) -> Option<Running> {
        let running = self.lock();
        (running.stage != Stage::Idle).then(|| running.clone())
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.is_migrating.load(Ordering::Relaxed)
    }

    pub(crate) fn set_migrating(&self, is_migrating: bool) {
        self.is_migrating.store(is_migrating, Ordering::Relaxed);
    }

    /// Records that the applier is no longer idle. It can hang outside of any call too, for example
    /// in the logger. That is not worth a write to the journal.
    pub(crate) fn wake(&self, index: Index) {
        let mut running = self.lock();
        if running.stage == Stage::Idle {
            running.stage = Stage::BetweenCalls;
            running.serial += 1;
            running.site = CallSite::thread(BETWEEN_CALLS, index);
        }
    }

    /// Records the start of a call that is not a write.
    pub(crate) fn begin(&self, method: &str, index: Index, origin: Option<Origin>) {
        self.set(method, index, false, origin);
    }

    pub(crate) fn begin_write(&self, method: &str, index: Index) {
        self.set(method, index, true, None);
    }

    /// Consecutive calls to the same method at the same log index only write to the journal once.
    fn set(&self, method: &str, index: Index, is_write: bool, origin: Option<Origin>) {
        let mut running = self.lock();
        running.serial += 1;
        running.stage = Stage::InCall;
        running.origin = origin;
        let site = &running.site;
        if site.method == method && site.index == index && site.is_write == is_write {
            return;
        }
        running.site = CallSite { method: method.into(), index, is_write };
        let site = running.site.clone();
        // Release the lock first, so that the server never has to wait for the disk.
        drop(running);
        if let Some(journal) = &self.journal {
            journal(&site);
        }
    }

    /// Marks the applier as idle, but only once it has written that to the journal. If the disk
    /// hangs in that write, the watchdog must still see a call that does not return.
    pub(crate) fn end(&self) {
        let mut running = self.lock();
        let was_in_call = running.stage == Stage::InCall;
        running.origin = None;
        drop(running);
        if was_in_call && let Some(journal) = &self.journal {
            journal(&CallSite::default());
        }
        let mut running = self.lock();
        running.stage = Stage::Idle;
        running.site = CallSite::default();
    }
}

impl fmt::Debug for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.running.fmt(f)
    }
}
