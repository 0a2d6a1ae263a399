//! A durable state for a follower that needs compacted entries (§7).
//!
//! The leader compacts its log at checkpoints, which cannot be sent. So it exports the present
//! state into a file, and sends that in their place. This needs no commit, for the follower may be
//! the one that completes the quorum.
//!
//! Invariant: no state is sent whose results another node has contradicted.

use super::io::{Action, Outbox};
use crate::config::Timeouts;
use crate::proto::log::{NodeRaft, NodeSnapshot, SnapshotFile};
use crate::time::Interval;
use little_raft::Index;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Export {
    is_writing: bool,
    attempts: Interval,
    /// The latest one, and when it was written.
    written: Option<(NodeSnapshot, Duration)>,
}

impl Export {
    /// The snapshot to send. Begins one if there is none. It waits until a quorum has had the same
    /// results up to its end, which is so up to `agreed`, but not for nodes that do not answer.
    pub(super) fn get(
        &mut self, now: Duration, agreed: Index, is_disputed: bool, timeouts: &Timeouts,
        io: &mut Outbox,
    ) -> Option<&NodeSnapshot> {
        if self.written.is_none() && !self.is_writing && self.attempts.is_due(now, timeouts.compare)
        {
            self.is_writing = true;
            io.push(Action::WriteSnapshot);
        }
        let (snapshot, at) = self.written.as_ref()?;
        let has_waited = now - *at > timeouts.digests && !is_disputed;
        (snapshot.last_included_index <= agreed || has_waited).then_some(snapshot)
    }

    pub(super) fn written(&mut self, now: Duration, result: Result<NodeSnapshot, String>) {
        self.is_writing = false;
        match result {
            Ok(snapshot) => self.written = Some((snapshot, now)),
            Err(error) => error!("the state cannot be exported for a follower: {error}"),
        }
    }

    pub(super) fn file(&self) -> Option<&SnapshotFile> {
        self.written.as_ref()?.0.data.file.as_ref()
    }

    /// Deletes the file if no follower needs it, or if the entries after it are compacted.
    pub(super) fn tick(&mut self, is_needed: bool, raft: &NodeRaft, io: &mut Outbox) {
        let Some((snapshot, _)) = &self.written else { return };
        if !is_needed || !raft.log.contains(snapshot.last()) {
            self.discard(io);
        }
    }

    pub(super) fn discard(&mut self, io: &mut Outbox) {
        if let Some(file) = self.written.take().and_then(|(snapshot, _)| snapshot.data.file) {
            io.push(Action::DeleteFile(file.name));
        }
    }
}
