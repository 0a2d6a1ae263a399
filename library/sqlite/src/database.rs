//! Runs the statements of the user's methods, and makes each call a transaction.
//!
//! The connection is inside one SQLite transaction from each checkpoint to the next, because only a
//! checkpoint may make changes durable. A call that writes is a savepoint in that transaction.
//! `#[replicated(sqlite = …)]` puts [`Database::begin_write`] and [`Database::end_write`] around
//! the body of each such method, and [`Database::begin_read`] in front of the others.
//!
//! We do not hand out the connection itself, because we must see every statement and every error.
//! A method that ignored an I/O error would go on with other results than the other nodes, and a
//! write that bypassed the [redo log](crate::redo) could get lost.

use crate::error::{Error, ErrorKind, Result, is_of_machine};
use crate::extensions::{Extend, Extensions};
use crate::functions::Inputs;
use crate::migration::RustSteps;
use crate::native;
use crate::redo::{self, Step, Written};
use crate::rules::Author;
use crate::sandbox::Sandbox;
use little_raft_methods::macros::{Origin, peek_at_time, seed};
use little_raft_methods::{OrStop, StoreResult, yield_to_writes};
use rusqlite::{ErrorCode, Params, Row, Rows, Statement};
use std::cell::{Ref, RefCell};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;
use std::{fmt, thread};

/// The SQLite database of a replicated struct, in its field `db`.
///
/// Statements take their parameters and read their rows as in [`rusqlite`], and are compiled only
/// once. See the [front page](crate) for an example.
///
/// # Errors
/// A statement that fails returns an [`Error`], which the method may handle and go on. Two kinds of
/// errors in a write fail the whole call, whatever the method returns afterwards: errors at which
/// SQLite may end a transaction ([`ErrorKind::TooBig`], and a constraint with `ROLLBACK`), and
/// [refusals](ErrorKind::Refused) of rows that were already written. In a read, `TooBig` may also
/// fail all the statements that have not finished yet. If the machine fails, the statement does not
/// return, and the node stops.
pub struct Database {
    pub(crate) sandbox: Sandbox,
    /// This must come after `sandbox`, so that it is dropped when the connection is already closed.
    pub(crate) place: Place,
    pub(crate) program: Program,
    pub(crate) rust_steps: RustSteps,
    /// How many random numbers all successful calls have generated. This count is part of the
    /// state.
    pub(crate) draws: u64,
    /// All that has changed the transaction since the last checkpoint.
    pub(crate) steps: RefCell<Vec<Step>>,
    /// How many rows the connection had changed by the last checkpoint.
    pub(crate) saved_changes: u64,
    /// How many methods that write are running. One may call another.
    depth: usize,
    /// The error with which the running call fails, whatever its method returns.
    fatal_error: RefCell<Option<Error>>,
    /// Borrowed by each statement and each `&self` method that is running. Nothing may write
    /// meanwhile.
    readers: RefCell<()>,
    /// Borrowed while the node is asking when the next timer is due.
    timer_check: RefCell<()>,
}

/// What the application has given to `#[replicated]`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Program {
    pub(crate) migrations: &'static [&'static str],
    pub(crate) extend: Extend,
}

#[derive(Debug)]
pub(crate) enum Place {
    /// The node's database, in this directory.
    Directory(PathBuf),
    /// A read-only snapshot of the node's database.
    View,
    /// A database for a test.
    Memory,
}

impl Database {
    /// Runs one statement, and returns how many rows it inserted, updated or deleted. It does not
    /// evaluate a `SELECT`, so use [`query_all`](Self::query_all) for that.
    ///
    /// # Errors
    /// See [`Database`].
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<usize> {
        Ok(self.run(sql, params, |_| Ok(()))? as usize)
    }

    /// The rowid of the row that this call inserted last, or 0 if it has inserted none.
    pub fn last_insert_rowid(&self) -> i64 {
        if self.depth == 0 { 0 } else { self.sandbox.connection.last_insert_rowid() }
    }

