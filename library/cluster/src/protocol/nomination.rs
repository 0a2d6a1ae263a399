//! A *nominee* is a learner that is to become a voter. Catching up can take hours, so that wish has
//! to outlive its caller and the leader. The nominee asks for its vote as soon as it serves.
//!
//! Each change of the nominees is an entry in the log. The log gets compacted, so every replica
//! copies the nominees to its metadata, and they travel in the header of each `InstallSnapshot`.
//!
//! A nomination means nothing unless its replica is a learner. So a promotion or a removal needs no
//! entry to end the nomination, but we must withdraw the nomination before that replica becomes a
//! learner again.

use little_raft::{Index, ReplicaID};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) type Nominees = BTreeMap<ReplicaID, Nomination>;

/// The wish to make one learner a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nomination {
    /// When the leader made the nomination, as the time since 1970. The time is only for display,
    /// and no decision depends on it.
    pub(crate) made_at: Duration,
    /// Whether the nominee may take the place of a member that has its address or directory.
    pub(crate) may_replace: bool,
}

/// The nominees, with the index of the committed entry that has named them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Nominations {
    pub(crate) index: Index,
    pub(crate) nominees: Nominees,
}
