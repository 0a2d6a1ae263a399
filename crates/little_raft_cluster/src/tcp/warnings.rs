//! Keeps a lasting problem from flooding the log.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A misconfigured peer causes the same warning several times a second. We repeat it no more often
/// than this.
const INTERVAL: Duration = Duration::from_secs(10);
/// A peer can cause any number of different warnings. Beyond this many in one interval, which is
/// more than anybody reads, we drop them.
const MAX_RECENT: usize = 128;

#[derive(Default)]
pub(super) struct Warnings {
    /// The warnings logged within the last [`INTERVAL`], and when each was logged.
    recent: Mutex<BTreeMap<String, Instant>>,
}

impl Warnings {
    pub(super) fn warn(&self, text: String) {
        let mut recent = self.recent.lock();
        recent.retain(|_, logged_at| logged_at.elapsed() < INTERVAL);
        if recent.len() < MAX_RECENT && !recent.contains_key(&text) {
            log::warn!("{text}");
            recent.insert(text, Instant::now());
        }
    }
}
