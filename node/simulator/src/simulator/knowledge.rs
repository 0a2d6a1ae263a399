//! What a leader can know about the programs of its peers. `releases.rs` holds it to that.

use super::Binary;
use little_raft::{LogId, ReplicaID};
use little_raft_node::transport::ConnectionID;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a leader's decision may wait before it is in the log: one tick and one slow fsync.
pub(super) const GRACE: Duration = Duration::from_millis(200);

/// What one process can know about the programs of its peers, and what it has logged as a leader.
#[derive(Default)]
pub(super) struct Knowledge {
    /// The process that each of its dials has reached.
    pub(super) dials: BTreeMap<ConnectionID, Dial>,
    /// The program that it has last seen a follower run, and since when.
    pub(super) followers: BTreeMap<ReplicaID, (Binary, Duration)>,
    /// The term in which it last led, and the last entry that we have checked.
    pub(super) checked: LogId,
    /// It has aborted a migration in that term, and begun no other since.
    pub(super) has_aborted: bool,
}

pub(super) struct Dial {
    pub(super) host: usize,
    pub(super) replica: ReplicaID,
    pub(super) binary: Binary,
    /// The last moment at which the connection was open, as far as the dialer could tell.
    pub(super) open_at: Duration,
    pub(super) opened_at: Duration,
}

impl Knowledge {
    /// Call this before the process runs, with the connections that it still takes for open.
    pub(super) fn refresh(&mut self, now: Duration, is_open: impl Fn(ConnectionID) -> bool) {
        self.dials.retain(|connection, dial| is_open(*connection) || now - dial.open_at <= GRACE);
        for (_, dial) in self.dials.iter_mut().filter(|(connection, _)| is_open(**connection)) {
            dial.open_at = now;
        }
    }

    pub(super) fn sees_with(&self, replica: ReplicaID, capability: &str, now: Duration) -> bool {
        let is_recent = |dial: &&Dial| dial.replica == replica && now - dial.open_at <= GRACE;
        self.dials.values().filter(is_recent).any(|dial| dial.binary.has(capability))
    }

    pub(super) fn knows_to_lack(
        &self, replica: ReplicaID, capability: &str, now: Duration,
    ) -> bool {
        let follower = self.followers.get(&replica);
        follower.is_some_and(|(binary, since)| !binary.has(capability) && now - *since > GRACE)
    }
}
