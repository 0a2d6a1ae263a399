//! Keeps a host from running out of disk space and of file descriptors.
//!
//! A replica stops if its log cannot grow. Snapshots for followers, backups and compacted entries
//! can all be done without, or done again later, so they must never be what fills the disk. They
//! fail once the free space is down to a *reserve*. A replica's own snapshots may use that, because
//! it cannot compact its log without them.

use super::paced::STEP;
use little_raft_system::files::Space;
use little_raft_system::{self as system, Descriptors};
use std::io::{self, ErrorKind};
use std::path::Path;

/// We only check after each step of a file, so a reserve has to be larger than that. The upper
/// limit is the size of the largest segment of a log.
const MIN_RESERVE_BYTES: u64 = 2 * STEP;
const MAX_RESERVE_BYTES: u64 = 64 << 20;

/// A group keeps four files open, and needs up to twice as many while it takes a snapshot or reads
/// old entries.
const DESCRIPTORS_PER_GROUP: u64 = 8;
/// What we leave for connections, and for the rest of the program. The value is arbitrary.
const SPARE_DESCRIPTORS: u64 = 64;

pub(crate) fn reserve_of(space: Space) -> u64 {
    (space.total / 4).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES)
}

/// Fails if the disk with this directory is down to its reserve.
pub(crate) fn check_room(dir: &Path) -> io::Result<()> {
    match system::files().space(dir) {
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
