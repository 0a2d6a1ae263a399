//! What replicas tell each other about how they are doing.

use super::check::OrderDifference;
use crate::api::health::{LastCheck, MemberHealth, SnapshotProgress};
use crate::api::phase::Phase;
use little_raft::{Index, ReplicaID};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PeerStats {
    pub(crate) phase: Phase,
    /// Whether the replica holds its calls back, or refuses them, until a round has confirmed its
    /// state. Its `phase` does not show that.
    pub(crate) is_verifying: bool,
    pub(crate) applied: Index,
    /// The replica's commit index. A follower needs this field to learn the leader's commit index,
    /// because the core only reports commits for which the follower has the entries.
    pub(crate) commit: Index,
    pub(crate) progress: Option<SnapshotProgress>,
    /// How long the latest write to the replica's log took.
    pub(crate) latest_write: Option<Measurement>,
    /// The round trip to the furthest voter when the replica last led. Only a leader can measure
    /// that.
    pub(crate) max_rtt: Option<Measurement>,
    /// The replica's `Config::leader_priority`.
    pub(crate) leader_priority: i32,
    /// How many groups the replica's host leads.
    pub(crate) groups_led: usize,
    pub(crate) last_check: Option<LastCheck>,
    /// The oldest snapshot that could repair the replica's store, or `None` if the store needs no
    /// repair.
    pub(crate) wanted_snapshot: Option<Index>,
    /// Whether the replica has installed a snapshot, and has not caught up since.
    pub(crate) has_new_snapshot: bool,
    /// The replica has checked at some time after this entry that it has all the files that it
    /// needs to start again.
    pub(crate) files_checked: Index,
}

impl PeerStats {
    /// Whether the sender has left its stats out of the header, so that these are just the
    /// defaults. We can tell because no replica reports its own phase as `Unknown`.
    pub(crate) fn is_left_out(&self) -> bool {
        self.phase == Phase::Unknown
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.phase == Phase::Serving && !self.is_verifying
    }
}

/// How long something took, and how long ago that was. An idle replica cannot see its disk recover,
/// and a follower cannot see its links recover, so whoever uses a measurement has to discard it
/// after a while.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) time: Duration,
    pub(crate) age: Duration,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupHealth {
    /// The members, and whether a voter can be spared, as `Health` shows them.
    pub(crate) members: Vec<MemberHealth>,
    pub(crate) can_spare_a_voter: bool,
    /// The members that keep up, and are only `Loading` because they are verifying their state.
    pub(crate) verifying: BTreeSet<ReplicaID>,
    pub(crate) order_difference: Option<OrderDifference>,
}

impl GroupHealth {
    pub(crate) fn member(&self, id: ReplicaID) -> Option<&MemberHealth> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn phase_of(&self, id: ReplicaID) -> Phase {
        self.member(id).map_or(Phase::Unknown, |member| member.phase)
    }

    pub(crate) fn is_ready(&self, id: ReplicaID) -> bool {
        self.member(id).is_some_and(MemberHealth::is_ready)
    }

    /// Whether a member is ready, or lacks nothing but the leader's messages. A slow link to the
    /// leader makes a healthy member fall behind, and even lose touch.
    pub(crate) fn is_ready_but_for_leader(&self, id: ReplicaID) -> bool {
        let is_behind = matches!(self.phase_of(id), Phase::Loading | Phase::Leaderless);
        let is_busy_with_snapshot = self.member(id).is_some_and(|it| it.progress.is_some());
        self.is_ready(id) || (is_behind && !is_busy_with_snapshot)
    }

    /// Whether a member is ready, or will be once it has verified its state.
    pub(crate) fn keeps_up(&self, id: ReplicaID) -> bool {
        self.is_ready(id) || self.verifying.contains(&id)
    }

    pub(crate) fn is_behind(&self, id: ReplicaID) -> bool {
        self.phase_of(id) == Phase::Loading && !self.keeps_up(id)
    }

    /// Whether `other`, which is later, only differs in how far the members have got. Passing a check
    /// counts as progress, whereas a restart or a difference is news.
    pub(crate) fn resembles(&self, other: &GroupHealth) -> bool {
        let outline = |member: &MemberHealth| {
            (member.id, member.is_voter, member.phase, member.promotion.is_some())
        };
        let has_lost_check = |(before, after): (&MemberHealth, &MemberHealth)| {
            before.has_passed_check() && !after.has_passed_check()
        };
        self.can_spare_a_voter == other.can_spare_a_voter
            && self.verifying == other.verifying
            && !self.members.iter().zip(&other.members).any(has_lost_check)
            && self.members.iter().map(outline).eq(other.members.iter().map(outline))
    }
}
