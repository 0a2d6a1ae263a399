//! The core's two traits. Each method passes its news on to the part that it concerns.
//!
//! Whenever that news may let a call go on, which is after each entry and each status, we run
//! [`Driver::settle_calls`] and [`Driver::begin_work`]. Both only look at how things stand, so it
//! does no harm to run them at any other time.

use super::gate::Gate;
use super::machine::Machine;
use super::router::Router;
use super::shared::Shared;
use super::snapshotter::Snapshotter;
use super::state_lock::Condition;
use crate::calls::Admission;
use crate::calls::envelope::{Output, RaftMessage};
use crate::disk::applied::AppliedNote;
use crate::disk::snapshots::SnapshotFiles;
use crate::entries::{StreamID, Transition, contains};
use crate::error::{End, Error};
use crate::members::seat::ORIGIN;
use crate::snapshot_data::SnapshotData;
use crate::state::State;
use crate::subscription::Update;
use little_raft::{Cluster, Hint, LogId, LogUpdate, ReadState, RejectionReason, ReplicaID};
use little_raft::{Request, Snapshot, StateMachine, Status};
use little_raft::{TransitionAbandonedReason::NotLeader, TransitionState};
use little_raft_system as system;
use little_raft_system::simulator::simulator;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) struct Driver<S: State> {
    shared: Arc<Shared<S>>,
    machine: Machine<S>,
    snapshotter: Snapshotter<S>,
    note: Option<AppliedNote>,
    /// The outcomes of the commands that we have applied since we last settled our calls.
    outcomes: Vec<(StreamID, S::Outcome)>,
    router: Router<S>,
}

impl<S: State> Driver<S> {
    /// `last` is the last entry in the storage. Only a replica on disk has `files` and a `note`.
    pub(super) fn new(
        shared: Arc<Shared<S>>, gate: Gate<S>, last: LogId, files: Option<SnapshotFiles>,
        note: Option<AppliedNote>,
    ) -> Driver<S> {
        Driver {
            machine: Machine::new(shared.clone(), last),
            snapshotter: Snapshotter::new(shared.clone(), files),
            note,
            outcomes: Vec::new(),
            router: Router::new(shared.clone(), gate),
            shared,
        }
    }

    /// Before the core starts, loads the stored snapshot and applies the log up to `committed`.
    pub(super) fn replay(
        &mut self, stored: &LogUpdate<Transition, SnapshotData>, committed: LogId,
    ) {
        let Some(snapshot) = &stored.snapshot else { return };
        self.set_snapshot(snapshot.clone());
        // `committed` comes from the note, which may be lost, or older than the start of the log.
        if !contains(stored, committed) {
            return;
        }
        for (index, entry) in (stored.first..=committed.index).zip(&stored.entries) {
            if index > snapshot.last_included_index {
                for transition in entry.transitions.iter() {
                    self.apply_borrowed(transition);
                }
                self.register_applied_index(index, entry.term);
            }
        }
    }

    /// Gives our callers the results that the state allows by now.
    fn settle_calls(&mut self) {
        let applied = self.machine.applied();
        let condition = self.shared.state.condition();
        let is_current = condition == Condition::Current;
        let admission = match condition {
            Condition::Broken => Admission::Nothing(Error::Stopped),
            Condition::Ended(end) => Admission::Ended(end),
            Condition::Outdated(reason) => Admission::OnlyChanges(Error::Outdated(reason)),
            _ => Admission::All,
        };
        self.shared.update_calls(|calls, wakers| {
            for (stream, outcome) in self.outcomes.drain(..) {
                calls.writes.on_command(stream, outcome, wakers);
            }
            // If we have skipped commands of our own, this fails them with `OutcomeUnknown`, before
            // `on_entry` could conclude that they are not in the log.
            calls.set_admission(admission, wakers);
            calls.writes.on_entry(applied.term);
            if is_current {
                calls.reads.on_applied(applied.index, wakers);
            }
        });
    }

    /// Sends the calls that are due, and begins a snapshot if one is needed.
    fn begin_work(&mut self, now: Instant) {
        self.router.send_calls(now);
        self.router.schedule_work(now);
        if self.machine.can_snapshot() {
            self.snapshotter.begin_if_needed(self.machine.applied());
        }
    }

    /// Updates the note, unless we have done that within the last `interval`.
    fn update_note(&mut self, now: Instant, interval: Duration) {
        if let Some(note) = &mut self.note {
            note.update(self.machine.applied(), self.router.gate.bound.marks(), now, interval);
        }
    }

    fn publish(&self, status: Status, now: Instant) {
        let leader = status.leader;
        let is_current = self.shared.state.condition() == Condition::Current;
        let applied = if is_current { self.machine.applied().index } else { 0 };
        self.shared.replica.status.publish(status, now);
        self.shared.publisher.publish(|update| *update = Update { leader, applied });
    }
}

impl<S: State> Cluster<Transition, SnapshotData> for Driver<S> {
    fn send_message(&mut self, _to_id: ReplicaID, message: RaftMessage) {
        self.router.gate.send_message(message);
    }

