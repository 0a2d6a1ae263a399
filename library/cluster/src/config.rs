//! The settings of a replica.

use little_raft::ReplicaID;
use little_raft_system as system;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The settings of a replica. [`Replica::new`](little_raft::Replica::new) explains the timeouts.
///
/// ```
/// use little_raft_cluster::Config;
/// use std::time::Duration;
///
/// let mut config = Config::new(1..=3);
/// config.call_timeout = Duration::from_secs(5);
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The voters with which the group was founded. A replica that is not among them waits until it
    /// is [added](crate::Handle::add_voter).
    ///
    /// This list must be the same on every replica and at every start, even after the members have
    /// changed. Otherwise, two sets of founders could each elect a leader, and their logs could get
    /// mixed up. A [`Host`](crate::Host) checks this for you.
    pub founders: BTreeSet<ReplicaID>,
    /// The time between two heartbeats. Default: 100 ms.
    pub heartbeat_timeout: Duration,
    /// The shortest and the longest election timeout. An election takes two fsyncs and a round
    /// trip, and never ends if these are shorter than that. Default: 500 ms and 1 s.
    pub election_timeout_range: (Duration, Duration),
    /// The replica takes a snapshot when the log has grown by this many bytes, or by the size of
    /// the previous snapshot if that is more. It keeps about twice as much of the log in memory,
    /// and up to five times as much on disk. Default: 1 MiB.
    pub snapshot_bytes: usize,
    /// How long a call may take, including any wait for an election. Default: 10 s.
    pub call_timeout: Duration,
    /// While this many bytes of calls are waiting for their outcome, further ones fail with
    /// [`Error::Busy`](crate::Error::Busy). Reads and writes each get this much. Default: 64 MiB.
    pub max_pending_bytes: usize,
}

impl Config {
    /// Creates a configuration with these [`founders`](Self::founders), and the defaults otherwise.
    pub fn new(founders: impl IntoIterator<Item = ReplicaID>) -> Config {
        Config {
            founders: founders.into_iter().collect(),
            heartbeat_timeout: Duration::from_millis(100),
            election_timeout_range: (Duration::from_millis(500), Duration::from_secs(1)),
            snapshot_bytes: 1 << 20,
            call_timeout: Duration::from_secs(10),
            max_pending_bytes: 64 << 20,
        }
    }

    /// Settings for a [`TestCluster`](crate::TestCluster) with the replicas 1 to `voters`.
    /// Elections are quick, and a snapshot is taken every few commands, so that even a short test
    /// exercises snapshots. Calls get 30 s, in case the machine is busy.
    pub fn for_tests(voters: usize) -> Config {
        Config {
            heartbeat_timeout: Duration::from_millis(20),
            election_timeout_range: (Duration::from_millis(200), Duration::from_millis(400)),
            snapshot_bytes: 2 << 10,
            call_timeout: Duration::from_secs(30),
            ..Config::new(1..=voters)
        }
    }

    pub(crate) fn shortest_election_timeout(&self) -> Duration {
        let (shortest, _) = self.election_timeout_range;
        shortest
    }

    /// The deadline for a call that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        // `Duration::MAX` would overflow the clock.
        const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
        system::now() + self.call_timeout.min(CENTURY)
    }
}
