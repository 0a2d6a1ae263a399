//! Messages of other threads to the loop of a node.

use crate::state::tasks::{Origin, Report};
use crate::state::transition::{SnapshotFile, Transition};
use crate::wire::transport::Arrival;
use crossbeam_channel::Sender;
use little_raft::{Message, ReplicaID, Snapshot};
use mio::Waker;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

/// A message to the loop.
#[derive(Debug)]
pub(crate) enum Input {
    /// A save has ended.
    Saved(io::Result<()>),
    /// The thread of the state has a report.
    Report(Report),
    /// The backup for a client was written and has this size, or could not be.
    BackupWritten { name: String, origin: Origin, result: io::Result<u64> },
    /// An attempt to reach a node has ended.
    Dialed { to: ReplicaID, address: String, stream: io::Result<TcpStream> },
    /// A [`Transport`](crate::Transport) has something for this node.
    Transported(Arrival),
    /// A snapshot has arrived and can be loaded, or not.
    Downloaded { announcement: Announcement, result: io::Result<()> },
    /// The node must stop. If it leads, it hands the leadership over first.
    Stop,
    /// The node must stop at once.
    Halt,
}

/// How this node has learned of a snapshot that it fetches.
#[derive(Debug)]
pub(crate) enum Announcement {
    /// The leader has sent this message. The snapshot replaces the log and the state.
    OfLeader(Message<Transition, SnapshotFile>),
    /// A follower has offered it. It only replaces the beginning of the log.
    OfFollower { id: ReplicaID, snapshot: Snapshot<SnapshotFile> },
}

impl Announcement {
    pub(crate) fn sender(&self) -> ReplicaID {
        match self {
            Announcement::OfLeader(message) => message.from_id,
            Announcement::OfFollower { id, .. } => *id,
        }
    }
}

/// Sends messages to the loop.
#[derive(Clone, Debug)]
pub(crate) struct Inputs {
    sender: Sender<Input>,
    waker: Arc<Waker>,
}

impl Inputs {
    pub(crate) fn new(sender: Sender<Input>, waker: Arc<Waker>) -> Inputs {
        Inputs { sender, waker }
    }

    pub(crate) fn send(&self, input: Input) {
        let _ = self.sender.send(input);
        let _ = self.waker.wake();
    }
}
