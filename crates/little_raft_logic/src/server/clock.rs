//! Cluster time.
//!
//! Each node sends its clock before every Raft message. The leader takes the time that a quorum of
//! the clocks has reached, so one wrong clock of three changes nothing. With its clock, a node
//! sends the latest cluster time that it has seen. So whoever acknowledges an entry or a read also
//! learns its time, and the next leader goes on from there.

use super::rosters::Rosters;
use crate::proto::log::NodeRaft;
use crate::proto::message::PeerMessage;
use crate::time::{Now, Warning};
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::time::Duration;

/// The cluster time, and the clocks of the peers.
#[derive(Debug, Default)]
pub(super) struct Clock {
    time: ClusterTime,
    readings: BTreeMap<ReplicaID, Reading>,
    skew: Warning,
}

impl Clock {
    /// The cluster time for what the leader does now.
    pub(super) fn advance(&mut self, now: Now, raft: &NodeRaft) -> u64 {
        let reached = raft.log.membership().reached_by_quorum(|id| self.read(now, raft, id));
        self.time.advance(reached.unwrap_or_default(), now.monotonic)
    }

    /// What the clock of a replica shows. Nothing if it has not sent that yet.
    fn read(&self, now: Now, raft: &NodeRaft, replica: ReplicaID) -> Option<u64> {
        if replica == raft.id {
            return Some(now.wall);
        }
        let reading = self.readings.get(&replica)?;
        Some(reading.clock.saturating_add(microseconds_between(reading.at, now.monotonic)))
    }

    /// The latest cluster time that a leader has used.
    pub(super) fn latest(&self) -> u64 {
        self.time.latest
    }

    pub(super) fn message(&self, now: Now) -> PeerMessage {
        PeerMessage::Clock { wall: now.wall, cluster_time: self.time.latest }
    }

    pub(super) fn set_reading(&mut self, now: Duration, replica: ReplicaID, clock: u64) {
        self.readings.insert(replica, Reading { clock, at: now });
    }

    /// Takes in a cluster time that a leader has used.
    pub(super) fn see(&mut self, now: Duration, time: u64) {
        self.time.see(time, now);
    }

    /// Returns how far the clocks of the members are apart, and warns if that is above `limit`.
    pub(super) fn check_skew(
        &mut self, now: Now, raft: &NodeRaft, rosters: &Rosters, limit: Duration,
    ) -> Duration {
        let members = raft.log.membership().members().into_iter();
        let read = |id| Some((rosters.get(id)?.node, self.read(now, raft, id)?));
        let clocks: BTreeMap<_, _> = members.filter_map(read).collect();
        let first = clocks.values().min().copied().unwrap_or_default();
        let ahead = |clock: &u64| Duration::from_micros(clock - first);
        let skew = clocks.values().map(ahead).max().unwrap_or_default();
        if skew > limit {
            let describe = |(node, clock)| format!("node {node}: {}", ahead(clock).as_secs());
            let text = format!(
                "the clocks of the nodes differ. Seconds ahead of the clock that is behind all \
                 others: {}. Correct the wrong ones",
                clocks.iter().map(describe).collect::<Vec<_>>().join(", ")
            );
            self.skew.remind(now.monotonic, &text);
        }
        skew
    }
}

/// A greater difference between the expected time and the quorum's clocks is a clock step, in
/// microseconds.
const MAX_STEP: u64 = 100_000;

/// The cluster time, in microseconds since 1970. It never goes back. If it is ahead of the clocks,
/// it is slewed: it runs 1 % slower until they have caught up.
#[derive(Debug, Default)]
struct ClusterTime {
    latest: u64,
    at: Duration,
    /// How far it is ahead of the clocks.
    ahead: u64,
    /// What it would be by the monotonic clock, since the clocks have last jumped.
    by_monotonic: u64,
}

/// What a clock has shown.
#[derive(Clone, Copy, Debug)]
struct Reading {
    clock: u64,
    at: Duration,
}

