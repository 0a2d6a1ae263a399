//! Questions about the schema and the rows as a whole. None of them is asked during a call.

use crate::error::{Error, ErrorKind};
use crate::functions::DATE_FUNCTIONS;
use crate::rules::{OWN_PREFIX, TEMPORARY};
use little_raft_node::StoreResult;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

pub(crate) const GREATEST_ROWID: &str = "the rowid 9223372036854775807 is not allowed, because \
    SQLite would then choose the rowids of later rows at random";

/// A row of `sqlite_schema`.
#[derive(Debug, Hash)]
struct Object {
    kind: String,
    name: String,
    sql: String,
}

/// The user's tables, indexes, views and triggers.
fn objects(connection: &Connection) -> rusqlite::Result<Vec<Object>> {
    let query = "SELECT type, name, sql FROM sqlite_schema
        WHERE sql NOT NULL AND instr(name, ?) != 1 ORDER BY name";
    let object = |row: &rusqlite::Row<'_>| {
        Ok(Object { kind: row.get(0)?, name: row.get(1)?, sql: row.get(2)? })
    };
    connection.prepare(query)?.query_map([OWN_PREFIX], object)?.collect()
}

/// A table that stores rows, unlike a view or a virtual table.
struct Table {
    quoted_name: String,
    has_rowid: bool,
}

fn tables(connection: &Connection) -> rusqlite::Result<Vec<Table>> {
    let query = r#"SELECT format('"%w"', name), NOT wr FROM pragma_table_list
        WHERE schema = 'main' AND type IN ('table', 'shadow')
            AND name != 'sqlite_schema' AND instr(name, ?) != 1
        ORDER BY name"#;
    let table =
        |row: &rusqlite::Row<'_>| Ok(Table { quoted_name: row.get(0)?, has_rowid: row.get(1)? });
    connection.prepare(query)?.query_map([OWN_PREFIX], table)?.collect()
}

/// The quoted names of the indexes that depend on an expression: in a key, in a virtual column, or in
/// the condition of a partial index.
pub(crate) fn computed_indexes(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    // A `cid` of -2 stands for an expression, and `hidden` is 2 for a virtual column.
    let query = r#"SELECT format('"%w"', indexes.name)
        FROM sqlite_schema AS tables, pragma_index_list(tables.name) AS indexes
        WHERE tables.type = 'table' AND (indexes.partial OR EXISTS (
            SELECT 1 FROM pragma_index_xinfo(indexes.name) AS keys
            WHERE keys.cid = -2
                OR keys.cid IN (SELECT cid FROM pragma_table_xinfo(tables.name) WHERE hidden = 2)))
        ORDER BY indexes.name"#;
    connection.prepare(query)?.query_map([], |row| row.get(0))?.collect()
}

/// The date functions whose results are stored in an index or a generated column.
///
/// SQLite refuses `'now'` in those places, because the entry of a row must not change over time.
/// Our wrappers cannot see where they are called from, so a write may not give `'now'` to any of
/// these functions at all.
pub(crate) fn indexed_functions(
    connection: &Connection,
) -> rusqlite::Result<BTreeSet<&'static str>> {
    let mut functions = BTreeSet::new();
    for object in objects(connection)? {
        let tokens = tokens(&object.sql);
        let stored = match object.kind.as_str() {
            "index" => tokens,
            "table" => generated_columns(tokens),
            _ => continue,
        };
        for function in &DATE_FUNCTIONS {
            if stored.windows(2).any(|pair| pair == [function.name, "("]) {
                functions.insert(function.name);
            }
        }
    }
    Ok(functions)
}

/// Keeps the tokens of a `CREATE TABLE` that are inside an `AS (…)`.
fn generated_columns(tokens: Vec<String>) -> Vec<String> {
    let mut kept = Vec::new();
    let mut depth = 0;
    let mut follows_as = false;
    for token in tokens {
        match token.as_str() {
            "(" if follows_as || depth > 0 => depth += 1,
            ")" if depth > 0 => depth -= 1,
            _ => {}
        }
        follows_as = token == "as";
        if depth > 0 {
            kept.push(token);
        }
    }
    kept
}

/// Splits valid SQL into its names, keywords and parentheses, in lower case. We need this for two
/// facts about a schema that no pragma reveals.
fn tokens(sql: &str) -> Vec<String> {
    let is_letter = |it: char| it.is_ascii_alphanumeric() || it == '_' || !it.is_ascii();
    let mut tokens = Vec::new();
    let mut rest = sql;
    while let Some(first) = rest.chars().next() {
        let until = |start: usize, end: &str| rest[start..].split_once(end).unwrap_or(("", ""));
        let (token, after) = match first {
            '-' if rest.starts_with("--") => ("", until(2, "\n").1),
            '/' if rest.starts_with("/*") => ("", until(2, "*/").1),
            '\'' => ("", until(1, "'").1),
            '"' | '`' => until(1, &rest[..1]),
            '[' => until(1, "]"),
            '(' | ')' => rest.split_at(1),
            _ if is_letter(first) => {
                rest.split_at(rest.find(|it| !is_letter(it)).unwrap_or(rest.len()))
            }
            _ => ("", &rest[1..]),
        };
        if !token.is_empty() {
            tokens.push(token.to_ascii_lowercase());
        }
        rest = after;
    }
    tokens
}

