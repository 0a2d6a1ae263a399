//! Makes a leader resign if it is all that keeps a healthy quorum from serving.
//!
//! The core only steps down when a quorum stops responding (thesis §6.2). But a node can respond and
//! still be of no use, for example because its log is full. If the leader is also cut off from a healthy
//! voter, it may be unable to commit anything, while its heartbeats keep the others from replacing it.
//! It may not even reach a node to which it could hand over.
//!
//! So it stops sending heartbeats, and does not campaign for a while. It still votes, and follows
//! whoever wins. That costs an election, so we only do it if a follower reaches the missing voters.

use super::peers::Peers;
use crate::config::Timeouts;
use crate::proto::log::NodeRaft;
use crate::time::Interval;
use little_raft::Index;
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
        &mut self, now: Duration, raft: &NodeRaft, peers: &Peers, cannot_serve: bool,
        timeouts: &Timeouts,
    ) {
        let has_committed = replace(&mut self.commit, raft.commit) < raft.commit;
        let is_stalled = cannot_serve || (!has_committed && raft.commit < raft.log.last().index);
        let is_in_the_way = raft.leader == Some(raft.id)
            && is_stalled
            && only_others_have_sound_quorum(raft, peers, cannot_serve);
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

/// Whether the sound voters that we reach are not a quorum, but would be together with the voters that
/// only they reach.
fn only_others_have_sound_quorum(raft: &NodeRaft, peers: &Peers, cannot_serve: bool) -> bool {
    let membership = raft.log.membership();
    let reached = |id| peers.connection_to(id).and(peers.info(id));
    let sound_peer = |id| reached(id).filter(|peer| peer.is_sound());
    let is_sound = |id| if id == raft.id { !cannot_serve } else { sound_peer(id).is_some() };
    let is_hidden = |id| {
        let mut witnesses = membership.voters.iter().filter_map(|voter| sound_peer(*voter));
        id != raft.id && reached(id).is_none() && witnesses.any(|peer| peer.found.contains_key(&id))
    };
    !membership.reached_by_quorum(is_sound)
        && membership.reached_by_quorum(|id| is_sound(id) || is_hidden(id))
}
