//! How a member changes its address without splitting the cluster.
//!
//! To *move* a node, an operator copies its data directory to another machine. The old machine
//! usually keeps its copy, and may boot again. Suppose that node 1 accepted node 3 at a new address
//! while node 2 was down. After an outage, node 2 and the old machine would form a second quorum,
//! and write a log with the same terms and indices as the real one. No rule could untangle the two
//! afterwards, so we make sure that it never comes to that: **a node is only heard at a new address
//! once its old copy can no longer form a quorum with any member.** There are two ways to get
//! there.
//!
//! # Through the log
//!
//! The leader appends a roster with the new address, and with the incarnation that it found there.
//! Unlike the rest of a roster, a new address only takes effect when it is committed (see
//! [`Listing`]), so the node that moves has no part in committing it. Neither does its old copy,
//! because nobody who has the entry asks that copy for anything (see [`is_withheld`]). From then
//! on, every leader has the entry (§5.4.3). A member that is behind may still meet the old copy,
//! but the two cannot win an election.
//!
//! # By a roll call
//!
//! If the other nodes do not form a quorum, as when all of them have moved, nothing can be
//! committed. Instead, *every* member has to become a witness against the old copies (see `forks`).
//! The nodes look for each other at the addresses in their lists, and go through three steps, each
//! of which shows in their handshakes:
//!
//! 1. Each node reports which process it has found for each member.
//! 2. Once all members have found the same processes, each node durably remembers them. If it did
//!    that sooner, an operator could no longer abandon a move that never got all nodes together.
//! 3. Once all members remember them, each node accepts the new addresses.
//!
//! A node that is behind, or has no log yet, does not know who "all members" are. So everybody goes
//! by the roster of the node with the most up-to-date log (§5.4.1), which we call the *roll*. Only
//! a node that has just been added skips the roll call, because no move can have begun since.
//!
//! After the roll call, the nodes elect a leader, which records the addresses in the log. Learners
//! take part too, because old copies could otherwise feed them a log of their own. The only voter
//! of a cluster can elect itself without any of this, so `lone_move` has further rules for it.
//!
//! The price is that a cluster cannot hold a roll call while a member is down. If that member is
//! lost for good, the operator restores the cluster from a data directory instead, which is safe
//! because it gets a new cluster ID.
//!
//! # When the old address still works
//!
//! A proxy or a DNS record may lead from the old address to the new machine, so reaching a node at its
//! usual address does not prove that it has stayed. That is why rosters and roll calls also record the
//! address that the node has in its own list. If that one changes, it is a move like any other, even though
//! the other nodes may keep dialing the old address afterwards.

use super::replication::is_request;
use crate::proto::handshake::PeerInfo;
use crate::proto::log::{Incarnation, NodeRaft, RaftMessage, RosterEntry};
use little_raft::{Index, ReplicaID};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Where the members are, according to our log.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// A member whose move is not known to be committed still has its previous entry here.
    pub(super) entries: BTreeMap<ReplicaID, RosterEntry>,
    /// Our commit index.
    pub(super) commit: Index,
    /// The number of moves up to `commit`.
    pub(super) moves: u64,
    /// This node is a quorum all by itself.
    pub(super) is_only_voter: bool,
}

impl Listing {
    /// Whether the log has moved or removed a replica after the entry at `address_index`.
    pub(super) fn has_replaced(&self, replica: ReplicaID, address_index: Index) -> bool {
        match self.entries.get(&replica) {
            Some(entry) => entry.since > address_index,
            // Unless we are past that index, we may simply not have heard of the replica yet.
            None => self.commit > address_index,
        }
    }

    /// The entry that `peer` has for itself, if it is newer than what we know. We need this because
    /// the current leader may itself have been moved or added while we were down, and we could
    /// never catch up if we ignored it.
    ///
    /// We can normally take its word for it, because it only got that entry from a leader that had
    /// accepted it. But somebody may have copied all the data directories to rehearse a move, and
    /// `peer` may belong to that second cluster. Three checks guard against that:
    ///
    /// - If it claims to have moved, the entry must come after our commit index. Had our own
    ///   cluster moved it any earlier, we would have the entry ourselves.
    /// - If our roster does not have it at all, it must know of at least as many moves as we do.
    /// - Its roster must list us with an incarnation from our own history. A rehearsal that has
    ///   moved our copy lists an incarnation of that copy instead.
    pub(super) fn newer_entry<'p>(
        &self, peer: &'p PeerInfo, own: &PeerInfo,
    ) -> Option<&'p RosterEntry> {
        let claimed = peer.entry()?;
        let is_newer = match self.entries.get(&peer.identity.replica) {
            Some(listed) => claimed.since > listed.since.max(self.commit),
            // Old machines may have added members of their own. A real leader has at least the
            // moves that we have committed (§5.4.3).
            None => peer.moves >= self.moves,
        };
        let our_entry = peer.members.get(&own.identity.replica);
        let lists_us = our_entry.is_some_and(|entry| !own.identity.lacks(entry.incarnation));
        (is_newer && lists_us).then_some(claimed)
    }
}

/// Whether this node is a quorum all by itself.
pub(super) fn is_only_voter(raft: &NodeRaft) -> bool {
    raft.log.membership().reached_by_quorum(|voter| voter == raft.id)
}

