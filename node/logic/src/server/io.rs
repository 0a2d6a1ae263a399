//! The interface of the server: the events that it takes, and the actions that it returns.

use crate::budget::Budget;
use crate::config::NodeID;
use crate::error::Error;
use crate::fsm::snapshot::Import;
use crate::fsm::tasks::{InProcessRead, Report, Task};
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, Origin, append, write_frame};
use crate::proto::handshake::Metadata;
use crate::proto::log::{NodeEntry, NodeUpdate, SnapshotFile};
use crate::proto::message::Consistency;
use crate::proto::status::NodeStatus;
use foldhash::fast::FixedState;
use little_raft::LogId;
use std::collections::HashMap;
use std::mem::take;

/// Every connection may have this many unsent bytes, even if the budget for replies is used up.
/// That way, a few clients that don't read their replies cannot block all the others.
const FREE_OUTPUT: usize = 64 << 10;

/// What the other side of a connection may claim to be in its handshake.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allowed {
    /// It may be another node.
    pub peer: bool,
    /// It may be a client.
    pub client: bool,
}

impl Allowed {
    /// Either a node or a client.
    pub const BOTH: Allowed = Allowed { peer: true, client: true };
    /// Only a node.
    pub const PEER: Allowed = Allowed { peer: true, client: false };
    /// Only a client.
    pub const CLIENT: Allowed = Allowed { peer: false, client: true };
}

/// Something that has happened. Bytes that arrive go to
/// [`Server::receive`](super::Server::receive).
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Event {
    /// We have accepted a connection. Its ID must be even.
    Accepted { connection: ConnectionID, remote: String, allowed: Allowed },
    /// A connection was closed, or could not be opened. `is_refused` means that the other machine
    /// responded, but nothing is listening at the address.
    Closed { connection: ConnectionID, reason: String, is_refused: bool },
    /// This many bytes from [`Action::Send`] are still waiting to be sent.
    Unsent { connection: ConnectionID, bytes: usize },
    /// The program in this process wants to read the state.
    Read { consistency: Consistency, read: InProcessRead },
    /// [`Action::PersistLog`] is durable.
    LogPersisted,
    /// [`Action::PersistMetadata`] is durable.
    MetadataPersisted,
    /// A report from the applier.
    Report(Report),
    /// [`Action::WriteSnapshot`] finished. On success, we get the last entry in the snapshot, and
    /// its file.
    SnapshotWritten { purpose: Purpose, result: Result<(LogId, SnapshotFile), String> },
    /// [`Action::VerifySnapshot`] has found that the file with this name is corrupt or missing.
    SnapshotCorrupt(String),
    /// [`Action::ReadChunk`] finished. `chunk` is `None` if the file is gone or unreadable.
    ChunkRead { origin: Origin, name: String, chunk: Option<Vec<u8>> },
    /// [`Action::StoreChunk`] finished. On success, we get the number of bytes that the file has so
    /// far. `is_upload` is the same as in the action.
    ChunkStored { is_upload: bool, result: Result<u64, String> },
    /// [`Action::WriteEntries`] finished.
    EntriesWritten(Result<(), String>),
    /// [`Action::ReadEntries`] finished.
    EntriesRead { name: String, result: Result<Vec<NodeEntry>, String> },
    /// [`Action::Dial`] is still looking up the name or connecting, or was until just now. That
    /// time does not count as silence. Report this about once a second, and give up eventually.
    Dialing(ConnectionID),
    /// [`Action::MeasureDisk`] finished. It is `None` if the system could not tell.
    DiskMeasured(Option<DiskUsage>),
    /// The WAL or the applier has failed, so the node must stop.
    Failed(Error),
    /// The node has been asked to stop. If it is the leader, it transfers the leadership first.
    Shutdown,
}

