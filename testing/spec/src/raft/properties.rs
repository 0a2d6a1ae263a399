//! The invariants of `Raft.tla`, and the situations which show that a search is not empty.

use super::state::{Node, Recovery, Replica, State};
use super::steps::Raft;

/// Something that must hold in every state. The specification explains each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Invariant {
    ElectionSafety,
    LogMatching,
    LeaderCompleteness,
    StateMachineSafety,
    AppliedIsOnDisk,
    ReadsAreFresh,
}

impl Invariant {
    /// Every invariant.
    pub const ALL: [Invariant; 6] = [
        Invariant::ElectionSafety,
        Invariant::LogMatching,
        Invariant::LeaderCompleteness,
        Invariant::StateMachineSafety,
        Invariant::AppliedIsOnDisk,
        Invariant::ReadsAreFresh,
    ];

    /// Whether the invariant holds in this state.
    pub fn holds(self, raft: &Raft, state: &State) -> bool {
        state.replicas().all(|id| self.holds_at(raft, state, id))
    }

    fn holds_at(self, raft: &Raft, state: &State, id: Replica) -> bool {
        let State { nodes, net, won, committed, .. } = state;
        let node = state.node(id);
        match self {
            Invariant::ElectionSafety => (0..won.len()).all(|at| !won[..at].contains(&won[at])),
            Invariant::LogMatching => nodes.iter().all(|other| {
                let mut different = node.log.common(&other.log) + 1..=node.log.entries.len();
                different.all(|index| !other.log.contains(node.log.id(index)))
            }),
            Invariant::LeaderCompleteness => {
                let is_recent_leader = node.leads() && node.term >= committed.last().term;
                !is_recent_leader || committed.is_prefix_of(&node.log)
            }
            Invariant::StateMachineSafety => node.commit <= node.log.common(committed),
            Invariant::AppliedIsOnDisk => {
                !raft.may_apply(node, node.disk.log.common(committed) + 1)
            }
            Invariant::ReadsAreFresh => (1..).zip(&node.reads).all(|(number, read)| {
                (0..read.must_see).all(|stale| !raft.may_answer(state, id, number, stale, net))
            }),
        }
    }
}

/// Something that must happen in some state of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Situation {
    /// The leader of this term has committed an entry.
    CommitInTerm(usize),
    /// A replica knows that an entry is committed before that entry is on its own disk.
    CommitBeforeWrite,
    /// A read may be answered.
    ReadIsReady,
    /// The second entry of a membership change is committed.
    ChangeIsComplete,
    /// A replica has lost its disk, and has got a floor that its log has yet to reach.
    CatchingUp,
    /// A replica has lost its disk, and has won an election since.
    RecoveredReplicaLeads,
}

impl Situation {
    pub(super) fn holds(self, raft: &Raft, state: &State) -> bool {
        match self {
            Situation::CommitInTerm(term) => state.committed.last().term == term,
            Situation::CommitBeforeWrite => {
                state.nodes.iter().any(|node| node.commit > node.durable())
            }
            Situation::ReadIsReady => state.replicas().any(|id| {
                let Node { reads, commit, .. } = state.node(id);
                !reads.is_empty() && raft.may_answer(state, id, 1, *commit, &state.net)
            }),
            Situation::CatchingUp => {
                state.nodes.iter().any(|node| matches!(node.recovery, Recovery::CatchingUp { .. }))
            }
            Situation::RecoveredReplicaLeads => {
                state.nodes.iter().any(|node| node.losses > 0 && node.leads())
            }
            Situation::ChangeIsComplete => {
                let members = raft.members(&state.committed);
                members.voters != raft.initial_members && members.outgoing.is_empty()
            }
        }
    }
}
