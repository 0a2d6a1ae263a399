//! Changes of the cluster: a node is added, removed, or given the leadership.
//!
//! Each command takes several steps, and the leader may change meanwhile. So a command only says what must be
//! true at the end, and each leader takes the next step that is missing.

use super::ENTRIES_UNDERWAY;
use super::known_nodes::KnownNodes;
use crate::state::transition::{Directory, NodeRaft};
use crate::wire::frames::AdminCommand;
use little_raft::{Membership, Peer, ReplicaID, Request, Role};
use std::collections::{BTreeMap, BTreeSet};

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
        let Role::Leader { peers, .. } = &raft.role else {
            return Step::Wait("no node leads".into());
        };
        let members = raft.log.membership();
        let mut voters = members.voters.clone();
        let mut learners = members.learners.clone();
        let is_changing = is_changing_members(raft);
        let wait_for_change = || Step::Wait("another change of the members is not complete".into());
        let leads_and_leaves = match self {
            AdminCommand::Add { id, votes, .. } => !votes && *id == raft.id,
            AdminCommand::Remove { id } => *id == raft.id,
            AdminCommand::Transfer { .. } => false,
        };
        if leads_and_leaves && !is_changing && members.voters.len() > 1 {
            // A leader does not take its own vote away. It hands the leadership over, and the next one does.
            return match successor(raft, known) {
                Some(next) => transfer(raft, next),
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
                    if peers.get(id).is_none_or(|peer| is_behind(raft, peer)) {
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
                change_members(raft, peers, voters, learners)
            }
            AdminCommand::Remove { id } => {
                if is_changing {
                    return wait_for_change();
                }
                if members.members().contains(id) {
                    voters.remove(id);
                    learners.remove(id);
                    return change_members(raft, peers, voters, learners);
                }
                if directory.addresses.contains_key(id) { Step::Forget } else { Step::Done }
            }
            AdminCommand::Transfer { to } => {
                if *to == raft.id {
                    return Step::Done;
                }
                if !members.voters.contains(to) {
                    return Step::Refuse(format!("node {to} does not vote, so it cannot lead"));
                }
                let recently = raft.now.saturating_sub(*raft.election_timeout.start());
                let is_ready = |peer: &Peer| peer.followed_at >= recently && !is_behind(raft, peer);
                if !peers.get(to).is_some_and(is_ready) {
                    return Step::Wait(format!("node {to} does not answer, or lacks data"));
                }
                transfer(raft, *to)
            }
        }
    }
}

/// Asks for a handover, unless it is underway. Asking again would give it more time, and meanwhile no calls
/// are accepted.
fn transfer(raft: &NodeRaft, to: ReplicaID) -> Step {
    if is_handing_over(raft) {
        return Step::Wait("the leadership is being handed over".into());
    }
    Step::Request(Request::TransferLeadership(to))
}

/// Whether a change of the members may be in flight. A new leader knows that none is only when an
/// entry of its own term is committed.
pub(super) fn is_changing_members(raft: &NodeRaft) -> bool {
    let members = raft.log.membership();
    let is_committed = raft.log.membership_at(raft.commit) == members;
    !is_committed || raft.commit < raft.term_start || !members.outgoing.is_empty()
}

/// Whether this node leads, and is handing the leadership over.
pub(super) fn is_handing_over(raft: &NodeRaft) -> bool {
    matches!(raft.role, Role::Leader { next_leader: Some(_), .. })
}

/// Asks for these members, unless the cluster could commit nothing with them.
fn change_members(
    raft: &NodeRaft, peers: &BTreeMap<ReplicaID, Peer>, voters: BTreeSet<ReplicaID>,
    learners: BTreeSet<ReplicaID>,
) -> Step {
    if voters.is_empty() {
        let id = raft.id;
        return Step::Refuse(format!(
            "node {id} is the only one that votes: add another one first"
        ));
    }
    let recently = raft.now.saturating_sub(*raft.election_timeout.end());
    let least = raft.term_start.max(raft.commit.saturating_sub(ENTRIES_UNDERWAY));
    let is_ready = |id| match peers.get(&id) {
        Some(peer) => peer.matched >= least && peer.followed_at >= recently,
        None => id == raft.id,
    };
    let next = Membership { voters, learners, ..Membership::default() };
    if !next.reached_by_majority(is_ready) {
        let ready: BTreeSet<ReplicaID> =
            next.voters.iter().copied().filter(|id| is_ready(*id)).collect();
        return Step::Wait(format!(
            "the nodes {:?} would vote then, but only {ready:?} answer and have the data",
            next.voters
        ));
    }
    Step::Request(Request::ChangeMembers { voters: next.voters, learners: next.learners })
}

/// Whether a node lacks much of what is committed. A follower always lacks a little.
pub(crate) fn is_behind(raft: &NodeRaft, peer: &Peer) -> bool {
    peer.matched == 0 || peer.matched + 100 < raft.commit
}

/// The node that could take over from this leader with the least delay: a voter that answers, and has the
/// most of the log. One that is still loading its state is the last choice.
pub(super) fn successor(raft: &NodeRaft, known: &KnownNodes) -> Option<ReplicaID> {
    let Role::Leader { peers, .. } = &raft.role else { return None };
    let voters = &raft.log.membership().voters;
    let recently = raft.now.saturating_sub(*raft.election_timeout.start());
    let mut best = None;
    for (id, peer) in peers {
        if voters.contains(id) && peer.followed_at >= recently {
            let has_state = known.get(*id).loading().is_none();
            best = best.max(Some((has_state, peer.matched, *id)));
        }
    }
    best.map(|(_, _, id)| id)
}