/// Whether a node's own list has given it a new address that its own roster knows nothing about.
pub(super) fn has_unrecorded_address(node: &PeerInfo) -> bool {
    node.entry().is_some_and(|entry| entry.own_address != node.address)
}

/// Whether a move may have separated the log of `peer`, which is not a member, from our own.
///
/// A move leaves two copies of the cluster, and both can go on to write different entries under the
/// same terms and indices. Raft would not notice that, and the nodes that could prove it may all have
/// been replaced. So once either side has moved, we only trust a log that has as many moves as ours,
/// and that agrees with ours about the members that both list. We compare their incarnations, because
/// a rehearsal may well have moved them to the same addresses.
pub(super) fn may_have_forked(peer: &PeerInfo, own: &PeerInfo) -> bool {
    let has_log = !peer.members.is_empty();
    let has_either_moved = peer.moves > 0 || own.moves > 0;
    let agreements: Vec<bool> = own
        .members
        .iter()
        .filter_map(|(id, ours)| Some(peer.members.get(id)?.incarnation == ours.incarnation))
        .collect();
    let rosters_agree = !agreements.is_empty() && !agreements.contains(&false);
    let has_our_moves = peer.moves == own.moves && rosters_agree;
    has_log && has_either_moved && !has_our_moves
}

/// Whether we must not send `message` to `peer`, because it asks for a vote or an acknowledgement,
/// and `latest`, the peer's entry in our latest roster, names another copy of it.
///
/// We still answer that peer. The move may never be committed, and the peer may be the leader that
/// is going to truncate it from our log.
pub(super) fn is_withheld(message: &RaftMessage, peer: &PeerInfo, latest: &RosterEntry) -> bool {
    is_request(message) && peer.identity.lacks(latest.incarnation)
}

/// The handshakes of the processes that we have found, from which we can tell how far a roll call
/// has got.
pub(super) struct RollCall<'a> {
    pub(super) own: &'a PeerInfo,
    /// The handshake of each replica that we have found, including our own.
    pub(super) found: BTreeMap<ReplicaID, &'a PeerInfo>,
}

impl<'a> RollCall<'a> {
    /// The members according to the most up-to-date log that we have found. Once we have found all
    /// of those members, we know that no later membership change was committed, because at least
    /// one of them would have it in its log.
    ///
    /// Nodes with the same log may still differ in whether they know that a removal is committed.
    /// We prefer one that does, because the node that was removed may be gone.
    pub(super) fn roll(&self) -> &'a BTreeMap<ReplicaID, RosterEntry> {
        let handshakes = self.found.values().copied();
        let newest = handshakes.max_by_key(|it| (it.members_as_of, Reverse(it.members.len())));
        &newest.unwrap_or(self.own).members
    }

    /// Step 2: whether we may remember `peer`, which we have found but not accepted.
    pub(super) fn may_remember(&self, peer: &PeerInfo) -> bool {
        self.is_joining(peer)
            || self.is_unanimous(peer, |member, replica| member.found.get(&replica).copied())
    }

    /// Step 3: whether we may accept messages from `peer`.
    pub(super) fn may_accept(&self, peer: &PeerInfo) -> bool {
        self.is_joining(peer)
            || self.is_unanimous(peer, |member, replica| member.identity.met(replica))
    }

    /// Whether we may skip the roll call because we are only just joining: we have no log yet, and
    /// we have not restarted since the cluster of `peer` added us.
    ///
    /// Changing our list of nodes takes a restart, so the address at which we found `peer` cannot
    /// come from a move that began after we were added. It is just another way to reach `peer`, and
    /// behind NAT it may be the only one. But if `peer` itself says that it has moved, that address may
    /// have followed it.
    fn is_joining(&self, peer: &PeerInfo) -> bool {
        let own = &self.own.identity;
        let added = peer.members.get(&own.replica).map(|entry| entry.incarnation);
        self.own.members.is_empty()
            && added == Some(own.incarnation())
            && !has_unrecorded_address(peer)
    }

    /// Whether we have found everybody on the roll, and they all agree with us about each other's
    /// incarnations. `reports(member, replica)` is the incarnation that `member` reports for
    /// `replica`. This node and `peer` count even if they are not on the roll.
    fn is_unanimous(
        &self, peer: &PeerInfo, reports: impl Fn(&PeerInfo, ReplicaID) -> Option<Incarnation>,
    ) -> bool {
        let mut replicas: BTreeSet<_> = self.roll().keys().collect();
        replicas.extend([&self.own.identity.replica, &peer.identity.replica]);
        let members: Option<Vec<_>> = replicas.into_iter().map(|it| self.found.get(it)).collect();
        let Some(members) = members else { return false };
        members.iter().all(|member| {
            members.iter().all(|other| {
                let replica = other.identity.replica;
                replica == member.identity.replica
                    || reports(member, replica) == Some(other.identity.incarnation())
            })
        })
    }

    /// Describes the first thing that holds up the roll call, for the operator.
    pub(super) fn obstacle(&self) -> Option<String> {
        for member in self.found.values() {
            for (replica, RosterEntry { node, .. }) in self.roll() {
                if *replica != member.identity.replica && !member.found.contains_key(replica) {
                    return Some(format!(
                        "node {} has not found node {node}",
                        member.identity.node
                    ));
                }
            }
        }
        None
    }
}
