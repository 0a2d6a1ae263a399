//! The one policy that moves the leadership (thesis §3.10). It has three reasons, in this order:
//!
//! 1. **Health.** Our heartbeats keep us in office even if our disk is slow, our link to a voter is
//!    slow, or our store is of no use. So we hand over if we have such a problem, and another voter
//!    does not.
//! 2. **Preference.** A leader that the operator has chosen stays. Otherwise we hand over to a
//!    voter with a higher priority.
//! 3. **Balance.** We hand over to a voter whose host leads at least two groups fewer than ours,
//!    unless it is much further away than another. Every write would pay for that.
//!
//! We cannot see the links between other voters, so any move may turn out badly. That is why each
//! replica remembers `max_rtt`, its longest round trip to a voter when it last led. If a
//! successor's `max_rtt` is much longer than ours, it hands the leadership back, and we then stop
//! choosing that replica.
//!
//! A handover has to use the very link that is the problem, and is abandoned if the successor does
//! not catch up within an election timeout. A leader that has failed to hand back therefore falls
//! silent, so that the other voters elect a leader among themselves.
//!
//! Each move holds up writes for a moment, so a *cool-down* follows every election. It doubles with
//! every attempt that fails.

use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::phase::Phase;
use crate::protocol::stats::PeerStats;
use crate::util::subjects::LEADER;
use little_raft::ReplicaID;
use little_raft_system::sync::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The cool-down, in the longest election timeouts. It is also how long a leader may be unhealthy
/// while others are not, so that a checkpoint or a slow restore causes no handover.
const COOL_DOWN_IN_ELECTIONS: u32 = 10;
const MAX_DOUBLINGS: u32 = 6;
/// A handover counts as failed from this many election timeouts after it began, until a cool-down
/// has passed. The core abandons the handover after one timeout. We wait two more, because a
/// successor that has died takes that long to count as unreachable, and then we must not leave the
/// group without a quorum.
const FAILED_IN_ELECTIONS: u32 = 3;
/// A disk or a link is slower than another if it takes this many times as long, and more than this
/// fraction of the shortest election timeout. By default, that is 50 ms.
const SLOWER_BY: u32 = 4;
const NOTICEABLE_FRACTION: u32 = 10;
/// A voter only counts as far away if its round trip exceeds this fraction of the shortest election
/// timeout. By default, that is 5 ms.
const FAR_FRACTION: u32 = 100;
/// How many cool-downs we remember a write for. If we forgot it sooner, a slow disk with sparse
/// writes would keep getting its leadership back. If we never forgot it, one slow write could keep
/// an idle group unbalanced for good.
const MEMORY_IN_COOL_DOWNS: u32 = 3;
/// How many cool-downs we remember a `max_rtt` for. It takes two moves to find out whether a link
/// has recovered, so we rarely try. By default, this is ten minutes.
const RTT_MEMORY_IN_COOL_DOWNS: u32 = 60;
/// How many slow writes in a row are more than a hiccup. The value is arbitrary.
const MAX_SLOW_WRITES: u32 = 8;
/// The counts of `groups_led` that we hear are up to a heartbeat old. So a host makes at most one
/// move for balance in this many heartbeats, or all its groups would pick the same successor at
/// once.
const HEARTBEATS_PER_MOVE: u32 = 2;

/// How many groups a host leads, and when it may next hand one over. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostLoad {
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug, Default)]
struct Counts {
    groups_led: usize,
    next_move_at: Option<Instant>,
}

/// The policy of one leader. For as long as it exists, its host counts as leading one more group.
pub(crate) struct Placement {
    host: HostLoad,
    cool_down: Duration,
    noticeable: Duration,
    far: Duration,
    move_interval: Duration,
    attempts: u32,
    quiet_until: Instant,
    /// When we last tried to hand over, if that was for a slow link.
    handed_back_at: Option<Instant>,
    slow_writes: u32,
    /// The shortest round trip to each voter in this term. Longer round trips only show that the
    /// voter was busy.
    round_trips: BTreeMap<ReplicaID, Duration>,
    /// Since when we have been unhealthy, while some other voter was ready.
    unhealthy_since: Option<Instant>,
}

/// How things stand at the leader.
pub(crate) struct Situation {
    pub(crate) own: PeerStats,
    /// The other voters that are ready. If we are stuck and no voter is ready, this has the best
    /// voter that is still working.
    pub(crate) candidates: Vec<Candidate>,
    /// Whether we have written to our log since the previous call.
    pub(crate) has_written: bool,
    /// Whether we are not ready, or cannot take the snapshot that a follower needs.
    pub(crate) is_unhealthy: bool,
    /// Whether only our health may move us, because the operator has chosen us, or because a move
    /// would disturb a change of members or a follower that is catching up.
    pub(crate) should_stay: bool,
    /// The longest election timeout, as stretched for slow disks.
    pub(crate) election_timeout: Duration,
    /// Whether the other voters make a quorum that is ready, or would be without our slow link.
    pub(crate) can_be_spared: bool,
}

