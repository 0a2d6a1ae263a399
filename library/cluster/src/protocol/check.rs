//! What the consistency check sends, logs and stores. The module `consistency` explains it.

// These types are only public for the simulator.
#![allow(missing_docs)]

use crate::api::health::ReleaseID;
use little_raft::{Index, ReplicaID};
use little_raft_codec::StateDigest;
use serde::{Deserialize, Serialize};

/// The release that decides what the log means. Later ones are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Accepted {
    /// The entries up to here may have been meant for an earlier release.
    pub index: Index,
    pub release: ReleaseID,
    /// Set if the operator has accepted it, until all members run it.
    pub waiver: Option<Waiver>,
}

/// The operator's word that two releases only differ in harmless ways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Waiver {
    /// The replicas of this release carry on without being compared.
    pub previous: ReleaseID,
    /// Where the operator gave the command. That replica's state counts as right.
    pub given_at: ReplicaID,
}

/// How much we believe in a replica's state, from least to most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Trust {
    /// It was `Doubtful`, and has turned out to differ.
    Refuted,
    /// A release that was not accepted may have applied some of the entries after this index.
    Doubtful { after: Index },
    /// It comes from another replica's snapshot, or has only been compared with a minority. So it
    /// does not count towards a quorum.
    Unconfirmed,
    #[default]
    Confirmed,
}

/// What a replica's metadata has of the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckMeta {
    /// `None` until a new member has heard from its group.
    pub(crate) accepted: Option<Accepted>,
    pub(crate) trust: Trust,
    /// Our state at a clean stop, for the release that replays our log next.
    pub(crate) at_stop: Option<Reference>,
    /// Whether a leader has let us skip entries, so that our store may be older than our log.
    pub(crate) has_skipped_entries: bool,
}

/// The state that the accepted release has after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    pub index: Index,
    pub release: ReleaseID,
    pub digest: StateDigest,
    /// It is only `Confirmed` if a quorum vouches for it.
    pub trust: Trust,
}

/// How soon somebody wants a round.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Urgency {
    Routine,
    Now,
    /// The operator wants one now, in which no replica relies on a stored digest.
    Requested,
}

/// What a store has said when it was asked for its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DigestOutcome {
    Computed(StateDigest),
    /// It has none, or the check is switched off.
    NoDigest,
    /// It could not take part this time.
    Skipped,
}

/// A replica's answer to the `ComputeHash` at the index `round`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DigestReport {
    pub(crate) round: Index,
    pub(crate) outcome: DigestOutcome,
    pub(crate) release: ReleaseID,
    pub(crate) trust: Trust,
    /// Whether the sender knows that its release differs from the accepted one.
    pub(crate) is_rejected: bool,
}

/// What the leader has made of the reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    pub round: Index,
    pub reference: Option<Reference>,
    /// Whether there is no reference because replicas of the accepted release differ.
    pub is_disputed: bool,
    /// The replicas whose reports were taken into account.
    pub participants: Vec<ReplicaID>,
    /// The releases on trial that have shown a difference.
    pub rejected: Vec<ReleaseID>,
    /// Set if this round ends a rollout.
    pub accepted: Option<ReleaseID>,
}

impl Accepted {
    /// Whether the replicas of a release have to prove that they behave like the accepted one.
    pub(crate) fn is_on_trial(self, release: ReleaseID) -> bool {
        release != self.release && self.waiver.is_none_or(|waiver| waiver.previous != release)
    }
}

impl DigestOutcome {
    pub(crate) fn digest(self) -> Option<StateDigest> {
        let DigestOutcome::Computed(digest) = self else { return None };
        Some(digest)
    }
}
