//! One iteration of a loop around `Raft`, with crashes at any point. The steps that it has in
//! common with `Replica` are also used by the module `replica`.

use crate::clock::{Time, nanos};
use crate::driving::ready;
use crate::durable::{Durable, digest_of};
use crate::invariants::Observed;
use crate::node::{CrashPoint, MessageOf, OpenReads, Persisting, Running, UpdateOf};
use crate::simulation::{Event, Simulation, note};
use crate::subject::{ProposalOutcome, Subject};
use crate::violation::{PROPOSAL_OUTCOMES, Violation, WRITE_AHEAD, violation};
use little_raft::TransitionAbandonedReason::{ConflictWithLeader, NotLeader, OutcomeUnknown};
use little_raft::{
    Body, Index, LogId, ReadState, ReplicaID, Role, Snapshot, StateMachine, StateMachineTransition,
    Storage, TransitionAbandonedReason, TransitionState,
};
use rand::RngExt;
use std::mem::take;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

/// How long a replica waits if its coarse clock does not show yet that a deadline has passed.
const MIN_WAIT: Duration = Duration::from_millis(1);

/// Whether a replica survived a part of its iteration, or crashed in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Survives,
    Crashes,
}
use Fate::{Crashes, Survives};

impl<S: Subject> Simulation<S> {
    pub(crate) fn iterate(
        &mut self, id: ReplicaID, mut replica: Running<S>,
    ) -> Result<(), Violation> {
        if replica.persisting.is_some() {
            self.nodes[id].replica = Some(replica);
            return Ok(());
        }
        self.counters.iterations += 1;
        let crash = self.nodes[id].crash.take();
        self.take_inputs(id, &mut replica)?;
        if crash == Some(CrashPoint::BeforeReady) {
            self.counters.crashes_before_fsync += 1;
            self.crash(id, replica, "before it persists");
            return Ok(());
        }
        let now = self.nodes[id].clock.read(self.now);
        let mut ready = ready(replica.raft(), now);
        self.invariants.ready(replica.raft(), &ready)?;
        let observed = Observed::of(replica.raft());
        self.count_changes(id, &mut replica, observed);
        self.send_all(id, take(&mut ready.before_persist))?;
        if crash == Some(CrashPoint::AfterAppends) {
            self.counters.crashes_before_fsync += 1;
            self.crash(id, replica, "after it has sent entries, before it persists");
            return Ok(());
        }
        self.begin_fsync(id, replica, ready.update, ready.after_persist, crash)
    }

    /// Starts the fsync of an iteration. We send `messages` once it completes.
    pub(crate) fn begin_fsync(
        &mut self, id: ReplicaID, mut replica: Running<S>, update: Option<UpdateOf<S>>,
        messages: Vec<MessageOf<S>>, crash: Option<CrashPoint>,
    ) -> Result<(), Violation> {
        let mut time = 0;
        if update.is_some() {
            time = self.draw_fsync_time(id);
        }
        let number = self.counters.iterations;
        replica.persisting = Some(Persisting { number, update, messages, crash });
        if time == 0 {
            return self.end_fsync(id, replica);
        }
        self.nodes[id].replica = Some(replica);
        self.schedule(self.now.saturating_add(time), Event::FsyncEnds(id, number));
        Ok(())
    }

    fn draw_fsync_time(&mut self, id: ReplicaID) -> Time {
        if let Some(time) = self.nodes[id].stall.take() {
            note!(self, "{id} waits for its disk for {:.3} s", time as f64 / 1e9);
            if time == Time::MAX {
                self.counters.endless_fsyncs += 1;
            } else {
                self.counters.stalled_fsyncs += 1;
            }
            return time;
        }
        let max_time = nanos(self.faults.fsync_time);
        if self.is_calm || max_time == 0 { 0 } else { self.random.random_range(0..max_time) }
    }

