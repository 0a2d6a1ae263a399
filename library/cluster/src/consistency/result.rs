//! Works out the result of a round from its reports.

use crate::api::health::ReleaseID;
use crate::protocol::check::{
    Accepted, CheckResult, DigestOutcome, DigestReport, Reference, Trust,
};
use little_raft::{Index, Membership, ReplicaID};
use little_raft_codec::StateDigest;
use std::collections::{BTreeMap, BTreeSet};

/// The reports of the members that have not skipped a round.
pub(super) struct Reports<'a> {
    round: Index,
    membership: &'a Membership,
    by_id: BTreeMap<ReplicaID, DigestReport>,
}

impl<'a> Reports<'a> {
    pub(super) fn new(
        round: Index, membership: &'a Membership, mut by_id: BTreeMap<ReplicaID, DigestReport>,
    ) -> Reports<'a> {
        let members = membership.members();
        by_id.retain(|id, it| members.contains(id) && it.outcome != DigestOutcome::Skipped);
        Reports { round, membership, by_id }
    }

    pub(super) fn has(&self, id: ReplicaID) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Whether a replica of the accepted release has taken part, with a state that no trial has
    /// touched.
    pub(super) fn has_trusted(&self, accepted: Accepted) -> bool {
        self.of(accepted.release).any(|report| report.trust >= Trust::Unconfirmed)
    }

    fn of(&self, release: ReleaseID) -> impl Iterator<Item = &DigestReport> {
        self.by_id.values().filter(move |report| report.release == release)
    }

    /// The reference that may fence a replica. A copy of a state proves nothing by agreeing with
    /// it, or a diverged leader could build a quorum with its snapshots. So only confirmed states
    /// count, unless there is no member left who could differ.
    pub(super) fn confirmed(&self, release: ReleaseID) -> Option<Reference> {
        for digest in digests(self.of(release)) {
            let has_it = |report: &&DigestReport| {
                report.release == release
                    && report.outcome.digest().is_some_and(|it| it.matches(digest))
            };
            let trust_of = |id| self.by_id.get(&id).filter(has_it).map(|report| report.trust);
            let is_unanimous =
                self.membership.members().into_iter().all(|id| trust_of(id).is_some());
            if is_unanimous
                || self.membership.reached_by_quorum(|id| trust_of(id) == Some(Trust::Confirmed))
            {
                let sources = digests(most_trusted(self.by_id.values().filter(has_it)));
                return self.reference(release, &sources, Trust::Confirmed);
            }
        }
        None
    }

    /// `None` unless these digests agree.
    fn reference(
        &self, release: ReleaseID, sources: &[StateDigest], trust: Trust,
    ) -> Option<Reference> {
        let mut digest = *sources.first()?;
        if sources.iter().any(|source| *source != digest) {
            // The order differs even within one release, so it says nothing about another.
            digest.in_order = None;
        }
        let reference = Reference { index: self.round, release, digest, trust };
        sources.iter().all(|source| source.matches(digest)).then_some(reference)
    }

    /// `successor` is the new release that all members run, if there is one. The round `is_complete`
    /// if all of them have taken part.
    pub(super) fn result(
        &self, accepted: Accepted, successor: Option<ReleaseID>, is_complete: bool,
    ) -> CheckResult {
        let best = most_trusted(self.of(accepted.release).filter(|it| it.trust > Trust::Refuted));
        let candidates = digests(best);
        let agreed = self.reference(accepted.release, &candidates, Trust::Unconfirmed);
        let reference =
            self.confirmed(accepted.release).or_else(|| self.weigh(agreed?, is_complete));
        let is_in_conflict = reference.is_none() && agreed.is_none() && !candidates.is_empty();
        let mut participants = self.by_id.clone();
        if agreed.is_some() && reference.is_none() {
            // These have to wait until the replica with the better state has come back from its trial too.
            participants.retain(|_, it| it.release != accepted.release);
        }
        // All have gone back after `accept-release`, but not all have their old data back.
        let is_split = successor.is_some_and(|it| {
            it != accepted.release && !accepted.is_on_trial(it) && self.differs(it, None)
        });
        let is_disputed = is_in_conflict || is_split;
        let releases = BTreeSet::from_iter(self.by_id.values().map(|report| report.release));
        let on_trial = releases.into_iter().filter(|release| accepted.is_on_trial(*release));
        // In a dispute, we cannot tell what the accepted release does, so no rollout may go on.
        let rejected = Vec::from_iter(
            on_trial.filter(|it| is_disputed || self.differs(*it, reference.or(agreed))),
        );
        let successor = successor.filter(|release| {
            is_complete
                && !self.by_id.is_empty()
                && self.by_id.values().all(|it| it.release == *release)
                && !self.differs(*release, None)
        });
        // The other members may be gone, or waiting for a snapshot.
        let is_quorum = self.membership.reached_by_quorum(|id| self.has(id));
        let trust = if is_quorum { Trust::Confirmed } else { Trust::Unconfirmed };
        let reference_of = |release| self.reference(release, &digests(self.of(release)), trust);
        CheckResult {
            round: self.round,
            reference: successor.map_or(reference, reference_of),
            is_disputed,
            participants: participants.into_keys().collect(),
            rejected,
            accepted: successor,
        }
    }

    /// Says how far a reference without a quorum can be trusted. It is `None` if a replica differs whose
    /// state has been on trial for a shorter time.
    fn weigh(&self, reference: Reference, is_complete: bool) -> Option<Reference> {
        let best_rank = |agrees| {
            let is_included = |it: &&DigestReport| {
                it.outcome
                    .digest()
                    .is_some_and(|it| it.matches_in_order(reference.digest) == agrees)
            };
            self.by_id.values().filter(is_included).map(rank).max()
        };
        let trust = best_rank(true).filter(|trust| Some(*trust) >= best_rank(false))?;
        let is_unknown = |it: &DigestReport| it.is_rejected && it.outcome.digest().is_none();
        let is_complete = is_complete && !self.by_id.values().any(is_unknown);
        // If nobody has a better state, even a doubtful one is what the group has to go on with.
        Some(Reference { trust: if is_complete { Trust::Unconfirmed } else { trust }, ..reference })
    }

    /// Whether anything speaks against a release. Its replicas have switched to it at different
    /// entries, so a changed rule also shows as a difference among them.
    fn differs(&self, release: ReleaseID, reference: Option<Reference>) -> bool {
        let mut all = digests(self.of(release));
        all.extend(reference.map(|reference| reference.digest));
        let is_known_to_differ = |it: &DigestReport| {
            it.is_rejected || (it.trust == Trust::Refuted && reference.is_none())
        };
        all.iter().any(|one| all.iter().any(|other| !one.matches_in_order(*other)))
            || self.of(release).any(is_known_to_differ)
    }
}