    /// Runs one statement, and converts its first row. In a method with `&mut self`, the statement
    /// may be a write with `RETURNING`.
    ///
    /// # Errors
    /// [`ErrorKind::NoRows`] if there is no row. See also [`Database`].
    pub fn query_row<T>(
        &self, sql: &str, params: impl Params,
        convert: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<T> {
        let row = self.query_optional(sql, params, convert)?;
        row.ok_or_else(|| Error::of_data(&rusqlite::Error::QueryReturnedNoRows))
    }

    /// Like [`query_row`](Self::query_row), but returns `None` if there is no row.
    ///
    /// # Errors
    /// See [`Database`].
    pub fn query_optional<T>(
        &self, sql: &str, params: impl Params,
        convert: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Option<T>> {
        let mut first = None;
        self.run(sql, params, |rows| {
            first = rows.next()?.map(convert);
            Ok(())
        })?;
        first.transpose().map_err(|error| Error::of_data(&error))
    }

    /// Like [`query_row`](Self::query_row), but converts all rows.
    ///
    /// # Errors
    /// See [`Database`].
    pub fn query_all<T>(
        &self, sql: &str, params: impl Params,
        mut convert: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        let mut all = Ok(Vec::new());
        self.run(sql, params, |rows| {
            while let Ok(converted) = &mut all
                && let Some(row) = rows.next()?
            {
                match convert(row) {
                    Ok(value) => converted.push(value),
                    Err(error) => all = Err(Error::of_data(&error)),
                }
                // If a statement in `convert` has lost the transaction, the next row would come
                // from the last checkpoint.
                if let Some(error) = self.fatal_error.borrow().clone() {
                    all = Err(error);
                }
            }
            Ok(())
        })?;
        all
    }

    /// Runs a statement, and returns how many rows it changed. `read` takes the rows that it wants,
    /// and fails only if SQLite does.
    pub(crate) fn run(
        &self, sql: &str, params: impl Params,
        read: impl FnOnce(&mut Rows<'_>) -> rusqlite::Result<()>,
    ) -> Result<u64> {
        let may_write = self.depth > 0 && !self.has_readers();
        let _running = self.begin_read();
        if let Some(error) = self.fatal_error.borrow().clone() {
            return Err(error);
        }
        let mut statement =
            self.sandbox.prepare(self.author(), sql).map_err(|error| self.sort(error))?;
        if self.is_replicated() && statement.is_explain() != 0 {
            return Err(Error::refused(
                "EXPLAIN needs a method with `&self`, because its output differs between nodes",
            ));
        }
        if statement.readonly() || statement.is_explain() != 0 {
            return self.read(|| read(&mut statement.query(params)?)).map(|()| 0);
        }
        if !may_write {
            return Err(Error::refused(
                "a statement that writes must run in a public method with `&mut self`, and not \
                 while the rows of another statement are being read",
            ));
        }
        if let Some(refusal) = self.sandbox.refusal_of_replace(sql).map_err(|it| self.sort(it))? {
            return Err(refusal);
        }
        let values = redo::values_of(&self.sandbox.connection, &statement, params);
        let values = values.map_err(|error| self.sort(error))?;
        let write = Written { sql: sql.into(), values, inputs: self.sandbox.inputs() };
        self.write(write, &mut statement, read)
    }

    /// Runs a statement that SQLite reports as read-only. It may still make a virtual table write,
    /// which would bypass the redo log, so in that case we fail the call.
    fn read(&self, run: impl FnOnce() -> rusqlite::Result<()>) -> Result<()> {
        let changes = self.sandbox.connection.total_changes();
        let result = self.sandbox.run_as(self.author(), |_| native::unmask(run));
        if self.sandbox.connection.total_changes() == changes {
            return result.map_err(|error| self.sort(error));
        }
        // `DiskFull` may only be a limit of a full-text index. The call fails on every node anyway,
        // so we need not find out whether the disk is really full.
        if let Err(error) = result
            && is_of_machine(&error)
            && error.sqlite_error_code() != Some(ErrorCode::DiskFull)
        {
            return Err(error).or_stop();
        }
        let refusal = Error::refused(
            "this query makes a virtual table write, as fts5vocab does once its index has changed: run \
             it before that change, or in another call",
        );
        self.fatal_error.replace(Some(refusal.clone()));
        Err(refusal)
    }

    fn write(
        &self, write: Written, statement: &mut Statement<'_>,
        read: impl FnOnce(&mut Rows<'_>) -> rusqlite::Result<()>,
    ) -> Result<u64> {
        let result = self.sandbox.run_write(Author::Method, &write.sql, || {
            let _guard = FailOnPanic { database: self };
            write.bind(statement)?;
            let mut rows = statement.raw_query();
            read(&mut rows)?;
            // A foreign key is checked only after the last row.
            while rows.next()?.is_some() {}
            Ok(())
        });
        let checked = self.sandbox.check_writes();
        let result = result.map_err(|error| self.sort_write_error(error, &write));
        // A refusal comes first, because what followed it may have differed between the nodes.
        if let Err(refusal) = checked {
            self.fatal_error.replace(Some(refusal.clone()));
            return Err(refusal);
        }
        self.steps.borrow_mut().push(Step::Write { write, has_failed: result.is_err() });
        result
    }

    fn sort_write_error(&self, error: rusqlite::Error, write: &Written) -> Error {
        let repeat = || Ok(write.run(&self.sandbox)?);
        let error = self.limit_error(&error, repeat).unwrap_or_else(|| self.sort(error));
        // Whether `TooBig` ends the transaction depends on the statement and on the version of
        // SQLite. What the call does must depend on neither.
        if error.kind() == ErrorKind::TooBig {
            self.fatal_error.replace(Some(error.clone()));
        }
        error
    }

    /// If `error` looks like a full disk but is really one of SQLite's limits, returns an error
    /// that says so. `repeat` must try the write that failed again.
    fn limit_error(
        &self, error: &rusqlite::Error, repeat: impl FnOnce() -> StoreResult<()>,
    ) -> Option<Error> {
        let is_at_limit = error.sqlite_error_code() == Some(ErrorCode::DiskFull)
            && !redo::is_disk_full(&self.sandbox, &self.steps.borrow(), repeat).or_stop();
        let message =
            "a table has run out of AUTOINCREMENT keys, or a full-text index has too many segments";
        is_at_limit.then(|| Error::new(ErrorKind::TooBig, message))
    }

    /// Converts and returns an error that the data caused, but stops the node if the machine caused
    /// the error.
    pub(crate) fn sort(&self, error: rusqlite::Error) -> Error {
        let code = error.sqlite_error_code();
        if code == Some(ErrorCode::OperationInterrupted) {
            yield_to_writes();
        }
        // A read that sorts more than the machine can hold is no reason to stop. No other node runs
        // it, so its result need not be the same everywhere.
        let is_too_large = matches!(code, Some(ErrorCode::DiskFull | ErrorCode::OutOfMemory));
        if is_of_machine(&error) && (self.is_replicated() || !is_too_large) {
            return Err(error).or_stop();
        }
        let error = self.sandbox.explain(&error);
        // The transaction is gone, so the rest of this call would see older rows.
        if self.sandbox.connection.is_autocommit() {
            self.fatal_error.replace(Some(error.clone()));
        }
        error
    }

    /// Whether all nodes run the present statement, so that it must have the same result
    /// everywhere.
    fn is_replicated(&self) -> bool {
        self.depth > 0 || self.timer_check.try_borrow_mut().is_err()
    }

    fn author(&self) -> Author {
        if self.is_replicated() { Author::Method } else { Author::Query }
    }

    fn has_readers(&self) -> bool {
        self.readers.try_borrow_mut().is_err()
    }
}

/// Fails the call if the user's code panics while it converts the rows of a write. The rows are
/// written already, but are not in the redo log, so the call must not go on even if it catches the
/// panic.
struct FailOnPanic<'a> {
    database: &'a Database,
}

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let error = Error::new(ErrorKind::Sql, "the conversion of a row panicked");
            self.database.fatal_error.replace(Some(error));
        }
    }
}

