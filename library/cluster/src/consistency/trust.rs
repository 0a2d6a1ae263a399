//! What the rounds so far say about our state. `docs/design.md` draws these states.

use little_raft::Index;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    Trusted,
    InDoubt(Doubt),
    /// Our state differed after the entry at `index`. We keep track of doubts meanwhile, because
    /// the data that ends the divergence may itself be in doubt.
    Diverged {
        index: Index,
        evidence: Evidence,
        doubt: Option<Doubt>,
    },
}

/// A reason not to rely on our state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Doubt {
    pub(super) cause: Cause,
    /// Only a round from this index on can end the doubt.
    pub(super) since: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// No round has checked the state that we started with or loaded, or a scan has contradicted
    /// the store's running digest.
    Unverified,
    /// A `Store` has loaded the leader's snapshot. Unlike a `State`, it may have misread that
    /// snapshot without noticing.
    Restored,
    /// Another replica has reported a different digest, and no quorum says who is right.
    Dispute,
}

/// Why we count as diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evidence {
    /// We diverged before our restart. The operator may have rolled the build back since, so our
    /// data gets another chance.
    EarlierRun,
    /// We diverged in this run, and only the leader's data can help.
    ThisRun,
    /// The operator told us to replace our data during a dispute. We forget that order at a
    /// restart, because the replicas on the other side may have got it too, and then no replica
    /// would be left to fetch the data from.
    GaveIn,
}

/// Something that may change our [`Trust`].
#[derive(Clone, Copy, Debug)]
pub(super) enum TrustEvent {
    Doubted(Doubt),
    /// Our doubt is pointless: nobody can outvote us, the store has no digest, or the data in
    /// question is being replaced.
    DoubtDropped,
    /// The round at this index has neither confirmed nor contradicted us.
    Uncontradicted(Index),
    /// Our digest matches the result of the round at this index.
    Matched(Index),
    /// A quorum has agreed on another digest in the round at this index.
    Outvoted(Index),
    /// The operator has told us to replace our data, which has the entries up to this index.
    Abandoned(Index),
    /// The store has replaced its data with the leader's.
    Replaced,
}

impl Trust {
    /// The trust with which we start, given the divergence that the previous run has stored.
    pub(super) fn at_start(diverged_at: Option<Index>) -> Trust {
        match diverged_at {
            Some(index) => Trust::Diverged { index, evidence: Evidence::EarlierRun, doubt: None },
            None => Trust::Trusted,
        }
    }

    /// The transition function: returns our trust after `event`.
    pub(super) fn after(self, event: TrustEvent) -> Trust {
        use Evidence::{EarlierRun, GaveIn, ThisRun};
        use Trust::{Diverged, InDoubt, Trusted};
        use TrustEvent::{Abandoned, DoubtDropped, Doubted, Matched};
        use TrustEvent::{Outvoted, Replaced, Uncontradicted};

        // A divergence settles a dispute. Any other doubt stays, because the operator may ask for a
        // repair while the store is restoring the data that is in doubt.
        let diverged = |index, evidence| {
            let doubt = self.doubt().filter(|doubt| doubt.cause != Cause::Dispute);
            Diverged { index, evidence, doubt }
        };
        let doubt_after = |round| self.doubt().filter(|doubt| doubt.since > round);
        match (self, event) {
            (_, Doubted(Doubt { cause, since })) => {
                let since = self.doubt().map_or(since, |earlier| earlier.since.max(since));
                self.with_doubt(Some(Doubt { cause, since }))
            }
            (_, DoubtDropped) => self.with_doubt(None),

            (Diverged { index, evidence: EarlierRun, .. }, Matched(round)) if index <= round => {
                Trusted.with_doubt(doubt_after(round))
            }
            (InDoubt(Doubt { cause: Cause::Dispute, .. }), Uncontradicted(_))
            | (
                Diverged { doubt: Some(Doubt { cause: Cause::Dispute, .. }), .. },
                Uncontradicted(_),
            ) => {
                // The dispute goes on, because the member that disagrees with us may have skipped
                // this round.
                self
            }
            (_, Matched(round) | Uncontradicted(round)) => self.with_doubt(doubt_after(round)),

            (_, Outvoted(round)) => diverged(round, ThisRun),
            (InDoubt(Doubt { cause: Cause::Dispute, .. }), Abandoned(index))
            | (Diverged { index, evidence: GaveIn, .. }, Abandoned(_)) => diverged(index, GaveIn),
            (Trusted | InDoubt(_), Abandoned(index)) | (Diverged { index, .. }, Abandoned(_)) => {
                diverged(index, ThisRun)
            }
            (_, Replaced) => Trusted.with_doubt(self.doubt()),
        }
    }

    fn with_doubt(self, doubt: Option<Doubt>) -> Trust {
        match self {
            Trust::Trusted | Trust::InDoubt(_) => doubt.map_or(Trust::Trusted, Trust::InDoubt),
            Trust::Diverged { index, evidence, .. } => Trust::Diverged { index, evidence, doubt },
        }
    }

    pub(super) fn doubt(self) -> Option<Doubt> {
        match self {
            Trust::Trusted => None,
            Trust::InDoubt(doubt) => Some(doubt),
            Trust::Diverged { doubt, .. } => doubt,
        }
    }

    pub(super) fn is_disputed(self) -> bool {
        self.doubt().is_some_and(|doubt| doubt.cause == Cause::Dispute)
    }

    pub(super) fn has_diverged(self) -> bool {
        matches!(self, Trust::Diverged { .. })
    }

    /// Whether only the leader's data can end our divergence, whatever later rounds find.
    pub(super) fn needs_repair(self) -> bool {
        matches!(self, Trust::Diverged { evidence: Evidence::ThisRun | Evidence::GaveIn, .. })
    }

    /// The index at which we diverged, if that has to survive a restart.
    pub(super) fn lasting_divergence(self) -> Option<Index> {
        match self {
            Trust::Diverged { index, evidence, .. } if evidence != Evidence::GaveIn => Some(index),
            _ => None,
        }
    }
}
