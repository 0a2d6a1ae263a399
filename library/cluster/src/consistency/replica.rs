//! Every replica's part in the consistency check. It decides when we need a digest, compares that
//! with the reference, and so arrives at a [`Verdict`].
//!
//! We can only ever fence a minority. A leader logs the result of a round before it begins the
//! next, so a replica that is outvoted is fenced before it could report again and outvote another.

use super::ROLLOUT_SPEEDUP;
use crate::api::health::{LastCheck, ReleaseID};
use crate::protocol::check::{Accepted, CheckMeta, CheckResult, DigestOutcome, DigestReport};
use crate::protocol::check::{Reference, Trust};
use little_raft::{Index, LogId, ReplicaID};
use little_raft_codec::StateDigest;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Whether the check lets users see our state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verdict {
    #[default]
    Passed,
    /// Our release or our state is in doubt, so calls wait until we have taken part in a round.
    Pending,
    /// Our release has another state after this entry than the accepted one.
    Rejected { index: Index },
    /// A trial has changed our data, or it was deleted. We need a snapshot from this entry or a later one.
    NeedsRepair { index: Index },
    /// A quorum has another state, and we have to be fenced.
    Outvoted,
}

/// Why we want a digest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// If the store is still busy with the previous round, it skips this one.
    Round,
    /// A round for which the store has to read its data.
    Requested,
    /// We are on trial, and know what the accepted release had here. We may get no second chance.
    Replay,
}

pub(crate) struct DigestVerifier {
    pub(crate) id: ReplicaID,
    release: ReleaseID,
    /// `None` if the check is off. We then act as if our release were accepted.
    interval: Option<Duration>,
    /// It has to be durable before we act on it.
    meta: CheckMeta,
    verdict: Verdict,
    /// The end of our log at our start. The rounds up to there were about our previous state.
    last_at_start: LogId,
    /// The last entry that the store has been given, and the last that has changed it.
    queued: Index,
    changed_at: Index,
    /// The entry after which our state began in this run.
    started_at: Index,
    /// The digests that we have asked the store for, by index, until we have compared them.
    comparisons: BTreeMap<Index, Comparison>,
    last_check: Option<LastCheck>,
    /// The requested rounds that no comparison has covered yet.
    requested: BTreeSet<Index>,
    /// Whether the latest scan has contradicted the stored digest.
    pub(crate) is_damaged: bool,
    /// Set while our store has no data: the least index at which a snapshot will do.
    missing: Option<Index>,
    /// In how many rounds in a row the store had no digest. Each of them doubles the interval.
    abstentions: u32,
    /// When we ask the leader for a round. `None` if we need none, so that an idle group stays
    /// idle.
    ask_at: Option<Instant>,
}

/// A slow replica gets these in either order.
#[derive(Default)]
struct Comparison {
    own: Option<DigestOutcome>,
    result: Option<CheckResult>,
}

/// Where a replica's state comes from at its start.
pub(crate) enum Start {
    /// The store goes on after this index.
    Resumed(Index),
    /// It loads our snapshot, which no trial has touched. The index is 0 if there is none yet.
    Restored(Index),
    /// The store was deleted, and our log only begins after this index.
    Missing(Index),
}

impl Start {
    pub(crate) fn index(&self) -> Index {
        let (Start::Resumed(index) | Start::Restored(index) | Start::Missing(index)) = self;
        *index
    }
}

impl DigestVerifier {
    pub(crate) fn new(
        id: ReplicaID, release: ReleaseID, interval: Option<Duration>, meta: CheckMeta,
        start: Start, last_at_start: LogId,
    ) -> DigestVerifier {
        let index = start.index();
        let mut verifier = DigestVerifier {
            id,
            release,
            interval,
            meta,
            verdict: Verdict::Pending,
            last_at_start,
            queued: index,
            changed_at: index,
            started_at: index,
            comparisons: BTreeMap::new(),
            last_check: None,
            requested: BTreeSet::new(),
            is_damaged: false,
            missing: matches!(start, Start::Missing(_)).then_some(index),
            abstentions: 0,
            ask_at: None,
        };
        if let Start::Restored(after) = start {
            let has_no_earlier_entries = meta.accepted.is_some_and(|it| after >= it.index);
            verifier.raise_trust(if has_no_earlier_entries {
                Trust::Unconfirmed
            } else {
                Trust::Doubtful { after }
            });
        }
        verifier.reconsider();
        verifier
    }

    pub(crate) fn meta(&self) -> CheckMeta {
        self.meta
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.missing.map_or(self.verdict, |index| Verdict::NeedsRepair { index })
    }

    pub(crate) fn last_check(&self) -> Option<LastCheck> {
        self.last_check
    }

