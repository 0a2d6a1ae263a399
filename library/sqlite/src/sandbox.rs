//! A connection on which the user's SQL does the same on every node.

use crate::error::{Error, is_conflict};
use crate::functions::{Functions, Inputs};
use crate::lexer::hide_bound_limit;
use crate::native;
use crate::numbering::{self, Ended, Numbering};
use crate::own::{OWN_MARK, Own};
use crate::pages::Pages;
use crate::replace::{Compiler, ReplaceGuard, Writes};
use crate::rules::{Author, Permission, SNIPPET, TIME_ZONE, judge};
use crate::schema::{self, GREATEST_ROWID};
use crate::sizes::{self, MAX_LENGTH, Meter};
use little_raft_methods::should_yield;
use rusqlite::config::DbConfig;
use rusqlite::hooks::{Action, AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{CachedStatement, Connection, ErrorCode, Params, Statement};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::File;
use std::mem::{replace, take};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// How many compiled statements we keep. It is arbitrary, but more than most programs have.
const CACHED_STATEMENTS: usize = 256;
/// SQLite calls the progress handler after this many instructions of its virtual machine. The
/// handler interrupts a statement that writes a large blob into too many rows. Until then the
/// statement keeps writing, so we only allow a few rows' worth of instructions.
const INSTRUCTIONS_PER_TICK: i32 = 100;
/// A read that takes more ticks than this makes way for the writes. That is enough for thousands of
/// rows, and takes about as long as the checkpoint that it costs to move the read to a view.
const TICKS_OF_A_QUICK_READ: u32 = 1000;

/// What the hooks of a connection share with the code that runs its statements.
#[derive(Debug, Default)]
struct Hooks {
    author: Author,
    /// Why the authorizer refused the latest statement. SQLite only says "not authorized".
    refusal: Option<&'static str>,
    has_written_greatest_rowid: bool,
    /// Set when [`sizes::admit_row`] refuses a row. The progress handler then interrupts the
    /// statement, at a row that may differ between nodes. That is safe, because
    /// [`Sandbox::check_writes`] fails the statement on all of them.
    has_repeated_a_blob: bool,
    /// The table of each feed, with the rowids that the latest statement has inserted there.
    inserts: Vec<(String, Vec<i64>)>,
    /// How many updates and deletes the authorizer has seen, including those in triggers and
    /// cascades.
    compiled_writes: u64,
    /// Collects the writes during [`Sandbox::compile_for_writes`].
    writes: Option<Writes>,
    /// The tables in which full-text indexes keep their settings.
    settings_tables: BTreeSet<String>,
    /// Whether one of the `settings_tables` may have been written since the schema was loaded.
    has_changed_settings: bool,
    /// How long the present call has run.
    ticks: u32,
    /// We interrupt any statement once SQLite has allocated this many bytes.
    max_memory: Option<i64>,
}

#[derive(Debug)]
pub(crate) struct Sandbox {
    /// Statements on this connection are our own, and may do anything, except during
    /// [`Sandbox::run_as`].
    pub(crate) connection: Connection,
    hooks: Arc<Mutex<Hooks>>,
    functions: Functions,
    pub(crate) numbering: RefCell<Numbering>,
    /// `replace_guard` and `max_length` are `None` before version 3 of the rules.
    replace_guard: RefCell<Option<ReplaceGuard>>,
    max_length: Cell<Option<i32>>,
    /// The `max_length` that applied to the user's latest statement, or `None` if that was a read.
    latest_max_length: Cell<Option<i32>>,
    /// Whether the schema has a virtual table of an extension.
    has_extension_tables: Cell<bool>,
    /// Most schemas have neither virtual tables nor deferred foreign keys, which saves each call
    /// two statements.
    pub(crate) has_virtual_tables: Cell<bool>,
    pub(crate) may_have_deferred_keys: Cell<bool>,
    /// Set if the latest error that we have explained came from a full or failing disk.
    pub(crate) disk_failure: Cell<Option<std::io::ErrorKind>>,
    pub(crate) pages: Pages,
    /// The database file, if there is one, so that we can fsync it. Closing it would release
    /// SQLite's POSIX locks too. So all our connections share one `File`, and this field must come
    /// after `connection`.
    pub(crate) file: Option<Arc<File>>,
}

impl Sandbox {
    pub(crate) fn new(mut connection: Connection) -> rusqlite::Result<Sandbox> {
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_LENGTH)?;
        // Otherwise plain SQL can corrupt the file, by writing to the tables behind an FTS index.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        connection.execute_batch(temp_store())?;
        let functions = Functions::install(&connection)?;
        let hooks = Arc::new(Mutex::new(Hooks::default()));

        let shared = hooks.clone();
        connection
            .authorizer(Some(move |context: AuthContext<'_>| lock(&shared).authorize(&context)))?;
        let shared = hooks.clone();
        connection.update_hook(Some(move |action, database: &str, table: &str, rowid| {
            if rowid == i64::MAX && action != Action::SQLITE_DELETE {
                lock(&shared).has_written_greatest_rowid = true;
            }
            if action != Action::SQLITE_DELETE && !sizes::admit_row(table) {
                lock(&shared).has_repeated_a_blob = true;
            }
            if action == Action::SQLITE_INSERT && database == "main" {
                lock(&shared).on_insert(table, rowid);
            }
        }))?;
        let shared = hooks.clone();
        connection.progress_handler(INSTRUCTIONS_PER_TICK, Some(move || lock(&shared).tick()))?;
        let sandbox = Sandbox {
            connection,
            hooks,
            functions,
            numbering: RefCell::default(),
            replace_guard: RefCell::default(),
            max_length: Cell::new(None),
            latest_max_length: Cell::new(None),
            has_extension_tables: Cell::new(false),
            has_virtual_tables: Cell::new(true),
            may_have_deferred_keys: Cell::new(true),
            pages: Pages::default(),
            disk_failure: Cell::new(None),
            file: None,
        };
        sandbox.enforce_foreign_keys(true)?;
        sandbox.allow_quoted_strings(false)?;
        Ok(sandbox)
    }

    /// `PRAGMA foreign_keys` does nothing inside a transaction, but this setting works.
    pub(crate) fn enforce_foreign_keys(&self, is_on: bool) -> rusqlite::Result<()> {
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, is_on).map(drop)
    }

    /// Sets whether a name in double quotes is a string if there is no such column, as it is by
    /// default. `WHERE "deleted_at" IS NOT NULL` would then match every row until a migration adds
    /// that column.
    pub(crate) fn allow_quoted_strings(&self, is_on: bool) -> rusqlite::Result<()> {
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, is_on)?;
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, is_on).map(drop)
    }

    /// Sets SQLite's count of deferred violations to 0, as a commit would. The count can become
    /// negative, and would then fail the next checkpoint or hide a later call's violation. Nodes
    /// make their checkpoints at different times, so they would disagree about that call.
    ///
    /// We rely on the side effect that `testing/findings/sqlite-defer-off-forgets-violations.sh` shows.
    pub(crate) fn reset_deferred_keys(&self) -> rusqlite::Result<()> {
        // This pragma acts when it is compiled. Running it would also expire all cached statements.
        self.connection.prepare("PRAGMA defer_foreign_keys = OFF").map(drop)
    }

    pub(crate) fn inputs(&self) -> Inputs {
        *self.functions.inputs()
    }

    pub(crate) fn set_inputs(&self, inputs: Inputs) {
        *self.functions.inputs() = inputs;
    }

    /// Gives a new call its full time before it counts as slow.
    pub(crate) fn reset_ticks(&self) {
        lock(&self.hooks).ticks = 0;
    }

    /// Interrupts the statements of `run` once they have allocated this many bytes.
    pub(crate) fn with_memory<R>(&self, bytes: i64, run: impl FnOnce() -> R) -> R {
        lock(&self.hooks).max_memory = Some(native::memory_used() + bytes);
        let result = run();
        lock(&self.hooks).max_memory = None;
        result
    }

    /// Runs statements of the user's. Afterwards, [`explain`](Self::explain) and
    /// [`check_writes`](Self::check_writes) tell what they did wrong.
    pub(crate) fn run_as<R>(&self, author: Author, run: impl FnOnce(&Connection) -> R) -> R {
        /// Restores the author and the clock even if the user's code panics while it reads a row.
        struct Restore<'a> {
            hooks: &'a Mutex<Hooks>,
            author: Author,
            clock: Option<u64>,
        }
        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                lock(self.hooks).author = self.author;
                native::replace_clock(self.clock);
            }
        }
        let previous = replace(&mut lock(&self.hooks).author, author);
        let max_length = self.max_length.get().filter(|_| author != Author::Query);
        self.latest_max_length.set(max_length);
        let _limits = max_length.map(|length| Limits::impose(&self.connection, length));
        let clock = native::replace_clock(Some(self.inputs().time));
        let _restore = Restore { hooks: &self.hooks, author: previous, clock };
        // The user's code may run further statements while it reads a row. Only the outermost
        // statement resets what the hooks have found, so the nested statements add to it.
        if previous == Author::Library {
            self.take_refusal();
            let mut hooks = lock(&self.hooks);
            hooks.has_written_greatest_rowid = false;
            hooks.has_repeated_a_blob = false;
            hooks.inserts.iter_mut().for_each(|(_, rowids)| rowids.clear());
        }
        run(&self.connection)
    }

    /// Numbers the events that a statement has pushed. Call this after each of the user's writes.
    /// If the numbering fails, the whole transaction is rolled back.
    pub(crate) fn settle_feeds(&self, statement: Ended) -> rusqlite::Result<()> {
        let connection = &self.connection;
        if connection.is_autocommit() {
            return Ok(());
        }
        let take_rowids = |position: usize| {
            let (_, rowids) = &mut lock(&self.hooks).inserts[position];
            take(rowids)
        };
        let settle = || self.numbering.borrow_mut().settle(connection, take_rowids, statement);
        let result = self.inputs().origin.enter(settle);
        if result.is_err() && !connection.is_autocommit() {
            connection.execute_batch("ROLLBACK")?;
        }
        result
    }

    /// Finds out which rules are in force, and what they mean for the present schema. See also
    /// [`Numbering::reload`].
    pub(crate) fn reload_rules(&self) -> rusqlite::Result<()> {
        let connection = &self.connection;
        let has_rules_3 = numbering::has_rules_3(connection)?;
        self.replace_guard.replace(has_rules_3.then(|| ReplaceGuard::new(connection)).transpose()?);
        self.max_length.set(has_rules_3.then(|| sizes::max_length(connection)).transpose()?);
        let mut numbering = self.numbering.borrow_mut();
        let result = self.inputs().origin.enter(|| numbering.reload(connection));
        lock(&self.hooks).inserts = numbering.tables().map(|it| (it.into(), Vec::new())).collect();
        result
    }

    /// See [`Numbering::save`].
    pub(crate) fn save_feeds(&self) -> rusqlite::Result<()> {
        self.connection.keeping_counters(|| self.numbering.borrow_mut().save(&self.connection))
    }

    fn take_refusal(&self) -> Option<&'static str> {
        let of_function = native::take_time_zone_refusal().then_some(TIME_ZONE);
        lock(&self.hooks).refusal.take().or(of_function)
    }

    /// Converts an error that the data caused. If we refused the statement, the result says why.
    pub(crate) fn explain(&self, error: &rusqlite::Error) -> Error {
        self.disk_failure.set(crate::error::disk_failure(error));
        if let Some(reason) = self.take_refusal() {
            return Error::refused(reason);
        }
        match (error.sqlite_error_code(), self.latest_max_length.get()) {
            (Some(ErrorCode::TooBig), Some(max_length)) => sizes::too_big(max_length),
            _ => Error::of_data(error),
        }
    }

    /// See [`ReplaceGuard::refusal`].
    pub(crate) fn refusal_of_replace(&self, sql: &str) -> rusqlite::Result<Option<Error>> {
        let compiler =
            Compiler { connection: &self.connection, compile: &|sql| self.compile_for_writes(sql) };
        let mut guard = self.replace_guard.borrow_mut();
        guard.as_mut().map_or(Ok(None), |guard| guard.refusal(&compiler, sql))
    }

    /// Compiles a statement, and also returns what it may write, with its triggers and cascades.
    fn compile_for_writes(&self, sql: &str) -> rusqlite::Result<(Statement<'_>, Writes)> {
        lock(&self.hooks).writes = Some(Writes::new());
        let statement = self.connection.prepare(sql);
        let writes = lock(&self.hooks).writes.take().unwrap_or_default();
        Ok((statement?, writes))
    }

    /// Fails if the latest statements wrote something that we can only detect afterwards. The
    /// caller must undo them.
    pub(crate) fn check_writes(&self) -> Result<(), Error> {
        let mut hooks = lock(&self.hooks);
        if take(&mut hooks.has_repeated_a_blob) {
            hooks.has_written_greatest_rowid = false;
            return Err(sizes::too_many_rows());
        }
        if take(&mut hooks.has_written_greatest_rowid) {
            return Err(Error::refused(GREATEST_ROWID));
        }
        Ok(())
    }

    /// Whether foreign keys would add a cascade to this statement of a migration. This function
    /// leaves foreign keys on.
    pub(crate) fn could_cascade(&self, sql: &str) -> rusqlite::Result<bool> {
        let count_writes = |has_keys| -> rusqlite::Result<u64> {
            self.enforce_foreign_keys(has_keys)?;
            lock(&self.hooks).compiled_writes = 0;
            // A statement that does not compile cannot cascade either.
            let compiles =
                self.run_as(Author::Migration, |connection| connection.prepare(sql).is_ok());
            Ok(if compiles { lock(&self.hooks).compiled_writes } else { 0 })
        };
        // The first compilation may also open virtual tables, which would count too.
        count_writes(false)?;
        Ok(count_writes(false)? < count_writes(true)?)
    }

    /// `last_insert_rowid()` and `changes()` belong to the connection, so they would be 0 on a node
    /// that has just restarted, and something else on the others. SQLite has no call that resets
    /// `changes()`, so we run a statement that leaves it at 0.
    pub(crate) fn reset_counters(&self) -> rusqlite::Result<()> {
        native::set_last_insert_rowid(&self.connection, 0);
        if self.connection.changes() != 0 {
            self.execute_own("DELETE FROM little_raft_scratch WHERE false", [])?;
        }
        Ok(())
    }

    /// Runs a statement of a method that writes, and returns how many rows it changed.
    ///
    /// SQLite expects a virtual table to undo its own work if it fails in the middle of a row. Not
    /// every extension does, so we give the statement a savepoint. A violated constraint is left to
    /// its conflict rule, because `OR FAIL` has to keep the earlier rows.
    /// `testing/findings/sqlite-vec-half-written-row.sh` shows an extension that needs the savepoint.
    pub(crate) fn run_write(
        &self, author: Author, sql: &str, run: impl FnOnce() -> rusqlite::Result<()>,
    ) -> rusqlite::Result<u64> {
        let needs_savepoint = self.has_extension_tables.get();
        if needs_savepoint {
            self.execute_own("SAVEPOINT little_raft_statement", [])?;
        }
        let result =
            self.run_as(author, |connection| native::unmask(run).map(|()| connection.changes()));
        if needs_savepoint && !self.connection.is_autocommit() {
            if let Err(error) = &result
                && !is_conflict(error)
            {
                self.execute_own("ROLLBACK TO little_raft_statement", [])?;
            }
            self.execute_own("RELEASE little_raft_statement", [])?;
        }
        if !self.numbering.borrow().is_empty() {
            let may_edit_sequence = names_sequence(sql);
            self.settle_feeds(Ended { has_failed: result.is_err(), may_edit_sequence })?;
        }
        result
    }

    /// Makes this connection forget all that it knows about the schema and the statistics, so that
    /// it plans its statements exactly like the connection of a node that has just restarted.
    pub(crate) fn reload_schema(&self) -> rusqlite::Result<()> {
        // If SQLite cannot read the statistics, it silently plans without them. So we first read
        // them into its cache ourselves, which does report errors. `table_exists` would trust the
        // old schema.
        let query = "SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_stat1'";
        if self.connection.prepare(query)?.exists([])? {
            self.connection.query_row("SELECT max(stat) FROM sqlite_stat1", [], |_| Ok(()))?;
        }
        self.connection.flush_prepared_statement_cache();
        self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
        let tables = schema::virtual_tables(&self.connection)?;
        self.has_extension_tables
            .set(tables.values().any(|module| schema::is_of_extension(module)));
        self.has_virtual_tables.set(!tables.is_empty());
        let query = "SELECT 1 FROM sqlite_schema WHERE instr(lower(sql), 'deferred')";
        self.may_have_deferred_keys.set(self.connection.prepare(query)?.exists([])?);
        let mut hooks = lock(&self.hooks);
        hooks.settings_tables = tables.keys().map(|table| format!("{table}_config")).collect();
        hooks.has_changed_settings = false;
        Ok(())
    }

    /// Makes full-text indexes read their settings again, if a call may have changed them. Up to
    /// SQLite 3.54.1, a `rank` that was rolled back would otherwise stay in force until a restart.
    pub(crate) fn reload_changed_settings(&self) -> rusqlite::Result<()> {
        let has_changed = lock(&self.hooks).has_changed_settings;
        if has_changed { self.reload_schema() } else { Ok(()) }
    }

    /// Runs a statement of our own that is needed often.
    pub(crate) fn execute_own(&self, sql: &str, params: impl Params) -> rusqlite::Result<()> {
        self.connection.execute_own(sql, params)
    }

    pub(crate) fn prepare_own(&self, sql: &str) -> rusqlite::Result<CachedStatement<'_>> {
        self.connection.prepare_own(sql)
    }

    /// Compiles a statement of a method, or takes it from the cache.
    pub(crate) fn prepare(
        &self, author: Author, sql: &str,
    ) -> rusqlite::Result<CachedStatement<'_>> {
        // The authorizer is not asked about a cached statement, so a method must never get one of
        // our statements from the cache. Stripping `OWN_MARK` leaves the same statement under
        // another cache key.
        let mut sql = sql.trim_start();
        while let Some(rest) = sql.strip_prefix(OWN_MARK) {
            sql = rest.trim_start();
        }
        // We only rewrite the `LIMIT` of a read. In a write, a different query plan could pick
        // different rows than an older release did for the same log entry.
        let hidden = if author == Author::Query { hide_bound_limit(sql) } else { None };
        let sql = hidden.as_deref().unwrap_or(sql);
        let statement = self.run_as(Author::Method, |_| self.connection.prepare_cached(sql));
        if author == Author::Query && lock(&self.hooks).refusal == Some(SNIPPET) {
            // Only reads may use this statement, so it gets a key that a write cannot ask for.
            self.take_refusal();
            let key = [OWN_MARK, "/* query */", sql].concat();
            return self.run_as(author, |_| self.connection.prepare_cached(&key));
        }
        statement
    }
}

