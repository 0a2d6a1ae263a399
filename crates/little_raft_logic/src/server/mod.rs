//! Everything that a node decides, without clocks, files, sockets or threads.
//!
//! Give a [`Server`] the bytes and the [`Event`]s that have arrived, then call
//! [`poll`](Server::poll), and execute the [`Action`]s that it returns. Each component has a file,
//! owns its fields, and describes its rules there. This file routes frames and events to them,
//! and has the rules that concern several.
//!
//! | Where | A command | A query |
//! |---|---|---|
//! | a follower | `forwarder` | `forwarder` for `Consistency::Leader`, otherwise `reads` |
//! | the leader | `proposals` | `reads` |
//! | when a quorum has answered | `Task::Apply` | `Task::Query` |

mod admin;
mod admission;
mod backups;
mod bootstrap;
mod clock;
mod compaction;
mod divergence;
mod download;
mod export;
mod forwarder;
pub mod identity;
pub mod io;
mod peers;
mod proposals;
mod reads;
mod recovery;
mod replication;
mod rosters;
mod status;
mod upgrade;
mod wal;
mod watchdog;

use crate::budget::REQUEST_OVERHEAD;
use crate::codec::encoding::encoded;
use crate::codec::values::packed_unit;
use crate::config::Config;
use crate::error::{Error, ErrorKind};
use crate::fsm::program::Program;
use crate::fsm::shared::Shared;
use crate::fsm::tasks::{InProcessRead, PendingQuery, Report, Task};
use crate::proto::frame::{
    Code, ConnectionID, FREE_INPUT, Frame, HEADER, Header, Kind, Malformed, Origin, check_length,
    is_tls, write_frame, write_value,
};
use crate::proto::handshake::{Handshake, PeerInfo, ServerInfo, VERSION};
use crate::proto::log::{
    Command, NodeRaft, NodeSnapshot, NodeUpdate, RaftMessage, SnapshotFile, SnapshotHeader,
    check_key,
};
use crate::proto::message::{AdminRequest, Consistency, Fetch, PeerMessage, Query, ReadPoint};
use crate::proto::status::NodeStatus;
use crate::time::{Interval, Now, Warning};
use admin::{Admin, Incomplete, successor, transfer_leadership};
use admission::{Admission, Need, Paused};
use backups::Backups;
use bootstrap::Bootstrap;
use bytes::Bytes;
use clock::Clock;
use compaction::{Compaction, latest_file};
use divergence::Divergence;
use download::{Download, FETCH_TAG};
use export::Export;
use forwarder::Forwarder;
use identity::{MetadataKeeper, Stored};
use io::{Action, Event, Outbox, Party};
use little_raft::{Body, Hint, Index, LogId, Membership, ReplicaID, Term};
use peers::Peers;
use proposals::Proposals;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use reads::{READ_TAG, Read, Reads};
use recovery::Recovery;
use rosters::Rosters;
use status::{Members, Publisher};
use std::borrow::Cow;
use std::cmp::max_by_key;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use upgrade::Upgrade;
use wal::Wal;
use watchdog::Watchdog;

/// At most this many entries are in flight to a follower.
const MAX_INFLIGHT: usize = 64;
/// The name of the method, the key and the numbers of a call have at most so many bytes together.
const MAX_CALL_HEADER: usize = 1 << 10;
/// No snapshot or backup has a longer name.
const MAX_FILE_NAME: usize = 100;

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
    wal: Wal,
    /// The file `node`: this replica's identity, and the incarnations of its peers.
    metadata: MetadataKeeper,
    rosters: Rosters,
    peers: Peers,
    admission: Admission,
    proposals: Proposals,
    reads: Reads,
    forwarder: Forwarder,
    recovery: Recovery,
    compaction: Compaction,
    download: Download,
    export: Export,
    backups: Backups,
    divergence: Divergence,
    upgrade: Upgrade,
    clock: Clock,
    watchdog: Watchdog,
    publisher: Publisher,
    schedule: Schedule,
}

#[derive(Debug)]
enum Phase {
    /// It belongs to no cluster. The text says what it waits for.
    Empty(String),
    /// This first update of a new cluster is being persisted.
    Founding(NodeUpdate),
    /// It takes part in its cluster.
    Member,
    /// It has founded a cluster by mistake, and serves nothing. The text says so.
    Fenced(String),
    /// Its WAL or its applier has failed. It serves nothing, and stops when its peers can be told.
    Failed(Error),
    /// It has returned [`Action::Stop`].
    Stopped,
}

/// What is due when.
#[derive(Debug, Default)]
struct Schedule {
    tick_at: Duration,
    /// Requests keep arriving, so the next poll must follow at once.
    is_busy: bool,
    /// The leader and the term at the previous poll.
    leadership: (Option<ReplicaID>, Term),
    /// The membership that was last published.
    membership: Arc<Membership>,
    /// The cluster time at which the state needs an entry.
    timer: Option<u64>,
    /// Spaces the entries that are proposed for that.
    timer_entries: Interval,
    /// When the state was last seen not to be loading.
    loaded_at: Duration,
    shutdown_at: Option<Duration>,
    /// Spaces the signs of life while a long Append arrives.
    receiving: Interval,
    /// Spaces the handshakes that tell waiting clients that this node is alive.
    pings: Interval,
    /// When no node that asks to join was last found to be held up.
    unobstructed_at: Duration,
    joiners: Warning,
    malformed: Warning,
    notices: Warning,
}

/// What [`Server::receive`] has done with the bytes of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Received {
    /// So many are used. If that is more than there were, skip the rest when it arrives.
    pub used: usize,
    /// Read more only while the rest has fewer bytes than this. With 0, wait for
    /// [`Action::Resume`].
    pub limit: usize,
    /// The other side has sent its handshake.
    pub is_known: bool,
    /// It is a replica of this cluster.
    pub is_member: bool,
}

/// Why a frame was not handled.
enum Unhandled {
    Paused,
    Malformed(Malformed),
}

impl From<Paused> for Unhandled {
    fn from(_: Paused) -> Unhandled {
        Unhandled::Paused
    }
}

impl From<Malformed> for Unhandled {
    fn from(malformed: Malformed) -> Unhandled {
        Unhandled::Malformed(malformed)
    }
}

