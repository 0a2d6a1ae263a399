//! What the thread of the state is asked to do, and what it reports.

use crate::state::limits::Underway;
use crate::state::results::Opinion;
use crate::state::transition::{Directory, SnapshotFile, Transition};
use bytes::Bytes;
use crossbeam_channel::Sender;
use foldhash::HashMap;
use little_raft::{LogId, Snapshot};
use std::any::Any;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

/// Where a request came from: a connection, and the tag that the reply must carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Origin {
    pub(crate) connection: u64,
    pub(crate) tag: u64,
}

/// A query that has no answer yet.
pub(crate) struct PendingQuery {
    pub(crate) origin: Origin,
    pub(crate) body: Bytes,
    /// When it was asked, in the time of the cluster and by the clock of this machine.
    pub(crate) time: u64,
    pub(crate) since: Instant,
    /// It counts among the queries of the node until it is answered, also while it waits.
    pub(crate) _unanswered: Underway,
}

/// A task for the thread. Tasks are done in the order of their arrival.
pub(crate) enum Task {
    /// Apply an entry of the log. If it was proposed here, `origins` wait for the results, in the
    /// order of its items. Until then, it counts in the backlog, and among the entries that wait.
    Apply { id: LogId, transition: Transition, origins: Vec<Origin>, underway: [Underway; 2] },
    /// Answer a query.
    Query { query: PendingQuery, underway: Underway },
    /// Go on with the queries of a client that had not read its earlier answers, or forget them.
    Resume { connection: u64, is_open: bool },
    /// This node does not lead any more. Tell callers that wait for a change of the state to ask again.
    StopWaiting,
    /// Show the state to a function.
    Look(Look),
    /// Replace the state.
    Restore(Snapshot<SnapshotFile>),
    /// Show the state to a function, now and after each change.
    Watch(Watch),
    /// Tell the node, which leads in this term, that all earlier tasks are done.
    Confirm { term: usize },
    /// Whether this node leads, and can fetch snapshots from a follower.
    CanFetchSnapshots(bool),
    /// It has fetched one with this many bytes.
    FetchedSnapshot { size: u64 },
    /// Write a backup into a file with this name.
    Backup { name: String, done: BackupDone },
    /// Do nothing, but notice that the node stops.
    Wake,
}

/// Looks at the user's state after each change, until it returns `Break`.
pub(crate) type Watch = Box<dyn FnMut(&dyn Any) -> ControlFlow<()> + Send>;

/// Is called when a backup was written, or could not be.
pub(crate) type BackupDone = Box<dyn FnOnce(io::Result<u64>) + Send>;

/// Looks at the user's state.
pub(crate) type Look = Box<dyn FnOnce(&dyn Any) + Send>;

/// What the thread reports.
#[derive(Debug)]
pub(crate) enum Report {
    /// Frames for connections. The thread of the state may wait until `taken` is dropped.
    Replies { replies: HashMap<u64, Vec<u8>>, taken: Option<Sender<()>> },
    /// The addresses of the nodes, or the methods that can be called, have changed.
    Directory(Directory),
    /// All tasks before [`Task::Confirm`] are done. The latest call has this time.
    Confirmed { term: usize, time: u64 },
    /// The next time at which the cluster calls a method by itself has changed.
    Timer(Option<u64>),
    /// What the calls up to a place in the log have returned on this node, and the last byte of the digest of each
    /// result.
    Opinion(Opinion, Vec<u8>),
    /// A snapshot is complete and durable, and can be loaded.
    Snapshot(Snapshot<SnapshotFile>),
    /// A snapshot is due soon, and should be fetched from a follower.
    WantsSnapshot,
    /// The state cannot be saved and loaded again, for this reason. So the log must stay.
    NoSnapshot(String),
    /// The node cannot go on.
    Failed(String),
}

/// Hands a report to the node.
pub(crate) type Reporter = Arc<dyn Fn(Report) + Send + Sync>;
