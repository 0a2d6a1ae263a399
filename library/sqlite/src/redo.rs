//! Remembers the writes since the last checkpoint, in case SQLite throws them away.
//!
//! All calls between two checkpoints share one transaction, in which each has a savepoint. But some
//! errors make SQLite roll back the *whole* transaction: a value that is too big, a table that has
//! run out of keys, or a constraint with `ON CONFLICT ROLLBACK`. Such a rollback undoes calls whose
//! clients already have their answers. It also undoes different calls on each node, because nodes
//! make their checkpoints at different times. No list of such errors stays complete from one
//! version of SQLite to the next, so we do not try to prevent them. We check whether the
//! transaction is still there, and if it is not, we run its steps again.
//! See `testing/findings/sqlite-too-big-rollback.sh`.
//!
//! A replay repeats at most the work since the last checkpoint, which is about a second's worth.

use crate::acceptance;
use crate::error::is_of_machine;
use crate::functions::Inputs;
use crate::json_indexes;
use crate::migration::{self, RustSteps};
use crate::numbering::{self, Numbering};
use crate::rules::Author;
use crate::sandbox::{Sandbox, run_to_end, temp_store};
use crate::sizes;
use little_raft_methods::StoreResult;
use rusqlite::types::Value;
use rusqlite::{Connection, ErrorCode, Params, Statement};
use std::error::Error;

/// How much memory [`is_disk_full`] may take. `docs/sizing.md` leaves room for this much.
const MAX_REPEAT_BYTES: i64 = 100 << 20;

/// Something that has changed the open transaction.
#[derive(Debug)]
pub(crate) enum Step {
    /// A call begins.
    Begin,
    /// The innermost call ends.
    End { keeps_changes: bool },
    /// A statement of a call. A failed statement counts too, because `OR FAIL` keeps earlier rows.
    Write { write: Written, has_failed: bool },
    /// Switches the database to version 3 of the rules.
    RaiseRules { inputs: Inputs },
    Migrate {
        version: u32,
        sql: &'static str,
        rust_steps: RustSteps,
        /// Whether methods run next, rather than another migration.
        is_final: bool,
        inputs: Inputs,
    },
}

/// All that it takes to run a statement again.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) sql: String,
    pub(crate) values: Vec<Value>,
    pub(crate) inputs: Inputs,
}

impl Step {
    pub(crate) fn run(&self, sandbox: &Sandbox) -> StoreResult<()> {
        match self {
            Step::Begin => {
                // In this order, the savepoint need not keep a copy of the scratch table's page.
                sandbox.reset_counters()?;
                sandbox.execute_own("SAVEPOINT little_raft_call", [])?;
                sandbox.numbering.borrow_mut().begin_call();
            }
            Step::End { keeps_changes } => {
                sandbox.numbering.borrow_mut().end_call(*keeps_changes);
                if !keeps_changes {
                    sandbox.execute_own("ROLLBACK TO little_raft_call", [])?;
                } else if sandbox.has_virtual_tables.get() {
                    // A new savepoint makes full-text indexes write what they have buffered, which
                    // `RELEASE` does not always do. Otherwise they would write it during the next
                    // call or checkpoint, whichever comes first on this node. The `RELEASE` ends
                    // both savepoints.
                    sandbox.execute_own("SAVEPOINT little_raft_flush", [])?;
                }
                sandbox.execute_own("RELEASE little_raft_call", [])?;
                sandbox.reload_changed_settings()?;
            }
            Step::Write { write, has_failed } => match write.run(sandbox) {
                Ok(()) if *has_failed => {
                    return Err(format!("a statement failed only once: {}", write.sql).into());
                }
                Err(error) if !has_failed || is_of_machine(&error) => return Err(error.into()),
                _ => {}
            },
            Step::RaiseRules { inputs } => {
                sandbox.set_inputs(*inputs);
                if !numbering::has_rules_3(&sandbox.connection)? {
                    Numbering::begin(&sandbox.connection)?;
                    sizes::make_room_for_existing_rows(&sandbox.connection)?;
                }
                sandbox.reload_rules()?;
            }
            Step::Migrate { version, sql, rust_steps, is_final, inputs } => {
                sandbox.set_inputs(*inputs);
                migration::run(sandbox, sql, rust_steps)?;
                acceptance::certify(sandbox, *is_final)?;
                // A replayed migration must have the same result as it first had, so we check JSON
                // indexes as the rules in force do. The first migration is never replayed from a
                // log, so it always gets the newest check. If there is a seed, at least version 2
                // of the rules is in force.
                if *is_final && (*version == 1 || numbering::has_rules_3(&sandbox.connection)?) {
                    json_indexes::check(&sandbox.connection)?;
                } else if *is_final && inputs.seed.is_some() {
                    json_indexes::check_under_rules_2(&sandbox.connection)?;
                }
                sandbox.connection.pragma_update(None, "user_version", version)?;
                record_migration(&sandbox.connection, *version, sql)?;
            }
        }
        Ok(())
    }
}

