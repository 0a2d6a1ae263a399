//! Membership changes (§6) and leadership transfers (thesis §3.10), as clients ask for them.
//!
//! The server keeps nothing about a request. The request says what must hold at the end, whichever
//! node leads takes the next step that is missing, and the client asks again.

use super::Server;
use super::peers::{Peers, Probe};
use super::rosters::Rosters;
use super::upgrade::Upgrade;
use crate::codec::values::packed_unit;
use crate::config::NodeID;
use crate::proto::frame::{Code, Frame, Origin};
use crate::proto::log::{Endpoint, NodeRaft};
use crate::proto::message::AdminRequest;
use little_raft::{Membership, RejectionReason, ReplicaID, Request, Role};
use std::collections::BTreeSet;
use std::time::Duration;

/// Why a change is not complete.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Incomplete {
    /// A step has been taken, so it may complete without this client.
    InProgress(String),
    /// The next step is impossible at the moment.
    Blocked(String),
    /// The next step needs nodes that are down.
    Unavailable(String),
    /// The next step is impossible.
    Refused(String),
}

use Incomplete::{Blocked, InProgress, Refused, Unavailable};

/// A DNS name and a port.
const MAX_ADDRESS: usize = 260;

/// What the leader needs for one step.
pub(super) struct Admin<'a> {
    pub(super) now: Duration,
    pub(super) raft: &'a mut NodeRaft,
    pub(super) rosters: &'a mut Rosters,
    pub(super) peers: &'a mut Peers,
    pub(super) upgrade: &'a Upgrade,
}

