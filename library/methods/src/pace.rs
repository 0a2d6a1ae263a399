//! Decides how fast the leader ticks while a timer has a backlog.
//!
//! A timer fires at most a hundred times per command, and all nodes have to agree on that limit.
//! But the leader is free to submit more commands. So during a backlog it submits a burst of
//! *ticks*, which are empty commands, and the next burst as soon as the previous one is applied.
//!
//! A broken timer also stays due, and must not make us fill the log. If a timer's due time
//! advances, we know that it is making progress. If not, it may be broken, or many items may be due
//! at the same instant. We cannot tell which, so it gets a limited number of ticks.

use crate::header::Header;
use std::time::{Duration, Instant};

/// How often the maintenance thread wakes up. A timer may fire this much too late, and a call may
/// take this much longer to notice its timeout.
pub(crate) const TICK: Duration = Duration::from_millis(50);
/// The most ticks (empty commands that fire timers) that we submit at once. They can fire a timer
/// 6,400 times, which takes longer than committing them, so a larger burst would gain little.
const MAX_BURST: usize = 64;
/// We stop sending bursts of ticks once this many have not advanced any timer's due time, because
/// the timer may be broken. The limit is enough for a million items that are due at once, and only
/// takes some tens of kilobytes in the log.
pub(crate) const MAX_BLIND_TICKS: usize = 10_000;

#[derive(Default)]
pub(crate) struct Pace {
    /// The cluster time at which an overdue timer last advanced its due time, and how many ticks we
    /// have submitted since then.
    progress_at: u64,
    blind_ticks: usize,
    /// The size of the latest burst, and when we submitted it. `None` unless we are sending bursts.
    burst: Option<(usize, Instant)>,
}

impl Pace {
    /// How many ticks (empty commands that fire timers) to submit. Call this when a tick is due,
    /// and the previous ones are done.
    pub(crate) fn next_ticks(&mut self, header: &Header, now: Instant) -> usize {
        let previous = self.burst.take();
        // A timer that hits the limit of calls per command is recorded as a failure with no
        // backoff. That failure's `since` is reset whenever the timer's due time advances.
        let backlogs = header.timer_failures.values().filter(|it| it.retry_at <= header.time);
        let Some(progress_at) = backlogs.map(|failure| failure.since).max() else { return 1 };
        if progress_at != self.progress_at {
            self.progress_at = progress_at;
            self.blind_ticks = 0;
        }
        if self.blind_ticks >= MAX_BLIND_TICKS {
            return 1;
        }
        // Writes queue behind a burst, so we halve its size if the previous one was slow.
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
