//! The time of the cluster.
//!
//! Each node tells its clock before every message of the protocol. The leader takes the time that a majority of the
//! clocks has reached, so one wrong clock of three changes nothing. With its clock, a node tells the latest time that
//! it has seen. So whoever confirms an entry also learns its time, and the next leader goes on from there.

use super::Server;
use crate::state::context::microseconds;
use crate::state::transition::TIME;
use crate::wire::frames::{Kind, Times, write_value};
use crate::wire::reminder::REMIND_AFTER;
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// If the clocks of two nodes differ by more, the leader says so.
const GREATEST_DIFFERENCE: Duration = Duration::from_secs(5);

/// The time of the cluster, in microseconds since 1970. It never goes back. If it is ahead of the clocks, it goes on
/// 1 % slower until they are there.
#[derive(Debug)]
pub(super) struct ClusterTime {
    latest: u64,
    at: Instant,
}

/// What a clock has shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    clock: u64,
    at: Instant,
}

impl Default for ClusterTime {
    fn default() -> ClusterTime {
        ClusterTime { latest: 0, at: Instant::now() }
    }
}

impl ClusterTime {
    /// Takes in what the clocks show, or a time that another node has seen. Returns the time of the cluster.
    pub(super) fn advance(&mut self, seen: u64, now: Instant) -> u64 {
        let passed = microseconds_between(self.at, now);
        self.latest = seen.max(self.latest.saturating_add(passed - passed / 100));
        self.at = now;
        self.latest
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
        let reached = self.raft.log.membership().reached_by_majority(clock);
        self.memory.time.advance(reached.unwrap_or_default(), now)
    }

    fn own_clock(&self) -> u64 {
        microseconds((self.settings.clock)())
    }

    /// What the clock of a node shows. Nothing if it has not told that yet.
    fn clock_of(&self, id: ReplicaID, own_clock: u64, now: Instant) -> Option<u64> {
        // A node with an older version of this library never tells its clock.
        let node = self.memory.known.get(id);
        if id == self.identity.id || node.lacks(TIME) {
            return Some(own_clock);
        }
        let reading = node.clock?;
        Some(reading.clock.saturating_add(microseconds_between(reading.at, now)))
    }

    /// Tells another node the time before it gets a message.
    pub(super) fn tell_time(&mut self, to: ReplicaID, connection: u64) {
        if !self.memory.known.get(to).can(TIME) {
            return;
        }
        let clock = self.own_clock();
        let latest = self.memory.time.advance(0, Instant::now());
        if let Some(output) = self.network.output(connection) {
            write_value(output, Kind::Time, 0, &Times { clock, latest });
        }
    }

    pub(super) fn take_times(&mut self, from: ReplicaID, times: Times) {
        let now = Instant::now();
        self.memory.known.get_mut(from).clock = Some(Reading { clock: times.clock, at: now });
        self.memory.time.advance(times.latest, now);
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

    #[test]
    fn the_time_never_goes_back_and_runs_at_its_usual_speed() {
        let start = Instant::now();
        let mut time = ClusterTime::default();
        assert_eq!(time.advance(1_000_000, start), 1_000_000);
        // Most clocks were ahead, and are set right.
        time.advance(9_000_000, start);
        let after = |microseconds| start + Duration::from_micros(microseconds);
        assert_eq!(time.advance(1_000_100, after(100)), 9_000_099);
        assert_eq!(time.advance(2_000_000, after(1_000_100)), 9_990_099);
        assert_eq!(time.advance(9_990_200, after(1_000_200)), 9_990_200);
    }
}
