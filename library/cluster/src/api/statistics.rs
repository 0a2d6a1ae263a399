//! Counts what a replica has done since its start, for metrics.
//!
//! Every call passes through here, so we only add to a few atomic numbers. Whoever exports the metrics
//! copies the numbers now and then.

use super::error::Error;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// What a replica has counted since its start; see [`Health`](crate::health::Health).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Statistics {
    /// The writes that were submitted here, and have ended.
    pub writes: CallStatistics,
    /// The linearizable reads, and the reads at a bookmark. Stale reads do not count.
    pub reads: CallStatistics,
    /// An operator's calls, such as changes of members, checks and snapshots.
    pub operator_calls: CallStatistics,
    /// How long the writes to the log have taken, each with its fsync.
    pub log_writes: Histogram,
    /// How many leaders the replica has followed or been, apart from its first. Each term counts once.
    pub leader_changes: u64,
    /// How long the replica's snapshots and checkpoints have taken, including snapshots for
    /// followers.
    pub snapshots_taken: Histogram,
    /// How many snapshots and checkpoints have failed.
    pub snapshots_failed: u64,
    /// How many snapshots the replica has received from a leader.
    pub snapshots_received: u64,
}

/// How the calls of one kind have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallStatistics {
    /// How long the successful calls have taken.
    pub succeeded: Histogram,
    /// How many calls have ended with [`Error::OutcomeUnknown`].
    pub unknown: u64,
    /// How many calls have ended with [`Error::Timeout`].
    pub timed_out: u64,
    /// How many calls have ended with [`Error::Busy`].
    pub busy: u64,
    /// How many calls have ended with any other error.
    pub refused: u64,
}

/// Durations, sorted into buckets by [`BOUNDS`](Self::BOUNDS).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// How many durations each bucket has, and their sum in microseconds.
    buckets: [(u64, u64); BUCKETS],
}

const BUCKETS: usize = Histogram::BOUNDS.len() + 1;

impl Histogram {
    /// The upper bounds of the buckets, in seconds. A last bucket takes the rest. The bounds
    /// include the thresholds of etcd's alerts.
    pub const BOUNDS: [f64; 16] = [
        0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
        60.0,
    ];

    /// How many durations there are.
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(count, _)| count).sum()
    }

    /// The sum of all durations, in whole microseconds.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.buckets.iter().map(|(_, micros)| micros).sum())
    }

    /// How many durations each bucket has, in the order of [`BOUNDS`](Self::BOUNDS), and then the rest.
    pub fn counts(&self) -> impl Iterator<Item = u64> {
        self.buckets.into_iter().map(|(count, _)| count)
    }
}

/// The numbers behind [`Statistics`].
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) writes: CallCounters,
    pub(crate) reads: CallCounters,
    pub(crate) operator_calls: CallCounters,
    pub(crate) log_writes: Durations,
    pub(crate) leader_changes: Counter,
    pub(crate) snapshots_taken: Durations,
    pub(crate) snapshots_failed: Counter,
    pub(crate) snapshots_received: Counter,
}

#[derive(Clone, Copy)]
pub(crate) enum CallKind {
    Write,
    Read,
    Operator,
}

#[derive(Default)]
pub(crate) struct CallCounters {
    succeeded: Durations,
    unknown: Counter,
    timed_out: Counter,
    busy: Counter,
    refused: Counter,
}

#[derive(Default)]
pub(crate) struct Durations {
    buckets: [(Counter, Counter); BUCKETS],
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counters {
    pub(crate) fn count_call(&self, kind: CallKind, result: Result<Duration, &Error>) {
        let calls = match kind {
            CallKind::Write => &self.writes,
            CallKind::Read => &self.reads,
            CallKind::Operator => &self.operator_calls,
        };
        match result {
            Ok(time) => calls.succeeded.add(time),
            Err(Error::OutcomeUnknown) => calls.unknown.add(1),
            Err(Error::Timeout) => calls.timed_out.add(1),
            Err(Error::Busy) => calls.busy.add(1),
            Err(_) => calls.refused.add(1),
        }
    }

    pub(crate) fn read(&self) -> Statistics {
        Statistics {
            writes: self.writes.read(),
            reads: self.reads.read(),
            operator_calls: self.operator_calls.read(),
            log_writes: self.log_writes.read(),
            leader_changes: self.leader_changes.read(),
            snapshots_taken: self.snapshots_taken.read(),
            snapshots_failed: self.snapshots_failed.read(),
            snapshots_received: self.snapshots_received.read(),
        }
    }
}

impl CallCounters {
    fn read(&self) -> CallStatistics {
        CallStatistics {
            succeeded: self.succeeded.read(),
            unknown: self.unknown.read(),
            timed_out: self.timed_out.read(),
            busy: self.busy.read(),
            refused: self.refused.read(),
        }
    }
}

impl Durations {
    pub(crate) fn add(&self, time: Duration) {
        let seconds = time.as_secs_f64();
        let (count, micros) = &self.buckets[Histogram::BOUNDS.partition_point(|it| *it < seconds)];
        micros.add(time.as_micros() as u64);
        count.add(1);
    }

    fn read(&self) -> Histogram {
        let buckets = self.buckets.each_ref().map(|(count, micros)| (count.read(), micros.read()));
        Histogram { buckets }
    }
}

impl Counter {
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    fn read(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let durations = Durations::default();
        for milliseconds in [6, 10, 11, 100_000] {
            durations.add(Duration::from_millis(milliseconds));
        }
        let histogram = durations.read();
        let used = histogram.counts().enumerate().filter(|(_, count)| *count > 0);
        assert_eq!(Vec::from_iter(used), [(4, 2), (5, 1), (16, 1)]);
        assert_eq!(histogram.sum(), Duration::from_millis(100_027));
    }
}