/// How a leader gives up the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Move {
    HandOver { successor: ReplicaID, reason: Reason },
    FallSilent,
}

pub(crate) struct Candidate {
    pub(crate) id: ReplicaID,
    pub(crate) stats: PeerStats,
    /// How long its latest response took.
    pub(crate) round_trip: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    SlowDisk,
    SlowLink,
    Unhealthy,
    Priority,
    Balance,
}

impl Reason {
    /// Logs that the replica with this name hands over.
    pub(crate) fn log(self, name: &str, successor: &Address) {
        let (level, why) = match self {
            Reason::SlowDisk => (log::Level::Warn, "its own disk is much slower"),
            Reason::SlowLink => (log::Level::Warn, "its link to a voter is much slower"),
            Reason::Unhealthy => (log::Level::Warn, "it is not ready, or cannot take a snapshot"),
            Reason::Priority => (log::Level::Info, "that replica has a higher priority"),
            Reason::Balance => (log::Level::Info, "that host leads fewer groups"),
        };
        log::log!(target: LEADER, level, "{name} hands over to {successor}, because {why}");
    }
}

impl HostLoad {
    pub(crate) fn groups_led(&self) -> usize {
        self.counts.lock().groups_led
    }

    /// Returns whether it is this caller's turn.
    fn take_turn(&self, now: Instant, interval: Duration) -> bool {
        let mut counts = self.counts.lock();
        let is_free = counts.next_move_at.is_none_or(|at| now >= at);
        if is_free {
            counts.next_move_at = Some(now + interval);
        }
        is_free
    }
}

impl Placement {
    pub(crate) fn new(host: HostLoad, config: &Config, now: Instant) -> Placement {
        host.counts.lock().groups_led += 1;
        let cool_down = config.longest_election_timeout() * COOL_DOWN_IN_ELECTIONS;
        Placement {
            host,
            cool_down,
            noticeable: config.shortest_election_timeout() / NOTICEABLE_FRACTION,
            far: config.shortest_election_timeout() / FAR_FRACTION,
            move_interval: config.heartbeat_interval * HEARTBEATS_PER_MOVE,
            attempts: 0,
            quiet_until: now + cool_down,
            handed_back_at: None,
            slow_writes: 0,
            round_trips: BTreeMap::new(),
            unhealthy_since: None,
        }
    }

    /// Takes the latest round trip to each voter that we hear from, and returns our `max_rtt`.
    pub(crate) fn measure_max_rtt(
        &mut self, mut latest: BTreeMap<ReplicaID, Duration>,
    ) -> Option<Duration> {
        for (id, time) in &mut latest {
            *time = self.round_trips.get(id).map_or(*time, |shortest| *shortest.min(time));
        }
        self.round_trips = latest;
        self.round_trips.values().max().copied()
    }

    /// Returns how we should give up the leadership now, if at all. This runs about twice per
    /// heartbeat.
    pub(crate) fn choose(&mut self, situation: &Situation, now: Instant) -> Option<Move> {
        let own = &situation.own;
        let best = situation.candidates.iter().max_by_key(|candidate| {
            let stats = &candidate.stats;
            let is_fast = !self.is_worse(stats, own);
            let is_near = !self.is_far(candidate, situation);
            (is_fast, stats.leader_priority, is_near, Reverse(stats.groups_led))
        });
        let time_of = |it: &&Candidate| self.write_time_in(&it.stats).unwrap_or(Duration::MAX);
        let fastest = situation.candidates.iter().min_by_key(time_of);
        if situation.has_written {
            let is_known = |it: &&Candidate| self.write_time_in(&it.stats).is_some();
            let is_slow = fastest.filter(is_known).is_some_and(|it| self.is_slower(own, &it.stats));
            self.slow_writes = if is_slow { self.slow_writes.saturating_add(1) } else { 0 };
        }
        let is_worse = situation.is_unhealthy && best.is_some();
        self.unhealthy_since = is_worse.then(|| self.unhealthy_since.unwrap_or(now));
        let nearer = situation.candidates.iter().find(|it| self.is_nearer(it, own));
        let has_failed_to_hand_back = self.handed_back_at.is_some_and(|at| {
            let timeout = situation.election_timeout;
            (timeout * FAILED_IN_ELECTIONS..timeout * COOL_DOWN_IN_ELECTIONS).contains(&(now - at))
        });
        if has_failed_to_hand_back && nearer.is_some() && situation.can_be_spared {
            self.handed_back_at = None;
            return Some(Move::FallSilent);
        }
        // A divergence does not go away by itself, and only the leader gives snapshots to others.
        let must_leave = own.phase == Phase::Diverged && self.attempts == 0;
        if now < self.quiet_until && !must_leave {
            return None;
        }
        let (successor, reason) = if self.slow_writes >= MAX_SLOW_WRITES {
            (fastest?.id, Reason::SlowDisk)
        } else if must_leave
            || self.unhealthy_since.is_some_and(|since| now - since >= self.cool_down)
        {
            (best?.id, Reason::Unhealthy)
        } else if let Some(nearer) = nearer {
            (nearer.id, Reason::SlowLink)
        } else {
            (best?.id, self.reason_to_prefer(best?, situation, now)?)
        };
        self.attempts = MAX_DOUBLINGS.min(self.attempts + 1);
        self.quiet_until = now + self.cool_down * (1 << self.attempts);
        self.handed_back_at = (reason == Reason::SlowLink).then_some(now);
        Some(Move::HandOver { successor, reason })
    }

