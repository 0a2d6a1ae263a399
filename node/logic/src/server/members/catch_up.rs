//! Decides whether a replica has caught up with the log (thesis §4.2.1).
//!
//! The core counts the entries that it lacks, but that is not enough. Under load, a healthy replica
//! always lacks some, so we let it lack all that are in flight. We therefore also measure time.
//! A *round* begins by noting the commit index, and ends when the replica has reached it. Then the
//! next one begins. A replica has caught up if its previous round was short, and the current one
//! has not taken long yet.
//!
//! The leader uses this to promote learners, and each follower to say whether it is ready.

use crate::config::Timeouts;
use crate::proto::log::{NodeRaft, RaftMessage};
use crate::time::Interval;
use little_raft::{Body, Index, ReplicaID, Role};
use std::collections::BTreeMap;
use std::time::Duration;

/// However idle the cluster is, the core lets a follower lack this many entries and still count as
/// caught up. The value is arbitrary.
pub(crate) const MIN_LAG: usize = 64;

#[derive(Debug)]
pub(crate) struct CatchUp {
    /// The current round of each replica that we track. The leader tracks all members, and a
    /// follower only itself.
    rounds: BTreeMap<ReplicaID, Round>,
    /// The highest commit index that we have heard from a leader since we started.
    leader_commit: Option<Index>,
    /// The commit index when we last measured the rate of entries.
    earlier_commit: Index,
    measurements: Interval,
    timeouts: Timeouts,
}

#[derive(Debug)]
struct Round {
    target: Index,
    began_at: Duration,
    /// How long the round before this one took.
    previous: Option<Duration>,
}

impl CatchUp {
    pub(crate) fn new(timeouts: Timeouts) -> CatchUp {
        CatchUp {
            rounds: BTreeMap::new(),
            leader_commit: None,
            earlier_commit: 0,
            measurements: Interval::default(),
            timeouts,
        }
    }

    pub(crate) fn observe(&mut self, message: &RaftMessage) {
        if let Body::Append { commit, .. } = message.body {
            self.leader_commit = self.leader_commit.max(Some(commit));
        }
    }

    pub(crate) fn tick(&mut self, now: Duration, raft: &NodeRaft) {
        // Our commit index keeps advancing even if our disk hangs, but we are no use to a quorum
        // then.
        let mut reached = BTreeMap::from([(raft.id, raft.commit.min(raft.log.durable))]);
        let mut target = self.leader_commit;
        if let Role::Leader { peers, .. } = &raft.role {
            reached.extend(peers.iter().map(|(replica, progress)| (*replica, progress.matched)));
            target = Some(raft.commit);
        }
        self.rounds.retain(|replica, _| reached.contains_key(replica));
        let Some(target) = target else { return };
        for (replica, index) in reached {
            let first = Round { target, began_at: now, previous: None };
            let round = self.rounds.entry(replica).or_insert(first);
            if index >= round.target {
                *round = Round { target, began_at: now, previous: Some(now - round.began_at) };
            }
        }
    }

    /// Tells the core how many entries a follower may lack, which it checks before a membership
    /// change. We allow as many as were committed during the last election timeout.
    pub(crate) fn adapt_allowed_lag(&mut self, now: Duration, raft: &mut NodeRaft) {
        if self.measurements.fire_if_due(now, self.timeouts.max_election) {
            let recent = raft.commit.saturating_sub(self.earlier_commit);
            self.earlier_commit = raft.commit;
            raft.set_limits(0, recent.max(MIN_LAG));
        }
    }

    /// Whether a member is responding, and is close enough that a quorum which depends on it would
    /// stall for at most an election timeout. Only meaningful on the leader.
    pub(crate) fn has_caught_up(&self, now: Duration, raft: &NodeRaft, replica: ReplicaID) -> bool {
        raft.is_caught_up(replica) && self.is_within(now, replica, self.timeouts.max_election)
    }

    /// Whether this node, or one of its followers, is close to the leader. The limit is more
    /// generous than that for a promotion, because a load balancer should not drop a node over a
    /// burst of writes.
    pub(crate) fn is_close(&self, now: Duration, replica: ReplicaID) -> bool {
        self.is_within(now, replica, self.timeouts.request)
    }

    fn is_within(&self, now: Duration, replica: ReplicaID, limit: Duration) -> bool {
        let Some(round) = self.rounds.get(&replica) else { return false };
        round.previous.is_some_and(|previous| previous <= limit) && now - round.began_at <= limit
    }
}
