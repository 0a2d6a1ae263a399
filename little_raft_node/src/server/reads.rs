//! Linearizable reads at the leader (ReadIndex, thesis §6.4).
//!
//! Invariant: the applier gets a read only after all entries that were committed when it arrived,
//! and after a quorum has confirmed that this node still led then.

use super::io::{Action, Outbox};
use crate::fsm::shared::Backlog;
use crate::fsm::tasks::{PendingQuery, Task};
use crate::proto::frame::{Code, Origin};
use crate::proto::log::NodeRaft;
use bytes::Bytes;
use little_raft::{ReadIndex, ReadState};
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

/// Queries without a reply may have so many bytes more than the backlog, before more are refused.
const MORE_QUERIES: usize = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct Reads {
    /// What has arrived since the latest ReadIndex. Each is a query or a backup.
    new: Vec<Action>,
    unconfirmed: BTreeMap<ReadIndex, Vec<Action>>,
    /// The bytes of all queries that have no reply yet, blocking ones included.
    queries: Backlog,
}

impl Reads {
    pub(super) fn add_query(
        &mut self, origin: Origin, body: &[u8], backlog: &Backlog, max_backlog: usize,
        io: &mut Outbox,
    ) {
        // Blocking queries have left the backlog, and peers forward theirs even if it is full.
        if self.queries.bytes().saturating_sub(MORE_QUERIES) > max_backlog {
            let text = "too many queries wait at the leader: make fewer, or raise --max-backlog";
            return io.reply(origin, Code::Refused, text);
        }
        let _unanswered = self.queries.reserve(1, body.len());
        let reservation = backlog.reserve(1, body.len());
        let body = Bytes::copy_from_slice(body);
        let query = PendingQuery { origin, body, time: 0, since: Duration::ZERO, _unanswered };
        self.add(Action::Apply(Task::Query { query, reservation }));
    }

    /// Delays an action until the state has all that is committed now.
    pub(super) fn add(&mut self, action: Action) {
        self.new.push(action);
    }

    pub(super) fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// Begins one ReadIndex for all new reads. Its messages tell a quorum the cluster time, so no
    /// later leader begins before it.
    pub(super) fn begin(&mut self, now: Duration, time: u64, raft: &mut NodeRaft) {
        for action in &mut self.new {
            if let Action::Apply(Task::Query { query, .. }) = action {
                query.time = time;
                query.since = now;
            }
        }
        self.unconfirmed.entry(raft.read_index()).or_default().append(&mut self.new);
    }

    /// Hands over the reads that are confirmed.
    pub(super) fn poll(&mut self, raft: &NodeRaft, io: &mut Outbox) {
        while let Some(first) = self.unconfirmed.first_entry()
            && raft.read_state(*first.key()) == Some(ReadState::Ready)
        {
            for action in first.remove() {
                io.push(action);
            }
        }
    }

    /// This node has stopped leading. Returns who must ask again.
    pub(super) fn abandon(&mut self) -> Vec<Origin> {
        let reads = take(&mut self.unconfirmed).into_values().flatten().chain(take(&mut self.new));
        let origin = |action| match action {
            Action::Apply(Task::Query { query, .. }) => Some(query.origin),
            Action::WriteBackup { origin, .. } => Some(origin),
            _ => None,
        };
        reads.filter_map(origin).collect()
    }
}
