//! Checks a schema that a migration or somebody else has written, before methods get to use it.
//!
//! SQLite stores a default, a trigger or a view without compiling it. A mistake in such a
//! definition only shows at the first write, when the migration has long succeeded, and it takes
//! another release to repair it. So we compile every kind of statement for every table, under the
//! rules for methods.

use crate::lexer::{self, Group, Kind};
use crate::rules::{Author, Permission, TIME_ZONE, judge_function};
use crate::sandbox::Sandbox;
use crate::schema::{self, Object};
use little_raft_methods::StoreResult;

/// Makes the connection ready for a new schema, and fails if the schema could make the nodes
/// differ.
pub(crate) fn accept_schema(sandbox: &Sandbox) -> StoreResult<()> {
    let connection = &sandbox.connection;
    // With the samples in `sqlite_stat4`, the planner evaluates `date('now')` while it compiles a
    // statement, so the plan would depend on how long the statement has been in a node's cache.
    if connection.table_exists(None, "sqlite_stat4")? {
        connection.execute("DELETE FROM sqlite_stat4", [])?;
    }
    // A savepoint makes full-text indexes write what they have buffered, before the reload
    // replaces them with new instances.
    connection.execute_batch("SAVEPOINT flush; RELEASE flush")?;
    sandbox.reset_deferred_keys()?;
    sandbox.reload_schema()?;
    // This fails if a virtual table cannot be opened, which would look like damage when we take a
    // snapshot.
    connection.prepare("PRAGMA integrity_check")?;
    sandbox.check_writes()?;
    schema::check_stored_columns(connection)?;
    schema::check_can_be_copied(connection)
}

/// If `is_final`, fails unless methods can use the schema. Otherwise another migration follows
/// before the next call, and may repair the schema, which is common in an application's history.
pub(crate) fn certify(sandbox: &Sandbox, is_final: bool) -> StoreResult<()> {
    if is_final {
        check_usable(sandbox)?;
    }
    Ok(sandbox.execute_own("UPDATE little_raft_state SET is_certified = ?", [is_final])?)
}

/// Fails if the program that wrote the schema could use it, but the running program cannot.
pub(crate) fn check_still_usable(sandbox: &Sandbox) -> StoreResult<()> {
    let query = "SELECT 1 FROM little_raft_state WHERE is_certified";
    if sandbox.connection.prepare(query)?.exists([])?
        && let Err(error) = check_usable(sandbox)
    {
        return Err(format!(
            "the program has lost one of its extensions, or the database is damaged: {error}"
        )
        .into());
    }
    Ok(())
}

/// Fails if a table, a view or a trigger cannot be used, whatever the rows are.
fn check_usable(sandbox: &Sandbox) -> StoreResult<()> {
    for object in schema::objects(&sandbox.connection)? {
        let Object { kind, name, table, sql } = &object;
        for group in lexer::groups(sql) {
            check_call(&group, kind).map_err(|reason| format!("in the {kind} {name}, {reason}"))?;
        }
        for verb in verbs(sandbox, &object)? {
            compile(sandbox, &verb, table).map_err(|error| {
                format!("{verb} would fail on {table}, because of its definition, an index or a trigger: {error}")
            })?;
        }
    }
    // An extension may only look for its data when a query runs. sqlite-vec loses its data when its
    // table is renamed.
    for (name, module) in schema::virtual_tables(&sandbox.connection)? {
        if schema::is_of_extension(&module) {
            let mut scan =
                sandbox.connection.prepare(&format!("SELECT 1 FROM {}", lexer::quote(&name)))?;
            scan.exists([]).map_err(|error| format!("SELECT would fail on {name}: {error}"))?;
        }
    }
    Ok(())
}

/// The statements that have to work on the object's table.
fn verbs(sandbox: &Sandbox, object: &Object) -> rusqlite::Result<Vec<String>> {
    if object.kind == "trigger" {
        // A view can only be written in the ways for which it has a trigger.
        let verb = lexer::word_after(&object.sql, &["instead", "of"]);
        return Ok(verb.iter().map(|verb| verb.to_ascii_uppercase()).collect());
    }
    let verbs: &[&str] = match schema::table_type(&sandbox.connection, &object.name)?.as_deref() {
        Some("table") if !object.name.starts_with("sqlite_") => &["INSERT", "UPDATE", "DELETE"],
        Some("view" | "virtual") => &["SELECT"],
        _ => &[],
    };
    Ok(verbs.iter().map(|verb| verb.to_string()).collect())
}

fn compile(sandbox: &Sandbox, verb: &str, table: &str) -> StoreResult<()> {
    let quoted = lexer::quote(table);
    let sql = match verb {
        "INSERT" => format!("INSERT INTO {quoted} DEFAULT VALUES"),
        "UPDATE" => {
            let query =
                r#"SELECT group_concat(format('"%w" = NULL', name)) FROM pragma_table_info(?)"#;
            let columns: String = sandbox.connection.query_row(query, [table], |row| row.get(0))?;
            format!("UPDATE {quoted} SET {columns}")
        }
        "DELETE" => format!("DELETE FROM {quoted}"),
        _ => format!("SELECT * FROM {quoted}"),
    };
    let author = if verb == "SELECT" { Author::Query } else { Author::Method };
    let compiled = sandbox.run_as(author, |connection| connection.prepare(&sql).map(drop));
    Ok(compiled.map_err(|error| sandbox.explain(&error))?)
}

/// Finds the problems with a function call that compiling does not reveal. `kind` is the kind of
/// schema object that contains the call, such as `table` or `index`.
fn check_call(call: &Group, kind: &str) -> Result<(), &'static str> {
    // The authorizer only sees a `CHECK` when it is created, which may have been in another
    // program.
    if call.inside.iter().any(|name| name == "check")
        && let Permission::Refuse(reason) = judge_function(Author::Method, &call.name)
    {
        return Err(reason);
    }
    check_date_function(call, kind)
}

/// A date function only looks at its arguments when it runs.
fn check_date_function(call: &Group, kind: &str) -> Result<(), &'static str> {
    let arguments = match call.name.as_str() {
        "date" | "time" | "datetime" | "julianday" | "unixepoch" | "timediff" => {
            &call.arguments[..]
        }
        "strftime" => call.arguments.get(1..).unwrap_or_default(),
        _ => return Ok(()),
    };
    let position = |text: &str| {
        arguments.iter().position(
            |it| matches!(&it[..], [token] if token.kind == Kind::String && token.text == text),
        )
    };
    let reads_clock = arguments.is_empty()
        || position("now").is_some()
        || position("subsec").or(position("subsecond")) == Some(0);
    // SQLite knows that its clock is in UTC already.
    if position("localtime").is_some() || (position("utc").is_some() && !reads_clock) {
        return Err(TIME_ZONE);
    }
    let is_in_rule =
        kind == "table" && call.inside.iter().any(|name| name == "check" || name == "as");
    if reads_clock && (kind == "index" || is_in_rule) {
        return Err(
            "a date function reads the clock, which SQLite refuses in an index, a CHECK or a generated \
            column as soon as there is a row",
        );
    }
    Ok(())
}
