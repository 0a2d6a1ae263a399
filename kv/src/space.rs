//! Keeps the disks from filling up, and leaves a way out if one does.
//!
//! A node stops if the disk is full when it writes its log or a checkpoint. Every node applies
//! every put, so it is not enough for the node that receives a put to check its own disk. Instead,
//! each member works out how large a quota its disk can hold, and writes that to the log as a
//! [`SpaceReport`]. The store enforces the smallest one, so all nodes refuse the same puts, and
//! history is compacted to fit the disk just as it is to fit the configured quota. A member with
//! plenty of space reports nothing.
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
//! To know how many pages are in use, we have to read the whole file. So as long as there is plenty
//! of room, we simply assume that all of them are. Once that leaves little room, we call the disk
//! *tight*. We then count the pages, and ask all nodes to collect their garbage urgently.
//!
//! We only assume the worst case for data that is yet to be written. So the quota grows as the data
//! turns out to need less, and settles where the room is used up. Deleting always works, because we
//! set aside the space for it. The file does not shrink afterwards, but its free pages count as
//! room again.
//!
//! Compacted changes stay on the disk for a few seconds, and we treat their space as available in
//! the meantime. If puts outrun the garbage collector, the room becomes negative, and at
//! [`OVERDRAFT`] the member reports that it is full. The collector only runs when there are writes,
//! so a member that is waiting for it keeps repeating its report in order to cause some.
//!
//! We go by the smallest disk rather than a quorum of them, because losing a member is worse than
//! refusing puts: it cannot come back until someone enlarges its disk. For the same reason, the
//! report of a member that is down stays in force until an operator disarms its alarm or removes
//! it. No space is set aside for exports and backups. They are aborted when space runs short, and
//! the node's status warns as soon as one would not fit.

use crate::database::Database;
use crate::directory::Directory;
use crate::proto::kv::SpaceReport;
use crate::proto::kv::command::Action;
use crate::store::{EXPANSION, Store, bytes_on_disk};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// What the store must leave free: 240 MB for the node's log at its longest, and 64 MB for the
/// [`OVERDRAFT`] and for what is written between two measurements.
const RESERVE: i64 = (240 + 64) << 20;
/// How far the room may fall below zero. This lets puts go on right after a large deletion, while
/// the deleted values are still on the disk.
const OVERDRAFT: i64 = 32 << 20;
/// With less free space than this, we call the disk full whatever our calculation says. Free pages
/// inside the file are no use to the log, and may be too scattered for a large value.
const MIN_FREE: i64 = 24 << 20;
/// A disk is always tight when it has less room than this. See [`Usage::is_tight`].
const TIGHT_ROOM: i64 = 192 << 20;
/// With less free space than this, we abort backups before they cause puts to be refused. It is
/// below the 256 MB at which we stop writing a backup, so one that only just fits can still
/// be sent.
const BACKUP_SPACE: i64 = 224 << 20;
/// A smaller change in the quota is not worth a log entry. The number is arbitrary.
const MIN_CHANGE: u64 = 1 << 20;
/// How often we measure the disk. At 100 MB of puts per second, 25 MB of the reserve can be used up
/// between two measurements.
const PERIOD: Duration = Duration::from_millis(250);
/// After counting the free pages, we wait this many times as long as that took before we count
/// again, so that counting uses at most a tenth of one thread.
const COUNTING_PAUSE: u32 = 9;

/// One measurement of the disk and the store, all in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// The free space on the file system.
    free: i64,
    /// This node's log, exports and backups. We count them as available, because the reserve covers
    /// the log, and the others can be aborted.
    other_files: i64,
    /// The size of the store's file.
    file: i64,
    /// The free pages in that file, as far as we know.
    reusable: i64,
    /// See [`Store::deletion_bytes`].
    deletion: i64,
    /// The store's contents as the quota counts them, plus garbage that has not been collected yet.
    held: i64,
}

/// The latest count of the free pages in the file.
struct Count {
    reusable: i64,
    /// The quota that we derived from this count. Puts use up free pages without our noticing, so
    /// the quota must not rise until we count again.
    quota: u64,
    next_at: Instant,
}

impl Usage {
    fn measure(directory: &Directory, store: &Store) -> io::Result<Usage> {
        let dir = &directory.path;
        let disk = rustix::fs::statvfs(dir)?;
        let file = bytes_below(&directory.store());
        Ok(Usage {
            free: i64::try_from(disk.f_bavail.saturating_mul(disk.f_frsize)).unwrap_or(i64::MAX),
            other_files: bytes_below(dir).saturating_sub(file) as i64,
            file: file as i64,
            reusable: 0,
            deletion: store.deletion_bytes() as i64,
            held: store.held_bytes() as i64,
        })
    }

    /// The room in the diagram above. The whole bar is `free + other_files + file`, and the pages
    /// in use are `file - reusable`, so `file` cancels out.
    fn room(&self) -> i64 {
        self.free.saturating_add(self.other_files + self.reusable - self.deletion - RESERVE)
    }

    fn quota(&self) -> u64 {
        (self.held + self.room() / EXPANSION).max(0) as u64
    }

    fn is_full(&self) -> bool {
        self.room() < -OVERDRAFT || self.free < MIN_FREE
    }

    /// Whether there is so little room that the free pages in the file are worth counting. We go by
    /// the room without those pages, so that the answer does not depend on whether we have counted
    /// them.
    ///
    /// The free pages cannot add up to more than the file. So while the room without them is at
    /// least the size of the file, they could at most double it, and we can afford to ignore them.
    fn is_tight(&self) -> bool {
        self.room() - self.reusable < self.file.max(TIGHT_ROOM)
    }
}

/// The disk space taken by all files under `dir`. Files come and go while we look, so we ignore
/// errors.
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

/// Measures the disk, and returns what this member should report. This blocks.
fn assess(
    database: &Database, store: &Store, count: &mut Option<Count>,
) -> io::Result<SpaceReport> {
    let mut usage = Usage::measure(database.directory(), store)?;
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
        member: database.own().id,
        quota_bytes: is_limit.then_some(quota),
        is_full: usage.is_full(),
        is_tight,
    })
}

/// Whether `report` differs enough from the `known` one to be worth a log entry. `size` is what the
/// keys and leases take now.
fn is_news(report: SpaceReport, known: Option<SpaceReport>, size: u64) -> bool {
    let Some(known) = known else { return report.quota_bytes.is_some() };
    let (Some(new), Some(old)) = (report.quota_bytes, known.quota_bytes) else { return true };
    // The closer the store is to its quota, the more precise the quota has to be.
    let headroom = new.min(old).saturating_sub(size);
    report.is_full != known.is_full
        || report.is_tight != known.is_tight
        || new.abs_diff(old) > MIN_CHANGE.max(headroom / 8)
}

/// Keeps this member's space report up to date for as long as the node runs.
pub(crate) async fn report_space(database: Arc<Database>) {
    let mut count = None;
    while let Some(status) = database.node_status() {
        let can_report = status.leader.is_some() && status.own().is_some();
        if can_report && let Ok(store) = database.store() {
            let known = store.space_report(status.id);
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
