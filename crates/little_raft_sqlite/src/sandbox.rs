//! A connection on which the user's SQL does the same on every node.

use crate::error::Error;
use crate::functions::{Functions, Inputs, MAX_LENGTH};
use crate::rules::{Author, SNIPPET, Verdict, judge};
use crate::schema::{self, GREATEST_ROWID};
use little_raft_node::{StoreResult, should_yield};
use rusqlite::config::DbConfig;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{Action, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Batch, CachedStatement, Connection, Params, Statement};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::mem::{replace, take};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Keeps our statements apart from those of the user in the cache, whose key is the text.
const OWN_MARK: &str = "/* little_raft */";
/// How many compiled statements we keep. It is arbitrary, but more than most programs have.
const CACHED_STATEMENTS: usize = 256;
/// SQLite calls the progress handler after this many instructions of its virtual machine.
const INSTRUCTIONS_PER_TICK: i32 = 1000;
/// A read that takes more ticks than this makes way for the writes. That is enough for thousands of
/// rows, and takes about as long as the checkpoint that it costs to move the read to a view.
const TICKS_OF_A_QUICK_READ: u32 = 100;

/// What the hooks of a connection share with the code that runs its statements.
#[derive(Debug, Default)]
struct Hooks {
    author: Author,
    /// Why the authorizer refused the latest statement. SQLite only says "not authorized".
    refusal: Option<&'static str>,
    has_written_greatest_rowid: bool,
    /// How long the present call has run.
    ticks: u32,
}

#[derive(Debug)]
pub(crate) struct Sandbox {
    /// Statements on it are our own, and may do anything, except during [`Sandbox::run_as`].
    pub(crate) connection: Connection,
    hooks: Arc<Mutex<Hooks>>,
    functions: Functions,
    /// See [`schema::indexed_functions`].
    indexed_functions: RefCell<BTreeSet<&'static str>>,
    /// The database file, if there is one, so that we can fsync it. Closing it would release SQLite's
    /// POSIX locks too. So all our connections share it, and it must come after `connection`.
    pub(crate) file: Option<Arc<File>>,
}

impl Sandbox {
    pub(crate) fn new(mut connection: Connection) -> rusqlite::Result<Sandbox> {
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_LENGTH)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
        // Otherwise plain SQL can corrupt the file, by writing to the tables behind an FTS index.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        connection.execute_batch(temp_store())?;
        let functions = Functions::install(&connection)?;
        let hooks = Arc::new(Mutex::new(Hooks::default()));

