//! The leader's part in the consistency check. It lasts for one term.
//!
//! A leader that has diverged could spread its state through a snapshot, and then even outvote the
//! replicas that are right. So a snapshot has to be *cleared* before we send it, by a round that
//! began after it was taken. That round need not find a quorum, because the follower that is
//! waiting may be the missing voter. It is enough that no voter has contradicted another lately.
//! Not even a learner gets our state during a dispute, because it would soon be a voter.

use crate::protocol::entry::{CheckResult, Digest, RoundID, Transition};
use crate::protocol::message::DigestReport;
use crate::protocol::meta::ORIGIN;
use little_raft::{Index, Membership, ReplicaID};
use little_raft_system as system;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// After a round, we wait this many times as long as our own digest took, unless a snapshot needs
/// the next one. So comparing a large state costs at most 2 % of a core.
const REST_FACTOR: u32 = 50;
/// A dispute outlasts this many rounds in which nobody contradicts us, so that one late report or
/// one restart does not end it. It has to end some time, because the other voter may be gone for
/// good.
const DISPUTE_ROUNDS: u32 = 10;

pub(crate) struct ConsistencyCheck {
    own_id: ReplicaID,
    /// The least time between two rounds that replicas ask for.
    interval: Duration,
    /// How long we wait for the other replicas' digests, on top of the time that ours took.
    patience: Duration,
    round: Option<Round>,
    is_requested: bool,
    rests_until: Option<Instant>,
    /// How long it took to compute our latest digest.
    cost: Duration,
    /// When voters have last contradicted each other, unless a quorum has agreed since.
    disputed_at: Option<Instant>,
    /// Snapshots up to this index may be sent.
    cleared: Index,
}

struct Round {
    id: RoundID,
    /// Its `ComputeHash` comes after this index.
    after: Index,
    stage: RoundStage,
    reports: BTreeMap<ReplicaID, Option<Digest>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundStage {
    Proposed {
        at: Instant,
    },
    /// We are waiting for our own digest.
    Committed,
    Collecting {
        until: Instant,
    },
    /// We have stopped waiting, but late reports can still make a quorum or a dispute.
    Overdue,
    Disputed,
    Agreed,
}

impl ConsistencyCheck {
    pub(crate) fn new(
        own_id: ReplicaID, interval: Duration, patience: Duration,
    ) -> ConsistencyCheck {
        ConsistencyCheck {
            own_id,
            interval,
            patience,
            round: None,
            is_requested: false,
            rests_until: None,
            cost: Duration::ZERO,
            disputed_at: None,
            // The bootstrap has already checked that the initial states agree.
            cleared: ORIGIN.index,
        }
    }

    pub(crate) fn on_request(&mut self) {
        self.is_requested = true;
    }

    /// Records that a round's `ComputeHash` is committed.
    pub(crate) fn on_compute_hash(&mut self, id: RoundID) {
        if let Some(round) = self.round.as_mut().filter(|round| round.id == id) {
            round.stage = RoundStage::Committed;
        }
    }

    pub(crate) fn on_report(&mut self, from: ReplicaID, report: DigestReport, now: Instant) {
        let Some(round) = self.round.as_mut().filter(|round| round.id == report.round) else {
            return;
        };
        round.reports.insert(from, report.digest);
        if round.stage == RoundStage::Committed && from == self.own_id {
            self.cost = report.cost;
            // In a dispute, a slow voter must get the chance to repeat its objection.
            let rounds = if self.disputed_at.is_some() { DISPUTE_ROUNDS / 2 } else { 1 };
            round.stage =
                RoundStage::Collecting { until: now + (self.cost + self.patience) * rounds };
            self.rests_until = self.rests_until.max(Some(now + REST_FACTOR * self.cost));
        }
    }

    pub(crate) fn is_cleared(&self, snapshot: Index) -> bool {
        snapshot <= self.cleared
    }

    /// Returns what we have to propose, if anything. `is_urgent` says that a snapshot is waiting to
    /// be cleared.
    pub(crate) fn poll(
        &mut self, membership: &Membership, applied: Index, is_urgent: bool, now: Instant,
    ) -> Option<Transition> {
        if let Some(result) = self.conclude(membership, applied, now) {
            return Some(Transition::VerifyHash(result));
        }
        let is_over = |round: &Round| {
            matches!(round.stage, RoundStage::Overdue | RoundStage::Disputed | RoundStage::Agreed)
        };
        let has_rested = self.rests_until.is_none_or(|until| now >= until);
        // In a dispute, urgent rounds would follow each other without a pause.
        let may_hurry = self.disputed_at.is_none_or(|at| now - at >= self.patience);
        let is_due = (self.is_requested && has_rested) || (is_urgent && may_hurry);
        if !is_due || !self.round.as_ref().is_none_or(is_over) {
            return None;
        }
        let id = RoundID(system::random());
        let stage = RoundStage::Proposed { at: now };
        self.round = Some(Round { id, after: applied, stage, reports: BTreeMap::new() });
        self.is_requested = false;
        self.rests_until = now.checked_add(self.interval);
        Some(Transition::ComputeHash(id))
    }

