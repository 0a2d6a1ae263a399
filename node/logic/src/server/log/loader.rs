//! Rebuilds the state at startup or after an import, by loading the latest snapshot and replaying
//! the log.
//!
//! Meanwhile the node votes and persists what the leader sends, because that needs only the log.
//!
//! Invariant: we only mark the state as current once it is at least as new as any that this replica
//! showed before it restarted. Those states only contained committed entries from the log that we
//! found at startup, so it is enough to apply that whole log or to catch up with a leader.

use super::compaction::latest_file;
use super::replication::{bytes_at, last_queued};
use crate::error::{Error, ErrorKind};
use crate::fsm::shared::ApplierProgress;
use crate::fsm::snapshot::Import;
use crate::fsm::tasks::Task;
use crate::meter::Meter;
use crate::proto::log::{NodeRaft, RaftMessage};
use crate::proto::status;
use crate::server::Server;
use crate::server::io::{Action, Outbox};
use little_raft::{Body, Index, Term};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct Loader {
    progress: ApplierProgress,
    /// Before the restart, this replica has shown no state beyond this index, which is where its
    /// log ended. `None` if the log was empty, so that a new node does not show its empty state.
    shown_at_most: Option<Index>,
    first_append: FirstAppend,
    is_marked_current: bool,
    load: Load,
}

/// The first Append that we got from the latest leader.
#[derive(Debug, Default)]
struct FirstAppend {
    term: Term,
    commit: Index,
}

/// The work of loading a snapshot and replaying the log after it, at startup or for an import.
#[derive(Debug)]
struct Load {
    /// The last entry to replay, provided that it is committed.
    last: Index,
    /// The bytes of the snapshot and of those entries.
    size: u64,
    /// The value of `ApplierProgress::bytes` when the loading began.
    bytes_before: u64,
    meter: Meter,
}

impl Load {
    fn begin(raft: &NodeRaft, progress: &ApplierProgress) -> Load {
        let log = &raft.log;
        let last = log.last().index;
        let mut size = log.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.size());
        for index in log.snapshot_last().index + 1..=last {
            size += bytes_at(raft, index) as u64;
        }
        Load { last, size, bytes_before: progress.bytes(), meter: Meter::default() }
    }
}

impl Loader {
    pub(crate) fn new(raft: &NodeRaft, progress: ApplierProgress) -> Loader {
        Loader {
            shown_at_most: Some(raft.log.last().index).filter(|last| *last > 0),
            first_append: FirstAppend::default(),
            is_marked_current: false,
            load: Load::begin(raft, &progress),
            progress,
        }
    }

    pub(crate) fn is_loading(&self, raft: &NodeRaft) -> bool {
        self.progress.applied() < self.load.last.min(raft.commit)
    }

    /// The progress of loading the state, or `None` if it is loaded.
    pub(crate) fn loading(&self, raft: &NodeRaft) -> Option<status::Progress> {
        self.is_loading(raft).then(|| self.load.meter.progress())
    }

    pub(crate) fn measure(&mut self, now: Duration, raft: &NodeRaft) {
        if self.is_loading(raft) {
            let done = self.progress.bytes() - self.load.bytes_before;
            self.load.meter.record(now, done, Some(self.load.size.saturating_sub(done)));
        }
    }

    /// Whether the state is current for all tasks that the applier gets from now on.
    pub(crate) fn is_marked_current(&self) -> bool {
        self.is_marked_current
    }

    pub(crate) fn observe(&mut self, message: &RaftMessage) {
        if let Body::Append { commit, .. } = message.body
            && message.term > self.first_append.term
        {
            self.first_append = FirstAppend { term: message.term, commit };
        }
    }

    /// Once the applier has been given enough entries, queues a task behind them that marks the
    /// state as current.
    pub(crate) fn poll(&mut self, raft: &NodeRaft, io: &mut Outbox) {
        if self.is_marked_current {
            return;
        }
        // Catching up with a leader takes two things. Applying an entry from the current term gives
        // us everything that earlier leaders committed (§5.4.2). Reaching the commit index from
        // this leader's first Append gives us whatever it committed before we restarted.
        let has_term = raft.log.id(last_queued(raft)).is_some_and(|id| id.term == raft.term);
        let has_commit = raft.leader == Some(raft.id)
            || (self.first_append.term == raft.term
                && last_queued(raft) >= self.first_append.commit);
        let has_all_from_leader = raft.leader.is_some() && has_term && has_commit;
        let has_whole_log = self.shown_at_most.is_some_and(|last| last_queued(raft) >= last);
        if has_all_from_leader || has_whole_log {
            self.is_marked_current = true;
            io.push(Action::Apply(Task::MarkCurrent));
        }
    }
}

impl Server {
    /// At startup, gives the applier everything that the core counts as applied and that the state
    /// lacks. The state ends at `checkpoint`, which is 0 for a state in memory.
    pub(crate) fn replay(&mut self, checkpoint: Index) -> Result<(), Error> {
        let last = self.raft.log.snapshot_last().index;
        if checkpoint < last && latest_file(&self.raft).is_none() {
            let text = format!(
                "the state in {} is missing, or older than the log. {}",
                self.config.data_dir.display(),
                self.config.replacement_advice()
            );
            return Err(Error::new(ErrorKind::Corrupt, text));
        }
        // Load the snapshot if the state is older. The exception is a snapshot that is ahead of the
        // recorded commit position. The core does not count that one as applied, and asks us to
        // load it through `take_restore`.
        if checkpoint < last && last_queued(&self.raft) >= last {
            self.import();
        }
        self.compaction.recount(last, &self.raft);
        for index in last + 1..=last_queued(&self.raft) {
            if index > checkpoint {
                self.apply(index, true);
            } else {
                self.compaction.count(bytes_at(&self.raft, index));
            }
        }
        Ok(())
    }

    /// Tells the applier to load the log's latest snapshot.
    pub(crate) fn import(&mut self) {
        let import = self.raft.log.snapshot.as_ref().and_then(Import::of);
        debug_assert!(import.is_some(), "a snapshot that is newer than the state has a file");
        let Some(import) = import else { return };
        self.shared.metrics.snapshot_bytes.set(import.file.size as f64);
        self.loader.load = Load::begin(&self.raft, &self.shared.progress);
        self.compaction.recount(import.last.index, &self.raft);
        self.io.push(Action::Import(import));
    }
}