    /// The second half of an iteration.
    pub(crate) fn end_fsync(
        &mut self, id: ReplicaID, mut replica: Running<S>,
    ) -> Result<(), Violation> {
        let Some(persisting) = replica.persisting.take() else { return Ok(()) };
        if self.faults.runs_replica {
            return self.finish_replica_iteration(id, replica, persisting);
        }
        if self.finish_iteration(id, &mut replica, persisting)? == Crashes {
            self.crash(id, replica, "in the middle of an iteration");
            return Ok(());
        }
        self.invariants.ends_iteration(replica.raft())?;
        if !replica.observed.leads && !replica.reads.is_empty() {
            let detail = format!("{id} is not the leader, but still has pending reads");
            return violation(PROPOSAL_OUTCOMES, detail);
        }
        // We run several iterations per heartbeat interval, and one at the deadline.
        let until_deadline = replica.raft().deadline().saturating_sub(replica.raft().now);
        let wait = until_deadline.min(self.faults.heartbeat_interval / 4);
        let has_backlog = replica.raft().next_to_apply().is_some();
        self.schedule_iteration(id, replica, wait, has_backlog);
        Ok(())
    }

    /// Lets a replica sleep for `wait`, unless it has more to do.
    pub(crate) fn schedule_iteration(
        &mut self, id: ReplicaID, replica: Running<S>, wait: Duration, has_backlog: bool,
    ) {
        let mut next_iteration = self.now + nanos(wait.max(MIN_WAIT));
        let has_inputs = !replica.messages.is_empty()
            || !replica.hints.is_empty()
            || !replica.requests.is_empty()
            || !replica.new_proposals.is_empty()
            || !replica.new_reads.is_empty();
        let slow_slice = nanos(self.faults.heartbeat_interval) / 4;
        if has_backlog && !self.is_calm {
            // The replica spends part of a heartbeat interval applying, and then runs another
            // iteration.
            next_iteration = self.now + self.random.random_range(0..slow_slice);
        } else if has_inputs || has_backlog {
            next_iteration = self.now + 1_000;
        }
        self.nodes[id].replica = Some(replica);
        self.wake_at(id, next_iteration);
    }

    fn finish_iteration(
        &mut self, id: ReplicaID, replica: &mut Running<S>, persisting: Persisting<S>,
    ) -> Result<Fate, Violation> {
        let Persisting { update, mut messages, crash, .. } = persisting;
        if let Some(update) = update
            && self.persist(id, replica, update, crash)? == Crashes
        {
            return Ok(Crashes);
        }
        replica.raft().persisted();
        self.observe(id, replica)?;
        if crash == Some(CrashPoint::AfterFsync) {
            messages.clear();
        } else if crash == Some(CrashPoint::AmongMessages) {
            let sent = self.random.random_range(0..=messages.len());
            messages.truncate(sent);
        }
        self.send_all(id, messages)?;
        if matches!(crash, Some(CrashPoint::AfterFsync | CrashPoint::AmongMessages)) {
            self.counters.crashes_before_messages += 1;
            return Ok(Crashes);
        }
        let fate = self.update_state_machine(id, replica, crash)?;
        if fate == Crashes || crash.is_some() {
            self.counters.crashes_applying += 1;
            return Ok(Crashes);
        }
        self.observe(id, replica)?;
        Ok(Survives)
    }

    fn take_inputs(&mut self, id: ReplicaID, replica: &mut Running<S>) -> Result<(), Violation> {
        for message in take(&mut replica.messages) {
            note!(self, "{} -> {id}: {}", message.from_id, crate::trace::message(&message));
            replica.raft().now = self.nodes[id].clock.read(self.now);
            replica.raft().step(message);
            self.observe(id, replica)?;
        }
        for hint in take(&mut replica.hints) {
            note!(self, "transport -> {id}: {hint:?}");
            replica.raft().now = self.nodes[id].clock.read(self.now);
            replica.raft().hint(hint);
            self.observe(id, replica)?;
        }
        for request in take(&mut replica.requests) {
            let result = replica.raft().request(request.clone());
            note!(self, "user -> {id}: {request:?}: {result:?}");
            match result {
                Ok(()) => self.invariants.requested(replica.raft().term, &request),
                Err(_) => self.counters.rejected_requests += 1,
            }
            self.observe(id, replica)?;
        }
        self.propose(id, replica)?;
        if !replica.new_reads.is_empty() {
            let read = replica.raft().read_index();
            let numbers = take(&mut replica.new_reads);
            replica.reads.push(OpenReads { read, numbers, committed: self.invariants.commit() });
        }
        Ok(())
    }

