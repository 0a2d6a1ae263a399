//! Refuses the indexes that SQLite 3.55 gets wrong, as
//! `testing/findings/sqlite-json-index-mismatch.sh` shows.
//!
//! `json_array(a)` embeds `a` as JSON if that value has just come from a JSON function, and as a string
//! otherwise. A write computes the index's key from its fresh value, whereas everything else computes
//! it from the stored text. Queries then miss the row, and the database looks damaged on all nodes.

use crate::lexer::{self, Group, Kind, Token};
use crate::schema::{self, Object};
use little_raft_methods::StoreResult;
use rusqlite::Connection;

/// These functions may return one of their arguments as it is.
const TRANSPARENT: [&str; 11] = [
    "cast",
    "coalesce",
    "if",
    "ifnull",
    "iif",
    "likelihood",
    "likely",
    "max",
    "min",
    "nullif",
    "unlikely",
];

/// Fails if an index depends on such a call, in its key, in its condition or in a virtual column.
pub(crate) fn check(connection: &Connection) -> StoreResult<()> {
    let objects = schema::objects(connection)?;
    for object in &objects {
        let groups = lexer::groups(&object.sql);
        for call in groups.iter().filter(|call| embeds_a_column(call)) {
            let is_indexed = match object.kind.as_str() {
                "index" => true,
                "table" => is_in_indexed_column(call, &groups, object, &objects),
                _ => false,
            };
            if is_indexed {
                let (Object { kind, name, sql, .. }, function) = (object, &call.name);
                return Err(format!(
                    "in the {kind} {name}, SQLite would lose rows from an index on `{function}({})` if \
                     a column is set from a JSON function. Replace each column `a` in that call with \
                     `json(a)` if it holds JSON, with `a || ''` if it holds other text, and with \
                     `a * 1` if it holds a number. If the index exists already, do that in a new \
                     migration",
                    &sql[call.range.clone()]
                )
                .into());
            }
        }
    }
    Ok(())
}

fn embeds_a_column(call: &Group) -> bool {
    let Some(name) = call.name.strip_prefix("json_").or(call.name.strip_prefix("jsonb_")) else {
        return false;
    };
    // The other arguments are documents, labels and paths.
    let (first, step) = match name {
        "array" | "quote" => (0, 1),
        "object" => (1, 2),
        "set" | "insert" | "replace" | "array_insert" => (2, 2),
        _ => return false,
    };
    call.arguments.iter().skip(first).step_by(step).any(|value| may_be_a_column(value))
}

/// Whether an expression may give the value of a column as it is.
fn may_be_a_column(tokens: &[Token]) -> bool {
    let is_literal = |token: &Token| {
        let is_number = token.kind == Kind::Bare && token.text.starts_with(char::is_numeric);
        let is_word = ["null", "true", "false", "."].iter().any(|word| token.is(word));
        token.kind == Kind::String || is_number || is_word
    };
    let is_operator = |token: &Token| ["|", "-", "*", "/", "%"].iter().any(|it| token.is(it));
    match tokens {
        [first, ..] if first.is("case") => true,
        [name, open] if open.is("(") && !name.is("+") => TRANSPARENT.iter().any(|it| name.is(it)),
        [_, rest @ ..] if rest.iter().any(|it| is_operator(it) || it.is("+")) => false,
        _ => !tokens.iter().all(|token| is_literal(token) || is_operator(token)),
    }
}

/// Whether a call in a table's definition computes a virtual column that some index mentions.
fn is_in_indexed_column(
    call: &Group, groups: &[Group], table: &Object, objects: &[Object],
) -> bool {
    let Some(definition) = groups.iter().find(|group| group.inside.is_empty()) else {
        return false;
    };
    let parts = &definition.arguments;
    let Some(column) = parts.iter().rfind(|part| part[0].start < call.range.start) else {
        return false;
    };
    let has = |tokens: &[Token], word| tokens.iter().any(|token| token.is(word));
    if call.inside.get(1).is_none_or(|name| name != "as") || has(column, "stored") {
        return false;
    }
    let mentions = |sql: &str| lexer::tokens(sql).iter().any(|token| token.text == column[0].text);
    let mut constraints = groups.iter().filter(|group| group.name == "unique");
    let mut indexes = objects.iter().filter(|it| it.kind == "index" && it.table == table.name);
    has(column, "unique")
        || constraints.any(|constraint| mentions(&table.sql[constraint.range.clone()]))
        || indexes.any(|index| mentions(&index.sql))
}