    pub(crate) fn is_accepted(&self) -> bool {
        self.interval.is_none() || self.meta.accepted.is_some_and(|it| it.release == self.release)
    }

    pub(crate) fn is_on_trial(&self) -> bool {
        !self.is_accepted() && self.meta.accepted.is_some_and(|it| it.is_on_trial(self.release))
    }

    /// If we may take snapshots, the index that ours should reach, so that nobody applies the
    /// entries of an earlier release again.
    pub(crate) fn snapshot_floor(&self) -> Option<Index> {
        let is_trusted = self.meta.trust >= Trust::Unconfirmed || self.interval.is_none();
        let may_take_snapshots =
            self.is_accepted() && is_trusted && self.verdict() == Verdict::Passed;
        may_take_snapshots.then_some(self.meta.accepted?.index)
    }

    /// The last entry that has changed our state.
    pub(crate) fn changed_at(&self) -> Index {
        self.changed_at
    }

    /// Whether the very state that we have started with differs, or is still being compared.
    pub(crate) fn may_misread(&self) -> bool {
        let is_rejected = self.verdict == Verdict::Rejected { index: self.started_at };
        self.is_on_trial() && (is_rejected || self.comparisons.contains_key(&self.started_at))
    }

    fn raise_trust(&mut self, trust: Trust) {
        self.meta.trust = self.meta.trust.max(trust);
    }

    /// Finds the verdict that we begin with, at a start or under a new accepted release.
    fn reconsider(&mut self) {
        let is_known = self.meta.accepted.is_some();
        if is_known && !self.is_accepted() {
            self.meta.trust = self.meta.trust.min(Trust::Doubtful { after: self.queued });
        }
        let has_passed = match self.meta.trust {
            _ if self.interval.is_none() => true,
            _ if !is_known || self.is_on_trial() => false,
            Trust::Refuted => false,
            // The replicas of a waived release have nobody to be compared with.
            Trust::Doubtful { .. } => !self.is_accepted(),
            Trust::Unconfirmed | Trust::Confirmed => true,
        };
        self.verdict = if has_passed { Verdict::Passed } else { Verdict::Pending };
    }

    /// We hear of this from our log, or earlier from a peer.
    pub(crate) fn on_accepted(&mut self, accepted: Accepted) {
        if Some(accepted) <= self.meta.accepted || self.verdict == Verdict::Outvoted {
            return;
        }
        self.meta.accepted = Some(accepted);
        if self.is_accepted()
            && let Some(waiver) = accepted.waiver
        {
            let is_ours = waiver.given_at == self.id;
            self.raise_trust(if is_ours {
                Trust::Unconfirmed
            } else {
                Trust::Doubtful { after: 0 }
            });
        }
        let has_taken_part =
            accepted.waiver.is_none() && self.comparisons.contains_key(&accepted.index);
        if !(self.is_accepted() && has_taken_part) {
            self.reconsider();
        }
    }

    /// Call this before a snapshot from the leader can reach our disk.
    pub(crate) fn on_receiving_snapshot(&mut self, is_checkpoint: bool) {
        self.meta.has_skipped_entries |= is_checkpoint;
        self.meta.trust = self.meta.trust.min(Trust::Unconfirmed);
    }

    /// Our log now begins after this index, and our store is of no use for it.
    pub(crate) fn on_skipped(&mut self, index: Index) {
        self.comparisons.clear();
        self.missing = Some(index);
    }

    /// The store is going to restore a snapshot, so what we have asked it so far is of no interest.
    pub(crate) fn on_restoring(&mut self, index: Index) {
        self.comparisons.clear();
        self.missing = None;
        self.changed_at = index;
        if matches!(self.verdict, Verdict::NeedsRepair { .. }) {
            self.verdict = Verdict::Pending;
        }
    }

    /// The store has restored a snapshot from the leader, which ends at this index.
    pub(crate) fn on_installed(&mut self, after: Index) {
        self.meta.has_skipped_entries = self.missing.is_some();
        self.meta.trust =
            if self.is_accepted() { Trust::Unconfirmed } else { Trust::Doubtful { after } };
    }

    pub(crate) fn on_command(&mut self) {
        self.changed_at = self.queued + 1;
    }