/// Something for the runtime to do. Order matters within each of three groups: the actions for one
/// connection, those for the WAL and the metadata, and those for the applier. `ReadChunk` and
/// `DeleteFile` describe two further constraints.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Action {
    /// Connect to a node. The ID is odd. Queue any bytes that are sent before the connection is up.
    Dial { connection: ConnectionID, node: NodeID, address: String },
    /// Send whole frames.
    Send { connection: ConnectionID, bytes: Vec<u8> },
    /// Give [`Server::receive`](super::Server::receive) the input of this connection again.
    Resume(ConnectionID),
    /// Close a connection, after one last attempt to send its remaining output.
    Close(ConnectionID),
    /// Append this to the WAL, and fsync it.
    PersistLog(NodeUpdate),
    /// Replace the metadata, atomically and durably.
    PersistMetadata(Metadata),
    /// Record the commit position. This does not have to be durable.
    RecordCommit(LogId),
    /// Give the applier a task.
    Apply(Task),
    /// Have the applier load a snapshot.
    Import(Import),
    /// Have the applier capture its state, write that durably, and check that it can be loaded.
    /// Only a checkpoint may use the [reserve](crate::fsm::shared::DiskCounters::reserve).
    WriteSnapshot(Purpose),
    /// Read a snapshot, and check its checksum.
    VerifySnapshot(SnapshotFile),
    /// Read a chunk of a snapshot. Chunks must be read in the order in which we ask for them.
    ReadChunk { origin: Origin, name: String, offset: u64 },
    /// Append a chunk, which may be empty, to a snapshot that we are receiving. Once the file is
    /// complete, make it durable and check that it can be loaded. That check is slow for a durable
    /// state, so it is skipped unless `is_upload` is set: a backup could come from any program.
    StoreChunk { file: SnapshotFile, chunk: Vec<u8>, is_upload: bool },
    /// Write entries to a file beside the snapshots, but fail if that would eat into the disk space
    /// that is reserved for the WAL and for checkpoints. The file need not survive a crash. `freed`
    /// is the size of an old snapshot that we are about to delete, so count it as free.
    WriteEntries { name: String, entries: Vec<NodeEntry>, freed: u64 },
    /// Read a file from `WriteEntries`, and verify its checksum.
    ReadEntries(String),
    /// Find out how full the disk is, and fail if somebody has replaced the data directory.
    MeasureDisk,
    /// Delete a file, or the part of it that was stored. This action, `StoreChunk`, `WriteEntries`
    /// and `ReadEntries` must not overtake each other.
    DeleteFile(String),
    /// The status has changed.
    Publish(Box<NodeStatus>),
    /// Stop the node, once the earlier actions have been carried out.
    Stop(Result<(), Error>),
}

/// How full the disk of the data directory is, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    /// The space that is available to this process.
    pub free: u64,
    /// The size of the file system.
    pub size: u64,
    /// The size of a durable state's store, or 0 for an in-memory state.
    pub store: u64,
}

/// Why we are writing a snapshot. The file is the same in each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// As the checkpoint of an in-memory state.
    Checkpoint,
    /// For followers that need entries that we have compacted.
    Export,
    /// For the client that has sent this request.
    Backup(Origin),
}

/// The component that has sent a request to a peer. The top two bits of the tag name it, so that
/// the reply finds its way back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    Forwarder = 0,
    Reads = 1,
    Download = 2,
}

impl Requester {
    /// The tag of this component's request with the given number.
    pub(crate) fn tag(self, number: u64) -> u64 {
        ((self as u64) << 62) | number
    }

    pub(crate) fn of(tag: u64) -> Requester {
        match tag >> 62 {
            0 => Requester::Forwarder,
            1 => Requester::Reads,
            _ => Requester::Download,
        }
    }
}

/// Who is at the other end of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Party {
    /// The other side has not sent its handshake yet, or the connection is closed.
    #[default]
    Unknown,
    /// A client.
    Client,
    /// Another node.
    Peer,
}

/// An open connection.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    party: Party,
    /// Describes the other side, for log messages.
    pub(crate) remote: String,
    pub(crate) allowed: Allowed,
    /// Frames for the next [`Action::Send`].
    frames: Vec<u8>,
    unsent: usize,
    /// How many [`Action::ReadChunk`] are in flight for it.
    fetches: usize,
}

impl Connection {
    /// How many bytes this connection contributes to `Outbox::unsent_to_clients`.
    fn charge(&self) -> usize {
        if self.party == Party::Client { self.unsent + self.frames.len() } else { 0 }
    }
}