fn malformed<V>(what: impl Into<String>) -> Result<V, Unhandled> {
    Err(Malformed(what.into()).into())
}

/// The core, as it was when the node stopped. `commit` counts as applied: the caller replays it.
fn load_raft(
    config: &Config, replica: ReplicaID, log: Option<NodeUpdate>, commit: LogId, seed: u64,
) -> Result<NodeRaft, Error> {
    let timeouts = &config.timeouts;
    let election = timeouts.min_election..=timeouts.max_election;
    let noop = Default::default();
    let mut raft =
        NodeRaft::new(replica, BTreeSet::new(), noop, timeouts.heartbeat, election, seed);
    raft.set_limits(MAX_INFLIGHT, MAX_INFLIGHT);
    if raft.load(log, commit.index).is_err() || !raft.log.contains_or_compacted(commit) {
        let text = format!(
            "the log in {} is inconsistent, or lacks entry {}, which this node has applied. {}",
            config.data_dir.display(),
            commit.index,
            identity::replacement_advice(config)
        );
        return Err(Error::new(ErrorKind::Corrupt, text));
    }
    Ok(raft)
}

impl Server {
    /// Starts with a data directory whose [next incarnation](Stored::next_incarnation) is durable.
    /// The monotonic clock must begin at zero now.
    ///
    /// # Errors
    /// If the log contradicts itself or the commit position.
    pub fn new(
        config: Config, program: Program, stored: Stored, shared: Shared, seed: u64,
    ) -> Result<Server, Error> {
        let no_metadata = || Error::new(ErrorKind::Corrupt, "the data directory has no metadata");
        let mut metadata = MetadataKeeper::new(stored.metadata.ok_or_else(no_metadata)?);
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let replica = metadata.identity().replica;
        let commit = max_by_key(stored.commit, stored.checkpoint, |id| id.index);
        let raft = load_raft(&config, replica, stored.log, commit, random.random())?;
        if stored.checkpoint.index < raft.log.snapshot_last().index && latest_file(&raft).is_none()
        {
            let text = format!(
                "the state in {} is missing, or older than the log. {}",
                config.data_dir.display(),
                identity::replacement_advice(&config)
            );
            return Err(Error::new(ErrorKind::Corrupt, text));
        }
        let rosters = Rosters::of(&raft);
        // A crash may have come between the founding entry and the metadata.
        if let Some(roster) = rosters.latest() {
            metadata.join(roster.cluster);
        }
        let mut server = Server {
            now: Now::default(),
            random,
            io: Outbox::new(shared.budget.clone()),
            phase: if metadata.is_empty() { Phase::Empty(String::new()) } else { Phase::Member },
            wal: Wal::new(config.timeouts),
            metadata,
            rosters,
            peers: Peers::new(config.timeouts),
            admission: Admission::new(shared.budget.clone()),
            proposals: Proposals::new(shared.budget.clone()),
            reads: Reads::default(),
            forwarder: Forwarder::default(),
            recovery: Recovery::new(&raft, shared.progress.clone()),
            compaction: Compaction::new(program.is_durable),
            download: Download::default(),
            export: Export::default(),
            backups: Backups::default(),
            divergence: Divergence::default(),
            upgrade: Upgrade::new(program),
            clock: Clock::default(),
            watchdog: Watchdog::new(stored.crashed_in),
            publisher: Publisher::default(),
            schedule: Schedule::default(),
            raft,
            shared,
            config,
        };
        server.compaction.reset(0, &server.config, &mut server.random);
        server.replay(stored.checkpoint.index);
        server.publish();
        Ok(server)
    }

    /// Gives the applier all that the core counts as applied at the start, and that the state
    /// lacks.
    fn replay(&mut self, checkpoint: Index) {
        let last = self.raft.log.snapshot_last().index;
        // If the recorded commit position is before the snapshot, `take_restore` returns that
        // later.
        if checkpoint < last && self.raft.applied >= last {
            self.restore();
        }
        for index in last + 1..=self.raft.applied {
            if index > checkpoint {
                self.apply(index, true);
            } else {
                self.compaction.count(replication::bytes_at(&self.raft, index));
            }
        }
    }

    /// The core, to look at.
    pub fn raft(&self) -> &NodeRaft {
        &self.raft
    }

    /// The status, as of the latest tick.
    pub fn status(&self) -> &NodeStatus {
        self.publisher.status()
    }

    /// When [`poll`](Self::poll) must be called next, on the monotonic clock.
    pub fn deadline(&self) -> Duration {
        if self.schedule.is_busy {
            return Duration::ZERO;
        }
        let deadline = self.schedule.tick_at.min(self.peers.deadline());
        let is_silent = !self.is_member() || self.wal.is_lagging(self.now.monotonic);
        if is_silent { deadline } else { deadline.min(self.raft.deadline()) }
    }

    fn is_member(&self) -> bool {
        matches!(self.phase, Phase::Member)
    }

    fn leader(&self) -> Option<ReplicaID> {
        self.raft.leader.filter(|_| self.is_member())
    }

    fn leads(&self) -> bool {
        self.leader() == Some(self.raft.id)
    }

