//! Cluster time: what `now()` returns, and what timers and idempotency keys go by.
//!
//! A method must see the same time on every node, so the leader stamps each log entry, and each
//! round of reads, with one. Its own wall clock won't do for that. It may simply be wrong, and
//! since the time must never go back, one leader whose clock is a year ahead would leave its mark
//! for good. So we follow three rules:
//!
//! 1. **A quorum decides.** Every node sends its wall clock along with each Raft message, and the
//!    leader takes the latest time that a quorum of the voters has reached. One wrong clock out of
//!    three changes nothing, whichever way it is wrong.
//! 2. **It never goes back.** Every node also sends the latest cluster time that it has seen, so
//!    whoever acknowledges an entry or a read has learned its time. One of those nodes votes for
//!    the next leader, which continues from there. If they have all restarted, the new leader
//!    gets the time of the last entry from its state. The times of later reads are forgotten then.
//! 3. **It never stands still.** If the clocks are set back, we cannot follow them, but stopping
//!    until they catch up would stop every timer too. Instead the time is *slewed*: it follows the
//!    leader's monotonic clock, slowed by 1%, until the wall clocks have caught up.
//!
//! For example, with node 1 as the leader, and a node 3 whose clock is far off:
//!
//! ```text
//!                             node 1     node 2     node 3     quorum     cluster time
//!                             12:00:00   12:00:01   19:00:00   12:00:01   12:00:01
//! 10 s later                  12:00:10   12:00:11   19:00:10   12:00:11   12:00:11
//! 1 and 2 are set back 20 s   11:59:50   11:59:51   19:00:10   11:59:51   12:00:11   20 s ahead
//! 100 s later                 12:01:30   12:01:31   19:01:50   12:01:31   12:01:50   19 s ahead
//! 1900 s later                12:33:10   12:33:11   19:33:30   12:33:11   12:33:11
//! ```
//!
//! # Slow links
//!
//! A clock has moved on by the time its reading arrives, and behind a long queue that can be by a
//! minute. So each message also echoes the receiver's own latest reading, which gives us a round
//! trip as in NTP, and with it [`Bounds`] on the sender's clock. Within the bounds, the time
//! follows the leader's monotonic clock. We only correct it, or warn about a clock, if they prove
//! it wrong.
//!
//! # Resetting the time
//!
//! Slewing takes 100 minutes to absorb a lead of one minute, and a century to absorb a year. If a
//! quorum of the clocks was that far ahead, the leader says so, and the operator can break rule 2
//! on purpose with `reset-time`. The leader then appends an entry that sets the time in the state
//! back.
//!
//! That alone would not last, because the next message from any node would bring the old time back.
//! So the entry also starts a new *epoch*, and a node ignores times from any epoch but its own. The
//! epoch is part of the roster, because a leader knows the roster from its log before it stamps
//! anything, and because it is rolled back with the entry if that is never committed.

use crate::proto::log::NodeRaft;
use crate::proto::message::PeerMessage;
use crate::proto::status::describe_time_ahead;
use crate::server::log::rosters::Rosters;
use crate::time::{Now, Warning};
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::time::Duration;

/// We ignore a peer's clock once we have not heard from it for this many microseconds. That is
/// dozens of heartbeats. `read` explains why old readings are dangerous.
const MAX_READING_AGE: u64 = 5_000_000;

/// The cluster time, and the clocks of the peers. All times are in microseconds since 1970.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    time: ClusterTime,
    /// The epoch to which `time` belongs.
    epoch: u32,
    readings: BTreeMap<ReplicaID, Reading>,
    skew_warning: Warning,
    ahead_warning: Warning,
}

impl Clock {
    /// Advances the cluster time and returns it, for the leader to stamp an entry or a read with.
    pub(crate) fn advance(&mut self, now: Now, raft: &NodeRaft, rosters: &Rosters) -> u64 {
        self.follow_epoch(rosters);
        let mut clocks = self.quorum_time(now, raft);
        // A time that is too late can never be taken back. So where the bounds leave room, we don't
        // let it get ahead of our own wall clock either.
        clocks.latest = clocks.latest.min(now.wall).max(clocks.earliest);
        self.time.advance(clocks, now.monotonic)
    }

    /// Records a cluster time that a leader has used in `epoch`.
    pub(crate) fn see(&mut self, now: Duration, epoch: u32, time: u64, rosters: &Rosters) {
        self.follow_epoch(rosters);
        if epoch == self.epoch {
            self.time.see(time, now);
        }
    }

    /// Forgets the cluster time if it has been reset.
    fn follow_epoch(&mut self, rosters: &Rosters) {
        if self.epoch != rosters.time_epoch() {
            self.epoch = rosters.time_epoch();
            self.time = ClusterTime::default();
        }
    }

