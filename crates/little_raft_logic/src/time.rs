//! Time as a value. The logic is told the time, and never reads a clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A reading of both clocks of a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The time since the start of the node or client. It never goes back.
    pub monotonic: Duration,
    /// The wall clock, in microseconds since 1970. It may jump.
    pub wall: u64,
}

/// The microseconds from the beginning of 1970 to a time.
pub fn microseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

/// The time that is so many microseconds after the beginning of 1970.
pub fn system_time(microseconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(microseconds)
}

/// Something that is done periodically.
#[derive(Debug, Default)]
pub struct Interval {
    done_at: Option<Duration>,
}

impl Interval {
    /// Whether to do it now: the first time, and then once in each period.
    pub fn is_due(&mut self, now: Duration, period: Duration) -> bool {
        let is_due = self.done_at.is_none_or(|at| now.saturating_sub(at) >= period);
        if is_due {
            self.done_at = Some(now);
        }
        is_due
    }
}

/// Logs warnings of one kind, but at most one a minute.
#[derive(Debug, Default)]
pub struct Warning {
    logs: Interval,
    suppressed: u64,
}

impl Warning {
    const PERIOD: Duration = Duration::from_secs(60);

    /// Warns of a condition that lasts.
    pub fn remind(&mut self, now: Duration, text: &str) {
        if self.logs.is_due(now, Warning::PERIOD) {
            warn!("{text}");
        }
    }

    /// Warns of something that has happened once more.
    pub fn warn(&mut self, now: Duration, text: &str) {
        if !self.logs.is_due(now, Warning::PERIOD) {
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