/// Keeps the text of a migration, so that we notice if a later release has edited it.
pub(crate) fn record_migration(
    connection: &Connection, version: u32, sql: &str,
) -> rusqlite::Result<()> {
    connection.execute("INSERT INTO little_raft_migrations VALUES (?, ?)", (version, sql)).map(drop)
}

impl Written {
    pub(crate) fn run(&self, sandbox: &Sandbox) -> rusqlite::Result<()> {
        sandbox.set_inputs(self.inputs);
        sandbox.reset_ticks();
        let mut statement = sandbox.prepare(Author::Replay, &self.sql)?;
        self.bind(&mut statement)?;
        sandbox.run_write(Author::Replay, &self.sql, || run_to_end(&mut statement)).map(drop)
    }

    pub(crate) fn bind(&self, statement: &mut Statement<'_>) -> rusqlite::Result<()> {
        for (position, value) in (1_usize..).zip(&self.values) {
            statement.raw_bind_parameter(position, value)?;
        }
        Ok(())
    }
}

/// The values that `params` would bind to a statement. rusqlite hands them only to SQLite, so we
/// bind them to a statement with the same parameters that returns them.
pub(crate) fn values_of(
    connection: &Connection, statement: &Statement<'_>, params: impl Params,
) -> rusqlite::Result<Vec<Value>> {
    // The first row keeps the statement valid if there are no parameters.
    let mut sql = String::with_capacity(64);
    sql.push_str("VALUES (NULL)");
    for position in 1..=statement.parameter_count() {
        sql.extend([", (", statement.parameter_name(position).unwrap_or("?"), ")"]);
    }
    connection.prepare_cached(&sql)?.query_map(params, |row| row.get(0))?.skip(1).collect()
}

/// Begins a new transaction, and runs these steps in it.
pub(crate) fn replay(sandbox: &Sandbox, steps: &[Step]) -> StoreResult<()> {
    debug_assert!(sandbox.connection.is_autocommit());
    sandbox.connection.execute_batch("BEGIN IMMEDIATE")?;
    // The rollback has undone migrations and settings in the file, but not in the connection's
    // caches. See `testing/findings/sqlite-reset-survives-rollback.sh`.
    sandbox.reload_schema()?;
    sandbox.reload_rules()?;
    steps.iter().try_for_each(|step| step.run(sandbox))
}

/// Whether a write that failed with `SQLITE_FULL` after these steps did so because of the disk.
/// This ends the transaction.
///
/// SQLite has the same code and the same message for a table that has run out of `AUTOINCREMENT`
/// keys, and for a full-text index with too many segments. Both errors happen on every node, so
/// they must not stop the nodes. To tell these errors from a full disk, we repeat everything with
/// settings under which SQLite does not write to any file before a commit.
///
/// These settings keep all changes in memory. If they need more than [`MAX_REPEAT_BYTES`], we blame
/// the disk. A node that stops by mistake loses nothing, whereas one that goes on by mistake would
/// diverge.
pub(crate) fn is_disk_full(
    sandbox: &Sandbox, steps: &[Step], write: impl FnOnce() -> StoreResult<()>,
) -> StoreResult<bool> {
    let connection = &sandbox.connection;
    end_transaction(connection)?;
    connection.execute_batch("PRAGMA cache_spill = OFF; PRAGMA temp_store = MEMORY")?;
    let code_of = |error: &(dyn Error + Send + Sync + 'static)| {
        error.downcast_ref::<rusqlite::Error>()?.sqlite_error_code()
    };
    let code = sandbox.with_memory(MAX_REPEAT_BYTES, || match replay(sandbox, steps) {
        Ok(()) => Ok(write().err().and_then(|error| code_of(&*error))),
        Err(error) if code_of(&*error) == Some(ErrorCode::OperationInterrupted) => Ok(None),
        Err(error) => Err(error),
    })?;
    end_transaction(connection)?;
    connection.execute_batch("PRAGMA cache_spill = ON")?;
    connection.execute_batch(temp_store())?;
    Ok(code != Some(ErrorCode::DiskFull))
}

/// Rolls back the transaction, unless SQLite has done so by itself.
pub(crate) fn end_transaction(connection: &Connection) -> rusqlite::Result<()> {
    if connection.is_autocommit() {
        return Ok(());
    }
    connection.execute_batch("ROLLBACK")
}
