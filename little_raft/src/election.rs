//! How a leader is elected (§5.2).
//!
//! A replica that has not heard from a leader for an election timeout campaigns in two rounds.
//! First it asks for *pre-votes*, which promise nothing. Only if a quorum would elect it does it
//! increment its term and ask for real votes. Without the first round, a replica that is cut off
//! would keep incrementing its term, and depose a healthy leader on its return (thesis §9.6).
//!
//! Each time a follower hears from its leader, it grants the leader a *lease* that lasts for the
//! minimum election timeout. While the lease runs, it won't help anybody replace that leader
//! (thesis §4.2.3). The lease only keeps a healthy leader in office; neither safety nor reads
//! depend on it.
//!
//! The transport may tell a follower that its leader is down. The follower then forgets the leader,
//! and *suspects* it for the rest of the lease. That makes three states:
//!
//! | state      | leader | lease   | campaigns                 |
//! | ---------- | ------ | ------- | ------------------------- |
//! | led        | known  | running | after an election timeout |
//! | suspecting | none   | running | *early*, almost at once   |
//! | lease over | either | over    | after an election timeout |
//!
//! Only a replica that suspects the leader grants an early pre-vote. So an early election needs a
//! whole quorum that suspects it, and one wrong hint does no harm.

use {crate::raft::Raft, crate::*, rand::RngExt, std::collections::*, std::time::Duration};

/// A follower that suspects its leader divides its election timeout by this. A timeout of 500 to
/// 1,000 ms becomes 16 to 31 ms, which is still enough to keep two candidates apart.
const SUSPICION_SPEEDUP: u32 = 32;

impl<T: Clone, D: Clone> Raft<T, D> {
    /// Whether this replica suspects that its leader is down.
    pub fn suspects(&self) -> bool {
        self.leader.is_none() && self.now < self.lease_until
    }

    /// Whether this is a vote request that could depose a healthy leader (thesis §4.2.3). We ignore
    /// such a request, and don't even adopt its term. A leader counts as led.
    ///
    /// | request                          | led     | suspecting | lease over |
    /// | -------------------------------- | ------- | ---------- | ---------- |
    /// | pre-vote or vote after a timeout | ignored | ignored    | heard      |
    /// | early pre-vote                   | ignored | heard      | ignored    |
    /// | early vote                       | heard   | heard      | heard      |
    pub(crate) fn is_disruptive(&self, message: &Message<T, D>) -> bool {
        let Body::RequestVote { pre_vote, early, .. } = message.body else { return false };
        let has_lease = self.leader == Some(self.id) || self.now < self.lease_until;
        // An early candidate needs us to share its suspicion, but only in the first round. By the
        // second, a quorum has agreed, or the leader itself has handed over.
        let is_unwelcome = if early { pre_vote && !self.suspects() } else { has_lease };
        // A request from an older term is harmless, and its sender needs to hear of ours.
        is_unwelcome && message.term >= self.term
    }

    /// Becomes a follower, and restarts the election timer, like etcd's `becomeFollower`. `leader`
    /// is the leader that we have just heard from, or `None` if we are going to wait for one.
    ///
    /// `None` leaves the lease alone, and the lease decides how long we wait. If it is still
    /// running, as after a hint that the leader is down, we now suspect the leader and campaign
    /// early. A leader that steps down and a voter in a new term have no lease, so they wait for a
    /// whole election timeout.
    pub(crate) fn follow(&mut self, leader: Option<ReplicaID>) {
        self.role = Role::Follower;
        self.leader = leader;
        let renewed = self.now.saturating_add(*self.election_timeout.start());
        self.lease_until = if leader.is_some() { renewed } else { self.lease_until };
        // The timeout is random so that two replicas rarely campaign at the same time. If we
        // suspect the leader, that is the only reason to wait, and a few milliseconds are enough.
        let timeout = self.random.random_range(self.election_timeout.clone());
        let timeout = if self.suspects() { timeout / SUSPICION_SPEEDUP } else { timeout };
        self.election_at = self.now.saturating_add(timeout);
    }

    /// Moves to a newer term, in which we have not voted yet and don't know the leader.
    pub(crate) fn enter_term(&mut self, term: Term) {
        self.term = term;
        self.voted_for = None;
        self.role = Role::Follower;
        self.leader = None;
        self.lease_until = Duration::ZERO;
    }

    /// Fires any timers that are due, and lets a leader send the entries proposed since the last
    /// call.
    ///
    /// When the election timer expires, we start with a pre-vote, and only increment our term if we
    /// win that (thesis §9.6).
    pub fn tick(&mut self) {
        let is_due = self.now >= self.deadline();
        if is_due && let Role::Recovering { .. } = self.role {
            self.ask_for_floor();
        } else if is_due && !matches!(self.role, Role::Leader { .. }) {
            // Forget the leader and restart the timer, so that we try again if this attempt fails.
            self.follow(None);
            // Ask for pre-votes. The request is early if we suspect that the leader is down.
            self.campaign(/* pre_vote */ true, self.suspects());
            // A pre-vote promises nothing, so our own counts without waiting for the disk.
            self.on_vote(self.id, /* is_pre_vote */ true);
        }
        // This does nothing unless we are the leader.
        self.lead();
    }

