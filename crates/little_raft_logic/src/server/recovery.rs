//! Rebuilds the state at startup, by loading the latest snapshot and replaying the log.
//!
//! Meanwhile the node votes and persists what the leader sends, because that needs only the log.
//!
//! Invariant: we only mark the state as current once it is at least as new as any that this replica
//! showed before it restarted. Those states only contained committed entries from the log that we
//! found at startup, so it is enough to apply that whole log or to catch up with a leader.

use super::compaction::latest_file;
use super::io::{Action, Outbox};
use super::replication::bytes_at;
use super::{Server, identity};
use crate::error::{Error, ErrorKind};
use crate::fsm::shared::ApplierProgress;
use crate::fsm::snapshot::Import;
use crate::fsm::tasks::Task;
use crate::meter::Meter;
use crate::proto::log::{NodeRaft, RaftMessage};
use crate::proto::status;
use little_raft::{Body, Index, Term};
use std::time::Duration;

#[derive(Debug)]
pub(super) struct Recovery {
    progress: ApplierProgress,
    /// The last index of the log at startup. The state is current once it has got that far. If the
    /// log was empty, this is `None` rather than 0, because a new node would otherwise count as
    /// current right away, and show its empty state.
    last_at_startup: Option<Index>,
    /// The term of the latest leader, and the commit index in its first Append.
    leader_term: Term,
    leader_commit: Index,
    is_marked_current: bool,
    /// The last index of the log when we started, or when we last began to import a snapshot. The
    /// state counts as loading until it has applied all committed entries up to here.
    load_up_to: Index,
    /// The bytes of the snapshot, and of the entries after it.
    size: u64,
    /// The value of `progress.bytes()` when the loading began.
    bytes_before_load: u64,
    meter: Meter,
}

impl Recovery {
    pub(super) fn new(raft: &NodeRaft, progress: ApplierProgress) -> Recovery {
        let last_at_startup = Some(raft.log.last().index).filter(|last| *last > 0);

        let mut recovery = Recovery {
            progress,
            last_at_startup,
            leader_term: 0,
            leader_commit: 0,
            is_marked_current: false,
            load_up_to: 0,
            size: 0,
            bytes_before_load: 0,
            meter: Meter::default(),
        };
        recovery.begin_loading(raft);
        recovery
    }

    /// Starts measuring the progress of loading the latest snapshot, if there is one, and the log
    /// after it.
    fn begin_loading(&mut self, raft: &NodeRaft) {
        let log = &raft.log;
        self.load_up_to = log.last().index;
        self.meter = Meter::default();
        self.bytes_before_load = self.progress.bytes();
        self.size = log.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.size());
        for index in log.snapshot_last().index + 1..=self.load_up_to {
            self.size += bytes_at(raft, index) as u64;
        }
    }

    pub(super) fn is_loading(&self, raft: &NodeRaft) -> bool {
        self.progress.applied() < self.load_up_to.min(raft.commit)
    }

    /// The progress of loading the state, or `None` if it is loaded.
    pub(super) fn loading(&self, raft: &NodeRaft) -> Option<status::Progress> {
        self.is_loading(raft).then(|| self.meter.progress())
    }

    pub(super) fn measure(&mut self, now: Duration, raft: &NodeRaft) {
        if self.is_loading(raft) {
            let done = self.progress.bytes() - self.bytes_before_load;
            self.meter.record(now, done, Some(self.size.saturating_sub(done)));
        }
    }

    /// Whether the state is current for all tasks that the applier gets from now on.
    pub(super) fn is_marked_current(&self) -> bool {
        self.is_marked_current
    }

    pub(super) fn observe(&mut self, message: &RaftMessage) {
        if let Body::Append { commit, .. } = message.body
            && message.term > self.leader_term
        {
            self.leader_term = message.term;
            self.leader_commit = commit;
        }
    }

    /// Once the applier has been given enough entries, queues a task behind them that marks the
    /// state as current.
    pub(super) fn poll(&mut self, raft: &NodeRaft, io: &mut Outbox) {
        if self.is_marked_current {
            return;
        }
        // Catching up with a leader takes two things. Applying an entry from the current term gives
        // us everything that earlier leaders committed (§5.4.2). Reaching the commit index from
        // this leader's first Append gives us whatever it committed before we restarted.
        let has_term = raft.log.id(raft.applied).is_some_and(|id| id.term == raft.term);
        let has_commit = raft.leader == Some(raft.id)
            || (self.leader_term == raft.term && raft.applied >= self.leader_commit);
        let has_caught_up = raft.leader.is_some() && has_term && has_commit;
        if has_caught_up || self.last_at_startup.is_some_and(|last| raft.applied >= last) {
            self.is_marked_current = true;
            io.push(Action::Apply(Task::MarkCurrent));
        }
    }
}

impl Server {
    /// At startup, gives the applier everything that the core counts as applied and that the state
    /// lacks. The state ends at `checkpoint`, which is 0 for a state in memory.
    pub(super) fn replay(&mut self, checkpoint: Index) -> Result<(), Error> {
        let last = self.raft.log.snapshot_last().index;
        if checkpoint < last && latest_file(&self.raft).is_none() {
            let text = format!(
                "the state in {} is missing, or older than the log. {}",
                self.config.data_dir.display(),
                identity::replacement_advice(&self.config)
            );
            return Err(Error::new(ErrorKind::Corrupt, text));
        }
        // Load the snapshot if the state is older. The exception is a snapshot that is ahead of the
        // recorded commit position. The core does not count that one as applied, and asks us to
        // load it through `take_restore`.
        if checkpoint < last && self.raft.applied >= last {
            self.import();
        }
        self.compaction.recount(last, &self.raft);
        for index in last + 1..=self.raft.applied {
            if index > checkpoint {
                self.apply(index, true);
            } else {
                self.compaction.count(bytes_at(&self.raft, index));
            }
        }
        Ok(())
    }

    /// Tells the applier to load the log's latest snapshot.
    pub(super) fn import(&mut self) {
        let import = self.raft.log.snapshot.as_ref().and_then(Import::of);
        debug_assert!(import.is_some(), "a snapshot that is newer than the state has a file");
        let Some(import) = import else { return };
        self.shared.metrics.snapshot_bytes.set(import.file.size as f64);
        self.recovery.begin_loading(&self.raft);
        self.compaction.recount(import.last.index, &self.raft);
        self.io.push(Action::Restore(import));
    }
}