/// Fails if a foreign key is violated, or deferred.
///
/// SQLite checks a deferred key at `COMMIT`, which we run only at a checkpoint. By then the call
/// that violated it has long been answered, and the checkpoint would fail on every node.
pub(crate) fn check_foreign_keys(connection: &Connection) -> StoreResult<()> {
    let is_deferred = |words: &[String]| {
        words[0] != "not" && words[1..] == ["deferrable", "initially", "deferred"]
    };
    for Object { kind, name, sql } in objects(connection)? {
        if kind == "table" && tokens(&sql).windows(4).any(is_deferred) {
            return Err(Box::new(Error::refused(format!(
                "the table {name} has a deferred foreign key, which cannot be checked at the end \
                 of a call. Remove DEFERRABLE INITIALLY DEFERRED, and insert parents first"
            ))));
        }
    }
    let describe = |row: &rusqlite::Row<'_>| {
        let table: String = row.get("table")?;
        let parent: String = row.get("parent")?;
        Ok(format!("the table {table} has a row whose foreign key refers to no row of {parent}"))
    };
    match connection.query_row("PRAGMA foreign_key_check", [], describe).optional()? {
        Some(violation) => Err(Box::new(Error::new(ErrorKind::ForeignKey, violation))),
        None => Ok(()),
    }
}

/// Fails if a table has a `STORED` generated column.
///
/// Every `UPDATE` computes such a column again, but only updates its indexes if one of its inputs was
/// set. If the result differs from the stored one, as it may with another version of SQLite, the
/// index is then corrupt on every node. `REINDEX` cannot prevent that, because it keeps the old values.
pub(crate) fn check_stored_columns(connection: &Connection) -> StoreResult<()> {
    // `hidden` is 3 for a stored column.
    let query = "SELECT format('%s.%s', tables.name, columns.name)
        FROM sqlite_schema AS tables, pragma_table_xinfo(tables.name) AS columns
        WHERE tables.type = 'table' AND columns.hidden = 3";
    match connection.query_row(query, [], |row| row.get::<_, String>(0)).optional()? {
        Some(column) => Err(Box::new(Error::refused(format!(
            "the generated column {column} is STORED, so its values could go out of date when SQLite \
             is upgraded. Make it VIRTUAL, and add an index if you search by it"
        )))),
        None => Ok(()),
    }
}

/// Fails if the connection has a table, a view or a trigger that is not in the database file.
pub(crate) fn check_temporary_objects(connection: &Connection) -> StoreResult<()> {
    if connection.prepare("SELECT 1 FROM sqlite_temp_schema")?.exists([])? {
        return Err(Box::new(Error::refused(TEMPORARY)));
    }
    Ok(())
}

/// Fails if there is a `dbstat` table, which describes the pages of one node's file.
pub(crate) fn check_virtual_tables(connection: &Connection) -> StoreResult<()> {
    for Object { name, sql, .. } in objects(connection)? {
        if tokens(&sql).windows(2).any(|pair| pair == ["using", "dbstat"]) {
            return Err(format!(
                "the table {name} uses dbstat, which differs between nodes: drop it"
            )
            .into());
        }
    }
    Ok(())
}

/// Fails if a table has the greatest rowid.
pub(crate) fn check_rowids(connection: &Connection) -> StoreResult<()> {
    for Table { quoted_name, has_rowid } in tables(connection)? {
        let query = format!("SELECT 1 FROM {quoted_name} WHERE _rowid_ = {}", i64::MAX);
        if has_rowid && connection.prepare(&query)?.exists([])? {
            return Err(format!("in the table {quoted_name}, {GREATEST_ROWID}").into());
        }
    }
    Ok(())
}

/// The first table, column, index, view or trigger of `expected` that `actual` lacks, in words.
pub(crate) fn first_missing(
    expected: &Connection, actual: &Connection,
) -> rusqlite::Result<Option<String>> {
    let parts = |connection: &Connection| -> rusqlite::Result<BTreeSet<String>> {
        let query = "WITH objects AS (
                SELECT type, lower(name) AS name FROM sqlite_schema
                WHERE instr(name, 'sqlite_') != 1 AND instr(name, ?) != 1)
            SELECT format('the %s %s', type, name) FROM objects
            UNION ALL
            SELECT format('the column %s.%s', objects.name, lower(columns.name))
            FROM objects, pragma_table_xinfo(objects.name) AS columns WHERE objects.type = 'table'";
        connection.prepare(query)?.query_map([OWN_PREFIX], |row| row.get(0))?.collect()
    };
    Ok(parts(expected)?.difference(&parts(actual)?).last().cloned())
}

/// A hash of the schema and of all rows with their rowids. Equal databases need not have equal
/// files, because the layout of the pages depends on when each one committed.
pub(crate) fn digest(connection: &Connection) -> rusqlite::Result<DefaultHasher> {
    let mut hasher = DefaultHasher::new();
    objects(connection)?.hash(&mut hasher);
    for Table { quoted_name, has_rowid } in tables(connection)? {
        quoted_name.hash(&mut hasher);
        let rowid = if has_rowid { "_rowid_," } else { "" };
        let query = format!("SELECT {rowid} * FROM {quoted_name} NOT INDEXED");
        let mut statement = connection.prepare(&query)?;
        let columns = statement.column_count();
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            for column in 0..columns {
                let value = row.get_ref(column)?;
                std::mem::discriminant(&value).hash(&mut hasher);
                match value {
                    ValueRef::Null => {}
                    ValueRef::Integer(integer) => hasher.write_i64(integer),
                    ValueRef::Real(real) => hasher.write_u64(real.to_bits()),
                    ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.hash(&mut hasher),
                }
            }
        }
    }
    Ok(hasher)
}
