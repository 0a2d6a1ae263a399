//! Everything that a node decides, without clocks, files, sockets or threads.
//!
//! A [`Server`] is a state machine that the runtime, or a simulator, drives in a loop:
//!
//! 1. Give it the bytes that have arrived ([`receive`](Server::receive)) and the [`Event`]s that
//!    have happened ([`handle`](Server::handle)), in any order. Time must never go back.
//! 2. Call [`poll`](Server::poll), and carry out the [`Action`]s that it returns. Most of them
//!    report their outcome as an event.
//! 3. Sleep until something arrives, or until the [`deadline`](Server::deadline).
//!
//! This file builds the server, dispatches frames and events, and sets the order of the work in
//! each poll and tick. Read `io` next, and then the files that wire the components together:
//! `frames`, `requests`, `consensus`, `membership`, `founding` and `lifecycle`.
//!
//! The rules are in the components, each of which has a file of its own and owns its fields. If a
//! component needs several others, as in most of the `tick_` methods, its file ends with an
//! `impl Server`. The components are in four folders, and each folder only imports from those
//! before it: `log`, `calls`, `members` and `health`. `tests` has scripted tests for them.

mod calls;
mod consensus;
mod founding;
mod frames;
mod health;
pub mod io;
mod lifecycle;
mod log;
mod members;
mod membership;
mod requests;
#[cfg(test)]
mod tests;

pub use frames::Received;
pub use log::archive::SEGMENT_SUFFIX;
pub use members::identity::{Stored, check_usable};

use crate::config::{Config, NodeID};
use crate::error::Error;
use crate::fsm::program::Program;
use crate::fsm::shared::Shared;
use crate::fsm::tasks::Report;
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, Origin};
use crate::proto::handshake::Identity;
use crate::proto::log::NodeRaft;
use crate::proto::message::PeerMessage;
use crate::proto::status::NodeStatus;
use crate::time::{Interval, Now, Warning};
use calls::admission::Admission;
use calls::clock::Clock;
use calls::forwarder::Forwarder;
use calls::next_timer::NextTimer;
use calls::proposals::Proposals;
use calls::reads::{Read, Reads};
use consensus::load_raft;
use frames::Unhandled;
use health::divergence::Divergence;
use health::resignation::Resignation;
use health::status::{Meters, Publisher};
use health::watchdog::Watchdog;
use io::{Action, Event, Outbox, Purpose, Requester};
use little_raft::{ReplicaID, Term};
use log::archive::Archive;
use log::backups::Backups;
use log::compaction::Compaction;
use log::download::Download;
use log::files::Files;
use log::loader::Loader;
use log::replication::HeldAppends;
use log::rosters::Rosters;
use log::space::Space;
use log::transfers::Transfers;
use log::wal::Wal;
use log::window::Windows;
use members::admin::Obstacles;
use members::bootstrap::Bootstrap;
use members::catch_up::CatchUp;
use members::identity::{MetadataKeeper, check_same_cluster};
use members::peers::Peers;
use members::progress_check::ProgressCheck;
use members::upgrade::Upgrade;
use members::upload::Upload;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use std::cmp::max_by_key;
use std::time::Duration;

/// A node, as a state machine.
#[derive(Debug)]
pub struct Server {
    config: Config,
    now: Now,
    random: Xoshiro256PlusPlus,
    io: Outbox,
    shared: Shared,
    phase: Phase,
    raft: NodeRaft,
    /// The leadership that the components were last told about.
    leadership: Leadership,
    /// Whether this node has known a leader at any time since it started.
    has_had_leader: bool,
    wal: Wal,
    windows: Windows,
    held_appends: HeldAppends,
    /// The file `node`: this replica's identity, and the incarnations of its peers.
    metadata: MetadataKeeper,
    rosters: Rosters,
    peers: Peers,
    bootstrap: Bootstrap,
    upload: Upload,
    catch_up: CatchUp,
    progress_check: ProgressCheck,
    obstacles: Obstacles,
    resignation: Resignation,
    admission: Admission,
    proposals: Proposals,
    reads: Reads,
    forwarder: Forwarder,
    loader: Loader,
    compaction: Compaction,
    download: Download,
    transfers: Transfers,
    archive: Archive,
    space: Space,
    files: Files,
    backups: Backups,
    divergence: Divergence,
    upgrade: Upgrade,
    clock: Clock,
    next_timer: NextTimer,
    watchdog: Watchdog,
    meters: Meters,
    publisher: Publisher,
    schedule: Schedule,
}

