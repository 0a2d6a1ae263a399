//! The time of the cluster.
//!
//! Each node tells its clock before every message of the protocol. The leader takes the time that a majority of the
//! clocks has reached, so one wrong clock of three changes nothing. With its clock, a node tells the latest time that
//! it has seen. So whoever confirms an entry also learns its time, and the next leader goes on from there.

use super::Server;
use crate::state::context::microseconds;
use crate::wire::frames::{Kind, Times, write_value};
use crate::wire::reminder::REMIND_AFTER;
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// If the clocks of two nodes differ by more, the leader says so.
const GREATEST_DIFFERENCE: Duration = Duration::from_secs(5);

/// If the clocks of a majority jump by more microseconds than this, the time does not follow them back.
const GREATEST_STEP: u64 = 100_000;

/// The time of the cluster, in microseconds since 1970. It never goes back. If it is ahead of the clocks, it goes on
/// 1 % slower until they are there.
#[derive(Debug)]
pub(super) struct ClusterTime {
    latest: u64,
    at: Instant,
    /// How far it is ahead of the clocks.
    ahead: u64,
    /// What it would be by the `Instant` of this machine, since the clocks have last jumped.
    by_instant: u64,
}

/// What a clock has shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    clock: u64,
    at: Instant,
}

impl Default for ClusterTime {
    fn default() -> ClusterTime {
        ClusterTime { latest: 0, at: Instant::now(), ahead: 0, by_instant: 0 }
    }
}

impl ClusterTime {
    /// Takes in what a majority of the clocks has reached. Returns the time of the cluster.
    fn advance(&mut self, clocks: u64, now: Instant) -> u64 {
        let passed = microseconds_between(self.at, now);
        let slower = passed - passed / 100;
        self.ahead = self.ahead.saturating_sub(passed / 100);
        self.by_instant = self.by_instant.saturating_add(slower);
        let expected = self.latest.saturating_add(slower);
        if expected.abs_diff(clocks.saturating_add(self.ahead)) > GREATEST_STEP {
            self.ahead = expected.saturating_sub(clocks);
            self.by_instant = expected;
        }
        // Either may run too fast: `Instant` on a bad machine, and the clocks when their messages are less late than before.
        let by_both = self.by_instant.min(clocks.saturating_add(self.ahead));
        self.latest = self.latest.max(clocks).max(by_both);
        self.at = now;
        self.latest
    }

    /// Takes in a time that a leader has used.
    pub(super) fn see(&mut self, time: u64, now: Instant) {
        if time > self.latest {
            self.latest = time;
            self.at = now;
        }
    }
}

fn microseconds_between(earlier: Instant, later: Instant) -> u64 {
    later.saturating_duration_since(earlier).as_micros() as u64
}

impl Server {
    /// The time for what the leader does now.
    pub(super) fn time(&mut self) -> u64 {
        let now = Instant::now();
        let own_clock = self.own_clock();
        let clock = |id| self.clock_of(id, own_clock, now);
        let reached = self.raft.log.membership().reached_by_quorum(clock);
        self.memory.time.advance(reached.unwrap_or_default(), now)
    }

    fn own_clock(&self) -> u64 {
        microseconds((self.settings.clock)())
    }

    /// What the clock of a node shows. Nothing if it has not told that yet.
    fn clock_of(&self, id: ReplicaID, own_clock: u64, now: Instant) -> Option<u64> {
        if id == self.identity.id {
            return Some(own_clock);
        }
        let reading = self.memory.known.get(id).clock?;
        Some(reading.clock.saturating_add(microseconds_between(reading.at, now)))
    }

    /// Tells another node the time before it gets a message.
    pub(super) fn tell_time(&mut self, connection: u64) {
        let clock = self.own_clock();
        let latest = self.memory.time.latest;
        if let Some(output) = self.network.output(connection) {
            write_value(output, Kind::Time, 0, &Times { clock, latest });
        }
    }

    pub(super) fn take_times(&mut self, from: ReplicaID, times: Times) {
        let now = Instant::now();
        self.memory.known.get_mut(from).clock = Some(Reading { clock: times.clock, at: now });
        self.memory.time.see(times.latest, now);
    }

    /// Says if the clocks of the members differ.
    pub(super) fn compare_clocks(&mut self) {
        let now = Instant::now();
        let own_clock = self.own_clock();
        let mut clocks = BTreeMap::new();
        for id in self.raft.log.membership().members() {
            if let Some(clock) = self.clock_of(id, own_clock, now) {
                clocks.insert(id, clock);
            }
        }
        let Some(first) = clocks.values().min().copied() else { return };
        let last = clocks.values().max().copied().unwrap_or(first);
        let difference = Duration::from_micros(last - first);
        self.metrics.clock_difference.set(difference.as_secs_f64());
        if difference > GREATEST_DIFFERENCE {
            let ahead = |(id, clock): (&ReplicaID, &u64)| {
                format!("node {id}: {}", Duration::from_micros(clock - first).as_secs())
            };
            let ahead: Vec<_> = clocks.iter().map(ahead).collect();
            let problem = format!(
                "the clocks of the nodes differ. Seconds ahead of the clock that is behind all others: {}. Correct the \
                 wrong ones",
                ahead.join(", ")
            );
            self.memory.warnings.clocks_differ.remind(REMIND_AFTER, &problem);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// A leader whose `Instant` runs at this speed in percent looks at the clocks each 20 ms for 100 seconds. Returns
    /// how far the time is ahead of them then.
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
