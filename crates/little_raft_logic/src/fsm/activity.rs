//! Which code of the user the applier runs, so that a call that hangs or kills the process has a
//! name.

use crate::proto::frame::Origin;
use crate::proto::status::CallSite;
use little_raft::Index;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Keeps a call site where the next process finds it.
pub(crate) type Journal = Arc<dyn Fn(&CallSite) + Send + Sync>;

/// The applier writes this, and the server reads it.
#[derive(Clone, Default)]
pub struct Activity {
    running: Arc<Mutex<Running>>,
    is_migrating: Arc<AtomicBool>,
    pub journal: Option<Journal>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Running {
    /// Grows with each call.
    pub(crate) serial: u64,
    /// The method is empty while the applier is idle.
    pub(crate) site: CallSite,
    /// Who waits for it, if it is a query.
    pub(crate) origin: Option<Origin>,
}

impl Activity {
    fn lock(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The call that is running. A migration does not count: it may take as long as it likes, and
    /// a liveness probe that killed the node would only make it start over.
    pub(crate) fn running(&self) -> Option<Running> {
        let running = self.lock();
        let counts = !running.site.method.is_empty() && !self.is_migrating();
        counts.then(|| running.clone())
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.is_migrating.load(Ordering::Relaxed)
    }

    pub(crate) fn set_migrating(&self, is_migrating: bool) {
        self.is_migrating.store(is_migrating, Ordering::Relaxed);
    }

    /// A call that changes nothing begins.
    pub(crate) fn begin(&self, method: &str, index: Index, origin: Option<Origin>) {
        self.set(method, index, false, origin);
    }

    pub(crate) fn begin_write(&self, method: &str, index: Index) {
        self.set(method, index, true, None);
    }

    /// Calls of one method at one log index cost one write to the journal together.
    fn set(&self, method: &str, index: Index, is_write: bool, origin: Option<Origin>) {
        let mut running = self.lock();
        running.serial += 1;
        running.origin = origin;
        let site = &running.site;
        if site.method == method && site.index == index && site.is_write == is_write {
            return;
        }
        running.site = CallSite { method: method.into(), index, is_write };
        let site = running.site.clone();
        // The server must not wait for the disk.
        drop(running);
        if let Some(journal) = &self.journal {
            journal(&site);
        }
    }

    pub(crate) fn end(&self) {
        self.begin("", 0, None);
    }
}

impl fmt::Debug for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.running.fmt(f)
    }
}
