//! How this node comes to belong to a cluster, and when it stops taking part in one.
//!
//! ```text
//!            `bootstrap`            the log and the metadata are durable
//!   Empty ──────────────► Founding ─────────────────────────────────────► Member ◄──► Superseded
//!     │                       ▲                                            ▲  │            │
//!     │                       └─────────── `bootstrap --in-place` ─────────│──┴────────────┘
//!     └──────────────── a member's roster lists our replica ID ────────────┘
//! ```
//!
//! `identity`, `bootstrap`, `in_place` and `admin` have the rules. This file applies them to the
//! server.

use super::admin::Admin;
use super::bootstrap::{Bootstrap, Founder, Listed};
use super::consensus::{last_queued, load_raft};
use super::incomplete::{Incomplete, blocked, failed, in_progress, refused};
use super::io::{Action, Party};
use super::reads::Read;
use super::{Phase, Server, bootstrap, in_place};
use crate::codec::encoding::encoded;
use crate::codec::values::packed_unit;
use crate::error::{Error, ErrorKind};
use crate::logging::trace_rule;
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, Origin};
use crate::proto::handshake::{Identity, PeerInfo};
use crate::proto::log::{NodeEntry, NodeUpdate};
use crate::proto::message::{AdminRequest, BootstrapRequest, Chunk};
use rand::RngExt;

/// The reply while we are still persisting a new cluster's first entry. We must not say yet that
/// the cluster exists. The operator would stop asking, and after a crash all nodes would be empty
/// again.
const STILL_FOUNDING: &str = "an earlier `bootstrap` has not finished yet: try again in a moment";
const NO_LEADER_YET: &str = "the new cluster has no leader yet";

impl Server {
    pub(super) fn handle_peer_info(
        &mut self, connection: ConnectionID, is_dialed: bool, peer: PeerInfo,
    ) {
        if is_dialed {
            self.publisher.clear_stopped(peer.identity.node, &self.shared.metrics);
        }
        self.peers.handle_handshake(self.now.monotonic, connection, peer, &mut self.io);
        if let Some(error) = self.check_superfluous() {
            return self.stop(Err(error));
        }
        self.update_phase();
        self.publish();
    }

    /// A copy at a new address normally waits to be added. But if its original has been started again
    /// since, and is serving, then the move is off, and we would wait forever. We leave the directory as
    /// it is, in case the operator comes back to it.
    fn check_superfluous(&self) -> Option<Error> {
        let (replica, entry) = self.peers.own().former_replica()?;
        let original = self.peers.at(&entry.address).filter(|it| it.identity.replica == replica)?;
        let is_serving = original.leader.is_some() && !original.members.contains_key(&self.raft.id);
        if !is_serving || self.metadata.includes(original.incarnation()) {
            return None;
        }
        let text = format!(
            "node {} is running at {}, and has been restarted there since {} was copied from it. To \
             move the node here, stop it there first",
            entry.node,
            entry.address,
            self.config.data_dir.display()
        );
        Some(Error::new(ErrorKind::StaleData, text))
    }

    /// Updates our routes and what we remember of our peers, and stops if one of them proves that
    /// our data directory is an old copy.
    pub(super) fn poll_peers(&mut self) {
        let now = self.now.monotonic;
        if let Some(node) = self.peers.poll(now, &self.config, &mut self.metadata, &mut self.io) {
            return self.stop_as_stale(&format!("node {node} has seen a later incarnation of it"));
        }
        self.metadata.persist(&mut self.io);
    }

    #[track_caller]
    pub(super) fn stop_as_stale(&mut self, proof: &str) {
        trace_rule();
        let error = self.metadata.mark_stale(proof, &self.config, &mut self.io);
        self.stop(Err(error));
    }

    pub(super) fn tick_membership(&mut self) {
        let now = self.now.monotonic;
        if !matches!(self.phase, Phase::Founding(_)) {
            self.bootstrap.tick(now, self.config.timeouts.request);
        }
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
        let mut reported = self.peers.dialed().map(|peer| &peer.committed_members);
        own.contains(&self.raft.id) || reported.any(|members| members.contains(&self.raft.id))
    }

    /// Whether our cluster was bootstrapped in place, and our state has not got that far yet. It may
    /// then lack writes that clients have seen, and they cannot tell, because they don't compare
    /// indices across clusters.
    pub(super) fn has_predecessors_state(&self) -> bool {
        let roster = self.rosters.at(last_queued(&self.raft));
        roster.is_some_and(|roster| Some(roster.cluster) != self.metadata.cluster())
    }

