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

use super::rosters::Rosters;
use crate::proto::log::NodeRaft;
use crate::proto::message::PeerMessage;
use crate::proto::status::describe_time_ahead;
use crate::time::{Now, Warning};
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::time::Duration;

/// We ignore a peer's clock once we have not heard from it for this many microseconds. That is
/// dozens of heartbeats. `read` explains why old readings are dangerous.
const MAX_READING_AGE: u64 = 5_000_000;

/// The cluster time, and the clocks of the peers. All times are in microseconds since 1970.
#[derive(Debug, Default)]
pub(super) struct Clock {
    time: ClusterTime,
    /// The epoch to which `time` belongs.
    epoch: u32,
    readings: BTreeMap<ReplicaID, Reading>,
    skew_warning: Warning,
    ahead_warning: Warning,
}

impl Clock {
    /// Advances the cluster time and returns it, for the leader to stamp an entry or a read with.
    pub(super) fn advance(&mut self, now: Now, raft: &NodeRaft, rosters: &Rosters) -> u64 {
        self.follow_epoch(rosters);
        // If we know too few clocks, we pass 0. That looks as if the clocks had been set far back,
        // so the time carries on from where it was, following our monotonic clock.
        let clocks = self.quorum_time(now, raft);
        self.time.advance(clocks.unwrap_or_default(), now.monotonic)
    }

    /// Records a cluster time that a leader has used in `epoch`.
    pub(super) fn see(&mut self, now: Duration, epoch: u32, time: u64, rosters: &Rosters) {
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

    /// The time that the clocks of a quorum have reached, or `None` if we know too few of them.
    fn quorum_time(&self, now: Now, raft: &NodeRaft) -> Option<u64> {
        // This is the rule for the commit index, applied to clocks: the highest value that a quorum
        // has reached. `None` sorts first, so an unknown clock counts as the earliest.
        raft.log.membership().reached_by_quorum(|id| self.read(now, raft, id))
    }

    /// Estimates a replica's wall clock from its last reading. Returns `None` if we have no recent
    /// one.
    ///
    /// The reading of a node that is down, or that used to be the leader, can be months old. If
    /// that clock was wrong at the time, it would form a quorum with one that is wrong today. We
    /// can do without such readings, because a leader hears from a quorum all the time.
    fn read(&self, now: Now, raft: &NodeRaft, replica: ReplicaID) -> Option<u64> {
        if replica == raft.id {
            return Some(now.wall);
        }
        let reading = self.readings.get(&replica)?;
        let age = microseconds_between(reading.at, now.monotonic);
        if age > MAX_READING_AGE {
            return None;
        }
        Some(reading.clock.saturating_add(age))
    }

    /// The latest cluster time that a leader has used, as far as this node knows.
    pub(super) fn latest(&self) -> u64 {
        self.time.latest
    }

    pub(super) fn message(&self, now: Now) -> PeerMessage {
        PeerMessage::Clock { wall: now.wall, epoch: self.epoch, cluster_time: self.time.latest }
    }

    pub(super) fn set_reading(&mut self, now: Duration, replica: ReplicaID, clock: u64) {
        self.readings.insert(replica, Reading { clock, at: now });
    }

    /// Returns the time that `reset-time` should go back to, which is the time on a quorum's
    /// clocks. Returns `None` unless the cluster time is more than `limit` ahead of that.
    pub(super) fn time_reset_target(
        &self, now: Now, raft: &NodeRaft, limit: Duration,
    ) -> Option<u64> {
        let clocks = self.quorum_time(now, raft)?;
        (Duration::from_micros(self.time.latest.saturating_sub(clocks)) > limit).then_some(clocks)
    }

    /// On the leader, returns how far the cluster time is ahead of a quorum's clocks, if that is
    /// more than `limit`. We round to seconds, so that the status does not change all the time.
    pub(super) fn ahead(&self, now: Now, raft: &NodeRaft, limit: Duration) -> Option<Duration> {
        let clocks = self.time_reset_target(now, raft, limit)?;
        Some(Duration::from_secs((self.time.latest - clocks).div_ceil(1_000_000)))
    }

    /// On the leader, warns if the clocks differ by more than `limit`, or if the cluster time is
    /// that far ahead of them. Returns the largest difference between two members' clocks.
    pub(super) fn check(
        &mut self, now: Now, raft: &NodeRaft, rosters: &Rosters, limit: Duration,
    ) -> Duration {
        if let Some(ahead) = self.ahead(now, raft, limit) {
            self.ahead_warning.remind(now.monotonic, &describe_time_ahead(ahead));
        }
        let members = raft.log.membership().members().into_iter();
        let read = |id| Some((rosters.get(id)?.node, self.read(now, raft, id)?));
        let clocks: BTreeMap<_, _> = members.filter_map(read).collect();
        let first = clocks.values().min().copied().unwrap_or_default();
        let ahead = |clock: &u64| Duration::from_micros(clock - first);
        let skew = clocks.values().map(ahead).max().unwrap_or_default();
        if skew > limit {
            let describe = |(node, clock)| format!("node {node}: {}", ahead(clock).as_secs());
            let text = format!(
                "the clocks of the nodes differ. Offsets from the earliest clock, in seconds: {}. \
                 Fix the ones that are wrong",
                clocks.iter().map(describe).collect::<Vec<_>>().join(", ")
            );
            self.skew_warning.remind(now.monotonic, &text);
        }
        skew
    }
}

/// If the clocks are further than this from where we expected them, somebody has set them. Smaller
/// differences are jitter in the delay of messages. The value is a guess: 100 ms is well above the
/// jitter of a healthy network, and about the precision that timers promise.
const MAX_STEP: u64 = 100_000;

/// Turns the clocks of a quorum into a time that never goes back and never stands still.
#[derive(Debug, Default)]
struct ClusterTime {
    latest: u64,
    /// When `latest` was set, on the monotonic clock.
    at: Duration,
    /// How far the time is ahead of the clocks. Slewing shrinks this by 1% of the time that passes.
    ahead: u64,
    /// The time when the clocks last stepped, plus 99% of the monotonic time since.
    by_monotonic: u64,
}

/// What a peer's wall clock showed, and when we learned that on our monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    clock: u64,
    at: Duration,
}

