//! A replica's [`PeerStats`] say how it is doing. They travel in the header of each packet, so they
//! cost no packets of their own. A leader has recent stats of all members, and a candidate has
//! those of all voters that have answered it.

use crate::protocol::stats::PeerStats;
use little_raft::{Membership, ReplicaID};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The latest stats of each peer.
#[derive(Default)]
pub(crate) struct StatsByPeer {
    latest: BTreeMap<ReplicaID, Reading>,
}

struct Reading {
    stats: PeerStats,
    heard_at: Instant,
}

impl StatsByPeer {
    pub(crate) fn insert(&mut self, from: ReplicaID, stats: PeerStats, now: Instant) {
        self.latest.insert(from, Reading { stats, heard_at: now });
    }

    /// A long packet from or to this peer holds up its next stats, but shows that it is alive.
    pub(crate) fn on_streaming(&mut self, id: ReplicaID, now: Instant) {
        self.latest.entry(id).and_modify(|reading| reading.heard_at = now);
    }

    pub(crate) fn forget(&mut self, id: ReplicaID) {
        self.latest.remove(&id);
    }

    /// Forgets the peers that have been silent for `max_silence`.
    pub(crate) fn expire(&mut self, now: Instant, max_silence: Duration) {
        self.latest.retain(|_, reading| now - reading.heard_at < max_silence);
    }

    pub(crate) fn get(&self, id: ReplicaID) -> Option<PeerStats> {
        Some(self.latest.get(&id)?.stats)
    }

    /// How long the fastest quorum needs for a write. We cannot count on a voter that we don't hear
    /// from, so we take it to be as slow as the slowest that we know.
    pub(crate) fn write_time_of_quorum(
        &self, membership: &Membership, own_id: ReplicaID, own_time: Duration,
        time_in: &dyn Fn(&PeerStats) -> Duration,
    ) -> Duration {
        let known = self.latest.values().map(|reading| time_in(&reading.stats));
        let slowest = known.fold(own_time, Duration::max);
        let time_of = |id| match self.get(id) {
            _ if id == own_id => own_time,
            Some(stats) => time_in(&stats),
            None => slowest,
        };
        let Reverse(time) = membership.reached_by_quorum(|id| Reverse(time_of(id)));
        time
    }
}
