//! Keeps a host from running out of disk space and of file descriptors.
//!
//! A replica stops if its log cannot grow. Snapshots for followers, backups and compacted entries
//! can all be done without, or done again later, so they must never be what fills the disk. They
//! fail once the free space is down to a *reserve*. A replica's own snapshots may use the reserve,
//! because the replica cannot compact its log without them.
//!
//! The operator should hear that space is short before a backup fails. So a replica keeps a
//! [`SpaceEstimate`], and warns while the free space is less than the reserve plus that estimate.
//! We never refuse anything because of an estimate.

use super::paced::STEP;
use little_raft_system::files::Space;
use little_raft_system::{self as system, Descriptors};
use std::io::{self, ErrorKind};
use std::path::Path;

/// We only check after each step of a file, so a reserve has to be larger than a step. The upper
/// limit is the size of the largest segment of a log.
const MIN_RESERVE_BYTES: u64 = 2 * STEP;
const MAX_RESERVE_BYTES: u64 = 64 << 20;

/// A group keeps four files open, and needs up to twice as many while it takes a snapshot or reads
/// old entries.
const DESCRIPTORS_PER_GROUP: u64 = 8;
/// What we leave for connections, and for the rest of the program. The value is arbitrary.
const SPARE_DESCRIPTORS: u64 = 64;

/// What we know about the disk space that the next snapshot takes, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SpaceEstimate {
    /// The size of the latest snapshot, or of the state at a later consistency check.
    pub(crate) measured: u64,
    /// What the store says, or the size of its files. We prefer this to `measured`.
    pub(crate) of_store: Option<u64>,
    /// Whether the store keeps its position, so that its replica writes no snapshots of its own.
    pub(crate) is_durable: bool,
}

impl SpaceEstimate {
    /// The free space with which a backup or a follower's snapshot has room, even if the replica takes
    /// a snapshot of its own at the same time. `in_progress` counts the snapshots and backups that
    /// are under way, and so already take up their space.
    pub(crate) fn needed(self, space: Space, in_progress: usize) -> u64 {
        let at_once: u64 = if self.is_durable { 1 } else { 2 };
        let to_come = at_once.saturating_sub(in_progress as u64);
        let bytes = self.of_store.unwrap_or(self.measured);
        reserve_of(space).saturating_add(bytes.saturating_mul(to_come))
    }
}

/// The size of a file, or of all files in a directory. Files may come and go, so we ignore errors.
pub(crate) fn bytes_at(path: &Path) -> u64 {
    let Ok(metadata) = system::files().metadata(path) else { return 0 };
    if !metadata.is_dir {
        return metadata.len;
    }
    let names = system::files().list(path).unwrap_or_default();
    names.iter().map(|name| bytes_at(&path.join(name))).sum()
}

fn reserve_of(space: Space) -> u64 {
    (space.total / 4).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES)
}

/// Checks that the disk with this path is not down to the space that we keep for the log, which is
/// 64 MiB, or less on a tiny disk. We call this while we write a backup or a follower's snapshot. If
/// your snapshots need temporary files, call it after every few megabytes that you write to those
/// files.
///
/// # Errors
/// [`ErrorKind::StorageFull`] if the disk has no more room. If we cannot tell, the check succeeds.
pub fn check_room(path: &Path) -> io::Result<()> {
    check_reserve(system::files().space(path))
}

pub(crate) fn check_reserve(space: Option<Space>) -> io::Result<()> {
    match space {
        Some(space) if space.free < reserve_of(space) => {
            let text = format!(
                "only {} MB are free, which we keep for the log: enlarge the disk",
                space.free / 1_000_000
            );
            Err(io::Error::new(ErrorKind::StorageFull, text))
        }
        _ => Ok(()),
    }
}

/// Fails unless the process has file descriptors for this many groups, of which the last is about
/// to start. Otherwise it would be the running groups that fail, whenever they next need a file.
pub(crate) fn check_descriptors(groups: usize) -> io::Result<()> {
    let Some(Descriptors { open, limit }) = system::descriptors() else { return Ok(()) };
    // A group that is still waiting for its bootstrap has opened nothing so far.
    let for_groups = groups as u64 * DESCRIPTORS_PER_GROUP;
    let needed = for_groups.max(open + DESCRIPTORS_PER_GROUP) + SPARE_DESCRIPTORS;
    if needed <= limit {
        return Ok(());
    }
    let text = format!(
        "this process may only have {limit} files open, but needs {needed} to run {groups} groups: \
         raise the limit with `ulimit -n`, or with `LimitNOFILE` under systemd"
    );
    Err(io::Error::new(ErrorKind::QuotaExceeded, text))
}