    /// Handles an event.
    pub fn handle(&mut self, now: Now, event: Event) {
        self.now = now;
        let now = now.monotonic;
        match event {
            Event::Accepted { connection, remote, may_be_peer } => {
                self.io.open(connection, remote, may_be_peer);
            }
            Event::Closed { connection, reason, is_refused } => {
                self.io.forget(connection);
                let replica = self.peers.handle_closed(now, connection, &reason);
                if let Some(replica) = replica.filter(|_| is_refused) {
                    self.divergence.forget(replica);
                    self.raft.hint(now, Hint::Down(replica));
                    self.handle_leader_change();
                }
            }
            Event::Unsent { connection, bytes } => self.io.set_unsent(connection, bytes),
            Event::Read { consistency, read } => self.handle_local_read(consistency, read),
            Event::LogPersisted => self.handle_log_persisted(),
            Event::MetadataPersisted => {
                self.metadata.persisted();
                self.publish();
            }
            Event::Report(report) => self.handle_report(report),
            Event::SnapshotCorrupt(name)
                if self.export.file().is_some_and(|it| it.name == name) =>
            {
                self.export.discard(&mut self.io);
            }
            Event::SnapshotCorrupt(name) => self.compaction.set_corrupt(name, &self.raft),
            Event::SnapshotWritten(result) => {
                let result = result.map(|(last, file)| self.snapshot(last, Some(file)));
                match self.upgrade.program.is_durable {
                    true => self.export.written(now, result),
                    false => self.compaction.written(result),
                }
            }
            Event::BackupWritten { origin, result } => {
                self.backups.end(now, origin, result, &mut self.io)
            }
            Event::ChunkRead { origin, chunk } => {
                self.io.set_fetching(origin.connection, false);
                self.send_chunk(origin, chunk);
            }
            Event::ChunkStored(result) => {
                if let Some(message) = self.download.stored(now, result, &self.peers, &mut self.io)
                {
                    self.step(message);
                }
            }
            Event::Failed(_) if matches!(self.phase, Phase::Failed(_) | Phase::Stopped) => {}
            Event::Failed(error) => {
                self.phase = Phase::Failed(error);
                self.schedule.tick_at = Duration::ZERO;
                self.handle_leader_change();
            }
            Event::Shutdown => drop(self.schedule.shutdown_at.get_or_insert(now)),
        }
    }

    fn snapshot(&self, last: LogId, file: Option<SnapshotFile>) -> NodeSnapshot {
        // There is none only if a newer snapshot has come. Then this one is not used.
        let roster = self.rosters.at(last.index).cloned().unwrap_or_default();
        let data = SnapshotHeader { file, roster };
        NodeSnapshot { last_included_index: last.index, last_included_term: last.term, data }
    }

    fn handle_log_persisted(&mut self) {
        if let Phase::Founding(update) = &self.phase {
            let update = Some(update.clone());
            let seed = self.random.random();
            match load_raft(&self.config, self.raft.id, update, LogId::default(), seed) {
                Ok(raft) => self.raft = raft,
                Err(error) => return self.stop(Err(error)),
            }
            self.rosters = Rosters::of(&self.raft);
            self.phase = Phase::Member;
            if let Some(roster) = self.rosters.latest() {
                self.metadata.join(roster.cluster);
            }
        } else if let Some(write) = self.wal.persisted(self.now.monotonic, &mut self.raft) {
            self.route(write.messages);
            if let Some(index) = write.snapshot {
                self.compaction.persisted(index, self.shared.progress.applied(), &mut self.io);
            }
        }
    }

    fn handle_report(&mut self, report: Report) {
        match report {
            Report::Replies(replies) => {
                for (connection, frames) in replies {
                    let had_capacity = self.io.deliver(connection, frames);
                    if !had_capacity || self.io.is_backlogged(connection) {
                        self.shared.limits.backlogged.insert(connection);
                    }
                }
            }
            Report::Checkpoint(last) => self.compaction.written(Ok(self.snapshot(last, None))),
            Report::Enabled(enabled) => self.upgrade.set_enabled(enabled),
            Report::Barrier { term, time } => {
                self.upgrade.reach_barrier(term);
                self.clock.see(self.now.monotonic, time);
            }
            Report::Timer(timer) => {
                self.schedule.timer = timer;
                self.schedule.timer_entries = Interval::default();
            }
            Report::Digests { report, digest_bytes } => {
                self.divergence.set_own_report(self.raft.id, report, digest_bytes);
                if let Some(leader) = self.leader() {
                    self.peers.send(leader, &PeerMessage::Digests(report), &mut self.io);
                }
            }
        }
    }

    /// Handles the frames at the beginning of what has arrived through a connection. Call it again
    /// with the rest when more has arrived.
    pub fn receive(&mut self, now: Now, connection: ConnectionID, input: &[u8]) -> Received {
        self.now = now;
        let mut used = 0;
        let result = self.handle_frames(connection, input, &mut used);
        let result = result.and_then(|()| self.handle_partial_frame(connection, input, &mut used));
        let party = self.io.party(connection);
        if party == Party::Peer {
            self.peers.heard(now.monotonic, connection);
        }
        if let Err(Unhandled::Malformed(Malformed(what))) = &result {
            let remote = self.io.get(connection).map_or("", |open| &open.remote);
            let text = format!("closed a connection with {remote} that sent {what}");
            self.schedule.malformed.warn(now.monotonic, &text);
            self.io.close(connection);
            self.peers.handle_closed(now.monotonic, connection, &format!("it sent {what}"));
        }
        let is_member = party == Party::Peer && self.peers.is_route(connection);
        // Members are always read. Of others, nothing more is after a paused or malformed frame.
        let limit = if is_member { usize::MAX } else { result.unwrap_or(0) };
        Received { used, limit, is_known: party != Party::Unknown, is_member }
    }

    fn handle_frames(
        &mut self, connection: ConnectionID, input: &[u8], used: &mut usize,
    ) -> Result<(), Unhandled> {
        if !self.io.is_open(connection) {
            *used = input.len();
        } else if self.io.party(connection) == Party::Unknown && is_tls(input) {
            return malformed("TLS, but this node was started without certificates");
        }
        while let Some(frame) = Frame::read(&input[*used..])? {
            if !matches!(self.phase, Phase::Stopped) {
                self.handle_frame(connection, frame)?;
            }
            *used += frame.length();
            if frame.length() > self.config.large_request {
                self.admission.end_upload(connection);
            }
        }
        Ok(())
    }

    /// Looks at a frame that is still arriving. Returns how many bytes the input may have.
    fn handle_partial_frame(
        &mut self, connection: ConnectionID, input: &[u8], used: &mut usize,
    ) -> Result<usize, Unhandled> {
        let now = self.now.monotonic;
        let Some(Header { kind, tag, body_length }) = Header::read(&input[*used..]) else {
            return Ok(FREE_INPUT);
        };
        let length = HEADER + body_length;
        if self.io.party(connection) == Party::Client {
            if let Err(error) = check_length(body_length.saturating_sub(MAX_CALL_HEADER)) {
                self.io.reply(Origin { connection, tag }, Code::Invalid, error);
                *used += length;
            } else if length > self.config.large_request {
                self.admission.admit_upload(
                    now,
                    connection,
                    length,
                    input.len() - *used,
                    &self.io,
                )?;
                return Ok(length);
            }
        } else if length > FREE_INPUT && !self.peers.is_route(connection) {
            return malformed(format!("a frame of {length} bytes, although it is no member"));
        }
        // A long Append is a sign of life, in both directions. Its tag is its term, which is so
        // known before the body has arrived.
        if kind == Some(Kind::Raft)
            && tag == self.raft.term as u64
            && let Some(leader) = self.peers.sender(connection)
            && self.schedule.receiving.is_due(now, self.config.timeouts.heartbeat)
        {
            self.raft.hint(now, Hint::Streaming(leader));
            self.peers.send(leader, &PeerMessage::Receiving, &mut self.io);
        }
        Ok(FREE_INPUT)
    }