/// Applies the limits of `sizes.rs` to one statement, and restores the previous ones when dropped.
struct Limits<'a> {
    connection: &'a Connection,
    previous_length: i32,
    previous_meter: Option<Meter>,
}

impl Limits<'_> {
    fn impose(connection: &Connection, max_length: i32) -> Limits<'_> {
        // Setting a limit only fails for a negative number.
        let previous = connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, max_length);
        let previous_meter = sizes::replace_meter(Some(Meter::default()));
        Limits { connection, previous_length: previous.unwrap_or(MAX_LENGTH), previous_meter }
    }
}

impl Drop for Limits<'_> {
    fn drop(&mut self) {
        let _ = self.connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, self.previous_length);
        sizes::replace_meter(self.previous_meter.take());
    }
}

fn note_write(writes: &mut Writes, action: AuthAction<'_>) {
    match action {
        AuthAction::Update { table_name, column_name } => {
            writes.entry(table_name.into()).or_default().insert(column_name.into());
        }
        AuthAction::Insert { table_name } | AuthAction::Delete { table_name } => {
            writes.entry(table_name.into()).or_default();
        }
        _ => {}
    }
}

/// Whether a statement may name `sqlite_sequence`. The authorizer cannot tell us, because SQLite
/// does not ask it about a cached statement.
fn names_sequence(sql: &str) -> bool {
    let follows = |rest: &str| rest.get(..8).is_some_and(|it| it.eq_ignore_ascii_case("sequence"));
    sql.split('_').skip(1).any(follows)
}

