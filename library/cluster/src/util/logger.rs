//! Keeps a lasting problem from flooding the log, and a passing one from showing up in it.

use super::subjects::NETWORK;
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

/// A misconfigured peer causes the same warning several times a second. We repeat it no more often
/// than this.
const INTERVAL: Duration = Duration::from_secs(10);
/// A problem that is over sooner than this is just a peer that is starting or restarting.
pub(crate) const LASTING: Duration = Duration::from_secs(1);
/// A peer can cause any number of different warnings. Beyond this many in one interval, which is
/// more than anybody reads, we drop them.
const MAX_RECENT: usize = 128;

/// Logs warnings about a replica or a process.
pub(crate) struct Logger {
    /// What each line begins with, such as "replica 3 of orders".
    name: String,
    /// The problems that began within the last [`INTERVAL`].
    recent: Mutex<BTreeMap<String, Problem>>,
}

struct Problem {
    since: Instant,
    /// When we consider the problem to be over.
    until: Instant,
    is_logged: bool,
}

impl Logger {
    pub(crate) fn new(name: String) -> Logger {
        Logger { name, recent: Mutex::default() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Removes a warning from the recent ones, because its problem is over.
    pub(crate) fn forget(&self, text: &str) {
        self.recent.lock().remove(text);
    }

    pub(crate) fn forget_recent(&self) {
        self.recent.lock().clear();
    }

    /// The warnings that we have logged in the last few seconds, unless their cause is gone.
    pub(crate) fn recent(&self) -> Vec<String> {
        let now = system::now();
        let is_current = |problem: &Problem| problem.is_logged && now < problem.until;
        let recent = self.recent.lock();
        recent.iter().filter(|(_, it)| is_current(it)).map(|(text, _)| text.clone()).collect()
    }

    /// Explains why we ignore something that is harmless.
    pub(crate) fn ignore(&self, what_and_why: fmt::Arguments<'_>) {
        log::debug!(target: NETWORK, "{} ignores {what_and_why}", self.name);
    }

    /// `subject` is one of [`subjects`](super::subjects).
    pub(crate) fn warn(&self, subject: &str, text: &str) {
        self.warn_after(Duration::ZERO, subject, text);
    }

    /// Only warns if the same problem is reported again a while later.
    pub(crate) fn warn_if_lasting(&self, subject: &str, text: &str) {
        self.warn_after(LASTING, subject, text);
    }

    fn warn_after(&self, delay: Duration, target: &str, text: &str) {
        let now = system::now();
        let mut recent = self.recent.lock();
        recent.retain(|_, problem| now - problem.since < INTERVAL);
        if recent.len() >= MAX_RECENT && !recent.contains_key(text) {
            return;
        }
        let problem = recent.entry(text.to_string());
        let problem =
            problem.or_insert(Problem { since: now, until: now + INTERVAL, is_logged: false });
        // This kind of problem is reported for as long as it lasts, so silence means that it is over.
        if !delay.is_zero() {
            problem.until = now + delay;
        }
        if !problem.is_logged && now - problem.since >= delay {
            problem.is_logged = true;
            drop(recent);
            log::warn!(target: target, "{} {text}", self.name);
        }
    }
}