    fn handle_frame(
        &mut self, connection: ConnectionID, frame: Frame<'_>,
    ) -> Result<(), Unhandled> {
        let origin = Origin { connection, tag: frame.tag };
        let party = self.io.party(connection);
        match party {
            Party::Client if !matches!(frame.kind, Kind::Command | Kind::Query) => {
                self.admission.admit(connection, Need::Nothing, &self.io)?;
            }
            // Anybody may claim to be a node. Only members are always read.
            Party::Peer if !self.peers.is_route(connection) => {
                if self.io.is_backlogged(connection) {
                    return malformed("requests without reading the replies");
                }
                if matches!(
                    frame.kind,
                    Kind::Command | Kind::Query | Kind::Admin | Kind::Fetch | Kind::Backup
                ) {
                    self.io.reply(origin, Code::NoLeader, "");
                    return Ok(());
                }
            }
            _ => {}
        }
        let now = self.now.monotonic;
        match (frame.kind, party) {
            (Kind::Handshake, _) => self.handle_handshake(connection, frame)?,
            (_, Party::Unknown) => return malformed("something before its handshake"),
            (
                Kind::Raft | Kind::Peer | Kind::Reply | Kind::Result | Kind::ReadIndex,
                Party::Client,
            ) => {
                return malformed("something that only nodes may send");
            }
            (Kind::Raft, _) => self.handle_raft(connection, frame.decode()?)?,
            (Kind::Peer, _) => self.handle_peer_message(connection, frame.decode()?),
            (Kind::Reply | Kind::Result, _) if !self.peers.is_route(connection) => {}
            (Kind::Reply, _) if frame.tag & FETCH_TAG != 0 => {
                self.download.handle_reply(frame, &mut self.io);
            }
            (Kind::Reply, _) if frame.tag & READ_TAG != 0 => {
                self.reads.handle_reply(now, frame, &mut self.io);
            }
            (Kind::Reply | Kind::Result, _) => self.forwarder.handle_reply(frame, &mut self.io),
            (Kind::Command, _) => self.handle_command(origin, party, frame)?,
            (Kind::Query, _) => self.handle_query(origin, party, frame)?,
            (Kind::ReadIndex, _) if self.leads() && self.peers.is_route(connection) => {
                self.reads.add_linearizable(now, Read::Follower(origin));
            }
            (Kind::ReadIndex, _) => self.io.reply(origin, Code::NoLeader, ""),
            (Kind::Admin, _) => self.handle_admin(origin, frame, &frame.decode()?),
            (Kind::Fetch, _) => self.handle_fetch(origin, &frame.decode()?),
            (Kind::Status, _) => {
                self.publish();
                self.io.reply(origin, Code::Done, encoded(self.publisher.status()));
            }
            (Kind::Backup, _) => self.handle_backup(origin),
        }
        Ok(())
    }

    fn handle_handshake(&mut self, id: ConnectionID, frame: Frame<'_>) -> Result<(), Unhandled> {
        let is_dialed = self.peers.is_dialed(id);
        let handshake = Handshake::read(frame).inspect_err(|_| {
            // So the other side can say why the connection is closed.
            self.io.write(id, |to| write_value(to, Kind::Handshake, 0, &VERSION));
        })?;
        let may_be_peer = self.io.get(id).is_some_and(|connection| connection.may_be_peer);
        match (handshake, self.io.party(id)) {
            (Handshake::Client { secret }, Party::Unknown | Party::Client) if !is_dialed => {
                if self.config.client_secret.as_ref().is_some_and(|own| *own != secret) {
                    return malformed("a handshake without the secret of this process");
                }
                self.io.set_party(id, Party::Client);
                self.publisher.send_handshake(id, &mut self.io);
            }
            (Handshake::Peer(peer), Party::Unknown | Party::Peer) if may_be_peer => {
                self.io.set_party(id, Party::Peer);
                self.handle_peer_info(id, is_dialed, *peer);
            }
            _ => return malformed("the handshake of a node, but it is accepted only as a client"),
        }
        Ok(())
    }

    fn handle_peer_info(&mut self, connection: ConnectionID, is_dialed: bool, peer: PeerInfo) {
        let own = self.metadata.identity();
        let other = &peer.identity;
        // Anybody may dial this node. So only those that it has dialed can prove anything.
        if is_dialed && own.is_stale_to(other) {
            return self
                .stop_as_stale(&format!("node {} has met a later incarnation of it", other.node));
        }
        if is_dialed && other.replica == own.replica && other.incarnation() != own.incarnation() {
            let text = format!(
                "node {} runs twice: another process with a copy of {} answers at its address in \
                 the cluster. Only that one is heard. To move the node, stop that one first",
                own.node,
                self.config.data_dir.display()
            );
            return self.stop(Err(Error::new(ErrorKind::StaleData, text)));
        }
        if is_dialed {
            self.publisher.clear_stopped(peer.identity.node, &self.shared.metrics);
        }
        self.peers.handle_handshake(self.now.monotonic, connection, peer, &mut self.io);
        self.bootstrap();
    }

