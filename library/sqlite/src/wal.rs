//! Keeps SQLite's write-ahead log safe on a disk whose fsyncs sometimes fail.
//!
//! When Linux cannot write a page back, it reports that to one fsync and then treats the page as
//! clean. Reads still see the new content, even in a restarted process, but it will never reach the
//! disk unless somebody writes it again. SQLite does not expect that, so we step in twice: before
//! it recovers its log, and whenever it moves pages from the log into the database. (SQLite calls
//! the latter a checkpoint. We call it a *backfill*, because to the node, a checkpoint is a
//! commit.)

use crate::sandbox::Sandbox;
use little_raft_methods::StoreResult;
use little_raft_methods::macros::open_patiently;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::time::Duration;

/// We backfill once the log has this many pages, as SQLite would.
const MAX_PAGES: i64 = 1000;

/// Writes the log again as it is, in case its end exists only in the page cache. SQLite would
/// append to it anyway, and after a reboot, it would discard every commit from the gap onwards.
pub(crate) fn rewrite(path: &Path) -> io::Result<()> {
    let Some(mut file) = open_if_present(path)? else { return Ok(()) };
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = file.read(&mut buffer)?;
        if length == 0 {
            return file.sync_data();
        }
        file.seek_relative(-(length as i64))?;
        file.write_all(&buffer[..length])?;
    }
}

/// Fsyncs the database file, in case an operator has just moved it to this disk. A commit only
/// syncs the WAL. Call this before SQLite opens the file, because closing our descriptor would
/// release SQLite's POSIX locks too.
pub(crate) fn sync(path: &Path) -> io::Result<()> {
    open_if_present(path)?.map_or(Ok(()), |file| file.sync_data())
}

/// Makes SQLite rebuild the index of its log, so that the next backfill starts from the beginning.
///
/// The index records which pages were backfilled, including any that the disk has lost. SQLite
/// normally discards it after a restart, but not if another program has kept the database open.
pub(crate) fn invalidate_index(path: &Path) -> io::Result<()> {
    /// The two copies of the header. See <https://sqlite.org/walformat.html>, section 2.1.
    const HEADER_BYTES: usize = 96;
    let Some(mut file) = open_if_present(path)? else { return Ok(()) };
    file.write_all(&[0; HEADER_BYTES])
}

fn open_if_present(path: &Path) -> io::Result<Option<File>> {
    match open_patiently(|| File::options().read(true).write(true).open(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// How many pages the log has up to its last commit, or -1 if SQLite cannot tell.
fn committed_pages(connection: &Connection) -> rusqlite::Result<i64> {
    connection.query_row("PRAGMA wal_checkpoint(NOOP)", [], |row| row.get(1))
}

/// Cuts off whatever follows the last commit in the log at `path`. No transaction may be open.
///
/// A migration that was rolled back may have filled the disk. SQLite would only give that space
/// back after a backfill, which needs space itself.
pub(crate) fn trim(connection: &Connection, path: &Path) -> StoreResult<()> {
    // See <https://sqlite.org/fileformat2.html>, section 4.1.
    const LOG_HEADER_BYTES: u64 = 32;
    const FRAME_HEADER_BYTES: u64 = 24;
    let Ok(pages) = u64::try_from(committed_pages(connection)?) else { return Ok(()) };
    let page_size: u64 = connection.query_row("PRAGMA page_size", [], |row| row.get(0))?;
    let length = LOG_HEADER_BYTES + pages * (FRAME_HEADER_BYTES + page_size);
    if let Some(file) = open_if_present(path)?
        && file.metadata()?.len() > length
    {
        file.set_len(length)?;
    }
    Ok(())
}

/// Copies the WAL's pages into the database file (a *backfill*) if the WAL has grown long enough.
/// No transaction may be open.
///
/// We cannot leave this to SQLite, because its automatic backfill ignores errors, whereas we have
/// to stop the node. See `testing/findings/sqlite-auto-checkpoint-hides-errors.sh`.
pub(crate) fn backfill_if_due(sandbox: &Sandbox) -> StoreResult<()> {
    if committed_pages(&sandbox.connection)? >= MAX_PAGES {
        backfill(sandbox)?;
    }
    Ok(())
}

/// Runs a backfill (SQLite's checkpoint), which copies pages from the log into the database file.
/// Returns whether all pages were copied: a reader that still needs older pages can prevent that.
/// No transaction may be open.
pub(crate) fn backfill(sandbox: &Sandbox) -> StoreResult<bool> {
    let Some(file) = &sandbox.file else { return Ok(true) };
    let connection = &sandbox.connection;
    // If one of the next steps fails, the log has the only good copy of some pages, so SQLite must
    // not delete it when we close the connection.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    let (is_busy, in_log, moved): (bool, i64, i64) =
        connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| row.try_into())?;
    // If a reader keeps SQLite from finishing, it skips its own fsync. It still counts the pages
    // that it has moved as done, and reads them from the database from now on.
    file.sync_data()?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false)?;
    Ok(!is_busy && moved == in_log)
}

/// Empties the log's file after a complete backfill, unless another program is reading. A large
/// deletion inflates the log, and SQLite would only shrink it to 64 MiB.
pub(crate) fn truncate(connection: &Connection) -> rusqlite::Result<()> {
    let patience: u64 = connection.pragma_query_value(None, "busy_timeout", |row| row.get(0))?;
    connection.busy_timeout(Duration::ZERO)?;
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
    connection.busy_timeout(Duration::from_millis(patience))
}
