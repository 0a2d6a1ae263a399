//! Decides to whom a leader hands over, and when (thesis §3.10). A `Handle` and a `Control` both ask
//! a [`Handover`], whether an operator has named the successor, the leader is being removed, or it is
//! stopping.
//!
//! The core takes no writes during a transfer, and only gives up on one after an election timeout. A
//! bad choice is therefore an outage, while waiting for a good one costs the callers nothing. So a
//! voter is only *ready* to take over if
//!
//! * it has answered since the handover began, or since the previous attempt,
//! * it has the entries that were committed by then, and
//! * its state keeps up with its log, which the caller knows from the voter's reports.
//!
//! A transfer to a named voter gets one attempt. A leader that has to leave tries one voter after
//! another, and settles for one that merely answers if none gets ready, because an election could
//! do no better.

use little_raft::{Index, Membership, Progress, ReplicaID, Role, Status};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A leader that has to leave waits for a ready voter for the longest election timeout divided by
/// this number. That is usually enough for two heartbeats: one to announce the commit index, and
/// one to hear that the voter has applied it.
pub(crate) const READY_TIMEOUT_FRACTION: u32 = 4;

/// Whether a voter applies its log without a backlog, and has applied the entry at this index as
/// far as we know.
pub(crate) type KeepsUp<'a> = &'a dyn Fn(ReplicaID, Index) -> bool;

pub(crate) struct Handover {
    /// The status when the handover began, or at the latest attempt. A voter only counts as up if
    /// it has answered since.
    since: Status,
    ready_timeout: Duration,
    ready_deadline: Instant,
    now: Instant,
    /// The voters to which we have already tried to transfer the leadership.
    tried: BTreeSet<ReplicaID>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandoverStep {
    /// A transfer is under way, or no voter has caught up enough to take over yet.
    Wait,
    Transfer(ReplicaID),
    /// Nobody is left to try.
    GiveUp,
}

impl Handover {
    pub(crate) fn new(status: &Status, ready_timeout: Duration, now: Instant) -> Handover {
        let ready_deadline = now + ready_timeout;
        Handover {
            since: status.clone(),
            ready_timeout,
            ready_deadline,
            now,
            tried: BTreeSet::new(),
        }
    }

    /// Records the time, and any transfer that is under way. Call this before each `step_to` or
    /// `step_down`.
    pub(crate) fn on_status(&mut self, status: &Status, now: Instant) {
        self.now = now;
        if let Role::Leader { transferee: Some(id), .. } = status.role {
            self.tried.insert(id);
        }
    }

    /// The next step towards making `voter` the leader.
    pub(crate) fn step_to(
        &mut self, voter: ReplicaID, status: &Status, keeps_up: KeepsUp<'_>,
    ) -> HandoverStep {
        if !can_transfer(status) {
            return HandoverStep::Wait;
        }
        if self.tried.contains(&voter) {
            return HandoverStep::GiveUp;
        }
        if !self.is_ready(voter, status, keeps_up) {
            return HandoverStep::Wait;
        }
        self.tried.insert(voter);
        HandoverStep::Transfer(voter)
    }

    /// The next step for a leader that is leaving. `next` is the membership that remains. We only
    /// hand over if a quorum of `next` answers, or our successor could commit nothing.
    pub(crate) fn step_down(
        &mut self, next: &Membership, status: &Status, keeps_up: KeepsUp<'_>,
    ) -> HandoverStep {
        if !can_transfer(status) {
            return HandoverStep::Wait;
        }
        let mut candidates = &next.voters & &status.membership.voters;
        candidates.retain(|id| Some(*id) != status.leader && !self.tried.contains(id));
        let has_waited_enough = candidates.is_empty() || self.now >= self.ready_deadline;
        let is_up = |id| has_answered(id, &self.since, status);
        let has_quorum = next.reached_by_quorum(is_up);
        candidates.retain(|id| has_quorum && is_up(*id));
        // We prefer a voter that has caught up. Failing that, one that merely lacks the last few
        // entries beats one that has a backlog to apply.
        let fitness = |id| (self.is_ready(id, status, keeps_up), keeps_up(id, 0));
        match best_successor(candidates, status, fitness) {
            Some(id) if has_waited_enough || self.is_ready(id, status, keeps_up) => {
                // A transfer begins with a heartbeat, so if it fails, we soon know who is still up.
                self.since = status.clone();
                self.ready_deadline = self.now + self.ready_timeout;
                HandoverStep::Transfer(id)
            }
            None if has_waited_enough => HandoverStep::GiveUp,
            _ => HandoverStep::Wait,
        }
    }