    fn handle_peer_message(&mut self, connection: ConnectionID, message: PeerMessage) {
        let now = self.now.monotonic;
        match (message, self.peers.sender(connection)) {
            (PeerMessage::Subscribe, _) => self.peers.handle_subscribe(connection),
            (PeerMessage::Keepalive, _) | (_, None) => {}
            (PeerMessage::Clock { wall, cluster_time }, Some(from)) => {
                self.clock.set_reading(now, from, wall);
                self.clock.see(now, cluster_time);
            }
            (PeerMessage::Receiving, Some(from)) if self.leads() => {
                self.raft.hint(now, Hint::Streaming(from));
            }
            (PeerMessage::Receiving, _) => {}
            (PeerMessage::Digests(report), Some(from)) => self.divergence.set_report(from, report),
            (PeerMessage::LostEntries { acknowledged }, Some(_)) => self.stop_as_stale(&format!(
                "the leader knows that it had acknowledged the log up to index {acknowledged}"
            )),
            (PeerMessage::Stopped(error), Some(from)) => {
                if let Some(peer) = self.peers.info(from) {
                    self.publisher.set_stopped(peer.identity.node, error, &self.shared.metrics);
                }
            }
        }
    }

    fn handle_raft(
        &mut self, connection: ConnectionID, mut message: RaftMessage,
    ) -> Result<(), Unhandled> {
        let from = message.from_id;
        let is_for_us =
            self.peers.sender(connection) == Some(from) && message.to_id == self.raft.id;
        if !is_for_us || !self.is_member() {
            return Ok(());
        }
        if let Some(index) = replication::conflict(&self.raft, &message) {
            let text = format!(
                "the leader's log conflicts with committed entry {index} in {}, so acknowledged \
                 writes are only here. Was the data directory of another node rolled back? Keep \
                 this one. To go on without those writes, start node {} with an empty data \
                 directory, and `add` it again",
                self.config.data_dir.display(),
                self.config.node
            );
            self.stop(Err(Error::new(ErrorKind::LogConflict, text)));
            return Ok(());
        }
        if let Some(acknowledged) = replication::lost_entries(&self.raft, &message) {
            self.peers.send(from, &PeerMessage::LostEntries { acknowledged }, &mut self.io);
            return Ok(());
        }
        if let Body::InstallSnapshot { snapshot, .. } = &message.body
            && message.term >= self.raft.term
            && !self.raft.log.contains_or_compacted(snapshot.last())
        {
            let file = file_of(snapshot)?;
            self.download.begin(message, file, &mut self.io);
            return Ok(());
        }
        let share = &self.shared.budget.replication;
        if !self.leads() && share.used() + replication::unpersisted(&self.raft) > share.limit {
            replication::drop_entries(&self.raft, &mut message);
        }
        self.step(message);
        Ok(())
    }

    fn step(&mut self, message: RaftMessage) {
        self.recovery.observe(&message);
        self.raft.step(self.now.monotonic, message);
        self.rosters.scan(&self.raft);
        self.handle_leader_change();
    }

    fn route(&mut self, messages: Vec<RaftMessage>) {
        for message in messages {
            if let Body::InstallSnapshot { .. } = message.body {
                self.compaction.begin_transfer(self.now.monotonic, message.to_id);
                if self.upgrade.program.is_durable {
                    self.export.request(message);
                    continue;
                }
            }
            self.send_to_peer(message);
        }
    }

    fn send_to_peer(&mut self, message: RaftMessage) {
        if let Some(connection) = self.peers.connection_to(message.to_id) {
            replication::send(message, &self.clock.message(self.now), connection, &mut self.io);
        }
    }

    fn send_export(&mut self) {
        let now = self.now.monotonic;
        let Server { raft, export, config: Config { timeouts, .. }, .. } = self;
        export.tick(now, self.compaction.has_transfers(), raft, timeouts, &mut self.io);
        let agreed = self.shared.progress.agreed();
        let is_disputed = self.divergence.disagreement().is_some();
        for message in export.take_messages(now, agreed, is_disputed, raft, timeouts) {
            self.send_to_peer(message);
        }
    }

    /// Acts on a change of the leader or the term.
    fn handle_leader_change(&mut self) {
        let (previous, _) = self.schedule.leadership;
        let leadership = (self.leader(), self.raft.term);
        let through = self.leader().and_then(|leader| self.peers.connection_to(leader));
        let is_new = self.schedule.leadership != leadership;
        if is_new || self.forwarder.leader() != through {
            self.forwarder.set_leader(through, &mut self.io);
            self.reads.abandon(&mut self.io);
        }
        if is_new {
            self.schedule.leadership = leadership;
            self.schedule.tick_at = Duration::ZERO;
            if previous == Some(self.raft.id) {
                self.proposals.abandon(&mut self.io);
                self.upgrade.abandon();
                self.io.push(Action::Apply(Task::RetryQueries));
            }
        }
    }

    fn handle_command(
        &mut self, origin: Origin, party: Party, frame: Frame<'_>,
    ) -> Result<(), Unhandled> {
        let (command, previous) = match Command::read(frame.body) {
            Ok(read @ (Command::Open | Command::Call(_) | Command::KeyedCall { .. }, _)) => read,
            _ => return malformed("a command that only the leader may write"),
        };
        let call = command.call();
        let result_bytes =
            call.map_or(0, |call| self.shared.limits.result_sizes.expected(call.method));
        if party == Party::Client {
            self.admission.admit(origin.connection, Need::Command { result_bytes }, &self.io)?;
        }
        // Peers are always read, so what they forward beyond their share is refused.
        let is_excess = party == Party::Peer && !self.shared.budget.replication.has_capacity();
        let mut checked = check_length(frame.body.len().saturating_sub(MAX_CALL_HEADER));
        if let Command::KeyedCall { key, .. } = &command {
            checked = checked.and(check_key(key.text, Duration::from_micros(key.ttl)));
        }
        if let Err(error) = checked {
            self.io.reply(origin, Code::Invalid, error);
        } else if !self.leads() {
            let mut reservations = Vec::new();
            let bytes = frame.body.len();
            proposals::reserve(&self.shared.budget, party, bytes, result_bytes, &mut reservations);
            self.forwarder.forward(origin, frame, reservations, &mut self.io);
        } else if !self.upgrade.has_enabled_capabilities() || is_excess {
            self.io.retry([origin]);
        } else {
            let refusal = call.and_then(|call| self.upgrade.program.refusal(call, previous));
            let bytes = match (refusal, command) {
                (Some(refusal), _) => Cow::Owned(refusal),
                (None, Command::KeyedCall { mut key, call }) => {
                    key.must_be_known = self.shared.limits.keys_are_full();
                    Cow::Owned(Command::KeyedCall { key, call }.to_bytes(previous))
                }
                (None, _) => Cow::Borrowed(frame.body),
            };
            if !self.proposals.has_capacity_for(bytes.len()) {
                self.propose();
            }
            self.proposals.add(origin, party, &bytes, result_bytes);
        }
        Ok(())
    }

