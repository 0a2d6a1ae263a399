//! Stretches the election timeout of a replica on the two traits while its iterations are slow.
//!
//! We follow the same rules as a `Handle`, which are in [`Timeouts`]. But a `Handle` times its own
//! writes, and takes its snapshots on another thread. Here the replica's thread does all of that,
//! out of our sight, so we time the whole iteration instead.
//!
//! We also have to remember a slow iteration for much longer. A leader may take its snapshot before
//! its followers have heard that their own snapshots are due, so they only know from the previous
//! snapshot how long the leader is going to be silent.

use crate::monitor::peer_stats::StatsByPeer;
use crate::monitor::timeouts::Timeouts;
use crate::protocol::stats::{Measurement, PeerStats};
use little_raft::{Hint, ReplicaID, Status};
use std::time::{Duration, Instant};

/// How long a slow iteration counts. Snapshots that are further apart may each cause an election,
/// which does no harm at that rate. Within this time, a leader that hangs is replaced later.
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
    /// The slowest recent iteration, and when we last saw an iteration that was about as slow.
    slowest: Duration,
    slowest_at: Instant,
}

impl Stretch {
    pub(super) fn new(shortest: Duration, now: Instant) -> Stretch {
        Stretch {
            timeouts: Timeouts::new(shortest, 2 * shortest),
            usual: shortest,
            peers: StatsByPeer::default(),
            busy_since: None,
            idle_since: None,
            slowest: Duration::ZERO,
            slowest_at: now,
        }
    }

    /// The replica is in an iteration. Returns the write time to report in its packets. That time
    /// includes the current iteration, because a candidate has to learn that a voter's disk is slow
    /// along with that voter's first vote.
    pub(super) fn on_busy(&mut self, now: Instant) -> Duration {
        let busy_since = *self.busy_since.get_or_insert(now);
        self.slowest.max(now - busy_since) / WRITES_PER_ITERATION
    }

    pub(super) fn longest_timeout(&self) -> Duration {
        self.timeouts.longest()
    }

    pub(super) fn on_packet(&mut self, from: ReplicaID, write_time: Duration, now: Instant) {
        self.peers.insert(from, stats_with(write_time), now);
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

        if now - self.slowest_at > MEMORY {
            self.slowest = Duration::ZERO;
        }
        if time >= self.slowest / 2 {
            self.slowest = self.slowest.max(time);
            self.slowest_at = now;
        }
        self.peers.expire(now, self.timeouts.max_silence());
        let own = stats_with(self.slowest / WRITES_PER_ITERATION);
        let write_time = self.timeouts.write_time_for(status, own_id, &own, &self.peers);
        self.timeouts.adapt(status, write_time, Some(time), 1)
    }
}

fn stats_with(write_time: Duration) -> PeerStats {
    let latest_write = Some(Measurement { time: write_time, age: Duration::ZERO });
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

    #[test]
    fn a_slow_iteration_counts_for_ten_minutes_and_a_long_sleep_does_not_count() {
        let mut now = Instant::now();
        let mut stretch = Stretch::new(USUAL, now);
        // Without a time for being busy, the iteration has no messages.
        let mut iterate = |asleep_ms: u64, busy_ms: Option<u64>| {
            now += Duration::from_millis(asleep_ms);
            if let Some(busy_ms) = busy_ms {
                stretch.on_busy(now);
                now += Duration::from_millis(busy_ms);
            }
            stretch.end_iteration(1, &Status::default(), now)
        };
        assert_eq!(iterate(60_000, None), [], "loading the log is not an iteration");
        assert_eq!(iterate(200, None), []);
        assert_eq!(iterate(60_000, Some(100)), []);
        assert_eq!(iterate(0, Some(200)), stretched(2));
        assert_eq!(iterate(1_400, None), stretched(8));
        assert_eq!(iterate(500_000, Some(800)), []);
        assert_eq!(iterate(500_000, Some(1)), []);
        assert_eq!(iterate(200_000, Some(1)), stretched(1));
        assert_eq!(iterate(0, Some(60_000)), stretched(16));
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