    fn receive_messages(&mut self) -> Vec<RaftMessage> {
        let messages = self.router.receive();
        self.router.schedule_work(system::now());
        messages
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        self.router.gate.take_hints()
    }

    fn halt(&self) -> bool {
        // A simulator runs the iterations itself, so there `Replica::start` only has to load.
        self.shared.replica.should_halt() || simulator().is_some()
    }

    fn register_leader(&mut self, _leader_id: Option<ReplicaID>) {}

    // The core calls this at the end of each iteration, when its log is durable.
    fn register_status(&mut self, status: Status) {
        let now = system::now();
        let mut answers = Output::default();
        self.router.on_status(&status, self.machine.applied().term, now);
        if let Some(leader) = &mut self.router.leader {
            leader.pacer.on_persisted(now);
            leader.steps.on_status(&status, self.router.gate.bound.addresses(), &mut answers);
            if leader.steps.take_dissolution() {
                leader.proposals.push(Transition::Dissolve);
            }
            // The core asks for requests along with messages, so we wake it as for a message.
            if leader.steps.request().is_some() {
                self.shared.replica.wake();
            }
        }
        self.settle_calls();
        // We publish before we answer, so that our own callers see their change in the status.
        self.publish(status, now);
        self.router.flush(answers);
        self.begin_work(now);
        self.update_note(now, self.shared.config.heartbeat_timeout);
    }

    fn get_pending_requests(&mut self) -> Vec<Request> {
        // The log must not get a new member before its address is durable.
        if !self.router.gate.store_seat() {
            return Vec::new();
        }
        Vec::from_iter(self.router.leader.as_ref().and_then(|leader| leader.steps.request()))
    }

    fn register_request_result(&mut self, result: Result<(), RejectionReason>) {
        let Some(leader) = &mut self.router.leader else { return };
        let mut answers = Output::default();
        leader.steps.on_request_result(result, &mut answers);
        self.router.flush(answers);
    }
}

impl<S: State> StateMachine<Transition, SnapshotData> for Driver<S> {
    fn get_pending_transitions(&mut self) -> Vec<Transition> {
        let now = system::now();
        // If we lead, this turns our own writes into proposals.
        self.router.send_calls(now);
        let Some(leader) = &mut self.router.leader else { return Vec::new() };
        leader.offer(now)
    }

    fn register_transition_state(&mut self, _id: (), state: TransitionState) {
        let Some(leader) = &mut self.router.leader else { return };
        match state {
            TransitionState::Queued => {
                leader.proposals.on_appended();
                leader.pacer.on_appended();
            }
            TransitionState::Abandoned(NotLeader) => {
                let retry_at = system::now() + self.shared.config.heartbeat_timeout / 4;
                leader.pacer.on_turned_down(retry_at);
            }
            TransitionState::Applied => leader.pacer.on_applied(),
            // Callers learn the fate of their commands from what their own replica applies.
            TransitionState::Committed | TransitionState::Abandoned(_) => {}
        }
    }

    fn apply_transition(&mut self, transition: Transition) {
        self.apply_borrowed(&transition);
    }

    fn apply_borrowed(&mut self, transition: &Transition) {
        self.snapshotter.count_bytes(transition.size());
        self.outcomes.extend(self.machine.apply(transition));
    }

    fn register_applied_index(&mut self, index: usize, term: usize) {
        self.machine.finish_entry(LogId { term, index });
        self.snapshotter.count_entry();
        self.settle_calls();
        if self.machine.is_dissolved() {
            self.router.gate.bound.finish(End::Dissolved);
            self.router.gate.store_seat();
        }
        self.begin_work(system::now());
    }

    fn get_applied_index(&mut self) -> usize {
        self.machine.applied().index
    }

    fn get_finished_snapshot(&mut self) -> Option<Snapshot<SnapshotData>> {
        let snapshot = self.snapshotter.take_finished()?;
        // The core may need another iteration to persist it, and a caller may be waiting for that.
        self.shared.replica.wake();
        Some(snapshot)
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<SnapshotData>) {
        let LogId { term, index } = snapshot.last();
        // The initial state, or the snapshot that we start from, is not worth a line.
        if index > ORIGIN.index && self.router.has_known_a_leader() {
            let name = self.shared.replica.logger.name();
            log::info!("{name} installed a snapshot up to index {index}");
        }
        self.shared.update_calls(|calls, wakers| calls.writes.on_snapshot(term, wakers));
        self.snapshotter.on_restored(&snapshot);
        self.machine.restore(&snapshot);
        self.settle_calls();
    }

    // The core answers reads in order, so they need no IDs.
    fn get_pending_reads(&mut self) -> Vec<()> {
        vec![(); self.router.begin_confirmations()]
    }

    fn register_read_state(&mut self, _id: (), answer: ReadState) {
        self.router.end_confirmation(answer, self.machine.applied().index);
    }
}

impl<S: State> Drop for Driver<S> {
    fn drop(&mut self) {
        self.update_note(system::now(), Duration::ZERO);
        self.settle_calls();
        // Our callers should not have to wait for a snapshot that is still being written.
        self.shared.close();
    }
}