/// The open connections, and the actions that the next poll will return.
#[derive(Debug)]
pub(crate) struct Outbox {
    budget: Budget,
    /// The total of the unsent bytes on all client connections.
    unsent_to_clients: usize,
    connections: HashMap<ConnectionID, Connection, FixedState>,
    /// The connections that we have written frames to since the last poll.
    written: Vec<ConnectionID>,
    actions: Vec<Action>,
    dialed: u64,
}

impl Outbox {
    pub(crate) fn new(budget: Budget) -> Outbox {
        Outbox {
            budget,
            unsent_to_clients: 0,
            connections: HashMap::default(),
            written: Vec::new(),
            actions: Vec::new(),
            dialed: 0,
        }
    }

    /// Changes a connection, and keeps `unsent_to_clients` up to date. Returns `None` if the
    /// connection is closed.
    fn update<R>(
        &mut self, connection: ConnectionID, change: impl FnOnce(&mut Connection) -> R,
    ) -> Option<R> {
        let open = self.connections.get_mut(&connection)?;
        self.unsent_to_clients -= open.charge();
        let result = change(open);
        self.unsent_to_clients += open.charge();
        Some(result)
    }

    pub(crate) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(crate) fn open(&mut self, id: ConnectionID, remote: String, allowed: Allowed) {
        let connection = Connection { remote, allowed, ..Connection::default() };
        self.connections.insert(id, connection);
    }

    pub(crate) fn dial(&mut self, node: NodeID, address: &str) -> ConnectionID {
        let connection = ConnectionID(2 * self.dialed + 1);
        self.dialed += 1;
        self.open(connection, address.into(), Allowed::PEER);
        self.push(Action::Dial { connection, node, address: address.into() });
        connection
    }

    pub(crate) fn close(&mut self, connection: ConnectionID) {
        let Some(closed) = self.forget(connection) else { return };
        if !closed.frames.is_empty() {
            self.push(Action::Send { connection, bytes: closed.frames });
        }
        self.push(Action::Close(connection));
    }

    /// Removes a connection without asking the runtime to close it.
    pub(crate) fn forget(&mut self, connection: ConnectionID) -> Option<Connection> {
        let closed = self.connections.remove(&connection)?;
        self.unsent_to_clients -= closed.charge();
        Some(closed)
    }

    pub(crate) fn get(&self, connection: ConnectionID) -> Option<&Connection> {
        self.connections.get(&connection)
    }

    pub(crate) fn set_party(&mut self, connection: ConnectionID, party: Party) {
        self.update(connection, |open| open.party = party);
    }

    /// Counts a new chunk read for a connection. Returns false instead if the connection is closed,
    /// or already has `limit` reads in flight.
    pub(crate) fn begin_fetch(&mut self, connection: ConnectionID, limit: usize) -> bool {
        let is_allowed = self.get(connection).is_some_and(|open| open.fetches < limit);
        self.update(connection, |open| open.fetches += usize::from(is_allowed));
        is_allowed
    }

    pub(crate) fn end_fetch(&mut self, connection: ConnectionID) {
        self.update(connection, |open| open.fetches -= 1);
    }

    pub(crate) fn is_open(&self, connection: ConnectionID) -> bool {
        self.connections.contains_key(&connection)
    }

    pub(crate) fn party(&self, connection: ConnectionID) -> Party {
        self.connections.get(&connection).map_or(Party::Unknown, |open| open.party)
    }

    pub(crate) fn clients(&self) -> Vec<ConnectionID> {
        let clients = self.connections.iter().filter(|(_, open)| open.party == Party::Client);
        clients.map(|(id, _)| *id).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.connections.len()
    }

    /// How many bytes are waiting to be sent on a connection.
    pub(crate) fn unsent(&self, connection: ConnectionID) -> usize {
        self.connections.get(&connection).map_or(0, |open| open.unsent + open.frames.len())
    }

    pub(crate) fn unsent_to_clients(&self) -> usize {
        self.unsent_to_clients
    }

    pub(crate) fn set_unsent(&mut self, connection: ConnectionID, bytes: usize) {
        self.update(connection, |open| open.unsent = bytes);
    }

