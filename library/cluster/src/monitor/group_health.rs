//! Only the leader hears from all members. It sums up how they are doing in a [`GroupHealth`]
//! report, and sends that to each of them, so that an operator can ask any replica.

use super::readiness::{ApplyHistory, ApplyProgress};
use crate::api::health::{MemberHealth, Promotion};
use crate::api::phase::Phase;
use crate::protocol::meta::Addresses;
use crate::protocol::nomination::Nominees;
use crate::protocol::stats::{GroupHealth, PeerStats};
use little_raft::{ReplicaID, Role, Status};
use little_raft_system as system;
use std::collections::BTreeMap;
use std::mem::replace;
use std::time::{Duration, Instant};

/// Compiles the leader's reports during one term.
pub(crate) struct HealthTracker {
    /// The latest report.
    pub(crate) group_health: GroupHealth,
    history: ApplyHistory,
    stores: BTreeMap<ReplicaID, ApplyProgress>,
    /// When each nominee has last got closer to its vote.
    advanced_at: BTreeMap<ReplicaID, Instant>,
    /// We send a report this often even if it has no news.
    interval: Duration,
    due_at: Instant,
}

impl HealthTracker {
    pub(crate) fn new(interval: Duration, now: Instant) -> HealthTracker {
        HealthTracker {
            group_health: GroupHealth::default(),
            history: ApplyHistory::default(),
            stores: BTreeMap::new(),
            advanced_at: BTreeMap::new(),
            interval,
            due_at: now + interval,
        }
    }

    /// Compiles a new report, and returns whether the members should get it. `stats_of` returns
    /// `None` for a member that is silent.
    pub(crate) fn update(
        &mut self, status: &Status, addresses: &Addresses, nominees: &Nominees,
        stats_of: &dyn Fn(ReplicaID) -> Option<PeerStats>, election_timeout: Duration,
        now: Instant,
    ) -> bool {
        let is_due = now >= self.due_at;
        if is_due {
            self.due_at = now + self.interval;
        }
        let members = status.membership.members();
        // A store that does not serve may be skipping the entries.
        let stats = members.iter().filter_map(|id| stats_of(*id));
        let fastest = stats.filter(PeerStats::is_serving).map(|it| it.applied).max();
        self.history.record(fastest.unwrap_or(status.commit), election_timeout, now);
        let mut group_health = GroupHealth::default();
        for id in members {
            let address = addresses.get(&id).map(ToString::to_string).unwrap_or_default();
            let stats = stats_of(id);
            let mut member = self.describe(id, address, stats, status, now);
            if member.is_ready() && stats.is_some_and(|stats| stats.is_verifying) {
                member.phase = Phase::Loading;
                group_health.verifying.insert(id);
            }
            group_health.members.push(member);
        }
        self.describe_promotions(&mut group_health, nominees, status, now);
        group_health.members.sort_by(|a, b| a.address.cmp(&b.address));
        let is_ready = |id| group_health.is_ready(id);
        let can_spare = |lost: &ReplicaID| {
            status.membership.reached_by_quorum(|id| id != *lost && is_ready(id))
        };
        group_health.can_spare_a_voter =
            !status.is_changing && status.membership.voters.iter().all(can_spare);
        let previous = replace(&mut self.group_health, group_health);
        is_due || !previous.resembles(&self.group_health)
    }

    fn describe(
        &mut self, id: ReplicaID, address: String, stats: Option<PeerStats>, status: &Status,
        now: Instant,
    ) -> MemberHealth {
        let peer = match &status.role {
            Role::Leader { peers, .. } => peers.get(&id),
            _ => None,
        };
        let stored = peer.map_or(status.commit, |peer| peer.matched);
        let is_voter = status.membership.voters.contains(&id);
        let Some(PeerStats { phase, applied, progress, last_check, files_checked, .. }) = stats
        else {
            self.stores.remove(&id);
            let unknown = MemberHealth::unknown(id, address, is_voter);
            return MemberHealth { phase: Phase::Unreachable, stored, ..unknown };
        };
        let store = self.stores.entry(id).or_insert(ApplyProgress::new(status.commit, now));
        let keeps_up = store.update(applied, self.group_health.keeps_up(id), &self.history, now);
        let is_behind = !keeps_up
            || peer.is_some_and(|peer| peer.snapshot_sent_at.is_some() || peer.matched == 0);
        let phase = if is_behind && phase == Phase::Serving { Phase::Loading } else { phase };
        MemberHealth {
            id,
            address,
            is_voter,
            phase,
            stored,
            applied,
            progress,
            last_check,
            files_checked,
            promotion: None,
        }
    }

    fn describe_promotions(
        &mut self, report: &mut GroupHealth, nominees: &Nominees, status: &Status, now: Instant,
    ) {
        let previous = &self.group_health;
        let bytes_of = |member: &MemberHealth| member.progress.map(|it| it.bytes);
        let own_bytes = |report: &GroupHealth| bytes_of(report.member(status.leader?)?);
        let is_exporting = own_bytes(report) > own_bytes(previous);
        let learners = &status.membership.learners;
        self.advanced_at.retain(|id, _| nominees.contains_key(id) && learners.contains(id));
        for member in report.members.iter_mut().filter(|it| learners.contains(&it.id)) {
            let Some(nomination) = nominees.get(&member.id) else { continue };
            let has_moved = previous.member(member.id).is_some_and(|before| {
                member.applied > before.applied || bytes_of(member) > bytes_of(before)
            });
            // A member that is importing a snapshot already has one, so our exporting another does
            // not count as progress for it.
            let awaits_export = member.applied == 0 && member.progress.is_none() && is_exporting;
            let has_advanced = member.phase == Phase::Loading && (has_moved || awaits_export);
            let advanced_at = self.advanced_at.entry(member.id).or_insert(now);
            if has_advanced {
                *advanced_at = now;
            }
            let age = system::unix_time().saturating_sub(nomination.made_at);
            member.promotion = Some(Promotion { age, idle: now - *advanced_at });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn stores_that_all_lag_behind_the_log_under_full_load_stay_ready() {
        let second = Duration::from_secs(1);
        let mut now = Instant::now();
        let mut tracker = HealthTracker::new(second, now);
        let mut status = Status::default();
        Arc::make_mut(&mut status.membership).voters = [1, 2, 3].into();
        for applied in 0..30 {
            now += second;
            status.commit = 2 * applied;
            let stats =
                |_| Some(PeerStats { phase: Phase::Serving, applied, ..PeerStats::default() });
            tracker.update(&status, &Addresses::new(), &Nominees::new(), &stats, second, now);
            assert!(tracker.group_health.members.iter().all(MemberHealth::is_ready));
        }
    }

    #[test]
    fn no_voter_can_be_spared_during_a_change() {
        let now = Instant::now();
        let mut tracker = HealthTracker::new(Duration::ZERO, now);
        let mut status = Status::default();
        Arc::make_mut(&mut status.membership).voters = [1, 2, 3].into();
        let serving = |_| Some(PeerStats { phase: Phase::Serving, ..PeerStats::default() });
        for is_changing in [true, false] {
            status.is_changing = is_changing;
            tracker.update(
                &status,
                &Addresses::new(),
                &Nominees::new(),
                &serving,
                Duration::ZERO,
                now,
            );
            assert_eq!(tracker.group_health.can_spare_a_voter, !is_changing);
        }
    }
}