    /// Begins a pre-vote or a real election. Only a real election starts a new term (§5.2), and our
    /// own vote only counts once it is durable; see [`persisted`](Self::persisted). The election
    /// timer keeps running, so we try again if this attempt fails.
    pub(crate) fn campaign(&mut self, pre_vote: bool, early: bool) {
        if !pre_vote {
            let lowest = if self.initial.is_some() { self.first_term } else { 0 };
            self.enter_term(self.term.saturating_add(1).max(lowest));
            self.voted_for = Some(self.id);
        }
        self.role = Role::Candidate { pre_vote, votes: BTreeSet::new() };
        // Even a replica without a vote becomes a candidate, because that role tells the loop to
        // stop waiting for the outcome of our proposals, and a removed leader may still have some.
        // It never asks for votes, though. A voter that is being removed does until it knows that
        // its removal is committed, because the cluster may need it to lead (thesis §4.2.2).
        if self.log.memberships_from(self.commit).any(|one| one.all_voters().contains(&self.id)) {
            for id in &self.log.membership().all_voters() - &BTreeSet::from([self.id]) {
                self.send(id, Body::RequestVote { last: self.log.last(), pre_vote, early });
            }
        }
    }

    /// Grants our vote, at most once per term, if the candidate's log is at least as up-to-date
    /// (§5.4.1) as our own. It must also reach `floor`, so that it has any entries that we
    /// acknowledged and then lost with our disk. A pre-vote asks about the next term, in which we
    /// have not voted.
    pub(crate) fn on_request_vote(&mut self, from: ReplicaID, last: LogId, pre_vote: bool) {
        let may_vote = pre_vote || self.voted_for.is_none_or(|id| id == from);
        if may_vote && last >= self.log.last().max(self.floor) {
            if !pre_vote {
                // If we were about to campaign ourselves, we give this candidate time instead.
                self.follow(None);
                self.voted_for = Some(from);
            }
            self.send(from, Body::Vote { pre_vote });
        }
    }

    /// Counts a vote or a pre-vote, provided that it is the kind we are currently collecting. A
    /// quorum of pre-votes starts the election, and a quorum of votes makes us the leader.
    pub(crate) fn on_vote(&mut self, from: ReplicaID, is_pre_vote: bool) {
        let Role::Candidate { pre_vote, ref mut votes } = self.role else { return };
        votes.extend((pre_vote == is_pre_vote).then_some(from));
        let is_won = self.log.membership().reached_by_quorum(|id| votes.contains(&id));
        if is_won && pre_vote && !self.is_recovering() {
            self.campaign(/* pre_vote */ false, self.suspects());
        } else if is_won && !self.is_recovering() {
            ::log::info!("{} is the leader for term {}", self.name, self.term);
            // The first leader installs its initial state as a snapshot, which it then sends to the
            // others, so that all replicas start from the same state.
            if let Some(snapshot) = self.initial.take() {
                self.install(snapshot, self.log.membership().clone());
            }
            self.leader = Some(self.id);
            let since = self.log.last().index + 1;
            self.role = Role::Leader { since, peers: BTreeMap::new(), transferee: None };
            // A leader can only commit what earlier leaders left behind by committing an entry of
            // its own term (§5.4.2). That entry repeats the membership, because the initial
            // membership is not in the log, and replicas that join later would have no way to learn
            // it. Appending it also fills `peers`.
            self.append_membership(Membership::clone(self.log.membership()), self.noop.clone());
        }
    }

    /// Handles a hint from the cluster.
    pub fn hint(&mut self, hint: Hint) {
        match (hint, &mut self.role) {
            // The peer's responses are held up by a long message, so don't count it as silent.
            (Hint::Streaming(id), Role::Leader { peers, .. }) => {
                peers.entry(id).and_modify(|peer| peer.active_at = self.now);
            }
            // A snapshot on its way to the peer may be lost, so stop waiting for it to arrive.
            (Hint::Down(id) | Hint::Reconnected(id), Role::Leader { peers, transferee, .. }) => {
                // Abort a leadership transfer whose target is down.
                transferee.take_if(|to_id| hint == Hint::Down(*to_id));
                peers.entry(id).and_modify(|peer| peer.snapshot_sent_at = None);
            }
            // A long message from our leader is as good as a heartbeat.
            (Hint::Streaming(id), _) if self.leader == Some(id) => self.follow(Some(id)),
            // We forget our leader, and so begin to suspect it.
            (Hint::Down(id), Role::Follower) if self.leader == Some(id) => self.follow(None),
            (Hint::ElectionTimeout(min, max), _) if min <= max => {
                self.election_timeout = min..=max;
                self.election_at = self.now.saturating_add(self.random.random_range(min..=max));
            }
            _ => {}
        }
    }
}
