//! Only the leader hears from all members. It sums up how they are doing in a [`GroupHealth`]
//! report, and sends that to each of them, so that an operator can ask any replica.

use crate::api::health::{MemberHealth, Phase};
use crate::protocol::meta::Addresses;
use crate::protocol::stats::{GroupHealth, PeerStats};
use little_raft::{Index, ReplicaID, Role, Status};
use std::collections::BTreeMap;
use std::mem::replace;
use std::time::{Duration, Instant};

/// Compiles the leader's reports during one term.
pub(crate) struct HealthTracker {
    /// The latest report.
    pub(crate) group_health: GroupHealth,
    /// What each member must have applied, or else it is behind. That is the commit index of one to
    /// two election timeouts ago, which works for any load. But however short a member's absence
    /// was, it has to apply all that it has missed.
    required: BTreeMap<ReplicaID, Index>,
    /// The index that we will require next, and when we chose it. We also send a report whenever it
    /// moves.
    next_required: Index,
    moved_at: Instant,
}

impl HealthTracker {
    pub(crate) fn new(commit: Index, now: Instant) -> HealthTracker {
        let group_health = GroupHealth::default();
        HealthTracker {
            group_health,
            required: BTreeMap::new(),
            next_required: commit,
            moved_at: now,
        }
    }

    /// Compiles a new report, and returns whether the members should get it. `stats_of` returns
    /// `None` for a member that is silent.
    pub(crate) fn update(
        &mut self, status: &Status, addresses: &Addresses,
        stats_of: &dyn Fn(ReplicaID) -> Option<PeerStats>, election_timeout: Duration,
        now: Instant,
    ) -> bool {
        let is_due = now - self.moved_at >= election_timeout;
        if is_due {
            self.moved_at = now;
            let next = replace(&mut self.next_required, status.commit);
            self.required.values_mut().for_each(|required| *required = next.max(*required));
        }
        let mut group_health = GroupHealth::default();
        for id in status.membership.members() {
            if matches!(self.group_health.phase_of(id), Phase::Unknown | Phase::Unreachable) {
                self.required.insert(id, status.commit);
            }
            let address = addresses.get(&id).map(ToString::to_string).unwrap_or_default();
            group_health.members.push(self.describe(id, address, stats_of(id), status));
        }
        group_health.members.sort_by(|a, b| a.address.cmp(&b.address));
        let is_ready = |id| group_health.phase_of(id) == Phase::Serving;
        let can_spare = |lost: &ReplicaID| {
            status.membership.reached_by_quorum(|id| id != *lost && is_ready(id))
        };
        group_health.can_spare_a_voter =
            !status.is_changing && status.membership.voters.iter().all(can_spare);
        let previous = replace(&mut self.group_health, group_health);
        is_due || !previous.resembles(&self.group_health)
    }

    fn describe(
        &self, id: ReplicaID, address: String, stats: Option<PeerStats>, status: &Status,
    ) -> MemberHealth {
        let peer = match &status.role {
            Role::Leader { peers, .. } => peers.get(&id),
            _ => None,
        };
        let stored = peer.map_or(status.commit, |peer| peer.matched);
        let is_voter = status.membership.voters.contains(&id);
        let Some(PeerStats {
            phase, applied, progress, release, last_check, files_checked, ..
        }) = stats
        else {
            let unknown = MemberHealth::unknown(id, address, is_voter);
            return MemberHealth { phase: Phase::Unreachable, stored, ..unknown };
        };
        // A follower only learns of a commit along with its entry, so it cannot tell this itself.
        let is_behind = self.required.get(&id).is_some_and(|required| applied < *required)
            || peer.is_some_and(|peer| peer.snapshot_sent_at.is_some() || peer.matched == 0);
        let phase = if is_behind && matches!(phase, Phase::Serving | Phase::Verifying) {
            Phase::Loading
        } else {
            phase
        };
        MemberHealth {
            id,
            address,
            is_voter,
            phase,
            stored,
            applied,
            progress,
            release: Some(release),
            last_check,
            files_checked,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn no_voter_can_be_spared_during_a_change() {
        let now = Instant::now();
        let mut tracker = HealthTracker::new(0, now);
        let mut status = Status::default();
        Arc::make_mut(&mut status.membership).voters = [1, 2, 3].into();
        let serving = |_| Some(PeerStats { phase: Phase::Serving, ..PeerStats::default() });
        for is_changing in [true, false] {
            status.is_changing = is_changing;
            tracker.update(&status, &Addresses::new(), &serving, Duration::MAX, now);
            assert_eq!(tracker.group_health.can_spare_a_voter, !is_changing);
        }
    }
}
