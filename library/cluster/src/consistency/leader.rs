//! The leader's part in the consistency check: when a round begins and ends. It lasts for one term.
//!
//! A round has no timeout. It waits for the members that our health report shows as up to date,
//! however long their digests take.
//!
//! We only send a snapshot once a later round has had the chance to outvote us. If that round ends
//! in a dispute, or too few members are there to hold a round, the snapshot goes out anyway,
//! because a member must be able to catch up. That member's state then counts towards no quorum.
//!
//! A digest and a snapshot may each need a copy of the state, so they take turns. A routine round
//! waits while a member is writing a snapshot, but only until the next round would be due.

use super::REST_FACTOR;
use super::finding::{finding_of, order_difference};
use crate::api::config::Config;
use crate::api::health::{MemberHealth, SnapshotTask};
use crate::api::phase::Phase;
use crate::protocol::check::{CheckResult, DigestOutcome, DigestReport, Finding};
use crate::protocol::check::{Hashing, OrderDifference, ScanRemarks, Urgency};
use crate::protocol::entry::Transition;
use crate::protocol::message::{Output, PeerMessage};
use crate::protocol::meta::ORIGIN;
use crate::protocol::stats::GroupHealth;
use little_raft::{Index, ReplicaID, Role, Status};
use little_raft_codec::FieldDigests;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

pub(crate) struct ConsistencyCheck {
    own_id: ReplicaID,
    /// Whether the store is a `State`.
    is_value: bool,
    /// The least time between two rounds that nobody waits for. `None` if our own check is off.
    interval: Option<Duration>,
    retry_interval: Duration,
    /// The time by which we have heard from every member that is up. Until then, a member may only
    /// seem unreachable because we have just been elected.
    knows_members_at: Instant,
    stage: RoundStage,
    request: Option<Urgency>,
    /// Whether each member's state is lossy, if it has reported in this term.
    is_lossy: BTreeMap<ReplicaID, bool>,
    /// The hashing of the last round before this term, and that of our latest round.
    earlier_hashing: Hashing,
    hashing: Hashing,
    /// Since when the next routine round has been due.
    due_since: Option<Instant>,
    /// When the latest round became due, when it ended, and how long our own digest took.
    was_due_at: Option<Instant>,
    ended_at: Option<Instant>,
    cost: Duration,
    /// The index of the latest round that we have completed as the leader. The others could have
    /// outvoted us in that round, so we may send snapshots up to there.
    survived: Index,
    /// The difference in order, if any, from the latest round that compared the order of fields.
    order_difference: Option<OrderDifference>,
}

enum RoundStage {
    Idle,
    /// We have proposed a `ComputeHash`, and only learn its index when it is committed.
    Proposed,
    Collecting(Round),
    /// We have proposed the result of the round at this index.
    Concluded(Index),
}

struct Round {
    index: Index,
    reports: BTreeMap<ReplicaID, DigestReport>,
    /// The members whose reports say that their scans have failed.
    failed: BTreeSet<ReplicaID>,
    /// Each member's order-sensitive digests of its fields. Empty unless the operator has asked for
    /// this round, and the store is a `State`.
    orders: BTreeMap<ReplicaID, FieldDigests>,
    /// When we ask again for the reports that are missing, in case they were lost.
    ask_at: Instant,
}

/// What the leader knows of its group.
pub(crate) struct Group<'a> {
    pub(crate) status: &'a Status,
    pub(crate) health: &'a GroupHealth,
    pub(crate) is_displaced: &'a dyn Fn(ReplicaID) -> bool,
    /// Whether a member's store needs a snapshot, although its log does not.
    pub(crate) needs_repair: &'a dyn Fn(ReplicaID) -> bool,
}

