//! Stretches the election timeout while disks are slow.
//!
//! Raft only works if a round trip, including its fsyncs, is much shorter than the election timeout
//! (§5.6). A replica says nothing while it writes, so on slow disks, followers would depose a
//! leader that is merely writing, and candidates would give up before their votes arrive.
//!
//! We could let a replica tell the others that it is busy. But then the others would also wait for
//! a leader whose disk has hung. Instead, **a follower goes by its own disk.** It writes the same
//! entries as its leader. If writing is slow for both, another leader would do no better. If
//! writing is quick for the follower, a silent leader is replaced as quickly as usual.
//!
//! A leader or a candidate has to wait for a quorum, so it goes by the quorum's disks as well.
//!
//! Rare heartbeats need long timeouts too, but only while there is a leader to send them. During an
//! election, a replica uses the usual timeouts.

use super::peer_stats::StatsByPeer;
use crate::protocol::stats::{Measurement, PeerStats};
use little_raft::{Hint, ReplicaID, Role, Status};
use std::mem::take;
use std::time::Duration;

/// The shortest election timeout has room for this many writes. A leader's write can take three
/// fsyncs where a follower's took one, and may have to queue behind those of a snapshot.
const WRITES_PER_TIMEOUT: u32 = 8;
/// The most by which we stretch the timeouts. A disk that needs more is broken rather than slow.
/// With the default timeouts, this factor allows for writes of several seconds.
const MAX_FACTOR: u32 = 16;
/// A peer counts as silent after this many of the longest election timeouts. One that has just
/// become slow needs a while to tell us so.
const SILENCE_IN_ELECTIONS: u32 = 2;
/// The core starts an early election after about 1/32 of a timeout, and gives that election another
/// 1/32 to finish. A write that takes more than this fraction of a timeout would use up too much of
/// that time.
const EARLY_ELECTION_FRACTION: u32 = 128;

pub(crate) struct Timeouts {
    /// The range of the election timeout while the disks are quick.
    shortest: Duration,
    longest: Duration,
    /// What we have told the core to multiply `shortest` and `longest` by.
    factor: u32,
    /// What the core's timeouts are divided by during an election.
    speedup: u32,
    /// Whether we have set the core's timeout to zero, and have yet to put it back.
    has_expired: bool,
}

impl Timeouts {
    pub(crate) fn new(shortest: Duration, longest: Duration) -> Timeouts {
        Timeouts { shortest, longest, factor: 1, speedup: 1, has_expired: false }
    }

    pub(crate) fn factor(&self) -> u32 {
        self.factor
    }

    pub(crate) fn shortest(&self) -> Duration {
        self.shortest * self.factor
    }

    pub(crate) fn longest(&self) -> Duration {
        self.longest * self.factor
    }

    /// After this long without a packet, a peer's stats no longer count.
    pub(crate) fn max_silence(&self) -> Duration {
        self.longest() * SILENCE_IN_ELECTIONS
    }

    /// How long a replica's writes take. A slow write only counts for as long as the timeout that
    /// it has caused. If the next write is slow again, we find out before our timer can fire,
    /// because we are busy with that write too.
    pub(crate) fn write_time_in(&self, stats: &PeerStats) -> Duration {
        let is_recent = |it: &Measurement| it.age < self.longest * self.factor_for(it.time);
        stats.latest_write.filter(is_recent).map_or(Duration::ZERO, |write| write.time)
    }

    /// The duration of the writes that a replica with this status has to wait for.
    pub(crate) fn write_time_for(
        &self, status: &Status, own_id: ReplicaID, own: &PeerStats, peers: &StatsByPeer,
    ) -> Duration {
        let time_in = |stats: &PeerStats| self.write_time_in(stats);
        let own_time = time_in(own);
        if !is_collecting_votes(status) && !matches!(status.role, Role::Leader { .. }) {
            return own_time;
        }
        own_time.max(peers.write_time_of_quorum(&status.membership, own_id, own_time, &time_in))
    }

    /// Adapts to writes that take `write_time`, and returns the hints that the core must get before
    /// its next tick. `just_written` is how long our own write took, if there was one since the
    /// previous call.
    pub(crate) fn adapt(
        &mut self, status: &Status, write_time: Duration, just_written: Option<Duration>,
        speedup: u32,
    ) -> Vec<Hint> {
        let before = (self.factor, self.speedup);
        self.factor = self.factor_for(write_time);
        // Slow disks need their time from the start.
        self.speedup = speedup.div_ceil(self.factor_for(write_time.saturating_mul(speedup)));
        let has_changed = take(&mut self.has_expired) || (self.factor, self.speedup) != before;
        // A candidate whose own vote took long to write has to restart its timer.
        let is_long = |time| time > self.shortest / EARLY_ELECTION_FRACTION;
        let needs_time = is_collecting_votes(status) && just_written.is_some_and(is_long);
        if !has_changed && !needs_time {
            return Vec::new();
        }
        let mut hints = vec![self.hint()];
        // This hint makes a follower renew its leader's lease, with the new length.
        hints.extend(status.leader.map(Hint::Streaming));
        hints
    }

    /// Returns a hint that makes the core campaign at once.
    pub(crate) fn expire(&mut self) -> Hint {
        self.has_expired = true;
        Hint::ElectionTimeout(Duration::ZERO, Duration::ZERO)
    }

    /// The factor by which to stretch the timeouts for writes that take `write_time`. It is always
    /// a power of two, so that the usual jitter of a disk seldom changes it.
    fn factor_for(&self, write_time: Duration) -> u32 {
        let needed = write_time.saturating_mul(WRITES_PER_TIMEOUT);
        let mut factor = 1;
        while factor < MAX_FACTOR && self.shortest * factor < needed {
            factor *= 2;
        }
        factor
    }

    /// Returns the hints that divide this leader's lease by `speedup`. The core takes the lease's
    /// length from the election timeout, which we then put back. A long timeout spreads the early
    /// elections of many groups over more time, so fewer of them end in a split vote.
    pub(crate) fn shorten_lease(&self, leader: ReplicaID, speedup: u32) -> [Hint; 3] {
        let lease = self.shortest() / speedup;
        [Hint::ElectionTimeout(lease, lease), Hint::Streaming(leader), self.hint()]
    }

    fn hint(&self) -> Hint {
        Hint::ElectionTimeout(self.shortest() / self.speedup, self.longest() / self.speedup)
    }
}

pub(crate) fn is_collecting_votes(status: &Status) -> bool {
    matches!(status.role, Role::Candidate { pre_vote: false, .. })
}
