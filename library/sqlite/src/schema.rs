//! Inspects the schema and the data as a whole, and generates the SQL that creates a feed's table.

use crate::error::Error;
use crate::lexer;
use crate::rules::OWN_PREFIX;
use little_raft_methods::StoreResult;
use rusqlite::{Connection, OptionalExtension};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const GREATEST_ROWID: &str = "the rowid 9223372036854775807 is not allowed, because \
    SQLite would then choose the rowids of later rows at random";

/// A row of `sqlite_schema`.
#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) kind: String,
    pub(crate) name: String,
    /// The table or view to which an index or a trigger belongs. Otherwise the same as `name`.
    pub(crate) table: String,
    pub(crate) sql: String,
}

/// The user's tables, indexes, views and triggers.
pub(crate) fn objects(connection: &Connection) -> rusqlite::Result<Vec<Object>> {
    let query = "SELECT type, name, tbl_name, sql FROM sqlite_schema
        WHERE sql NOT NULL AND instr(name, ?) != 1 ORDER BY name, type";
    let object = |row: &rusqlite::Row<'_>| {
        Ok(Object { kind: row.get(0)?, name: row.get(1)?, table: row.get(2)?, sql: row.get(3)? })
    };
    connection.prepare(query)?.query_map([OWN_PREFIX], object)?.collect()
}

/// A table that stores rows, unlike a view or a virtual table.
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) quoted_name: String,
    pub(crate) has_rowid: bool,
}

pub(crate) fn tables(connection: &Connection) -> rusqlite::Result<Vec<Table>> {
    let query = r#"SELECT name, format('"%w"', name), NOT wr FROM pragma_table_list
        WHERE schema = 'main' AND type IN ('table', 'shadow')
            AND name != 'sqlite_schema' AND instr(name, ?) != 1
        ORDER BY name"#;
    let table = |row: &rusqlite::Row<'_>| {
        Ok(Table { name: row.get(0)?, quoted_name: row.get(1)?, has_rowid: row.get(2)? })
    };
    connection.prepare(query)?.query_map([OWN_PREFIX], table)?.collect()
}

/// The quoted names of the indexes that depend on an expression: in a key, in a virtual column, or
/// in the condition of a partial index.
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

/// One of `table`, `view`, `virtual` and `shadow`, or `None` if there is no such table.
pub(crate) fn table_type(connection: &Connection, name: &str) -> rusqlite::Result<Option<String>> {
    connection
        .query_row("SELECT type FROM pragma_table_list(?)", [name], |row| row.get(0))
        .optional()
}

/// The module of each virtual table, such as `fts5`, by the name of the table.
pub(crate) fn virtual_tables(
    connection: &Connection,
) -> rusqlite::Result<BTreeMap<String, String>> {
    // SQLite normalizes the first words of a definition.
    let tables = objects(connection)?.into_iter().filter(|it| it.sql.starts_with("CREATE VIRTUAL"));
    Ok(tables.filter_map(|it| Some((it.name, lexer::word_after(&it.sql, &["using"])?))).collect())
}

/// Describes the first row that violates a foreign key.
pub(crate) fn first_orphan(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let describe = |row: &rusqlite::Row<'_>| {
        let table: String = row.get("table")?;
        let parent: String = row.get("parent")?;
        Ok(format!("the table {table} has a row whose foreign key refers to no row of {parent}"))
    };
    connection.query_row("PRAGMA foreign_key_check", [], describe).optional()
}

/// Whether a module of virtual tables does not come with SQLite.
pub(crate) fn is_of_extension(module: &str) -> bool {
    !["fts3", "fts3tokenize", "fts4", "fts4aux", "fts5", "fts5vocab", "rtree", "rtree_i32"]
        .contains(&module)
}

/// Fails if a table has a `STORED` generated column.
///
/// Every `UPDATE` computes such a column again, but only updates the column's indexes if the
/// statement sets one of the column's inputs. If the result differs from the stored one, as it may
/// with another version of SQLite, the index is then corrupt on every node. `REINDEX` cannot
/// prevent that, because it keeps the old values. See
/// `testing/findings/sqlite-stored-column-upgrade.sh`.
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

