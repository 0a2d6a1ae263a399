//! Runs a migration, one statement at a time.
//!
//! Migration tools write for a connection of their own: they begin and commit transactions, and
//! switch foreign keys off and on. Our connection is in the middle of a transaction that must not
//! end, and its settings must be unchanged afterwards. So we carry out such statements ourselves,
//! in the way that their author meant them, and hand only the others to SQLite.

use crate::acceptance;
use crate::digest;
use crate::error::{Error, Result};
use crate::lexer::{self, Kind, Token};
use crate::numbering::Ended;
use crate::rules::Author;
use crate::sandbox::{Sandbox, run_to_end};
use crate::schema;
use little_raft_methods::StoreResult;
use little_raft_methods::testing::at;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Params, Row, Statement};
use std::collections::BTreeMap;
use std::mem::take;
use std::time::{Duration, UNIX_EPOCH};

/// A part of a migration that is written in Rust. See
/// [`Extensions::step`](crate::Extensions::step).
pub type RustStep = fn(&mut Migration<'_>) -> StoreResult<()>;

/// The steps of a program, by their names in lower case.
pub(crate) type RustSteps = BTreeMap<String, RustStep>;

/// Pragmas that only tune the connection or the file. We take care of both, so we skip these.
/// `optimize` would also depend on the queries that each node has served.
const TUNING_PRAGMAS: [&str; 13] = [
    "analysis_limit",
    "auto_vacuum",
    "busy_timeout",
    "cache_size",
    "incremental_vacuum",
    "journal_mode",
    "journal_size_limit",
    "mmap_size",
    "optimize",
    "page_size",
    "synchronous",
    "temp_store",
    "wal_checkpoint",
];

/// The prefixes of the comments that mark a file's up and down halves in goose, sql-migrate and
/// dbmate.
const SECTION_MARKS: [&str; 3] = ["+goose ", "+migrate ", "migrate:"];

const CASCADES: &str = "In a migration, ON DELETE and ON UPDATE only cascade after PRAGMA foreign_keys = ON, \
    and DROP TABLE never does";

const AMBIGUOUS: &str = "its result depends on whether foreign keys cascade. Begin it with \
    PRAGMA foreign_keys = ON to have cascades, or with PRAGMA foreign_keys = OFF to do without";

/// A migration that is running, as a [step in Rust](crate::Extensions::step) sees it.
///
/// Pragmas such as `foreign_keys` belong in the SQL before the step.
///
/// # Errors
/// A statement that fails fails the whole migration, even if the step goes on.
#[derive(Debug)]
pub struct Migration<'a> {
    sandbox: &'a Sandbox,
    steps: &'a RustSteps,
    /// What the latest `PRAGMA foreign_keys` has said.
    foreign_keys: Option<bool>,
    /// Whether we are between the file's own `BEGIN` and `COMMIT`.
    has_begun: bool,
    /// Whether a statement cascades if the migration has not said.
    cascades_by_default: bool,
    /// Whether `cascades_by_default` has applied to a statement that could cascade.
    has_used_default: bool,
    failure: Option<Error>,
}

/// Runs a migration inside the open transaction. After an error, the caller must roll back.
pub(crate) fn run(sandbox: &Sandbox, sql: &str, steps: &RustSteps) -> StoreResult<()> {
    let connection = &sandbox.connection;
    let inputs = sandbox.inputs();
    sandbox.save_feeds()?;
    connection.execute_batch("SAVEPOINT little_raft_migration")?;
    let has_used_default = run_once(sandbox, sql, steps, false)?;
    // Some tools run their files with foreign keys on, and others with them off. A wrong guess
    // would delete rows, or give them to the wrong parent. So we try both, and the results have to
    // agree.
    if has_used_default {
        let without_cascades = digest::of(connection, &|| false)?;
        connection
            .execute_batch("ROLLBACK TO little_raft_migration; PRAGMA defer_foreign_keys = ON")?;
        sandbox.reload_schema()?;
        sandbox.reload_rules()?;
        sandbox.set_inputs(inputs);
        run_once(sandbox, sql, steps, true)
            .map_err(|error| format!("{AMBIGUOUS}. With them: {error}"))?;
        if digest::of(connection, &|| false)? != without_cascades {
            return Err(AMBIGUOUS.into());
        }
    }
    if let Some(violation) = schema::first_orphan(connection)? {
        return Err(format!("{violation}. {CASCADES}").into());
    }
    Ok(connection.execute_batch("RELEASE little_raft_migration")?)
}