impl Hooks {
    fn on_insert(&mut self, table: &str, rowid: i64) {
        if let Some((_, rowids)) = self.inserts.iter_mut().find(|(name, _)| name == table) {
            rowids.push(rowid);
        }
    }

    fn authorize(&mut self, context: &AuthContext<'_>) -> Authorization {
        if let Some(writes) = &mut self.writes {
            note_write(writes, context.action);
        }
        match context.action {
            AuthAction::Update { .. } | AuthAction::Delete { .. } => self.compiled_writes += 1,
            AuthAction::Insert { table_name } => {
                self.has_changed_settings |= self.settings_tables.contains(table_name);
            }
            _ => {}
        }
        match judge(self.author, context) {
            Permission::Allow => Authorization::Allow,
            Permission::Ignore => Authorization::Ignore,
            Permission::Refuse(reason) => {
                self.refusal = Some(reason);
                Authorization::Deny
            }
        }
    }

    /// Returns whether to interrupt the statement. A write only has to yield in a dry run.
    fn tick(&mut self) -> bool {
        self.ticks = self.ticks.saturating_add(1);
        if self.max_memory.is_some_and(|bytes| native::memory_used() > bytes) {
            return true;
        }
        if self.has_repeated_a_blob && self.author != Author::Library {
            return true;
        }
        matches!(self.author, Author::Method | Author::Query)
            && self.ticks > TICKS_OF_A_QUICK_READ
            && should_yield()
    }
}

