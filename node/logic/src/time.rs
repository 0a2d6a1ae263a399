//! Time as a plain value. The logic is always told the time, and never reads a clock itself.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A reading of both clocks of a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The time since the node or client started. It never goes backwards.
    pub monotonic: Duration,
    /// The wall clock, in microseconds since 1970. It may jump.
    pub wall: u64,
}

/// Converts a time to microseconds since 1970. It rounds up and saturates, so that no timer fires
/// early.
pub fn microseconds(time: SystemTime) -> u64 {
    let nanoseconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    nanoseconds.div_ceil(1000).try_into().unwrap_or(u64::MAX)
}

/// Converts microseconds since 1970 to a time.
pub fn system_time(microseconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(microseconds)
}

/// Tracks when a periodic job last ran.
#[derive(Debug, Default)]
pub struct Interval {
    done_at: Option<Duration>,
}

impl Interval {
    /// Returns true on the first call, and then once per `period`. If it does, we assume that the
    /// caller runs the job.
    pub fn fire_if_due(&mut self, now: Duration, period: Duration) -> bool {
        let is_due = self.done_at.is_none_or(|at| now.saturating_sub(at) >= period);
        if is_due {
            self.done_at = Some(now);
        }
        is_due
    }
}

/// Logs warnings of one kind, at most one per minute.
#[derive(Debug, Default)]
pub struct Warning {
    logs: Interval,
    suppressed: u64,
}

impl Warning {
    const PERIOD: Duration = Duration::from_secs(60);

    /// Warns about an ongoing condition. Call this for as long as the condition holds.
    pub fn remind(&mut self, now: Duration, text: &str) {
        if self.logs.fire_if_due(now, Warning::PERIOD) {
            warn!("{text}");
        }
    }

    /// Warns about a single event. The next warning that we log says how many were suppressed.
    pub fn warn(&mut self, now: Duration, text: &str) {
        if !self.logs.fire_if_due(now, Warning::PERIOD) {
            self.suppressed += 1;
            return;
        }
        match self.suppressed {
            0 => warn!("{text}"),
            count => warn!("{text} (and {count} similar warnings since the last one)"),
        }
        self.suppressed = 0;
    }
}
