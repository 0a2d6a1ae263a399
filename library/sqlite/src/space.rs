//! Gives the database's free pages back to the file system, and says how much room a snapshot needs.
//!
//! Each node shrinks its file by itself, in small transactions between the replicated ones. With
//! `auto_vacuum = FULL`, SQLite would do that as a part of the deletion. But to move one page into a
//! gap, it then writes almost every freed page to its log. So a large deletion would fill the disks
//! of all nodes at once, just when somebody is trying to free them.
//! See `testing/findings/sqlite-auto-vacuum-logs-freed-pages.sh`.

use crate::database::Database;
use crate::sandbox::{Sandbox, run_to_end};
use crate::{redo, wal};
use little_raft_methods::StoreResult;
use little_raft_methods::macros::Shrinking;
use rusqlite::{Connection, ErrorCode};
use std::sync::Arc;

/// A step frees this many pages, and so writes about 4 MB to SQLite's log at most.
const PAGES_PER_STEP: u64 = 1000;
/// We leave free pages for later rows, up to this fraction of the file, or up to [`MIN_FREE_BYTES`].
/// Both are arbitrary.
const FREE_FRACTION: u64 = 10;
const MIN_FREE_BYTES: u64 = 1 << 20;

/// The size of the database in bytes, including the open transaction.
struct Size {
    total: u64,
    free: u64,
}

impl Size {
    fn of(connection: &Connection) -> rusqlite::Result<Size> {
        let pragma = |name| connection.pragma_query_value(None, name, |row| row.get::<_, u64>(0));
        let page = pragma("page_size")?;
        Ok(Size { total: pragma("page_count")? * page, free: pragma("freelist_count")? * page })
    }
}

/// Lets [`shrink`] work. If a file has no `auto_vacuum` and is not empty, this only affects the copies
/// that `VACUUM INTO` makes of it.
pub(crate) fn enable_shrinking(connection: &Connection) -> rusqlite::Result<()> {
    const INCREMENTAL: i64 = 2;
    let mode: i64 = connection.pragma_query_value(None, "auto_vacuum", |row| row.get(0))?;
    if mode == INCREMENTAL {
        return Ok(());
    }
    connection.pragma_update(None, "auto_vacuum", INCREMENTAL)
}

/// See `Durable::shrinking`.
pub fn shrinking(database: &Database) -> StoreResult<Shrinking> {
    let Some(file) = &database.sandbox.file else { return Ok(Shrinking::NotNeeded) };
    database.restore_transaction()?;
    let Size { total, free } = Size::of(&database.sandbox.connection)?;
    if free <= MIN_FREE_BYTES.max(total / FREE_FRACTION) {
        return Ok(Shrinking::NotNeeded);
    }
    // Each view shares our file. While one is open, the steps would only pile up in SQLite's log.
    let has_view = Arc::strong_count(file) > 1;
    Ok(if has_view { Shrinking::Postponed } else { Shrinking::Due })
}

/// See `Durable::shrink`. The open transaction must be empty.
pub fn shrink(database: &mut Database) -> StoreResult<()> {
    debug_assert!(database.steps.get_mut().is_empty());
    let sandbox = &database.sandbox;
    redo::end_transaction(&sandbox.connection)?;
    // Another program may be reading the file, which holds up the backfill just as a view would.
    if wal::backfill(sandbox)? {
        free_pages(sandbox)?;
        // This second backfill is what truncates the database file.
        if wal::backfill(sandbox)? {
            wal::truncate(&sandbox.connection)?;
        }
    }
    Ok(sandbox.connection.execute_batch("BEGIN IMMEDIATE")?)
}

/// If the disk has no room even for one step, we try again later. The node can still serve reads.
fn free_pages(sandbox: &Sandbox) -> rusqlite::Result<()> {
    let sql = format!("PRAGMA incremental_vacuum({PAGES_PER_STEP})");
    match run_to_end(&mut sandbox.connection.prepare(&sql)?) {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DiskFull) => Ok(()),
        result => result.map(drop),
    }
}

/// See `Durable::unsaved_bytes`. SQLite does not say how many pages a transaction has changed, so we
/// assume that the rows are scattered.
pub fn unsaved_bytes(database: &Database) -> u64 {
    /// A page of the table, and one of an index.
    const BYTES_PER_ROW: u64 = 2 * 4096;
    let rows = database.sandbox.connection.total_changes().wrapping_sub(database.saved_changes);
    rows.saturating_mul(BYTES_PER_ROW)
}

/// A snapshot has a copy of all pages and, at the same time, a compacted version of that copy. It
/// also begins with a checkpoint, which writes the new pages to SQLite's log and then to the file,
/// and the changed pages that are still in the cache to the log.
pub fn snapshot_space(database: &Database) -> Option<u64> {
    let connection = &database.sandbox.connection;
    let Size { total, free } = Size::of(connection).ok()?;
    // We set a negative `cache_size`, which SQLite takes as a number of KiB.
    let cache_size: i64 =
        connection.pragma_query_value(None, "cache_size", |row| row.get(0)).ok()?;
    let in_cache = total.min(cache_size.unsigned_abs() * 1024);
    let in_file = database.sandbox.file.as_ref()?.metadata().ok()?.len();
    let new_pages = total.saturating_sub(in_file);
    Some(total + (total - free) + 2 * new_pages + in_cache)
}
