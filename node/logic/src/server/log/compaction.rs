//! Decides when to take a checkpoint of the state, and when to drop the log behind it (§7).
//!
//! Both kinds of state go through the same life cycle. A *checkpoint* makes the state durable up to
//! some entry: a durable state commits its own store, and a state in memory is written to a
//! snapshot file. An *export* is such a file for a follower (`transfers.rs`), which *imports* it
//! (`download.rs`, `loader.rs`). The kind of state only matters here for the files that we keep.
//! (The applier also commits a durable state every second by itself, but that compacts nothing.)
//!
//! Dropping entries is the one step that we cannot undo, so a checkpoint has to earn our trust:
//!
//! ```text
//!   ┌──► Idle ──► Writing ──► Unconfirmed ──► Confirmed ──┐
//!   │     ▲          │                                    │
//!   │     └─ failed ─┘                                    │
//!   └──────────────── the log is compacted ◄──────────────┘
//! ```
//!
//! * `Writing`: the applier takes the checkpoint. If it is a file, we also load it back, which
//!   catches types that serialize but do not deserialize while we still have the log.
//! * `Unconfirmed`: we wait until a quorum reports the same results up to the checkpoint's last
//!   entry. Otherwise a node that has diverged would bake its mistake into a snapshot, and pass it
//!   on.
//! * `Confirmed`: we only wait if the entries that the previous compaction moved to the archive are
//!   not on the disk yet. We never wait for a follower.
//!
//! The core then compacts its log up to the *previous* checkpoint, so that followers which are a
//! little slow still find their entries in memory. Those that are slower get them from
//! `archive.rs`.
//!
//! A new checkpoint begins once the log has grown by the size of the last file, which keeps the
//! cost of snapshots proportional to the cost of the log. One also begins if that file turns out
//! to be corrupt, since we could not restart from it. We verify it now and then to find out.
//!
//! The log is in memory, so it has a limit. Beyond it, a node takes no more entries while it is
//! waiting for its own applier or disk: a leader makes writes wait, and a follower falls behind. In
//! `Unconfirmed` it has to keep accepting entries, because the confirmation is itself an entry. The
//! divergence check has its own limit for that stage.

use super::replication::{last_queued, memory_size};
use crate::config::Config;
use crate::fsm::tasks::Task;
use crate::proto::log::{ENTRY_OVERHEAD, NodeRaft, NodeSnapshot, SnapshotFile, SnapshotHeader};
use crate::server::Server;
use crate::server::io::{Action, Outbox};
use crate::time::Interval;
use little_raft::{Index, LogId};
use rand::{Rng, RngExt};
use std::mem::take;
use std::time::Duration;

/// The limit of the log is this many times the nominal growth between two checkpoints. It normally
/// spans two intervals, each of up to 1.5 times that growth, which makes 3. We allow twice that
/// before writes have to wait.
const LIMIT: u64 = 6;
/// The pause between attempts to replace a corrupt file, or to get a full log compacted. The next
/// attempt may well fail too, and each one serializes the whole state.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// How far the next checkpoint has come. See the top of this file.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Writing,
    Unconfirmed(NodeSnapshot),
    Confirmed(NodeSnapshot),
}

#[derive(Debug, Default)]
pub(crate) struct Compaction {
    stage: Stage,
    /// The bytes that were committed since the latest checkpoint began.
    since_checkpoint: u64,
    /// The next checkpoint begins when `since_checkpoint` reaches this value.
    checkpoint_at: u64,
    /// The memory that the applied entries in the log take.
    log_bytes: u64,
    /// Beyond this many bytes, a checkpoint is urgent, and entries have to wait for it.
    max_log_bytes: u64,
    is_durable: bool,
    /// The name of the last checkpoint file that we found to be corrupt.
    corrupt: Option<String>,
    scrubs: Interval,
    retries: Interval,
    /// Why the latest checkpoint failed.
    error: Option<String>,
    /// The last tick at which the log was not full.
    had_room_at: Duration,
    /// The log has been full for so long that the disk may have stalled.
    is_overdue: bool,
}

/// The file of the log's latest snapshot. Returns `None` if there is no snapshot, or if it is a
/// checkpoint in a durable state's own store.
pub(crate) fn latest_file(raft: &NodeRaft) -> Option<&SnapshotFile> {
    raft.log.snapshot.as_ref()?.data.file.as_ref()
}

impl Compaction {
    pub(crate) fn new(
        config: &Config, is_durable: bool, raft: &NodeRaft, random: &mut impl Rng,
    ) -> Compaction {
        let mut compaction = Compaction { is_durable, ..Compaction::default() };
        compaction.set_threshold(raft, config, random);
        compaction
    }

