//! Membership changes (§6) and leadership transfers (thesis §3.10).
//!
//! The server queues no requests. A request describes the desired end state, the current leader
//! takes the next missing step, and the client keeps asking until no step is left. What the leader
//! keeps in between (probes, the progress check, the ID of a `Migrate`) can be lost at any time.
//!
//! `add` covers several cases, depending on what answers at the address:
//!
//! | At the address | Its node ID | What happens |
//! |---|---|---|
//! | a replica that is no member | is new | it becomes a learner |
//! | a replica that is no member | is a member's | it becomes a learner, and that member is taken out |
//! | a member | is its own | the roster gets the new role |
//!
//! The second case replaces a lost disk, and it is also how a node moves: at a new address, its
//! data directory is a new replica (see `identity`), which happens to have most of the log already.
//!
//! A new voter first catches up as a learner (thesis §4.2.1), and the operator's client may be gone
//! by the time it has. So the roster records that the learner should vote, and any leader promotes
//! such learners without being asked.

use super::catch_up::CatchUp;
use super::incomplete::{Incomplete, blocked, in_progress, refused, unavailable};
use super::peers::{Peers, Probe};
use super::progress_check::ProgressCheck;
use super::upgrade::Upgrade;
use crate::config::{Config, NodeID};
use crate::fsm::service::version_of;
use crate::logging::trace_rule;
use crate::proto::frame::Code;
use crate::proto::handshake::{Identity, Join, PeerInfo};
use crate::proto::log::{NodeRaft, RosterEntry};
use crate::proto::message::AdminRequest;
use crate::server::calls::proposals::Proposals;
use crate::server::log::rosters::Rosters;
use crate::time::Warning;
use little_raft::{Membership, RejectionReason, ReplicaID, Request, Role};
use std::collections::BTreeSet;
use std::time::Duration;

/// The longest DNS name has 253 bytes, and the rest is for the port.
const MAX_ADDRESS: usize = 260;
const NOT_COMMITTED: &str = "the membership is not committed yet";

/// Checks that an address is short enough for a roster, which has to fit into a handshake.
pub(crate) fn check_address(address: &str) -> Result<(), Incomplete> {
    if address.len() > MAX_ADDRESS {
        return Err(refused(format!("an address can be at most {MAX_ADDRESS} bytes long")));
    }
    Ok(())
}

/// Warns about whatever holds up a promotion or an auto-join, since no client hears of it.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    /// The last tick at which we were the leader and had no obstacle.
    unobstructed_at: Duration,
    warning: Warning,
}

impl Obstacles {
    /// Most obstacles go away by themselves, so we only warn once they have outlasted `grace`.
    pub(crate) fn report(&mut self, now: Duration, obstacle: Option<String>, grace: Duration) {
        match obstacle {
            None => self.unobstructed_at = now,
            Some(_) if now - self.unobstructed_at <= grace => {}
            Some(obstacle) => self.warning.remind(now, &obstacle),
        }
    }
}

/// The parts of the server that the leader borrows to take one step of a change.
pub(crate) struct Admin<'a> {
    pub(crate) now: Duration,
    pub(crate) raft: &'a mut NodeRaft,
    pub(crate) rosters: &'a mut Rosters,
    pub(crate) peers: &'a mut Peers,
    pub(crate) upgrade: &'a mut Upgrade,
    pub(crate) catch_up: &'a CatchUp,
    pub(crate) progress_check: &'a mut ProgressCheck,
    pub(crate) proposals: &'a mut Proposals,
    pub(crate) config: &'a Config,
    /// The time on the clocks of a quorum, if the cluster time is far ahead of it.
    pub(crate) time_reset_target: Option<u64>,
}