/// Where the node is in its life. `membership.rs` has a diagram.
#[derive(Debug)]
enum Phase {
    /// The node belongs to no cluster yet. The text tells the operator what it is waiting for.
    Empty(String),
    /// The node is entering a new cluster, in which it has this identity. It takes part in none
    /// until first its log and then its metadata are durable.
    Founding(Box<Identity>),
    /// The node takes part in its cluster, even if it is not or no longer a member.
    InCluster,
    /// The node with this ID belongs to a cluster that has taken the place of ours, so we serve
    /// nothing.
    Superseded(NodeID),
    /// The WAL or the applier failed. The node serves nothing, and stops once it is connected to
    /// its peers and can tell them why, or has given up on connecting.
    Failed(Error),
    /// The server has returned [`Action::Stop`].
    Stopped,
}

/// A term and its leader, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Leadership {
    leader: Option<ReplicaID>,
    term: Term,
}

/// When the wiring does its own periodic work.
#[derive(Debug, Default)]
struct Schedule {
    tick_at: Duration,
    /// True if the next poll must follow immediately, because we are holding an entry open for more
    /// commands or have just resumed a connection.
    polls_again: bool,
    /// When we were asked to shut down.
    shutdown_at: Option<Duration>,
    /// Rate-limits the signs of life that we send while a long Append is arriving.
    receiving: Interval,
    /// Rate-limits the signs of life that we send during a slow write to the WAL.
    persisting: Interval,
    /// Rate-limits the handshakes that tell throttled clients that this node is alive.
    pings: Interval,
    /// Rate-limits the warnings about connections that violate the protocol.
    malformed: Warning,
}

impl Server {
    /// Creates a server from the contents of a data directory, whose [next
    /// incarnation](Stored::next_incarnation) must already be durable. The server's timers count
    /// from zero on the monotonic clock, which should be when the node began to start. Any time
    /// that has passed before this call counts towards them.
    ///
    /// # Errors
    /// If the log contradicts itself, the metadata, the state or the commit position.
    ///
    /// # Panics
    /// If `stored` has had no incarnation.
    pub fn new(
        config: Config, program: Program, stored: Stored, shared: Shared, seed: u64,
    ) -> Result<Server, Error> {
        let metadata = stored.metadata.expect("`next_incarnation` has created the metadata");
        if let Some(log) = &stored.log {
            check_same_cluster(&config, &metadata.identity, log, stored.checkpoint)?;
        }
        // The recorded commit position is not fsynced, so a durable state's checkpoint may be ahead
        // of it. Both only ever name committed entries, so we take the later one.
        let commit = max_by_key(stored.commit, stored.checkpoint.last, |id| id.index);
        let metadata = MetadataKeeper::new(metadata);
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let replica = metadata.identity().replica;
        let raft = load_raft(&config, replica, stored.log, commit, random.random())?;
        let rosters = Rosters::of(&raft);
        let mut server = Server {
            now: Now::default(),
            io: Outbox::new(shared.budget.clone()),
            phase: match metadata.cluster() {
                Some(_) => Phase::InCluster,
                None => Phase::Empty("is empty".into()),
            },
            leadership: Leadership::default(),
            has_had_leader: false,
            wal: Wal::new(config.timeouts, &raft),
            // The window is half of what a follower accepts, so that it can apply one half while
            // the other arrives.
            windows: Windows::new(shared.budget.replication.limit / 2),
            held_appends: HeldAppends::default(),
            metadata,
            rosters,
            peers: Peers::new(config.timeouts),
            bootstrap: Bootstrap::default(),
            upload: Upload::default(),
            catch_up: CatchUp::new(config.timeouts),
            progress_check: ProgressCheck::default(),
            obstacles: Obstacles::default(),
            resignation: Resignation::default(),
            admission: Admission::new(shared.budget.clone()),
            proposals: Proposals::new(shared.budget.clone()),
            reads: Reads::default(),
            forwarder: Forwarder::default(),
            loader: Loader::new(&raft, shared.progress.clone()),
            compaction: Compaction::new(&config, program.is_durable, &raft, &mut random),
            // A download gets as much memory as the entries that would otherwise be in flight to
            // us.
            download: Download::new(&stored.files, shared.budget.replication.limit / 2),
            transfers: Transfers::default(),
            archive: Archive::default(),
            space: Space::default(),
            files: Files::new(stored.files),
            backups: Backups::default(),
            divergence: Divergence::new(&config, shared.progress.clone()),
            upgrade: Upgrade::new(program),
            clock: Clock::default(),
            next_timer: NextTimer::default(),
            watchdog: Watchdog::new(stored.crashed_in),
            meters: Meters::default(),
            publisher: Publisher::default(),
            schedule: Schedule::default(),
            random,
            raft,
            shared,
            config,
        };
        server.replay(stored.checkpoint.last.index)?;
        server.publish();
        Ok(server)
    }

    /// The Raft core, for inspection.
    pub fn raft(&self) -> &NodeRaft {
        &self.raft
    }

