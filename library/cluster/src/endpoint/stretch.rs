//! Stretches the election timeout of a replica on the two traits while its iterations are slow.
//!
//! We follow the same rules as a `Handle`, which are in [`Timeouts`]. But a `Handle` times its own
//! writes, and takes its snapshots on another thread. Here the replica's thread does all of that,
//! out of our sight, so we time the whole iteration instead.
//!
//! A `Handle` forgets a slow write after one stretched timeout, which is too soon for snapshots. A
//! leader may take its snapshot before its followers have heard that their own snapshots are due, so
//! they only know from earlier snapshots how long the leader is going to be silent. But if we
//! remembered every slow iteration for that long, one hiccup of a disk would slow down the failovers
//! of the next ten minutes.
//!
//! We cannot see what an iteration spends its time on, so we go by whether the delay comes back. The
//! first one is forgotten as quickly as on a `Handle`. If another follows after that, we expect more,
//! and keep the timeout stretched. The price is that the second slow snapshot can cause an election,
//! just like the first.

use crate::monitor::peer_stats::StatsByPeer;
use crate::monitor::timeouts::Timeouts;
use crate::protocol::stats::{Measurement, PeerStats};
use little_raft::{Hint, ReplicaID, Status};
use std::time::{Duration, Instant};

/// How long we remember a slow iteration, in case another one follows. Snapshots that are further
/// apart may each cause an election, which does no harm at that rate.
const MEMORY: Duration = Duration::from_secs(600);
/// An iteration counts as this many writes. `Timeouts` leaves room for the several fsyncs that a
/// leader may need in a row, and an iteration already includes those fsyncs.
const WRITES_PER_ITERATION: u32 = 2;

pub(super) struct Stretch {
    timeouts: Timeouts,
    /// The shortest election timeout without any stretch.
    usual: Duration,
    peers: StatsByPeer,
    /// When the replica first called us in the current iteration.
    busy_since: Option<Instant>,
    /// When the previous iteration ended.
    idle_since: Option<Instant>,
    /// The current delay. Slow iterations in close succession, such as one that takes a snapshot and
    /// one that stores it, are a single delay.
    current: Peak,
    /// The longest delay that has ended. We only use it to recognize a delay that comes back, and
    /// it does not stretch the timeout by itself.
    past: Peak,
    /// The longest delay that has happened more than once. It keeps the timeout stretched for
    /// `MEMORY`.
    recurring: Peak,
}

/// The duration of the slowest iteration in some period.
struct Peak {
    time: Duration,
    /// When we last saw an iteration that was about as slow.
    seen_at: Instant,
}

impl Peak {
    fn new(now: Instant) -> Peak {
        Peak { time: Duration::ZERO, seen_at: now }
    }

    fn record(&mut self, time: Duration, now: Instant) {
        if time >= self.time / 2 {
            self.time = self.time.max(time);
            self.seen_at = now;
        }
    }

    fn expire(&mut self, now: Instant) {
        if now - self.seen_at > MEMORY {
            self.time = Duration::ZERO;
        }
    }
}

impl Stretch {
    pub(super) fn new(shortest: Duration, now: Instant) -> Stretch {
        Stretch {
            timeouts: Timeouts::new(shortest, 2 * shortest),
            usual: shortest,
            peers: StatsByPeer::default(),
            busy_since: None,
            idle_since: None,
            current: Peak::new(now),
            past: Peak::new(now),
            recurring: Peak::new(now),
        }
    }

    /// The replica is in an iteration. Returns the write time to report in its packets. That time
    /// includes the current iteration, because a candidate has to learn that a voter's disk is slow
    /// along with that voter's first vote.
    pub(super) fn on_busy(&mut self, now: Instant) -> Duration {
        let busy_since = *self.busy_since.get_or_insert(now);
        self.slowest().max(now - busy_since) / WRITES_PER_ITERATION
    }

    pub(super) fn longest_timeout(&self) -> Duration {
        self.timeouts.longest()
    }

    pub(super) fn on_packet(&mut self, from: ReplicaID, write_time: Duration, now: Instant) {
        self.peers.insert(from, stats_with(write_time, Duration::ZERO), now);
    }

    /// Ends an iteration that was too quick to matter.
    pub(super) fn skip_iteration(&mut self, now: Instant) {
        self.busy_since = None;
        self.idle_since = Some(now);
    }

    /// Returns the hints that the replica must get before its next tick.
    pub(super) fn end_iteration(
        &mut self, own_id: ReplicaID, status: &Status, now: Instant,
    ) -> Vec<Hint> {
        // An iteration without any messages can be slow too, if it stores a snapshot. We don't see it
        // begin, but a replica sleeps for two heartbeats at most, which is less than `usual`.
        let has_woken_by = self.idle_since.replace(now).map(|since| since + self.usual);
        let began = self.busy_since.take().or(has_woken_by).unwrap_or(now);
        let time = now.saturating_duration_since(began);

        self.record(time, now);
        self.peers.expire(now, self.timeouts.max_silence());
        let own = stats_with(self.slowest() / WRITES_PER_ITERATION, Duration::ZERO);
        let write_time = self.timeouts.write_time_for(status, own_id, &own, &self.peers);
        self.timeouts.adapt(status, write_time, Some(time), 1)
    }

