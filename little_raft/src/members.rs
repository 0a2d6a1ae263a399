//! How the members of the cluster change (§6).

use crate::{message::*, raft::*};
use std::{collections::BTreeSet, sync::Arc};

impl<T: Clone, D: Clone> Raft<T, D> {
    /// Fulfils a request, or refuses it with a warning.
    pub fn request(&mut self, request: Request) {
        let current = self.log.membership();
        // No change is in progress. A new leader's first entry repeats the configuration, so the leader also
        // waits until that entry is committed. Until then, the outcome of earlier changes is unknown (§5.4.2).
        let is_committed = self.log.memberships_from(self.commit).count() == 1;
        let is_settled = is_committed && current.outgoing.is_empty();
        let Role::Leader { peers, next_leader } = &mut self.role else {
            return log::warn!("refused {request:?}: this replica does not lead");
        };
        match request.clone() {
            Request::TransferLeadership(to) if to != self.id && current.voters.contains(&to) => {
                *next_leader = Some(to);
                // A leader needs no election timer, so this one now says when to give up.
                self.reset_election_timer();
                // The next leader takes over when it answers that it has the whole log. So send heartbeats now.
                self.heartbeat_at = self.now;
            }
            Request::ChangeMembers { voters, learners } if is_settled && next_leader.is_none() => {
                let mut next = Membership { voters, learners, ..Membership::default() };
                // Without a majority the cluster could commit nothing any more, not even a way back.
                let recently = self.now.saturating_sub(*self.election_timeout.end());
                // A peer is ready if it has an entry of this leader, lacks at most `limit` entries, and still answers.
                let needed = self.term_start.max(self.commit.saturating_sub(self.limit));
                let is_ready = |peer: &Peer| peer.matched >= needed && peer.followed_at >= recently;
                // This leader is ready, and a replica that it does not know is not.
                let can_vote = |id| peers.get(&id).map_or(id == self.id, is_ready);
                if next.reached_by_majority(can_vote) {
                    next.outgoing = current.voters.clone();
                    return self.append_members(next);
                }
                log::warn!("refused {request:?}: too few of the new voters have caught up");
            }
            _ => log::warn!("refused {request:?}: a change is in progress, or no such voter"),
        }
    }

    /// Completes a change that is committed, even if an earlier leader began it.
    pub(crate) fn complete_membership_change(&mut self) {
        // No configuration follows the one that is committed.
        let is_committed = self.log.memberships_from(self.commit).count() == 1;
        let current = self.log.membership();
        if is_committed && !current.outgoing.is_empty() {
            let next = Membership { outgoing: BTreeSet::new(), ..Membership::clone(current) };
            self.append_members(next);
        } else if is_committed && !current.voters.contains(&self.id) {
            // This leader has been removed. The heartbeats of this turn tell the others that this is committed.
            self.become_follower(None);
        }
        self.update_peers();
    }

    fn append_members(&mut self, next: Membership) {
        // First forgets the replicas that have left. Otherwise one that comes back now would keep its old
        // `matched`, although it may have lost its data.
        self.update_peers();
        let membership = Some(Arc::new(next));
        self.log.append(Entry { term: self.term, transitions: Arc::default(), membership });
        self.update_peers();
    }

    /// Makes sure that there is a [`Peer`] for each other member, and for no other replica.
    pub(crate) fn update_peers(&mut self) {
        // The latest configuration may never be committed, so the ones before it still count.
        let memberships = self.log.memberships_from(self.commit);
        let mut members: BTreeSet<_> = memberships.flat_map(|one| one.members()).collect();
        members.remove(&self.id);
        let Role::Leader { peers, .. } = &mut self.role else { return };
        peers.retain(|id, _| members.contains(id));
        for id in members {
            // `followed_at` begins with now, so that a new peer has time to answer. `confirmed_at` takes that for
            // an answer, which could confirm a read from before now. But such a read waits for real answers as well:
            // * A new leader answers no read before a majority has saved its first entry.
            // * During a change, a read needs a majority of the former voters too.
            // * After a change, a majority of the new voters has really answered.
            let new = Peer { next: self.term_start, followed_at: self.now, ..Peer::default() };
            peers.entry(id).or_insert(new);
        }
    }
}