    fn is_ready(&self, id: ReplicaID, status: &Status, keeps_up: KeepsUp<'_>) -> bool {
        has_caught_up(id, &self.since, status) && keeps_up(id, self.since.commit)
    }
}

/// The candidate with the highest `fitness`. Ties go to the longest log, and then to the most
/// recent answer.
pub(crate) fn best_successor<F: Ord>(
    candidates: impl IntoIterator<Item = ReplicaID>, status: &Status,
    fitness: impl Fn(ReplicaID) -> F,
) -> Option<ReplicaID> {
    candidates.into_iter().max_by_key(|id| {
        let progress = progress_of(*id, status);
        (fitness(*id), progress.matched, progress.acked_at)
    })
}

fn can_transfer(status: &Status) -> bool {
    matches!(status.role, Role::Leader { transferee: None, .. })
}

fn progress_of(id: ReplicaID, status: &Status) -> Progress {
    let Role::Leader { peers, .. } = &status.role else { return Progress::default() };
    peers.get(&id).cloned().unwrap_or_default()
}

/// Whether a peer has answered between these two statuses of its leader.
pub(crate) fn has_answered(id: ReplicaID, before: &Status, now: &Status) -> bool {
    progress_of(id, now).acked_at > progress_of(id, before).acked_at
}

/// Whether a peer has answered since `before`, and has the entries that were committed by then.
pub(crate) fn has_caught_up(id: ReplicaID, before: &Status, now: &Status) -> bool {
    has_answered(id, before, now) && progress_of(id, now).matched >= before.commit.max(1)
}

#[cfg(test)]
mod tests {
    use super::HandoverStep::{GiveUp, Transfer, Wait};
    use super::*;
    use little_raft::raft::Raft;
    use little_raft::{Body, Message, Request};

    const SECOND: Duration = Duration::from_secs(1);
    const ALL_KEEP_UP: KeepsUp<'_> = &|_, _| true;

    /// Replica 1, which leads five voters.
    struct Leader {
        raft: Raft<()>,
        handover: Handover,
        began: Instant,
    }

    impl Leader {
        fn new() -> Leader {
            let mut raft = Raft::new(1, (1..=5).collect(), (), SECOND, 4 * SECOND..=8 * SECOND, 0);
            raft.now = 8 * SECOND;
            raft.tick();
            for pre_vote in [true, false] {
                for from in 2..=5 {
                    raft.step(Message::new(from, 1, raft.term, Body::Vote { pre_vote }));
                }
            }
            raft.persisted();
            let began = Instant::now();
            let handover = Handover::new(&raft.status(), raft.now + SECOND, began);
            let mut leader = Leader { raft, handover, began };
            leader.hear(&[2, 3, 4, 5]);
            leader.handover = Handover::new(&leader.raft.status(), SECOND, leader.now());
            leader
        }

        fn now(&self) -> Instant {
            self.began + self.raft.now
        }

        fn hear(&mut self, voters: &[ReplicaID]) {
            self.raft.now += Duration::from_millis(1);
            let Raft { term, commit, now: sent_at, .. } = self.raft;
            for from in voters {
                let last = self.raft.log.last();
                let response = Body::AppendResponse { success: true, last, commit, sent_at };
                self.raft.step(Message::new(*from, 1, term, response));
            }
        }

        fn let_transfer_time_out(&mut self) {
            self.raft.now = self.raft.transfer_until;
            self.raft.tick();
        }

        /// Takes a step towards `voter`, or else towards any successor.
        fn step(&mut self, voter: Option<ReplicaID>, keeps_up: KeepsUp<'_>) -> HandoverStep {
            let status = self.raft.status();
            self.handover.on_status(&status, self.now());
            let step = match voter {
                Some(voter) => self.handover.step_to(voter, &status, keeps_up),
                None => self.handover.step_down(&status.membership, &status, keeps_up),
            };
            if let Transfer(to) = step {
                self.raft.request(Request::TransferLeadership(to)).unwrap();
            }
            step
        }
    }

    #[test]
    fn a_named_voter_has_to_answer_and_keep_up_and_gets_one_attempt() {
        let mut leader = Leader::new();
        leader.hear(&[3, 4, 5]);
        assert_eq!(leader.step(Some(2), ALL_KEEP_UP), Wait);
        leader.hear(&[2]);
        assert_eq!(leader.step(Some(2), &|_, _| false), Wait);
        assert_eq!(leader.step(Some(2), ALL_KEEP_UP), Transfer(2));
        assert_eq!(leader.step(Some(2), ALL_KEEP_UP), Wait);
        leader.let_transfer_time_out();
        leader.hear(&[2]);
        assert_eq!(leader.step(Some(2), ALL_KEEP_UP), GiveUp);
    }

    #[test]
    fn a_leaving_leader_chooses_again_among_the_voters_that_are_still_up() {
        let mut leader = Leader::new();
        leader.hear(&[4, 5]);
        assert_eq!(leader.step(None, ALL_KEEP_UP), Wait, "two of five are no quorum");
        leader.hear(&[2, 3, 4, 5]);
        assert_eq!(leader.step(None, ALL_KEEP_UP), Transfer(5));
        assert_eq!(leader.step(None, ALL_KEEP_UP), Wait);
        leader.let_transfer_time_out();
        leader.hear(&[2, 3, 5]);
        assert_eq!(leader.step(None, ALL_KEEP_UP), Transfer(3));
        leader.let_transfer_time_out();
        assert_eq!(leader.step(None, ALL_KEEP_UP), GiveUp);
    }

    #[test]
    fn a_leaving_leader_waits_for_a_ready_voter_and_then_takes_one_without_a_backlog() {
        let mut leader = Leader::new();
        leader.hear(&[2, 3, 4, 5]);
        let keeps_up: KeepsUp<'_> = &|id, index| id == 3 && index == 0;
        assert_eq!(leader.step(None, keeps_up), Wait);
        leader.raft.now += SECOND;
        assert_eq!(leader.step(None, keeps_up), Transfer(3));
    }
}
