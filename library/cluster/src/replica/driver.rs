//! Both of the core's traits, for a replica that has a [`Handle`](crate::Handle).
//!
//! The core calls us in the same order in each iteration of its loop:
//!
//! 1. `receive_messages`: we pass Raft's messages on, and handle all other envelopes ourselves.
//! 2. `get_pending_transitions` and `get_pending_reads`: our callers' new calls go to the leader.
//!    If that is us, we hand the core what any replica has asked for.
//! 3. It persists, and has us apply what is committed, which is how callers get their results.
//! 4. `register_status`: we learn who leads, and tell everybody who wants to know.

use super::machine::Machine;
use super::pacer::Pacer;
use super::shared::Shared;
use super::snapshots::Snapshots;
use crate::calls::envelope::{Change, ChangeID, Envelope, Leadership, Output, ReadID};
use crate::calls::leader::Leader;
use crate::clock::set_alarm;
use crate::disk::applied::AppliedNote;
use crate::entries::{SnapshotData, StreamID, Transition};
use crate::error::Error;
use crate::net::endpoint::Endpoint;
use crate::net::remote::Received;
use crate::pending::Wakers;
use crate::state::State;
use little_raft::{Cluster, Entry, Hint, LogId, Message, ReadState, RejectionReason, ReplicaID};
use little_raft::{Request, Snapshot, StateMachine, Status, Term};
use little_raft::{TransitionAbandonedReason::NotLeader, TransitionState};
use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

/// We ignore questions while this many are waiting for a quorum, and they are asked again later.
/// Each replica asks at most one per iteration, so only a leader without a quorum gets anywhere
/// near it.
const MAX_QUESTIONS: usize = 1 << 16;

pub(super) struct Driver<S: State> {
    shared: Arc<Shared<S>>,
    machine: Machine<S>,
    snapshots: Snapshots,
    /// A founder's proposal for the initial state, until the core asks for it.
    first_snapshot: Option<Snapshot<SnapshotData>>,
    note: Option<Note>,
    /// The latest leader that we have heard from, even if we no longer do.
    leadership: Option<Leadership>,
    has_leader: bool,
    /// Whether we are not a member, and no leader is sending us its log.
    is_outside: bool,
    /// The outcomes of the entry that we are applying.
    outcomes: Vec<(StreamID, S::Outcome)>,
    /// Our part in everybody's calls, if we were the leader at the end of the last iteration.
    ///
    /// The core cannot be leading a later term when it next takes our proposals. To win that term,
    /// it first has to persist its vote, and that ends an iteration.
    leader: Option<Leader>,
    pacer: Pacer,
    /// The time for which we have asked the clock to wake us.
    alarm: Option<Instant>,
    /// The questions for which the core has to confirm that we lead, oldest first. We have handed
    /// it all but the last `new_questions`.
    questions: VecDeque<Question>,
    new_questions: usize,
    endpoint: Endpoint,
}

enum Question {
    Read { from: ReplicaID, read: ReadID },
    Change { from: ReplicaID, id: ChangeID, term: Term, change: Change },
}

/// The [`AppliedNote`], with what we last wrote into it and when.
struct Note {
    file: AppliedNote,
    applied: LogId,
    written_at: Instant,
}

impl<S: State> Driver<S> {
    pub(super) fn new(
        shared: Arc<Shared<S>>, endpoint: Endpoint, snapshots: Snapshots, last_at_start: LogId,
        first_snapshot: Option<Snapshot<SnapshotData>>, note: Option<AppliedNote>,
    ) -> Driver<S> {
        let note =
            note.map(|file| Note { file, applied: LogId::default(), written_at: Instant::now() });
        Driver {
            machine: Machine::new(shared.clone(), last_at_start),
            shared,
            snapshots,
            first_snapshot,
            note,
            leadership: None,
            has_leader: false,
            is_outside: false,
            outcomes: Vec::new(),
            leader: None,
            pacer: Pacer::default(),
            alarm: None,
            questions: VecDeque::new(),
            new_questions: 0,
            endpoint,
        }
    }

