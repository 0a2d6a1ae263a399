//! Keeps the disks from filling up, and keeps a way out if they do.
//!
//! A node stops when its log or a checkpoint meets a full disk. Every node applies every put, so it
//! is not enough for the node that receives a put to look at its own disk. Instead each member works
//! out how large a quota its disk can hold, and writes that into the log as a [`SpaceReport`]. The
//! store goes by the smallest one, so all nodes refuse the same puts, and history gives way to the
//! disk just as it does to the configured quota. A member with enough space reports nothing.
//!
//! ```text
//! ├──────────── free space, plus all that the node's directory takes ────────────┤
//! ┌─────────┬──────────────────────────┬───────────────────────┬─────────────────┐
//! │ RESERVE │ pages of the file in use │ deleting all the keys │      room       │
//! └─────────┴──────────────────────────┴───────────────────────┴─────────────────┘
//!
//! quota = what the store holds now + room / EXPANSION
//! ```
//!
//! We assume the worst only for the data that is yet to come, so the quota grows as data turns out
//! to need less, and settles where the room is used up. Deleting is always possible, because its
//! space is set aside. The file does not shrink afterwards, but its free pages count as room again.
//!
//! Compacted changes stay on the disk for some seconds, and count as available meanwhile. If puts
//! outrun their collection, the room becomes negative, and at [`OVERDRAFT`] the member reports that
//! it is full. Garbage is collected during checkpoints, which only follow writes, so a member that
//! is waiting for that repeats its report to cause some.
//!
//! We go by the smallest disk and not by a quorum of them, because stopping a member is worse than
//! refusing puts: it cannot come back until somebody enlarges its disk. The report of a member that
//! is down stays in force for the same reason, until an operator disarms its alarm or removes it.
//! Exports and backups have no share here. They give way instead, and the node's status warns as
//! soon as one would not fit.

use crate::database::Database;
use crate::proto::kv::SpaceReport;
use crate::proto::kv::command::Action;
use crate::store::{Store, bytes_on_disk};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The most bytes that the file needs for one byte of the quota. redb rounds a large value up to a
/// power of two, and only merges pages of small ones when they are less than a third full.
const EXPANSION: i64 = 3;
/// What the store must leave free: 240 MB for the node's log at its longest, and 64 MB for the
/// [`OVERDRAFT`] and for what is written between two measurements.
const RESERVE: i64 = (240 + 64) << 20;
/// How far the room may fall below zero. This lets puts go on right after a large deletion, while
/// the deleted values are still on the disk.
const OVERDRAFT: i64 = 32 << 20;
/// With less free space than this, the disk is full whatever our account says. Free pages inside the
/// file are of no use to the log, and may be too scattered for a large value.
const MIN_FREE: i64 = 24 << 20;
/// A disk is tight when it has less room than this, or less than the file takes already. Only then
/// do the free pages in the file matter enough to count them.
const TIGHT_ROOM: i64 = 192 << 20;
/// With less free space, backups are given up before they cost anybody a put. It is below the node's
/// reserve of 256 MB, at which it stops writing one, so a backup that just fits can still be sent.
const BACKUP_SPACE: i64 = 224 << 20;
/// Smaller changes of the quota are not worth an entry in the log.
const MIN_CHANGE: u64 = 1 << 20;
/// How often we look at the disk. At 100 MB of puts a second, that is 25 MB of the reserve.
const PERIOD: Duration = Duration::from_millis(250);
/// After counting the free pages, we wait this many times as long before we do it again, so that it
/// takes a tenth of one thread at most.
const COUNTING_PAUSE: u32 = 9;

/// One look at the disk and the store. All numbers are bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// Free on the file system.
    free: i64,
    /// The log, exports and backups of this node, which the reserve covers or which give way.
    other_files: i64,
    /// The file of the store.
    file: i64,
    /// The free pages in that file, as far as we know.
    reusable: i64,
    /// See [`Store::deletion_bytes`].
    deletion: i64,
    /// What the store holds, as the quota counts it, including garbage.
    held: i64,
}

/// The latest count of the free pages in the file.
struct Count {
    reusable: i64,
    /// The quota that followed from it. Puts use the free pages up without our noticing, so the
    /// quota must not rise until we count again.
    quota: u64,
    next_at: Instant,
}

impl Usage {
    fn measure(dir: &Path, store: &Store) -> io::Result<Usage> {
        let disk = rustix::fs::statvfs(dir)?;
        let file = bytes_below(&dir.join("state"));
        Ok(Usage {
            free: i64::try_from(disk.f_bavail.saturating_mul(disk.f_frsize)).unwrap_or(i64::MAX),
            other_files: bytes_below(dir).saturating_sub(file) as i64,
            file: file as i64,
            reusable: 0,
            deletion: store.deletion_bytes() as i64,
            held: (store.size_with_history() + store.history().garbage_bytes()) as i64,
        })
    }

    fn room(&self) -> i64 {
        self.free.saturating_add(self.other_files + self.reusable - self.deletion - RESERVE)
    }

