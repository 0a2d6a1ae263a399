//! When to take a snapshot, and when to compact the log (§7).
//!
//! Invariant: the log is compacted only up to a snapshot that is durable, can be loaded (which is
//! tried only for a state in memory), and holds no result that the divergence check has not
//! confirmed.
//!
//! For a durable state, a checkpoint takes the place of the snapshot. Followers get an `export`.
//!
//! The log is in memory, so it is kept for a follower that fetches a snapshot only up to a bound.
//! Writes that outpace the transfer are not throttled for it: the status tells the operator.
//!
//! The latest file is verified now and then, and when a peer begins to fetch it. If it is
//! corrupt, a new one is written from the state.

use super::io::{Action, Outbox};
use crate::config::Config;
use crate::fsm::tasks::Task;
use crate::proto::log::{ENTRY_OVERHEAD, NodeRaft, NodeSnapshot, SnapshotFile, SnapshotHeader};
use crate::time::{Interval, Warning};
use little_raft::{Index, ReplicaID, Role};
use rand::{Rng, RngExt};
use std::collections::BTreeMap;
use std::mem::replace;
use std::time::Duration;

/// While followers fetch its snapshot, a leader defers compaction until the log has grown by this
/// many times `threshold`.
const MAX_DEFERRAL: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// The state keeps its own store. This says nothing about an fsync.
    is_durable: bool,
    /// The bytes that were committed since the latest snapshot began.
    growth: u64,
    /// The next one begins at this growth.
    threshold: u64,
    /// The name of a snapshot that is corrupt.
    corrupt: Option<String>,
    scrubs: Interval,
    rewrites: Interval,
    /// A snapshot is being written, or is `unconfirmed`.
    is_writing: bool,
    /// It was written, and waits for the divergence check.
    unconfirmed: Option<NodeSnapshot>,
    /// It is ready, and waits for followers that fetch the previous one.
    deferred: Option<NodeSnapshot>,
    /// The bytes that were committed since compaction was first put off.
    deferred_growth: u64,
    /// The followers that fetch a snapshot from here.
    transfers: BTreeMap<ReplicaID, Transfer>,
    overruns: Warning,
    /// The last index of the latest snapshot that the WAL has got since the start.
    persisted: Index,
    /// Why the latest snapshot has failed.
    error: Option<String>,
}

/// The latest chunk that a peer has fetched.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Transfer {
    pub(super) offset: u64,
    at: Duration,
    /// The log was compacted meanwhile, so the peer may have to begin again.
    pub(super) is_outpaced: bool,
}

/// The file of the latest snapshot.
pub(super) fn latest_file(raft: &NodeRaft) -> Option<&SnapshotFile> {
    raft.log.snapshot.as_ref()?.data.file.as_ref()
}

impl Compaction {
    pub(super) fn new(is_durable: bool) -> Compaction {
        Compaction { is_durable, ..Compaction::default() }
    }