    fn propose(&mut self, id: ReplicaID, replica: &mut Running<S>) -> Result<(), Violation> {
        let mut transitions = Vec::new();
        for proposal in take(&mut replica.new_proposals) {
            self.invariants.proposes(&proposal.transition);
            replica.open.insert(digest_of(&proposal.transition), proposal.number);
            transitions.push(proposal.transition);
        }
        for batch in transitions.chunks(self.faults.max_batch) {
            let batch = Arc::new(batch.to_vec());
            let Some(entry) = replica.raft().propose(batch.clone()) else {
                self.abandon(id, replica, &batch, NotLeader)?;
                continue;
            };
            for transition in batch.iter() {
                let state = TransitionState::Queued;
                replica.machine.register_transition_state(transition.get_id(), state);
            }
            replica.proposals.insert(entry, batch);
        }
        Ok(())
    }

    /// Checks a replica whose volatile state may have changed.
    fn observe(&mut self, id: ReplicaID, replica: &mut Running<S>) -> Result<(), Violation> {
        self.invariants.observe(replica.raft())?;
        let observed = Observed::of(replica.raft());
        self.count_changes(id, replica, observed);
        Ok(())
    }

    /// Counts elections, depositions and commits since the replica was last observed.
    pub(crate) fn count_changes(
        &mut self, id: ReplicaID, replica: &mut Running<S>, observed: Observed,
    ) {
        let before = std::mem::replace(&mut replica.observed, observed);
        let observed = &replica.observed;
        let still_leads = before.leads && observed.leads && observed.term == before.term;
        self.counters.depositions += u64::from(before.leads && !still_leads);
        if observed.leads && !still_leads {
            note!(self, "{id} leads term {}", observed.term);
            self.counters.elections += 1;
        }
        self.count_committed();
    }

    fn count_committed(&mut self) {
        while self.counted_commit < self.invariants.commit() {
            self.counted_commit += 1;
            self.counters.committed += 1;
            let index = self.counted_commit;
            if !self.invariants.is_configuration(index) {
                continue;
            }
            let membership = self.invariants.membership_at(index);
            if membership.is_some_and(|membership| membership.outgoing.is_empty()) {
                self.counters.final_configurations += 1;
            } else {
                self.counters.joint_configurations += 1;
            }
        }
    }

    fn send_all(&mut self, id: ReplicaID, messages: Vec<MessageOf<S>>) -> Result<(), Violation> {
        for message in messages {
            self.send(id, message)?;
        }
        Ok(())
    }

    pub(crate) fn send(&mut self, id: ReplicaID, message: MessageOf<S>) -> Result<(), Violation> {
        let to = message.to_id;
        self.counters.sent += 1;
        if to == id || to >= self.nodes.len() {
            let detail = format!("{id} sends a message to {to}, which is not another replica");
            return violation(WRITE_AHEAD, detail);
        }
        match &message.body {
            Body::TimeoutNow => self.counters.timeouts_now += 1,
            Body::RequestVote { early: true, pre_vote: true, .. } => self.counters.suspicions += 1,
            Body::RequestVote { early: true, .. } => self.counters.early_elections += 1,
            Body::InstallSnapshot { .. } => self.counters.snapshots_sent += 1,
            _ => {}
        }
        self.invariants.sends(id, &message)?;
        let arrivals = self.network.send(
            self.now,
            message,
            &self.faults,
            &mut self.random,
            &mut self.counters,
        );
        for arrival in arrivals {
            self.schedule(arrival.at, Event::Arrival(arrival.slot));
        }
        Ok(())
    }

    pub(crate) fn persist(
        &mut self, id: ReplicaID, replica: &mut Running<S>, update: UpdateOf<S>,
        crash: Option<CrashPoint>,
    ) -> Result<Fate, Violation> {
        let crashes = crash == Some(CrashPoint::InFsync);
        if crashes && self.random.random() {
            self.counters.crashes_in_fsync_lost += 1;
            return Ok(Crashes);
        }
        note!(self, "{id} persists {}", crate::trace::update(&update));
        self.counters.fsyncs += 1;
        let last = self.invariants.disk(id).last().index;
        self.counters.truncations += u64::from(update.first <= last);
        self.invariants.persists(id, &update)?;
        if let Err(error) = replica.storage.persist(update) {
            return violation("storage", format!("{id} cannot persist: {error}"));
        }
        if crashes {
            self.counters.crashes_in_fsync_kept += 1;
            return Ok(Crashes);
        }
        Ok(Survives)
    }

