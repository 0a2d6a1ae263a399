//! Counterexamples that are too long for a search to find, so we spell out their steps.

use spec::raft::{Body, Invariant, Message, Raft, Replica, Rule, State, Step};

/// A behaviour of the specification. Each method returns `None` if a step is not allowed.
struct Story {
    raft: Raft,
    state: State,
}

impl Story {
    /// Takes a step, and makes its result durable.
    fn step(&mut self, id: Replica, step: Step) -> Option<()> {
        for step in [step, Step::BeginWrite, Step::EndWrite] {
            if !self.raft.allows(&self.state, id, &step, &self.state.net) {
                return None;
            }
            self.raft.take(&mut self.state, id, &step);
        }
        Some(())
    }

    fn enter_term(&mut self, id: Replica, term: usize) -> Option<()> {
        if self.state.node(id).term == term {
            return Some(());
        }
        self.step(id, Step::EnterTerm { term })
    }

    fn campaign(&mut self, id: Replica, voters: &[Replica]) -> Option<()> {
        self.step(id, Step::Campaign)?;
        let node = self.state.node(id);
        let body = Body::RequestVote { last: node.log.last() };
        let request = Message { from: id, term: node.term, body };
        for &voter in voters {
            self.enter_term(voter, request.term)?;
            self.step(voter, Step::Grant { request: request.clone() })?;
        }
        Some(())
    }

    fn elect(&mut self, id: Replica, voters: &[Replica]) -> Option<()> {
        self.campaign(id, voters)?;
        self.step(id, Step::Win)
    }

    /// Sends the leader's whole log to the followers.
    fn replicate(&mut self, leader: Replica, followers: &[Replica]) -> Option<()> {
        let node = self.state.node(leader);
        let prev = node.log.id(0);
        let entries = node.log.entries.clone();
        let last = entries.len();
        let body = Body::Append { prev, entries, commit: 0, stamp: 0 };
        let append = Message { from: leader, term: node.term, body };
        self.step(leader, Step::Replicate { prev: 0, last, commit: 0, stamp: 0 })?;
        for &follower in followers {
            self.enter_term(follower, append.term)?;
            self.step(follower, Step::Accept { append: append.clone() })?;
        }
        Some(())
    }

    fn commit(&mut self, leader: Replica, followers: &[Replica]) -> Option<()> {
        self.replicate(leader, followers)?;
        let index = self.state.node(leader).log.entries.len();
        self.step(leader, Step::Commit { index })
    }

    /// Gives a replica that has lost its disk a floor, which the followers commit.
    fn give_floor(&mut self, id: Replica, leader: Replica, followers: &[Replica]) -> Option<()> {
        self.step(leader, Step::AppendBarrier { peer: id })?;
        self.commit(leader, followers)?;
        self.step(id, Step::HearLeader { peer: leader })
    }
}

/// Checks that a story breaks `invariant` without `rule`, and cannot happen with it.
fn assert_needed(
    rule: Rule, invariant: Invariant, initial_members: &[Replica],
    tell: fn(&mut Story) -> Option<()>,
) {
    let initial_members = initial_members.iter().copied().collect();
    let begin = |without| Story { raft: Raft { initial_members, without }, state: State::new(5) };
    let mut story = begin(Some(rule));
    assert_eq!(tell(&mut story), Some(()));
    assert!(!invariant.holds(&story.raft, &story.state));
    assert_eq!(tell(&mut begin(None)), None);
}

#[test]
fn a_vote_must_not_outlive_the_disks_of_both_its_candidate_and_its_voter() {
    assert_needed(
        Rule::ForgottenVotesExpire,
        Invariant::ElectionSafety,
        &[1, 2, 3, 4, 5],
        |story| {
            story.elect(1, &[2, 3])?;
            story.enter_term(4, 1)?;
            story.campaign(4, &[5])?;
            // With these two disks, every trace of term 2 is gone, except for the vote in flight.
            for peer in [4, 5] {
                story.step(peer, Step::LoseDisk)?;
                story.step(1, Step::AppendBarrier { peer })?;
            }
            story.commit(1, &[2, 3])?;
            story.step(4, Step::HearLeader { peer: 1 })?;
            story.step(5, Step::HearLeader { peer: 1 })?;
            story.replicate(1, &[4, 5])?;
            story.elect(2, &[1, 5])?;
            story.elect(4, &[3])
        },
    );
}

