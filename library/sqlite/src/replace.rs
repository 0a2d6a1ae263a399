//! Refuses an `UPDATE` that SQLite 3.55 gets wrong, as
//! `testing/findings/sqlite-replace-own-parent.sh` shows.
//!
//! Under the conflict rule `REPLACE`, an `UPDATE` reads its row, deletes the conflicting rows, and
//! then writes its row. The deletion runs the `ON DELETE` actions of foreign keys, and their
//! triggers. If those change the row that is being updated, SQLite still uses the values that it
//! read before, and corrupts the indexes. An `INSERT` reads no existing row, so it is safe, and so
//! is an upsert.
//!
//! The text of a statement does not say which rule applies. It may come from a table's definition,
//! or from the `INSERT OR REPLACE` whose trigger has the `UPDATE`. So we ask SQLite two questions:
//!
//! 1. In which tables may an update replace a row? `EXPLAIN` shows that, even inside triggers.
//! 2. Can deleting a row there lead back to the same table? The authorizer sees all tables that a
//!    statement may write, through any chain of actions and triggers.
//!
//! The answers only depend on the statement and the schema, so all nodes refuse the same
//! statements.

use crate::error::Error;
use crate::lexer::{self, quote};
use rusqlite::{Connection, Result, Statement};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The tables that a statement may write, each with the columns that it may update.
pub(crate) type Writes = BTreeMap<String, BTreeSet<String>>;
type Compiled<'a> = Result<(Statement<'a>, Writes)>;

/// What [`ReplaceGuard`] needs from the sandbox to examine a statement.
pub(crate) struct Compiler<'a> {
    pub(crate) connection: &'a Connection,
    /// Compiles a statement, and also returns what it may write.
    pub(crate) compile: &'a dyn Fn(&str) -> Compiled<'a>,
}

/// We clear [`ReplaceGuard`]'s cache of checked statements at this size, which is a few times that
/// of the statement cache.
const MAX_VERDICTS: usize = 1024;
/// SQLite's `OPFLAG_ISUPDATE`, in the fifth operand of `Insert`.
const IS_UPDATE: i64 = 0x04;

/// Detects the `UPDATE`s with which SQLite would corrupt an index: those that `REPLACE` a row whose
/// `ON DELETE` actions write to the same table. It caches its verdicts, so make a new guard when
/// the schema changes.
#[derive(Debug)]
pub(crate) struct ReplaceGuard {
    /// Whether the schema may have `ON DELETE` actions, and whether it mentions `REPLACE`. These
    /// two flags let us skip the `EXPLAIN` for nearly all statements.
    may_have_actions: bool,
    schema_says_replace: bool,
    verdicts: HashMap<String, Option<Error>>,
}

impl ReplaceGuard {
    pub(crate) fn new(connection: &Connection) -> Result<ReplaceGuard> {
        let query = "SELECT total(sql LIKE '%references%delete%') > 0,
                total(sql LIKE '%replace%') > 0
            FROM (SELECT sql FROM sqlite_schema UNION ALL SELECT sql FROM sqlite_temp_schema)";
        let (may_have_actions, schema_says_replace) =
            connection.query_row(query, [], |row| row.try_into())?;
        Ok(ReplaceGuard { may_have_actions, schema_says_replace, verdicts: HashMap::new() })
    }

    /// Returns the reason to refuse this statement, or `None` if it is safe. Foreign keys must be
    /// on, or SQLite would not compile the `ON DELETE` actions that we look for.
    pub(crate) fn refusal(&mut self, compiler: &Compiler<'_>, sql: &str) -> Result<Option<Error>> {
        if !self.may_have_actions || !(self.schema_says_replace || says_replace(sql)) {
            return Ok(None);
        }
        if let Some(verdict) = self.verdicts.get(sql) {
            return Ok(verdict.clone());
        }
        let verdict = judge(compiler, sql)?;
        if self.verdicts.len() == MAX_VERDICTS {
            self.verdicts.clear();
        }
        self.verdicts.insert(sql.into(), verdict.clone());
        Ok(verdict)
    }
}

fn says_replace(sql: &str) -> bool {
    sql.as_bytes().windows("replace".len()).any(|word| word.eq_ignore_ascii_case(b"replace"))
}

fn judge(compiler: &Compiler<'_>, sql: &str) -> Result<Option<Error>> {
    // Strip leading semicolons. SQLite usually skips them, but not after `EXPLAIN`.
    let first = lexer::tokens(sql).into_iter().find(|token| !token.is(";"));
    let explain = format!("EXPLAIN {}", &sql[first.map_or(0, |token| token.start)..]);
    let (mut program, writes) = (compiler.compile)(&explain)?;
    for table in tables_with_replacing_updates(&mut program)? {
        if let Some(columns) = writes.get(&table)
            && may_conflict(compiler.connection, &table, columns)?
            && let Some(child) = child_that_leads_back(compiler, &table)?
        {
            return Ok(Some(Error::refused(format!(
                "this statement, or one of its triggers, updates {table} under the conflict rule \
                 REPLACE. Deleting the conflicting row would run an ON DELETE action of {child}, \
                 which can change {table} too, and SQLite then corrupts its indexes. Delete the \
                 conflicting row first, and use OR ABORT"
            ))));
        }
    }
    Ok(None)
}