    fn update_phase(&mut self) {
        if self.may_found()
            && let Some(identity) = in_place::invitation(&self.raft, &self.peers)
        {
            info!("joining the cluster that was bootstrapped in place");
            return self.continue_in_place(identity, None);
        }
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

    /// Looks for a node of a cluster that has replaced ours, at the address of a member. At any other
    /// address, it is just somebody's test of a backup.
    fn find_successor(&self) -> Option<&PeerInfo> {
        let own = self.peers.own();
        let listed = own.members.values().filter_map(|it| self.config.nodes.get(&it.node));
        let addresses = own.members.values().map(|it| &it.address).chain(listed);
        let mut answers = addresses.filter_map(|address| self.peers.at(address));
        answers.find(|peer| peer.identity.succeeds(&own.identity))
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
        let member = self.peers.inbound().filter(lists_us).find(|it| it.identity.cluster.is_some());
        if let Some(PeerInfo { identity: member, .. }) = member {
            self.metadata.join(Identity {
                cluster: member.cluster,
                predecessors: member.predecessors.clone(),
                ..self.metadata.identity().clone()
            });
            self.phase = Phase::Member;
            return;
        }
        let mut notice = bootstrap::waiting_for(&self.config, &self.peers);
        if self.config.bootstraps || (self.config.is_standalone && !self.config.auto_joins) {
            let request = BootstrapRequest::new(self.random.random());
            match self.found_cluster(&request) {
                Ok(_) => return,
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
            Phase::Founding(_) => self.io.reply(origin, Code::Refused, STILL_FOUNDING),
            _ => self.io.reply(origin, Code::Refused, bootstrap::has_data(self.config.node)),
        }
    }

    /// Takes the next step of a `bootstrap` request. The request carries the ID of the new cluster,
    /// which lets us tell a retry from an attempt to bootstrap a cluster that already existed.
    fn handle_bootstrap(&mut self, origin: Origin, request: &BootstrapRequest) {
        let result = match &self.phase {
            Phase::Founding(identity) if identity.cluster != Some(request.cluster) => {
                Err(blocked(STILL_FOUNDING))
            }
            Phase::Founding(_) => Err(in_progress(NO_LEADER_YET)),
            _ if self.metadata.cluster() == Some(request.cluster) => self.check_serving(request),
            _ if self.metadata.cluster().is_some() && !request.in_place => {
                Err(refused(bootstrap::has_data(self.config.node)))
            }
            _ => match self.found_cluster(request) {
                Ok(Some(founder)) => return self.forward_bootstrap(origin, request, &founder),
                Ok(None) => Err(in_progress(NO_LEADER_YET)),
                Err(incomplete) => Err(incomplete),
            },
        };
        match result {
            Ok(()) => self.io.reply(origin, Code::Done, packed_unit()),
            Err(incomplete) => self.io.reply(origin, incomplete.code(), incomplete.reason()),
        }
    }

    /// Passes a request on to the founder, with our list, because it may have another one.
    fn forward_bootstrap(&mut self, origin: Origin, request: &BootstrapRequest, founder: &str) {
        let mut request = request.clone();
        request.nodes.get_or_insert_with(|| self.config.nodes.clone());
        let body = &encoded(&AdminRequest::Bootstrap(request));
        let frame = Frame { kind: Kind::Admin, tag: origin.tag, body };
        let through = self.peers.connection_at(founder);
        self.forwarder.forward_through(through, origin, frame, Vec::new(), &mut self.io);
    }

    /// Checks that a new cluster can serve calls, which takes a migration if the program is newer
    /// than the data.
    fn check_serving(&self, request: &BootstrapRequest) -> Result<(), Incomplete> {
        if request.in_place {
            let is_serving = self.leader().is_some() && !self.has_predecessors_state();
            return if is_serving { Ok(()) } else { Err(in_progress(NO_LEADER_YET)) };
        }
        if let Some(error) = self.upgrade.migration_error() {
            return Err(failed(format!(
                "{error}. The cluster has its data, but cannot serve it yet. Either run a program \
                 that needs no migration, or fix the migration and run `migrate`"
            )));
        }
        if self.leader().is_none() || !self.upgrade.has_enabled_capabilities() {
            return Err(in_progress(NO_LEADER_YET));
        }
        for (replica, entry) in self.rosters.members(&self.raft) {
            let is_current = self.peers.info(replica).is_some_and(|peer| peer.is_current);
            if replica != self.raft.id && !is_current {
                return Err(in_progress(format!("node {} does not have the data yet", entry.node)));
            }
        }
        Ok(())
    }

    /// Whether we can replace our core now. A write in flight would be reported to the wrong one.
    fn may_found(&self) -> bool {
        let is_running =
            matches!(self.phase, Phase::Empty(_) | Phase::Member | Phase::Superseded(_));
        is_running && self.wal.is_idle()
    }

    /// Takes the next step towards founding a cluster. Returns `None` once we have begun to write its
    /// first entry, or the address of another node if that one has to do it.
    fn found_cluster(&mut self, request: &BootstrapRequest) -> Result<Option<String>, Incomplete> {
        let now = self.now.monotonic;
        if !self.may_found() {
            return Err(blocked("the node is waiting for its disk, or is stopping"));
        }
        if request.in_place && request.backup.is_some() {
            return Err(refused("a cluster starts either from a backup or in place"));
        }
        if let Some(backup) = &request.backup {
            if !self.upload.confirm(now, &backup.file) {
                return Err(refused("the node no longer has the backup: try again"));
            }
            if backup.version > self.upgrade.program.version {
                return Err(refused(format!(
                    "the backup has cluster version {}, which is too new for this program",
                    backup.version
                )));
            }
        }
        let Server { bootstrap, config, peers, io, .. } = self;
        let nodes = request.nodes.as_ref().unwrap_or(&config.nodes);
        match bootstrap.step(now, request, nodes, config, peers, io)? {
            Founder::Other(address) => return Ok(Some(address)),
            Founder::Own(listed) if request.in_place => self.found_in_place(request, &listed),
            Founder::Own(listed) => self.found_empty(request, &listed),
        }
        Ok(None)
    }

    fn found_empty(&mut self, request: &BootstrapRequest, listed: &Listed) {
        info!("bootstrapping a new cluster with nodes {:?}", listed.keys());
        let roster = bootstrap::first_roster(request, listed);
        let identity = Identity {
            cluster: Some(roster.cluster),
            predecessors: roster.predecessors.clone(),
            ..self.metadata.identity().clone()
        };
        let update = bootstrap::first_update(self.now, roster, request.backup.as_ref());
        self.begin_founding(identity, update.clone(), update);
    }

    fn found_in_place(&mut self, request: &BootstrapRequest, listed: &Listed) {
        let Some(roster) = self.rosters.latest() else { return };
        info!("bootstrapping a new cluster in place, with nodes {:?}", listed.keys());
        let own = self.peers.own();
        let (identity, entry) =
            in_place::founding_entry(self.now, request.cluster, &self.raft, roster, own, listed);
        self.continue_in_place(identity, Some(&entry));
    }

    /// Takes our log into a cluster that is bootstrapped in place. The founder also appends `entry`.
    fn continue_in_place(&mut self, identity: Identity, entry: Option<&NodeEntry>) {
        let log = in_place::log_from(&self.raft, 0, entry);
        let mut update = in_place::log_from(&self.raft, self.raft.log.durable + 1, entry);
        update.snapshot.clone_from(&self.raft.new_snapshot);
        self.begin_founding(identity, log, update);
    }

    /// Restarts the core from `log` under a new identity, and writes `update`, which is the part of
    /// that log that the WAL lacks.
    fn begin_founding(&mut self, identity: Identity, log: NodeUpdate, update: NodeUpdate) {
        let applied = self.raft.log.id(last_queued(&self.raft)).unwrap_or_default();
        match load_raft(&self.config, identity.replica, Some(log), applied, self.random.random()) {
            Ok(raft) => self.raft = raft,
            Err(error) => return self.stop(Err(error)),
        }
        self.io.push(Action::PersistLog(update));
        self.phase = Phase::Founding(Box::new(identity));
        self.handle_leader_change();
    }

    pub(super) fn handle_metadata_persisted(&mut self) {
        self.metadata.persisted();
        if let Phase::Founding(identity) = &self.phase
            && identity.cluster == self.metadata.identity().cluster
        {
            self.phase = Phase::Member;
            self.bootstrap = Bootstrap::default();
            self.rosters.scan(&self.raft);
            // Only the founder knows that it is a voter, so there is no risk of a split vote. Instead
            // of an election timeout, we only wait for the connections to come up.
            self.raft.campaign_at(self.now.monotonic + self.config.timeouts.heartbeat);
        }
        self.publish();
    }

    fn admin(&mut self) -> Admin<'_> {
        let Server { raft, rosters, peers, upgrade, catch_up, config, .. } = self;
        let limit = config.timeouts.max_clock_skew;
        let time_reset_target = self.clock.time_reset_target(self.now, raft, limit);
        let now = self.now.monotonic;
        let progress_check = &mut self.progress_check;
        let proposals = &mut self.proposals;
        Admin {
            now,
            is_past_barrier: self.recovery.is_past_barrier(raft),
            raft,
            rosters,
            peers,
            upgrade,
            catch_up,
            progress_check,
            proposals,
            config,
            time_reset_target,
        }
    }

    pub(super) fn handle_admin(
        &mut self, origin: Origin, frame: Frame<'_>, request: &AdminRequest,
    ) {
        // The nodes of a bootstrap in place are not members yet. No other stranger gets anything.
        let is_stranger = self.io.party(origin.connection) == Party::Peer
            && !self.peers.is_member_connection(origin.connection);
        match request {
            AdminRequest::Bootstrap(request) if request.in_place || !is_stranger => {
                self.handle_bootstrap(origin, request);
            }
            _ if is_stranger => return self.io.reply(origin, Code::NoLeader, ""),
            _ if !self.leads() => {
                return self.forwarder.forward(origin, frame, Vec::new(), &mut self.io);
            }
            _ => match self.admin().handle(request) {
                // Concluding that there is nothing left to do is a read, and could be stale. For
                // example, we may have been deposed, and the new leader may have added the node that
                // we are asked to remove. So we confirm our leadership before we reply (thesis §6.4).
                Ok(()) => self.reads.add_linearizable(self.now.monotonic, Read::Admin(origin)),
                Err(incomplete) => self.io.reply(origin, incomplete.code(), incomplete.reason()),
            },
        }
        self.publish();
    }
}
