//! The invariants that bound a node's memory and disk. We work the bounds out from `limits.md`, and
//! measure the log and the files ourselves, so that a mistake in the node's accounting shows too.

use super::Cluster;
use super::host::size_of;
use super::scenario::MAX_MEMBERS;
use super::violation::{Violation, violation};
use std::time::Duration;

/// An entry's size in memory, not counting its commands.
const ENTRY_OVERHEAD: u64 = 256;
/// With a tiny budget, the node's lower limits take its place: twice 64 unconfirmed entries, and a
/// window of 8 KB, which is full of small ones.
const SMALL_BUDGET: u64 = 2 * 64 * ENTRY_OVERHEAD + 256 * ENTRY_OVERHEAD;
/// The snapshot of the log, the one before it and the next one, two backups, and one for each
/// follower.
const MAX_SNAPSHOTS: usize = 3 + 2 + MAX_MEMBERS - 1;

impl Cluster<'_> {
    pub(super) fn check_limits(&mut self) -> Result<(), Violation> {
        for host in &mut self.hosts {
            let Some(process) = &host.process else { continue };
            let node = host.config.node;
            // A node deletes files at its next tick, and a fast replay can write many before that.
            let found = host.disk.snapshots();
            host.snapshots_since.retain(|name, _| found.contains(name));
            for name in found {
                host.snapshots_since.entry(name).or_insert(self.now);
            }
            let is_kept = |since: &&Duration| self.now - **since > self.scenario.tick;
            if host.snapshots_since.values().filter(is_kept).count() > MAX_SNAPSHOTS {
                let files = host.disk.file_names();
                return violation("disks do not fill", format!("node {node} has {files:?}"));
            }
            self.largest_snapshot = self.largest_snapshot.max(host.disk.largest_snapshot());
            let max_log = 3 * host.config.snapshot_growth.max(self.largest_snapshot);
            let bound = 2 * max_log + 2 * host.config.memory_budget as u64 + SMALL_BUDGET;
            let log = &process.server.raft().log;
            let entries = (log.base.index + 1..=log.last().index).filter_map(|it| log.entry(it));
            let bytes = size_of(entries, ENTRY_OVERHEAD);
            if bytes > bound {
                let detail =
                    format!("node {node} has {bytes} bytes of log, and {bound} are allowed");
                return violation("the log is bounded", detail);
            }
        }
        Ok(())
    }
}
