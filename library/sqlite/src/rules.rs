//! The SQL that we refuse, because it would make the nodes differ or lose writes.
//!
//! Two nodes that have made the same calls have the same rows, but not the same connection or the
//! same file. One has just restarted, while the other has been open for a month. They have
//! committed at different moments, and their pages are laid out differently. So a call must not
//! leave anything in the connection, look at the file, or end the transaction. SQLite asks
//! [`judge`] about each part of a statement while it compiles it.

use rusqlite::hooks::{AuthAction, AuthContext};

/// How the names of our own tables begin.
pub(crate) const OWN_PREFIX: &str = "little_raft_";

const TEMPORARY: &str = "temporary tables, views and triggers are only allowed in a \
    migration, because a node loses them when it restarts";

pub(crate) const TIME_ZONE: &str = "the modifiers 'localtime' and 'utc' are not allowed, because the \
    nodes may be in different time zones. Times are in UTC: add an offset such as '+2 hours'";

/// See `testing/findings/sqlite-snippet-reports-out-of-memory.sh`.
pub(crate) const SNIPPET: &str = "snippet() needs a method with `&self`, because it can falsely \
    report that the machine is out of memory, which in a write would stop every node";

/// Pragmas that take the name of a table or an index, and change nothing.
const INSPECTING_PRAGMAS: [&str; 10] = [
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];

/// Who wrote the statement that is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Author {
    /// This crate, which may do anything.
    #[default]
    Library,
    /// A method of the user's that all nodes run.
    Method,
    /// A method of the user's that only this node runs, because it is a read.
    Query,
    /// A method whose statement we run again. The replay may happen at the start of a read, and
    /// must not be interrupted like the read itself.
    Replay,
    /// A migration, which may also change the schema.
    Migration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    Allow,
    /// A pragma or an `ANALYZE` does nothing, and a column reads as `NULL`.
    Ignore,
    Refuse(&'static str),
}

pub(crate) fn judge(author: Author, context: &AuthContext<'_>) -> Permission {
    if author == Author::Library {
        return Permission::Allow;
    }
    let is_temporary = context.database_name == Some("temp");
    match context.action {
        AuthAction::Select | AuthAction::Recursive => Permission::Allow,
        AuthAction::Function { function_name } => judge_function(author, function_name),
        AuthAction::Read { table_name, column_name } => judge_read(author, table_name, column_name),
        AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name } => judge_write(author, table_name),
        AuthAction::Pragma { pragma_name, pragma_value } if !is_temporary => {
            judge_pragma(author, &pragma_name.to_ascii_lowercase(), pragma_value.is_some())
        }
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => Permission::Refuse(
            "BEGIN, COMMIT, ROLLBACK and SAVEPOINT are not allowed, because each call and each \
             migration is a transaction already. To undo a call, return an error",
        ),
        AuthAction::Attach { .. } | AuthAction::Detach { .. } => {
            Permission::Refuse("ATTACH is not allowed, because only one database is replicated")
        }
        AuthAction::Pragma { .. } => Permission::Refuse(TEMPORARY),
        // After a migration, we drop any temporary objects that are left.
        _ if is_temporary && author != Author::Migration => Permission::Refuse(TEMPORARY),
        _ if author != Author::Migration => Permission::Refuse(
            "a method cannot change the schema, or run ANALYZE or REINDEX: add a migration",
        ),
        action => judge_schema_change(action),
    }
}

pub(crate) fn judge_function(author: Author, name: &str) -> Permission {
    match name {
        "snippet" if author != Author::Query => Permission::Refuse(SNIPPET),
        "load_extension" => {
            Permission::Refuse("link the extension into the program, and use `Extensions::load`")
        }
        "total_changes" => Permission::Refuse(
            "total_changes() is not allowed, because it counts from the start of each node. Use changes()",
        ),
        // These functions return an address in memory, a random marker, and the name of the
        // compiler.
        "fts3_tokenizer" | "fts5_locale" | "sqlite_compileoption_get" => Permission::Refuse(
            "this function is not allowed, because its result differs between nodes",
        ),
        _ => Permission::Allow,
    }
}

fn judge_read(author: Author, table: &str, column: &str) -> Permission {
    // Page numbers differ between nodes. We hide them instead of refusing, so that
    // `SELECT * FROM sqlite_schema` works. SQLite itself reads them to drop a table.
    if author != Author::Migration && table == "sqlite_master" && column == "rootpage" {
        return Permission::Ignore;
    }
    judge_table(table)
}

fn judge_write(author: Author, table: &str) -> Permission {
    // The query planner reads its statistics when it loads the schema, so a node that restarted
    // after this change would choose other plans than a node that did not.
    if author != Author::Migration && has_prefix(table, "sqlite_stat") {
        return Permission::Refuse("a method cannot change the statistics: add a migration");
    }
    judge_table(table)
}

fn judge_pragma(author: Author, name: &str, has_value: bool) -> Permission {
    let is_migration = author == Author::Migration;
    match name {
        _ if INSPECTING_PRAGMAS.contains(&name) => Permission::Allow,
        "page_size" if !has_value => Permission::Allow,
        "application_id" | "user_version" if !has_value || is_migration => Permission::Allow,
        // FTS5 uses this pragma to learn whether another connection has written, which never
        // happens.
        "data_version" => Permission::Ignore,
        _ => Permission::Refuse(
            "this PRAGMA is not allowed, because it depends on one node's connection or file, or \
             changes them. Only those that describe or check the schema are",
        ),
    }
}

fn judge_schema_change(action: AuthAction<'_>) -> Permission {
    match action {
        // Our tables have other rows on each node, and so would their statistics.
        AuthAction::Analyze { table_name } if has_prefix(table_name, OWN_PREFIX) => {
            Permission::Ignore
        }
        AuthAction::CreateVtable { module_name, .. }
            if module_name.eq_ignore_ascii_case("dbstat") =>
        {
            NO_DBSTAT
        }
        AuthAction::CreateTable { table_name }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::DropIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::CreateTempTrigger { table_name, .. }
        | AuthAction::AlterTable { table_name, .. }
        | AuthAction::DropTable { table_name } => judge_table(table_name),
        _ => Permission::Allow,
    }
}

const NO_DBSTAT: Permission =
    Permission::Refuse("dbstat is not allowed, because the pages of each node are different");

fn judge_table(table: &str) -> Permission {
    if table.eq_ignore_ascii_case("dbstat") {
        return NO_DBSTAT;
    }
    if has_prefix(table, OWN_PREFIX) {
        return Permission::Refuse("tables whose names begin with little_raft_ belong to the node");
    }
    Permission::Allow
}

/// Names in SQL are not case-sensitive.
fn has_prefix(name: &str, prefix: &str) -> bool {
    name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}
