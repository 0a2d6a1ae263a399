//! The border of the server: the events that it takes, and the actions that it returns.

use crate::config::NodeID;
use crate::error::Error;
use crate::fsm::tasks::{Report, Task};
use crate::proto::frame::{Code, ConnectionID, Kind, Origin, write_frame};
use crate::proto::handshake::Metadata;
use crate::proto::log::{NodeSnapshot, NodeUpdate, SnapshotFile};
use crate::proto::status::NodeStatus;
use foldhash::fast::FixedState;
use little_raft::{Index, LogId};
use std::collections::HashMap;
use std::mem::take;
use std::time::Duration;

/// Something that has happened. Bytes that arrive go to [`Server::receive`](super::Server::receive).
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Event {
    /// Somebody has connected. The ID must be even. Without `may_be_peer`, it can only be a client.
    Accepted { connection: ConnectionID, remote: String, may_be_peer: bool },
    /// A connection has ended, or could not be opened. `is_refused` means that the machine has
    /// answered, and nothing listens at the address.
    Closed { connection: ConnectionID, reason: String, is_refused: bool },
    /// So many bytes of [`Action::Send`] have not left yet.
    Unsent { connection: ConnectionID, bytes: usize },
    /// A client is not read, because the budget is used up. Repeat this while it lasts.
    Throttled(ConnectionID),
    /// [`Action::PersistLog`] is durable.
    LogPersisted,
    /// [`Action::PersistMetadata`] is durable.
    MetadataPersisted,
    /// The applier reports this.
    Report(Report),
    /// [`Action::WriteSnapshot`] has ended. Calls have waited for `capture_time`.
    SnapshotWritten { result: Result<(LogId, SnapshotFile), String>, capture_time: Duration },
    /// [`Action::WriteBackup`] has ended, with the size of the file.
    BackupWritten { origin: Origin, result: Result<u64, String> },
    /// [`Action::ReadChunk`] has ended. There is no chunk if the file is gone.
    ChunkRead { origin: Origin, chunk: Option<Vec<u8>> },
    /// [`Action::StoreChunk`] has ended, with how many bytes of the file are here.
    ChunkStored(Result<u64, String>),
    /// The WAL or the applier has failed, so the node must stop.
    Failed(Error),
    /// The node is to stop. If it leads, it transfers the leadership first.
    Shutdown,
}

/// Something to do. Actions for the same connection, for the WAL and the metadata, or for the
/// applier must be done in their order.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Action {
    /// Connect to a node. The ID is odd. Bytes that are sent meanwhile wait.
    Dial { connection: ConnectionID, node: NodeID, address: String },
    /// Send whole frames.
    Send { connection: ConnectionID, bytes: Vec<u8> },
    /// Close a connection, after an attempt to send what is left.
    Close(ConnectionID),
    /// Append this to the WAL, and fsync it.
    PersistLog(NodeUpdate),
    /// Replace the metadata, atomically and durably.
    PersistMetadata(Metadata),
    /// Record the commit position. It may get lost.
    RecordCommit(LogId),
    /// Give the applier a task.
    Apply(Task),
    /// Have the applier load a snapshot.
    Restore(NodeSnapshot),
    /// Have the applier capture its state, write that durably, and check that it can be loaded.
    WriteSnapshot,
    /// The same as a backup, in a file with this name.
    WriteBackup { origin: Origin, name: String },
    /// Read a chunk of a snapshot or a backup. The name comes from the network.
    ReadChunk { origin: Origin, name: String, offset: u64 },
    /// Append a chunk, which may be empty, to a snapshot that is being fetched. When it is
    /// complete, make it durable, and check that it can be loaded: unchanged, if `must_be_same`.
    StoreChunk { file: SnapshotFile, chunk: Vec<u8>, must_be_same: bool },
    /// Delete a snapshot or a backup.
    DeleteFile(String),
    /// Delete all snapshots that end before this index.
    DeleteSnapshotsBefore(Index),
    /// The status has changed.
    Publish(NodeStatus),
    /// Stop the node, when the actions before this one are done.
    Stop(Result<(), Error>),
}