    pub(crate) fn limit(&self) -> u64 {
        self.max_log_bytes
    }

    pub(crate) fn is_over_limit(&self) -> bool {
        self.log_bytes >= self.max_log_bytes
    }

    /// Whether the log is *full*, which means that the node must stop accepting entries for now.
    ///
    /// Being over the limit is not enough. We only stop while our own applier or disk is holding up
    /// the compaction, because a checkpoint is in progress or has failed. In `Unconfirmed` we are
    /// waiting for a log entry, so refusing entries would be a deadlock.
    pub(crate) fn is_full(&self) -> bool {
        let waits_for_itself = match self.stage {
            Stage::Writing | Stage::Confirmed(_) => true,
            Stage::Idle => self.error.is_some(),
            Stage::Unconfirmed(_) => false,
        };
        waits_for_itself && self.is_over_limit()
    }

    /// Why the log is not compacted, for the operator.
    pub(crate) fn alert(&self) -> Option<String> {
        let overdue = self.is_overdue.then(|| "a snapshot is taking a long time".into());
        let error = self.error.clone().or(overdue)?;
        if !self.is_full() {
            return Some(error);
        }
        Some(format!("{error}. The log is full, so this node is not accepting writes"))
    }

    /// The size of the file that the next checkpoint will need, judging by the latest one.
    pub(crate) fn snapshot_size(&self, raft: &NodeRaft) -> u64 {
        match latest_file(raft) {
            Some(file) if !self.is_durable => file.size,
            _ => 0,
        }
    }

    /// The file of a checkpoint that we have written, but not yet handed to the core.
    pub(crate) fn file(&self) -> Option<&SnapshotFile> {
        match &self.stage {
            Stage::Unconfirmed(next) | Stage::Confirmed(next) => next.data.file.as_ref(),
            Stage::Idle | Stage::Writing => None,
        }
    }

    /// The threshold is random, so that the nodes do not all write a snapshot at the same moment.
    fn set_threshold(&mut self, raft: &NodeRaft, config: &Config, random: &mut impl Rng) {
        let size = if config.is_log_bounded { 0 } else { self.snapshot_size(raft) };
        // The cap keeps the arithmetic here from overflowing.
        let growth = config.snapshot_growth.max(size).min(u64::MAX / 16);
        self.checkpoint_at = growth + random.random_range(0..=growth / 2);
        self.max_log_bytes = LIMIT * growth;
    }

    /// Adds a committed entry to the totals. `bytes` is the size of its commands.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.since_checkpoint += bytes as u64 + ENTRY_OVERHEAD;
        self.log_bytes += bytes as u64 + ENTRY_OVERHEAD;
    }

    /// Recomputes the log's memory use after its base has changed. We stop at `applied`, because
    /// `count` adds the later entries as they are applied.
    pub(crate) fn recount(&mut self, applied: Index, raft: &NodeRaft) {
        let entries = (raft.log.base.index + 1..=applied).filter_map(|index| raft.log.entry(index));
        self.log_bytes = entries.map(memory_size).sum();
    }

    pub(crate) fn set_corrupt(&mut self, name: &str, raft: &NodeRaft) {
        if latest_file(raft).is_some_and(|file| file.name == name) && !self.is_corrupt(raft) {
            error!("the snapshot {name} is corrupt, so it will be replaced: check the disk");
            self.corrupt = Some(name.into());
        }
    }

    /// Whether the file of the log's latest snapshot is corrupt.
    pub(crate) fn is_corrupt(&self, raft: &NodeRaft) -> bool {
        latest_file(raft).is_some_and(|file| self.corrupt.as_ref() == Some(&file.name))
    }

    fn scrub(&mut self, now: Duration, period: Duration, raft: &NodeRaft, io: &mut Outbox) {
        // Skip the check at startup, when we have just loaded the file anyway.
        let is_due = self.scrubs.fire_if_due(now, period) && now >= period;
        if is_due && let Some(file) = latest_file(raft) {
            io.push(Action::VerifySnapshot(file.clone()));
        }
    }

    /// Starts a checkpoint if one is due, and returns the new stage.
    fn begin(&mut self, now: Duration, raft: &NodeRaft, io: &mut Outbox) -> Stage {
        // The core only accepts a checkpoint that is newer than its latest one.
        if last_queued(raft) <= raft.log.snapshot_last().index {
            return Stage::Idle;
        }
        // After an import, a durable state has its data twice, in its store and in the file. We can
        // delete the file once a checkpoint has replaced it.
        let has_spare_file = self.is_durable && latest_file(raft).is_some();
        let is_urgent = self.is_over_limit() || has_spare_file || self.is_corrupt(raft);
        let must_pause = self.error.is_some() || self.is_corrupt(raft);
        if self.since_checkpoint < self.checkpoint_at {
            // It is too early, unless there is an urgent reason. Such a reason outlasts a failed
            // attempt, so after trouble we pause rather than try again on every tick.
            if !is_urgent {
                return Stage::Idle;
            }
            if must_pause && !self.retries.fire_if_due(now, RETRY_PAUSE) {
                return Stage::Idle;
            }
        }
        self.since_checkpoint = 0;
        io.push(Action::Apply(Task::Checkpoint));
        Stage::Writing
    }

    /// Handles the outcome of writing a checkpoint, which ends the `Writing` stage.
    pub(crate) fn written(&mut self, result: Result<NodeSnapshot, String>) {
        debug_assert!(matches!(self.stage, Stage::Writing), "nobody asked for this checkpoint");
        self.error = result.as_ref().err().cloned();
        if let Some(error) = &self.error {
            error!("a snapshot failed, so log compaction is suspended: {error}");
        }
        self.stage = result.map_or(Stage::Idle, Stage::Unconfirmed);
    }
}