/// What a method that writes may return.
#[diagnostic::on_unimplemented(
    message = "a method with `&mut self` must return a `Result`, so that its call can fail",
    note = "return `little_raft_sqlite::Result<T>`, or use an error type of your own that \
            implements `From<little_raft_sqlite::Error>`"
)]
pub trait Outcome {
    /// Whether the changes of the call are kept.
    fn is_success(&self) -> bool;
    /// The outcome of a call that failed although its method went on.
    fn failure(error: Error) -> Self;
}

impl<T, E: From<Error>> Outcome for Result<T, E> {
    fn is_success(&self) -> bool {
        self.is_ok()
    }

    fn failure(error: Error) -> Self {
        Err(error.into())
    }
}

/// The beginning of a call that writes.
#[derive(Debug)]
pub struct Savepoint {
    steps: usize,
}

// For the code that `#[replicated(sqlite = …)]` writes.
#[doc(hidden)]
impl Database {
    pub fn begin_read(&self) -> Ref<'_, ()> {
        if self.depth == 0 && !self.has_readers() {
            self.begin_outermost_call();
        }
        self.readers.borrow()
    }

    pub fn begin_timer_check(&self) -> Ref<'_, ()> {
        self.timer_check.borrow()
    }

    pub fn begin_write(&mut self) -> Savepoint {
        if self.depth == 0 {
            self.begin_outermost_call();
            if self.sandbox.may_have_deferred_keys.get() {
                self.sandbox.reset_deferred_keys().or_stop();
            }
        }
        let savepoint = Savepoint { steps: self.steps.get_mut().len() };
        self.take_step(Step::Begin);
        self.depth += 1;
        savepoint
    }

    /// Keeps or undoes the changes of a method, and returns or panics as the method did.
    pub fn end_write<R: Outcome>(&mut self, savepoint: Savepoint, outcome: thread::Result<R>) -> R {
        self.depth -= 1;
        let is_success = outcome.as_ref().is_ok_and(R::is_success);
        // SQLite would only check deferred keys at the next checkpoint, long after the call's
        // answer.
        if is_success
            && self.depth == 0
            && native::has_deferred_violations(&self.sandbox.connection)
        {
            let error =
                Error::new(ErrorKind::ForeignKey, "a deferred FOREIGN KEY constraint failed");
            self.fatal_error.get_mut().get_or_insert(error);
        }
        let keeps_changes = is_success && self.fatal_error.get_mut().is_none();
        self.take_step(Step::End { keeps_changes });
        let fatal_error = self.fatal_error.get_mut().clone();
        // The steps of an inner call stay even if it failed, because the outer call can see their
        // effect on `changes()`.
        if self.depth == 0 {
            match is_success && fatal_error.is_none() {
                true => self.draws = self.sandbox.inputs().draws,
                false => self.steps.get_mut().truncate(savepoint.steps),
            }
        }
        match (outcome, fatal_error) {
            (Err(panic), _) => resume_unwind(panic),
            (Ok(_), Some(error)) => R::failure(error),
            (Ok(result), None) => result,
        }
    }
}