impl ClusterTime {
    /// Takes in what a quorum of the clocks has reached, and returns the cluster time. There are
    /// two estimates: the clocks plus `ahead`, and the monotonic clock slowed by 1 %. The smaller
    /// counts, but never less than the clocks or the previous time. After a clock step, both begin
    /// again at `expected`.
    fn advance(&mut self, clocks: u64, now: Duration) -> u64 {
        let passed = microseconds_between(self.at, now);
        let slower = passed - passed / 100;
        self.ahead = self.ahead.saturating_sub(passed / 100);
        self.by_monotonic = self.by_monotonic.saturating_add(slower);
        let expected = self.latest.saturating_add(slower);
        if expected.abs_diff(clocks.saturating_add(self.ahead)) > MAX_STEP {
            self.ahead = expected.saturating_sub(clocks);
            self.by_monotonic = expected;
        }
        // Either may run too fast: the monotonic clock on a bad machine, and the clocks when their
        // messages are less late than before.
        let by_both = self.by_monotonic.min(clocks.saturating_add(self.ahead));
        self.latest = self.latest.max(clocks).max(by_both);
        self.at = now;
        self.latest
    }

    /// Takes in a time that a leader has used.
    fn see(&mut self, time: u64, now: Duration) {
        if time > self.latest {
            self.latest = time;
            self.at = now;
        }
    }
}

fn microseconds_between(earlier: Duration, later: Duration) -> u64 {
    later.saturating_sub(earlier).as_micros() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// A leader whose monotonic clock runs at this speed in percent looks at the clocks each 20 ms
    /// for 100 seconds. Returns how far the time is ahead of them then.
    fn run(time: &mut ClusterTime, clocks: u64, speed: u64) -> u64 {
        let start = time.at;
        let mut latest = time.latest;
        for passed in (0..=100 * SECOND).step_by(20_000) {
            let now = start + Duration::from_micros(passed * speed / 100);
            let next = time.advance(clocks + passed, now);
            assert!(next >= latest, "the time went back");
            latest = next;
        }
        latest - (clocks + 100 * SECOND)
    }

    #[test]
    fn a_leader_whose_clock_runs_fast_or_slowly_changes_nothing() {
        for speed in [90, 100, 110] {
            assert_eq!(run(&mut ClusterTime::default(), 1000 * SECOND, speed), 0);
        }
    }

    #[test]
    fn the_time_goes_on_at_nearly_its_usual_speed_when_the_clocks_are_set_back() {
        let mut time = ClusterTime::default();
        time.advance(9000 * SECOND, time.at);
        assert_eq!(run(&mut time, 1000 * SECOND, 100), 7999 * SECOND);
        // They are set ahead again, and the time does not jump with them.
        assert_eq!(run(&mut time, 5000 * SECOND, 100), 4098 * SECOND);
        assert_eq!(run(&mut time, 20_000 * SECOND, 100), 0);
    }

    #[test]
    fn messages_that_are_late_do_not_move_the_time_ahead() {
        let mut time = ClusterTime::default();
        let start = time.at;
        let delays = [0, 160_000, 80_000].into_iter().cycle();
        for (passed, delay) in (0..10 * SECOND).step_by(20_000).zip(delays) {
            let real = 1000 * SECOND + passed;
            let seen = time.advance(real - delay, start + Duration::from_micros(passed));
            assert!((real - 160_000..=real).contains(&seen), "{seen} at {real}");
        }
    }

    #[test]
    fn a_follower_tells_only_times_that_a_leader_has_used() {
        let mut time = ClusterTime::default();
        let start = time.at;
        time.see(9000 * SECOND, start);
        time.see(8000 * SECOND, start + Duration::from_secs(60));
        assert_eq!(time.latest, 9000 * SECOND);
        // When it leads, it goes on from there.
        assert_eq!(time.advance(0, start + Duration::from_secs(100)), 9099 * SECOND);
    }
}