/// Without a quorum, a confirmed state is no better than a copy of another.
fn rank(report: &DigestReport) -> Trust {
    report.trust.min(Trust::Unconfirmed)
}

fn most_trusted<'r>(reports: impl Iterator<Item = &'r DigestReport>) -> Vec<&'r DigestReport> {
    let mut reports = Vec::from_iter(reports.filter(|report| report.outcome.digest().is_some()));
    let best = reports.iter().map(|report| rank(report)).max();
    reports.retain(|report| Some(rank(report)) == best);
    reports
}

fn digests<'r>(reports: impl IntoIterator<Item = &'r DigestReport>) -> Vec<StateDigest> {
    reports.into_iter().filter_map(|report| report.outcome.digest()).collect()
}

#[cfg(test)]
mod tests {
    use super::Trust::{Confirmed, Doubtful, Refuted, Unconfirmed};
    use super::*;

    const OLD: ReleaseID = ReleaseID(1);
    const NEW: ReleaseID = ReleaseID(2);
    const TRIED: Trust = Doubtful { after: 5 };

    /// The result if the first of three voters report these releases, trusts and states.
    fn result(reports: &[(ReleaseID, Trust, u64)]) -> CheckResult {
        let mut membership = Membership::default();
        membership.voters.extend(1..=3);
        let by_id = (1..).zip(reports.iter().map(|&(release, trust, state)| {
            let outcome = DigestOutcome::Computed(state.into());
            DigestReport { round: 9, outcome, release, trust, is_rejected: false }
        }));
        let accepted = Accepted { index: 1, release: OLD, waiver: None };
        Reports::new(9, &membership, by_id.collect()).result(
            accepted,
            Some(NEW),
            reports.len() == 3,
        )
    }

    fn reference(reports: &[(ReleaseID, Trust, u64)]) -> Option<(u64, Trust)> {
        result(reports).reference.map(|it| (it.digest.in_any_order, it.trust))
    }

    #[test]
    fn a_copy_does_not_help_its_source_to_outvote_anybody() {
        let with = |trust| [(OLD, Confirmed, 5), (OLD, trust, 5), (OLD, Confirmed, 6)];
        assert_eq!(reference(&with(Confirmed)), Some((5, Confirmed)));
        assert!(result(&with(Unconfirmed)).is_disputed);
        assert_eq!(reference(&with(Unconfirmed)[..2]), Some((5, Unconfirmed)));
    }

    #[test]
    fn one_replica_of_the_accepted_release_counts_for_more_than_two_on_trial() {
        let reports = [(NEW, TRIED, 5), (NEW, TRIED, 5), (OLD, Confirmed, 6)];
        assert_eq!(reference(&reports), Some((6, Unconfirmed)));
        assert_eq!(result(&reports).rejected, [NEW]);
    }

    #[test]
    fn a_release_is_only_accepted_if_nothing_speaks_against_it() {
        let accepted = |last| result(&[(NEW, TRIED, 5), (NEW, TRIED, 5), last]).accepted;
        assert_eq!(accepted((NEW, TRIED, 5)), Some(NEW));
        for last in [(NEW, TRIED, 6), (NEW, Refuted, 5), (OLD, TRIED, 5)] {
            assert_eq!(accepted(last), None);
        }
    }

    #[test]
    fn after_a_rollback_of_all_the_replica_that_was_upgraded_last_is_right() {
        let later = Doubtful { after: 7 };
        assert_eq!(
            reference(&[(OLD, TRIED, 5), (OLD, TRIED, 5), (OLD, later, 6)]),
            Some((6, Unconfirmed))
        );
        assert_eq!(reference(&[(OLD, Refuted, 5), (OLD, Refuted, 5)]), None);
    }
}
