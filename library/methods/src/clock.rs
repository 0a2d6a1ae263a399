//! The cluster time, which `now()` returns, and by which timers fire and idempotency keys expire.
//!
//! A method must see the same time on every node, so the leader stamps each log entry with a time.
//! The leader's own wall clock won't do for that. The time must never go back, so one leader whose
//! clock is a year ahead would leave its mark for good. We follow three rules:
//!
//! 1. **A quorum decides.** Each node publishes its wall clock in its note, and we take the latest
//!    time that a quorum of the voters has reached. Without a quorum of notes, the time is unknown,
//!    and calls wait.
//! 2. **The time never goes back,** because the state keeps the greatest of all stamps.
//! 3. **The time does not stand still** if the clocks are set back, since that would stop every
//!    timer. Instead it keeps its *lead* over the clocks, and runs 1 % slower until they have
//!    caught up.
//!
//! Catching up takes 100 minutes for a lead of one minute. For a larger lead, the operator can
//! break rule 2 on purpose, which begins a new *era*.
//!
//! All times here are in microseconds since 1970.

use crate::command::Stamp;
use std::time::{Duration, Instant};

/// Notes are a little out of date, so a difference of up to this much means nothing.
pub(crate) const TOLERANCE: u64 = 1_000_000;
/// We trust a reading of the clocks for this long. A process that was paused has no idea what the
/// time is.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The lead shrinks by this fraction of the time that passes.
const SLEW_FRACTION: u64 = 100;

/// What one node would stamp an entry with.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    latest: Option<Reading>,
    lead: u64,
    era: u64,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    /// What the clocks of a quorum had reached.
    quorum: u64,
    at: Instant,
}

impl Reading {
    fn age(self, now: Instant) -> u64 {
        (now - self.at).as_micros() as u64
    }
}

impl Clock {
    /// Call this several times a second, with the time that a quorum's clocks have reached, and the
    /// time and era of our state.
    pub(crate) fn observe(&mut self, quorum: u64, state: Stamp, now: Instant) {
        if let Some(latest) = self.latest {
            let passed = latest.age(now);
            let jump = quorum.saturating_sub(latest.quorum.saturating_add(passed));
            let caught_up = passed / SLEW_FRACTION + if jump > TOLERANCE { jump } else { 0 };
            self.lead = self.lead.saturating_sub(caught_up);
        }
        if self.era != state.era {
            self.era = state.era;
            self.lead = 0;
        }
        let lead_of_state = state.time.saturating_sub(quorum);
        if lead_of_state.saturating_sub(self.lead) > TOLERANCE {
            self.lead = lead_of_state;
        }
        self.latest = Some(Reading { quorum, at: now });
    }

    /// The cluster time, if we know it.
    pub(crate) fn stamp(&self, now: Instant) -> Option<Stamp> {
        let Stamp { time, era } = self.without_lead(now)?;
        Some(Stamp { time: time.saturating_add(self.lead), era })
    }

    /// The time of the quorum's clocks, if we know it.
    pub(crate) fn without_lead(&self, now: Instant) -> Option<Stamp> {
        let latest = self.latest.filter(|latest| now - latest.at <= MAX_AGE)?;
        Some(Stamp { time: latest.quorum.saturating_add(latest.age(now)), era: self.era })
    }

    pub(crate) fn lead(&self) -> Duration {
        Duration::from_micros(self.lead)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const NOON: u64 = 1_800_000_000 * SECOND;

    /// A leader that stamps an entry in the middle of every 100 ms.
    struct Leader {
        clock: Clock,
        state: Stamp,
        quorum: u64,
        now: Instant,
    }

    impl Leader {
        fn new() -> Leader {
            let state = Stamp { time: 0, era: 0 };
            Leader { clock: Clock::default(), state, quorum: NOON, now: Instant::now() }
        }

        /// Returns how many milliseconds the time is ahead of the quorum afterwards. `speed` is
        /// that of the leader's monotonic clock.
        fn run(&mut self, seconds: u64, speed: u32) -> u64 {
            let half_step = Duration::from_millis(50) * speed;
            for _ in 0..10 * seconds {
                self.quorum += SECOND / 10;
                self.clock.observe(self.quorum, self.state, self.now);
                let stamp = self.clock.stamp(self.now + half_step).unwrap();
                self.state.time = self.state.time.max(stamp.time);
                self.now += 2 * half_step;
            }
            (self.state.time - self.quorum) / 1000
        }
    }

    #[test]
    fn a_leader_whose_monotonic_clock_runs_fast_does_not_get_ahead() {
        assert_eq!(Leader::new().run(1000, 3), 150);
    }

    #[test]
    fn the_time_runs_one_percent_slow_while_it_is_ahead() {
        let mut leader = Leader::new();
        leader.run(1, 1);
        leader.quorum -= 20 * SECOND;
        assert_eq!(leader.run(100, 1) / 100, 190);
        assert_eq!(leader.run(1901, 1), 50);
    }

    #[test]
    fn clocks_that_come_back_are_not_overtaken_by_the_lead() {
        let mut leader = Leader::new();
        leader.run(1, 1);
        leader.quorum -= 3600 * SECOND;
        leader.run(1, 1);
        leader.quorum += 3600 * SECOND;
        assert_eq!(leader.run(1, 1), 50);
    }

    #[test]
    fn a_reset_ends_the_lead() {
        let mut leader = Leader::new();
        leader.state.time = NOON + 3600 * SECOND;
        assert!(leader.run(1, 1) > 3_599_000);
        leader.state = Stamp { time: leader.quorum, era: 1 };
        assert_eq!(leader.run(1, 1), 50);
    }

    #[test]
    fn the_time_is_unknown_without_a_recent_reading() {
        let mut leader = Leader::new();
        assert_eq!(leader.clock.stamp(leader.now), None);
        leader.run(1, 1);
        assert_eq!(leader.clock.stamp(leader.now + 2 * MAX_AGE), None);
    }
}
