//! Compacts a copy of the database, so that a snapshot is about as large as the data, and has no
//! trace of deleted rows.
//!
//! `VACUUM INTO` does the work, and unlike a plain `VACUUM`, it keeps the row IDs. But it changes two
//! things that SQL can see, and a node that loads the snapshot must not differ from the others. It
//! sorts `sqlite_schema` by type, and it drops `sqlite_sequence` unless some table still has
//! `AUTOINCREMENT`. We undo both. See `testing/findings/sqlite-vacuum-into-changes-schema.sh`.

use crate::sandbox::Sandbox;
use crate::{native, schema};
use little_raft_methods::StoreResult;
use rusqlite::types::Value;
use rusqlite::{Connection, OpenFlags};
use std::path::Path;

/// Writes the compacted database to `target`, which must be missing or empty. This modifies `copy`.
pub(crate) fn compact(copy: &Sandbox, target: &Path) -> StoreResult<()> {
    let source = &copy.connection;
    let schema: Vec<(i64, String, String, Option<String>)> = source
        .prepare("SELECT rowid, type, name, sql FROM sqlite_schema")?
        .query_map([], |row| row.try_into())?
        .collect::<Result<_, _>>()?;
    // Any table with `AUTOINCREMENT` keeps `sqlite_sequence` alive. Its name must be new.
    let longest_name = schema.iter().map(|(_, _, name, _)| name.len()).max().unwrap_or(0);
    let placeholder = "_".repeat(longest_name + 1);
    if source.table_exists(None, "sqlite_sequence")? {
        let create = format!("CREATE TABLE {placeholder} (id INTEGER PRIMARY KEY AUTOINCREMENT)");
        source.execute_batch(&create)?;
    }
    vacuum_into(copy, target)?;

    let compacted = native::open(target, OpenFlags::default())?;
    compacted.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN")?;
    check_rowids(source, &compacted)?;
    compacted.execute_batch(&format!(
        "DROP TABLE IF EXISTS {placeholder};
        PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET rowid = -rowid",
    ))?;
    let mut put_back = compacted
        .prepare("UPDATE sqlite_schema SET rowid = ?1, sql = ?4 WHERE type = ?2 AND name = ?3")?;
    for (rowid, kind, name, sql) in &schema {
        if put_back.execute((rowid, kind, name, sql))? != 1 {
            return Err(format!("SQLite has left the {kind} {name} out of a snapshot").into());
        }
    }
    Ok(compacted.execute_batch("COMMIT")?)
}

/// SQLite does not promise to keep the row IDs. If it cannot copy a table's records as they are, it
/// numbers them from 1, so the first and the last ID tell us whether any has changed.
fn check_rowids(source: &Connection, compacted: &Connection) -> StoreResult<()> {
    for table in schema::tables(source)?.iter().filter(|table| table.has_rowid) {
        for end in ["min", "max"] {
            let query = format!("SELECT {end}(_rowid_) FROM {} NOT INDEXED", table.quoted_name);
            let rowid = |it: &Connection| it.query_row(&query, [], |row| row.get::<_, Value>(0));
            if rowid(source)? != rowid(compacted)? {
                return Err(format!(
                    "SQLite would change the row IDs of {} in a snapshot: simplify the expressions \
                     in that table's indexes with a migration",
                    table.name
                )
                .into());
            }
        }
    }
    Ok(())
}

pub(crate) fn vacuum_into(source: &Sandbox, target: &Path) -> StoreResult<()> {
    // SQLite creates each table again, and an old schema may have strings in double quotes.
    source.allow_quoted_strings(true)?;
    let target = target.to_str().ok_or("the path is not UTF-8")?;
    source.connection.execute("VACUUM INTO ?", [target])?;
    Ok(())
}
