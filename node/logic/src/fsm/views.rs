//! Runs slow queries alongside the writes.
//!
//! Most queries take microseconds, and are cheapest right on the apply thread. A slow one would
//! hold up every write there, so it can [yield](super::context::should_yield). The applier then
//! takes a *view* of the state between two entries, and the query starts again on that view, in a
//! thread of its own:
//!
//! ```text
//!  apply thread:   query yields ─► checkpoint ─► view ─► more entries ... ─► reply
//!  read thread:                                    └───► the query again ─────┘
//! ```
//!
//! This does not weaken the read's consistency. The view is at least as new as the state on which
//! the query first ran, and it is taken between the request and the reply. The reply carries the
//! view's log index.
//!
//! A slow query might also collect rows until the process runs out of memory. If its client then
//! retried on the next node, it would crash that one too. So we send [`Code::Running`] before we
//! start, which tells the client not to retry if it loses this node.

use crate::error::Error;
use crate::fsm::machine::{View, check_host_failure, run_query};
use crate::fsm::tasks::PendingQuery;
use crate::proto::frame::{Code, Origin};
use bytes::Bytes;
use little_raft::Index;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How many queries run on views at a time. Each has a thread, and keeps old data alive, so there
/// has to be some bound. Four is arbitrary, and lets a few slow queries run side by side.
const MAX_VIEWS: usize = 4;

/// A query together with its view, ready for another thread to run.
pub struct ViewQuery {
    query: PendingQuery,
    view: View,
    is_abandoned: Arc<AtomicBool>,
}

/// The outcome of a [`ViewQuery`], for [`Applier::finish`](super::applier::Applier::finish).
pub struct ViewReply {
    pub(super) query: PendingQuery,
    pub(super) index: Index,
    /// An error means that the query reported a failure of the host, through `or_stop`.
    pub(super) reply: Result<Bytes, Error>,
}

impl ViewQuery {
    /// Runs the query, and drops the view.
    pub fn run(self) -> ViewReply {
        let ViewQuery { query, view: View { state, index, context }, is_abandoned } = self;
        let call = query.call();
        let reply = run_query(&*state, &call, context, &is_abandoned).unwrap_or_else(|| {
            Code::Refused.with(&format!("`{}` took too long, and was cancelled", call.method))
        });
        let reply = check_host_failure(call.method, index).map(|()| reply);
        ViewReply { query, index, reply }
    }
}

/// The queries that have a view. Dropping this tells them all to stop.
#[derive(Default)]
pub(super) struct Views {
    /// The queries that no thread has picked up yet.
    new: Vec<ViewQuery>,
    running: Vec<Running>,
    /// When `running` last became non-empty, or `None` while it is empty.
    busy_since: Option<Duration>,
    /// No query gets a view until all that have one are done.
    is_draining: bool,
}

struct Running {
    origin: Origin,
    since: Duration,
    is_abandoned: Arc<AtomicBool>,
}

impl Views {
    pub(super) fn is_full(&self) -> bool {
        self.running.len() >= MAX_VIEWS || self.is_draining
    }

    pub(super) fn start(&mut self, now: Duration, query: PendingQuery, view: View) {
        debug_assert!(!self.is_full(), "there is no room for another view");
        let is_abandoned = Arc::<AtomicBool>::default();
        let origin = query.origin;
        self.busy_since.get_or_insert(now);
        self.running.push(Running { origin, since: now, is_abandoned: is_abandoned.clone() });
        self.new.push(ViewQuery { query, view, is_abandoned });
    }

    pub(super) fn take_new(&mut self) -> Vec<ViewQuery> {
        take(&mut self.new)
    }

    pub(super) fn end(&mut self, origin: Origin) {
        if let Some(position) = self.running.iter().position(|it| it.origin == origin) {
            self.running.remove(position);
        }
        if self.running.is_empty() {
            self.busy_since = None;
            self.is_draining = false;
        }
    }

    /// Stops handing out views once there has been at least one open for longer than `limit`, until
    /// all of them have ended.
    ///
    /// Limiting the age of each view is not enough. SQLite can only reset its own write-ahead log
    /// while it has no readers, so two clients whose slow queries always overlap would fill the
    /// disk.
    pub(super) fn drain_if_busy_for(&mut self, now: Duration, limit: Duration) {
        self.is_draining = self.busy_since.is_some_and(|since| now.saturating_sub(since) > limit);
    }

    /// Tells queries that have run for longer than `limit` to stop. A store cannot reuse the space
    /// that a view still sees, so no view may live indefinitely.
    pub(super) fn abandon_older_than(&self, now: Duration, limit: Duration) {
        for running in &self.running {
            if now.saturating_sub(running.since) > limit {
                running.is_abandoned.store(true, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        for running in &self.running {
            running.is_abandoned.store(true, Ordering::Relaxed);
        }
    }
}
