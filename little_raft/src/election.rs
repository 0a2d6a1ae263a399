//! How a leader is elected (§5.2).

use crate::{message::*, raft::*};
use rand::RngExt;

impl<T: Clone, D: Clone> Raft<T, D> {
    /// Starts the election timer anew. Its length is random, so that two replicas seldom start an election
    /// at the same time.
    pub(crate) fn reset_election_timer(&mut self) {
        self.timer_started_at = self.now;
        self.timer_length = self.random.random_range(self.election_timeout.clone());
    }

    /// Enters a newer term, in which this replica has not voted yet.
    pub(crate) fn enter_term(&mut self, term: Term) {
        self.term = term;
        self.voted_for = None;
    }

    /// Follows this leader, or waits for one.
    pub(crate) fn become_follower(&mut self, leader: Option<ReplicaID>) {
        self.role = Role::Follower;
        self.leader = leader;
    }

    /// Starts an election if no leader was heard for an election timeout. It begins with a pre-vote:
    /// only a replica that would win it raises its term (thesis §9.6).
    pub(crate) fn start_election_if_due(&mut self) {
        let is_due = self.now - self.timer_started_at >= self.timer_length;
        if is_due && !matches!(self.role, Role::Leader { .. }) {
            self.reset_election_timer();
            // This is a pre-vote, and no leader has agreed to it.
            self.ask_for_votes(true, false);
        }
    }

    /// Starts a new term, and asks for the votes that count (§5.2). The timer goes on, and begins the next
    /// attempt if this one fails.
    pub(crate) fn become_candidate(&mut self, leader_agrees: bool) {
        self.enter_term(self.term.saturating_add(1));
        self.voted_for = Some(self.id);
        self.ask_for_votes(false, leader_agrees);
    }

    /// Asks all other voters, unless this replica is only a learner. The candidate's own vote is counted
    /// in `outputs`, when it is saved.
    fn ask_for_votes(&mut self, pre_vote: bool, leader_agrees: bool) {
        self.role = Role::Candidate { pre_vote, votes: Default::default() };
        self.leader = None;
        // A removed voter still asks until its removal is committed, because it may have to lead (thesis §4.2.2).
        if !self.log.memberships_from(self.commit).any(|one| one.all_voters().contains(&self.id)) {
            return;
        }
        let mut others = self.log.membership().all_voters();
        others.remove(&self.id);
        for id in others {
            self.send(id, Body::RequestVote { last: self.log.last(), pre_vote, leader_agrees });
        }
    }

    /// Votes for a candidate whose log is at least as up-to-date (§5.4.1), but for only one in each
    /// term. A pre-vote asks about the next term, in which this replica has not voted yet. It promises nothing.
    pub(crate) fn on_request_vote(&mut self, from: ReplicaID, last: LogId, pre_vote: bool) {
        let voted_for_other = self.voted_for.is_some_and(|id| id != from);
        if last < self.log.last() || (voted_for_other && !pre_vote) {
            return;
        }
        if !pre_vote {
            // If it was about to start an election itself, it gives that up.
            self.become_follower(None);
            self.reset_election_timer();
            self.voted_for = Some(from);
        }
        self.send(from, Body::Vote);
    }

    /// Counts a vote. If a pre-vote is won, the election begins, in a new term. There, older votes do not count.
    pub(crate) fn on_vote(&mut self, from: ReplicaID) {
        let Role::Candidate { pre_vote, votes } = &mut self.role else { return };
        votes.insert(from);
        let is_won = self.log.membership().reached_by_majority(|id| votes.contains(&id));
        if is_won && *pre_vote {
            // No leader has asked for this election.
            self.become_candidate(false);
        } else if is_won {
            self.become_leader();
        }
    }
}