    /// On the leader, how far the clocks of the members differ at least.
    pub fn clock_skew(&self) -> Duration {
        self.clock.offsets(self.now, &self.raft).into_values().max().unwrap_or_default()
    }

    /// The status, as of the latest tick.
    pub fn status(&self) -> &NodeStatus {
        self.publisher.status()
    }

    /// When [`poll`](Self::poll) must be called next, on the monotonic clock.
    pub fn deadline(&self) -> Duration {
        if self.schedule.polls_again {
            return Duration::ZERO;
        }
        let deadline = self.schedule.tick_at.min(self.peers.deadline());
        // The core's timers only run in a cluster. On any other node, their deadline would stay in
        // the past and make the event loop spin.
        if self.is_in_cluster() { deadline.min(self.raft.deadline()) } else { deadline }
    }

    fn is_in_cluster(&self) -> bool {
        matches!(self.phase, Phase::InCluster)
    }

    fn leader(&self) -> Option<ReplicaID> {
        if self.is_in_cluster() { self.raft.leader } else { None }
    }

    fn leads(&self) -> bool {
        self.leader() == Some(self.raft.id)
    }

    /// Handles an event.
    pub fn handle(&mut self, now: Now, event: Event) {
        self.now = now;
        let now = now.monotonic;
        match event {
            Event::Accepted { connection, remote, allowed } => {
                self.io.open(connection, remote, allowed);
            }
            Event::Closed { connection, reason, is_refused } => {
                self.handle_closed(connection, &reason, is_refused);
            }
            Event::Dialing(connection) => self.peers.still_dialing(now, connection),
            Event::Unsent { connection, bytes } => self.io.set_unsent(connection, bytes),
            Event::Read { consistency, read } => self.handle_local_read(consistency, read),
            Event::LogPersisted => self.handle_log_persisted(),
            Event::MetadataPersisted => self.handle_metadata_persisted(),
            Event::Report(report) => self.handle_report(report),
            Event::SnapshotCorrupt(name) => self.handle_snapshot_corrupt(&name),
            Event::SnapshotWritten { purpose, result } => {
                self.handle_snapshot_written(purpose, result)
            }
            Event::ChunkRead { origin, name, chunk } => self.reply_to_fetch(origin, &name, chunk),
            Event::ChunkStored { is_upload: true, result } => {
                self.upload.stored(now, result, &mut self.io);
            }
            Event::ChunkStored { is_upload: false, result } => self.handle_download_stored(result),
            Event::EntriesWritten(result) => self.archive.written(now, result),
            Event::EntriesRead { name, result } => self.archive.read(now, &name, result),
            Event::DiskMeasured(usage) => self.handle_disk_usage(usage),
            Event::Failed(error) => self.handle_failure(error),
            Event::Shutdown => drop(self.schedule.shutdown_at.get_or_insert(now)),
        }
    }

    fn handle_report(&mut self, report: Report) {
        match report {
            Report::Replies(replies) => self.deliver_replies(replies),
            Report::Checkpoint(last) => self.compaction.written(Ok(self.snapshot(last, None))),
            Report::NeedsSnapshot => self.io.push(Action::WriteSnapshot(Purpose::Checkpoint)),
            Report::Header(header) => self.handle_state_header(*header),
            Report::Verdict(verdict) => self.upgrade.set_verdict(verdict),
            Report::Timer(due_at) => self.next_timer = NextTimer::new(due_at),
            Report::Digest(digest) => self.report_digest(digest),
        }
    }

    fn handle_frame(
        &mut self, connection: ConnectionID, frame: Frame<'_>,
    ) -> Result<(), Unhandled> {
        let origin = Origin { connection, tag: frame.tag };
        let party = self.io.party(connection);
        if !self.screen(origin, party, frame.kind)? {
            return Ok(());
        }
        let now = self.now.monotonic;
        match frame.kind {
            Kind::Handshake => self.handle_handshake(connection, frame)?,
            Kind::Raft => self.handle_raft(connection, frame.decode()?)?,
            Kind::Peer => self.handle_peer_message(connection, frame.decode()?),
            Kind::Reply | Kind::Result => self.handle_reply(origin, frame),
            Kind::Command => self.handle_command(origin, party, frame)?,
            Kind::Query => self.handle_query(origin, party, frame)?,
            Kind::ReadIndex if self.leads() && self.peers.is_routed(connection) => {
                self.reads.add_linearizable(now, Read::Follower(origin));
            }
            Kind::ReadIndex => self.io.reply(origin, Code::NoLeader, ""),
            Kind::Admin => match frame.decode() {
                Ok(request) => self.handle_admin(origin, frame, &request),
                Err(_) => self.refuse_unreadable(origin),
            },
            Kind::Upload => self.handle_upload(origin, &frame.decode()?),
            Kind::Fetch => self.handle_fetch(origin, &frame.decode()?),
            Kind::Status => self.handle_status(origin, frame, frame.decode()?),
            Kind::Backup => self.handle_backup(origin, frame.decode()?),
        }
        Ok(())
    }

