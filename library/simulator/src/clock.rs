//! The clock of one replica.

use std::time::Duration;

/// Nanoseconds since the simulation began.
pub(crate) type Time = u64;

pub(crate) fn nanos(duration: Duration) -> Time {
    duration.as_nanos() as Time
}

/// Runs at its own rate and may jump ahead, but never goes back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// When the clock was last set.
    set_at: Time,
    /// The clock's reading at `set_at`.
    set_to: Time,
    /// How fast it runs, in millionths.
    rate: u64,
    /// Readings are multiples of this. If it is zero, no two readings are equal.
    granularity: Time,
    /// The previous reading.
    shown: Time,
}

impl Clock {
    pub(crate) fn new(now: Time, rate: u64, granularity: Duration) -> Clock {
        Clock { set_at: now, set_to: 0, rate, granularity: nanos(granularity), shown: 0 }
    }

    fn exact(&self, now: Time) -> Time {
        let passed = u128::from(now - self.set_at) * u128::from(self.rate) / 1_000_000;
        self.set_to + passed as Time
    }

    /// Reads the clock.
    pub(crate) fn read(&mut self, now: Time) -> Duration {
        let exact = self.exact(now);
        if self.granularity == 0 {
            self.shown = exact.max(self.shown + 1_000);
        } else {
            self.shown = self.shown.max(exact - exact % self.granularity);
        }
        Duration::from_nanos(self.shown)
    }

    /// Jumps ahead, and runs at another rate from now on.
    pub(crate) fn change(&mut self, now: Time, ahead: Duration, rate: u64) {
        self.set_to = self.exact(now) + nanos(ahead);
        self.set_at = now;
        self.rate = rate;
    }
}