    /// The time that the clocks of a quorum have reached. This is the rule for the commit index,
    /// applied to clocks.
    fn quorum_time(&self, now: Now, raft: &NodeRaft) -> Bounds {
        let voters = raft.log.membership();
        Bounds {
            earliest: voters.reached_by_quorum(|id| self.read(now, raft, id).earliest),
            latest: voters.reached_by_quorum(|id| self.read(now, raft, id).latest),
        }
    }

    /// What a replica's wall clock shows now, going by its last reading if that is recent.
    ///
    /// The reading of a node that is down, or that used to be the leader, can be months old. If
    /// that clock was wrong at the time, it would form a quorum with one that is wrong today. We
    /// can do without such readings, because a leader hears from a quorum all the time.
    fn read(&self, now: Now, raft: &NodeRaft, replica: ReplicaID) -> Bounds {
        if replica == raft.id {
            return Bounds { earliest: now.wall, latest: now.wall };
        }
        let Some(reading) = self.readings.get(&replica) else { return Bounds::UNKNOWN };
        let age = microseconds_between(reading.at, now.monotonic);
        if age > MAX_READING_AGE {
            return Bounds::UNKNOWN;
        }
        let earliest = reading.clock.saturating_add(age);
        Bounds { earliest, latest: earliest.saturating_add(reading.round_trip) }
    }

    /// The latest cluster time that a leader has used, as far as this node knows.
    pub(crate) fn latest(&self) -> u64 {
        self.time.latest
    }

    pub(crate) fn message(&self, now: Now, to: ReplicaID) -> PeerMessage {
        let echo = self.readings.get(&to).map_or(0, |reading| reading.clock);
        let Clock { epoch, time, .. } = self;
        PeerMessage::Clock { wall: now.wall, echo, epoch: *epoch, cluster_time: time.latest }
    }

    pub(crate) fn set_reading(&mut self, now: Now, replica: ReplicaID, clock: u64, echo: u64) {
        let round_trip = now.wall.saturating_sub(echo);
        self.readings.insert(replica, Reading { clock, round_trip, at: now.monotonic });
    }

    /// Returns the time that `reset-time` should go back to, which is the time on a quorum's
    /// clocks. Returns `None` unless the cluster time is more than `limit` ahead of that.
    pub(crate) fn time_reset_target(
        &self, now: Now, raft: &NodeRaft, limit: Duration,
    ) -> Option<u64> {
        let clocks = self.quorum_time(now, raft).latest;
        (Duration::from_micros(self.time.latest.saturating_sub(clocks)) > limit).then_some(clocks)
    }

    /// On the leader, returns how far the cluster time is ahead of a quorum's clocks, if that is
    /// more than `limit`. We round to seconds, so that the status does not change all the time.
    pub(crate) fn ahead(&self, now: Now, raft: &NodeRaft, limit: Duration) -> Option<Duration> {
        let clocks = self.time_reset_target(now, raft, limit)?;
        Some(Duration::from_secs((self.time.latest - clocks).div_ceil(1_000_000)))
    }

    /// On the leader, how far each member's clock is ahead of the one that is furthest behind, at
    /// least.
    pub(crate) fn offsets(&self, now: Now, raft: &NodeRaft) -> BTreeMap<ReplicaID, Duration> {
        let members = raft.log.membership().members().into_iter();
        let mut clocks: BTreeMap<_, _> = members.map(|id| (id, self.read(now, raft, id))).collect();
        clocks.retain(|_, clock| *clock != Bounds::UNKNOWN);
        let first = clocks.values().map(|clock| clock.latest).min().unwrap_or_default();
        let offset = |clock: Bounds| Duration::from_micros(clock.earliest.saturating_sub(first));
        clocks.into_iter().map(|(id, clock)| (id, offset(clock))).collect()
    }

    /// On the leader, warns if the clocks differ by more than `limit`, or if the cluster time is
    /// that far ahead of them. Returns the largest difference between two members' clocks.
    pub(crate) fn check(
        &mut self, now: Now, raft: &NodeRaft, rosters: &Rosters, limit: Duration,
    ) -> Duration {
        if let Some(ahead) = self.ahead(now, raft, limit) {
            self.ahead_warning.remind(now.monotonic, &describe_time_ahead(ahead));
        }
        let offsets = self.offsets(now, raft);
        let skew = offsets.values().max().copied().unwrap_or_default();
        if skew > limit {
            let describe = |(replica, offset): (ReplicaID, Duration)| {
                Some(format!("node {}: {}", rosters.get(replica)?.node, offset.as_secs()))
            };
            let mut parts: Vec<_> = offsets.into_iter().filter_map(describe).collect();
            parts.sort();
            let text = format!(
                "the clocks of the nodes differ. Offsets from the earliest clock, in seconds: {}. \
                 Fix the ones that are wrong",
                parts.join(", ")
            );
            self.skew_warning.remind(now.monotonic, &text);
        }
        skew
    }
}

