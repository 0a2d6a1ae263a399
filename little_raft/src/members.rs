//! Which replicas count in a quorum, and how a leadership transfer begins (thesis §3.10).
//!
//! # Changing the membership (§6)
//!
//! Replicas cannot all switch to a new set of voters at the same instant. If they switched
//! directly, a majority of the old voters and a majority of the new ones could each elect a leader.
//! So a change takes two entries. The first sets a *joint* membership, in which every decision
//! needs both majorities. Once that is committed, the leader appends the second, which drops the
//! old voters. A replica uses a membership as soon as it is in its log, without waiting for it to
//! be committed.
//!
//! # Recovering (§4.3 of "Viewstamped Replication Revisited")
//!
//! Raft relies on each replica to remember its votes and its entries. A replica that starts empty
//! cannot tell whether it is new, or has forgotten them. So it does not vote, campaign or accept
//! entries at first. It asks the others, with a nonce that tells their answers from old ones, until
//! it has a *floor*: an entry that covers all that it may have acknowledged. There are three ways to
//! get one:
//!
//! * **The others are empty too.** Then the cluster is new, and the floor is the empty log.
//! * **The leader has committed an entry without us,** which it appended after we asked. Any quorum
//!   includes a replica with that entry. So a vote that we have forgotten elects nobody who lacks it,
//!   and an acknowledgement that we have forgotten is only for entries before it.
//! * **We are one of two voters.** The other one is in every quorum, so its log is the floor.
//!
//! Then the replica follows as usual, but until its log has reached the floor, it only votes for a
//! candidate whose log has, and cannot be elected. For that long it also persists the term 0, so a
//! restart begins the recovery again.

use {crate::*, RejectionReason::*, Role::*, raft::*, rand::*, std::collections::*, std::sync::*};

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

    /// Whether this replica may lack entries that it has acknowledged in an earlier life.
    pub fn is_recovering(&self) -> bool {
        matches!(self.role, Recovering { .. }) || self.log.last() < self.floor
    }

    /// Begins to ask for a floor, unless we have loaded a term. With a storage, all initial voters
    /// must be empty to found a cluster, so one disk that survives prevents a second founding.
    /// Without one, a majority must be.
    pub fn recover_if_empty(&mut self, has_storage: bool) {
        let 0 = self.term else { return };
        let mut others = self.log.membership().all_voters();
        let may_found = others.remove(&self.id) && self.log.last().term == 0;
        let spare = may_found.then_some(if has_storage { 0 } else { others.len() / 2 });
        // A sole voter has nobody to ask, so it gives any members that it has added time to call.
        let patience = self.election_timeout.end().saturating_mul(2);
        self.heartbeat_at = if others.is_empty() { patience } else { self.now };
        self.role = Recovering { nonce: self.random.random(), awaited: others, spare };
    }

    /// Founds the cluster if enough replicas are empty, and otherwise asks the rest again.
    pub(crate) fn ask_for_floor(&mut self) {
        let Recovering { nonce, awaited, spare } = self.role.clone() else { return };
        self.heartbeat_at = self.now.saturating_add(self.heartbeat_timeout);
        // A majority is only enough if the rest has had time to tell us of an election, and has not.
        let is_quiet = self.term == 0 && self.now >= self.heartbeat_timeout;
        match spare.is_some_and(|spare| awaited.len() <= if is_quiet { spare } else { 0 }) {
            true => self.resume(LogId::default()),
            false => awaited.into_iter().for_each(|id| self.send(id, Body::Recover { nonce })),
        }
    }

    /// Handles a message while we have no floor.
    pub(crate) fn await_floor(&mut self, from: ReplicaID, body: Body<T, D>) {
        let Recovering { nonce: ours, awaited, .. } = &mut self.role else { return };
        // The message may be the last answer, or show that a leader is ready to give one.
        self.heartbeat_at = self.now;
        match body {
            Body::Recovered { nonce, .. } if nonce != *ours => {}
            Body::Recovered { floor, .. } if floor.term == 0 => _ = awaited.remove(&from),
            Body::Recovered { floor, .. } => self.resume(floor),
            // Only a leader of 0.4 sends odd timestamps. It cannot answer us, but `prev` covers all
            // that we have acknowledged to it.
            Body::Append { prev, sent_at, .. } if sent_at.as_nanos() % 2 == 1 => self.resume(prev),
            // The sender may have joined later. We ask it too, and found nothing if it has a log.
            _ => _ = awaited.insert(from),
        }
    }

    /// Becomes a follower. We may have voted in this term before, so that vote is spent.
    fn resume(&mut self, floor: LogId) {
        self.floor = floor;
        self.voted_for = (self.term > 0).then_some(self.id);
        self.role = Follower;
    }

    /// Gives a replica its floor, if we can. It keeps asking until somebody does.
    pub(crate) fn on_recover(&mut self, from: ReplicaID, nonce: u64) {
        let last = self.log.last();
        // We are in every quorum if the two of us are the only voters, and the other is never alone.
        let Membership { voters, outgoing, .. } = &**self.log.membership();
        let is_pair = voters | outgoing == [self.id, from].into() && !self.is_recovering();
        if last.term == 0 || (is_pair && ![voters, outgoing].contains(&&[from].into())) {
            return self.send(from, Body::Recovered { nonce, floor: last });
        }
        let Leader { peers, .. } = &mut self.role else { return };
        let Some(peer) = peers.get_mut(&from) else { return };
        // For a new nonce, the floor is our next entry, and we append an empty one right away.
        match *peer.floors.entry(nonce).or_insert(LogId { index: last.index + 1, ..last }) {
            it if it > last => _ = self.propose(Arc::default()),
            it if it.index <= self.commit => self.send(from, Body::Recovered { nonce, floor: it }),
            _ => {}
        }
    }
}
