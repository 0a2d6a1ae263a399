//! What to make of a peer whose past differs from ours.
//!
//! A data directory can be copied, and two copies of one replica can vote twice in a term. So each
//! start of a replica gets an *incarnation*, and peers remember the latest one that they have met.
//! If a peer, the *witness*, has met an incarnation that the replica's own history lacks, then the
//! directory has forked. That alone does not say which side is the real one:
//!
//! ```text
//!   a rollback:  1 ── 2 ── 3    the real history, which the witness has met
//!                └─── 2'        started from an old copy of the directory
//!
//!   a move:      1 ── 2 ── 3    the real history, which continues on a new machine
//!                └─── 2'        the old machine boots again
//! ```
//!
//! The numbers are the incarnations of one replica. A *move* means that the operator has copied its
//! directory to a machine with another address.
//!
//! After a rollback, the replica has forgotten votes and writes, and must stop. After a move, the
//! old copies meet each other and become witnesses too, but against the nodes that have the newest
//! data. Two things tell the cases apart. The witness may itself be on a branch that we have never
//! met, and then neither of us can judge the other. And the leader records each move in the roster
//! as soon as it is elected, so old copies have a roster with fewer moves than ours.
//!
//! More moves do not always mean newer data, though. Somebody may have rehearsed a move with copies
//! of the disks, while the real cluster went on. A node that has committed something else at the
//! index of a move knows that the two logs can never be joined again (see [`Past`]). It neither
//! talks to the other side nor believes it.
//!
//! A restored cluster is the other way in which old machines come back. It has a cluster ID of its
//! own, and its roster names the clusters that it descends from.
//!
//! If in doubt, nobody stops. The two sides merely refuse to talk to each other.

use crate::proto::handshake::{Histories, Identity, PeerInfo};
use crate::proto::log::RaftMessage;
use little_raft::{Body, Index};

/// What this node knows to be committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Past<'a> {
    pub(super) commit: Index,
    /// The indices of the moves up to `commit`.
    pub(super) moves: &'a [Index],
}

impl Past<'_> {
    /// Whether `peer` has committed a move where we have committed another entry. Within one
    /// cluster that cannot happen (§5.4.3), so the peer belongs to a copy of ours.
    pub(super) fn contradicts(self, peer: &PeerInfo) -> bool {
        let differs = |index: &Index| *index <= self.commit && !self.moves.contains(index);
        peer.committed_moves.iter().any(differs)
    }

    /// Whether `peer` is campaigning or leading although it lacks a move that we have committed.
    ///
    /// Such a node must never lead us (§5.4.1), and Raft normally sees that from its log. But if it
    /// has held elections with an old machine, its last entry may have a later term than ours. We
    /// would vote for it, and then stop because its log conflicts with what we have committed.
    pub(super) fn disqualifies(self, peer: &PeerInfo, message: &RaftMessage) -> bool {
        let wants_to_lead = matches!(
            message.body,
            Body::RequestVote { .. } | Body::Append { .. } | Body::InstallSnapshot { .. }
        );
        wants_to_lead && peer.moves < self.moves.len() as u64
    }
}

/// Whether `witness` proves that this node runs from an outdated copy of its data directory.
pub(super) fn proves_stale(witness: &PeerInfo, own: &PeerInfo, past: Past<'_>) -> bool {
    let is_credible = !witness.identity.is_stale_to(&own.identity)
        && witness.moves >= own.moves
        && !past.contradicts(witness);
    is_credible && own.identity.is_stale_to(&witness.identity)
}

/// Whether this node is a clone that must give way to `peer`, which answers at its address.
///
/// Finding another copy there is not enough, because we may be the one that has moved, and the old
/// machine has booted again. So we wait until a quorum has accepted the other copy, which it shows by
/// having a leader. Until then we do no harm, unless we are a quorum all by ourselves.
pub(super) fn must_give_way_to(peer: &PeerInfo, own: &PeerInfo, is_only_voter: bool) -> bool {
    peer.identity.is_clone_of(&own.identity)
        && peer.moves >= own.moves
        && (peer.leader.is_some() || is_only_voter)
}

