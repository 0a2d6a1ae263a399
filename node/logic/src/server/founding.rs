//! Takes this node into a new cluster, once `bootstrap` or `in_place` has decided that it should.
//!
//! 1. `begin_founding` replaces the core with one that has the new cluster's log, and persists that
//!    log. `Wal` is idle, and is not told. The other components and the state carry on as they are.
//! 2. When the log is durable, `handle_log_persisted` stores our new identity.
//! 3. When that is durable too, `handle_metadata_persisted` lets the new core run.
//!
//! If a founder crashes before step 3, `identity::finish_founding` completes the work at its next
//! start.

use super::consensus::load_raft;
use super::io::Action;
use super::log::replication::last_queued;
use super::members::bootstrap::{self, Bootstrap, Founder};
use super::members::in_place::{self, Listed};
use super::members::incomplete::{Incomplete, blocked, failed, in_progress, refused};
use super::{Phase, Server};
use crate::codec::encoding::encoded;
use crate::codec::values::packed_unit;
use crate::fsm::machine::usable_version;
use crate::proto::frame::{Code, Frame, Kind, Origin};
use crate::proto::handshake::Identity;
use crate::proto::log::{NodeEntry, NodeUpdate};
use crate::proto::message::{AdminRequest, BootstrapRequest, Chunk};
use rand::RngExt;

/// The reply while we are still persisting a new cluster's first entry. We must not say yet that
/// the cluster exists. The operator would stop asking, and after a crash all nodes would be empty
/// again.
const STILL_FOUNDING: &str = "an earlier `bootstrap` has not finished yet: try again in a moment";
const NO_LEADER_YET: &str = "the new cluster has no leader yet";

impl Server {
    pub(super) fn handle_upload(&mut self, origin: Origin, chunk: &Chunk<'_>) {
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
    pub(super) fn handle_bootstrap(&mut self, origin: Origin, request: &BootstrapRequest) {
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
                Ok(Founder::Other(at)) => return self.forward_bootstrap(origin, request, &at),
                Ok(Founder::Own(_)) => Err(in_progress(NO_LEADER_YET)),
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
        if self.leader().is_none() || !self.upgrade.has_begun_serving() {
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

    /// A write in flight would be reported to the wrong core.
    pub(super) fn can_replace_core(&self) -> bool {
        let is_running =
            matches!(self.phase, Phase::Empty(_) | Phase::InCluster | Phase::Superseded(_));
        is_running && self.wal.is_idle()
    }

    /// Takes the next step towards founding a cluster. If we turn out to be the founder, we have
    /// begun to write its first entry.
    pub(super) fn found_cluster(
        &mut self, request: &BootstrapRequest,
    ) -> Result<Founder, Incomplete> {
        let now = self.now.monotonic;
        if !self.can_replace_core() {
            return Err(blocked("the node is waiting for its disk, or is stopping"));
        }
        if request.in_place && request.backup.is_some() {
            return Err(refused("a cluster starts either from a backup or in place"));
        }
        if let Some(backup) = &request.backup {
            if !self.upload.confirm(now, &backup.file) {
                return Err(refused("the node no longer has the backup: try again"));
            }
            // Otherwise we would found a cluster whose first snapshot stops us at every start.
            let program = &self.upgrade.program;
            if let Err(error) = usable_version(program, backup.version, &backup.enabled) {
                return Err(refused(format!("this program cannot use the backup: {error}")));
            }
        }
        let Server { bootstrap, config, peers, io, .. } = self;
        let nodes = request.nodes.as_ref().unwrap_or(&config.nodes);
        let founder = bootstrap.step(now, request, nodes, config, peers, io)?;
        match &founder {
            Founder::Own(listed) if request.in_place => self.found_in_place(request, listed),
            Founder::Own(listed) => self.found_empty(request, listed),
            Founder::Other(_) => {}
        }
        Ok(founder)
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

    /// Takes our log into a cluster that is bootstrapped in place. The founder also appends
    /// `entry`.
    pub(super) fn continue_in_place(&mut self, identity: Identity, entry: Option<&NodeEntry>) {
        let log = in_place::log_from(&self.raft, 0, entry);
        let mut update = in_place::log_from(&self.raft, self.raft.log.durable + 1, entry);
        // The WAL already has the log's snapshot, unless the core has yet to hand it over.
        update.snapshot =
            if self.raft.has_new_snapshot { self.raft.log.snapshot.clone() } else { None };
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

    pub(super) fn handle_log_persisted(&mut self) {
        if let Phase::Founding(identity) = &self.phase {
            self.metadata.join(Identity::clone(identity));
        } else {
            let messages = self.wal.persisted(self.now.monotonic, &mut self.raft);
            self.wal.adapt_election_timeout(self.now.monotonic, &mut self.raft);
            self.route(messages);
        }
    }

    pub(super) fn handle_metadata_persisted(&mut self) {
        self.metadata.persisted();
        if let Phase::Founding(identity) = &self.phase
            && identity.cluster == self.metadata.identity().cluster
        {
            self.phase = Phase::InCluster;
            self.bootstrap = Bootstrap::default();
            self.rosters.scan(&self.raft);
            // Only the founder knows that it is a voter, so there is no risk of a split vote.
            // Instead of an election timeout, we only wait for the connections to come up.
            self.raft.campaign_at(self.now.monotonic + self.config.timeouts.heartbeat);
        }
        self.publish();
    }
}
