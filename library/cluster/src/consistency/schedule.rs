//! When a replica asks the leader for a round.

use crate::api::config::Config;
use crate::protocol::check::{Hashing, Urgency};
use std::mem::take;
use std::time::{Duration, Instant};

pub(super) struct Schedule {
    /// The time between two routine rounds, or `None` if the check is off.
    interval: Option<Duration>,
    /// For how long we serve after a start before we ask for a round.
    first_round_delay: Duration,
    /// When we ask the leader. `None` if we need no round, so that an idle group stays idle, and
    /// always `None` if the check is off.
    ask_at: Option<Instant>,
    /// Whether the next round would tell us anything new.
    is_useful: bool,
    /// Whether we need a round at once. This stays set until a round begins.
    is_urgent: bool,
}

/// How long we wait before we ask for a round that is not urgent.
#[derive(Clone, Copy)]
pub(super) enum Delay {
    /// We have yet to take part in a round since our start.
    FirstRound,
    Intervals(u32),
    /// Don't ask at all, because our data has to be replaced whatever a round finds.
    Forever,
}

impl Schedule {
    pub(super) fn new(config: &Config) -> Schedule {
        let interval = config.consistency_check_interval;
        Schedule {
            interval,
            first_round_delay: interval.unwrap_or_default().min(config.longest_election_timeout()),
            ask_at: None,
            is_useful: true,
            is_urgent: false,
        }
    }

    /// Whether the consistency check is switched on.
    pub(super) fn is_on(&self) -> bool {
        self.interval.is_some()
    }

    /// Schedules a request, unless one is scheduled already.
    pub(super) fn want_round(&mut self, delay: Delay, now: Instant) {
        let Some(interval) = self.interval else { return };
        let delay = match delay {
            Delay::Forever => return,
            Delay::Intervals(count) if !self.is_urgent => interval.saturating_mul(count),
            Delay::Intervals(_) | Delay::FirstRound => self.first_round_delay,
        };
        self.ask_at = self.ask_at.or_else(|| now.checked_add(delay));
    }

    /// Asks for a round at once, and keeps asking until one begins.
    pub(super) fn want_urgent_round(&mut self, now: Instant) {
        if self.is_on() {
            self.is_urgent = true;
            self.ask_at = Some(now);
        }
    }

    /// Makes the next call of `take_request` schedule a request.
    pub(super) fn want_another_round(&mut self) {
        self.is_useful = true;
    }

    pub(super) fn cancel(&mut self) {
        self.ask_at = None;
    }

    /// Schedules the request anew. We call this once we have caught up after a start, because the
    /// delay counts from then.
    pub(super) fn restart(&mut self, delay: Delay, now: Instant) {
        self.ask_at = self.is_urgent.then_some(now);
        self.want_round(delay, now);
    }

    /// A round has begun. If our state `is_lossy`, a round that hashes it directly is of no use to
    /// us, but our report makes the leader change the hashing for the next round.
    pub(super) fn on_round(&mut self, hashing: Hashing, is_lossy: bool) {
        self.ask_at = None;
        self.is_urgent = false;
        self.is_useful = is_lossy && hashing == Hashing::Direct;
    }

    /// Whether we should ask the leader for a round now. We keep asking until a round begins. If a
    /// round `is_awaited`, we ask for it even though the state has not changed.
    ///
    /// A round costs several fsyncs, which would hold up the elections of other groups on a slow
    /// disk. So the interval is stretched by the same factor as the election timeout.
    pub(super) fn take_request(
        &mut self, delay: Delay, is_awaited: bool, stretch: u32, now: Instant,
    ) -> Option<Urgency> {
        debug_assert!(self.is_on() || self.ask_at.is_none(), "we want a round without a check");
        if take(&mut self.is_useful) || is_awaited {
            self.want_round(delay, now);
        }
        let extra_intervals = if self.is_urgent { 0 } else { stretch - 1 };
        let extra = self.interval.unwrap_or_default().saturating_mul(extra_intervals);
        self.ask_at.take_if(|at| now >= *at && now - *at >= extra)?;
        self.want_round(delay, now);
        Some(if self.is_urgent { Urgency::Now } else { Urgency::Routine })
    }
}
