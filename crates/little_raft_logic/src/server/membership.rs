//! How this node comes to belong to a cluster, and when it stops taking part in one.
//!
//! ```text
//!            `bootstrap`            the first entry is durable
//!   Empty ──────────────► Founding ──────────────────────────► Member ◄──► Superseded
//!     └───────────────────────────────────────────────────────►
//!                    a member's roster lists our replica ID
//! ```
//!
//! `bootstrap`, `admin`, `moves`, `lone_move` and `forks` have the rules. This file applies them to
//! the server.

use super::admin::Admin;
use super::admin::Incomplete::{self, Blocked, Failed, InProgress, Refused};
use super::consensus::load_raft;
use super::io::Action;
use super::lone_move::LoneMove;
use super::moves::is_only_voter;
use super::reads::Read;
use super::rosters::Rosters;
use super::{Phase, Server, bootstrap, forks};
use crate::codec::values::packed_unit;
use crate::error::{Error, ErrorKind};
use crate::proto::frame::{Code, ConnectionID, Frame, Origin};
use crate::proto::handshake::PeerInfo;
use crate::proto::log::{Incarnation, NodeUpdate};
use crate::proto::message::{AdminRequest, BootstrapRequest, Chunk};
use little_raft::LogId;
use rand::RngExt;
use std::collections::BTreeSet;

/// The reply while we are still persisting a new cluster's first entry. We must not say yet that
/// the cluster exists. The operator would stop asking, and after a crash all nodes would be empty
/// again.
const STILL_FOUNDING: &str = "an earlier `bootstrap` has not finished yet: try again in a moment";

impl Server {
    pub(super) fn handle_peer_info(
        &mut self, connection: ConnectionID, is_dialed: bool, peer: PeerInfo,
    ) {
        if is_dialed {
            self.publisher.clear_stopped(peer.identity.node, &self.shared.metrics);
        }
        self.peers.handle_handshake(self.now.monotonic, connection, peer, &mut self.io);
        if let Some(original) = self.find_original() {
            return self.stop_as_clone(original.identity.incarnation());
        }
        self.update_phase();
        if !self.is_member() {
            self.publish();
        }
    }

    /// If this node is a clone, returns the copy that answers at its address and should stay.
    ///
    /// Finding another copy there is not enough, because we may be the one that has moved, and the old
    /// machine has booted again.
    fn find_original(&self) -> Option<&PeerInfo> {
        let own = self.peers.own();
        let other = self.peers.at(&own.entry()?.address)?;
        let has_missed_a_move = other.moves < own.moves;
        if !other.identity.is_clone_of(&own.identity) || has_missed_a_move {
            return None;
        }
        // Both copies of the only voter can elect themselves, so we give way at once.
        if is_only_voter(&self.raft) {
            return Some(other);
        }
        // Otherwise the other voters choose, by giving one copy a leader or by accepting it in a roll
        // call. Nobody listens to us until then, so it does no harm to wait.
        let is_chosen = self.schedule.has_had_leader || self.metadata.has_agreed_addresses();
        (other.leader.is_some() && !is_chosen).then_some(other)
    }

    pub(super) fn lone_move(&self) -> Option<LoneMove> {
        LoneMove::of(&self.raft, &self.peers)
    }

    /// Updates our routes and what we remember of our peers, and stops if one of them proves that
    /// our data directory is an old copy.
    pub(super) fn poll_peers(&mut self) {
        let now = self.now.monotonic;
        if let Some(node) = self.peers.poll(now, &self.config, &mut self.metadata, &mut self.io) {
            return self.stop_as_stale(&format!("node {node} has seen a later incarnation of it"));
        }
        self.metadata.record_committed_changes(&self.raft, &self.rosters);
        self.metadata.persist(&mut self.io);
    }

    pub(super) fn stop_as_stale(&mut self, proof: &str) {
        let error = self.metadata.mark_stale(proof, &self.config, &mut self.io);
        self.stop(Err(error));
    }

    fn stop_as_clone(&mut self, original: Incarnation) {
        // If our directory was copied from that very process, it lacks whatever the process has done
        // since. We record that, because the original may be down at our next start. In any other
        // case, we may be the copy that the operator wants to keep.
        if self.metadata.identity().history.contains(&original) {
            let node = self.config.node;
            return self.stop_as_stale(&format!(
                "node {node} is running twice, and was not stopped before this copy was made"
            ));
        }
        let text = format!(
            "node {} is running twice: another process with a copy of {} is listening at its \
             registered address. Keep whichever of the two has the latest data, and stop the other",
            self.config.node,
            self.config.data_dir.display()
        );
        self.stop(Err(Error::new(ErrorKind::StaleData, text)));
    }