/// Who is at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    /// It has sent no handshake yet, or the connection is closed.
    Unknown,
    /// A client.
    Client,
    /// Another node.
    Peer,
}

/// An open connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) party: Party,
    /// Where the other side is, for messages.
    pub(super) remote: String,
    pub(super) may_be_peer: bool,
    /// Frames for the next [`Action::Send`].
    frames: Vec<u8>,
    unsent: usize,
}

/// The open connections, and the actions that were not returned yet.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    connections: HashMap<ConnectionID, Connection, FixedState>,
    /// The connections that may have frames.
    written: Vec<ConnectionID>,
    actions: Vec<Action>,
    dialed: u64,
}

impl Outbox {
    pub(super) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(super) fn open(&mut self, id: ConnectionID, remote: String, may_be_peer: bool) {
        let party = Party::Unknown;
        let connection = Connection { party, remote, may_be_peer, frames: Vec::new(), unsent: 0 };
        self.connections.insert(id, connection);
    }

    pub(super) fn dial(&mut self, node: NodeID, address: &str) -> ConnectionID {
        let connection = 2 * self.dialed + 1;
        self.dialed += 1;
        self.open(connection, address.into(), true);
        self.push(Action::Dial { connection, node, address: address.into() });
        connection
    }

    pub(super) fn close(&mut self, connection: ConnectionID) {
        let Some(closed) = self.connections.remove(&connection) else { return };
        if !closed.frames.is_empty() {
            self.push(Action::Send { connection, bytes: closed.frames });
        }
        self.push(Action::Close(connection));
    }

    /// The other side has closed a connection.
    pub(super) fn forget(&mut self, connection: ConnectionID) {
        self.connections.remove(&connection);
    }

    pub(super) fn get(&mut self, connection: ConnectionID) -> Option<&mut Connection> {
        self.connections.get_mut(&connection)
    }

    pub(super) fn is_open(&self, connection: ConnectionID) -> bool {
        self.connections.contains_key(&connection)
    }

    pub(super) fn party(&self, connection: ConnectionID) -> Party {
        self.connections.get(&connection).map_or(Party::Unknown, |open| open.party)
    }

    pub(super) fn clients(&self) -> Vec<ConnectionID> {
        let clients = self.connections.iter().filter(|(_, open)| open.party == Party::Client);
        clients.map(|(id, _)| *id).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.connections.len()
    }

    /// How many bytes wait to be sent to a connection.
    pub(super) fn unsent(&self, connection: ConnectionID) -> usize {
        self.connections.get(&connection).map_or(0, |open| open.unsent + open.frames.len())
    }

    pub(super) fn set_unsent(&mut self, connection: ConnectionID, bytes: usize) {
        if let Some(open) = self.get(connection) {
            open.unsent = bytes;
        }
    }

    /// Appends frames for a connection, unless it is closed.
    pub(super) fn write(&mut self, connection: ConnectionID, write: impl FnOnce(&mut Vec<u8>)) {
        let Some(open) = self.connections.get_mut(&connection) else { return };
        if open.frames.is_empty() {
            self.written.push(connection);
        }
        write(&mut open.frames);
    }

    pub(super) fn reply(&mut self, origin: Origin, code: Code, body: impl AsRef<[u8]>) {
        self.write(origin.connection, |to| {
            write_frame(to, Kind::Reply, origin.tag, |to| {
                to.push(code as u8);
                to.extend(body.as_ref());
            });
        });
    }

    /// Tells clients to send their requests again.
    pub(super) fn retry(&mut self, origins: impl IntoIterator<Item = Origin>) {
        for origin in origins {
            self.reply(origin, Code::Retry, "");
        }
    }

    /// Stops the node, after the frames so far.
    pub(super) fn stop(&mut self, result: Result<(), Error>) {
        self.actions = self.take_actions();
        self.push(Action::Stop(result));
    }

    /// All actions so far, with one `Send` for each connection.
    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        for connection in self.written.drain(..) {
            if let Some(open) = self.connections.get_mut(&connection) {
                self.actions.push(Action::Send { connection, bytes: take(&mut open.frames) });
            }
        }
        take(&mut self.actions)
    }
}
