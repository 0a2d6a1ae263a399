//! Finds out which members work, before the leader makes the cluster depend on them.
//!
//! A node can answer heartbeats although its disk hangs or a call is stuck, and in an idle cluster
//! it does not even know that itself. So its word is not enough. We append a marker of the
//! divergence check, and wait for its digest. It can only report that once it has stored and
//! applied the whole log up to the marker.

use crate::config::Timeouts;
use crate::proto::log::{Command, NodeRaft};
use crate::server::calls::proposals::Proposals;
use crate::time::Interval;
use little_raft::{Index, ReplicaID};
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct ProgressCheck {
    /// The end of the log when the current check began. Only later markers count.
    after: Index,
    expires_at: Duration,
    /// The replicas that have reported the digest of such a marker.
    passed: BTreeSet<ReplicaID>,
    markers: Interval,
}

impl ProgressCheck {
    /// Returns the replicas that have passed the current check so far. Begins a new one if that has
    /// expired, or was made for an earlier change. Call this until the result is good enough.
    pub(crate) fn poll(
        &mut self, now: Duration, raft: &NodeRaft, proposals: &mut Proposals, timeouts: &Timeouts,
    ) -> &BTreeSet<ReplicaID> {
        let last = raft.log.last().index;
        // The first entry of each term has a membership too, so no check outlives its leader.
        if now >= self.expires_at || self.after < raft.log.membership_index(last) {
            let expires_at = now + timeouts.stalled_disk;
            *self = ProgressCheck { after: last, expires_at, ..ProgressCheck::default() };
        }
        // One marker is not enough, because a report can get lost.
        if self.markers.fire_if_due(now, timeouts.compare) {
            proposals.add_own(&Command::Compare);
        }
        &self.passed
    }

    /// Forgets that a replica has passed, unless `keeps` returns true for it.
    pub(crate) fn retain(&mut self, keeps: impl Fn(ReplicaID) -> bool) {
        self.passed.retain(|replica| keeps(*replica));
    }

    /// Notes that a replica has reported its digest for the marker at `index`.
    pub(crate) fn observe(&mut self, replica: ReplicaID, index: Index) {
        if index > self.after {
            self.passed.insert(replica);
        }
    }
}