/// Returns whether `cascades_by_default` may have made a difference.
fn run_once(
    sandbox: &Sandbox, sql: &str, steps: &RustSteps, cascades_by_default: bool,
) -> StoreResult<bool> {
    sandbox.reset_counters()?;
    let mut migration = Migration {
        sandbox,
        steps,
        foreign_keys: None,
        has_begun: false,
        cascades_by_default,
        has_used_default: false,
        failure: None,
    };
    let sources = statements(sql)?;
    for source in &sources {
        migration.run_source(source).map_err(|error| format!("{}: {error}", source.place(sql)))?;
    }
    // Drop the temporary objects, which would vanish when a migration tool closed its connection.
    while let Some(object) = schema::first_temporary_object(&sandbox.connection)? {
        migration.execute(&format!("DROP {object}"), [])?;
    }
    // A migration can change the meaning of an expression. For example, in an old schema `"done"`
    // is a string until a column gets that name. A later write would then find the index corrupt,
    // on every node. A migration that only drops things cannot do that, and the disk may be too full
    // for a rebuild.
    let is_harmless = |source: &Source<'_>| {
        let keywords = ["drop", "begin", "commit", "end", "pragma"];
        source.tokens.first().is_some_and(|first| keywords.iter().any(|it| first.is(it)))
    };
    let only_drops = !sources.is_empty() && sources.iter().all(is_harmless);
    let to_rebuild =
        if only_drops { Vec::new() } else { schema::computed_indexes(&sandbox.connection)? };
    for index in to_rebuild {
        let rebuilt = migration.execute(&format!("REINDEX main.{index}"), []);
        rebuilt.map_err(|error| format!("the index {index} cannot be rebuilt: {error}"))?;
    }
    let has_used_default = migration.has_used_default;
    drop(migration);
    acceptance::accept_schema(sandbox)?;
    Ok(has_used_default)
}

