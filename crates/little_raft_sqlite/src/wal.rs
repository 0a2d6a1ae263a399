//! Keeps SQLite's write-ahead log safe on a disk whose fsyncs sometimes fail.
//!
//! When Linux cannot write a page back, it reports that to one fsync and then treats the page as
//! clean. Reads still see the new content, even in a restarted process, but it will never reach the
//! disk unless somebody writes it again. SQLite does not expect that, so we step in twice: before it
//! recovers its log, and whenever it moves pages from the log into the database. (SQLite calls the
//! latter a checkpoint. We call it a *backfill*, because to the node, a checkpoint is a commit.)

use crate::sandbox::Sandbox;
use rusqlite::config::DbConfig;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;

/// We backfill once the log has this many pages, as SQLite would.
const MAX_PAGES: i64 = 1000;

/// Writes the log again as it is, in case its end exists only in the page cache. SQLite would append
/// to it anyway, and after a reboot, it would discard every commit from the gap onwards.
pub(crate) fn rewrite(path: &Path) -> io::Result<()> {
    let mut file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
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

/// Backfills if the log has grown long enough. No transaction may be open.
///
/// SQLite's automatic backfill has two problems. It ignores errors, whereas we have to stop the node.
/// And if a reader keeps it from finishing, it counts the pages that it has moved as done, without an
/// fsync. It would never notice if they got lost, so we wait until our views and exports have ended.
pub(crate) fn backfill_if_due(sandbox: &Sandbox) -> rusqlite::Result<()> {
    let connection = &sandbox.connection;
    let has_readers = Arc::strong_count(&sandbox.open_connections) > 1;
    let pages: i64 = connection.query_row("PRAGMA wal_checkpoint(NOOP)", [], |row| row.get(1))?;
    if pages < MAX_PAGES || has_readers {
        return Ok(());
    }
    let result = connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(()));
    if result.is_err() {
        // Closing the connection would otherwise try again and delete the log. We still need all of
        // it if a reader in another program has cut an earlier backfill short.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    }
    result
}