impl Admin<'_> {
    /// Takes the next step, unless the change is complete.
    pub(super) fn step(&mut self, request: &AdminRequest) -> Result<(), Incomplete> {
        // What the next step is depends on the outcome of earlier ones, of earlier leaders too.
        if matches!(self.raft.role, Role::Leader { since, .. } if since > self.raft.commit) {
            return Err(Blocked("the leader is new".into()));
        }
        if self.raft.status().is_changing || self.rosters.latest_index() > self.raft.commit {
            return Err(Blocked("a membership change is not committed yet".into()));
        }
        match request {
            AdminRequest::Add { node, address, votes } => self.add(*node, address, *votes),
            AdminRequest::Remove { node } => self.remove(*node),
            AdminRequest::Transfer { to } => self.transfer(*to),
        }
    }

    /// Takes the next step for each node that asks to become a voter. Returns why one cannot.
    pub(super) fn admit_joiners(&mut self) -> Option<String> {
        let name = &self.peers.own().identity.cluster_name;
        let peers = self.peers.inbound().filter(|peer| peer.identity.cluster_name == *name);
        let joiners: Vec<_> = peers
            .filter_map(|peer| Some((peer.identity.node, peer.join_address.clone()?)))
            .collect();
        let mut obstacle = None;
        for (node, address) in joiners {
            let member = self.rosters.replica_of(self.raft, node);
            let member = member.and_then(|member| self.rosters.get(member));
            // A member with this node ID at another address may only be partitioned. If it has the
            // address of the joiner, the joiner has replaced it.
            let result = match member {
                Some(member) if member.address != address => Err(Refused(format!(
                    "a member with that ID is at {}. If that is lost: `add {node}={address}`",
                    member.address
                ))),
                _ => self.step(&AdminRequest::Add { node, address, votes: true }),
            };
            if let Err(Refused(reason) | Blocked(reason) | Unavailable(reason)) = result {
                obstacle = Some(format!("node {node} cannot join yet: {reason}"));
            }
        }
        obstacle
    }

    /// Takes the next step of these: probe the address, commit it, add a learner, wait until that
    /// has caught up, make it a voter.
    fn add(&mut self, node: NodeID, address: &str, votes: bool) -> Result<(), Incomplete> {
        let member = self.rosters.replica_of(self.raft, node);
        let endpoint = Endpoint { node, address: address.into() };
        let mut next = Membership::clone(self.raft.log.membership());
        // A voter at an unchanged address is not probed if it is this leader, or if it loses its
        // vote: then it may be down.
        let is_unmoved_voter =
            |id: &ReplicaID| self.rosters.get(*id) == Some(&endpoint) && next.voters.contains(id);
        let replica = match member.filter(is_unmoved_voter) {
            Some(voter) if !votes || voter == self.raft.id => voter,
            _ => self.identify(&endpoint, member, votes)?,
        };
        if self.rosters.get(replica) != Some(&endpoint) {
            self.rosters.propose(self.raft, replica, endpoint);
            return Err(InProgress("the address is not committed yet".into()));
        }
        if votes && next.voters.contains(&replica) {
            // Its handshake may be that of a process which has just lost its machine.
            if !self.raft.is_caught_up(replica) {
                return Err(Blocked(format!("node {node} does not answer, or lacks data")));
            }
            return Ok(());
        }
        if next.learners.contains(&replica) {
            // It may have the log, and be unable to apply it.
            let is_current = self.peers.info(replica).is_some_and(|peer| peer.is_current);
            if !is_current || !self.raft.is_caught_up(replica) {
                return Err(InProgress(format!("node {node} is catching up")));
            }
            if !votes {
                return Ok(());
            }
            next.learners.remove(&replica);
            next.voters.insert(replica);
        } else {
            // One joint change also takes out a lost replica with this node ID.
            next.voters.retain(|id| Some(*id) != member);
            next.learners.retain(|id| Some(*id) != member);
            next.learners.insert(replica);
        }
        self.change(next)
    }

    /// The replica that answers at an address, if it can take the place of `member`.
    fn identify(
        &mut self, endpoint: &Endpoint, member: Option<ReplicaID>, votes: bool,
    ) -> Result<ReplicaID, Incomplete> {
        let Endpoint { node, address } = endpoint;
        if address.len() > MAX_ADDRESS {
            return Err(Refused(format!("an address has at most {MAX_ADDRESS} bytes")));
        }
        if !self.peers.begin_probe(self.now, *node, address) {
            return Err(Blocked("many other nodes are being added".into()));
        }
        let peer = match self.peers.probe(*node, address) {
            Probe::Found(peer) => peer,
            Probe::Pending(reason) => return Err(Blocked(reason)),
            Probe::Mismatch(reason) => return Err(Refused(reason)),
        };
        let running = match member {
            Some(member) if member == self.raft.id => Some(self.peers.own()),
            Some(member) => self.peers.info(member),
            None => None,
        };
        if running.is_some_and(|it| it.identity.incarnation() != peer.identity.incarnation()) {
            return Err(Refused(format!(
                "node {node} is a member and runs, but another process answers at {address}: give \
                 a new node an ID of its own, or stop the old one first"
            )));
        }
        let replica = peer.identity.replica;
        if member != Some(replica) && self.raft.log.membership().members().contains(&replica) {
            return Err(Refused(format!(
                "the data directory of node {node} has the replica ID of a member: start it with \
                 an empty one"
            )));
        }
        if votes && !self.upgrade.is_past_barrier(self.raft) {
            return Err(Blocked("the leader still loads its state".into()));
        }
        match self.upgrade.lack_of(peer).filter(|_| votes) {
            Some(lack) => Err(Blocked(format!("node {node} {lack}"))),
            None => Ok(replica),
        }
    }

    fn remove(&mut self, node: NodeID) -> Result<(), Incomplete> {
        let Some(replica) = self.rosters.replica_of(self.raft, node) else { return Ok(()) };
        let mut next = Membership::clone(self.raft.log.membership());
        next.voters.remove(&replica);
        next.learners.remove(&replica);
        self.change(next)
    }

    fn change(&mut self, next: Membership) -> Result<(), Incomplete> {
        let Membership { voters, learners, .. } = next;
        if voters.is_empty() {
            let node = self.peers.own().identity.node;
            return Err(Refused(format!("node {node} is the only voter: add another one first")));
        }
        let is_up = |id: &ReplicaID| *id == self.raft.id || self.peers.connection_to(*id).is_some();
        let down = self.nodes(voters.iter().filter(|id| !is_up(id)));
        if 2 * down.len() >= voters.len() {
            let all = self.nodes(voters.iter());
            return Err(Unavailable(format!(
                "the nodes {all:?} would vote then, and without {down:?}, which cannot be reached, \
                 they are no quorum: remove or repair those first"
            )));
        }
        // A leader does not take its own vote away. The next one does.
        if !voters.contains(&self.raft.id) {
            if !transfer_leadership(self.raft, self.peers) {
                return Err(Blocked("no other node can take the leadership over".into()));
            }
            // The membership is unchanged, so the client may still report `NotDone`.
            return Err(Blocked("the leadership is being transferred".into()));
        }
        match self.raft.request(Request::ChangeMembers { voters: voters.clone(), learners }) {
            Ok(()) => Err(InProgress("the membership is not committed yet".into())),
            Err(RejectionReason::NoQuorum) => {
                let all = self.nodes(voters.iter());
                let ready = self.nodes(voters.iter().filter(|id| self.raft.is_caught_up(**id)));
                Err(Blocked(format!(
                    "the nodes {all:?} would vote then, but only {ready:?} answer and have the data"
                )))
            }
            Err(_) => Err(Blocked("the leadership is being transferred".into())),
        }
    }

    fn nodes<'a>(&self, replicas: impl Iterator<Item = &'a ReplicaID>) -> BTreeSet<NodeID> {
        replicas.filter_map(|replica| Some(self.rosters.get(*replica)?.node)).collect()
    }

    fn transfer(&mut self, to: NodeID) -> Result<(), Incomplete> {
        let voters = &self.raft.log.membership().voters;
        let Some(replica) = self.rosters.replica_of(self.raft, to).filter(|id| voters.contains(id))
        else {
            return Err(Refused(format!("node {to} does not vote, so it cannot lead")));
        };
        if replica == self.raft.id {
            return Ok(());
        }
        if self.peers.connection_to(replica).is_none() {
            return Err(Unavailable(format!("node {to} cannot be reached")));
        }
        if self.peers.info(replica).is_some_and(|peer| peer.is_stuck) {
            return Err(Refused(format!("node {to} is stuck in a call")));
        }
        // The core would wait for the transferee to catch up, and accept no commands meanwhile.
        if !self.raft.is_caught_up(replica) {
            return Err(Blocked(format!("node {to} does not answer, or lacks data")));
        }
        match self.raft.request(Request::TransferLeadership(replica)) {
            Ok(()) => Err(InProgress("the leadership is being transferred".into())),
            Err(_) => Err(Blocked("the leadership is being transferred".into())),
        }
    }
}

