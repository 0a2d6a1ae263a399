//! Runs an operator's statement in the same way as a method's statement.

use crate::database::Database;
use crate::error::{Error, ErrorKind, Result};
use crate::rules::Author;
use little_raft_methods::console::{Table, Value};
use rusqlite::types::ValueRef;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The node holds a whole result in memory, so a careless `SELECT *` must not be able to crash the
/// node. Exceeding the limit also undoes a write, which is why the limit has to be the same on all
/// nodes.
const MAX_RESULT_BYTES: usize = 8 << 20;
/// About what a value takes beside its text.
const VALUE_BYTES: usize = 32;

/// See `Console::query`.
pub fn query(database: &Database, sql: &str) -> Result<Table, String> {
    let _reading = database.begin_read();
    let prepared = database.sandbox.prepare(Author::Query, sql);
    if prepared.is_ok_and(|statement| !statement.readonly() && statement.is_explain() == 0) {
        return Err("this statement changes data, so it needs --write".into());
    }
    Ok(collect(database, sql)?)
}

/// See `Console::dry_run`.
pub fn dry_run(database: &mut Database, sql: &str) -> Result<(), String> {
    let savepoint = database.begin_write();
    let mut result = Ok(());
    let ran = catch_unwind(AssertUnwindSafe(|| result = collect(database, sql).map(drop)));
    let undo = Error::refused("this was only a test");
    let _: Result<()> = database.end_write(savepoint, ran.map(|()| Err(undo)));
    Ok(result?)
}

/// See `Console::execute`.
pub fn execute(database: &mut Database, sql: &str) -> Result<Table, String> {
    let savepoint = database.begin_write();
    let outcome = catch_unwind(AssertUnwindSafe(|| collect(database, sql)));
    Ok(database.end_write(savepoint, outcome)?)
}

fn collect(database: &Database, sql: &str) -> Result<Table> {
    let mut table = Table::default();
    let mut bytes = 0;
    table.changed = database.run(sql, [], |rows| {
        if let Some(statement) = rows.as_ref() {
            for column in 0..statement.column_count() {
                table.columns.push(statement.column_name(column)?.into());
            }
        }
        while let Some(row) = rows.next()? {
            let mut values = Vec::new();
            for column in 0..table.columns.len() {
                let value = row.get_ref(column)?;
                bytes += VALUE_BYTES + value.as_bytes().map_or(0, <[u8]>::len);
                if bytes > MAX_RESULT_BYTES {
                    return Ok(());
                }
                values.push(convert(value));
            }
            table.rows.push(values);
        }
        Ok(())
    })?;
    if bytes > MAX_RESULT_BYTES {
        let text = "the result has more than 8 MiB: ask for less, or `unpack` a backup";
        return Err(Error::new(ErrorKind::TooBig, text));
    }
    Ok(table)
}

fn convert(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into()),
        ValueRef::Blob(bytes) => Value::Blob(bytes.into()),
    }
}
