//! Logs each change of the leader or of the members, and how a replica catches up from a snapshot.
//!
//! The core tells its `Cluster` nothing about snapshots. So we note the one that the leader sends, and
//! see from the status at the end of that iteration whether the core has taken it.

use crate::monitor::announcements::{Announcements, announce_snapshot};
use crate::transport::mailbox::Mailbox;
use crate::util::subjects::SNAPSHOTS;
use little_raft::{Body, Index, Status};
use std::convert::identity;

#[derive(Default)]
pub(super) struct Announcer {
    announcements: Announcements,
    /// The commit index in the previous status. The core ignores a snapshot that ends at or before
    /// this index.
    commit: Index,
    /// The last index of the leader's snapshot, if one has arrived in this iteration.
    offered: Option<Index>,
    /// Whether we have installed a snapshot, and may still lack the entries after it.
    is_catching_up: bool,
    /// The commit index in the latest append since the latest snapshot.
    leader_commit: Option<Index>,
}

impl Announcer {
    pub(super) fn on_message<T, D>(&mut self, body: &Body<T, D>) {
        match body {
            Body::Append { commit, .. } => self.leader_commit = Some(*commit),
            Body::InstallSnapshot { snapshot, .. }
                if snapshot.last_included_index > self.commit =>
            {
                self.offered = self.offered.max(Some(snapshot.last_included_index));
                self.leader_commit = None;
            }
            _ => {}
        }
    }

    pub(super) fn on_status(&mut self, mailbox: &Mailbox, status: &Status) {
        let name = mailbox.logger.name();
        if let Some(leader) = status.leader {
            self.announcements.on_leader(name, mailbox.id(), leader, status.term, identity);
        }
        if let Some(index) = self.offered.take().filter(|index| status.applied >= *index) {
            announce_snapshot(name, index);
            self.is_catching_up = true;
        }
        self.announcements.on_members(name, status, identity);
        if self.is_catching_up && self.leader_commit.is_some_and(|it| status.applied >= it) {
            self.is_catching_up = false;
            let index = status.applied;
            log::info!(target: SNAPSHOTS, "{name} has caught up with the leader at index {index}");
        }
        self.commit = status.commit;
    }
}
