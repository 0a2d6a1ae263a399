//! What the calls of a replica do to the simulated network, disk, state machine and clients. Each
//! of them is also reported to the invariants.

use crate::durable::{Durable, digest_of};
use crate::invariants::Observed;
use crate::node::Fate::{self, Crashes, Survives};
use crate::node::{CrashPoint, MessageOf, Running, UpdateOf};
use crate::simulation::{Event, Simulation, note};
use crate::subject::{ProposalOutcome, Subject};
use crate::violation::{PROPOSAL_OUTCOMES, Violation, WRITE_AHEAD, violation};
use little_raft::TransitionAbandonedReason::{ConflictWithLeader, NotLeader, OutcomeUnknown};
use little_raft::{
    Body, Index, LogId, ReadState, ReplicaID, Snapshot, StateMachine, StateMachineTransition,
    Storage, TransitionAbandonedReason, TransitionState,
};
use rand::RngExt;
use std::mem::take;

impl<S: Subject> Simulation<S> {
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
        note!(self, "{id} persists {}", crate::text::update(&update));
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

    pub(crate) fn restore(
        &mut self, id: ReplicaID, replica: &mut Running<S>, snapshot: Snapshot<S::Data>,
    ) -> Result<(), Violation> {
        let last = snapshot.last();
        note!(self, "{id} restores the snapshot {last:?}");
        self.counters.restored_snapshots += 1;
        replica.applied_in_entry = 0;
        replica.snapshot_index = last.index;
        replica.machine.set_snapshot(snapshot);
        self.invariants.restores(id, last, &self.subject.digest(&replica.machine))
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

    /// Abandons a transition that was not applied at this replica.
    pub(crate) fn abandon(
        &mut self, id: ReplicaID, replica: &mut Running<S>, transition: &S::Transition,
        reason: TransitionAbandonedReason,
    ) -> Result<(), Violation> {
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
        replica.snapshot_index = last.index;
        replica.machine.create_snapshot(last.index, last.term)
    }
}
