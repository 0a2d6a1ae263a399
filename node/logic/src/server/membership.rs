//! How this node comes to belong to a cluster, and when it stops taking part in one.
//!
//! ```text
//!            `bootstrap`          the log and the metadata are durable
//!   Empty ──────────────► Founding ───────────────────────────────────► InCluster ◄──► Superseded
//!     │                       ▲                                            ▲  │            │
//!     │                       └─────────── `bootstrap --in-place` ─────────│──┴────────────┘
//!     └──────────────── a member's roster lists our replica ID ────────────┘
//! ```
//!
//! The rules are in `members`, and `founding` has the steps of that phase.

use super::calls::reads::Read;
use super::io::Party;
use super::log::replication::last_queued;
use super::members::admin::Admin;
use super::members::bootstrap;
use super::members::in_place;
use super::members::peers::Witness;
use super::{Phase, Server};
use crate::error::{Error, ErrorKind};
use crate::logging::trace_rule;
use crate::proto::frame::{Code, ConnectionID, Frame, Origin};
use crate::proto::handshake::{Identity, LogEnd, PeerInfo};
use crate::proto::message::{AdminRequest, BootstrapRequest};
use little_raft::Membership;
use rand::RngExt;

impl Server {
    /// What we tell our peers about ourselves. `publish` keeps a copy as `peers.own()`, from which
    /// `peers`, `in_place` and `admin` make their decisions. So publish after anything that changes
    /// it.
    pub(crate) fn handshake(&self) -> PeerInfo {
        let is_empty = matches!(self.phase, Phase::Empty(_));
        let members = self.rosters.members(&self.raft);
        let log = &self.raft.log;
        let log_end = match self.phase {
            // The core already has the new cluster's log, but that is not durable yet.
            Phase::Founding(_) => self.peers.own().log_end.clone(),
            _ if self.leader().is_some() || log.durable < log.last().index => None,
            _ => Some(LogEnd {
                term: self.raft.term,
                last: log.last(),
                membership: Membership::clone(log.membership()),
            }),
        };
        PeerInfo {
            identity: self.metadata.identity().clone(),
            incarnations: self
                .metadata
                .incarnations(self.peers.dialed().chain(self.peers.inbound())),
            members,
            log_end,
            leader: self.leader(),
            is_bootstrapping: self.bootstrap.is_bootstrapping(),
            has_just_started: is_empty
                && bootstrap::has_just_started(self.now.monotonic, &self.config),
            listed_by: is_empty.then(|| bootstrap::listed_by(&self.config, &self.peers)).flatten(),
            capabilities: self.upgrade.program.capabilities.clone(),
            engine: self.upgrade.program.engine.map(String::from),
            loading: self.loader.loading(&self.raft),
            is_current: self.shared.is_current(),
            is_stuck: self.watchdog.stuck_in().is_some(),
            join: self.config.auto_joins.then(|| self.metadata.join_request()),
            committed_members: self.raft.log.membership_at(self.raft.commit).members(),
            cannot_checkpoint: self.cannot_checkpoint(),
            prepared_in: self.upgrade.prepared_in,
            needs_backup: self.config.needs_backup,
        }
    }

    pub(super) fn handle_peer_info(
        &mut self, connection: ConnectionID, is_dialed: bool, peer: PeerInfo,
    ) {
        if is_dialed {
            self.publisher.clear_stopped(peer.identity.node, &self.shared.metrics);
        }
        self.peers.handle_handshake(self.now.monotonic, connection, peer, &mut self.io);
        if let Some(error) = self.check_original_has_resumed() {
            return self.stop(Err(error));
        }
        self.update_phase();
        self.publish();
    }

    /// A copy at a new address normally waits to be added. But if its original has been started
    /// again since, and is serving, then the move is off, and we would wait forever. We leave the
    /// directory as it is, in case the operator comes back to it.
    fn check_original_has_resumed(&self) -> Option<Error> {
        let (replica, entry) = self.peers.own().former_replica()?;
        let original = self.peers.at(&entry.address).filter(|it| it.identity.replica == replica)?;
        let is_serving = original.leader.is_some() && !original.members.contains_key(&self.raft.id);
        if !is_serving || self.metadata.is_own_start(original.incarnation()) {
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
        let polled = self.peers.poll(now, &self.config, &mut self.metadata, &mut self.io);
        if let Err(Witness { node }) = polled {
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
        if self.leads() {
            let obstacle = self.admin().tick();
            self.obstacles.report(now, obstacle, self.config.timeouts.request);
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

    /// Whether our cluster was bootstrapped in place, and our state has not got that far yet. It
    /// may then lack writes that clients have seen, and they cannot tell, because they don't
    /// compare indices across clusters.
    pub(crate) fn has_predecessors_state(&self) -> bool {
        let roster = self.rosters.at(last_queued(&self.raft));
        roster.is_some_and(|roster| Some(roster.cluster) != self.metadata.cluster())
    }

    fn update_phase(&mut self) {
        if self.can_replace_core()
            && let Some(identity) = in_place::invitation(&self.raft, &self.peers)
        {
            info!("joining the cluster that was bootstrapped in place");
            return self.continue_in_place(identity, None);
        }
        match self.phase {
            Phase::Empty(_) => self.join_or_wait(),
            // Restoring an old backup must never stop a cluster that is running, so only nodes that
            // have had no leader since they started give way.
            Phase::InCluster if !self.has_had_leader && self.peers.leader().is_none() => {
                if let Some(successor) = self.find_successor() {
                    self.phase = Phase::Superseded(successor.identity.node);
                }
            }
            // We only have routes to members of our own cluster. If one of them is the leader, our
            // cluster is running after all, so we take part in it again.
            Phase::Superseded(_) if self.peers.leader().is_some() => self.phase = Phase::InCluster,
            _ => {}
        }
    }

    /// Looks for a node of a cluster that has replaced ours, at the address of a member. At any
    /// other address, it is just somebody's test of a backup.
    fn find_successor(&self) -> Option<&PeerInfo> {
        let own = self.peers.own();
        let listed = own.members.values().filter_map(|it| self.config.nodes.get(&it.node));
        let addresses = own.members.values().map(|it| &it.address).chain(listed);
        let mut answers = addresses.filter_map(|address| self.peers.at(address));
        answers.find(|peer| peer.has_replaced(own))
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
            self.phase = Phase::InCluster;
            return;
        }
        let mut notice = bootstrap::waiting_for(&self.config, &self.peers);
        // If a node needs a backup, we must not try to found an empty cluster. Each attempt would
        // be refused, and would clear the `is_bootstrapping` flag that the operator's `bootstrap
        // --from` has raised (see `bootstrap`).
        if self.config.founds_by_itself() && !bootstrap::awaits_backup(&self.config, &self.peers) {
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

    fn admin(&mut self) -> Admin<'_> {
        let Server { raft, rosters, peers, upgrade, catch_up, config, .. } = self;
        let limit = config.timeouts.max_clock_skew;
        let time_reset_target = self.clock.time_reset_target(self.now, raft, limit);
        let now = self.now.monotonic;
        let progress_check = &mut self.progress_check;
        let proposals = &mut self.proposals;
        Admin {
            now,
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
            && !self.peers.is_routed(origin.connection);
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
                // example, we may have been deposed, and the new leader may have added the node
                // that we are asked to remove. So we confirm our leadership before we reply (thesis
                // §6.4).
                Ok(()) => self.reads.add_linearizable(self.now.monotonic, Read::Admin(origin)),
                Err(incomplete) => self.io.reply(origin, incomplete.code(), incomplete.reason()),
            },
        }
        self.publish();
    }
}