    /// Checks that a storage has loaded what was persisted.
    pub(crate) fn recovered(
        &self, id: ReplicaID, persisted: Option<&UpdateOf<S>>,
    ) -> Result<(), Violation> {
        let mut loaded = Durable::default();
        if let Some(persisted) = persisted
            && let Err(error) = loaded.persist(persisted)
        {
            return violation("storage", format!("{id} loads an impossible state: {error}"));
        }
        let expected = self.invariants.disk(id);
        if loaded != *expected {
            return violation(
                "storage",
                format!("{id} has persisted {expected:?}, but loads {loaded:?}"),
            );
        }
        Ok(())
    }

    /// Brings the state machine up to date, answers reads, and takes snapshots.
    fn update_state_machine(
        &mut self, id: ReplicaID, replica: &mut Running<S>, crash: Option<CrashPoint>,
    ) -> Result<Fate, Violation> {
        if let Some(snapshot) = replica.raft().take_restore() {
            self.end(id, replica, ..=snapshot.last(), OutcomeUnknown)?;
            self.restore(id, replica, snapshot)?;
        }
        if self.apply(id, replica, crash)? == Crashes {
            return Ok(Crashes);
        }
        let all_applied = replica.raft().applied == replica.raft().commit;
        if all_applied && let Role::Candidate { .. } = replica.raft().role {
            // Only a leader can decide what becomes of the other proposals, and there is none.
            self.end(id, replica, .., OutcomeUnknown)?;
        }
        self.answer_reads(id, replica)?;
        self.take_snapshot(id, replica);
        Ok(Survives)
    }

    pub(crate) fn restore(
        &mut self, id: ReplicaID, replica: &mut Running<S>, snapshot: Snapshot<S::Data>,
    ) -> Result<(), Violation> {
        let last = snapshot.last();
        note!(self, "{id} restores the snapshot {last:?}");
        self.counters.restored_snapshots += 1;
        replica.applied_in_entry = 0;
        replica.machine.set_snapshot(snapshot);
        self.invariants.restores(id, last, &self.subject.digest(&replica.machine))
    }

    fn apply(
        &mut self, id: ReplicaID, replica: &mut Running<S>, crash: Option<CrashPoint>,
    ) -> Result<Fate, Violation> {
        let mut left = self.faults.applied_at_once;
        while let Some((last, entry)) = replica.raft().next_to_apply() {
            let entry = entry.clone();
            self.invariants.applies(id, &entry)?;
            for transition in &entry.transitions[replica.applied_in_entry..] {
                if left == 0 {
                    self.counters.half_applied_entries += u64::from(replica.applied_in_entry > 0);
                    // If a snapshot comes before the rest is applied, only the rest has no outcome.
                    if let Some(waiting) = replica.proposals.get_mut(&last) {
                        *waiting = Arc::new(entry.transitions[replica.applied_in_entry..].to_vec());
                    }
                    return Ok(Survives);
                }
                left -= 1;
                if crash == Some(CrashPoint::Applying) && self.random.random_ratio(1, 3) {
                    return Ok(Crashes);
                }
                self.apply_transition(id, replica, transition);
                replica.applied_in_entry += 1;
            }
            replica.raft().applied = last.index;
            self.finish_entry(id, replica, last)?;
            replica.proposals.remove(&last);
            self.end(id, replica, ..=last, ConflictWithLeader)?;
        }
        Ok(Survives)
    }

    /// All transitions of the entry `last` have been applied.
    pub(crate) fn finish_entry(
        &mut self, id: ReplicaID, replica: &mut Running<S>, last: LogId,
    ) -> Result<(), Violation> {
        replica.applied_since_snapshot += take(&mut replica.applied_in_entry);
        replica.machine.register_applied_index(last.index, last.term);
        note!(self, "{id} has applied {last:?}");
        self.invariants.applied(id, last.index, &self.subject.digest(&replica.machine))
    }

    pub(crate) fn apply_transition(
        &mut self, id: ReplicaID, replica: &mut Running<S>, transition: &S::Transition,
    ) {
        self.counters.applied += 1;
        let machine = &mut replica.machine;
        machine.register_transition_state(transition.get_id(), TransitionState::Committed);
        machine.apply_transition(transition.clone());
        machine.register_transition_state(transition.get_id(), TransitionState::Applied);
        if let Some(number) = replica.open.remove(&digest_of(transition)) {
            note!(self, "{id} has applied its own {transition:?}");
            self.counters.acknowledged += 1;
            self.end_proposal(number, ProposalOutcome::Applied, machine);
        }
    }