    /// Whether the other side has to read its replies before we take more requests from it.
    ///
    /// There are three limits for slow readers. This one pauses a client, `is_congested` holds back
    /// what we send to a peer, and `deliver` drops results as a last resort.
    ///
    /// One connection may normally fill half of the share for replies, which leaves the other half
    /// for everybody else. Once all clients together have used up the share, each is down to
    /// [`FREE_OUTPUT`].
    pub(crate) fn is_backlogged(&self, connection: ConnectionID) -> bool {
        let Some(open) = self.get(connection) else { return false };
        let limit = self.budget.replies.limit;
        let is_exhausted = open.party == Party::Client && self.unsent_to_clients > limit;
        let allowance = FREE_OUTPUT.max(if is_exhausted { 0 } else { limit / 2 });
        open.unsent + open.frames.len() > allowance
    }

    /// Whether a peer has so much unsent output that we stop sending it Raft messages, requests and
    /// results.
    ///
    /// This is the counterpart of `is_backlogged` for members. We never stop reading from a member,
    /// so all we can do is send it less. The limit is about two windows of entries, so that
    /// replication alone does not normally reach it.
    pub(crate) fn is_congested(&self, peer: ConnectionID) -> bool {
        self.unsent(peer) > FREE_OUTPUT.max(self.budget.replication.limit)
    }

    /// Appends frames for a connection, unless it is closed.
    pub(crate) fn write(&mut self, connection: ConnectionID, write: impl FnOnce(&mut Vec<u8>)) {
        let is_first = self.update(connection, |open| {
            let is_first = open.frames.is_empty();
            write(&mut open.frames);
            is_first
        });
        if is_first == Some(true) {
            self.written.push(connection);
        }
    }

    fn exceeds_twice_the_reply_share(&self) -> bool {
        // Halving the left side cannot overflow, unlike doubling the right.
        self.unsent_to_clients / 2 > self.budget.replies.limit
    }

    /// Queues replies for sending, or replaces them with `Retry` and returns false if there is no
    /// room.
    ///
    /// We cannot know the size of a reply when we admit its request, so admission alone does not
    /// bound the memory. This is the hard limit behind it. It only applies at twice the share for
    /// replies, because slowing clients down is much cheaper than throwing results away. Retrying
    /// is safe, since a command's result is still in its session.
    pub(crate) fn deliver(&mut self, connection: ConnectionID, frames: Vec<u8>) -> bool {
        let is_overrun = match self.party(connection) {
            Party::Peer => self.is_congested(connection),
            _ => self.exceeds_twice_the_reply_share(),
        };
        if !is_overrun || self.unsent(connection) + frames.len() <= FREE_OUTPUT {
            self.write(connection, |to| append(to, frames));
            return true;
        }
        let mut rest = &frames[..];
        while let Ok(Some(frame)) = Frame::read(rest) {
            rest = &rest[frame.length()..];
            self.reply(Origin { connection, tag: frame.tag }, Code::Retry, "");
        }
        false
    }

    pub(crate) fn reply(&mut self, origin: Origin, code: Code, body: impl AsRef<[u8]>) {
        self.write(origin.connection, |to| {
            write_frame(to, Kind::Reply, origin.tag, |to| {
                to.push(code as u8);
                to.extend(body.as_ref());
            });
        });
    }

    /// Tells clients to send their requests again.
    pub(crate) fn retry(&mut self, origins: impl IntoIterator<Item = Origin>) {
        for origin in origins {
            self.reply(origin, Code::Retry, "");
        }
    }

    /// Stops the node, after sending the frames that are already queued.
    pub(crate) fn stop(&mut self, result: Result<(), Error>) {
        self.actions = self.take_actions();
        self.push(Action::Stop(result));
    }

    /// Takes the queued actions, and adds one `Send` for each connection that has frames.
    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        for connection in take(&mut self.written) {
            if let Some(bytes) = self.update(connection, |open| take(&mut open.frames)) {
                self.actions.push(Action::Send { connection, bytes });
            }
        }
        take(&mut self.actions)
    }
}