impl ConsistencyCheck {
    pub(crate) fn new(
        own_id: ReplicaID, config: &Config, is_value: bool, earlier_hashing: Hashing, now: Instant,
    ) -> ConsistencyCheck {
        ConsistencyCheck {
            own_id,
            is_value,
            interval: config.consistency_check_interval,
            retry_interval: config.retry_interval(),
            knows_members_at: now + config.shortest_election_timeout(),
            stage: RoundStage::Idle,
            request: None,
            is_lossy: BTreeMap::new(),
            earlier_hashing,
            hashing: earlier_hashing,
            due_since: None,
            was_due_at: None,
            ended_at: None,
            cost: Duration::ZERO,
            // The bootstrap has already checked that the initial states agree.
            survived: ORIGIN.index,
            order_difference: None,
        }
    }

    pub(crate) fn order_difference(&self) -> Option<OrderDifference> {
        self.order_difference.clone()
    }

    pub(crate) fn on_request(&mut self, urgency: Urgency) {
        self.request = self.request.max(Some(urgency));
    }

    /// Our `ComputeHash` has been committed at this index.
    pub(crate) fn on_compute_hash(&mut self, index: Index, now: Instant) {
        self.stage = RoundStage::Collecting(Round {
            index,
            reports: BTreeMap::new(),
            failed: BTreeSet::new(),
            orders: BTreeMap::new(),
            ask_at: now + self.retry_interval,
        });
    }

    pub(crate) fn on_own_cost(&mut self, cost: Duration) {
        self.cost = cost;
    }

    pub(crate) fn on_report(
        &mut self, from: ReplicaID, report: DigestReport, order: FieldDigests,
        remarks: &ScanRemarks,
    ) {
        self.is_lossy.insert(from, report.is_lossy);
        if let RoundStage::Collecting(round) = &mut self.stage
            && round.index == report.round
        {
            round.reports.entry(from).or_insert(report);
            if remarks.has_failed {
                round.failed.insert(from);
            }
            if !order.is_empty() {
                round.orders.insert(from, order);
            }
        }
    }

    /// The result of the round at this index has been committed.
    pub(crate) fn on_result(&mut self, round: Index, now: Instant) {
        if matches!(self.stage, RoundStage::Concluded(own) if own == round) {
            self.stage = RoundStage::Idle;
            self.survived = round;
            self.ended_at = Some(now);
        }
    }

    pub(crate) fn may_send(
        &self, snapshot: Index, status: &Status, health: &GroupHealth, now: Instant,
    ) -> bool {
        let could_outvote_us = |id| {
            id != self.own_id
                && (self.is_awaited(id, health, now) || is_replaying(id, status, health))
        };
        snapshot <= self.survived
            || self.interval.is_none()
            || !status.membership.reached_by_quorum(could_outvote_us)
    }

    /// Whether a member is going to answer soon.
    fn is_awaited(&self, id: ReplicaID, health: &GroupHealth, now: Instant) -> bool {
        match health.phase_of(id) {
            Phase::Unknown | Phase::Unreachable | Phase::Leaderless => now < self.knows_members_at,
            _ => health.keeps_up(id),
        }
    }

    /// Returns what we have to propose, if anything. `holds_snapshot` says that a snapshot is
    /// waiting for a round.
    pub(crate) fn poll(
        &mut self, group: &Group<'_>, holds_snapshot: bool, now: Instant, output: &mut Output,
    ) -> Option<Transition> {
        match &self.stage {
            RoundStage::Idle => {
                if !self.should_begin(group, holds_snapshot, now) {
                    return None;
                }
                self.stage = RoundStage::Proposed;
                self.was_due_at = self.due_since.take().or(Some(now));
                self.hashing = self.needed_hashing(group);
                let is_requested = self.request.take() == Some(Urgency::Requested);
                self.order_difference.take_if(|_| is_requested);
                Some(Transition::ComputeHash { hashing: self.hashing, is_requested })
            }
            RoundStage::Collecting(round) => {
                let Some(result) = self.conclude(round, group, now) else {
                    self.ask_again(group, now, output);
                    return None;
                };
                // The states may only differ in fields that change with each load, such as a
                // pointer. We only detect those fields if we encode and decode the state before we
                // hash it. So before we log a dispute, we repeat the round that way.
                if result.finding == Finding::Disputed
                    && self.is_value
                    && self.hashing == Hashing::Direct
                {
                    let is_requested = !round.orders.is_empty();
                    self.stage = RoundStage::Proposed;
                    self.hashing = Hashing::AfterRoundTrip;
                    return Some(Transition::ComputeHash { hashing: self.hashing, is_requested });
                }
                if !round.orders.is_empty() {
                    self.order_difference = order_difference(&round.orders);
                }
                self.stage = RoundStage::Concluded(result.round);
                Some(Transition::VerifyHash(result))
            }
            _ => None,
        }
    }

