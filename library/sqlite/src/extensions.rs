//! What an application adds to SQLite.

use crate::migration::{RustStep, RustSteps};
use crate::native::NativeExtension;
use crate::native::PURE;
use rusqlite::Connection;
use rusqlite::functions::{Aggregate, Context, SqlFnOutput};
use std::cmp::Ordering;
use std::panic::{RefUnwindSafe, UnwindSafe};

/// The function in `#[replicated(sqlite = MIGRATIONS, extensions = extend)]`. It runs for each
/// connection that a node opens.
pub type Extend = fn(&mut Extensions<'_>) -> rusqlite::Result<()>;

/// Adds functions, collations, extensions and steps of migrations to a connection. The
/// [front page](crate#your-own-functions) has an example.
///
/// Every node runs the extensions by itself, so each must give the same result for the same input,
/// on every machine and in every release of your program.
///
/// # Errors
/// The methods fail if SQLite rejects a name or a number of arguments, or if an extension fails to
/// start. The node then does not start either.
#[derive(Debug)]
pub struct Extensions<'a> {
    connection: &'a Connection,
    steps: RustSteps,
}

impl Extensions<'_> {
    pub(crate) fn install(connection: &Connection, extend: Extend) -> rusqlite::Result<RustSteps> {
        let mut extensions = Extensions { connection, steps: RustSteps::new() };
        extend(&mut extensions)?;
        Ok(extensions.steps)
    }

    /// Adds a function with this many arguments, or with any number if `arguments` is -1. If the
    /// function returns an error or panics, its statement fails.
    pub fn function<T: SqlFnOutput + 'static>(
        &mut self, name: &str, arguments: i32, function: fn(&Context<'_>) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<()> {
        self.connection
            .create_scalar_function(name, arguments, PURE, move |context| function(context))
    }

    /// Adds a function like `sum`, which combines rows.
    pub fn aggregate<A: Send + RefUnwindSafe + UnwindSafe, T: SqlFnOutput>(
        &mut self, name: &str, arguments: i32, aggregate: impl Aggregate<A, T> + Send + 'static,
    ) -> rusqlite::Result<()> {
        self.connection.create_aggregate_function(name, arguments, PURE, aggregate)
    }

    /// Adds a sort order for text, for `COLLATE`. It must be a total order, and must not panic.
    pub fn collation(
        &mut self, name: &str, compare: fn(&str, &str) -> Ordering,
    ) -> rusqlite::Result<()> {
        self.connection.create_collation(name, compare)
    }

    /// Adds an extension that is written in C. The extension must keep all of its data in the
    /// database. This also takes over the process's `SQLITE_CONFIG_LOG`, to see the disk errors
    /// that an extension hides.
    pub fn load(&mut self, extension: NativeExtension) -> rusqlite::Result<()> {
        extension.load(self.connection)
    }

    /// Adds a step that a migration can run with `PRAGMA little_raft_step = name`.
    ///
    /// A step may run more than once, so it must have no effect outside the database. Nodes compare
    /// the text of their migrations, but cannot compare Rust code. So if you correct a step, give
    /// it a new name.
    pub fn step(&mut self, name: &str, step: RustStep) {
        self.steps.insert(name.to_ascii_lowercase(), step);
    }
}