impl Migration<'_> {
    /// Runs one statement, and returns how many rows it inserted, updated or deleted.
    ///
    /// # Errors
    /// See [`Migration`].
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<usize> {
        self.query_all(sql, params, |_| Ok(()))?;
        Ok(self.sandbox.connection.changes() as usize)
    }

    /// Runs one statement, and converts all of its rows.
    ///
    /// # Errors
    /// See [`Migration`].
    pub fn query_all<T>(
        &mut self, sql: &str, params: impl Params,
        convert: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let result =
            self.run_statement(sql, |statement| statement.query_map(params, convert)?.collect());
        self.failure = result
            .as_ref()
            .err()
            .map(|error| Error::new(error.kind(), format!("{error}, in: {sql}")));
        result
    }

    fn run_source(&mut self, source: &Source<'_>) -> StoreResult<()> {
        let words: Vec<&str> = source.tokens.iter().map(|token| token.text.as_str()).collect();
        let is_handled = match words[..] {
            [verb @ ("begin" | "commit" | "end"), ref rest @ ..] => {
                self.has_begun = verb == "begin";
                rest.iter().all(|word| {
                    ["deferred", "immediate", "exclusive", "transaction"].contains(word)
                })
            }
            // Each node shrinks its file anyway.
            ["vacuum"] | ["vacuum", "main"] => true,
            ["pragma", "main", ".", name, ref rest @ ..] | ["pragma", name, ref rest @ ..] => {
                match rest {
                    [] => self.run_pragma(name, None)?,
                    ["=", value] | ["=", "-", value] | ["(", value, ")"] => {
                        self.run_pragma(name, Some(value))?
                    }
                    _ => false,
                }
            }
            _ => false,
        };
        if !is_handled {
            self.run_statement(source.sql, run_to_end)?;
        }
        Ok(())
    }

    /// Returns whether this is a pragma that we carry out ourselves.
    fn run_pragma(&mut self, name: &str, value: Option<&str>) -> StoreResult<bool> {
        match (name, value) {
            // SQLite ignores this pragma inside a transaction, so the author may never have seen
            // the migration cascade.
            ("foreign_keys", Some(value)) if self.has_begun && boolean(value)? => {
                self.foreign_keys = self.foreign_keys.filter(|is_on| *is_on);
            }
            ("foreign_keys", Some(value)) => self.foreign_keys = Some(boolean(value)?),
            ("defer_foreign_keys", Some(value)) => {
                self.sandbox.connection.pragma_update(None, name, boolean(value)?)?
            }
            ("legacy_alter_table", Some(value)) => {
                self.sandbox
                    .connection
                    .set_db_config(DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, boolean(value)?)?;
            }
            ("little_raft_feed", Some(name)) => {
                for statement in schema::of_feed(name) {
                    self.run_statement(&statement, run_to_end)?;
                }
            }
            ("little_raft_quoted_strings", None) => self.sandbox.allow_quoted_strings(true)?,
            ("little_raft_step", Some(name)) => self.run_step(name)?,
            ("foreign_keys", None) | ("encoding", Some("utf-8")) => {}
            _ => return Ok(TUNING_PRAGMAS.contains(&name)),
        }
        Ok(true)
    }

    fn run_step(&mut self, name: &str) -> StoreResult<()> {
        let step =
            *self.steps.get(name).ok_or("there is no such step: add it with `Extensions::step`")?;
        // The redo log may run the step again later, and it must see the same time then.
        let time = UNIX_EPOCH + Duration::from_micros(self.sandbox.inputs().time);
        let result = at(time, || step(self));
        self.failure.take().map_or(result, |failure| Err(failure.into()))
    }

    fn run_statement<R>(
        &mut self, sql: &str, run: impl FnOnce(&mut Statement<'_>) -> rusqlite::Result<R>,
    ) -> Result<R> {
        let sandbox = self.sandbox;
        let explain = |error| match error {
            // The message of this error would repeat the whole statement, which may be pages long.
            rusqlite::Error::SqlInputError { error, msg, .. } => {
                sandbox.explain(&rusqlite::Error::SqliteFailure(error, Some(msg)))
            }
            error => sandbox.explain(&error),
        };
        let tokens = lexer::tokens(sql);
        let verb = tokens.first().map_or("", |token| &token.text);
        // The usual way to change a table is to copy it and drop the original. With foreign keys
        // on, the drop would cascade, and silently delete the rows that refer to the table. Some
        // tools switch foreign keys on too early, so they are always off while the schema changes.
        let changes_rows = matches!(verb, "insert" | "replace" | "update" | "delete" | "with");
        if changes_rows && self.foreign_keys.is_none() && !self.has_used_default {
            self.has_used_default = sandbox.could_cascade(sql).map_err(explain)?;
        }
        // With `legacy_alter_table`, a rename only updates the references if the keys are on.
        let obeys_keys = changes_rows || is_rename(&tokens);
        let has_keys =
            obeys_keys && self.foreign_keys.unwrap_or(self.cascades_by_default && changes_rows);
        sandbox.enforce_foreign_keys(has_keys).map_err(explain)?;
        if has_keys
            && changes_rows
            && let Some(refusal) = sandbox.refusal_of_replace(sql).map_err(explain)?
        {
            return Err(refusal);
        }
        let may_change_schema = !changes_rows && verb != "select";
        if may_change_schema {
            sandbox.save_feeds().map_err(explain)?;
        }
        let result = sandbox.run_as(Author::Migration, |connection| {
            let mut statement = connection.prepare(sql)?;
            let result = run(&mut statement)?;
            compile_added_expressions(connection, sql, &tokens)?;
            Ok(result)
        });
        sandbox.check_writes()?;
        let result = result.map_err(explain)?;
        if may_change_schema {
            sandbox.reload_rules().map_err(explain)?;
        }
        sandbox
            .settle_feeds(Ended { has_failed: false, may_edit_sequence: true })
            .map_err(explain)?;
        Ok(result)
    }
}