impl Database {
    pub(crate) fn new(
        sandbox: Sandbox, place: Place, program: Program, draws: u64,
    ) -> rusqlite::Result<Database> {
        Ok(Database {
            rust_steps: Extensions::install(&sandbox.connection, program.extend)?,
            sandbox,
            place,
            program,
            draws,
            steps: RefCell::default(),
            saved_changes: 0,
            depth: 0,
            fatal_error: RefCell::default(),
            readers: RefCell::default(),
            timer_check: RefCell::default(),
        })
    }

    fn begin_outermost_call(&self) {
        self.restore_transaction().or_stop();
        self.fatal_error.take();
        self.sandbox.reset_ticks();
        self.sandbox.set_inputs(self.inputs_now());
    }

    pub(crate) fn inputs_now(&self) -> Inputs {
        let time = peek_at_time().duration_since(UNIX_EPOCH).unwrap_or_default();
        let time = time.as_micros() as u64;
        Inputs { time, draws: self.draws, seed: seed(), origin: Origin::current() }
    }

    /// Brings back the calls since the last checkpoint, if SQLite has rolled them back. Any code
    /// that uses the connection between two calls runs this function first.
    pub(crate) fn restore_transaction(&self) -> StoreResult<()> {
        debug_assert_eq!(self.depth, 0);
        if self.sandbox.connection.is_autocommit() && !matches!(self.place, Place::View) {
            redo::replay(&self.sandbox, &self.steps.borrow())?;
        }
        Ok(())
    }

    /// Begins or ends a savepoint. If the transaction is gone, the call is failing anyway.
    fn take_step(&mut self, step: Step) {
        if self.sandbox.connection.is_autocommit() {
            return;
        }
        let Err(error) = step.run(&self.sandbox) else { return self.steps.get_mut().push(step) };
        // A full-text index writes its changes only now, so even a savepoint can fail because of
        // the data.
        let of_data = match error.downcast_ref::<rusqlite::Error>() {
            Some(error) if !is_of_machine(error) => Some(Error::of_data(error)),
            Some(error) => self.limit_error(error, || step.run(&self.sandbox)),
            None => None,
        };
        self.fatal_error.get_mut().get_or_insert(of_data.ok_or(error).or_stop());
        redo::end_transaction(&self.sandbox.connection).or_stop();
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("place", &self.place).finish_non_exhaustive()
    }
}