    /// Chooses the hashing for the next round. A member that has not reported to us may be the
    /// reason why the previous leader used `Hashing::AfterRoundTrip`. If we agreed on a digest
    /// without the round trip, that member could not verify its state at its next start.
    fn needed_hashing(&self, group: &Group<'_>) -> Hashing {
        let was_needed = self.earlier_hashing == Hashing::AfterRoundTrip;
        let is_lossy = |id| self.is_lossy.get(&id).copied().unwrap_or(was_needed);
        if group.members().any(|member| is_lossy(member.id)) {
            Hashing::AfterRoundTrip
        } else {
            Hashing::Direct
        }
    }

    fn should_begin(&mut self, group: &Group<'_>, holds_snapshot: bool, now: Instant) -> bool {
        if holds_snapshot || self.request >= Some(Urgency::Now) {
            // The members need a moment to tell us that the previous round was enough for them.
            return self.ended_at.is_none_or(|at| now - at >= 3 * self.retry_interval);
        }
        let rest = self.interval.unwrap_or_default().max(self.cost * REST_FACTOR);
        if self.request.is_none() || self.was_due_at.is_some_and(|at| now - at < rest) {
            return false;
        }
        let due_since = *self.due_since.get_or_insert(now);
        !group.is_writing_a_snapshot() || now - due_since >= rest
    }

    fn conclude(&self, round: &Round, group: &Group<'_>, now: Instant) -> Option<CheckResult> {
        let cannot_answer =
            |id| group.awaits_snapshot(id) || group.health.phase_of(id) == Phase::Stuck;
        let has_answered = |id| round.reports.contains_key(&id) || cannot_answer(id);
        if !has_answered(self.own_id) || !group.status.membership.reached_by_quorum(has_answered) {
            return None;
        }
        // Ignore a member that has skipped the round because it needs an operator, for example
        // because it is outdated. It would skip every round, and so make them all inconclusive.
        let mut reports = round.reports.clone();
        reports.retain(|id, report| {
            report.outcome != DigestOutcome::Skipped || !group.health.phase_of(*id).needs_operator()
        });
        let has_failed = |id| round.failed.contains(&id);
        let could_scan = |(id, it): (&ReplicaID, &DigestReport)| {
            it.outcome != DigestOutcome::NoDigest && !has_failed(*id)
        };
        let have_all_failed = group.status.membership.reached_by_quorum(has_failed)
            && !reports.iter().any(could_scan);
        let finding = if have_all_failed {
            Finding::ALL_SCANS_FAILED
        } else {
            finding_of(&reports, &group.status.membership)
        };
        let is_missing =
            |it: &MemberHealth| !has_answered(it.id) && self.is_awaited(it.id, group.health, now);
        // After `Disputed`, we may send our snapshot although it could be wrong. After
        // `ALL_SCANS_FAILED`, replicas serve without a comparison. So before either finding, we
        // wait for every voter that is still replaying its log, and could change the finding.
        let could_settle_it =
            |id: &ReplicaID| !has_answered(*id) && is_replaying(*id, group.status, group.health);
        let is_premature = match finding {
            // Once a quorum agrees, the remaining members can compare their digests with the result
            // by themselves. But only the leader compares the order of fields.
            Finding::Agreed(_) if round.orders.is_empty() => false,
            _ if group.members().any(is_missing) => true,
            Finding::Disputed | Finding::ALL_SCANS_FAILED => {
                group.status.membership.voters.iter().any(could_settle_it)
            }
            Finding::Agreed(_) | Finding::Unconfirmed(_) | Finding::Inconclusive => false,
        };
        (!is_premature).then_some(CheckResult {
            round: round.index,
            finding,
            hashing: self.hashing,
        })
    }