/// The voter that could take over from this leader with the least delay: it answers, is not
/// stuck, and has the most of the log. One that still loads its state is the last choice.
pub(super) fn successor(raft: &NodeRaft, peers: &Peers) -> Option<ReplicaID> {
    let Role::Leader { peers: progress, .. } = &raft.role else { return None };
    let recently = raft.now.saturating_sub(*raft.election_timeout.start());
    let rank = |id: &ReplicaID| {
        let progress = progress.get(id).filter(|progress| progress.active_at >= recently)?;
        let peer = peers.info(*id).filter(|peer| !peer.is_stuck)?;
        Some((peer.loading.is_none(), progress.matched, *id))
    };
    raft.log.membership().voters.iter().filter_map(rank).max().map(|(_, _, id)| id)
}

/// Transfers the leadership to the [`successor`]. Returns whether there is one.
pub(super) fn transfer_leadership(raft: &mut NodeRaft, peers: &Peers) -> bool {
    let Some(next) = successor(raft, peers) else { return false };
    // This is rejected while a transfer is in progress.
    let _ = raft.request(Request::TransferLeadership(next));
    true
}

impl Server {
    pub(super) fn admin(&mut self) -> Admin<'_> {
        let Server { raft, rosters, peers, upgrade, .. } = self;
        Admin { now: self.now.monotonic, raft, rosters, peers, upgrade }
    }

    pub(super) fn handle_admin(
        &mut self, origin: Origin, frame: Frame<'_>, request: &AdminRequest,
    ) {
        if !self.leads() {
            return self.forwarder.forward(origin, frame, Vec::new(), &mut self.io);
        }
        match self.admin().step(request) {
            Ok(()) => self.io.reply(origin, Code::Done, packed_unit()),
            Err(Incomplete::InProgress(reason)) => self.io.reply(origin, Code::InProgress, reason),
            Err(Incomplete::Blocked(reason)) => self.io.reply(origin, Code::Blocked, reason),
            Err(Incomplete::Unavailable(why)) => self.io.reply(origin, Code::Unavailable, why),
            Err(Incomplete::Refused(reason)) => self.io.reply(origin, Code::Refused, reason),
        }
        self.publish();
    }
}
