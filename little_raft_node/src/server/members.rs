//! Changes of the cluster: a node is added, removed, or given the leadership.
//!
//! Each command takes several steps, and the leader may change meanwhile. So a command only says what must be
//! true at the end, and each leader takes the next step that is missing.

use super::known_nodes::KnownNodes;
use crate::state::transition::{Directory, NodeRaft};
use crate::wire::frames::AdminCommand;
use little_raft::{RejectionReason, ReplicaID, Request, Role};
use std::collections::BTreeSet;

/// The next step of the leader.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing: the change is complete.
    Done,
    /// Wait, for this reason.
    Wait(String),
    /// Give up, for this reason.
    Refuse(String),
    /// Ask the protocol for this.
    Request(Request),
    /// Write into the log that the node has this address.
    SetAddress,
    /// Write into the log that the node has left.
    Forget,
}

impl AdminCommand {
    /// Whether both are about the same thing, so that the newer one counts.
    pub(crate) fn is_replaced_by(&self, newer: &AdminCommand) -> bool {
        match (self, newer) {
            (AdminCommand::Transfer { .. }, AdminCommand::Transfer { .. }) => true,
            (AdminCommand::Transfer { .. }, _) | (_, AdminCommand::Transfer { .. }) => false,
            (
                AdminCommand::Add { id: old, .. } | AdminCommand::Remove { id: old },
                AdminCommand::Add { id: new, .. } | AdminCommand::Remove { id: new },
            ) => old == new,
        }
    }

    /// The next step, as the leader sees the cluster.
    pub(super) fn next_step(
        &self, raft: &NodeRaft, directory: &Directory, known: &KnownNodes,
    ) -> Step {
        if raft.leader != Some(raft.id) {
            return Step::Wait("no node leads".into());
        }
        let members = raft.log.membership();
        let mut voters = members.voters.clone();
        let mut learners = members.learners.clone();
        // What the next step is depends on the outcome of the latest change.
        let is_changing = raft.status().is_changing;
        let wait_for_change = || Step::Wait("another change of the members is not complete".into());
        let leads_and_leaves = match self {
            AdminCommand::Add { id, votes, .. } => !votes && *id == raft.id,
            AdminCommand::Remove { id } => *id == raft.id,
            AdminCommand::Transfer { .. } => false,
        };
        if leads_and_leaves && !is_changing && members.voters.len() > 1 {
            // A leader does not take its own vote away. It hands the leadership over, and the next one does.
            return match successor(raft, known) {
                Some(next) => Step::Request(Request::TransferLeadership(next)),
                None => Step::Wait("no other node can take the leadership over".into()),
            };
        }
        match self {
            AdminCommand::Add { id, address, votes } => {
                if directory.addresses.get(id) != Some(address) {
                    return Step::SetAddress;
                }
                if is_changing {
                    return wait_for_change();
                }
                let is_voter = members.voters.contains(id);
                if is_voter && *votes {
                    return Step::Done;
                }
                if learners.contains(id) {
                    // It is complete, or made a voter, when it has nearly the whole log.
                    if !raft.is_caught_up(*id) {
                        return Step::Wait(format!("node {id} is getting the data"));
                    }
                    if !votes {
                        return Step::Done;
                    }
                    learners.remove(id);
                    voters.insert(*id);
                } else {
                    voters.remove(id);
                    learners.insert(*id);
                }
                Step::Request(Request::ChangeMembers { voters, learners })
            }
            AdminCommand::Remove { id } => {
                if is_changing {
                    return wait_for_change();
                }
                if members.members().contains(id) {
                    voters.remove(id);
                    learners.remove(id);
                    return Step::Request(Request::ChangeMembers { voters, learners });
                }
                if directory.addresses.contains_key(id) { Step::Forget } else { Step::Done }
            }
            AdminCommand::Transfer { to } => {
                if *to == raft.id {
                    return Step::Done;
                }
                // The protocol would wait for the transferee to catch up, and accept no calls meanwhile.
                if members.voters.contains(to) && !raft.is_caught_up(*to) {
                    return Step::Wait(format!("node {to} does not answer, or lacks data"));
                }
                Step::Request(Request::TransferLeadership(*to))
            }
        }
    }
}

/// What a command waits for, or why it is refused, if the protocol has rejected its request.
pub(super) fn rejected(raft: &NodeRaft, request: Request, reason: RejectionReason) -> Step {
    match (reason, request) {
        (RejectionReason::InvalidTransferee, Request::TransferLeadership(to)) => {
            Step::Refuse(format!("node {to} does not vote, so it cannot lead"))
        }
        (RejectionReason::NoQuorum, Request::ChangeMembers { voters, .. }) if voters.is_empty() => {
            let id = raft.id;
            Step::Refuse(format!("node {id} is the only one that votes: add another one first"))
        }
        (RejectionReason::NoQuorum, Request::ChangeMembers { voters, .. }) => {
            let ready: BTreeSet<_> = voters.iter().filter(|id| raft.is_caught_up(**id)).collect();
            Step::Wait(format!(
                "the nodes {voters:?} would vote then, but only {ready:?} answer and have the data"
            ))
        }
        (RejectionReason::TransferInProgress, _) => {
            Step::Wait("the leadership is being transferred".into())
        }
        _ => Step::Wait("another change of the members is not complete".into()),
    }
}

/// The node that could take over from this leader with the least delay: a voter that answers, and has the
/// most of the log. One that is still loading its state is the last choice.
pub(super) fn successor(raft: &NodeRaft, known: &KnownNodes) -> Option<ReplicaID> {
    let Role::Leader { peers, .. } = &raft.role else { return None };
    let voters = &raft.log.membership().voters;
    let recently = raft.now.saturating_sub(*raft.election_timeout.start());
    let mut best = None;
    for (id, peer) in peers {
        if voters.contains(id) && peer.active_at >= recently {
            let has_state = known.get(*id).loading().is_none();
            best = best.max(Some((has_state, peer.matched, *id)));
        }
    }
    best.map(|(_, _, id)| id)
}