    fn reason_to_prefer(
        &self, candidate: &Candidate, situation: &Situation, now: Instant,
    ) -> Option<Reason> {
        let own = &situation.own;
        let other = &candidate.stats;
        if situation.should_stay || self.is_worse(other, own) {
            return None;
        }
        if other.leader_priority > own.leader_priority {
            return Some(Reason::Priority);
        }
        let is_uneven = other.leader_priority == own.leader_priority
            && own.groups_led.saturating_sub(other.groups_led) >= 2;
        if self.is_far(candidate, situation) {
            return None;
        }
        (is_uneven && self.host.take_turn(now, self.move_interval)).then_some(Reason::Balance)
    }

    fn is_far(&self, candidate: &Candidate, situation: &Situation) -> bool {
        let is_much_nearer = |it: &Candidate| it.round_trip < candidate.round_trip / SLOWER_BY;
        candidate.round_trip > self.far && situation.candidates.iter().any(is_much_nearer)
    }

    /// Whether a candidate, when it last led, reached all voters much sooner than we do. If the
    /// candidate is slow to answer us now, its own link may have gone bad since.
    fn is_nearer(&self, candidate: &Candidate, own: &PeerStats) -> bool {
        let rtts = self.max_rtt_in(own).zip(self.max_rtt_in(&candidate.stats));
        !self.is_slower(&candidate.stats, own)
            && rtts.is_some_and(|(own, its)| self.exceeds(own, its.max(candidate.round_trip)))
    }

    /// Whether `one` has a much slower disk or a much longer `max_rtt` than `other`.
    fn is_worse(&self, one: &PeerStats, other: &PeerStats) -> bool {
        let rtts = self.max_rtt_in(one).zip(self.max_rtt_in(other));
        self.is_slower(one, other) || rtts.is_some_and(|(one, other)| self.exceeds(one, other))
    }

    fn max_rtt_in(&self, stats: &PeerStats) -> Option<Duration> {
        let max_rtt = stats.max_rtt?;
        (max_rtt.age < self.cool_down * RTT_MEMORY_IN_COOL_DOWNS).then_some(max_rtt.time)
    }

    fn write_time_in(&self, stats: &PeerStats) -> Option<Duration> {
        let write = stats.latest_write?;
        (write.age < self.cool_down * MEMORY_IN_COOL_DOWNS).then_some(write.time)
    }

    fn is_slower(&self, one: &PeerStats, other: &PeerStats) -> bool {
        let [one, other] = [one, other].map(|it| self.write_time_in(it).unwrap_or_default());
        self.exceeds(one, other)
    }

    fn exceeds(&self, one: Duration, other: Duration) -> bool {
        one > self.noticeable && one / SLOWER_BY > other
    }
}

impl Drop for Placement {
    fn drop(&mut self) {
        self.host.counts.lock().groups_led -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unhealthy_leader_hands_over_and_waits_twice_as_long_after_each_attempt() {
        let elected_at = Instant::now();
        let mut placement = Placement::new(HostLoad::default(), &Config::for_tests(2), elected_at);
        let cool_down = placement.cool_down;
        let other = Candidate { id: 2, stats: PeerStats::default(), round_trip: Duration::ZERO };
        let situation = Situation {
            own: PeerStats::default(),
            candidates: vec![other],
            has_written: false,
            is_unhealthy: true,
            should_stay: true,
            election_timeout: Duration::from_secs(1),
            can_be_spared: true,
        };
        let handover = Move::HandOver { successor: 2, reason: Reason::Unhealthy };
        for cool_downs in 0..20 {
            let expected = [1, 3, 7, 15].contains(&cool_downs).then_some(handover);
            assert_eq!(placement.choose(&situation, elected_at + cool_down * cool_downs), expected);
        }
    }
}
