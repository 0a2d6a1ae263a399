//! How the membership changes (§6), and how a leadership transfer begins (thesis §3.10).
//!
//! Replicas cannot all switch to a new set of voters at the same instant. If they switched
//! directly, a majority of the old voters and a majority of the new ones could each elect a leader.
//! So a change takes two entries. The first sets a *joint* membership, in which every decision
//! needs both majorities. Once that is committed, the leader appends the second, which drops the
//! old voters. A replica uses a membership as soon as it is in its log, without waiting for it to
//! be committed.

use {crate::raft::*, crate::*, RejectionReason::*, Role::*, std::collections::*, std::sync::Arc};

impl<T: Clone, D: Clone> Raft<T, D> {
    /// Starts a membership change or a leadership transfer.
    ///
    /// # Errors
    /// Returns the reason if the request is rejected, in which case nothing has changed.
    pub fn request(&mut self, request: Request) -> Result<(), RejectionReason> {
        let is_changing = self.status().is_changing;
        let current = self.log.membership().voters.clone();
        let Leader { since, peers, transferee } = &mut self.role else { return Err(NotLeader) };
        match request {
            _ if transferee.is_some() => return Err(TransferInProgress),
            Request::TransferLeadership(to) if to != self.id && current.contains(&to) => {
                *transferee = Some(to);
                self.transfer_until = self.now.saturating_add(*self.election_timeout.end());
                // We hand over when a response shows that the transferee is caught up, so ask for
                // one.
                self.heartbeat_at = self.now;
            }
            Request::TransferLeadership(_) => return Err(InvalidTransferee),
            _ if is_changing => return Err(ChangeInProgress),
            Request::ChangeMembers { voters, learners } => {
                let next = Membership { voters, learners, outgoing: BTreeSet::new() };
                // A quorum of the new voters must be caught up and responding. A healthy follower
                // of a busy leader can trail by as many entries as we send without waiting, so we
                // allow for that. While the log is shorter than that, even a peer with an empty log
                // would qualify, which is why we also require this term's first entry.
                let needed = self.commit.saturating_sub(self.max_inflight).max(*since);
                let recent = self.now.saturating_sub(*self.election_timeout.end());
                // Below its floor, a restart would send the peer back into its recovery.
                let floor = |it: &Progress| it.floors.values().fold(needed, |a, b| b.index.max(a));
                let is_ready = |it: &Progress| it.matched >= floor(it) && it.acked_at >= recent;
                let counts = |id| peers.get(&id).map_or(id == self.id, is_ready);
                let next = next.reached_by_quorum(counts).then_some(next).ok_or(NoQuorum)?;
                self.append_membership(Membership { outgoing: current, ..next }, Arc::default());
            }
        }
        Ok(())
    }

    /// Appends the second entry of a change once its joint membership is committed, even if an
    /// earlier leader started the change. This is also where a removed leader steps down. Runs on
    /// every heartbeat.
    pub(crate) fn complete_membership_change(&mut self) {
        let current = self.log.membership();
        let is_committed = self.log.membership_index(self.log.last().index) <= self.commit;
        if is_committed && !current.outgoing.is_empty() {
            let next = Membership { outgoing: BTreeSet::new(), ..Membership::clone(current) };
            self.append_membership(next, Arc::default());
        } else if is_committed && !current.voters.contains(&self.id) {
            // We were removed. The heartbeats that we just queued tell the others it is committed.
            self.follow(None);
        }
        self.update_peers();
    }

    /// Appends an entry that sets the membership.
    pub(crate) fn append_membership(&mut self, next: Membership, transitions: Arc<Vec<T>>) {
        self.log.append(Entry { term: self.term, transitions, membership: Some(Arc::new(next)) });
        self.update_peers();
    }

    /// Makes sure that we track a [`Progress`] for every other member, and for nobody else.
    fn update_peers(&mut self) {
        // The latest membership may never be committed, so the ones before it still count.
        let memberships = self.log.memberships_from(self.commit);
        let members: BTreeSet<_> = memberships.flat_map(|one| one.members()).collect();
        let Leader { since, peers, .. } = &mut self.role else { return };
        // `next` is only a guess. If it is wrong, the peer's rejection will correct it.
        let new = Progress { next: *since, active_at: self.now, ..Progress::default() };
        let others = members.into_iter().filter(|id| *id != self.id);
        *peers = others.map(|id| (id, peers.remove(&id).unwrap_or(new.clone()))).collect();
    }
}
