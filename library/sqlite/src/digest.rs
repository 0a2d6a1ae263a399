//! A hash of the user's schema, and of all rows with their rowids. That includes `sqlite_sequence`,
//! but not our own tables. Equal databases need not have equal files, because the layout of the
//! pages depends on when each one committed.
//!
//! Releases compare this hash with each other, so **it must never change.** That rules out the trait
//! `Hash`, whose output depends on the platform and on the version of Rust.

use crate::schema::{Table, objects, tables};
use fnv::FnvHasher;
use little_raft_methods::StoreResult;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};
use std::hash::Hasher;

pub(crate) fn of(connection: &Connection, is_cancelled: &dyn Fn() -> bool) -> StoreResult<u64> {
    let mut hasher = FnvHasher::default();
    for object in objects(connection)? {
        write_value(&mut hasher, object.sql.as_str().into());
    }
    for table in tables(connection)? {
        let mut statement = connection.prepare(&select_all(connection, &table)?)?;
        let mut rows = statement.query([])?;
        // We add the rows up, because another SQLite may read them in another order.
        let mut sum = 0_u64;
        while let Some(row) = rows.next()? {
            if is_cancelled() {
                return Err("the node is stopping".into());
            }
            sum = sum.wrapping_add(hash_row(row)?);
        }
        hasher.write(&sum.to_le_bytes());
    }
    Ok(hasher.finish())
}

/// Leaves out virtual columns, whose `hidden` is 2. They hold no data, and computing one can fail.
fn select_all(connection: &Connection, table: &Table) -> rusqlite::Result<String> {
    let query = r#"SELECT group_concat(format('"%w"', name) ORDER BY cid)
        FROM pragma_table_xinfo(?) WHERE hidden != 2"#;
    let columns: String = connection.query_row(query, [&table.name], |row| row.get(0))?;
    let rowid = if table.has_rowid { "_rowid_," } else { "" };
    Ok(format!("SELECT {rowid} {columns} FROM {} NOT INDEXED", table.quoted_name))
}

fn hash_row(row: &Row<'_>) -> rusqlite::Result<u64> {
    let mut hasher = FnvHasher::default();
    for column in 0..row.as_ref().column_count() {
        write_value(&mut hasher, row.get_ref(column)?);
    }
    // FNV hardly mixes its last bytes, so without this, changes to two rows could cancel out.
    hasher.write(&hasher.finish().to_be_bytes());
    Ok(hasher.finish())
}

fn write_value(hasher: &mut FnvHasher, value: ValueRef<'_>) {
    let mut write = |tag: u8, bytes: &[u8]| {
        hasher.write(&[tag]);
        // SQLite has no values of more than 2 GB.
        hasher.write(&(bytes.len() as u32).to_le_bytes());
        hasher.write(bytes);
    };
    match value {
        ValueRef::Null => write(0, &[]),
        ValueRef::Integer(integer) => write(1, &integer.to_le_bytes()),
        ValueRef::Real(real) => write(2, &real.to_le_bytes()),
        ValueRef::Text(bytes) => write(3, bytes),
        ValueRef::Blob(bytes) => write(4, bytes),
    }
}
