//! All that a replica only has while it leads. It lasts for one term.

use super::pacer::Pacer;
use super::shared::Shared;
use crate::calls::proposals::Proposals;
use crate::calls::steps::Steps;
use crate::entries::Transition;
use crate::state::State;
use little_raft::Term;
use std::time::Instant;

pub(super) struct Leader {
    pub(super) proposals: Proposals,
    pub(super) steps: Steps,
    pub(super) pacer: Pacer,
    /// The time for which we have last asked the clock to wake the core.
    alarm: Option<Instant>,
}

impl Leader {
    pub(super) fn new(term: Term) -> Leader {
        let proposals = Proposals::new(term);
        Leader { proposals, steps: Steps::default(), pacer: Pacer::default(), alarm: None }
    }

    pub(super) fn term(&self) -> Term {
        self.proposals.term()
    }

    pub(super) fn is_holding(&self, now: Instant) -> bool {
        self.pacer.holds_until(now).is_some()
    }

    /// The proposals that the core should append now.
    pub(super) fn offer(&mut self, now: Instant) -> Vec<Transition> {
        if self.proposals.is_empty() || self.is_holding(now) {
            return Vec::new();
        }
        let batch = self.proposals.next_batch();
        let has_backlog = batch.len() < self.proposals.len();
        self.pacer.on_offered(now, has_backlog);
        batch
    }

    /// Makes sure that the core asks for our next offer as soon as the pacer allows one.
    pub(super) fn schedule_offer<S: State>(&mut self, shared: &Shared<S>, now: Instant) {
        let has_proposals = !self.proposals.is_empty();
        // During a hold, our own writes stay in their queue. They are not proposals yet, but they
        // need the alarm too.
        let has_own_writes = || shared.calls.lock().writes.has_waiting();
        match self.pacer.holds_until(now) {
            None if has_proposals => shared.wake_for_calls(),
            Some(end) if self.alarm != Some(end) && (has_proposals || has_own_writes()) => {
                self.alarm = Some(end);
                shared.wake_for_calls_at(end);
            }
            _ => {}
        }
    }
}
