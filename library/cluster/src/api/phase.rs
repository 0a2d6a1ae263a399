//! What a replica is doing, in one word.

use serde::{Deserialize, Serialize};
use std::fmt;

/// What a replica is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Phase {
    /// The replica cannot serve until somebody else acts, and its
    /// [reason](crate::health::Health::reason) says who. The replica may
    /// [not be a member](crate::error::NotMemberReason) yet, its group may be
    /// [obsolete](crate::health::Health::is_obsolete) or in a [dispute](crate::Error::Disputed), or
    /// its [scan](crate::Error::ScanFailed) or its first migration may have failed.
    Waiting,
    /// The replica is getting its data ready, and needs no help: it is joining, receiving or
    /// restoring a snapshot, catching up, migrating, or comparing its state with the others'.
    Loading,
    /// The replica is up to date, and hears from a leader.
    Serving,
    /// The replica hears from no leader, so only stale reads work.
    Leaderless,
    /// The replica's disk, its store or other code of yours has not returned for a while.
    Stuck,
    /// The replica's program [cannot read](crate::Error::Outdated) what the group has written.
    Outdated,
    /// The replica's state [differs](crate::Error::Diverged) from that of a quorum, or its store
    /// has [failed](crate::Error::DataDiffers) on data that differs.
    Diverged,
    /// The replica is stopping or was stopped, has failed, or is
    /// [fenced](crate::health::Health::fenced), for example because it was removed.
    Stopped,
    /// The leader does not hear from this member. It may be down, cut off, or stuck on its disk.
    Unreachable,
    /// We don't know how this member is doing, because only a leader knows that.
    #[default]
    Unknown,
}

impl Phase {
    /// Whether the replica cannot use the group's data until an operator steps in, for example with
    /// another build.
    pub fn needs_operator(self) -> bool {
        matches!(self, Phase::Outdated | Phase::Diverged)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}
