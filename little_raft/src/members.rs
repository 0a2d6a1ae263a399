//! How the membership changes (§6), and how a leadership transfer begins (thesis §3.10).

use crate::RejectionReason as Reason;
use crate::{Entry, Membership, Progress, ReplicaID, Request, Role, raft::Raft};
use std::{collections::BTreeSet, sync::Arc};

impl<T: Clone, D: Clone> Raft<T, D> {
    /// Begins what a request asks for.
    ///
    /// # Errors
    /// Why the request is rejected. Then nothing has changed.
    pub fn request(&mut self, request: Request) -> Result<(), Reason> {
        let is_changing = self.status().is_changing;
        let current = &self.log.membership().voters;
        let Role::Leader { transferee, .. } = &mut self.role else { return Err(Reason::NotLeader) };
        match request {
            _ if transferee.is_some() => return Err(Reason::TransferInProgress),
            Request::TransferLeadership(to) if to != self.id && current.contains(&to) => {
                *transferee = Some(to);
                self.transfer_until = self.now.saturating_add(*self.election_timeout.end());
                // The transferee takes over when a response shows that it has the whole log.
                self.heartbeat_at = self.now;
            }
            Request::TransferLeadership(_) => return Err(Reason::InvalidTransferee),
            _ if is_changing => return Err(Reason::ChangeInProgress),
            Request::ChangeMembers { voters, learners } => {
                let next = Membership { voters, learners, outgoing: BTreeSet::new() };
                if !next.reached_by_quorum(|id| self.is_caught_up(id)) {
                    return Err(Reason::NoQuorum);
                }
                let joint = Membership { outgoing: current.clone(), ..next };
                self.append_membership(joint, Arc::default());
            }
        }
        Ok(())
    }

    /// Whether the entry that has set the latest membership is committed.
    pub(crate) fn membership_is_committed(&self) -> bool {
        self.log.membership_index(self.log.last().index) <= self.commit
    }

    /// At the leader: whether a member has an entry of this term, lacks at most `max_inflight`
    /// committed entries, and has responded within an election timeout.
    pub fn is_caught_up(&self, id: ReplicaID) -> bool {
        let Role::Leader { since, peers, .. } = &self.role else { return false };
        let Some(peer) = peers.get(&id) else { return id == self.id };
        let needed = self.commit.saturating_sub(self.max_inflight).max(*since);
        peer.matched >= needed && self.now - peer.acked_at <= *self.election_timeout.end()
    }

    /// Completes a change whose joint membership is committed, even if an earlier leader began it.
    /// A leader that was removed steps down here. This runs at each heartbeat.
    pub(crate) fn complete_membership_change(&mut self) {
        let current = self.log.membership();
        if self.membership_is_committed() && !current.outgoing.is_empty() {
            let next = Membership { outgoing: BTreeSet::new(), ..Membership::clone(current) };
            self.append_membership(next, Arc::default());
        } else if self.membership_is_committed() && !current.voters.contains(&self.id) {
            // This leader was removed. Its last heartbeats tell the others that this is committed.
            self.follow(None);
        }
        self.update_peers();
    }

    /// Appends an entry that sets the membership.
    pub(crate) fn append_membership(&mut self, next: Membership, transitions: Arc<Vec<T>>) {
        // First forgets the replicas that have left. Otherwise one that comes back now would keep
        // its old `matched`, although it may have lost its data.
        self.update_peers();
        self.log.append(Entry { term: self.term, transitions, membership: Some(Arc::new(next)) });
        self.update_peers();
    }

    /// Makes sure that there is a [`Progress`] for each other member, and for no other replica.
    fn update_peers(&mut self) {
        // The latest membership may never be committed, so the ones before it still count.
        let memberships = self.log.memberships_from(self.commit);
        let members: BTreeSet<_> = memberships.flat_map(|one| one.members()).collect();
        let Role::Leader { since, peers, .. } = &mut self.role else { return };
        peers.retain(|id, _| members.contains(id));
        // `next` is a first guess, which a rejection corrects.
        let new = Progress { next: *since, active_at: self.now, ..Progress::default() };
        for id in members.into_iter().filter(|id| *id != self.id) {
            peers.entry(id).or_insert(new.clone());
        }
    }
}
