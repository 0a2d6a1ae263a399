//! The tasks that the server gives the [`Applier`](super::applier::Applier), and the reports that
//! it gets back.

use crate::budget::Reservation;
use crate::error::Error;
use crate::fsm::system::StateHeader;
use crate::proto::frame::{ConnectionID, Origin};
use crate::proto::log::{Batch, Digest};
use crate::proto::message::Query;
use bytes::Bytes;
use little_raft::LogId;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Something for the applier to do. Tasks are carried out in the order in which they were given.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Task {
    /// Apply a committed entry. If this node proposed it, `origins` says where the result of each
    /// command goes. The reservations are released once the entry has been applied.
    Apply { id: LogId, batch: Batch, origins: Vec<Origin>, reservations: Vec<Reservation> },
    /// Answer a query. Its reservation is released after the first run, and a query that has to
    /// wait is charged to the `parked` share instead. Otherwise, blocking queries could keep the
    /// node from admitting more requests, including the command that they are waiting for.
    Query { query: PendingQuery, reservation: Reservation },
    /// Take a checkpoint, and answer with [`Report::Checkpoint`] or [`Report::NeedsSnapshot`].
    Checkpoint,
    /// Run an in-process read.
    Read(InProcessRead),
    /// A client has caught up on reading its replies, or has disconnected if `is_open` is false.
    Resume { connection: ConnectionID, is_open: bool },
    /// This node is no longer the leader, so tell the clients of parked queries to ask again.
    RetryQueries,
    /// Try the pending migration, if there still is one, and answer with [`Report::Verdict`].
    TryMigration,
    /// From here on, the state is at least as new as any that this node showed before it restarted.
    MarkCurrent,
}

/// A query that has not been answered yet.
#[derive(Debug)]
pub struct PendingQuery {
    pub(crate) origin: Origin,
    pub(crate) body: Bytes,
    /// The cluster time at which the query runs, unless the state has a later one by then.
    pub(crate) time: u64,
    /// When it was given that time, on the monotonic clock.
    pub(crate) since: Duration,
    /// See [`leader_time`](crate::fsm::context::leader_time).
    pub(crate) leader_time: u64,
    /// Its reservation in the budget for parked queries, once it has been parked.
    pub(crate) parked: Option<Reservation>,
    /// The query has yielded, so its next run has to be on a view.
    pub(crate) needs_view: bool,
}

impl PendingQuery {
    pub(crate) fn new(origin: Origin, body: &[u8], leader_time: u64) -> PendingQuery {
        let body = Bytes::copy_from_slice(body);
        let since = Duration::ZERO;
        PendingQuery { origin, body, time: 0, since, leader_time, parked: None, needs_view: false }
    }

    pub(crate) fn call(&self) -> Query<'_> {
        let call = postcard::from_bytes(&self.body);
        debug_assert!(call.is_ok(), "the server only admits queries that it can read");
        call.unwrap_or_default()
    }
}

type Callback = dyn FnOnce(Result<&dyn Any, Error>) + Send;

/// A function in this process that is called with the user's state, or with the reason why it
/// cannot have it.
pub struct InProcessRead {
    pub(crate) callback: Box<Callback>,
    /// The cluster time that the function sees, in microseconds since 1970.
    pub(crate) time: u64,
}

impl InProcessRead {
    /// Wraps a function. If the read fails, `callback` is called on the event loop, so it must not
    /// block in that case.
    pub fn new(callback: impl FnOnce(Result<&dyn Any, Error>) + Send + 'static) -> InProcessRead {
        InProcessRead { callback: Box::new(callback), time: 0 }
    }
}

impl fmt::Debug for InProcessRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InProcessRead")
    }
}

/// What the applier reports back to the server.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Report {
    /// Reply frames, by connection.
    Replies(BTreeMap<ConnectionID, Vec<u8>>),
    /// The state's own store is durable up to this entry.
    Checkpoint(LogId),
    /// The state has no store, so its checkpoint has to be a snapshot file.
    NeedsSnapshot,
    /// The state was opened or loaded, has reached a new term, or has other capabilities, another
    /// cluster version or another attempt to migrate.
    Header(Box<StateHeader>),
    /// The outcome of [`Task::TryMigration`].
    Verdict(Result<(), String>),
    /// The cluster time at which the leader should append an entry so that a timer fires or a key
    /// expires, or `None` if there is no need. This is only sent when it changes.
    Timer(Option<u64>),
    /// The state has reached a marker for the divergence check, and had this digest there.
    Digest(Digest),
}