/// Fails if a snapshot could not copy a table with its rowids, or a digest could not read them.
pub(crate) fn check_can_be_copied(connection: &Connection) -> StoreResult<()> {
    // With `raise()` in a table or an index, `VACUUM INTO` fails, or numbers the rows from 1.
    for Object { kind, name, sql, .. } in objects(connection)? {
        let calls_raise = |tokens: &[lexer::Token]| {
            let is_call = |how| lexer::starts_with(tokens, &["raise", "(", how]);
            ["ignore", "rollback", "abort", "fail"].into_iter().any(is_call)
        };
        if kind != "trigger" && lexer::tokens(&sql).windows(3).any(calls_raise) {
            return Err(Box::new(Error::refused(format!(
                "the {kind} {name} uses raise(), which only works in a trigger, and would keep us \
                 from taking backups: remove it"
            ))));
        }
    }
    let query = "SELECT tables.name
        FROM sqlite_schema AS tables, pragma_table_xinfo(tables.name) AS columns
        WHERE tables.type = 'table' AND lower(columns.name) = '_rowid_'";
    match connection.query_row(query, [], |row| row.get::<_, String>(0)).optional()? {
        Some(table) => Err(Box::new(Error::refused(format!(
            "the table {table} has a column named _rowid_, which hides the row IDs that the nodes \
             compare: rename the column"
        )))),
        None => Ok(()),
    }
}

/// A table, a view or a trigger that is not in the database file, as in `TABLE temp."name"`.
/// SQLite's own tables cannot be dropped, and are empty once the others are gone.
pub(crate) fn first_temporary_object(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let query = r#"SELECT format('%s temp."%w"', upper(type), name) FROM sqlite_temp_schema
        WHERE type != 'index' AND instr(name, 'sqlite_') != 1
        ORDER BY sql NOT GLOB 'CREATE VIRTUAL*', name"#;
    connection.query_row(query, [], |row| row.get(0)).optional()
}

/// Fails if there is a `dbstat` table, which describes the pages of one node's file.
pub(crate) fn check_virtual_tables(connection: &Connection) -> StoreResult<()> {
    for (name, module) in virtual_tables(connection)? {
        if module == "dbstat" {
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
    for Table { quoted_name, has_rowid, .. } in tables(connection)? {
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

/// A table that [`of_feed`] has created.
pub(crate) struct FeedTable {
    pub(crate) name: String,
    /// The name of the table's first trigger. It identifies the feed even if the table is renamed.
    pub(crate) id: String,
    /// Whether even a successful statement may leave a wrong count in `sqlite_sequence`, because
    /// the user has added a constraint that can skip a row, or a trigger that may write to
    /// `sqlite_sequence`.
    pub(crate) may_lose_count: bool,
}

pub(crate) fn feeds(connection: &Connection) -> rusqlite::Result<Vec<FeedTable>> {
    let query = "SELECT tables.name, min(triggers.name),
            EXISTS (SELECT 1 FROM pragma_index_list(tables.name, 'main') WHERE \"unique\")
            OR tables.sql NOT GLOB '*AUTOINCREMENT, event)'
            OR EXISTS (SELECT 1 FROM sqlite_schema
                WHERE type = 'trigger' AND instr(lower(sql), 'sqlite_sequence'))
        FROM sqlite_schema AS triggers, sqlite_schema AS tables
        WHERE triggers.type = 'trigger' AND instr(triggers.sql, 'a feed numbers its events itself')
            AND tables.type = 'table' AND tables.name = triggers.tbl_name COLLATE NOCASE
            AND instr(tables.sql, '(number INTEGER PRIMARY KEY AUTOINCREMENT')
        GROUP BY tables.name ORDER BY tables.name";
    let feed = |row: &rusqlite::Row<'_>| {
        Ok(FeedTable { name: row.get(0)?, id: row.get(1)?, may_lose_count: row.get(2)? })
    };
    connection.prepare(query)?.query_map([], feed)?.collect()
}

/// The statements that create a feed's table. Nodes compare their schemas, so **this text must
/// never change.**
///
/// `numbering.rs` may correct the numbers that `AUTOINCREMENT` chooses. The first trigger raises an
/// error if a user tries to choose a number, and [`feeds`] recognizes the table by that trigger.
pub(crate) fn of_feed(name: &str) -> [String; 3] {
    let [table, on_insert, on_update] =
        ["", "_on_insert", "_on_update"].map(|suffix| lexer::quote(&format!("{name}{suffix}")));
    [
        format!("CREATE TABLE {table} (number INTEGER PRIMARY KEY AUTOINCREMENT, event)"),
        format!(
            "CREATE TRIGGER {on_insert} BEFORE INSERT ON {table} WHEN new.number != -1 \
             BEGIN SELECT raise(ABORT, 'a feed numbers its events itself'); END"
        ),
        format!(
            "CREATE TRIGGER {on_update} BEFORE UPDATE ON {table} \
             BEGIN SELECT raise(ABORT, 'the events of a feed cannot be changed'); END"
        ),
    ]
}