    pub(super) fn tick_membership(&mut self) {
        let now = self.now.monotonic;
        self.bootstrap.tick(now, self.config.timeouts.request);
        self.upload.tick(now, self.config.timeouts.stalled_transfer);
        self.catch_up.tick(now, &self.raft);
        self.update_phase();
        if self.is_committed_member() {
            self.metadata.set_joined();
        }
        if !self.leads() {
            return;
        }
        // Most obstacles go away by themselves within a moment, and are not worth a warning.
        match self.admin().tick() {
            None => self.schedule.unobstructed_at = now,
            Some(_) if now - self.schedule.unobstructed_at <= self.config.timeouts.request => {}
            Some(obstacle) => self.schedule.obstacles.remind(now, &obstacle),
        }
    }

    /// Whether we or one of our peers know that our membership is committed.
    ///
    /// Our own log only shows that once we have caught up, which can take hours. If an operator
    /// removed us in the meantime, auto-join would take us for a new node and add us again.
    fn is_committed_member(&self) -> bool {
        let own = self.raft.log.membership_at(self.raft.commit).members();
        let mut reported = self.peers.dialed().filter_map(|peer| peer.committed_members.as_ref());
        own.contains(&self.raft.id) || reported.any(|members| members.contains(&self.raft.id))
    }

    fn update_phase(&mut self) {
        match self.phase {
            Phase::Empty(_) => self.join_or_wait(),
            // Restoring an old backup must never stop a cluster that is running, so only nodes that
            // have had no leader since they started give way.
            Phase::Member if !self.schedule.has_had_leader && self.peers.leader().is_none() => {
                if let Some(successor) = self.find_successor() {
                    self.phase = Phase::Superseded(successor.identity.node);
                }
            }
            // We only have routes to members of our own cluster. If one of them is the leader, our
            // cluster is running after all, so we take part in it again.
            Phase::Superseded(_) if self.peers.leader().is_some() => self.phase = Phase::Member,
            _ => {}
        }
    }

    /// Looks for a node that was restored from a backup of our cluster, and has taken the place of
    /// a member. At any other address, it is just somebody's test of that backup.
    fn find_successor(&self) -> Option<&PeerInfo> {
        let own = self.peers.own();
        let listed = own.members.values().filter_map(|it| self.config.seeds.get(&it.node));
        let addresses = own.members.values().map(|it| &it.address).chain(listed);
        addresses.filter_map(|it| self.peers.at(it)).find(|peer| forks::is_successor(peer, own))
    }

    /// On an empty node, joins the cluster of any peer whose roster lists us. Failing that, tries
    /// to found a cluster if the node is configured to, and otherwise notes what we are waiting
    /// for.
    fn join_or_wait(&mut self) {
        let lists_us = |peer: &&PeerInfo| {
            let entry = peer.members.get(&self.raft.id);
            peer.identity.cluster_name == self.config.cluster
                && entry.is_some_and(|entry| entry.node == self.config.node)
        };
        let cluster = self.peers.inbound().filter(lists_us).find_map(|it| it.identity.cluster);
        if let Some(cluster) = cluster {
            self.metadata.join(cluster);
            self.phase = Phase::Member;
            return;
        }
        let mut notice = bootstrap::waiting_for(&self.config, &self.peers);
        if self.config.bootstraps || (self.config.is_standalone && !self.config.auto_joins) {
            let request = BootstrapRequest::new(self.random.random());
            match self.found_cluster(&request) {
                Ok(()) => return,
                Err(_) if bootstrap::find_cluster_member(&self.config, &self.peers).is_some() => {}
                Err(obstacle) => {
                    notice = format!("is empty, and is trying to bootstrap: {}", obstacle.reason());
                }
            }
        }
        self.phase = Phase::Empty(notice);
    }

    pub(super) fn handle_chunk(&mut self, origin: Origin, chunk: &Chunk<'_>) {
        match self.phase {
            Phase::Empty(_) => {
                self.upload.handle_chunk(self.now.monotonic, origin, chunk, &mut self.io);
                if let Some(file) = self.upload.file() {
                    self.files.add(&file.name);
                }
            }
            Phase::Founding { .. } => self.io.reply(origin, Code::Refused, STILL_FOUNDING),
            _ => self.io.reply(origin, Code::Refused, bootstrap::has_data(self.config.node)),
        }
    }

