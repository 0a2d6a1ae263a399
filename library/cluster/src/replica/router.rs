//! Carries envelopes between the network, the core, our own calls and, if we lead, our [`Leader`].

use super::gate::{Gate, Incoming};
use super::leader::Leader;
use super::shared::Shared;
use crate::calls::envelope::{Change, Envelope, Leadership, Output, QuestionID, RaftMessage};
use crate::calls::steps::Asked;
use crate::state::State;
use little_raft::{Index, ReadState, ReplicaID, Status, Term};
use little_raft_system as system;
use little_raft_system::Limit;
use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

/// Limits the memory of a leader that hears from no quorum. Beyond it, we drop questions and
/// changes, which their senders repeat. The value is arbitrary.
const MAX_UNCONFIRMED: Limit = Limit::new("unconfirmed reads", 1 << 16, 4);

pub(super) struct Router<S: State> {
    shared: Arc<Shared<S>>,
    pub(super) gate: Gate<S>,
    /// The leader as of the core's latest status, if we hear from one.
    leadership: Option<Leadership>,
    has_known_a_leader: bool,
    /// Set if the core's latest status says that we lead. If it has stepped down since, it turns
    /// our proposals down. It cannot take them in a later term without a status in between, because
    /// winning an election takes an fsync, and each fsync is followed by a status.
    pub(super) leader: Option<Leader>,
    /// What the core has yet to take from us, and what it is confirming. Oldest first.
    to_confirm: VecDeque<Unconfirmed>,
    confirming: VecDeque<Unconfirmed>,
}

/// What we may only act on once a quorum has confirmed that we still lead. The core does that for
/// its reads, so we give it one read for each of these.
enum Unconfirmed {
    Question { from: ReplicaID, question: QuestionID },
    Change { term: Term, asked: Asked },
}

