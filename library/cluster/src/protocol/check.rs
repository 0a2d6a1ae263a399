//! What the consistency check sends, logs and stores. The module `consistency` explains the check.

use crate::api::exemptions::INCOMPARABLE;
use little_raft::{Index, ReplicaID};
use little_raft_codec::Fields;
use serde::{Deserialize, Serialize};

/// What a replica remembers of the consistency check across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckMeta {
    /// Whether our state comes from another replica, and has not matched an agreed digest since.
    pub(crate) is_copy: bool,
    /// The entry after which our state was found to differ.
    pub(crate) diverged_at: Option<Index>,
    /// The rounds before this index don't bind us, because the leader has sent us a later state.
    pub(crate) bound_from: Index,
}

/// How soon somebody wants a round.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Urgency {
    Routine,
    Now,
    /// The operator wants a round now, in which no replica relies on a stored digest.
    Requested,
}

/// How all replicas hash a `State` in a round. Any other store ignores this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hashing {
    /// The state is hashed as it is, in one pass.
    #[default]
    Direct,
    /// The state is encoded and decoded before it is hashed, because it loses something in a
    /// snapshot.
    AfterRoundTrip,
}

/// What a store has said when it was asked for its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DigestOutcome {
    Computed(u64),
    /// The store has no digest, its replica has diverged, or the check is switched off.
    NoDigest,
    /// The store could not take part in this round.
    Skipped,
}

/// A replica's answer to the `ComputeHash` at the index `round`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DigestReport {
    pub(crate) round: Index,
    pub(crate) outcome: DigestOutcome,
    /// Whether the sender's state comes from another replica, as in [`CheckMeta`].
    pub(crate) is_copy: bool,
    /// Whether the sender needs [`Hashing::AfterRoundTrip`].
    pub(crate) is_lossy: bool,
}

/// What a replica adds to its digest report if its scan has failed, or if two loads of its state
/// differ. It is encoded after the message, where release 0.4 ignores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScanRemarks {
    /// Whether the sender has skipped the round because its scan failed.
    pub(crate) has_failed: bool,
    /// The fields in which two loads of the sender's state differ.
    pub(crate) varying: Fields,
}

/// A field in which two members have the same values in another order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrderDifference {
    pub(crate) field: String,
    pub(crate) members: [ReplicaID; 2],
}

/// The end of a round, as the leader logs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// The index of the round's `ComputeHash`.
    pub round: Index,
    /// What the leader concluded from the reports.
    pub finding: Finding,
    /// How the digests were computed.
    pub hashing: Hashing,
}

/// What the reports of a round add up to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Finding {
    /// A quorum has this digest, so it binds every replica.
    Agreed(u64),
    /// Nobody has reported another digest, but too few vouch for this digest.
    Unconfirmed(u64),
    /// The digests differ, and none has a quorum.
    Disputed,
    /// There were no digests, or a member has skipped the round.
    Inconclusive,
}

impl Finding {
    /// The finding if the scan has failed at every member that is up. It is a special digest rather
    /// than a variant of its own, because release 0.4 could not decode a new variant.
    pub(crate) const ALL_SCANS_FAILED: Finding = Finding::Unconfirmed(INCOMPARABLE);

    pub(crate) fn digest(self) -> Option<u64> {
        let (Finding::Agreed(digest) | Finding::Unconfirmed(digest)) = self else { return None };
        Some(digest)
    }
}

/// The latest rounds of the consistency check that a replica has in its log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoggedRounds {
    /// The index of the last `ComputeHash`, and its hashing.
    pub(crate) latest: Index,
    pub(crate) hashing: Hashing,
    /// The last result with an agreed digest. The result describes a committed entry, so it holds
    /// even if the `VerifyHash` entry that carries it is never committed.
    pub(crate) agreed: Option<CheckResult>,
}

impl DigestOutcome {
    pub(crate) fn digest(self) -> Option<u64> {
        let DigestOutcome::Computed(digest) = self else { return None };
        Some(digest)
    }
}
