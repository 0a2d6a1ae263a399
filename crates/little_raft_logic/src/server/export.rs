//! A durable state for a follower that needs compacted entries (§7).
//!
//! The leader compacts its log at checkpoints, which cannot be sent. So it exports the present
//! state into a file, and sends that in their place. This needs no commit, for the follower may be
//! the one that completes the quorum.
//!
//! Invariant: no state is sent whose results another node has contradicted.

use super::io::{Action, Outbox};
use crate::config::Timeouts;
use crate::proto::log::{NodeRaft, NodeSnapshot, RaftMessage, SnapshotFile};
use crate::time::Interval;
use little_raft::{Body, Index, ReplicaID};
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Export {
    /// The core's InstallSnapshot for each follower that waits.
    waiting: BTreeMap<ReplicaID, RaftMessage>,
    is_writing: bool,
    attempts: Interval,
    /// The latest export, and when it was written.
    written: Option<(NodeSnapshot, Duration)>,
}

impl Export {
    /// Holds an InstallSnapshot back until there is an export.
    pub(super) fn request(&mut self, message: RaftMessage) {
        self.waiting.insert(message.to_id, message);
    }

    /// Begins an export if one is needed, and deletes one that no follower fetches, or after which
    /// the log has a gap.
    pub(super) fn tick(
        &mut self, now: Duration, has_transfers: bool, raft: &NodeRaft, timeouts: &Timeouts,
        io: &mut Outbox,
    ) {
        self.waiting.retain(|_, message| has_transfers && message.term == raft.term);
        if let Some((snapshot, _)) = &self.written {
            if !has_transfers || !raft.log.contains(snapshot.last()) {
                self.discard(io);
            }
            return;
        }
        let is_needed = !self.waiting.is_empty() && !self.is_writing;
        if is_needed && self.attempts.is_due(now, timeouts.propose_again) {
            self.is_writing = true;
            io.push(Action::WriteSnapshot);
        }
    }

    pub(super) fn written(&mut self, now: Duration, result: Result<NodeSnapshot, String>) {
        self.is_writing = false;
        match result {
            Ok(snapshot) => self.written = Some((snapshot, now)),
            Err(error) => error!("the state cannot be exported for a follower: {error}"),
        }
    }

    /// The messages that were held back, with the export in them. They wait until the divergence
    /// check has confirmed it (`agreed`), or for `timeouts.digests` if no node has disputed it.
    pub(super) fn take_messages(
        &mut self, now: Duration, agreed: Index, is_disputed: bool, raft: &NodeRaft,
        timeouts: &Timeouts,
    ) -> Vec<RaftMessage> {
        let Some((export, written_at)) = &self.written else { return Vec::new() };
        let has_waited = now - *written_at > timeouts.digests && !is_disputed;
        if export.last_included_index > agreed && !has_waited {
            return Vec::new();
        }
        let mut messages: Vec<_> = take(&mut self.waiting).into_values().collect();
        for message in &mut messages {
            if let Body::InstallSnapshot { snapshot, membership, .. } = &mut message.body {
                *snapshot = export.clone();
                *membership = raft.log.membership_at(export.last_included_index).clone();
            }
        }
        messages
    }

    pub(super) fn file(&self) -> Option<&SnapshotFile> {
        let (snapshot, _) = self.written.as_ref()?;
        snapshot.data.file.as_ref()
    }

    pub(super) fn discard(&mut self, io: &mut Outbox) {
        if let Some(file) = self.written.take().and_then(|(snapshot, _)| snapshot.data.file) {
            io.push(Action::DeleteFile(file.name));
        }
    }
}