    /// Ends all proposals in this range.
    fn end(
        &mut self, id: ReplicaID, replica: &mut Running<S>, range: impl RangeBounds<LogId>,
        reason: TransitionAbandonedReason,
    ) -> Result<(), Violation> {
        let ended: Vec<LogId> = replica.proposals.range(range).map(|(id, _)| *id).collect();
        for entry in ended {
            let transitions = replica.proposals.remove(&entry).unwrap_or_default();
            self.abandon(id, replica, &transitions, reason.clone())?;
        }
        Ok(())
    }

    /// Abandons transitions that were not applied at this replica.
    pub(crate) fn abandon(
        &mut self, id: ReplicaID, replica: &mut Running<S>, transitions: &[S::Transition],
        reason: TransitionAbandonedReason,
    ) -> Result<(), Violation> {
        for transition in transitions {
            note!(self, "{id} abandons {transition:?}: {reason:?}");
            let state = TransitionState::Abandoned(reason.clone());
            replica.machine.register_transition_state(transition.get_id(), state);
            let digest = digest_of(transition);
            let Some(number) = replica.open.remove(&digest) else {
                return violation(PROPOSAL_OUTCOMES, format!("{id}: {transition:?} ends twice"));
            };
            let mut outcome = ProposalOutcome::Refused;
            match reason {
                NotLeader => self.counters.not_leader += 1,
                ConflictWithLeader => self.counters.overwritten += 1,
                OutcomeUnknown => {
                    self.counters.unknown += 1;
                    outcome = ProposalOutcome::Unknown;
                }
            }
            if outcome == ProposalOutcome::Refused {
                self.invariants.rejects(transition)?;
            }
            self.end_proposal(number, outcome, &replica.machine);
        }
        Ok(())
    }

    fn answer_reads(&mut self, id: ReplicaID, replica: &mut Running<S>) -> Result<(), Violation> {
        for reads in take(&mut replica.reads) {
            let Some(state) = replica.raft().read_state(reads.read) else {
                replica.reads.push(reads);
                continue;
            };
            for number in reads.numbers {
                self.answer_read(id, replica, number, reads.committed, state)?;
            }
        }
        Ok(())
    }

    /// `committed` is the commit index from when the read began.
    pub(crate) fn answer_read(
        &mut self, id: ReplicaID, replica: &Running<S>, number: u64, committed: Index,
        state: ReadState,
    ) -> Result<(), Violation> {
        note!(self, "{id} answers read {number}: {state:?}");
        if self.is_calm {
            self.answers.insert(number, state);
        }
        if state == ReadState::Abandoned {
            self.counters.reads_abandoned += 1;
            return Ok(());
        }
        self.invariants.reads(id, committed)?;
        self.counters.reads_ready += 1;
        self.subject.ready(self.now(), number, &replica.machine);
        Ok(())
    }

    pub(crate) fn is_snapshot_due(&self, replica: &Running<S>) -> bool {
        let delta = self.faults.snapshot_delta;
        let is_enough = delta > 0 && replica.applied_since_snapshot >= delta;
        is_enough && replica.applied_in_entry == 0 && replica.unfinished_snapshot.is_none()
    }

    pub(crate) fn create_snapshot(
        &mut self, id: ReplicaID, replica: &mut Running<S>, last: LogId,
    ) -> Snapshot<S::Data> {
        note!(self, "{id} takes a snapshot at {last:?}");
        self.counters.snapshots += 1;
        replica.applied_since_snapshot = 0;
        replica.machine.create_snapshot(last.index, last.term)
    }

    fn take_snapshot(&mut self, id: ReplicaID, replica: &mut Running<S>) {
        if let Some((_, snapshot)) = replica.unfinished_snapshot.take_if(|(at, _)| *at <= self.now)
        {
            replica.raft().compact(snapshot);
        }
        if !self.is_snapshot_due(replica) {
            return;
        }
        let applied = replica.raft().applied;
        let Some(last) = replica.raft().log.id(applied) else { return };
        let snapshot = self.create_snapshot(id, replica, last);
        let time = nanos(self.faults.snapshot_time);
        if time == 0 {
            replica.raft().compact(snapshot);
        } else {
            replica.unfinished_snapshot = Some((self.now + time, snapshot));
        }
    }
}