    /// Sends envelopes, and wakes callers. An envelope for ourselves is handled on the spot.
    fn flush(&mut self, mut output: Output) {
        while !output.envelopes.is_empty() {
            for (to, envelope) in take(&mut output.envelopes) {
                if to == self.endpoint.id() {
                    self.handle(to, envelope, &mut output);
                } else if let Some(packet) = envelope.into_packet() {
                    self.endpoint.send_packet(to, packet);
                }
            }
        }
    }

    /// Handles any envelope but one with Raft's own messages.
    fn handle(&mut self, from: ReplicaID, envelope: Envelope, output: &mut Output) {
        let calls = &self.shared.calls;
        match envelope {
            Envelope::Raft(_) => {}
            Envelope::Forward(forward) => {
                if let Some(leader) = &mut self.leader {
                    leader.on_forward(from, forward, output);
                }
            }
            Envelope::Gap { stream, attempt, position } => {
                calls.lock().writes.on_gap(stream, attempt, position, output);
            }
            Envelope::Read(read) => self.ask(Question::Read { from, read }),
            Envelope::ReadIndex { read, index } => {
                calls.lock().reads.on_read_index(read, index);
                self.settle_calls(&mut output.wakers);
            }
            Envelope::Change { id, term, change } => {
                self.ask(Question::Change { from, id, term, change });
            }
            Envelope::Changed { id, result } => {
                calls.lock().changes.on_result(id, result, Instant::now(), &mut output.wakers);
            }
        }
    }

    fn ask(&mut self, question: Question) {
        if self.leader.is_some() && self.questions.len() < MAX_QUESTIONS {
            self.questions.push_back(question);
            self.new_questions += 1;
        }
    }

    /// Sends our callers' calls to the leader, as far as that is due.
    fn send_calls(&mut self, now: Instant) {
        let Some(leadership) = self.leadership else { return };
        let mut output = Output::default();
        let mut calls = self.shared.calls.lock();
        if self.has_leader {
            // As long as commands are waiting here, further ones don't wake us.
            if self.pacer.holds_until(now).is_none() {
                calls.writes.send(leadership, now, &mut output);
            }
            calls.reads.send(leadership, now, &mut output);
        }
        // A replica that has removed itself hears from no leader, and still wants its answer.
        if self.has_leader || self.is_outside {
            calls.changes.send(leadership, now, &mut output);
        }
        drop(calls);
        self.flush(output);
    }

    /// Gives our callers the results that the state allows by now.
    fn settle_calls(&mut self, wakers: &mut Wakers) {
        let applied = self.machine.applied();
        let mut calls = self.shared.calls.lock();
        for (stream, outcome) in self.outcomes.drain(..) {
            calls.writes.on_command(stream, outcome, wakers);
        }
        // This must come before `on_entry`. If we have skipped a command of our own, it must not
        // look as if it had never been applied.
        let outside = self.is_outside.then_some(Error::NotMember);
        calls.set_refusal(self.machine.failure().cloned().or(outside), wakers);
        calls.writes.on_entry(applied.term);
        if self.machine.is_visible() {
            calls.reads.release(applied.index, wakers);
        }
    }

    /// Makes sure that the core comes back for our proposals and questions, as soon as it should.
    fn request_iteration(&mut self, now: Instant) {
        let Some(leader) = &self.leader else { return };
        if self.new_questions > 0 {
            self.shared.notify();
        }
        let Some(until) = self.pacer.holds_until(now) else {
            if leader.has_proposals() {
                self.shared.notify();
            }
            return;
        };
        let is_anything_held =
            || leader.has_proposals() || self.shared.calls.lock().writes.has_waiting();
        if self.alarm != Some(until) && is_anything_held() {
            self.alarm = Some(until);
            set_alarm(until, self.shared.notify.clone());
        }
    }