/// Whether this is an `ALTER TABLE … RENAME TO`, which changes no rows.
fn is_rename(tokens: &[Token]) -> bool {
    let is_rename_to = |pair: &[Token]| lexer::starts_with(pair, &["rename", "to"]);
    lexer::starts_with(tokens, &["alter", "table"]) && tokens.windows(2).any(is_rename_to)
}

/// In `ALTER TABLE … ADD`, SQLite takes an unknown name in double quotes for a string, whatever its
/// settings say. So we compile the expressions of such a statement once more, as a query.
/// See `testing/findings/sqlite-add-column-quoted-string.sh`.
fn compile_added_expressions(
    connection: &Connection, sql: &str, tokens: &[Token],
) -> rusqlite::Result<()> {
    if lexer::starts_with(tokens, &["alter", "table"])
        && let Some(add) = tokens.iter().find(|token| token.is("add"))
    {
        let table = &sql[tokens[2].start..add.start];
        for group in lexer::groups(sql) {
            if group.name == "check" || group.name == "as" {
                connection.prepare(&format!("SELECT ({}) FROM {table}", &sql[group.range]))?;
            }
        }
    }
    Ok(())
}

/// Puts the settings back, even if a step panics.
impl Drop for Migration<'_> {
    fn drop(&mut self) {
        // These calls only fail for a setting that SQLite does not know.
        let _ = self.sandbox.enforce_foreign_keys(true);
        let _ = self.sandbox.allow_quoted_strings(false);
        let _ = self
            .sandbox
            .connection
            .set_db_config(DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, false);
    }
}

fn boolean(value: &str) -> StoreResult<bool> {
    match value {
        "on" | "true" | "yes" | "1" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err("the value must be ON or OFF".into()),
    }
}

/// The text of one statement, without its semicolon.
struct Source<'a> {
    sql: &'a str,
    /// There is at least one token.
    tokens: Vec<Token>,
}

impl Source<'_> {
    /// Says where the statement is in `migration`, and how it begins.
    fn place(&self, migration: &str) -> String {
        const MAX_CHARACTERS: usize = 80;
        let line = 1 + migration[..self.tokens[0].start].matches('\n').count();
        let mut text = self.sql.split_whitespace().collect::<Vec<_>>().join(" ");
        if let Some((offset, _)) = text.char_indices().nth(MAX_CHARACTERS) {
            text.replace_range(offset.., "…");
        }
        format!("line {line} ({text})")
    }
}

/// The statements of a migration, except for those in a section that undoes it.
fn statements(sql: &str) -> StoreResult<Vec<Source<'_>>> {
    let mut statements = Vec::new();
    let mut finish = |tokens: &mut Vec<Token>, end: usize| {
        if let Some(first) = tokens.first() {
            statements.push(Source { sql: &sql[first.start..end], tokens: take(tokens) });
        }
    };
    let mut tokens = Vec::new();
    let mut is_down = false;
    let all_tokens = lexer::tokens_and_comments(sql);
    let has_section = |name| all_tokens.iter().any(|token| section_mark(token) == Some(name));
    if has_section("down") && !has_section("up") {
        return Err(
            "a comment marks a \"down\" half, but none marks an \"up\" half: add one".into()
        );
    }
    for token in all_tokens {
        if let Some(section @ ("up" | "down")) = section_mark(&token) {
            finish(&mut tokens, token.start);
            is_down = section == "down";
        } else if token.is(";") && lexer::is_complete(&tokens) {
            finish(&mut tokens, token.start);
        } else if token.kind != Kind::Comment && !is_down {
            tokens.push(token);
        }
    }
    finish(&mut tokens, sql.len());
    Ok(statements)
}

fn section_mark(token: &Token) -> Option<&str> {
    if token.kind != Kind::Comment {
        return None;
    }
    let rest = SECTION_MARKS.iter().find_map(|mark| token.text.trim_start().strip_prefix(mark))?;
    rest.split_whitespace().next()
}