    fn ask_again(&mut self, group: &Group<'_>, now: Instant, output: &mut Output) {
        if let RoundStage::Collecting(round) = &mut self.stage
            && now >= round.ask_at
        {
            round.ask_at = now + self.retry_interval;
            for member in group.members().filter(|member| !round.reports.contains_key(&member.id)) {
                output.send(member.id, PeerMessage::DigestRequest(round.index));
            }
        }
    }
}

impl Group<'_> {
    /// The members of the group, except for any that is gone because another replica answers at its
    /// address.
    fn members(&self) -> impl Iterator<Item = &MemberHealth> {
        let is_gone =
            |it: &MemberHealth| it.phase == Phase::Unreachable && (self.is_displaced)(it.id);
        self.health.members.iter().filter(move |it| !is_gone(it))
    }

    fn awaits_snapshot(&self, id: ReplicaID) -> bool {
        is_behind_the_log(id, self.status) || (self.needs_repair)(id)
    }

    fn is_writing_a_snapshot(&self) -> bool {
        self.members().filter_map(|it| it.progress).any(|it| it.task == SnapshotTask::Writing)
    }
}

fn is_behind_the_log(id: ReplicaID, status: &Status) -> bool {
    let Role::Leader { peers, .. } = &status.role else { return false };
    peers.get(&id).is_some_and(|peer| peer.snapshot_sent_at.is_some())
}

/// Whether a member is behind, but needs nothing but our log. Right after an election, all members
/// are.
fn is_replaying(id: ReplicaID, status: &Status, health: &GroupHealth) -> bool {
    let is_loading =
        |it: &MemberHealth| health.is_behind(id) && it.applied > 0 && it.progress.is_none();
    health.member(id).is_some_and(is_loading) && !is_behind_the_log(id, status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::progress::Meters;

    #[test]
    fn a_new_leader_keeps_the_round_trip_until_every_member_can_do_without() {
        let members = [1, 2].map(|id| MemberHealth::unknown(id, id.to_string(), true)).to_vec();
        let group = Group {
            status: &Status::default(),
            health: &GroupHealth { members, ..GroupHealth::default() },
            is_displaced: &|_| false,
            needs_repair: &|_| false,
        };
        let config = Config::new(["1"]);
        let mut check =
            ConsistencyCheck::new(1, &config, true, Hashing::AfterRoundTrip, Instant::now());
        let outcome = DigestOutcome::Computed(5);
        for id in [1, 2] {
            assert_eq!(check.needed_hashing(&group), Hashing::AfterRoundTrip);
            let report = DigestReport { round: 1, outcome, is_copy: false, is_lossy: false };
            check.on_report(id, report, FieldDigests::new(), &ScanRemarks::default());
        }
        assert_eq!(check.needed_hashing(&group), Hashing::Direct);
    }

    #[test]
    fn a_routine_round_waits_for_a_snapshot_but_rounds_get_no_rarer() {
        let meters = Meters::default();
        let _writing = meters.start(SnapshotTask::Writing, None);
        let mut member = MemberHealth::unknown(1, "1".into(), true);
        member.progress = meters.read().pop();
        let group = Group {
            status: &Status::default(),
            health: &GroupHealth { members: vec![member], ..GroupHealth::default() },
            is_displaced: &|_| false,
            needs_repair: &|_| false,
        };
        let began = Instant::now();
        let mut check = ConsistencyCheck::new(1, &Config::new(["1"]), true, Hashing::Direct, began);
        let mut rounds = Vec::new();
        for second in 0..=15 {
            let now = began + Duration::from_secs(second);
            check.on_request(Urgency::Routine);
            while check.poll(&group, false, now, &mut Output::default()).is_some() {
                rounds.push(second);
                check.stage = RoundStage::Idle;
                check.on_request(Urgency::Routine);
            }
        }
        assert_eq!(rounds, [5, 10, 15]);
    }
}