    fn conclude(
        &mut self, membership: &Membership, applied: Index, now: Instant,
    ) -> Option<CheckResult> {
        let round = self.round.as_mut()?;
        let after = round.after;
        let deadline = match round.stage {
            RoundStage::Proposed { at } => {
                // Without the follower that needs our snapshot, we may have no quorum to commit
                // with.
                if now - at >= self.patience {
                    self.clear(applied, now);
                }
                return None;
            }
            RoundStage::Committed | RoundStage::Agreed => return None,
            RoundStage::Collecting { until } => Some(until),
            RoundStage::Overdue | RoundStage::Disputed => None,
        };
        if let Some(agreed) = round.agreement(membership) {
            round.stage = RoundStage::Agreed;
            self.disputed_at = None;
            let result = CheckResult::Agreed(round.id, agreed);
            if !round.digest_of(self.own_id).is_some_and(|own| own.contradicts(agreed)) {
                self.clear(after, now);
            }
            return Some(result);
        }
        let voters = membership.all_voters();
        let is_complete = voters.iter().all(|id| round.reports.contains_key(id));
        if deadline.is_some_and(|at| now < at && !is_complete)
            || round.stage == RoundStage::Disputed
        {
            return None;
        }
        let digests = Vec::from_iter(voters.iter().filter_map(|id| round.digest_of(*id)));
        if digests.iter().any(|one| digests.iter().any(|other| one.contradicts(*other))) {
            round.stage = RoundStage::Disputed;
            self.disputed_at = Some(now);
            return Some(CheckResult::Disputed);
        }
        round.stage = RoundStage::Overdue;
        self.clear(after, now);
        None
    }

    fn clear(&mut self, index: Index, now: Instant) {
        let dispute_length = (self.cost + self.patience).saturating_mul(DISPUTE_ROUNDS);
        self.disputed_at.take_if(|at| now - *at >= dispute_length);
        if self.disputed_at.is_none() {
            self.cleared = self.cleared.max(index);
        }
    }
}

impl Round {
    fn digest_of(&self, id: ReplicaID) -> Option<Digest> {
        self.reports.get(&id).copied().flatten()
    }

    fn agreement(&self, membership: &Membership) -> Option<Digest> {
        let has_quorum =
            |digest| membership.reached_by_quorum(|id| self.digest_of(id) == Some(digest));
        self.reports.values().flatten().copied().find(|digest| has_quorum(*digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(1);
    const SNAPSHOT: Index = 7;

    /// Replica 1 leads the voters 1 to 3, and has a snapshot waiting.
    struct Fixture {
        check: ConsistencyCheck,
        membership: Membership,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Fixture {
            let mut membership = Membership::default();
            membership.voters.extend(1..=3);
            Fixture {
                check: ConsistencyCheck::new(1, Duration::MAX, PATIENCE),
                membership,
                now: Instant::now(),
            }
        }

        fn poll(&mut self) -> Option<Transition> {
            self.check.poll(&self.membership, SNAPSHOT, true, self.now)
        }

        /// Runs a round in which the first replicas report these states. Returns its result.
        fn run_round(&mut self, states: &[u64]) -> Option<CheckResult> {
            self.now += PATIENCE;
            let Some(Transition::ComputeHash(round)) = self.poll() else {
                panic!("no round begins")
            };
            self.check.on_compute_hash(round);
            for (from, state) in (1..).zip(states) {
                let digest = Some(Digest { release: 0, state: *state });
                self.check.on_report(
                    from,
                    DigestReport { round, digest, cost: Duration::ZERO },
                    self.now,
                );
            }
            self.now += PATIENCE * DISPUTE_ROUNDS / 2;
            let Transition::VerifyHash(result) =
                self.check.poll(&self.membership, SNAPSHOT, false, self.now)?
            else {
                panic!("another round begins")
            };
            Some(result)
        }
    }

    #[test]
    fn a_leader_that_is_outvoted_clears_nothing() {
        let mut leader = Fixture::new();
        assert!(matches!(leader.run_round(&[5, 6, 6]), Some(CheckResult::Agreed(..))));
        assert!(!leader.check.is_cleared(SNAPSHOT));
    }

    #[test]
    fn a_dispute_outlasts_a_missing_report_but_not_a_voter_that_is_gone() {
        let mut leader = Fixture::new();
        assert_eq!(leader.run_round(&[5, 6]), Some(CheckResult::Disputed));
        assert_eq!(leader.run_round(&[5]), None);
        assert!(!leader.check.is_cleared(SNAPSHOT));
        for _ in 0..DISPUTE_ROUNDS {
            leader.run_round(&[5]);
        }
        assert!(leader.check.is_cleared(SNAPSHOT));
    }

    #[test]
    fn a_late_report_still_makes_a_dispute() {
        let mut leader = Fixture::new();
        assert_eq!(leader.run_round(&[5]), None);
        let round = leader.check.round.as_ref().unwrap().id;
        let digest = Some(Digest { release: 0, state: 6 });
        leader.check.on_report(2, DigestReport { round, digest, cost: Duration::ZERO }, leader.now);
        assert!(matches!(leader.poll(), Some(Transition::VerifyHash(CheckResult::Disputed))));
    }

    #[test]
    fn a_quorum_ends_a_dispute_at_once() {
        let mut leader = Fixture::new();
        leader.run_round(&[5, 6]);
        assert!(matches!(leader.run_round(&[5, 6, 5]), Some(CheckResult::Agreed(..))));
        assert!(leader.check.is_cleared(SNAPSHOT));
    }
}