impl Admin<'_> {
    /// Takes the next step of a client's request. Returns `Ok` once the change is complete.
    pub(crate) fn handle(&mut self, request: &AdminRequest) -> Result<(), Incomplete> {
        match *request {
            AdminRequest::AddInTerm { term, .. } if term != self.raft.term => {
                Err(refused(format!("the request was meant for the leader of term {term}")))
            }
            AdminRequest::Add { node, ref address, votes }
            | AdminRequest::AddInTerm { node, ref address, votes, .. } => {
                let wanted = RosterEntry { node, address: address.clone(), should_vote: votes };
                match self.add(&wanted) {
                    // Once a promotion is in the roster, the leader keeps pursuing it even if the
                    // client gives up. So whatever the obstacle, we must not tell the client that
                    // its request had no effect.
                    Err(obstacle) if self.pending_promotions().contains(&wanted) => {
                        Err(in_progress(obstacle.reason()))
                    }
                    result => result,
                }
            }
            AdminRequest::Bootstrap(_) => unreachable!("`handle_bootstrap` takes these"),
            AdminRequest::Remove { node } => self.check_settled().and_then(|()| self.remove(node)),
            AdminRequest::Transfer { to } => self.check_settled().and_then(|()| self.transfer(to)),
            AdminRequest::ResetTime => self.check_settled().and_then(|()| self.reset_time()),
            AdminRequest::Migrate { id } => self.check_settled().and_then(|()| self.migrate(id)),
        }
    }

    fn check_settled(&self) -> Result<(), Incomplete> {
        // The next step depends on how the earlier ones turned out, including those of earlier
        // leaders. We only know that once the first entry of our term, at index `since`, is
        // committed, along with any change that is in progress.
        if matches!(self.raft.role, Role::Leader { since, .. } if since > self.raft.commit) {
            return Err(blocked("the leader has only just been elected"));
        }
        if self.raft.status().is_changing || self.rosters.latest_index() > self.raft.commit {
            return Err(blocked("a membership change is not committed yet"));
        }
        Ok(())
    }

    /// Takes the next step towards the next cluster version. If no member that we can reach offers
    /// one, there is nothing left to do. That is also how the request completes after a successful
    /// migration.
    fn migrate(&mut self, id: u64) -> Result<(), Incomplete> {
        if self.upgrade.is_migration_pending() {
            return Err(in_progress("the migration is running"));
        }
        if !self.upgrade.has_applied_term(self.raft) {
            return Err(blocked("the leader has only just been elected"));
        }
        let next = self.upgrade.version() + 1;
        let mut members = self.raft.log.membership().members();
        let programs = members.iter().filter_map(|id| self.info(*id));
        let mut offered = programs.flat_map(|info| &info.capabilities);
        let Some(capability) = offered.find(|it| version_of(it) == Some(next)) else {
            return Ok(());
        };
        // Narrow `members` down to those that hold the migration up.
        members.retain(|id| self.info(*id).is_none_or(|it| !it.capabilities.contains(capability)));
        if !members.is_empty() {
            let old = self.nodes(members.iter());
            return Err(unavailable(format!(
                "nodes {old:?} are not responding, or are running a program without `{capability}`"
            )));
        }
        self.upgrade.request_migration(id)?;
        Err(in_progress("the migration is about to begin"))
    }

    fn reset_time(&mut self) -> Result<(), Incomplete> {
        // After a restart, only the state knows the latest cluster time. Until it has caught up,
        // we could wrongly conclude that there is nothing to reset.
        if !self.upgrade.has_applied_term(self.raft) {
            return Err(blocked("the leader has only just been elected"));
        }
        let Some(clocks) = self.time_reset_target else { return Ok(()) };
        self.rosters.propose_time_reset(self.raft, clocks);
        Err(in_progress("the new time is not committed yet"))
    }

    /// Advances the changes that need no client: promotions and auto-joins. If one of them is held
    /// up, returns the reason.
    pub(crate) fn tick(&mut self) -> Option<String> {
        let mut obstacle = None;
        let mut wanted = self.pending_promotions();
        for peer in self.peers.inbound() {
            match self.join_request(peer) {
                Ok(entry) => wanted.extend(entry),
                Err(reason) => obstacle = Some(reason),
            }
        }
        for entry in wanted {
            if let Err(incomplete) = self.add(&entry)
                && incomplete.code() != Code::InProgress
            {
                let reason = incomplete.reason();
                obstacle = Some(format!("node {} cannot become a voter yet: {reason}", entry.node));
            }
        }
        obstacle
    }

    /// The handshake of a member that we can reach, which may be this node.
    fn info(&self, replica: ReplicaID) -> Option<&PeerInfo> {
        if replica == self.raft.id { Some(self.peers.own()) } else { self.peers.info(replica) }
    }

    /// The learners that the roster says should vote.
    fn pending_promotions(&self) -> Vec<RosterEntry> {
        let learners = self.raft.log.membership().learners.iter();
        let entries = learners.filter_map(|learner| self.rosters.get(*learner));
        entries.filter(|entry| entry.should_vote).cloned().collect()
    }

    /// The member with this node ID.
    fn member(&self, node: NodeID) -> Option<(ReplicaID, &RosterEntry)> {
        let replica = self.rosters.replica_of(self.raft, node)?;
        Some((replica, self.rosters.get(replica)?))
    }

    /// If `peer` has auto-join enabled and is not a member, returns the entry that it should get.
    fn join_request(&self, peer: &PeerInfo) -> Result<Option<RosterEntry>, String> {
        let Identity { cluster_name, node, address, replica, .. } = &peer.identity;
        let is_member = self.raft.log.membership().members().contains(replica);
        if peer.join.is_none() || is_member || *cluster_name != self.config.cluster {
            return Ok(None);
        }
        let should_vote = match self.member(*node) {
            // At the same address, we can be sure that the member is gone. At another one, it may
            // just be partitioned.
            Some((member, entry))
                if peer.identity.is_at(&entry.address) || self.has_moved(member, entry, peer) =>
            {
                entry.should_vote
            }
            Some((_, entry)) => {
                return Err(format!(
                    "node {node} at {address} is asking to join, but a member with that ID is at \
                     {}. If that one is gone for good, run `add {node}={address}`",
                    entry.address
                ));
            }
            None if peer.join == Some(Join::Returning) => return Ok(None),
            None => true,
        };
        Ok(Some(RosterEntry { node: *node, address: address.clone(), should_vote }))
    }

    /// Whether `peer` is what has become of `member`: we know that it has the latest copy of its
    /// data directory, and the member has been gone for longer than a restart takes.
    fn has_moved(&self, member: ReplicaID, entry: &RosterEntry, peer: &PeerInfo) -> bool {
        let outage = self.peers.down_since(member).map(|since| self.now - since);
        let own = &self.peers.own().identity;
        peer.identity.has_directory_of(member, entry)
            && own.met(member).is_some()
            && peer.is_latest_copy_of(member, own)
            && outage > Some(self.config.timeouts.peer_silence)
    }

    /// Takes the next of these steps: probe the address, list the replica in the roster and make it
    /// a learner, wait until it has caught up, make it a voter.
    fn add(&mut self, wanted: &RosterEntry) -> Result<(), Incomplete> {
        self.check_settled()?;
        let &RosterEntry { node, ref address, should_vote } = wanted;
        if self.config.is_standalone {
            let advice = "the leader was started without a list of nodes, so if it lost its disk it \
                          would found a second cluster. Restart it with a list first, and run \
                          `bootstrap --in-place` if that changes its address";
            return Err(refused(advice));
        }
        let member = self.rosters.replica_of(self.raft, node);
        let membership = self.raft.log.membership().clone();
        // We normally probe the address to find out which replica is there. There are two
        // exceptions, both for a voter whose address stays the same. The leader does not have to
        // probe itself, and demoting a voter has to work even while it is down.
        let voter = member.filter(|id| membership.voters.contains(id));
        let replica = if let Some(voter) = voter
            && self.rosters.get(voter).is_some_and(|it| it.address.eq_ignore_ascii_case(address))
            && (!should_vote || voter == self.raft.id)
        {
            voter
        } else {
            self.identify(node, address, should_vote, member)?
        };
        let entry = wanted.clone();
        if !membership.members().contains(&replica) {
            self.admit(replica, entry, member)
        } else if !should_vote && membership.voters.contains(&replica) {
            self.demote(replica, entry)
        } else if self.update_roster(replica, entry.clone()) {
            Err(in_progress("the roster is not committed yet"))
        } else {
            self.finish_adding(replica, &entry)
        }
    }

    /// Appends a roster with `entry`, unless the latest one has it. Returns true if it did.
    fn update_roster(&mut self, replica: ReplicaID, entry: RosterEntry) -> bool {
        let is_new = self.rosters.get(replica) != Some(&entry);
        if is_new {
            self.rosters.propose(self.raft, replica, entry);
        }
        is_new
    }

    /// Makes a new replica a learner. If its node ID belongs to a `lost` replica, the same joint
    /// change removes that one.
    fn admit(
        &mut self, replica: ReplicaID, entry: RosterEntry, lost: Option<ReplicaID>,
    ) -> Result<(), Incomplete> {
        self.update_roster(replica, entry);
        // Append the membership right after the roster, so that the change completes even if the
        // client disappears now.
        let mut next = Membership::clone(self.raft.log.membership());
        next.voters.retain(|id| Some(*id) != lost);
        next.learners.retain(|id| Some(*id) != lost);
        next.learners.insert(replica);
        self.append_membership(next)?;
        Err(in_progress(NOT_COMMITTED))
    }

    fn demote(&mut self, replica: ReplicaID, entry: RosterEntry) -> Result<(), Incomplete> {
        let mut next = Membership::clone(self.raft.log.membership());
        next.voters.remove(&replica);
        next.learners.insert(replica);
        // Only update the roster if the core accepts the change. After a refusal, it would
        // otherwise say that this voter should not vote, and auto-join would act on that later.
        self.append_membership(next)?;
        self.update_roster(replica, entry);
        Err(in_progress(NOT_COMMITTED))
    }

    /// Waits until a member has caught up, and then promotes it if it should vote and does not yet.
    /// A new voter must not stall the quorum, so its state has to be current, its log close to
    /// ours, its disk able to take a checkpoint, and it has to pass the progress check.
    fn finish_adding(&mut self, replica: ReplicaID, entry: &RosterEntry) -> Result<(), Incomplete> {
        let RosterEntry { node, should_vote, .. } = entry;
        let mut next = Membership::clone(self.raft.log.membership());
        let keeps_vote = next.voters.contains(&replica);
        // Having the log is not enough, because the node may be unable to apply it, or may have
        // just gone down. A node that has moved is current from the start, but only with its old
        // log.
        let is_current =
            self.info(replica).is_some_and(|peer| peer.is_current && peer.entry().is_some());
        if !is_current || !self.catch_up.has_caught_up(self.now, self.raft, replica) {
            // `InProgress` tells the client that its request may have had an effect, which is true
            // of a node that we are adding. For an existing voter we are only waiting, so `Blocked`
            // lets the client give up.
            return Err(match keeps_vote {
                true => blocked(format!("node {node} is not responding, or has not caught up")),
                false => in_progress(format!("node {node} is catching up")),
            });
        }
        if keeps_vote || !should_vote {
            return Ok(());
        }
        if self.info(replica).is_some_and(|peer| peer.cannot_checkpoint) {
            return Err(blocked(format!(
                "node {node} cannot write its next checkpoint: look at its status and its disk space"
            )));
        }
        if !self.poll_progress_check().contains(&replica) {
            return Err(in_progress(format!("node {node} is catching up")));
        }
        next.learners.remove(&replica);
        next.voters.insert(replica);
        self.append_membership(next)?;
        Err(in_progress(NOT_COMMITTED))
    }

    /// Probes `address`, and returns the replica that answers there if it may be added. `member` is
    /// the replica that currently has this node ID, if any.
    fn identify(
        &mut self, node: NodeID, address: &str, should_vote: bool, member: Option<ReplicaID>,
    ) -> Result<ReplicaID, Incomplete> {
        check_address(address)?;
        if !self.peers.begin_probe(self.now, node, address, self.config) {
            return Err(blocked("too many other nodes are being added"));
        }
        let peer = match self.peers.probe(node, address) {
            Probe::Found(peer) => peer,
            Probe::Pending(reason) => return Err(blocked(reason)),
            Probe::Mismatch(reason) => return Err(refused(reason)),
        };
        let running = member.and_then(|member| self.info(member));
        if running.is_some_and(|it| it.incarnation() != peer.incarnation()) {
            return Err(refused(format!(
                "node {node} is already a running member, but a different process answers at \
                 {address}: give the new node an ID of its own, or stop the old one first"
            )));
        }
        let replica = peer.identity.replica;
        if member != Some(replica) && self.raft.log.membership().members().contains(&replica) {
            return Err(refused(format!(
                "the data directory of node {node} has the same replica ID as an existing member: \
                 start it with an empty one"
            )));
        }
        if member != Some(replica) {
            self.check_history(peer)?;
        }
        if should_vote && !self.upgrade.has_applied_term(self.raft) {
            return Err(blocked("the leader is still loading its state"));
        }
        match self.upgrade.lack_of(peer) {
            Some(lack) if should_vote => Err(blocked(format!("node {node} {lack}"))),
            _ => Ok(replica),
        }
    }

    /// Refuses a newcomer that has met another copy of one of our members. It may have got its log
    /// from a clone of this whole cluster, with different entries under the same terms and indices,
    /// and Raft would not notice that.
    ///
    /// A member may just not have read the newcomer's handshake yet, so we let the client ask
    /// again.
    fn check_history(&self, newcomer: &PeerInfo) -> Result<(), Incomplete> {
        let Identity { node, address, .. } = &newcomer.identity;
        for member in self.raft.log.membership().members() {
            if self.info(member).is_some_and(|it| !it.is_latest_copy_of(member, &newcomer.identity))
            {
                return Err(unavailable(format!(
                    "node {node} at {address} seems to have talked to another copy of this cluster: \
                     start it with an empty data directory"
                )));
            }
        }
        Ok(())
    }

    fn remove(&mut self, node: NodeID) -> Result<(), Incomplete> {
        let Some(replica) = self.rosters.replica_of(self.raft, node) else { return Ok(()) };
        let mut next = Membership::clone(self.raft.log.membership());
        next.voters.remove(&replica);
        next.learners.remove(&replica);
        self.append_membership(next)?;
        Err(in_progress(NOT_COMMITTED))
    }

    /// Asks the core for a new membership, unless that would leave the cluster without a quorum.
    fn append_membership(&mut self, next: Membership) -> Result<(), Incomplete> {
        let Membership { voters, learners, .. } = next;
        if voters.is_empty() {
            let node = self.peers.own().identity.node;
            return Err(refused(format!("node {node} is the only voter: add another one first")));
        }
        let is_up = |id: &ReplicaID| *id == self.raft.id || self.peers.connection_to(*id).is_some();
        let down = self.nodes(voters.iter().filter(|id| !is_up(id)));
        // The voters that are up must be a majority.
        if 2 * down.len() >= voters.len() {
            let all = self.nodes(voters.iter());
            return Err(unavailable(format!(
                "the voters would be {all:?}, but they cannot form a quorum while {down:?} cannot \
                 be reached: remove or repair those nodes first"
            )));
        }
        // A leader never removes or demotes itself. It hands over, and the next leader makes the
        // change.
        if !voters.contains(&self.raft.id) {
            if !transfer_leadership(self.raft, self.peers) {
                return Err(blocked("no other node can take over as leader"));
            }
            // The membership is unchanged, so the client may still report `NotDone`.
            return Err(blocked("the leadership is being transferred"));
        }
        if voters != self.raft.log.membership().voters {
            self.check_quorum(&voters)?;
        }
        match self.raft.request(Request::ChangeMembers { voters, learners }) {
            Ok(()) => Ok(()),
            Err(RejectionReason::NoQuorum) => Err(blocked("the new voters are catching up")),
            Err(_) => Err(blocked("the leadership is being transferred")),
        }
    }

    /// Checks that a majority of the new `voters` stores and applies entries.
    fn check_quorum(&mut self, voters: &BTreeSet<ReplicaID>) -> Result<(), Incomplete> {
        let unproven = voters - self.poll_progress_check();
        if 2 * unproven.len() < voters.len() {
            return Ok(());
        }
        let all = self.nodes(voters.iter());
        let unproven = self.nodes(unproven.iter());
        Err(blocked(format!(
            "the voters would be {all:?}, but {unproven:?} have not applied the latest entries yet. If \
             they are stuck, remove those nodes first, or repair and restart them"
        )))
    }

    /// Begins or continues the progress check, and returns the members that have passed it so far.
    fn poll_progress_check(&mut self) -> &BTreeSet<ReplicaID> {
        // A node that has restarted since it passed may now be loading its state for minutes.
        let is_running = |id| self.peers.info(id).is_some_and(|peer| peer.loading.is_none());
        self.progress_check.retain(|id| id == self.raft.id || is_running(id));
        self.progress_check.poll(self.now, self.raft, self.proposals, &self.config.timeouts)
    }

    fn nodes<'a>(&self, replicas: impl Iterator<Item = &'a ReplicaID>) -> BTreeSet<NodeID> {
        replicas.filter_map(|replica| Some(self.rosters.get(*replica)?.node)).collect()
    }

    fn transfer(&mut self, to: NodeID) -> Result<(), Incomplete> {
        let voters = &self.raft.log.membership().voters;
        let Some(replica) = self.rosters.replica_of(self.raft, to).filter(|id| voters.contains(id))
        else {
            return Err(refused(format!(
                "node {to} is not a voter, so it cannot become the leader"
            )));
        };
        if replica == self.raft.id {
            return Ok(());
        }
        if self.peers.connection_to(replica).is_none() {
            return Err(unavailable(format!("node {to} cannot be reached")));
        }
        if self.peers.info(replica).is_some_and(|peer| peer.is_stuck) {
            return Err(refused(format!("node {to} is stuck in a call")));
        }
        // The core would wait for the transferee to catch up, and accept no commands meanwhile.
        if !self.poll_progress_check().contains(&replica) || !self.raft.is_caught_up(replica) {
            return Err(blocked(format!("node {to} is not responding, or has not caught up")));
        }
        match self.raft.request(Request::TransferLeadership(replica)) {
            Ok(()) => Err(in_progress("the leadership is being transferred")),
            Err(_) => Err(blocked("the leadership is being transferred")),
        }
    }
}

/// The voter that could take over from this leader with the least delay: it responds, its state is
/// neither loading nor stuck, and it has the highest match index (thesis §3.10).
fn next_leader(raft: &NodeRaft, peers: &Peers) -> Option<ReplicaID> {
    let Role::Leader { peers: progress, .. } = &raft.role else { return None };
    let recently = raft.now.saturating_sub(*raft.election_timeout.start());
    let rank = |id: &ReplicaID| {
        let progress = progress.get(id).filter(|progress| progress.active_at >= recently)?;
        let peer = peers.info(*id)?;
        (!peer.is_stuck && peer.loading.is_none()).then_some((progress.matched, *id))
    };
    raft.log.membership().voters.iter().filter_map(rank).max().map(|(_, id)| id)
}

/// Transfers the leadership to the [`next_leader`]. Returns whether there is one.
#[track_caller]
pub(crate) fn transfer_leadership(raft: &mut NodeRaft, peers: &Peers) -> bool {
    let Some(next) = next_leader(raft, peers) else { return false };
    trace_rule();
    // The core rejects this if a transfer is already in progress, which is fine.
    let _ = raft.request(Request::TransferLeadership(next));
    true
}