/// The pragma that tells SQLite where to put large sorts, and the pages that a large call may have
/// to restore.
///
/// They go into a temporary file, unless there is no directory for one, as in a container whose
/// root is read-only. SQLite would notice the missing directory only at the first call that changes
/// more than 64 KB, and every node would stop there.
pub(crate) fn temp_store() -> &'static str {
    static PRAGMA: OnceLock<&str> = OnceLock::new();
    PRAGMA.get_or_init(|| {
        // A database without a name moves to a temporary file when it outgrows its cache.
        let outgrow = "PRAGMA cache_size = 10; CREATE TABLE t AS SELECT zeroblob(200000)";
        match Connection::open("").and_then(|probe| probe.execute_batch(outgrow)) {
            Ok(()) => "PRAGMA temp_store = FILE",
            Err(error) => {
                log::warn!(
                    "SQLite cannot write temporary files ({error}), so large calls and sorts use \
                     memory instead. To change that, set SQLITE_TMPDIR to a writable directory"
                );
                "PRAGMA temp_store = MEMORY"
            }
        }
    })
}

fn lock(hooks: &Mutex<Hooks>) -> MutexGuard<'_, Hooks> {
    hooks.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a statement whose parameters are bound, and ignores its rows.
pub(crate) fn run_to_end(statement: &mut Statement<'_>) -> rusqlite::Result<()> {
    let mut rows = statement.raw_query();
    while rows.next()?.is_some() {}
    Ok(())
}
