//! Finds a replica whose state differs from that of a quorum. Raft cannot, because it only sees the
//! log. The usual causes are an `apply` that is not deterministic, and a type that behaves
//! differently once it has been loaded from a snapshot.
//!
//! ```text
//!  log:   command  ComputeHash  command  command  VerifyHash  command
//!                     │                            ▲
//!                     └── each replica reports its digest to the leader,
//!                         which logs the one that a quorum of voters has
//! ```
//!
//! One `ComputeHash` and what follows from it is a *round*. A replica whose digest differs from the
//! one in the `VerifyHash` is fenced, even if it is the leader. A false alarm would cost a healthy
//! replica, so digests only count if they come from the same release, and nobody is fenced unless a
//! quorum agrees.
//!
//! This can only ever fence a minority. A leader logs no result for a round once it has begun the
//! next, so a replica that is outvoted is fenced before it could report again and outvote another.
//!
//! This file has every replica's part, and `leader` has the leader's.

use crate::protocol::entry::{CheckResult, Digest, RoundID};
use crate::protocol::message::DigestReport;
use little_raft_system::simulator::Action;
use std::time::{Duration, Instant};

/// Asks for rounds while our state has changes that were never compared, and checks our digests
/// against the results.
pub(crate) struct DigestVerifier {
    /// `None` if we take no part.
    interval: Option<Duration>,
    /// In how many rounds in a row the store had no digest. Each of them doubles the interval.
    abstentions: u32,
    /// When we ask the leader for a round. `None` if we need none, so that an idle group stays
    /// idle.
    ask_at: Option<Instant>,
    /// Our latest digest, and that of the latest quorum. A slow replica gets them in either order.
    own: Option<(RoundID, Digest)>,
    agreed: Option<(RoundID, Digest)>,
}

impl DigestVerifier {
    pub(crate) fn new(interval: Option<Duration>) -> DigestVerifier {
        DigestVerifier { interval, abstentions: 0, ask_at: None, own: None, agreed: None }
    }

    /// Schedules a request for a round, because the state has been changed or loaded.
    pub(crate) fn on_change(&mut self, now: Instant) {
        if self.ask_at.is_none() {
            let factor = 2u32.saturating_pow(self.abstentions);
            self.ask_at = self.interval.and_then(|it| now.checked_add(it.saturating_mul(factor)));
        }
    }

    /// Cancels our request, because a `ComputeHash` has been committed.
    pub(crate) fn on_compute_hash(&mut self) {
        self.ask_at = None;
    }

    /// Backs off after a round in which the store had no digest. It may have one after a change.
    pub(crate) fn abstain(&mut self) {
        self.abstentions = self.abstentions.saturating_add(1);
        self.ask_at = None;
    }

    /// Whether we should ask the leader for a round now. We repeat that until we see one.
    pub(crate) fn take_request(&mut self, now: Instant) -> bool {
        let is_due = self.ask_at.take_if(|at| now >= *at).is_some();
        if is_due {
            self.on_change(now);
        }
        is_due
    }

    pub(crate) fn on_own_report(
        &mut self, DigestReport { round, digest, .. }: DigestReport, now: Instant,
    ) {
        match digest {
            Some(digest @ Digest { release, state }) => {
                let RoundID(number) = round;
                Action::Digests { round: number, release, state }.observe();
                self.own = Some((round, digest));
                self.abstentions = 0;
            }
            None => self.on_change(now),
        }
    }

    pub(crate) fn on_check_result(&mut self, result: CheckResult, now: Instant) {
        match result {
            CheckResult::Agreed(round, digest) => self.agreed = Some((round, digest)),
            // Another round may have a quorum, and otherwise it repeats the warning.
            CheckResult::Disputed => self.on_change(now),
        }
    }

    pub(crate) fn is_outvoted(&self) -> bool {
        let Some(((own_round, own), (round, agreed))) = self.own.zip(self.agreed) else {
            return false;
        };
        own_round == round && own.contradicts(agreed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_without_a_digest_asks_for_rounds_less_and_less_often() {
        let interval = Duration::from_secs(1);
        let mut verifier = DigestVerifier::new(Some(interval));
        let now = Instant::now();
        for factor in [1, 2, 4] {
            verifier.on_change(now);
            assert!(!verifier.take_request(now + interval * factor / 2));
            assert!(verifier.take_request(now + interval * factor));
            verifier.abstain();
        }
    }
}