    /// The store has been given the log up to `id`. Returns whether we need its digest there.
    /// `latest_reference` looks for the last one in our log, which may be far ahead.
    pub(crate) fn on_entry(
        &mut self, id: LogId, round: Option<Purpose>,
        latest_reference: impl FnOnce() -> Option<Reference>,
    ) -> Option<Purpose> {
        self.queued = id.index;
        let is_round = round.is_some();
        if self.interval.is_none() {
            if is_round {
                self.last_check =
                    Some(LastCheck { index: id.index, agrees: false, requested: id.index });
            }
            return None;
        }
        let logged = if is_round { latest_reference() } else { None };
        if is_round {
            self.ask_at = None;
            // Their leaders were deposed before they could log a result.
            self.comparisons.retain(|_, comparison| comparison.result.is_some());
        }
        let mut known = logged.iter().chain(&self.meta.at_stop);
        if let Some(&reference) = known.find(|it| it.index == id.index && self.binds(it))
            && self.is_on_trial()
        {
            let result = CheckResult {
                round: id.index,
                reference: Some(reference),
                ..CheckResult::default()
            };
            self.comparisons.insert(id.index, Comparison { own: None, result: Some(result) });
            return Some(Purpose::Replay);
        }
        let is_over = id <= self.last_at_start || logged.is_some_and(|it| it.index > id.index);
        if !is_round || is_over {
            return None;
        }
        self.comparisons.insert(id.index, Comparison::default());
        if round == Some(Purpose::Requested) {
            self.requested.insert(id.index);
        }
        round
    }

    /// Whether a reference is from the release that is accepted now.
    fn binds(&self, reference: &Reference) -> bool {
        let Some(accepted) = self.meta.accepted else { return false };
        reference.release == accepted.release && reference.index >= accepted.index
    }

    /// Our answer in a round, or `None` if we don't have it yet.
    pub(crate) fn report(&self, round: Index) -> Option<DigestReport> {
        let is_rejected = matches!(self.verdict, Verdict::Rejected { .. });
        let outcome = match self.comparisons.get(&round) {
            _ if self.verdict == Verdict::Outvoted || self.queued < round => return None,
            _ if self.interval.is_none() => DigestOutcome::NoDigest,
            _ if is_rejected && self.may_misread() => DigestOutcome::NoDigest,
            Some(comparison) => comparison.own?,
            None => DigestOutcome::Skipped,
        };
        Some(DigestReport {
            round,
            outcome,
            release: self.release,
            trust: self.meta.trust,
            is_rejected,
        })
    }

    pub(crate) fn on_own_digest(&mut self, index: Index, outcome: DigestOutcome, now: Instant) {
        match outcome {
            DigestOutcome::Computed(_) => self.abstentions = 0,
            DigestOutcome::NoDigest => {
                self.abstentions = self.abstentions.saturating_add(1);
                self.ask_at = None;
            }
            DigestOutcome::Skipped => self.want_round(now),
        }
        if let Some(comparison) = self.comparisons.get_mut(&index) {
            comparison.own = Some(outcome);
            self.judge(index);
        }
    }

    pub(crate) fn on_result(&mut self, result: &CheckResult, now: Instant) {
        if let Some(release) = result.accepted {
            self.on_accepted(Accepted { index: result.round, release, waiver: None });
        }
        if let Some(comparison) = self.comparisons.get_mut(&result.round) {
            comparison.result.get_or_insert_with(|| result.clone());
            self.judge(result.round);
        }
        // Another round may have more participants. In a dispute, it also repeats the warning.
        let is_in_doubt = self.is_accepted() && self.meta.trust < Trust::Unconfirmed;
        if result.is_disputed || is_in_doubt {
            self.want_round(now);
        }
    }

    /// Draws the consequences of a comparison, if we have both of its sides.
    fn judge(&mut self, index: Index) {
        let Some(Comparison { own: Some(own), result: Some(result) }) =
            self.comparisons.get_mut(&index)
        else {
            return;
        };
        let own = *own;
        let result = std::mem::take(result);
        self.comparisons.remove(&index);
        let is_obsolete = self.meta.accepted.is_none_or(|accepted| index < accepted.index);
        if own == DigestOutcome::Skipped || is_obsolete || self.verdict == Verdict::Outvoted {
            return;
        }
        let has_taken_part = result.participants.contains(&self.id);
        let both = own.digest().zip(result.reference.filter(|reference| self.binds(reference)));
        if self.is_on_trial() {
            self.judge_release(
                index,
                both,
                has_taken_part && result.rejected.contains(&self.release),
            );
        } else if self.is_accepted() {
            self.judge_state(own, both);
        }
        if has_taken_part && self.verdict == Verdict::Pending {
            self.verdict = Verdict::Passed;
        }
        let covered = self.requested.extract_if(..=index, |_| true).last();
        let requested = covered.or(self.last_check.map(|it| it.requested)).unwrap_or(0);
        let agrees = self.verdict == Verdict::Passed
            && !self.is_damaged
            && both.is_some_and(|(own, it)| own.matches(it.digest));
        self.last_check = Some(LastCheck { index, agrees, requested });
    }