    /// Takes a reply to the component that has asked. Only the forwarder also asks nodes to which
    /// we have no route.
    fn handle_reply(&mut self, origin: Origin, frame: Frame<'_>) {
        let now = self.now.monotonic;
        let is_trusted = frame.kind == Kind::Reply && self.peers.is_routed(origin.connection);
        match Requester::of(frame.tag) {
            Requester::Forwarder if self.forwarder.awaits(origin) => {
                self.forwarder.handle_reply(frame, &mut self.io);
            }
            Requester::Reads if is_trusted => self.reads.handle_reply(now, frame, &mut self.io),
            Requester::Download if is_trusted => {
                self.download.handle_reply(now, frame, &mut self.io);
            }
            _ => {}
        }
    }

    /// Apart from `Subscribe`, a message only counts if it arrives on a connection that we dialed
    /// ourselves, which is when `sender` knows who it is from.
    fn handle_peer_message(&mut self, connection: ConnectionID, message: PeerMessage) {
        let now = self.now.monotonic;
        match (message, self.peers.sender(connection)) {
            (PeerMessage::Subscribe, _) => self.peers.handle_subscribe(connection),
            (PeerMessage::Keepalive, _) | (_, None) => {}
            (PeerMessage::Clock { wall, echo, epoch, cluster_time }, Some(from)) => {
                self.clock.set_reading(self.now, from, wall, echo);
                self.clock.see(now, epoch, cluster_time, &self.rosters);
            }
            (PeerMessage::Busy, Some(from)) => self.handle_busy(from),
            (PeerMessage::Digest(digest), Some(from)) => self.handle_digest(from, digest),
            (PeerMessage::LostEntries { acknowledged }, Some(_)) => self.stop_as_stale(&format!(
                "the leader knows that it previously acknowledged the log up to index \
                 {acknowledged}"
            )),
            (PeerMessage::Stopped(error), Some(from)) => {
                if let Some(peer) = self.peers.info(from) {
                    self.publisher.set_stopped(peer.identity.node, error, &self.shared.metrics);
                }
            }
        }
    }

    /// Acts on everything that has arrived and on the timers that are due, and returns the actions
    /// to carry out.
    pub fn poll(&mut self, now: Now) -> Vec<Action> {
        self.now = now;
        if now.monotonic >= self.schedule.tick_at && !matches!(self.phase, Phase::Stopped) {
            self.schedule.tick_at = now.monotonic + self.config.timeouts.tick;
            self.tick();
        }
        if !matches!(self.phase, Phase::Stopped) {
            self.poll_peers();
        }
        self.schedule.polls_again = false;
        if self.is_in_cluster() {
            self.replicate();
        }
        if !matches!(self.phase, Phase::Stopped) {
            self.schedule.polls_again |= self.admission.poll(&mut self.io);
        }
        self.io.take_actions()
    }

    /// The periodic work. It also runs immediately when the leader changes.
    ///
    /// The order matters in these places:
    ///
    /// - `tick_transfers` follows `tick_compaction`, so that it offers the newest snapshot.
    /// - `tick_files` deletes whatever is no longer in use, so it follows the steps that take up or
    ///   release files: backups, the archive, compaction and transfers.
    /// - `publish` follows the steps whose results go into the status, such as `tick_meters`.
    /// - `tick_shutdown` comes last, because it may stop the server.
    fn tick(&mut self) {
        let now = self.now.monotonic;
        if let Phase::Failed(error) = &self.phase {
            return self.tick_failure(error.clone());
        }
        self.peers.tick(now, &self.metadata, &mut self.io);
        self.download.tick(now, &self.config.timeouts);
        self.reads.tick(now, self.config.timeouts.request, &mut self.io);
        let is_serving = self.upgrade.has_begun_serving();
        self.watchdog.tick(now, is_serving, &self.shared, &self.config.timeouts, &mut self.io);
        self.backups.tick(now, self.config.timeouts.stalled_transfer, &self.io);
        self.admission.tick(now, &mut self.io);
        self.forwarder.tick(&mut self.io);
        self.tick_slow_disk();
        self.tick_membership();
        self.catch_up.adapt_allowed_lag(now, &mut self.raft);
        self.tick_divergence();
        self.tick_space();
        self.tick_archive();
        self.tick_compaction();
        self.tick_transfers();
        self.tick_meters();
        self.tick_files();
        self.tick_resignation();
        self.upgrade.find_rollbacks(&self.raft, &self.peers);
        self.tick_leader();
        self.tick_clients();
        self.publish();
        self.repeat_notice();
        self.tick_shutdown();
    }
}