/// Finds the tables in which an `UPDATE` may replace a row, by reading the output of `EXPLAIN`.
/// That output is not a stable interface, but our tests notice if it changes.
fn tables_with_replacing_updates(program: &mut Statement<'_>) -> Result<BTreeSet<String>> {
    /// A row was deleted to make room for one that has yet to be written.
    struct Replacement {
        table: String,
        has_sought_again: bool,
    }
    let mut by_cursor = BTreeMap::new();
    let mut tables = BTreeSet::new();
    let mut instructions = program.raw_query();
    while let Some(instruction) = instructions.next()? {
        let opcode: String = instruction.get("opcode")?;
        let cursor: i64 = instruction.get("p1")?;
        match opcode.as_str() {
            // `p4` names the table, and `p2` has the flag that counts the row in `changes()`. Only
            // `REPLACE` deletes a table's row without that flag.
            "Delete" if instruction.get::<_, i64>("p2")? == 0 => {
                if let Some(table) = instruction.get("p4")? {
                    by_cursor.insert(cursor, Replacement { table, has_sought_again: false });
                }
            }
            "NotFound" => {
                by_cursor.entry(cursor).and_modify(|it| it.has_sought_again = true);
            }
            "Insert" | "IdxInsert" => {
                let Some(replacement) = by_cursor.remove(&cursor) else { continue };
                // An update of a `WITHOUT ROWID` table has no `IS_UPDATE` flag. We recognize it
                // because only an update seeks its row again (`NotFound`) after the deletion.
                let is_update = match opcode.as_str() {
                    "Insert" => instruction.get::<_, i64>("p5")? & IS_UPDATE != 0,
                    _ => replacement.has_sought_again,
                };
                if is_update {
                    tables.insert(replacement.table);
                }
            }
            _ => {}
        }
    }
    Ok(tables)
}

/// Whether setting these columns may change a unique key. We need this because an update of a
/// foreign key makes SQLite check all unique keys, even those that cannot change.
fn may_conflict(connection: &Connection, table: &str, columns: &BTreeSet<String>) -> Result<bool> {
    // `pragma_table_info` leaves out the generated columns, and an expression has no name.
    let query = r#"SELECT 1 WHERE ?2 = 'ROWID'
        OR ?2 NOT IN (SELECT name FROM pragma_table_info(?1) WHERE NOT pk)
        OR EXISTS (SELECT 1
            FROM pragma_index_list(?1) AS indexes, pragma_index_xinfo(indexes.name) AS keys
            WHERE indexes."unique" AND keys.key AND (indexes.partial OR keys.name IS NULL
                OR keys.name = ?2 OR keys.name NOT IN (SELECT name FROM pragma_table_info(?1))))"#;
    let mut is_in_key = connection.prepare(query)?;
    for column in columns {
        if is_in_key.exists((table, column))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Finds a child table whose `ON DELETE` action may end up writing to `parent`.
///
/// Compiling a `DELETE` of the parent would include the parent's own triggers, which `REPLACE` does
/// not fire. So we compile what each action does.
fn child_that_leads_back(compiler: &Compiler<'_>, parent: &str) -> Result<Option<String>> {
    let query = r#"SELECT tables.schema, tables.name, keys.on_delete = 'CASCADE',
            group_concat(format('"%w" = NULL', keys."from"))
        FROM pragma_table_list AS tables, pragma_foreign_key_list(tables.name, tables.schema) AS keys
        WHERE keys."table" = ? COLLATE NOCASE AND keys.on_delete NOT IN ('NO ACTION', 'RESTRICT')
        GROUP BY tables.name, tables.schema, keys.id ORDER BY tables.name, tables.schema, keys.id"#;
    let mut statement = compiler.connection.prepare(query)?;
    let actions: Vec<(String, String, bool, String)> =
        statement.query_map([parent], |row| row.try_into())?.collect::<Result<_>>()?;
    for (schema, child, deletes, assignments) in actions {
        let target = format!("{schema}.{}", quote(&child));
        let action = match deletes {
            true => format!("DELETE FROM {target}"),
            false => format!("UPDATE OR ABORT {target} SET {assignments}"),
        };
        let (_, writes) = (compiler.compile)(&action)?;
        if writes.contains_key(parent) {
            return Ok(Some(child));
        }
    }
    Ok(None)
}