    fn judge_release(
        &mut self, index: Index, both: Option<(StateDigest, Reference)>, mut is_rejected: bool,
    ) {
        match both {
            Some((own, reference)) if own.matches_in_order(reference.digest) => {
                self.raise_trust(Trust::Doubtful { after: 0 });
            }
            Some((_, reference)) => {
                is_rejected = true;
                // Otherwise our data may be the best there is, and this release only misreads it.
                let is_changed = self.changed_at.min(index) > self.started_at;
                if self.meta.trust < reference.trust && is_changed {
                    self.meta.trust = Trust::Refuted;
                }
            }
            None => {}
        }
        let is_first = !matches!(self.verdict, Verdict::Rejected { .. });
        if is_first && (is_rejected || self.meta.trust == Trust::Refuted) {
            self.verdict = Verdict::Rejected { index };
        }
    }

    fn judge_state(&mut self, own: DigestOutcome, both: Option<(StateDigest, Reference)>) {
        let trust = self.meta.trust;
        let was_on_trial = trust < Trust::Unconfirmed;
        // A false alarm about the order may cost a repair, but must not cost a replica.
        let matches =
            if was_on_trial { StateDigest::matches_in_order } else { StateDigest::matches };
        match both {
            Some((own, reference)) if matches(own, reference.digest) => {
                self.raise_trust(reference.trust)
            }
            Some((_, reference)) if was_on_trial && trust < reference.trust => {
                self.meta.trust = Trust::Refuted
            }
            Some((_, reference)) if reference.trust == Trust::Confirmed => {
                self.verdict = Verdict::Outvoted
            }
            // No later round could tell us any more.
            None if own == DigestOutcome::NoDigest && trust > Trust::Refuted => {
                self.raise_trust(Trust::Unconfirmed)
            }
            _ => {}
        }
        let is_refuted = self.meta.trust == Trust::Refuted;
        self.verdict = match self.verdict {
            Verdict::Passed | Verdict::Pending if is_refuted => {
                Verdict::NeedsRepair { index: self.queued }
            }
            Verdict::NeedsRepair { .. } if !is_refuted => Verdict::Pending,
            verdict => verdict,
        };
    }

    /// Records the state that the next release has to arrive at. We only call `compute` if the state has
    /// changed since the latest reference.
    pub(crate) fn on_stop(
        &mut self, logged: Option<Reference>,
        compute: impl FnOnce() -> Option<(Index, StateDigest)>,
    ) {
        if self.interval.is_none() || self.snapshot_floor().is_none() {
            return;
        }
        let mut known = logged.iter().chain(&self.meta.at_stop);
        let current = known.find(|it| it.index >= self.changed_at && self.binds(it));
        let current = current.map(|it| (it.index.max(self.queued), it.digest));
        if let Some((index, digest)) = current.or_else(compute) {
            let trust = self.meta.trust.min(Trust::Unconfirmed);
            self.meta.at_stop = Some(Reference { index, release: self.release, digest, trust });
        }
    }

    /// Schedules a request for a round, for example because the state has been changed or loaded.
    pub(crate) fn want_round(&mut self, now: Instant) {
        if self.ask_at.is_none()
            && let Some(mut interval) = self.interval
        {
            if self.is_on_trial() {
                interval /= ROLLOUT_SPEEDUP;
            }
            self.ask_at =
                now.checked_add(interval.saturating_mul(2u32.saturating_pow(self.abstentions)));
        }
    }

    /// Whether we should ask the leader for a round now. We repeat that until we see one.
    ///
    /// A round costs several fsyncs, which would hold up the elections of other groups on a slow
    /// disk. So the interval is stretched by the same factor as the election timeout.
    pub(crate) fn take_request(&mut self, now: Instant, stretch: u32) -> bool {
        let delay = self.interval.unwrap_or_default().saturating_mul(stretch - 1);
        let is_due = self.ask_at.take_if(|at| now >= *at && now - *at >= delay).is_some();
        if is_due {
            self.want_round(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_without_a_digest_asks_for_rounds_less_and_less_often() {
        let interval = Duration::from_secs(1);
        let meta = CheckMeta::default();
        let mut verifier = DigestVerifier::new(
            1,
            ReleaseID(0),
            Some(interval),
            meta,
            Start::Restored(0),
            LogId::default(),
        );
        let now = Instant::now();
        for factor in [1, 2, 4] {
            verifier.want_round(now);
            assert!(!verifier.take_request(now + interval * factor / 2, 1));
            assert!(verifier.take_request(now + interval * factor, 1));
            verifier.on_own_digest(0, DigestOutcome::NoDigest, now);
        }
    }
}