impl ClusterTime {
    /// Returns the cluster time, given the time on the clocks of a quorum.
    ///
    /// Normally that is just `clocks`. While we are ahead of them, there are two ways to tell what
    /// the slewed time should be, `by_monotonic` and `clocks + ahead`. They agree as long as all
    /// clocks run true, and we take the smaller one, because a time that is too late can never be
    /// taken back. When the clocks step, both start again from where the time should be by now.
    fn advance(&mut self, clocks: u64, now: Duration) -> u64 {
        // Bring both estimates up to date. Slewed time runs at 99%, so it gives up 1% of its lead.
        let passed = microseconds_between(self.at, now);
        let slower = passed - passed / 100;
        self.ahead = self.ahead.saturating_sub(passed / 100);
        self.by_monotonic = self.by_monotonic.saturating_add(slower);
        // If nobody has touched the clocks, `clocks + ahead` is about where our own time has got
        // to. Say that they were just set back by 20 s. Then it is 20 s short, so `ahead` becomes
        // 20 s and the time carries on from `expected`. If they were set forward past our time,
        // `ahead` becomes 0 and the time jumps to `clocks` below.
        let expected = self.latest.saturating_add(slower);
        if expected.abs_diff(clocks.saturating_add(self.ahead)) > MAX_STEP {
            self.ahead = expected.saturating_sub(clocks);
            self.by_monotonic = expected;
        }
        // Either estimate can run too fast: `by_monotonic` if this machine's clock is bad, and
        // `clocks` if messages start to arrive with less delay than before.
        let by_both = self.by_monotonic.min(clocks.saturating_add(self.ahead));
        self.latest = self.latest.max(clocks).max(by_both);
        self.at = now;
        self.latest
    }

    /// Records a time that a leader has used, so that we never go back before it.
    ///
    /// This leaves `ahead` and `by_monotonic` alone. If the new time is far from what they
    /// predict, the next `advance` treats that like a step of the clocks, and resets both.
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

    /// Simulates a leader that reads the clocks every 20 ms for 100 seconds, while its monotonic
    /// clock runs at `speed` percent. Returns how far ahead of the clocks the time ends up.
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
        // The clocks are set forward, but are still behind the cluster time, so it does not jump.
        assert_eq!(run(&mut time, 5000 * SECOND, 100), 4098 * SECOND);
        assert_eq!(run(&mut time, 20_000 * SECOND, 100), 0);
    }

    #[test]
    fn a_fast_monotonic_clock_does_not_add_to_the_lead_over_the_clocks() {
        let mut time = ClusterTime::default();
        time.advance(9000 * SECOND, time.at);
        assert!(run(&mut time, 1000 * SECOND, 110) < 8000 * SECOND);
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
        // Once the follower becomes the leader, it continues from that time.
        assert_eq!(time.advance(0, start + Duration::from_secs(100)), 9099 * SECOND);
    }
}