impl Server {
    /// Builds the core's description of a snapshot whose last entry is `last`.
    pub(crate) fn snapshot(&self, last: LogId, file: Option<SnapshotFile>) -> NodeSnapshot {
        // We have the roster for `last`, unless a newer snapshot from the leader has replaced our
        // log in the meantime. The log will never begin with this one then, so an empty roster
        // will do.
        let roster = self.rosters.at(last.index).cloned().unwrap_or_default();
        let data = SnapshotHeader::new(file, roster);
        NodeSnapshot { last_included_index: last.index, last_included_term: last.term, data }
    }

    /// Takes the next step of the diagram at the top of this file, if it is due.
    pub(crate) fn tick_compaction(&mut self) {
        let now = self.now.monotonic;
        let position = self.oldest_position();
        let Server { compaction, raft, archive, config, shared, io, .. } = self;
        compaction.scrub(now, config.timeouts.scrub, raft, io);
        // The checkpoint that the log has now, which `next` is going to replace.
        let previous = raft.log.snapshot_last();
        compaction.stage = match take(&mut compaction.stage) {
            Stage::Idle => compaction.begin(now, raft, io),
            // A snapshot from the leader has made this checkpoint obsolete.
            Stage::Unconfirmed(next) | Stage::Confirmed(next)
                if next.last().index <= previous.index =>
            {
                Stage::Idle
            }
            Stage::Unconfirmed(next) if next.last().index <= shared.progress.confirmed() => {
                Stage::Confirmed(next)
            }
            Stage::Confirmed(next) if !archive.is_writing() => {
                debug_assert!(
                    raft.log.contains(next.last()) && next.last().index <= last_queued(raft)
                );
                shared.metrics.snapshot_bytes.set(next.data.size() as f64);
                // Compacting deletes the previous checkpoint's file, unless a follower is still
                // fetching it. The archive may count that space as free, or a tight disk would
                // refuse entries that are about to fit.
                let is_offered = self.transfers.files().any(|it| Some(it) == latest_file(raft));
                let freed = if is_offered { 0 } else { compaction.snapshot_size(raft) };
                // `compact(next)` only drops the entries up to the checkpoint before `next`, which
                // is `previous`, so those are the ones to archive.
                archive.add(position, previous.index, freed, raft, io);
                for name in archive.files() {
                    self.files.add(name);
                }
                raft.compact(next);
                compaction.recount(last_queued(raft), raft);
                compaction.set_threshold(raft, config, &mut self.random);
                // If the log is still over its limit, start the next checkpoint right away.
                // `is_full` is false in `Idle`, so waiting for the next tick would let more entries
                // in.
                compaction.begin(now, raft, io)
            }
            waiting => waiting,
        };
        if !compaction.is_full() {
            compaction.had_room_at = now;
        }
        compaction.is_overdue = now - compaction.had_room_at > config.timeouts.stalled_disk;
        shared.metrics.log_bytes.set(compaction.log_bytes as f64);
        shared.metrics.first_index.set((archive.base(raft) + 1) as f64);
        // Only a newer checkpoint can replace a corrupt file, so on an idle cluster we have to
        // append an entry first.
        if self.leads()
            && self.compaction.is_corrupt(&self.raft)
            && self.raft.log.last() == previous
        {
            self.proposals.force();
        }
    }
}
