//! What the server asks the [`Applier`](super::applier::Applier) to do, and what that reports.

use crate::fsm::shared::Reservation;
use crate::proto::frame::{ConnectionID, Origin};
use crate::proto::log::Batch;
use crate::proto::message::DigestReport;
use bytes::Bytes;
use little_raft::{LogId, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A task. Tasks are done in the order in which they were given.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Task {
    /// Apply a committed entry. If it was proposed here, `origins` wait for the results, in the
    /// order of its commands. The reservations end when it is applied.
    Apply { id: LogId, batch: Batch, origins: Vec<Origin>, reservations: [Reservation; 2] },
    /// Answer a query. The reservation ends after the first attempt: a blocking query must not keep
    /// away the command that it waits for.
    Query { query: PendingQuery, reservation: Reservation },
    /// A client has read its earlier replies, or is gone.
    Resume { connection: ConnectionID, is_open: bool },
    /// This node does not lead any more, so blocking queries must be asked again.
    RetryQueries,
    /// Report when all earlier tasks are done. This node leads this term.
    Barrier { term: Term },
    /// From here on, the state is no older than any that this node has shown before its restart.
    MarkCurrent,
}

/// A query that has no reply yet.
#[derive(Debug)]
pub struct PendingQuery {
    pub(crate) origin: Origin,
    pub(crate) body: Bytes,
    /// When it was asked, in cluster time and on the monotonic clock.
    pub(crate) time: u64,
    pub(crate) since: Duration,
    /// It counts among the queries of the node until it is answered.
    pub(crate) _unanswered: Reservation,
}

/// What the applier reports.
#[derive(Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Report {
    /// Reply frames, by connection.
    Replies(BTreeMap<ConnectionID, Vec<u8>>),
    /// The capabilities that are enabled have changed.
    Enabled(BTreeSet<String>),
    /// The [`Task::Barrier`] of this term is reached. The latest entry has this cluster time.
    Barrier { term: Term, time: u64 },
    /// The next cluster time at which the state needs an entry has changed.
    Timer(Option<u64>),
    /// The answer to a `Command::Compare`, and the last byte of the digest of each result.
    Digests { report: DigestReport, digest_bytes: Vec<u8> },
}