/// What a peer's wall clock showed, and when we learned that on our monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    clock: u64,
    at: Duration,
    /// The reading was in transit for at most this long.
    round_trip: u64,
}

/// A clock shows a time between these two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Bounds {
    earliest: u64,
    latest: u64,
}

impl Bounds {
    const UNKNOWN: Bounds = Bounds { earliest: 0, latest: u64::MAX };
}

/// If the clocks are further behind than this from where we expected them, somebody has set them
/// back. For anything less, the time just waits for them. 100 ms is about the precision that timers
/// promise.
const MAX_STEP: u64 = 100_000;

/// Turns the clocks of a quorum into a time that never goes back and never stands still.
#[derive(Debug, Default)]
struct ClusterTime {
    latest: u64,
    /// When `latest` was set, on the monotonic clock.
    at: Duration,
    /// How far the time may be ahead of the clocks. This is 0 unless they were set back.
    lead: u64,
}

impl ClusterTime {
    /// Advances the time by the monotonic clock, but to no less than the clocks of a quorum, and to
    /// no more than `lead` beyond them. Slewing is simply `lead` shrinking.
    fn advance(&mut self, clocks: Bounds, now: Duration) -> u64 {
        let passed = microseconds_between(self.at, now);
        let expected = self.latest.saturating_add(passed);
        let mut lead = self.lead;
        // If the clocks were set back by a minute, we are now a minute ahead, and accept that lead.
        if expected.saturating_sub(clocks.latest) > lead.saturating_add(MAX_STEP) {
            lead = expected - clocks.latest;
        }
        // We then run 1% slow, so that minute is gone after 100 minutes.
        lead = lead.saturating_sub(passed / 100);
        let limit = clocks.latest.saturating_add(lead);
        self.latest = expected.min(limit).max(clocks.earliest).max(self.latest);
        self.at = now;
        // If the clocks were set forward, that has used up some of the lead.
        self.lead = lead.min(self.latest - clocks.earliest);
        self.latest
    }

    /// Records a time that a leader has used, so that we never go back before it. If it is ahead of
    /// the clocks, the next `advance` treats that as if they had been set back.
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

    fn exactly(time: u64) -> Bounds {
        Bounds { earliest: time, latest: time }
    }

    /// Simulates a leader that reads the clocks every 20 ms for 100 seconds, while its monotonic
    /// clock runs at `speed` percent. Returns how far ahead of the clocks the time ends up.
    fn run(time: &mut ClusterTime, clocks: u64, speed: u64) -> u64 {
        let start = time.at;
        let mut latest = time.latest;
        for passed in (0..=100 * SECOND).step_by(20_000) {
            let now = start + Duration::from_micros(passed * speed / 100);
            let next = time.advance(exactly(clocks + passed), now);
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
        time.advance(exactly(9000 * SECOND), time.at);
        assert_eq!(run(&mut time, 1000 * SECOND, 100), 7999 * SECOND);
        // The clocks are set forward, but are still behind the cluster time, so it does not jump.
        assert_eq!(run(&mut time, 5000 * SECOND, 100), 4098 * SECOND);
        assert_eq!(run(&mut time, 20_000 * SECOND, 100), 0);
    }

    #[test]
    fn a_fast_monotonic_clock_does_not_add_to_the_lead_over_the_clocks() {
        let mut time = ClusterTime::default();
        time.advance(exactly(9000 * SECOND), time.at);
        assert!(run(&mut time, 1000 * SECOND, 110) < 8000 * SECOND);
    }

    #[test]
    fn messages_that_are_late_move_the_time_neither_way() {
        let mut time = ClusterTime::default();
        for passed in (0..10 * SECOND).step_by(20_000) {
            let real = 1000 * SECOND + passed;
            // A queue builds up and drains, again and again.
            let clocks = Bounds { earliest: real - passed % (3 * SECOND), latest: real };
            assert_eq!(time.advance(clocks, Duration::from_micros(passed)), real);
        }
    }

    #[test]
    fn a_follower_tells_only_times_that_a_leader_has_used() {
        let mut time = ClusterTime::default();
        let start = time.at;
        time.see(9000 * SECOND, start);
        time.see(8000 * SECOND, start + Duration::from_secs(60));
        assert_eq!(time.latest, 9000 * SECOND);
        // Once the follower becomes the leader, it continues from that time.
        assert_eq!(time.advance(exactly(0), start + Duration::from_secs(100)), 9099 * SECOND);
    }
}