    pub(super) fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }

    /// Counts anew, for a state that was loaded from a snapshot of this size, or 0.
    pub(super) fn reset(&mut self, size: u64, config: &Config, random: &mut impl Rng) {
        self.growth = 0;
        self.set_threshold(size, config, random);
    }

    /// The threshold is random, so that the nodes do not all write a snapshot at the same moment.
    fn set_threshold(&mut self, size: u64, config: &Config, random: &mut impl Rng) {
        let size = if self.is_durable || config.is_log_bounded { 0 } else { size };
        let growth = config.snapshot_growth.max(size).min(u64::MAX / 16);
        self.threshold = growth + random.random_range(0..=growth / 2);
    }

    /// An entry with so many bytes was committed.
    pub(super) fn count(&mut self, bytes: usize) {
        self.growth += bytes as u64 + ENTRY_OVERHEAD;
        self.deferred_growth += bytes as u64 + ENTRY_OVERHEAD;
    }

    /// Begins a snapshot if the log has grown enough, or to replace a corrupt one. Returns true for
    /// the latter. The leader must then append an entry, because a snapshot counts only if it ends
    /// after the latest one.
    pub(super) fn poll(
        &mut self, now: Duration, raft: &NodeRaft, config: &Config, io: &mut Outbox,
    ) -> bool {
        let latest = latest_file(raft);
        self.corrupt.take_if(|name| latest.is_none_or(|file| file.name != *name));
        // The one that is there at the start has just been loaded.
        let is_due = self.scrubs.is_due(now, config.timeouts.scrub) && now >= config.timeouts.scrub;
        if is_due && let Some(file) = latest {
            io.push(Action::VerifySnapshot(file.clone()));
        }
        if self.is_writing {
            return false;
        }
        let must_rewrite = self.corrupt.is_some()
            && self.deferred.is_none()
            && self.rewrites.is_due(now, config.timeouts.digests);
        if must_rewrite || self.growth >= self.threshold {
            self.is_writing = true;
            self.growth = 0;
            io.push(match self.is_durable {
                true => Action::Apply(Task::Checkpoint),
                false => Action::WriteSnapshot,
            });
        }
        must_rewrite
    }

    /// The core sends a peer the latest snapshot.
    pub(super) fn begin_transfer(&mut self, now: Duration, to: ReplicaID) {
        self.transfers.entry(to).or_default().at = now;
    }

    pub(super) fn has_transfers(&self) -> bool {
        !self.transfers.is_empty()
    }

    pub(super) fn set_corrupt(&mut self, name: String, raft: &NodeRaft) {
        let is_latest = latest_file(raft).is_some_and(|file| file.name == name);
        if is_latest && !self.is_corrupt(&name) {
            error!("the snapshot {name} is corrupt, so a new one is written: check the disk");
            self.corrupt = Some(name);
        }
    }

    pub(super) fn is_corrupt(&self, name: &str) -> bool {
        self.corrupt.as_deref() == Some(name)
    }

    pub(super) fn written(&mut self, result: Result<NodeSnapshot, String>) {
        match result {
            Ok(snapshot) => self.unconfirmed = Some(snapshot),
            Err(error) => {
                error!("a snapshot has failed, so log compaction is suspended: {error}");
                self.error = Some(error);
                self.is_writing = false;
            }
        }
    }

    /// The snapshot that was written, as soon as a quorum has had the same results up to its end.
    pub(super) fn take_confirmed(&mut self, agreed: Index) -> Option<NodeSnapshot> {
        let snapshot =
            self.unconfirmed.take_if(|snapshot| snapshot.last_included_index <= agreed)?;
        self.is_writing = false;
        Some(snapshot)
    }

    /// Keeps this snapshot for a later tick, at which the core compacts up to the previous one.
    pub(super) fn accept(
        &mut self, snapshot: NodeSnapshot, config: &Config, random: &mut impl Rng, io: &mut Outbox,
    ) {
        self.error = None;
        self.set_threshold(snapshot.data.size(), config, random);
        match self.deferred.replace(snapshot) {
            Some(NodeSnapshot { data: SnapshotHeader { file: Some(unused), .. }, .. }) => {
                io.push(Action::DeleteFile(unused.name));
            }
            Some(_) => {}
            None => self.deferred_growth = 0,
        }
    }

    pub(super) fn tick(&mut self, now: Duration, raft: &mut NodeRaft, config: &Config) {
        self.transfers.retain(|_, transfer| now - transfer.at < config.timeouts.chunk);
        let Some(snapshot) = &self.deferred else { return };
        let index = snapshot.last_included_index;
        let is_within_bound = self.deferred_growth / MAX_DEFERRAL < self.threshold;
        let waiting: Vec<_> = match &raft.role {
            Role::Leader { peers, .. } if self.corrupt.is_none() => {
                let lacks_entries = |id| peers.get(id).is_some_and(|peer| peer.matched < index);
                self.transfers.iter_mut().filter(|(id, _)| lacks_entries(*id)).collect()
            }
            _ => Vec::new(),
        };
        if raft.applied < index || (is_within_bound && !waiting.is_empty()) {
            return;
        }
        for (_, transfer) in waiting {
            transfer.is_outpaced = true;
            let text = "the log is compacted while a follower fetches a snapshot, so it may have \
                        to begin again. If it never catches up, raise --max-log";
            self.overruns.warn(now, text);
        }
        // The leader may have sent a newer one meanwhile.
        if let Some(snapshot) =
            self.deferred.take().filter(|it| it.last() > raft.log.snapshot_last())
        {
            raft.compact(snapshot);
        }
    }

    pub(super) fn set_fetched(&mut self, now: Duration, replica: ReplicaID, offset: u64) {
        let transfer = self.transfers.entry(replica).or_default();
        transfer.offset = offset;
        transfer.at = now;
    }

    /// How far a peer is with a snapshot.
    pub(super) fn transfer(&self, replica: ReplicaID) -> Transfer {
        self.transfers.get(&replica).copied().unwrap_or_default()
    }

    /// The WAL has a new snapshot. Peers may still fetch the previous one, and the state may have
    /// yet to load older ones.
    pub(super) fn persisted(&mut self, index: Index, applied: Index, io: &mut Outbox) {
        let previous = replace(&mut self.persisted, index);
        io.push(Action::DeleteSnapshotsBefore(previous.min(applied)));
    }
}
