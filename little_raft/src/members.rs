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
//! cannot tell whether it is new, or has lost its data. So at first it does not vote, campaign or
//! accept entries. It asks the others for a *floor*: an entry at or after every entry that it may
//! have acknowledged. A nonce lets it ignore responses to an earlier start. There are three ways to
//! get a floor:
//!
//! * **The others are empty too.** Then the cluster is new, and the floor is the empty log.
//! * **The leader has committed an entry without us,** which it appended after we asked. That entry
//!   is the floor. Every quorum includes a replica that has it, so a vote that we have forgotten
//!   cannot elect a candidate that lacks it. And we can only have acknowledged earlier entries.
//! * **We are one of two voters.** The other one is in every quorum, so its log is the floor.
//!
//! Then the replica becomes a follower. Until its log reaches the floor, it cannot be elected, and
//! only votes for candidates whose logs have reached the floor. Until then it also persists its
//! term as 0, so that a restart begins the recovery again.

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
                // A peer that lost its data only counts once its log has reached its floor, the
                // entry that covers all that it lost. Until then, a restart would make the peer
                // begin its recovery again.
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

    /// Whether this replica may still lack entries that it acknowledged before it lost its data.
    pub fn is_recovering(&self) -> bool {
        matches!(self.role, Recovering { .. }) || self.log.last() < self.floor
    }

    /// Starts to recover any lost data from the other replicas, unless we have loaded a term from
    /// the storage. If the others are empty too, we found a new cluster instead. With a storage,
    /// all initial voters must be empty for that, so that one surviving disk prevents a second
    /// cluster. Without a storage, an empty majority is enough.
    pub fn recover_if_empty(&mut self, has_storage: bool) {
        let 0 = self.term else { return };
        let mut others = self.log.membership().all_voters();
        let may_found = others.remove(&self.id) && self.log.last().term == 0;
        let spare = may_found.then_some(if has_storage { 0 } else { others.len() / 2 });
        // A sole voter has nobody to ask. But it may have added members before it lost its data, so
        // it gives them time to contact it before it founds a new cluster.
        let patience = self.election_timeout.end().saturating_mul(2);
        self.heartbeat_at = if others.is_empty() { patience } else { self.now };
        self.role = Recovering { nonce: self.random.random(), awaited: others, spare };
    }

    /// Founds the cluster if enough replicas are empty. Otherwise, asks the rest again for our
    /// floor: the entry that our log must reach to cover all that we may have lost.
    pub(crate) fn ask_for_floor(&mut self) {
        let Recovering { nonce, awaited, spare } = self.role.clone() else { return };
        self.heartbeat_at = self.now.saturating_add(self.heartbeat_timeout);
        // We only settle for an empty majority after one heartbeat timeout in which no message has
        // had a term above 0. Such a term would mean that the cluster already exists.
        let is_quiet = self.term == 0 && self.now >= self.heartbeat_timeout;
        match spare.is_some_and(|spare| awaited.len() <= if is_quiet { spare } else { 0 }) {
            true => self.resume(LogId::default()),
            false => awaited.into_iter().for_each(|id| self.send(id, Body::Recover { nonce })),
        }
    }

    /// Handles a message while we wait to learn our floor: the entry that our log must reach to
    /// cover all that we may have lost.
    pub(crate) fn await_floor(&mut self, from: ReplicaID, body: Body<T, D>) {
        let Recovering { nonce: ours, awaited, .. } = &mut self.role else { return };
        // Run `ask_for_floor` at the next tick. This message may be the last response that we need
        // to found the cluster, or it may come from a leader whom we can now ask.
        self.heartbeat_at = self.now;
        match body {
            Body::Recovered { nonce, .. } if nonce != *ours => {}
            Body::Recovered { floor, .. } if floor.term == 0 => _ = awaited.remove(&from),
            Body::Recovered { floor, .. } => self.resume(floor),
            // A leader that runs release 0.4 does not understand `Recover`. We recognize such a
            // leader by an odd `sent_at`, because later releases only send even ones. We take
            // `prev` as our floor, because `prev` covers everything that we have acknowledged to
            // that leader.
            Body::Append { prev, sent_at, .. } if sent_at.as_nanos() % 2 == 1 => self.resume(prev),
            // The sender may be a member that was added later. We ask it too, so that we don't
            // found a new cluster if it has a log.
            _ => _ = awaited.insert(from),
        }
    }

    /// Becomes a follower, now that we know that our log must reach `floor` to cover what we lost.
    /// We may have voted in this term before we lost our data, so we record a vote for ourselves,
    /// which keeps us from voting again.
    fn resume(&mut self, floor: LogId) {
        self.floor = floor;
        self.voted_for = (self.term > 0).then_some(self.id);
        self.role = Follower;
    }

    /// Sends a recovering replica its floor: an entry at or after every entry that it may have
    /// acknowledged. If we know no such entry yet, we don't respond, and the replica asks again.
    pub(crate) fn on_recover(&mut self, from: ReplicaID, nonce: u64) {
        let last = self.log.last();
        // If we and the sender are the only voters, we are in every quorum, so our log has every
        // committed entry, and our last entry can be the sender's floor. The exception is a joint
        // membership in which the sender alone forms one side.
        let Membership { voters, outgoing, .. } = &**self.log.membership();
        let is_pair = voters | outgoing == [self.id, from].into() && !self.is_recovering();
        if last.term == 0 || (is_pair && ![voters, outgoing].contains(&&[from].into())) {
            return self.send(from, Body::Recovered { nonce, floor: last });
        }
        let Leader { peers, .. } = &mut self.role else { return };
        let Some(peer) = peers.get_mut(&from) else { return };
        // A new nonce means a new recovery. Its floor is our next entry, so we append an empty
        // entry right away. The sender keeps asking, and we respond once that entry is committed.
        match *peer.floors.entry(nonce).or_insert(LogId { index: last.index + 1, ..last }) {
            it if it > last => _ = self.propose(Arc::default()),
            it if it.index <= self.commit => self.send(from, Body::Recovered { nonce, floor: it }),
            _ => {}
        }
    }
}
