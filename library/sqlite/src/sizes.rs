//! Keeps a short statement from allocating a gigabyte on every node. There are two limits, which
//! both apply from version 3 of the rules on:
//!
//! * SQLite's own limit on the length of a value or a row covers all functions and operators. But
//!   it also applies to the rows that a statement reads. So when a database switches to these
//!   rules, we find its largest row, and choose a limit that leaves room for that row. No later row
//!   can exceed the limit, so we never have to scan again.
//! * A [`Meter`] adds up the sizes that a statement passes to `zeroblob` and `randomblob`, so that
//!   it cannot fill the disk with many rows instead.
//!
//! Counting pages or memory would cover more, but the nodes would disagree on the result.

use crate::error::{Error, ErrorKind};
use crate::lexer::quote;
use crate::schema::{self, Table};
use rusqlite::{Connection, Result};
use std::cell::RefCell;

/// The maximum size of a value or a row in a read. We set SQLite's default explicitly, because a
/// build may change it.
pub(crate) const MAX_LENGTH: i32 = 1_000_000_000;

/// The usual limit on a value or a row in a write, and the limit on all blobs that one statement
/// makes. It is twice the default limit on a command, so any argument of a method fits into a row.
const MAX_BYTES: u64 = 128 << 20;
/// Smaller blobs don't count towards a statement's limit, so that a migration can give a random
/// token to any number of rows.
const MIN_METERED_BYTES: u64 = 1000;

/// Raises the limit on the size of a row if the database already has large rows, because SQLite
/// also applies the limit to the rows that a write reads. This reads all tables, but skips the
/// content of large values.
pub(crate) fn make_room_for_existing_rows(connection: &Connection) -> Result<()> {
    let mut largest = 0;
    for table in schema::tables(connection)? {
        largest = largest.max(row_bytes(connection, &table)?);
    }
    // We leave room for rows to grow: an update may add to a row, and a migration may copy a column
    // or turn it into hex.
    let max_length = (largest * 2 + (1 << 20)).min(MAX_LENGTH as u64);
    if max_length > MAX_BYTES {
        connection.execute_batch(&format!(
            "CREATE TABLE little_raft_limits (max_length INTEGER NOT NULL);
            INSERT INTO little_raft_limits VALUES ({max_length})"
        ))?;
    }
    Ok(())
}

/// An upper bound on the size of a table's rows: the sum of the longest value in each column.
fn row_bytes(connection: &Connection, table: &Table) -> Result<u64> {
    let mut columns = connection.prepare("SELECT name FROM pragma_table_info(?)")?;
    let longest = |row: &rusqlite::Row<'_>| {
        Ok(format!("max(octet_length({}))", quote(&row.get::<_, String>(0)?)))
    };
    let terms: Vec<String> = columns.query_map([&table.name], longest)?.collect::<Result<_>>()?;
    let query = format!("SELECT {} FROM {} NOT INDEXED", terms.join(", "), table.quoted_name);
    connection.query_row(&query, [], |row| {
        (0..terms.len()).map(|at| Ok(row.get::<_, Option<u64>>(at)?.unwrap_or_default())).sum()
    })
}

/// The maximum size of a value or a row in a write or a migration.
pub(crate) fn max_length(connection: &Connection) -> Result<i32> {
    let query = "SELECT 1 FROM sqlite_schema WHERE name = 'little_raft_limits'";
    if !connection.prepare(query)?.exists([])? {
        return Ok(MAX_BYTES as i32);
    }
    connection.query_row("SELECT max_length FROM little_raft_limits", [], |row| row.get(0))
}

/// Our replacement for SQLite's error, which only says "string or blob too big".
pub(crate) fn too_big(max_length: i32) -> Error {
    let message = format!(
        "in a write, a value or a row may have {} MiB, and one statement may make {} MiB with \
         zeroblob() and randomblob(), because every node has to hold them. Split the value into \
         several rows, and write them with several statements",
        max_length >> 20,
        MAX_BYTES >> 20
    );
    Error::new(ErrorKind::TooBig, message)
}

pub(crate) fn too_many_rows() -> Error {
    let message = format!(
        "this statement could write more than {} MiB, because it stores zeroblob() or randomblob() \
         in many rows: write fewer rows with each statement",
        MAX_BYTES >> 20
    );
    Error::new(ErrorKind::TooBig, message)
}

/// What the running statement has made with `zeroblob` and `randomblob`.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    blobs: u64,
    bytes: u64,
    largest: u64,
    /// The first table that the statement wrote to after it made a blob. We only count the rows of
    /// this table, because any other is written by a trigger.
    table: Option<String>,
    rows: u64,
}

thread_local! {
    /// The meter of the running statement. SQLite runs a statement on the thread that steps it, so
    /// our callbacks can find the meter here.
    static METER: RefCell<Option<Meter>> = const { RefCell::new(None) };
}

/// Sets the meter for this thread's SQL, and returns the previous one. `None` allows any size.
pub(crate) fn replace_meter(meter: Option<Meter>) -> Option<Meter> {
    METER.replace(meter)
}

/// Counts a blob that is about to be made, and returns whether the statement may have it.
pub(crate) fn admit_blob(bytes: u64) -> bool {
    METER.with_borrow_mut(|meter| {
        let Some(meter) = meter.as_mut().filter(|_| bytes >= MIN_METERED_BYTES) else {
            return true;
        };
        meter.blobs += 1;
        meter.bytes = meter.bytes.saturating_add(bytes);
        meter.largest = meter.largest.max(bytes);
        meter.bytes <= MAX_BYTES
    })
}

/// Counts a row that was written, and returns whether the statement may go on.
///
/// SQLite computes `zeroblob(1000000)` only once, however many rows get it, and does not tell us
/// how large a row is. So if there are more rows than blobs, we assume that each extra row has the
/// largest blob.
pub(crate) fn admit_row(table: &str) -> bool {
    METER.with_borrow_mut(|meter| {
        let Some(meter) = meter.as_mut().filter(|meter| meter.blobs > 0) else { return true };
        if meter.table.get_or_insert_with(|| table.into()) != table {
            return true;
        }
        meter.rows += 1;
        let repeats = meter.rows.saturating_sub(meter.blobs);
        meter.bytes.saturating_add(repeats.saturating_mul(meter.largest)) <= MAX_BYTES
    })
}