impl<S: State> Router<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, gate: Gate<S>) -> Router<S> {
        Router {
            shared,
            gate,
            leadership: None,
            has_known_a_leader: false,
            leader: None,
            to_confirm: VecDeque::new(),
            confirming: VecDeque::new(),
        }
    }

    pub(super) fn has_known_a_leader(&self) -> bool {
        self.has_known_a_leader
    }

    /// Takes note of who leads, and begins or ends our own part as the leader.
    pub(super) fn on_status(&mut self, status: &Status, applied_term: Term, now: Instant) {
        let id = self.shared.replica.id;
        let term = status.term;
        self.gate.on_status(status, applied_term, now);
        let leader = if self.gate.has_ended() { None } else { status.leader };
        self.leadership = leader.map(|leader| Leadership { leader, term });
        if leader != Some(id) {
            self.leader = None;
        } else if self.leader.as_ref().is_none_or(|leader| leader.term() != term) {
            self.leader = Some(Leader::new(term));
        }
        self.has_known_a_leader |= leader.is_some();
    }

    /// Handles all envelopes that have arrived, and returns the messages for the core.
    pub(super) fn receive(&mut self) -> Vec<RaftMessage> {
        let mut messages = Vec::new();
        let mut output = Output::default();
        for Incoming { from, envelope } in self.gate.receive(self.leadership) {
            match envelope {
                Envelope::Raft(message) if message.from_id == from => messages.push(message),
                envelope => self.handle_call(from, envelope, &mut output),
            }
        }
        self.flush(output);
        messages
    }

    /// Sends our own calls to the leader, as far as that is due.
    pub(super) fn send_calls(&mut self, now: Instant) {
        let is_holding = self.leader.as_ref().is_some_and(|leader| leader.is_holding(now));
        let mut output = Output::default();
        let mut calls = self.shared.calls.lock();
        if let Some(leadership) = self.leadership {
            // Only a write that finds the queue empty wakes this thread. So while we could not
            // propose them anyway, it is cheaper to leave them there.
            if !is_holding {
                calls.writes.send(leadership, now, &mut output);
            }
            calls.reads.send(leadership, now, &mut output);
        }
        // A replica that has asked for its own removal still wants the answer.
        if let Some(leadership) = self.leadership.or(self.gate.leadership_after_removal()) {
            calls.changes.send(leadership, now, &mut output);
        }
        let inquiries = calls.changes.take_inquiries(now);
        drop(calls);
        for (address, ask) in inquiries {
            self.gate.inquire(&address, ask);
        }
        self.flush(output);
    }

    /// Sends envelopes, and wakes callers. An envelope for ourselves is handled on the spot.
    pub(super) fn flush(&mut self, mut output: Output) {
        let id = self.shared.replica.id;
        while !output.envelopes.is_empty() {
            for (to, envelope) in take(&mut output.envelopes) {
                if to == id {
                    self.handle_call(id, envelope, &mut output);
                } else {
                    self.gate.send(to, envelope);
                }
            }
        }
    }

    /// Handles an envelope that is about a call.
    fn handle_call(&mut self, from: ReplicaID, envelope: Envelope, output: &mut Output) {
        let calls = &self.shared.calls;
        match envelope {
            Envelope::Raft(_) | Envelope::Ask(_) | Envelope::Answer { .. } => {}
            Envelope::Forward(forward) => {
                if let Some(leader) = &mut self.leader {
                    leader.proposals.on_forward(from, forward, output);
                }
            }
            Envelope::Gap(gap) => calls.lock().writes.on_gap(gap, output),
            Envelope::Question(question) => self.confirm(Unconfirmed::Question { from, question }),
            Envelope::ReadIndex { question, index } => {
                calls.lock().reads.on_read_index(question, index, &mut output.wakers);
            }
            Envelope::Change { id, oldest, term, change } => {
                if let (Change::Add(newcomer), Some(_)) = (&change, &self.leader) {
                    self.gate.bound.learn_address(newcomer.id, &newcomer.address);
                }
                let asked = Asked { caller: from, id, oldest, change };
                self.confirm(Unconfirmed::Change { term, asked });
            }
            Envelope::Changed { id, result } => {
                calls.lock().changes.on_result(id, result, system::now(), &mut output.wakers);
            }
        }
    }

    fn confirm(&mut self, unconfirmed: Unconfirmed) {
        let has_room = self.to_confirm.len() + self.confirming.len() < MAX_UNCONFIRMED.get();
        if self.leader.is_some() && has_room {
            MAX_UNCONFIRMED.assert_room(|| self.to_confirm.len() + self.confirming.len());
            self.to_confirm.push_back(unconfirmed);
        }
    }

    /// Returns how many reads the core should begin.
    pub(super) fn begin_confirmations(&mut self) -> usize {
        let count = self.to_confirm.len();
        self.confirming.append(&mut self.to_confirm);
        count
    }

    /// The core has answered the oldest of those reads, and we have applied the log up to
    /// `applied`.
    pub(super) fn end_confirmation(&mut self, answer: ReadState, applied: Index) {
        let Some(oldest) = self.confirming.pop_front() else { return };
        if answer == ReadState::Abandoned {
            return;
        }
        match oldest {
            Unconfirmed::Question { from, question } => {
                let mut output = Output::default();
                output.send(from, Envelope::ReadIndex { question, index: applied });
                self.flush(output);
            }
            Unconfirmed::Change { term, asked } => {
                if let Some(leader) = &mut self.leader
                    && leader.term() == term
                {
                    leader.steps.on_asked(asked);
                }
            }
        }
    }

    /// If we lead, makes sure that the core comes back for our proposals and reads.
    pub(super) fn schedule_work(&mut self, now: Instant) {
        let Some(leader) = &mut self.leader else { return };
        leader.schedule_offer(&self.shared, now);
        if !self.to_confirm.is_empty() {
            self.shared.wake_for_calls();
        }
    }
}