    /// Takes the next step of a `bootstrap` request. The request carries the ID of the new cluster,
    /// which lets us tell a retry from an attempt to bootstrap a cluster that already existed.
    fn handle_bootstrap(&mut self, request: &BootstrapRequest) -> Result<(), Incomplete> {
        let cluster = match &self.phase {
            Phase::Empty(_) => {
                self.found_cluster(request)?;
                Some(request.cluster)
            }
            Phase::Founding { cluster, .. } if *cluster != request.cluster => {
                return Err(Blocked(STILL_FOUNDING.into()));
            }
            Phase::Founding { cluster, .. } => Some(*cluster),
            _ => self.metadata.cluster(),
        };
        if cluster != Some(request.cluster) {
            return Err(Refused(bootstrap::has_data(self.config.node)));
        }
        // This is the cluster that the client asked for. What remains is to wait until it can serve
        // calls, which takes a migration if the program is newer than the data.
        if let Some(error) = self.upgrade.migration_error() {
            return Err(Failed(format!(
                "{error}. The cluster has its data, but cannot serve it yet. Either run a program \
                 that needs no migration, or fix the migration and run `migrate`"
            )));
        }
        if self.leader().is_none() || !self.upgrade.has_enabled_capabilities() {
            return Err(InProgress("the new cluster has no leader yet".into()));
        }
        for (replica, entry) in self.rosters.members(&self.raft) {
            let is_current = self.peers.info(replica).is_some_and(|peer| peer.is_current);
            if replica != self.raft.id && !is_current {
                return Err(InProgress(format!("node {} does not have the data yet", entry.node)));
            }
        }
        Ok(())
    }

    /// Takes the next step towards founding a cluster. Returns `Ok` once we have begun to write its
    /// first entry.
    fn found_cluster(&mut self, request: &BootstrapRequest) -> Result<(), Incomplete> {
        let now = self.now.monotonic;
        if let Some(backup) = &request.backup {
            if !self.upload.confirm(now, &backup.file) {
                return Err(Refused("the node no longer has the backup: try again".into()));
            }
            if backup.version > self.upgrade.program.version {
                return Err(Refused(format!(
                    "the backup has cluster version {}, which is too new for this program",
                    backup.version
                )));
            }
        }
        let roster =
            self.bootstrap.step(now, request, &self.config, &mut self.peers, &mut self.io)?;
        let nodes: BTreeSet<_> = roster.replicas.values().map(|entry| entry.node).collect();
        info!("bootstrapping a new cluster with nodes {nodes:?}");
        let update = bootstrap::first_update(self.now, roster, request.backup.as_ref());
        self.io.push(Action::PersistLog(update.clone()));
        self.phase = Phase::Founding { cluster: request.cluster, update };
        Ok(())
    }

    /// Called when the first update of the new cluster is durable. Restarts the core from it.
    pub(super) fn finish_founding(&mut self, update: NodeUpdate) {
        let seed = self.random.random();
        match load_raft(&self.config, self.raft.id, Some(update), LogId::default(), seed) {
            Ok(raft) => self.raft = raft,
            Err(error) => return self.stop(Err(error)),
        }
        self.rosters = Rosters::of(&self.raft);
        self.phase = Phase::Member;
        if let Some(roster) = self.rosters.latest() {
            self.metadata.join(roster.cluster);
        }
        // The other nodes have empty logs, so they don't know that they are voters and cannot
        // campaign. There is no risk of a split vote, so instead of an election timeout we only
        // wait for the connections to come up.
        self.raft.campaign_at(self.now.monotonic + self.config.timeouts.heartbeat);
    }

    fn admin(&mut self) -> Admin<'_> {
        let Server { raft, rosters, peers, upgrade, catch_up, config, .. } = self;
        let limit = config.timeouts.max_clock_skew;
        let time_reset_target = self.clock.time_reset_target(self.now, raft, limit);
        let now = self.now.monotonic;
        Admin { now, raft, rosters, peers, upgrade, catch_up, config, time_reset_target }
    }

    pub(super) fn handle_admin(
        &mut self, origin: Origin, frame: Frame<'_>, request: &AdminRequest,
    ) {
        let result = match request {
            AdminRequest::Bootstrap(request) => self.handle_bootstrap(request),
            _ if self.leads() => self.admin().handle(request),
            _ => return self.forwarder.forward(origin, frame, Vec::new(), &mut self.io),
        };
        // Adding or moving a node removes its previous replica if a different one answers for it now.
        let may_remove = matches!(
            request,
            AdminRequest::Remove { .. }
                | AdminRequest::Add { .. }
                | AdminRequest::AddInTerm { .. }
                | AdminRequest::MoveInTerm { .. }
        );
        match result {
            Ok(()) if matches!(request, AdminRequest::Bootstrap(_)) => {
                self.io.reply(origin, Code::Done, packed_unit());
            }
            // The operator is about to discard the replica, so a crash must not make us count on it again.
            Ok(()) if may_remove && !self.metadata.has_recorded_membership(&self.raft) => {
                self.io.reply(origin, Code::InProgress, "the leader is still storing the change");
            }
            // Concluding that there is nothing left to do is a read, and could be stale. For
            // example, we may have been deposed, and the new leader may have added the node that we
            // are asked to remove. So we confirm our leadership before we reply (thesis §6.4).
            Ok(()) => self.reads.add_linearizable(self.now.monotonic, Read::Admin(origin)),
            Err(incomplete) => self.io.reply(origin, incomplete.code(), incomplete.reason()),
        }
        self.publish();
    }
}