    /// Takes note of who leads, and begins or ends our own part as the leader.
    fn follow_status(&mut self, status: &Status) {
        let id = self.endpoint.id();
        let term = status.term;
        self.has_leader = status.leader.is_some();
        self.leadership =
            status.leader.map(|leader| Leadership { leader, term }).or(self.leadership);
        self.is_outside = !self.has_leader && !status.membership.members().contains(&id);
        let leading_term = (status.leader == Some(id)).then_some(term);
        if self.leader.as_ref().map(Leader::term) != leading_term {
            self.leader = leading_term.map(|term| Leader::new(id, term, self.machine.proposal()));
            self.pacer = Pacer::default();
        }
    }

    /// Begins a snapshot if one is due, or somebody has asked for one.
    fn begin_snapshot(&mut self, wakers: &mut Wakers) {
        if self.snapshots.is_busy() || !self.machine.can_snapshot() {
            return;
        }
        let applied = self.machine.applied();
        let goal = self.shared.calls.lock().snapshots.goal(applied.index, wakers);
        if self.snapshots.is_due() || goal > Some(self.snapshots.latest().index) {
            self.snapshots.begin(self.shared.clone(), applied);
        }
    }

    /// Updates the note of what we have applied. It only helps a replica that was idle before its
    /// restart, so a busy one need not write it in each iteration.
    fn update_note(&mut self, is_due: impl Fn(Instant) -> bool) {
        let applied = self.machine.applied();
        if let Some(note) = &mut self.note
            && note.applied != applied
            && is_due(note.written_at)
        {
            note.file.write(applied);
            note.applied = applied;
            note.written_at = Instant::now();
        }
    }
}

impl<S: State> Drop for Driver<S> {
    fn drop(&mut self) {
        self.update_note(|_| true);
        let mut wakers = Wakers::default();
        self.settle_calls(&mut wakers);
        self.shared.calls.lock().stop(&mut wakers);
        self.shared.publisher.stop();
    }
}

impl<S: State> Cluster<Transition, SnapshotData> for Driver<S> {
    fn send_message(&mut self, _to_id: ReplicaID, message: Message<Transition, SnapshotData>) {
        let size_of =
            |entry: &Entry<Transition>| entry.transitions.iter().map(Transition::size).sum();
        self.endpoint.send_in_parts(message, size_of, |part| Envelope::Raft(part).into_packet());
    }

    fn receive_messages(&mut self) -> Vec<Message<Transition, SnapshotData>> {
        let mut messages = Vec::new();
        let mut output = Output::default();
        for Received { from, bytes } in self.endpoint.receive_packets() {
            match Envelope::from_packet(bytes.into()) {
                Ok(Envelope::Raft(message)) if message.from_id == from => messages.push(message),
                Ok(envelope) => self.handle(from, envelope, &mut output),
                Err(what) => self.shared.remote.warn(&format!("ignores {what} from {from}")),
            }
        }
        self.flush(output);
        if self.new_questions > 0 || self.leader.as_ref().is_some_and(Leader::has_proposals) {
            self.request_iteration(Instant::now());
        }
        messages
    }

    fn halt(&self) -> bool {
        self.shared.remote.should_halt()
    }

    fn register_leader(&mut self, _leader_id: Option<ReplicaID>) {}

    fn register_status(&mut self, status: Status) {
        let now = Instant::now();
        let leader = status.leader;
        let mut output = Output::default();
        self.pacer.persisted(now);
        self.follow_status(&status);
        if let Some(leader) = &mut self.leader
            && leader.advance_changes(&status, &mut output)
        {
            self.shared.remote.notify();
        }
        self.settle_calls(&mut output.wakers);
        self.shared.remote.publish(Arc::new(status), now);
        self.flush(output);
        let applied = if self.machine.is_visible() { self.machine.applied().index } else { 0 };
        self.shared.publisher.publish(|update| {
            update.leader = leader;
            update.applied = applied;
        });
        self.send_calls(now);
        self.request_iteration(now);
        self.begin_snapshot(&mut Wakers::default());
        let interval = self.shared.config.heartbeat_timeout;
        self.update_note(|written_at| now - written_at >= interval);
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        self.endpoint.take_hints()
    }

    fn get_pending_requests(&mut self) -> Vec<Request> {
        Vec::from_iter(self.leader.as_mut().and_then(Leader::take_request))
    }

