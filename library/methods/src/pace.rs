//! Decides how fast the leader ticks while a timer has a backlog.
//!
//! Each command only lets a timer fire a hundred times, and all nodes have to agree on that number.
//! But the leader is free to submit more commands. So during a backlog it submits a burst of ticks,
//! and the next burst as soon as that one is applied.
//!
//! A timer that does nothing stays due as well, and must not make us fill the log. If a timer's due
//! time advances, we know that it is getting somewhere. If not, it may be broken, or many things
//! may be due at the same instant. We cannot tell which, so it gets a limited number of ticks.

use crate::header::Header;
use std::time::{Duration, Instant};

/// A timer fires up to this much late, and a call may take this much longer to notice its timeout.
pub(crate) const TICK: Duration = Duration::from_millis(50);
/// This many ticks make 6,400 calls, which take longer than it takes to commit them.
const MAX_BURST: usize = 64;
/// We give up hurrying after this many ticks without visible progress. They are enough for a million
/// things that are due at once, and only take some tens of kilobytes in the log.
pub(crate) const MAX_BLIND_TICKS: usize = 10_000;

#[derive(Default)]
pub(crate) struct Pace {
    /// The cluster time at which a backlog last made visible progress, and our ticks since then.
    progress_at: u64,
    blind_ticks: usize,
    /// The size of the latest burst, and when we submitted it. `None` unless we are in a hurry.
    burst: Option<(usize, Instant)>,
}

impl Pace {
    /// How many ticks to submit. Call this when a tick is due, and the previous ones are done.
    pub(crate) fn next_ticks(&mut self, header: &Header, now: Instant) -> usize {
        let previous = self.burst.take();
        // A timer that has used up its calls has a failure without a backoff, and that failure
        // starts anew whenever the due time advances.
        let backlogs = header.timer_failures.values().filter(|it| it.retry_at <= header.time);
        let Some(progress_at) = backlogs.map(|failure| failure.since).max() else { return 1 };
        if progress_at != self.progress_at {
            self.progress_at = progress_at;
            self.blind_ticks = 0;
        }
        if self.blind_ticks >= MAX_BLIND_TICKS {
            return 1;
        }
        // Writes wait behind a burst, so a slow timer gets small ones.
        let ticks = match previous {
            Some((ticks, at)) if now - at < TICK => (2 * ticks).min(MAX_BURST),
            Some((ticks, _)) => ticks.div_ceil(2),
            None => 1,
        };
        self.blind_ticks += ticks;
        self.burst = Some((ticks, now));
        ticks
    }

    /// Whether the next ticks should follow the latest ones without a pause.
    pub(crate) fn is_in_a_hurry(&self) -> bool {
        self.burst.is_some()
    }
}