    fn handle_query(
        &mut self, origin: Origin, party: Party, frame: Frame<'_>,
    ) -> Result<(), Unhandled> {
        if party == Party::Client {
            self.admission.admit(origin.connection, Need::Query, &self.io)?;
        }
        let Ok(Query { consistency, .. }) = frame.decode() else {
            self.io.reply(origin, Code::Invalid, "the query cannot be read");
            return Ok(());
        };
        // One that waits for an index must not take the capacity of those that can run.
        let waits = matches!(consistency, Consistency::AtLeast(index) if index > self.raft.applied);
        let budget = &self.shared.budget;
        let share = if waits { &budget.parked } else { &budget.queries };
        let needs_leader = matches!(consistency, Consistency::Leader | Consistency::Local);
        let cannot_serve_reads = !self.is_member()
            || self.watchdog.stuck_in().is_some()
            || (needs_leader && self.leader().is_none());
        if let Err(error) = check_length(frame.body.len().saturating_sub(MAX_CALL_HEADER)) {
            self.io.reply(origin, Code::Invalid, error);
        } else if !self.leads() && (consistency == Consistency::Leader || cannot_serve_reads) {
            self.forwarder.forward(origin, frame, Vec::new(), &mut self.io);
        } else if (waits || party == Party::Peer) && !share.has_capacity() {
            self.io.retry([origin]);
        } else {
            let reservation = share.reserve(frame.body.len() + REQUEST_OVERHEAD);
            let body = Bytes::copy_from_slice(frame.body);
            let query = PendingQuery { origin, body, time: 0, since: Duration::ZERO, parked: None };
            self.add_read(consistency, Read::Query(query, reservation));
        }
        Ok(())
    }

    fn handle_local_read(&mut self, consistency: Consistency, read: InProcessRead) {
        let refusal = match self.watchdog.stuck_in() {
            Some(call) => format!("this node is stuck in {call}"),
            None if consistency == Consistency::Leader && !self.leads() => {
                "this node does not lead: read with `Consistency::Local`".into()
            }
            None => return self.add_read(consistency, Read::InProcess(read)),
        };
        (read.look)(Err(Error::new(ErrorKind::NotCurrent, refusal)));
    }

    fn add_read(&mut self, consistency: Consistency, read: Read) {
        let now = self.now.monotonic;
        let index = match consistency {
            Consistency::Leader | Consistency::Local => {
                return self.reads.add_linearizable(now, read);
            }
            Consistency::Stale => 0,
            Consistency::AtLeast(index) => index,
        };
        self.reads.add_at(now, ReadPoint { index, time: self.clock.latest() }, read);
    }

    fn handle_backup(&mut self, origin: Origin) {
        if !self.leads() && !self.publisher.status().is_current {
            let text = "this node has not caught up since its start, so its data directory has \
                        more than its state. If no quorum will come back, stop it, and `recover` \
                        it";
            return self.io.reply(origin, Code::Refused, text);
        }
        self.backups.tick(self.now.monotonic, self.config.timeouts.chunk, &mut self.io);
        // At the leader, it has all that was committed before.
        let consistency = if self.leads() { Consistency::Leader } else { Consistency::Stale };
        self.add_read(consistency, Read::Backup(origin));
    }

