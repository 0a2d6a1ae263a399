//! What the server asks the [`Applier`](super::applier::Applier) to do, and what that reports.

use crate::budget::Reservation;
use crate::error::Error;
use crate::fsm::system::StateHeader;
use crate::proto::frame::{ConnectionID, Origin};
use crate::proto::log::{Batch, Digest};
use crate::proto::message::Query;
use bytes::Bytes;
use little_raft::{LogId, Term};
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A task. Tasks are done in the order in which they were given.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Task {
    /// Apply a committed entry. If it was proposed here, `origins` wait for the results, in the
    /// order of its commands. The reservations end when it is applied.
    Apply { id: LogId, batch: Batch, origins: Vec<Origin>, reservations: Vec<Reservation> },
    /// Answer a query. The reservation ends after the first attempt: a blocking query must not keep
    /// away the command that it waits for.
    Query { query: PendingQuery, reservation: Reservation },
    /// Take a checkpoint, and answer with [`Report::Checkpoint`].
    Checkpoint,
    /// Show the state to a function of this process.
    Read(InProcessRead),
    /// A client has read its earlier replies, or is gone.
    Resume { connection: ConnectionID, is_open: bool },
    /// This node does not lead any more, so blocking queries must be asked again.
    RetryQueries,
    /// Report when all earlier tasks are done. This node leads this term.
    Barrier { term: Term },
    /// Try the migration that is pending, if it still is, and answer with [`Report::Verdict`].
    TryMigration,
    /// From here on, the state is no older than any that this node has shown before its restart.
    MarkCurrent,
}

/// A query that has no reply yet.
#[derive(Debug)]
pub struct PendingQuery {
    pub(crate) origin: Origin,
    pub(crate) body: Bytes,
    /// The cluster time at which it runs, and when that was so on the monotonic clock.
    pub(crate) time: u64,
    pub(crate) since: Duration,
    /// What it takes of the budget while it is parked.
    pub(crate) parked: Option<Reservation>,
    /// It has yielded, so its next run is on a view.
    pub(crate) needs_view: bool,
}

impl PendingQuery {
    pub(crate) fn new(origin: Origin, body: &[u8]) -> PendingQuery {
        let body = Bytes::copy_from_slice(body);
        let since = Duration::ZERO;
        PendingQuery { origin, body, time: 0, since, parked: None, needs_view: false }
    }

    pub(crate) fn call(&self) -> Query<'_> {
        let call = postcard::from_bytes(&self.body);
        debug_assert!(call.is_ok(), "the server only admits queries that it can read");
        call.unwrap_or_default()
    }
}

type Look = dyn FnOnce(Result<&dyn Any, Error>) + Send;

/// A function of this process that gets the user's state, or the reason why not.
pub struct InProcessRead {
    pub(crate) look: Box<Look>,
}

impl InProcessRead {
    /// With an error, the function runs on the event loop, so it must not block.
    pub fn new(look: impl FnOnce(Result<&dyn Any, Error>) + Send + 'static) -> InProcessRead {
        InProcessRead { look: Box::new(look) }
    }
}

impl fmt::Debug for InProcessRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InProcessRead")
    }
}

/// What the applier reports.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Report {
    /// Reply frames, by connection.
    Replies(BTreeMap<ConnectionID, Vec<u8>>),
    /// The state's own store is durable up to this entry. `None` means that the state has no store,
    /// so its checkpoint has to be a snapshot file.
    Checkpoint(Option<LogId>),
    /// The enabled capabilities, the cluster version or the attempt to migrate have changed.
    Upgraded(Box<StateHeader>),
    /// The outcome of [`Task::TryMigration`].
    Verdict(Result<(), String>),
    /// The [`Task::Barrier`] of this term is reached. The latest entry has this cluster time.
    Barrier { term: Term, time: u64 },
    /// The next cluster time at which the state needs an entry has changed.
    Timer(Option<u64>),
    /// The state has reached a marker of the divergence check.
    Digest(Digest),
}
