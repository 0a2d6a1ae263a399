//! Makes a leader resign if it is all that keeps a healthy quorum from serving.
//!
//! The core only steps down when a quorum stops responding (thesis §6.2). But a node can respond and
//! still be of no use, for example because its log is full. If the leader is also cut off from a healthy
//! voter, it may be unable to commit anything, while its heartbeats keep the others from replacing it.
//! It may not even reach a node to which it could hand over.
//!
//! So it stops sending heartbeats, and does not campaign for a while. It still votes, and follows
//! whoever wins. That costs an election, so we only do it if a follower reaches the missing voters.

use super::admin::stored_index;
use super::divergence::Divergence;
use super::peers::Peers;
use crate::config::Timeouts;
use crate::proto::handshake::PeerInfo;
use crate::proto::log::NodeRaft;
use crate::time::Interval;
use little_raft::{Index, ReplicaID};
use std::mem::replace;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Resignation {
    /// The commit index at the previous tick.
    commit: Index,
    /// The last tick at which we had no reason to resign.
    useful_at: Duration,
    abstains_until: Duration,
    /// The missing voters may be faulty too, and then resigning again would not help.
    attempts: Interval,
}

impl Resignation {
    /// Whether this node must send no heartbeats or entries, and ask for no votes.
    pub(super) fn abstains(&self, now: Duration) -> bool {
        now < self.abstains_until
    }

    /// `cannot_serve` says whether this node, if it leads, is faulty itself.
    pub(super) fn tick(
        &mut self, now: Duration, raft: &NodeRaft, peers: &Peers, divergence: &Divergence,
        cannot_serve: bool, timeouts: &Timeouts,
    ) {
        let has_committed = replace(&mut self.commit, raft.commit) < raft.commit;
        let is_stalled = cannot_serve || (!has_committed && raft.commit < raft.log.last().index);
        // Writes also stop if a quorum stores them but does not apply them.
        let others_could_confirm = divergence.is_full()
            && needs_hidden_voters(raft, peers, |id| divergence.has_report_from(id));
        let is_in_the_way = raft.leader == Some(raft.id)
            && (others_could_confirm
                || (is_stalled && others_could_serve(raft, peers, cannot_serve)));
        // A cluster with slow disks may go for almost `stalled_disk` between two commits.
        if !is_in_the_way {
            self.useful_at = now;
        } else if now - self.useful_at > timeouts.stalled_disk
            && self.attempts.fire_if_due(now, timeouts.hand_over_again)
        {
            warn!(
                "this node is resigning as leader: it cannot serve writes, and other nodes reach voters \
                 that it does not"
            );
            // Followers with slow disks wait longer before they campaign.
            self.abstains_until = now + timeouts.stalled_disk;
        }
    }
}

/// Whether another node would have enough healthy voters, although we do not.
fn others_could_serve(raft: &NodeRaft, peers: &Peers, cannot_serve: bool) -> bool {
    let is_sound = |id| match id == raft.id {
        true => !cannot_serve,
        false => reached(peers, id).is_some_and(PeerInfo::is_sound),
    };
    // A node does not always know that it is faulty. So we also go by what it does: if we are waiting
    // for a quorum to store an entry, only the nodes that have stored it are of any use.
    let stored_by_quorum = raft.log.membership().reached_by_quorum(|id| stored_index(raft, id));
    let keeps_up = |id| is_sound(id) && stored_index(raft, id) > stored_by_quorum;
    needs_hidden_voters(raft, peers, is_sound) || needs_hidden_voters(raft, peers, keeps_up)
}

/// Whether the useful voters are not a quorum, but would be together with the voters that they reach
/// and we do not.
fn needs_hidden_voters(
    raft: &NodeRaft, peers: &Peers, is_useful: impl Fn(ReplicaID) -> bool,
) -> bool {
    let membership = raft.log.membership();
    let is_hidden = |id| {
        let useful = membership.voters.iter().filter(|voter| is_useful(**voter));
        let mut witnesses = useful.filter_map(|voter| reached(peers, *voter));
        id != raft.id
            && reached(peers, id).is_none()
            && witnesses.any(|peer| peer.found.contains(&id))
    };
    !membership.reached_by_quorum(&is_useful)
        && membership.reached_by_quorum(|id| is_useful(id) || is_hidden(id))
}

/// What a peer has told us about itself, if we are connected to it.
fn reached(peers: &Peers, id: ReplicaID) -> Option<&PeerInfo> {
    peers.connection_to(id).and(peers.info(id))
}