    fn admin(&mut self) -> Admin<'_> {
        let Server { raft, rosters, peers, upgrade, .. } = self;
        Admin { now: self.now.monotonic, raft, rosters, peers, upgrade }
    }

    fn handle_admin(&mut self, origin: Origin, frame: Frame<'_>, request: &AdminRequest) {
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

    fn handle_fetch(&mut self, origin: Origin, fetch: &Fetch<'_>) {
        if fetch.name.len() > MAX_FILE_NAME || self.compaction.is_corrupt(fetch.name) {
            return self.send_chunk(origin, None);
        }
        // This bounds the queue of the disk.
        if self.io.set_fetching(origin.connection, true) {
            return self.io.reply(origin, Code::Refused, "fetch one chunk at a time");
        }
        if let Some(replica) = self.peers.sender(origin.connection) {
            self.compaction.set_fetched(self.now.monotonic, replica, fetch.offset);
            if let Some(file) = self.export.file().or(latest_file(&self.raft))
                && fetch.offset == 0
            {
                self.io.push(Action::VerifySnapshot(file.clone()));
            }
        }
        self.backups.set_fetched(self.now.monotonic, origin.connection);
        self.io.push(Action::ReadChunk { origin, name: fetch.name.into(), offset: fetch.offset });
    }

    fn send_chunk(&mut self, origin: Origin, chunk: Option<Vec<u8>>) {
        let Some(chunk) = chunk else {
            return self.io.reply(origin, Code::Refused, "the file is gone: begin again");
        };
        let mut frame = Vec::new();
        write_frame(&mut frame, Kind::Reply, origin.tag, |to| {
            to.push(Code::Done as u8);
            to.extend(chunk);
        });
        self.io.deliver(origin.connection, frame);
    }

    /// Acts on all that has arrived, and on the timers. Returns what to do.
    pub fn poll(&mut self, now: Now) -> Vec<Action> {
        self.now = now;
        if now.monotonic >= self.schedule.tick_at && !matches!(self.phase, Phase::Stopped) {
            self.schedule.tick_at = now.monotonic + self.config.timeouts.tick;
            self.tick();
        }
        if !matches!(self.phase, Phase::Stopped) {
            self.peers.poll(now.monotonic, &self.config, &mut self.metadata, &mut self.io);
            self.metadata.persist(&mut self.io);
        }
        self.schedule.is_busy = false;
        if self.is_member() {
            self.replicate();
        }
        if !matches!(self.phase, Phase::Stopped) {
            self.schedule.is_busy |= self.admission.poll(&mut self.io);
        }
        self.io.take_actions()
    }

    /// One iteration of the core: proposes, sends, persists and applies.
    fn replicate(&mut self) {
        let now = self.now.monotonic;
        // New reads wait for the WAL write in flight too, for `slow_fsync` at most.
        if self.wal.admits_entries(now) {
            self.schedule.is_busy = self.proposals.is_growing();
            if !self.schedule.is_busy {
                self.propose();
            }
            if self.leads() && self.reads.has_new() {
                let time = self.clock.advance(self.now, &self.raft);
                self.reads.begin(time, &mut self.raft);
            }
        }
        if self.raft.take_restore().is_some() {
            self.restore();
        }
        let messages = self.wal.poll(now, &mut self.raft, &mut self.io);
        self.route(messages);
        self.rosters.scan(&self.raft);
        self.handle_leader_change();
        let is_loading = self.recovery.loading_percent(&self.raft).is_some();
        // `raft.applied` is what the applier has been given, and `progress.applied()` what it has
        // done.
        while self.raft.next_to_apply().is_some() {
            let id = self.raft.entry_applied();
            self.apply(id.index, is_loading);
        }
        self.recovery.poll(&self.raft, &mut self.io);
        if self.leads() {
            self.upgrade.poll(&self.raft, &mut self.io);
        }
        // A read sees the members as they are when it is confirmed.
        if !Arc::ptr_eq(&self.schedule.membership, self.raft.log.membership()) {
            self.schedule.membership = self.raft.log.membership().clone();
            self.publish();
        }
        if let Some(leader) = self.forwarder.leader() {
            self.reads.ask(leader, &mut self.io);
        }
        // Another node may lead before the state is loaded. Then the clients ask there.
        if !is_loading {
            self.reads.poll(
                now,
                &self.raft,
                self.recovery.is_marked_current(),
                &mut self.backups,
                &mut self.io,
            );
        }
    }

    fn propose(&mut self) {
        if self.proposals.has_next() {
            let time = self.clock.advance(self.now, &self.raft);
            self.proposals.propose(self.now.monotonic, time, &mut self.raft, &mut self.io);
        }
    }

    /// Has the applier load the latest snapshot. One that is newer than the state has a file.
    fn restore(&mut self) {
        let Some(file) = latest_file(&self.raft).cloned() else { return };
        let size = file.size;
        self.shared.metrics.snapshot_bytes.set(size as f64);
        self.recovery.begin_loading(&self.raft);
        self.compaction.reset(size, &self.config, &mut self.random);
        self.io.push(Action::Restore { last: self.raft.log.snapshot_last(), file });
    }

    fn apply(&mut self, index: usize, is_replay: bool) {
        let Some(entry) = self.raft.log.entry(index) else { return };
        let id = LogId { term: entry.term, index };
        // An entry has one batch, or changes the membership.
        let batch = entry.transitions.first().cloned().unwrap_or_default();
        self.compaction.count(batch.commands.len());
        self.divergence.count(batch.commands.len());
        let metrics = &self.shared.metrics;
        self.proposals.apply(self.now.monotonic, id, batch, is_replay, metrics, &mut self.io);
    }

    /// What is done periodically, and at once when the leader changes.
    fn tick(&mut self) {
        let now = self.now.monotonic;
        if let Phase::Failed(error) = &self.phase {
            // The replay of the log can fail before the first connections are up.
            if self.peers.reaches_all() || now > self.config.timeouts.connect {
                self.stop(Err(error.clone()));
            }
            return;
        }
        self.peers.tick(now, &self.metadata, &mut self.io);
        self.download.tick(self.raft.leader, &self.io);
        self.reads.tick(now, self.config.timeouts.request, &mut self.io);
        self.watchdog.tick(now, &self.shared, &self.config.timeouts, &mut self.io);
        self.backups.tick(now, self.config.timeouts.chunk, &mut self.io);
        self.admission.tick(now, &mut self.io);
        self.wal.record_commit(now, &self.raft, &mut self.io);
        self.bootstrap();
        self.compact();
        self.send_export();
        if self.recovery.loading_percent(&self.raft).is_none() {
            self.schedule.loaded_at = now;
        }
        if self.leads() {
            self.lead();
        }
        // Clients leave a node that is silent.
        if self.schedule.pings.is_due(now, self.config.timeouts.throttled) {
            for client in self.admission.waiting() {
                self.publisher.send_handshake(client, &mut self.io);
            }
        }
        if self.raft.log.membership_at(self.raft.commit).voters.contains(&self.raft.id) {
            self.metadata.set_joined();
        }
        let has_read = |connection| !self.io.is_backlogged(connection);
        for connection in self.shared.limits.backlogged.remove_if(has_read) {
            let is_open = self.io.is_open(connection);
            self.io.push(Action::Apply(Task::Resume { connection, is_open }));
        }
        self.publish();
        if let Some(notice) = &self.publisher.status().notice
            && now > self.config.timeouts.peer_silence
        {
            self.schedule.notices.remind(now, &format!("this node {notice}"));
        }
        // Clients need not wait for an election if the leadership is transferred first.
        if let Some(since) = self.schedule.shutdown_at {
            let has_time = now - since < 2 * self.config.timeouts.max_election;
            if !has_time || !transfer_leadership(&mut self.raft, &self.peers) {
                self.stop(Ok(()));
            }
        }
    }

    /// What only the leader does periodically.
    fn lead(&mut self) {
        let now = self.now.monotonic;
        let Server { raft, peers, rosters, proposals, config: Config { timeouts, .. }, .. } = self;
        self.upgrade.enable(now, raft, peers, rosters, timeouts, proposals);
        let confirmed = self.shared.progress.agreed();
        if self.upgrade.is_past_barrier(raft)
            && self.divergence.tick(now, raft, confirmed, timeouts, proposals)
        {
            error!("this node leads, but has diverged from a quorum: it transfers the leadership");
            transfer_leadership(raft, peers);
        }
        let skew = self.clock.check_skew(self.now, raft, rosters, timeouts.max_clock_skew);
        self.shared.metrics.clock_skew.set(skew.as_secs_f64());
        // The next leader goes on from the cluster time in the latest heartbeat.
        let time = self.clock.advance(self.now, raft);
        if self.schedule.timer.is_some_and(|timer| timer <= time)
            && self.schedule.timer_entries.is_due(now, timeouts.propose_again)
        {
            proposals.force();
        }
        // A leader answers nothing while it is stuck, or before its state is loaded.
        let is_loading = now - self.schedule.loaded_at > timeouts.max_loading;
        if (is_loading || self.watchdog.stuck_in().is_some())
            && let Some(next) = successor(raft, peers).and_then(|next| peers.info(next))
            && next.loading.is_none()
        {
            transfer_leadership(raft, peers);
        }
        // Most obstacles end by themselves within a moment.
        match self.admin().admit_joiners() {
            None => self.schedule.unobstructed_at = now,
            Some(obstacle)
                if now - self.schedule.unobstructed_at > self.config.timeouts.request =>
            {
                self.schedule.joiners.remind(now, &obstacle);
            }
            Some(_) => {}
        }
    }

    fn bootstrap(&mut self) {
        if self.is_member()
            && let Some(conflict) = bootstrap::conflict(&self.config, &self.peers)
        {
            error!("this node {conflict}");
            self.phase = Phase::Fenced(conflict);
            self.handle_leader_change();
        }
        let Phase::Empty(_) = self.phase else { return };
        // The list of nodes, and the backup, on which all founders must agree.
        let bootstrap = self.metadata.bootstrap_config(&self.config);
        let own = self.metadata.identity();
        match bootstrap::next_step(
            self.now.monotonic,
            &self.config,
            own,
            bootstrap.as_ref(),
            &self.peers,
            self.random.random(),
        ) {
            Bootstrap::Create(roster) => {
                let update = self.metadata.founding_update(self.now, roster);
                self.io.push(Action::PersistLog(update.clone()));
                self.phase = Phase::Founding(update);
            }
            Bootstrap::Join(cluster) => {
                self.metadata.join(cluster);
                self.phase = Phase::Member;
            }
            Bootstrap::Wait(reason) => self.phase = Phase::Empty(reason),
        }
    }

    fn compact(&mut self) {
        if let Some(snapshot) = self.compaction.take_confirmed(self.shared.progress.agreed()) {
            self.shared.metrics.snapshot_bytes.set(snapshot.data.size() as f64);
            self.compaction.accept(snapshot, &self.config, &mut self.random, &mut self.io);
        }
        self.compaction.tick(self.now.monotonic, &mut self.raft, &self.config);
        let needs_entry =
            self.compaction.poll(self.now.monotonic, &self.raft, &self.config, &mut self.io);
        if needs_entry && self.leads() {
            self.proposals.force();
        }
    }

    /// Tells peers, clients and the program what has changed.
    fn publish(&mut self) {
        let own = PeerInfo {
            identity: self.metadata.identity().clone(),
            bootstrap: self.metadata.bootstrap_config(&self.config),
            members: self.rosters.members(&self.raft),
            founders: self.rosters.founders(&self.raft).cloned(),
            is_leader: self.leads(),
            capabilities: self.upgrade.program.capabilities.clone(),
            loading: self.recovery.loading_percent(&self.raft),
            is_current: self.shared.is_current(),
            is_stuck: self.watchdog.stuck_in().is_some(),
            join_address: self
                .metadata
                .asks_to_join(&self.config)
                .then(|| self.config.address().into()),
        };
        self.peers.announce(own, &mut self.io);
        let status = self.current_status();
        let mut info = ServerInfo {
            cluster_name: self.config.cluster.clone(),
            cluster: self.metadata.identity().cluster,
            node: self.config.node,
            leader: None,
            addresses: BTreeMap::new(),
        };
        // Clients that only this node accepts must not look for the leader.
        if self.config.client_secret.is_none() {
            info.leader = status.leader;
            info.addresses.extend(status.members.iter().map(|(id, it)| (*id, it.address.clone())));
        }

        self.publisher.publish(status, info, &self.shared.metrics, &mut self.io);
    }

    fn current_status(&self) -> NodeStatus {
        let Server { raft, rosters, peers, compaction, export, .. } = self;
        let leader = self.leader().and_then(|leader| match rosters.get(leader) {
            Some(member) => Some(member.node),
            None => peers.info(leader).map(|peer| peer.identity.node),
        });
        let notice = match &self.phase {
            Phase::Empty(notice) | Phase::Fenced(notice) => Some(notice.clone()),
            // Only the leader certainly knows the present members.
            _ if leader.is_none() && raft.term > 0 && peers.knows_leader_without(raft.id) => {
                Some("was removed from the cluster: stop it".into())
            }
            _ => None,
        };
        NodeStatus {
            id: self.config.node,
            leader,
            term: raft.term,
            members: Members { now: self.now.monotonic, raft, rosters, peers, compaction, export }
                .describe(),
            committed: raft.commit,
            applied: self.shared.progress.applied(),
            is_current: self.shared.is_current() && self.is_member(),
            notice,
            // If the nodes disagree about results, no snapshot counts either.
            snapshot_error: compaction.error().or(self.divergence.disagreement()).cloned(),
            stuck_in: self.watchdog.stuck_in().cloned(),
            crashed_in: self.watchdog.crashed_in().cloned(),
            stopped: self.publisher.stopped().clone(),
            old_programs: self.upgrade.old_programs().clone(),
        }
    }

    fn stop_as_stale(&mut self, proof: &str) {
        let error = self.metadata.mark_stale(proof, &self.config, &mut self.io);
        self.stop(Err(error));
    }

    fn stop(&mut self, result: Result<(), Error>) {
        if matches!(self.phase, Phase::Stopped) {
            return;
        }
        self.phase = Phase::Stopped;
        if let Err(error) = &result {
            self.peers.broadcast(&PeerMessage::Stopped(error.to_string()), &mut self.io);
        }
        if let Some(position) = self.raft.log.id(self.raft.applied) {
            self.io.push(Action::RecordCommit(position));
        }
        self.io.stop(result);
    }
}

/// The name of a snapshot comes from the network, and becomes that of a file.
fn file_of(snapshot: &NodeSnapshot) -> Result<SnapshotFile, Unhandled> {
    match &snapshot.data.file {
        Some(file) if SnapshotFile::index_in(&file.name) == Some(snapshot.last_included_index) => {
            Ok(file.clone())
        }
        file => malformed(format!("a snapshot with the file {file:?}")),
    }
}
