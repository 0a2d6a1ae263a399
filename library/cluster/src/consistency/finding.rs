//! Works out the finding of a consistency check round from the members' reports.

use crate::api::exemptions::are_comparable;
use crate::protocol::check::{DigestOutcome, DigestReport, Finding, OrderDifference};
use little_raft::{Membership, ReplicaID};
use little_raft_codec::{FieldDigests, field_of};
use std::collections::{BTreeMap, BTreeSet};

/// Sums up the reports that the leader has so far.
///
/// A copy of a state proves nothing by agreeing with its source, or a diverged leader could build a
/// quorum with its snapshots. So copies only count if no voter is left who could differ.
pub(super) fn finding_of(
    reports: &BTreeMap<ReplicaID, DigestReport>, membership: &Membership,
) -> Finding {
    let outcomes =
        membership.members().into_iter().filter_map(|id| Some(reports.get(&id)?.outcome));
    let outcomes = Vec::from_iter(outcomes);
    let digests = BTreeSet::from_iter(outcomes.iter().filter_map(|outcome| outcome.digest()));
    for &digest in &digests {
        let has_it = |id| reports.get(&id).is_some_and(|it| it.outcome.digest() == Some(digest));
        let vouches = |id| has_it(id) && !reports[&id].is_copy;
        let is_unanimous = digests.len() == 1 && membership.all_voters().into_iter().all(has_it);
        if is_unanimous || membership.reached_by_quorum(vouches) {
            return Finding::Agreed(digest);
        }
    }
    let contradicts = |&one: &u64| digests.iter().any(|&it| it != one && are_comparable(it, one));
    match digests.first() {
        Some(_) if digests.iter().any(contradicts) => Finding::Disputed,
        Some(&digest) if digests.len() == 1 && !outcomes.contains(&DigestOutcome::Skipped) => {
            Finding::Unconfirmed(digest)
        }
        _ => Finding::Inconclusive,
    }
}

/// Finds the outermost field whose order differs between two members. We skip a field that only one
/// of them reports, because it may be new, unchecked, or in another type of container.
pub(super) fn order_difference(
    orders: &BTreeMap<ReplicaID, FieldDigests>,
) -> Option<OrderDifference> {
    let mut first_seen = BTreeMap::new();
    let mut differences = Vec::new();
    for (&id, fields) in orders {
        for (key, digest) in fields {
            let (other, expected) = *first_seen.entry(key).or_insert((id, digest));
            if digest != expected {
                differences
                    .push(OrderDifference { field: field_of(key).into(), members: [other, id] });
            }
        }
    }
    differences.into_iter().min_by_key(|difference| difference.field.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn original(digest: u64) -> DigestReport {
        DigestReport {
            round: 9,
            outcome: DigestOutcome::Computed(digest),
            is_copy: false,
            is_lossy: false,
        }
    }

    fn copy(digest: u64) -> DigestReport {
        DigestReport { is_copy: true, ..original(digest) }
    }

    /// The finding if the first members of three voters and a learner report this.
    fn finding(reports: &[DigestReport]) -> Finding {
        let mut membership = Membership::default();
        membership.voters.extend(1..=3);
        membership.learners.insert(4);
        finding_of(&(1..).zip(reports.iter().copied()).collect(), &membership)
    }

    #[test]
    fn a_copy_does_not_help_its_source_to_outvote_anybody() {
        assert_eq!(finding(&[original(5), original(5), original(6)]), Finding::Agreed(5));
        assert_eq!(finding(&[original(5), copy(5), original(6)]), Finding::Disputed);
        assert_eq!(finding(&[original(5), copy(5)]), Finding::Unconfirmed(5));
        assert_eq!(finding(&[original(5), copy(5), copy(5), original(6)]), Finding::Disputed);
    }

    #[test]
    fn a_learner_that_is_down_does_not_keep_the_voters_from_agreeing() {
        assert_eq!(finding(&[original(5), copy(5), copy(5)]), Finding::Agreed(5));
    }

    #[test]
    fn a_digest_that_the_others_had_no_time_to_contradict_proves_nothing() {
        let skipped = DigestReport { outcome: DigestOutcome::Skipped, ..original(0) };
        assert_eq!(finding(&[original(5), skipped, skipped]), Finding::Inconclusive);
    }
}