/// Whether `peer`, which answers at `address`, is the copy that stayed behind when its replica
/// moved. Incarnations cannot tell us that if we are new to the cluster and have never met the
/// replica, and our list of nodes may still have its old address.
///
/// So we compare the peer with the best roster that we have. `own` is the handshake that carries
/// it, which is a leader's rather than ours if that leader knows of more moves. The peer is an old
/// copy if all of the following are true:
///
/// 1. It knows of fewer moves than that roster records.
/// 2. It answers at a different address than the one that the roster lists for it.
/// 3. Its own roster does not have the listed address either.
///
/// The first is not enough, because the real replica may simply be behind. But the real replica
/// either answers at the listed address, or at least knows that it is listed there.
pub(super) fn has_moved_away(peer: &PeerInfo, address: &str, own: &PeerInfo) -> bool {
    let replica = &peer.identity.replica;
    let Some(listed) = own.members.get(replica) else {
        // It was removed since, so we cannot tell which of its copies this is.
        return peer.moves < own.moves;
    };
    let knows_its_address =
        peer.members.get(replica).is_some_and(|it| it.address == listed.address);
    peer.moves < own.moves && address != listed.address && !knows_its_address
}

/// Whether `peer` has missed a move, and has talked to the old copy of a node instead. They may
/// have elected a leader and written a log of their own, with the same terms and indices as ours,
/// so Raft could not tell the two logs apart. `members` are the replicas that we talk to.
pub(super) fn is_left_behind<'a>(
    peer: &PeerInfo, own: &'a PeerInfo, members: impl Iterator<Item = &'a Identity>,
) -> bool {
    let mut members = members.chain([&own.identity]);
    peer.moves < own.moves && members.any(|member| member.is_stale_to(&peer.identity))
}

/// Whether only one of us knows of a move, and we have met different copies of some replica. Unlike
/// [`is_left_behind`], this also works while the node that moved is down, because `histories` is what
/// we remember of our peers.
///
/// Both copies count their starts from the same point. Say that we met start 7 of one copy, and
/// `peer` met start 5 of the other. Our copy has had a start 5 too, but with another token. If the
/// numbers are the other way round, we cannot tell, but `peer` can. That is why both sides check,
/// and it is enough that one of them refuses to talk.
pub(super) fn has_met_a_twin(peer: &PeerInfo, own: &PeerInfo, histories: &Histories) -> bool {
    if peer.moves == own.moves {
        return false;
    }
    peer.identity.peers.iter().any(|(replica, theirs)| {
        // A replica that neither of us lists any more does not count. It may have been rolled back
        // and replaced long ago, and we would remember its two copies at every later move.
        let is_listed = own.members.contains_key(replica) || peer.members.contains_key(replica);
        let mut history = histories.get(replica).into_iter().flatten();
        is_listed && history.any(|ours| ours.counter == theirs.counter && ours != theirs)
    })
}

/// Whether `peer` has moved as, or together with, a copy of one of the `members` that we talk to, as
/// in the rehearsal of a move. [`Past`] cannot tell us that while our cluster is idle, because our
/// log ends before the move. If we took `peer` for a member that is merely restarting, we would
/// become a witness against that member.
pub(super) fn has_moved_with_a_copy<'a>(
    peer: &PeerInfo, own: &PeerInfo, mut members: impl Iterator<Item = &'a Identity>,
) -> bool {
    let copy = &peer.identity;
    peer.moves > own.moves && members.any(|it| it.is_clone_of(copy) || it.is_stale_to(copy))
}

/// Whether `peer` belongs to a cluster that was restored from a backup of ours.
pub(super) fn is_successor(peer: &PeerInfo, own: &PeerInfo) -> bool {
    own.identity.cluster.is_some_and(|cluster| peer.predecessors.contains(&cluster))
}
