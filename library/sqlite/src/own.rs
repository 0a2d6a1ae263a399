//! Runs statements of our own on a connection that the user's statements share.

use crate::native;
use rusqlite::{CachedStatement, Connection, Params};

/// The statement cache is keyed by the SQL text, so this prefix keeps our entries apart from the
/// user's.
pub(crate) const OWN_MARK: &str = "/* little_raft */";

pub(crate) trait Own {
    /// Compiles a statement that is needed often, or takes it from the cache.
    fn prepare_own(&self, sql: &str) -> rusqlite::Result<CachedStatement<'_>>;

    fn execute_own(&self, sql: &str, params: impl Params) -> rusqlite::Result<()> {
        self.prepare_own(sql)?.execute(params).map(drop)
    }

    /// Runs `write`, and then restores `changes()` and `last_insert_rowid()`, because the user's
    /// next statement may ask for them.
    fn keeping_counters<R>(
        &self, write: impl FnOnce() -> rusqlite::Result<R>,
    ) -> rusqlite::Result<R>;
}

impl Own for Connection {
    fn prepare_own(&self, sql: &str) -> rusqlite::Result<CachedStatement<'_>> {
        self.prepare_cached(&[OWN_MARK, sql].concat())
    }

    fn keeping_counters<R>(
        &self, write: impl FnOnce() -> rusqlite::Result<R>,
    ) -> rusqlite::Result<R> {
        let changes = self.changes();
        let rowid = self.last_insert_rowid();
        let result = write()?;
        if self.changes() != changes {
            // The only way to set `changes()` is to change that many rows.
            let fill = "WITH RECURSIVE counter (n) AS (SELECT 1 UNION ALL SELECT n FROM counter)
                INSERT INTO little_raft_scratch SELECT NULL FROM counter LIMIT +?";
            self.execute_own(fill, [changes])?;
            self.execute_own("DELETE FROM little_raft_scratch", [])?;
        }
        native::set_last_insert_rowid(self, rowid);
        Ok(result)
    }
}