    fn register_request_result(&mut self, result: Result<(), RejectionReason>) {
        let mut output = Output::default();
        if let (Err(reason), Some(leader)) = (result, &mut self.leader) {
            leader.on_rejection(reason, &mut output);
        }
        self.flush(output);
    }
}

impl<S: State> StateMachine<Transition, SnapshotData> for Driver<S> {
    fn get_pending_transitions(&mut self) -> Vec<Transition> {
        let now = Instant::now();
        self.send_calls(now);
        match &self.leader {
            Some(leader) if leader.has_proposals() && self.pacer.holds_until(now).is_none() => {
                let batch = leader.next_batch();
                self.pacer.offered(now, batch.len() < leader.proposal_count());
                batch
            }
            _ => Vec::new(),
        }
    }

    // Callers learn their outcomes from what we apply, so all we need is whether the core took a
    // proposal.
    fn register_transition_state(&mut self, (): (), state: TransitionState) {
        match (state, &mut self.leader) {
            (TransitionState::Queued, Some(leader)) => {
                leader.proposed();
                self.pacer.proposed();
            }
            (TransitionState::Abandoned(NotLeader), _) => {
                self.pacer.refused(Instant::now() + self.shared.config.heartbeat_timeout / 4);
            }
            _ => {}
        }
    }

    fn apply_transition(&mut self, transition: Transition) {
        self.apply_borrowed(&transition);
    }

    fn apply_borrowed(&mut self, transition: &Transition) {
        self.snapshots.count_transition(transition.size());
        self.pacer.applied();
        self.outcomes.extend(self.machine.apply(transition));
    }

    fn register_applied_index(&mut self, index: usize, term: usize) {
        self.machine.finish_entry(LogId { term, index });
        self.snapshots.count_entry();
        self.settle_calls(&mut Wakers::default());
        if self.snapshots.is_due() {
            self.begin_snapshot(&mut Wakers::default());
        }
        if self.leader.is_some() {
            // This may have ended the pacer's hold, in which case the next entry can still be part
            // of this iteration.
            let now = Instant::now();
            self.send_calls(now);
            self.request_iteration(now);
        }
    }

    fn get_applied_index(&mut self) -> usize {
        self.machine.applied().index
    }

    fn get_snapshot(&mut self) -> Option<Snapshot<SnapshotData>> {
        let snapshot = self.first_snapshot.take()?;
        self.machine.propose_own_state();
        Some(snapshot)
    }

    fn get_finished_snapshot(&mut self) -> Option<Snapshot<SnapshotData>> {
        let Ok(snapshot) = self.snapshots.poll()? else {
            let mut wakers = Wakers::default();
            self.shared.calls.lock().snapshots.fail_all(&Error::SnapshotFailed, &mut wakers);
            return None;
        };
        // The core may only persist it in its next iteration.
        self.shared.remote.notify();
        snapshot
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<SnapshotData>) {
        let LogId { term, index } = snapshot.last();
        if self.leadership.is_some() && term > 0 {
            log::info!("{} installed a snapshot up to index {index}", self.shared.remote.name());
        }
        let mut wakers = Wakers::default();
        self.settle_calls(&mut wakers);
        self.shared.calls.lock().writes.on_snapshot(term, &mut wakers);
        self.snapshots.restored(&snapshot);
        self.machine.restore(snapshot);
        self.settle_calls(&mut wakers);
    }

    fn get_pending_reads(&mut self) -> Vec<()> {
        vec![(); take(&mut self.new_questions)]
    }

    // The core answers reads in order, so this is about the oldest question.
    fn register_read_state(&mut self, (): (), state: ReadState) {
        let mut output = Output::default();
        match self.questions.pop_front() {
            _ if state != ReadState::Ready => {}
            Some(Question::Read { from, read }) => {
                output
                    .send(from, Envelope::ReadIndex { read, index: self.machine.applied().index });
            }
            Some(Question::Change { from, id, term, change }) => {
                if let Some(leader) = self.leader.as_mut().filter(|leader| leader.term() == term) {
                    leader.on_change(from, id, change);
                }
            }
            None => {}
        }
        self.flush(output);
    }
}
