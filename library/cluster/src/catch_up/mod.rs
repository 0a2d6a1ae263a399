//! Catches up a follower that is too far behind for the log (§7), with old entries if the leader
//! has kept them, and otherwise with a snapshot.
//!
//! The core thinks that a snapshot fits into one message. We use that message as a mere
//! announcement, and the follower holds it back from its own core until it has fetched the bytes:
//!
//! ```text
//!     leader                                       follower
//!     InstallSnapshot { size, checksum }  ──────►
//!                                         ◄──────  Fetch { offset, length }   several at a time
//!     Chunk { offset, bytes }             ──────►  appends it to a file
//!                                                  verifies it, and gives the core the message
//! ```
//!
//! To the cores, this is just a slow network. The follower knows how far it has got, so it goes on
//! from there after a lost packet, a broken connection or its own restart.
//!
//! Read this file, then `archive`, `mirror` and `upload` for the leader's side, and `download` for
//! the follower's.

pub(crate) mod archive;
pub(crate) mod download;
pub(crate) mod mirror;
pub(crate) mod upload;

use crate::snapshot_data::SnapshotData;
use bytes::Bytes;
use little_raft::{LogId, Snapshot};
use serde::{Deserialize, Serialize};

/// Two exports of the same state need not have the same bytes, so the last entry is not enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotID {
    last: LogId,
    checksum: u32,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Fetch {
    snapshot: SnapshotID,
    /// Changes each time that the follower goes back to fill a gap.
    attempt: u64,
    offset: u64,
    length: u64,
}

/// The answer to a `Fetch`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    fetch: Fetch,
    /// They travel behind the envelope, so that the leader's replica need not read them itself.
    #[serde(skip)]
    pub(crate) bytes: Bytes,
}

impl SnapshotID {
    fn of(snapshot: &Snapshot<SnapshotData>) -> SnapshotID {
        SnapshotID { last: snapshot.last(), checksum: snapshot.data.checksum }
    }
}