    /// Takes note of an iteration that has taken `time`, and ends `now`.
    fn record(&mut self, time: Duration, now: Instant) {
        self.past.expire(now);
        self.recurring.expire(now);
        let quiet_for = (now - self.current.seen_at).saturating_sub(time);
        let current = stats_with(self.current.time / WRITES_PER_ITERATION, quiet_for);
        let is_over = self.timeouts.write_time_in(&current).is_zero();
        if is_over {
            self.past.record(self.current.time, self.current.seen_at);
            self.current = Peak::new(now);
        }
        self.current.record(time, now);
        // A delay only counts as recurring up to the length of an earlier delay.
        let seen_before = self.past.time.max(self.recurring.time);
        self.recurring.record(time.min(seen_before), now);
    }

    /// The longest iteration that we allow for.
    fn slowest(&self) -> Duration {
        self.current.time.max(self.recurring.time)
    }
}

fn stats_with(write_time: Duration, age: Duration) -> PeerStats {
    let latest_write = Some(Measurement { time: write_time, age });
    PeerStats { latest_write, ..PeerStats::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use little_raft::{Body, Message, raft::Raft};

    const USUAL: Duration = Duration::from_millis(500);

    fn stretched(factor: u32) -> Vec<Hint> {
        vec![Hint::ElectionTimeout(factor * USUAL, 2 * factor * USUAL)]
    }

    /// Returns a function that simulates a follower, which sleeps for `asleep_ms` and then runs an
    /// iteration that takes `busy_ms`. If `busy_ms` is `None`, the iteration has no messages.
    fn follower() -> impl FnMut(u64, Option<u64>) -> Vec<Hint> {
        let mut now = Instant::now();
        let mut stretch = Stretch::new(USUAL, now);
        move |asleep_ms, busy_ms| {
            now += Duration::from_millis(asleep_ms);
            if let Some(busy_ms) = busy_ms {
                stretch.on_busy(now);
                now += Duration::from_millis(busy_ms);
            }
            stretch.end_iteration(1, &Status::default(), now)
        }
    }

    #[test]
    fn a_slow_iteration_stretches_the_timeout_and_a_long_sleep_does_not() {
        let mut iterate = follower();
        assert_eq!(iterate(60_000, None), [], "loading the log is not an iteration");
        assert_eq!(iterate(200, None), []);
        assert_eq!(iterate(60_000, Some(100)), []);
        assert_eq!(iterate(0, Some(200)), stretched(2));
        assert_eq!(iterate(1_400, None), stretched(8));
        assert_eq!(iterate(0, Some(60_000)), stretched(16));
    }

    #[test]
    fn one_stall_of_the_disk_does_not_slow_down_later_failovers() {
        for (slow_fsyncs, busy_ms) in [(1, 2_500), (3, 2_500), (2, 60_000)] {
            let mut iterate = follower();
            assert_eq!(iterate(100, Some(busy_ms)), stretched(16));
            for _ in 1..slow_fsyncs {
                assert_eq!(iterate(100, Some(busy_ms)), []);
            }
            assert_eq!(iterate(15_000, Some(1)), []);
            assert_eq!(iterate(2_000, Some(1)), stretched(1));
            assert_eq!(iterate(100, Some(1)), []);
        }
    }

    #[test]
    fn a_delay_that_comes_back_counts_for_ten_minutes() {
        let mut iterate = follower();
        assert_eq!(iterate(100, Some(900)), stretched(8));
        assert_eq!(iterate(250_000, Some(1)), stretched(1));
        assert_eq!(iterate(250_000, Some(900)), stretched(8));
        for _ in 0..3 {
            assert_eq!(iterate(250_000, Some(1)), []);
            assert_eq!(iterate(250_000, Some(800)), []);
        }
        assert_eq!(iterate(500_000, Some(1)), []);
        assert_eq!(iterate(200_000, Some(1)), stretched(1));
        assert_eq!(iterate(100, Some(900)), stretched(8));
        assert_eq!(iterate(10_000, Some(1)), stretched(1), "the earlier delays are forgotten");
    }

    #[test]
    fn a_stall_between_slow_snapshots_leaves_the_timeout_that_they_need() {
        let mut iterate = follower();
        assert_eq!(iterate(100, Some(200)), stretched(2));
        assert_eq!(iterate(60_000, Some(200)), []);
        assert_eq!(iterate(60_000, Some(2_500)), stretched(16));
        assert_eq!(iterate(20_000, Some(1)), stretched(2));
        for _ in 0..5 {
            assert_eq!(iterate(250_000, Some(200)), []);
            assert_eq!(iterate(250_000, Some(1)), []);
        }
    }

    #[test]
    fn a_candidate_with_a_quick_disk_allows_for_a_voter_with_a_slow_one() {
        let now = Instant::now();
        let mut voter = Stretch::new(USUAL, now);
        voter.on_busy(now);
        let write_time = voter.on_busy(now + 4 * USUAL);

        let mut raft = Raft::<()>::new(1, [1, 2, 3].into(), (), USUAL / 5, USUAL..=USUAL, 0);
        raft.now = USUAL;
        raft.tick();
        raft.step(Message::new(2, 1, 0, Body::Vote { pre_vote: true }));
        let mut candidate = Stretch::new(USUAL, now);
        candidate.on_packet(2, write_time, now);
        assert_eq!(candidate.end_iteration(1, &Status::default(), now), [], "as a follower");
        assert_eq!(candidate.end_iteration(1, &raft.status(), now), stretched(16));
    }
}
