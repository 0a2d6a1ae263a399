//! How we notice that there are two copies of a data directory, or of a whole cluster.
//!
//! A copy of a data directory has forgotten every vote and write since it was made, so Raft cannot
//! rely on it. Each start of a replica therefore gets an *incarnation*, and peers remember the
//! latest one that they have met. If a peer, the *witness*, has met an incarnation that the
//! replica's own history lacks, then the directory has forked:
//!
//! ```text
//!   1 ── 2 ── 3    the real history, which the witness has met
//!   └─── 2'        started from an old copy of the directory
//! ```
//!
//! The witness refuses to talk to the copy, and the copy stops when it reads the witness's
//! handshake.
//!
//! The machines that stay behind after a move (see `moves`) are such copies too, and if they boot,
//! they produce false witnesses of two kinds. They meet each other, which is why a node only
//! believes a witness that it would also accept messages from. And a member that has not heard of
//! the move yet may meet them, which is why a [`Sighting`] stops counting once the log has placed
//! the replica somewhere else.
//!
//! A restored cluster is the other way in which old machines come back. It has a cluster ID of its
//! own, and its roster names the clusters that it descends from.
//!
//! [`Sighting`]: crate::proto::handshake::Sighting

use crate::proto::handshake::PeerInfo;

/// Whether `witness` has met another copy of this node's data directory.
pub(super) fn proves_stale(witness: &PeerInfo, own: &PeerInfo) -> bool {
    own.identity.is_stale_to(&witness.identity, own.entry().map_or(0, |entry| entry.since))
}

/// Whether `peer` belongs to a cluster that was restored from a backup of ours, to take its place.
/// One that was given another name is only a copy, for example for staging.
pub(super) fn is_successor(peer: &PeerInfo, own: &PeerInfo) -> bool {
    peer.identity.cluster_name == own.identity.cluster_name
        && own.identity.cluster.is_some_and(|cluster| peer.predecessors.contains(&cluster))
}
