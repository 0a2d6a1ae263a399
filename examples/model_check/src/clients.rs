//! What the clients of one replica are waiting for, and what they have been told.

use crate::setup::{Entry, Raft, Transition};
use little_raft::TransitionAbandonedReason::{ConflictWithLeader, NotLeader, OutcomeUnknown};
use little_raft::TransitionState::{Abandoned, Applied, Committed, Queued};
use little_raft::{Index, LogId, ReadState, ReplicaID, TransitionState};
use little_raft_simulator::invariants::{Monitor, PROPOSAL_OUTCOMES, Violation};
use std::collections::BTreeMap;
use std::time::Duration;

/// The proposals and reads that were made at one replica, by number.
#[derive(Clone, Default)]
pub struct Clients {
    /// The latest report on each proposal.
    pub outcomes: BTreeMap<u8, TransitionState>,
    /// The answer to each read that has one.
    pub answers: BTreeMap<u8, ReadState>,
    /// The pending proposals, and the entry that each went into.
    pub(crate) open_proposals: BTreeMap<u8, LogId>,
    pub(crate) open_reads: BTreeMap<u8, OpenRead>,
}

/// The moment at which a read began.
#[derive(Clone)]
pub(crate) struct OpenRead {
    /// The highest commit index in the whole cluster. The answer has to reflect this entry.
    pub(crate) committed: Index,
    /// The replica's own commit index.
    pub(crate) local_commit: Index,
    /// The time on the replica's clock.
    pub(crate) asked_at: Duration,
}

impl Clients {
    /// The last entry that any of the open reads has to see, or 0.
    pub fn needed_index(&self) -> Index {
        self.open_reads.values().map(|read| read.committed).max().unwrap_or(0)
    }

    /// A proposal is about to be handed to `raft`.
    pub(crate) fn propose(&mut self, number: u8, raft: &Raft, history: &mut Monitor) {
        history.invariants.proposes(&Transition::Proposal(number));
        let entry = LogId { term: raft.term, index: raft.log.last().index + 1 };
        self.open_proposals.insert(number, entry);
    }

    /// A read is about to be handed to `raft`.
    pub(crate) fn read(&mut self, number: u8, raft: &Raft, history: &Monitor) {
        let committed = history.invariants.commit();
        let read = OpenRead { committed, local_commit: raft.commit, asked_at: raft.now };
        self.open_reads.insert(number, read);
    }

    /// Checks a report on a proposal, from a replica whose state machine holds `applied`.
    pub(crate) fn report(
        &mut self, number: u8, state: TransitionState, applied: &[Entry], history: &mut Monitor,
    ) {
        let transition = Transition::Proposal(number);
        let is_open = self.open_proposals.contains_key(&number);
        let earlier = self.outcomes.get(&number);
        let is_allowed = match state {
            Queued | Abandoned(NotLeader) => is_open && earlier.is_none(),
            Abandoned(ConflictWithLeader | OutcomeUnknown) => is_open && earlier == Some(&Queued),
            // Every replica reports these two, and does so again after a restart.
            Committed | Applied => {
                applied.iter().any(|entry| entry.transitions.contains(&transition))
            }
        };
        if !is_allowed {
            let detail = format!("proposal {number} is reported as {state:?} after {earlier:?}");
            history.check(|_| Err(Violation { invariant: PROPOSAL_OUTCOMES, detail }));
        }
        if matches!(state, Abandoned(NotLeader | ConflictWithLeader)) {
            history.check(|invariants| invariants.rejects(&transition));
        }
        if matches!(state, Applied | Abandoned(_)) {
            self.open_proposals.remove(&number);
        }
        if is_open {
            self.outcomes.insert(number, state);
        }
    }

    /// Checks the answer that replica `id` gives to a read.
    pub(crate) fn answer(
        &mut self, id: ReplicaID, number: u8, state: ReadState, history: &mut Monitor,
    ) {
        let read = self.open_reads.remove(&number).expect("a read must be answered only once");
        if state == ReadState::Ready {
            history.check(|invariants| invariants.reads(id, read.committed));
        }
        self.answers.insert(number, state);
    }

    /// The replica has crashed. Its clients stop waiting, but remember what they were told.
    pub(crate) fn disconnect(&mut self) {
        self.open_proposals.clear();
        self.open_reads.clear();
    }

    /// How many of the open reads are confirmed by the response to a message from `sent_at`.
    pub(crate) fn reads_before(&self, sent_at: Duration) -> usize {
        self.open_reads.values().filter(|read| read.asked_at < sent_at).count()
    }
}
