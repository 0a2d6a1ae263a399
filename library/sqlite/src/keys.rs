//! The table of idempotency keys. A snapshot is a copy of the pages, so it has the keys too.
//!
//! These writes are not in the redo log. They need not be, because a commit follows at once.

use crate::database::Database;
use little_raft_methods::StoreResult;
use little_raft_methods::macros::KeyTable;
use rusqlite::{OptionalExtension, Params};

#[doc(hidden)]
impl KeyTable for Database {
    fn get(&self, name: &[u8]) -> StoreResult<Option<Vec<u8>>> {
        let query = "SELECT value FROM little_raft_keys WHERE name = ?";
        Ok(self.sandbox.prepare_own(query)?.query_row([name], |row| row.get(0)).optional()?)
    }

    fn insert(&self, name: &[u8], expires_at: u64, value: &[u8]) -> StoreResult<bool> {
        let row = (name, expires_at.min(i64::MAX as u64), value);
        let is_new =
            change(self, "INSERT OR IGNORE INTO little_raft_keys VALUES (?, ?, ?)", row)? > 0;
        if !is_new {
            change(self, "REPLACE INTO little_raft_keys VALUES (?, ?, ?)", row)?;
        }
        Ok(is_new)
    }

    fn delete_expired(&self, now: u64, limit: u64) -> StoreResult<u64> {
        let sql = "DELETE FROM little_raft_keys
            WHERE rowid IN (SELECT rowid FROM little_raft_keys WHERE expires_at <= ? LIMIT +?)";
        change(self, sql, [now.min(i64::MAX as u64 - 1), limit])
    }

    fn count(&self) -> StoreResult<u64> {
        let query = "SELECT count(*) FROM little_raft_keys";
        Ok(self.sandbox.connection.query_row(query, [], |row| row.get(0))?)
    }
}

fn change(database: &Database, sql: &str, params: impl Params) -> StoreResult<u64> {
    database.restore_transaction()?;
    Ok(database.sandbox.prepare_own(sql)?.execute(params)? as u64)
}