#[test]
fn a_vote_may_outlive_the_disk_of_its_candidate() {
    let raft = Raft { initial_members: (1..=5).collect(), without: None };
    let mut story = Story { raft, state: State::new(5) };
    let mut tell = || {
        story.elect(1, &[2, 3])?;
        story.enter_term(4, 1)?;
        story.campaign(4, &[5])?;
        story.step(4, Step::LoseDisk)?;
        story.give_floor(4, 1, &[2, 3])?;
        story.replicate(1, &[4])?;
        // The third vote is the old one of replica 5, which still knows that it has cast it.
        story.elect(4, &[3])
    };
    assert_eq!(tell(), Some(()));
    assert!(Invariant::ALL.iter().all(|invariant| invariant.holds(&story.raft, &story.state)));
}

#[test]
fn a_sole_founder_that_loses_its_disk_can_found_a_second_cluster() {
    assert_needed(Rule::InitialMembersSurvive, Invariant::ElectionSafety, &[1], |story| {
        story.elect(1, &[])?;
        story.commit(1, &[])?;
        story.step(1, Step::BeginChange { voters: [1, 2, 3].into_iter().collect() })?;
        story.commit(1, &[2, 3])?;
        story.step(1, Step::EndChange)?;
        story.commit(1, &[2, 3])?;
        story.step(1, Step::LoseDisk)?;
        story.step(1, Step::Found)?;
        story.elect(1, &[])
    });
}

#[test]
fn a_partner_that_is_being_removed_cannot_name_the_floor() {
    assert_needed(Rule::PartnerInEveryQuorum, Invariant::LeaderCompleteness, &[1, 2], |story| {
        story.elect(2, &[1])?;
        story.commit(2, &[1])?;
        story.step(2, Step::BeginChange { voters: [2].into_iter().collect() })?;
        story.commit(2, &[1])?;
        // Replica 1 hears nothing after this, so it still believes that there are two voters.
        story.step(2, Step::EndChange)?;
        story.commit(2, &[])?;
        story.step(2, Step::BeginChange { voters: [2, 3, 4].into_iter().collect() })?;
        story.commit(2, &[3])?;
        story.step(2, Step::EndChange)?;
        story.commit(2, &[3, 4])?;
        story.step(2, Step::LoseDisk)?;
        story.step(2, Step::HearPartner { peer: 1 })?;
        story.elect(1, &[2])
    });
}

/// Three voters become two while replica 3 hears nothing, so it still believes that it is a voter.
/// Then replica 2 loses its disk, and gets its floor but no entries.
fn lose_one_of_two_remaining_voters(story: &mut Story) -> Option<()> {
    story.elect(1, &[2])?;
    story.commit(1, &[2])?;
    story.step(1, Step::BeginChange { voters: [1, 2].into_iter().collect() })?;
    story.commit(1, &[2])?;
    story.step(1, Step::EndChange)?;
    story.commit(1, &[2])?;
    story.step(2, Step::LoseDisk)?;
    story.step(2, Step::HearPartner { peer: 1 })
}

#[test]
fn a_replica_below_its_floor_elects_nobody_else_who_is_below_it() {
    assert_needed(Rule::VoteAboveFloor, Invariant::LeaderCompleteness, &[1, 2, 3], |story| {
        lose_one_of_two_remaining_voters(story)?;
        story.enter_term(3, 1)?;
        story.elect(3, &[2])
    });
}

#[test]
fn a_replica_below_its_floor_is_not_elected() {
    assert_needed(Rule::WinAboveFloor, Invariant::LeaderCompleteness, &[1, 2, 3], |story| {
        lose_one_of_two_remaining_voters(story)?;
        story.campaign(2, &[3])?;
        story.step(2, Step::Win)
    });
}
