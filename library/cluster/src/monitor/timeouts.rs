//! Stretches the election timeout while disks are slow.
//!
//! Raft only works if a round trip, including its fsyncs, is much shorter than the election timeout
//! (§5.6). A replica says nothing while it writes, so on slow disks, followers would depose a
//! leader that is merely writing, and candidates would give up before their votes arrive.
//!
//! We could let a replica tell the others that it is busy. But then they would also wait for a
//! leader whose disk has hung. Instead, **a follower goes by its own disk.** It writes the same
//! entries as its leader. If that is slow for both, another leader would do no better. If it is
//! quick for the follower, a silent leader is replaced as soon as ever.
//!
//! A leader or a candidate has to wait for a quorum, so it goes by the quorum's disks as well.
//!
//! Rare heartbeats need long timeouts too, but only while there is a leader to send them. During
//! an election, a replica uses the usual ones.

use crate::api::config::Config;
use crate::protocol::stats::{Measurement, PeerStats};
use little_raft::{Hint, ReplicaID};
use std::mem::take;
use std::time::Duration;

/// The shortest election timeout has room for this many writes. A leader's write can take three
/// fsyncs where a follower's took one, and may have to queue behind those of a snapshot.
const WRITES_PER_TIMEOUT: u32 = 8;
/// A disk that needs more than this is broken rather than slow. With the default timeouts, it
/// allows for writes of several seconds.
const MAX_FACTOR: u32 = 16;
/// The core starts an early election after about 1/32 of a timeout, and gives it as long again. A
/// write that takes more than this fraction would use up too much of that.
const EARLY_ELECTION_FRACTION: u32 = 128;

pub(crate) struct Timeouts {
    /// As in `Config`.
    shortest: Duration,
    longest: Duration,
    /// What we have told the core to multiply them by.
    factor: u32,
    /// What it divides them by during an election.
    speedup: u32,
    /// Whether we have set the core's timeout to zero, and have yet to put it back.
    has_expired: bool,
}

impl Timeouts {
    pub(crate) fn new(config: &Config) -> Timeouts {
        let shortest = config.shortest_election_timeout();
        Timeouts {
            shortest,
            longest: config.longest_election_timeout(),
            factor: 1,
            speedup: 1,
            has_expired: false,
        }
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

    /// How long a replica's writes take. A slow write only counts for as long as the timeout that
    /// it has caused. If the next is slow again, we find out before our timer can fire, because we
    /// are busy with that write too.
    pub(crate) fn write_time_in(&self, stats: &PeerStats) -> Duration {
        let is_recent = |it: &Measurement| it.age < self.longest * self.factor_for(it.time);
        stats.latest_write.filter(is_recent).map_or(Duration::ZERO, |write| write.time)
    }

    /// Adapts to writes that take this long, and returns whether that has changed anything.
    pub(crate) fn adapt(&mut self, write_time: Duration, speedup: u32) -> bool {
        let before = (self.factor, self.speedup);
        self.factor = self.factor_for(write_time);
        // Slow disks need their time from the start.
        self.speedup = speedup.div_ceil(self.factor_for(write_time.saturating_mul(speedup)));
        take(&mut self.has_expired) || (self.factor, self.speedup) != before
    }

    /// Returns a hint that makes the core campaign at once.
    pub(crate) fn expire(&mut self) -> Hint {
        self.has_expired = true;
        Hint::ElectionTimeout(Duration::ZERO, Duration::ZERO)
    }

    /// Only powers of two, so that the usual jitter of a disk seldom changes it.
    fn factor_for(&self, write_time: Duration) -> u32 {
        let needed = write_time.saturating_mul(WRITES_PER_TIMEOUT);
        let mut factor = 1;
        while factor < MAX_FACTOR && self.shortest * factor < needed {
            factor *= 2;
        }
        factor
    }

    /// Whether a candidate whose own vote took this long to write has to restart its timer.
    pub(crate) fn is_long_for_a_vote(&self, write_time: Duration) -> bool {
        write_time > self.shortest / EARLY_ELECTION_FRACTION
    }

    /// Returns the hints that divide this leader's lease by `speedup`. The core takes its length
    /// from the timeout, which we then put back. A long timeout spreads the early elections of
    /// many groups over more time, so fewer of them end in a split vote.
    pub(crate) fn shorten_lease(&self, leader: ReplicaID, speedup: u32) -> [Hint; 3] {
        let lease = self.shortest() / speedup;
        [Hint::ElectionTimeout(lease, lease), Hint::Streaming(leader), self.hint()]
    }

    pub(crate) fn hint(&self) -> Hint {
        Hint::ElectionTimeout(self.shortest() / self.speedup, self.longest() / self.speedup)
    }
}
