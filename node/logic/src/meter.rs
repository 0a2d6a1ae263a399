//! Turns a count of bytes into the [`Progress`] that an operator sees.

use crate::proto::status::Progress;
use std::collections::VecDeque;
use std::time::Duration;

/// How often we take a sample. Sampling more often would only make the status change needlessly.
const PERIOD: Duration = Duration::from_secs(1);
/// We average rates over this many samples, because bytes arrive in bursts of megabytes. Six
/// samples span five seconds, which is arbitrary.
const SAMPLES: usize = 6;

/// Measures the progress of one long-running job.
#[derive(Debug, Default)]
pub struct Meter {
    samples: VecDeque<Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Duration,
    done: u64,
    left: Option<u64>,
}

impl Meter {
    /// Whether it is time for another sample.
    pub fn is_due(&self, now: Duration) -> bool {
        self.samples.back().is_none_or(|latest| now.saturating_sub(latest.at) >= PERIOD)
    }

    /// Takes a sample if one is due. `done` and `left` are in bytes, and `left` may grow over time.
    pub fn record(&mut self, now: Duration, done: u64, left: Option<u64>) {
        if !self.is_due(now) {
            return;
        }
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { at: now, done, left });
    }

    /// The progress as of the latest sample.
    pub fn progress(&self) -> Progress {
        let (Some(first), Some(last)) = (self.samples.front(), self.samples.back()) else {
            return Progress::default();
        };
        let mut progress = Progress { done: last.done, left: last.left, ..Progress::default() };
        let seconds = (last.at - first.at).as_secs_f64();
        if seconds == 0.0 {
            return progress;
        }
        progress.rate = (last.done.saturating_sub(first.done) as f64 / seconds) as u64;
        // New work may keep arriving, so estimate from how fast the remainder shrinks, and not from
        // how fast we are working.
        if let (Some(before), Some(left)) = (first.left, last.left) {
            progress.is_falling_behind = left > before;
            if left < before {
                let time_left = left as f64 * seconds / (before - left) as f64;
                progress.time_left = Some(Duration::from_secs(time_left.ceil() as u64));
            }
        }
        progress
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The progress after ten seconds at 5 MB/s, while `arriving` MB/s are added to the work.
    fn after_ten_seconds(arriving: u64) -> String {
        let mut meter = Meter::default();
        for second in 0..=10 {
            let left = 100 + arriving * second - 5 * second;
            meter.record(Duration::from_secs(second), (5 * second) << 20, Some(left << 20));
        }
        meter.progress().to_string()
    }

    #[test]
    fn the_time_left_allows_for_work_that_keeps_arriving() {
        assert_eq!(after_ten_seconds(0), "50.0 MB done at 5.0 MB/s, 50.0 MB to go, about 10 s");
        assert_eq!(after_ten_seconds(4), "50.0 MB done at 5.0 MB/s, 90.0 MB to go, about 90 s");
        assert_eq!(
            after_ten_seconds(6),
            "50.0 MB done at 5.0 MB/s, 110.0 MB to go, and falling further behind"
        );
    }
}