        let shared = hooks.clone();
        connection
            .authorizer(Some(move |context: AuthContext<'_>| lock(&shared).authorize(&context)))?;
        let shared = hooks.clone();
        connection.update_hook(Some(move |action, _: &str, _: &str, rowid| {
            if rowid == i64::MAX && action != Action::SQLITE_DELETE {
                lock(&shared).has_written_greatest_rowid = true;
            }
        }))?;
        let shared = hooks.clone();
        connection.progress_handler(INSTRUCTIONS_PER_TICK, Some(move || lock(&shared).tick()))?;
        Ok(Sandbox {
            connection,
            hooks,
            functions,
            indexed_functions: RefCell::default(),
            file: None,
        })
    }

    pub(crate) fn inputs(&self) -> Inputs {
        self.functions.lock().inputs
    }

    pub(crate) fn set_inputs(&self, inputs: Inputs) {
        self.functions.lock().inputs = inputs;
    }

    /// Gives a new call its full time before it counts as slow.
    pub(crate) fn reset_ticks(&self) {
        lock(&self.hooks).ticks = 0;
    }

    /// Runs statements of the user's. Afterwards, [`explain`](Self::explain) and
    /// [`check_writes`](Self::check_writes) tell what they did wrong.
    pub(crate) fn run_as<R>(&self, author: Author, run: impl FnOnce(&Connection) -> R) -> R {
        /// Restores the author even if the user's code panics while it reads a row.
        struct Restore<'a> {
            hooks: &'a Mutex<Hooks>,
            author: Author,
        }
        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                lock(self.hooks).author = self.author;
            }
        }
        let previous = replace(&mut lock(&self.hooks).author, author);
        let _restore = Restore { hooks: &self.hooks, author: previous };
        // A row may be read with further statements, whose findings add to those of the first.
        if previous == Author::Library {
            self.take_refusal();
            lock(&self.hooks).has_written_greatest_rowid = false;
            self.functions.lock().clock_readers.clear();
        }
        run(&self.connection)
    }

    fn take_refusal(&self) -> Option<&'static str> {
        let of_function = self.functions.lock().refusal.take();
        lock(&self.hooks).refusal.take().or(of_function)
    }

    /// Converts an error of the data. If we caused it, this says why.
    pub(crate) fn explain(&self, error: &rusqlite::Error) -> Error {
        self.take_refusal().map_or_else(|| Error::of_data(error), Error::refused)
    }

    /// Fails if the latest statements wrote something that we can only detect afterwards. The
    /// caller must undo them.
    pub(crate) fn check_writes(&self) -> Result<(), Error> {
        if take(&mut lock(&self.hooks).has_written_greatest_rowid) {
            return Err(Error::refused(GREATEST_ROWID));
        }
        let clock_readers = take(&mut self.functions.lock().clock_readers);
        match clock_readers.intersection(&self.indexed_functions.borrow()).next() {
            Some(name) => Err(Error::refused(format!(
                "a write cannot give 'now' to {name}(), because an index or a generated column \
                 uses that function. Give it CURRENT_TIMESTAMP instead"
            ))),
            None => Ok(()),
        }
    }

    /// Runs a migration inside the open transaction. After an error, the caller must roll back.
    pub(crate) fn migrate(&self, sql: &str) -> StoreResult<()> {
        // The usual way to change a table is to copy it and drop the original. With foreign keys
        // on, the drop would cascade, and silently delete the rows that refer to the table.
        // `PRAGMA foreign_keys` does nothing inside a transaction, but this setting works.
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
        let result = self.run_as(Author::Migration, |connection| {
            let mut batch = Batch::new(connection, sql);
            while let Some(mut statement) = batch.next()? {
                run_to_end(&mut statement)?;
            }
            // A migration can change the meaning of an expression. For example, SQLite takes `"done"`
            // for a string until a column gets that name. A later write would then find the index
            // corrupt, on every node.
            for index in schema::computed_indexes(connection)? {
                connection.execute(&format!("REINDEX main.{index}"), [])?;
            }
            Ok(())
        });
        self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
        result.map_err(|error| self.explain(&error))?;
        schema::check_temporary_objects(&self.connection)?;
        self.accept_schema()
    }

    /// Checks a schema that a migration or somebody else has written, and begins to use it.
    pub(crate) fn accept_schema(&self) -> StoreResult<()> {
        // With these samples, the planner evaluates `date('now')` while it compiles a statement, so
        // the plan would depend on how long the statement has been in a node's cache.
        if self.connection.table_exists(None, "sqlite_stat4")? {
            self.connection.execute("DELETE FROM sqlite_stat4", [])?;
        }
        // A savepoint makes full-text indexes write what they have buffered, before the reload
        // replaces them with new instances.
        self.connection.execute_batch("SAVEPOINT flush; RELEASE flush")?;
        self.reload_schema()?;
        // This fails if a virtual table cannot be opened, which an export would take for damage.
        self.connection.prepare("PRAGMA integrity_check")?;
        self.check_writes()?;
        schema::check_stored_columns(&self.connection)?;
        schema::check_foreign_keys(&self.connection)
    }

    /// Makes this connection forget all that it knows about the schema and the statistics, so that
    /// it plans its statements exactly like that of a node which has just restarted.
    pub(crate) fn reload_schema(&self) -> rusqlite::Result<()> {
        // If SQLite cannot read the statistics, it silently plans without them. So we first read them
        // into its cache ourselves, which does report errors. `table_exists` would trust the old schema.
        let query = "SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_stat1'";
        if self.connection.prepare(query)?.exists([])? {
            self.connection.query_row("SELECT max(stat) FROM sqlite_stat1", [], |_| Ok(()))?;
        }
        self.connection.flush_prepared_statement_cache();
        self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
        self.indexed_functions.replace(schema::indexed_functions(&self.connection)?);
        Ok(())
    }

    /// Runs a statement of our own that is needed often.
    pub(crate) fn execute_own(&self, sql: &str, params: impl Params) -> rusqlite::Result<()> {
        self.connection.prepare_cached(&[OWN_MARK, sql].concat())?.execute(params).map(drop)
    }

    /// Compiles a statement of a method, or takes it from the cache.
    pub(crate) fn prepare(
        &self, author: Author, sql: &str,
    ) -> rusqlite::Result<CachedStatement<'_>> {
        // The authorizer is not asked about a cached statement, so a method must never get one of
        // ours. Without the mark, it is the same statement under another key.
        let mut sql = sql.trim_start();
        while let Some(rest) = sql.strip_prefix(OWN_MARK) {
            sql = rest.trim_start();
        }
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

impl Hooks {
    fn authorize(&mut self, context: &AuthContext<'_>) -> Authorization {
        match judge(self.author, context) {
            Verdict::Allow => Authorization::Allow,
            Verdict::Ignore => Authorization::Ignore,
            Verdict::Refuse(reason) => {
                self.refusal = Some(reason);
                Authorization::Deny
            }
        }
    }

    /// Returns whether to interrupt the statement. The node never asks a write to yield.
    fn tick(&mut self) -> bool {
        self.ticks = self.ticks.saturating_add(1);
        matches!(self.author, Author::Method | Author::Query)
            && self.ticks > TICKS_OF_A_QUICK_READ
            && should_yield()
    }
}

/// The pragma that tells SQLite where to put large sorts, and the pages that a large call may have
/// to restore.
///
/// That is a temporary file, unless there is no directory for one, as in a container whose root is
/// read-only. SQLite would notice that only at the first call that changes more than 64 KB, and
/// every node would stop there.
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
