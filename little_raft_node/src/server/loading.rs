//! A node loads its state after a start: it reads the latest snapshot, and does the calls again that follow it in the
//! log. The same happens when the leader has sent a snapshot.
//!
//! Meanwhile the node votes and saves what the leader sends, because that needs only the log. It says how far it is,
//! so that nobody takes it for a dead one.

use super::Server;
use crate::server::members::successor;
use crate::state::progress::Progress;
use crate::state::transition::NodeRaft;
use little_raft::{Index, ReplicaID, Request, Role};
use std::time::{Duration, Instant};

/// A leader that still loads its state after this time hands over.
const LONGEST_LOADING: Duration = Duration::from_secs(1);

/// What the state of a node must load.
pub(crate) struct Loading {
    progress: Progress,
    /// The last entry that was in the log when the loading began.
    last: Index,
    /// What was committed then, as far as the node knew.
    commit: Index,
    /// The size of the snapshot, and of the calls after it.
    size: u64,
    /// What the state had taken in before, in bytes.
    earlier: u64,
}

impl Loading {
    /// The state must load the latest snapshot, if there is one, and the log after it.
    pub(crate) fn new(raft: &NodeRaft, progress: Progress) -> Loading {
        let log = &raft.log;
        let last = log.last().index;
        let mut size = log.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.size);
        for index in log.snapshot_last().index + 1..=last {
            let transitions = log.entry(index).map(|entry| &entry.transitions[..]);
            for transition in transitions.unwrap_or_default() {
                size += transition.items.len() as u64;
            }
        }
        let earlier = progress.bytes();
        Loading { progress, last, commit: raft.commit, size, earlier }
    }

    /// The leader has sent a snapshot, and the state must load that.
    pub(super) fn begin_again(&mut self, raft: &NodeRaft) {
        *self = Loading::new(raft, self.progress.clone());
    }

    /// The place in the log up to which the state has everything.
    pub(super) fn loaded(&self) -> Index {
        self.progress.last()
    }

    /// How much of it the state has, from 0 to 99. Nothing if it has everything that is committed.
    fn percent(&self, commit: Index) -> Option<u8> {
        // After a start, a node does not know how much of its log is committed, until it hears that from a leader.
        let needed = if commit > self.commit { self.last.min(commit) } else { self.last };
        if self.loaded() >= needed {
            return None;
        }
        let done = self.progress.bytes() - self.earlier;
        Some((100 * done / self.size.max(1)).min(99) as u8)
    }
}

impl Server {
    /// How much of its state a node has loaded, from 0 to 99. Nothing if it has all.
    pub(super) fn percent_loaded(&self, id: ReplicaID) -> Option<u8> {
        if id == self.identity.id {
            return self.loading.percent(self.raft.commit);
        }
        self.memory.known.get(id).loading()
    }

    /// Tells the other nodes how much of its state this one has loaded, whenever that has changed.
    pub(super) fn tell_loading(&mut self) {
        let percent = self.percent_loaded(self.identity.id);
        if percent.is_none() {
            self.memory.loading_since = None;
        } else {
            self.memory.loading_since.get_or_insert_with(Instant::now);
        }
        for (connection, id) in self.memory.node_of.clone() {
            if self.memory.told_percent.get(&connection) != Some(&percent) {
                self.say_hello(connection, Some(id));
            }
        }
    }

    /// A leader answers no calls before its state is loaded. So it hands over to a node that has its state, if there
    /// is one.
    pub(super) fn hand_over_if_loading(&mut self) {
        let is_long = self.memory.loading_since.is_some_and(|at| at.elapsed() > LONGEST_LOADING);
        if is_long
            && let Role::Leader { transferee: None, .. } = &self.raft.role
            && let Some(next) = successor(&self.raft, &self.memory.known)
            && self.percent_loaded(next).is_none()
        {
            log::info!("this node leads, but still loads its state: it hands over to node {next}");
            let _ = self.raft.request(Request::TransferLeadership(next));
        }
    }
}