    fn quota(&self) -> u64 {
        (self.held + self.room() / EXPANSION).max(0) as u64
    }

    fn is_full(&self) -> bool {
        self.room() < -OVERDRAFT || self.free < MIN_FREE
    }

    fn is_tight(&self) -> bool {
        self.room() - self.reusable < self.file.max(TIGHT_ROOM)
    }
}

/// The space that all files below a directory take. Files come and go meanwhile, so we skip errors.
fn bytes_below(dir: &Path) -> u64 {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(file) if file.is_dir() => bytes += bytes_below(&entry.path()),
            Ok(file) => bytes += bytes_on_disk(&file),
            Err(_) => {}
        }
    }
    bytes
}

/// Looks at the disk, and returns what this member should report. This blocks.
fn assess(
    database: &Database, store: &Store, count: &mut Option<Count>,
) -> io::Result<SpaceReport> {
    let mut usage = Usage::measure(&database.dir(), store)?;
    database.is_disk_short.store(usage.free < BACKUP_SPACE, Ordering::Relaxed);
    let is_tight = usage.is_tight();
    if !is_tight {
        *count = None;
    } else if count.as_ref().is_none_or(|count| count.next_at <= Instant::now()) {
        let began = Instant::now();
        let used = store.used_file_bytes().map_err(io::Error::other)?;
        usage.reusable = (usage.file - used as i64).max(0);
        let next_at = Instant::now() + COUNTING_PAUSE * began.elapsed();
        *count = Some(Count { reusable: usage.reusable, quota: usage.quota(), next_at });
    }
    let mut quota = usage.quota();
    if let Some(count) = count {
        usage.reusable = count.reusable;
        quota = usage.quota().min(count.quota);
    }
    let is_limit = is_tight || usage.is_full() || quota < database.config().limits.quota_bytes;
    Ok(SpaceReport {
        member: database.own().id as u64,
        quota_bytes: is_limit.then_some(quota),
        is_full: usage.is_full(),
        is_tight,
    })
}

/// Whether a report differs enough from the one in the store, whose keys and leases take `size`.
fn is_news(report: SpaceReport, known: Option<SpaceReport>, size: u64) -> bool {
    let Some(known) = known else { return report.quota_bytes.is_some() };
    let (Some(new), Some(old)) = (report.quota_bytes, known.quota_bytes) else { return true };
    // The closer the store is to its quota, the more exact that has to be.
    let headroom = new.min(old).saturating_sub(size);
    report.is_full != known.is_full || new.abs_diff(old) > MIN_CHANGE.max(headroom / 8)
}

/// While the node runs, keeps the report about its disk up to date.
pub(crate) async fn report_space(database: Arc<Database>) {
    let mut count = None;
    while let Some(status) = database.node_status() {
        let can_report = status.leader.is_some() && status.members.contains_key(&status.id);
        if can_report && let Ok(store) = database.store() {
            let known = store.space_report(status.id as u64);
            let size = store.size();
            let has_garbage = store.history().has_garbage();
            let measured = database.clone();
            let assessing =
                tokio::task::spawn_blocking(move || (assess(&measured, &store, &mut count), count));
            let Ok((report, latest_count)) = assessing.await else { return };
            count = latest_count;
            match report {
                Ok(report) if is_news(report, known, size) || (report.is_tight && has_garbage) => {
                    database.make_own_call(Action::ReportSpace(report)).await;
                }
                Ok(_) => {}
                Err(error) => log::debug!("cannot measure the disk: {error}"),
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: i64 = 1 << 20;

    /// Fills a disk of 1 GB with data that takes `tenths` / 10 times its size, up to the quota.
    fn filled(tenths: i64) -> Usage {
        let mut usage = Usage { free: 1000 * MB, ..Usage::default() };
        while usage.quota() as i64 > usage.held + MB {
            usage.held = usage.quota() as i64;
            usage.file = usage.held * tenths / 10;
            usage.free = 1000 * MB - usage.file;
        }
        usage
    }

    #[test]
    fn the_quota_settles_at_the_reserve_however_well_the_data_compresses() {
        for tenths in [1, 10, 30] {
            let usage = filled(tenths);
            assert!((RESERVE..RESERVE + 4 * MB).contains(&usage.free), "{usage:?}");
            assert!(usage.is_tight() && !usage.is_full());
        }
    }

    #[test]
    fn free_pages_count_as_room_unless_the_log_has_no_space() {
        let full = filled(20);
        let emptied = Usage { held: 0, reusable: full.file, ..full };
        assert!(emptied.quota() as i64 >= full.file / EXPANSION && !emptied.is_full());
        assert!(Usage { free: MB, ..emptied }.is_full());
    }

    #[test]
    fn deleting_all_keys_has_its_space_set_aside() {
        let usage = Usage { free: RESERVE + 100 * MB, deletion: 100 * MB, ..Usage::default() };
        assert_eq!(usage.quota(), 0);
    }
}
