//! Refuses the indexes that SQLite 3.55 gets wrong, as
//! `testing/findings/sqlite-json-index-mismatch.sh` shows.
//!
//! `json_array(a)` embeds `a` as JSON if that value has just come from a JSON function, and as a string
//! otherwise. A write computes the index's key from its fresh value, whereas everything else computes
//! it from the stored text. Queries then miss the row, and the database looks damaged on all nodes.

mod rules_2;

pub(crate) use rules_2::check as check_under_rules_2;

use crate::lexer::{self, Group, Kind, Token};
use crate::schema::{self, Object};
use little_raft_methods::StoreResult;
use rusqlite::Connection;
use std::ops::Range;

/// The SQL functions that may return one of their arguments unchanged.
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

/// Fails if an index's key or `WHERE` clause passes a column to a function that embeds it in JSON,
/// such as `json_array`, because SQLite can compute wrong entries for that index. We also look
/// through any number of virtual columns.
pub(crate) fn check(connection: &Connection) -> StoreResult<()> {
    let objects = schema::objects(connection)?;
    for table in objects.iter().filter(|it| it.sql.starts_with("CREATE TABLE")) {
        let columns = columns(connection, table)?;
        let mut expressions = Vec::new();
        for index in objects.iter().filter(|it| it.kind == "index" && it.table == table.name) {
            let keys = lexer::tokens(&index.sql).into_iter().find(|token| token.is("("));
            expressions.push((index, keys.map_or(0, |token| token.start)..index.sql.len()));
        }
        // `expressions` is a worklist. Whenever one mentions a virtual column, we add the
        // expression that computes that column.
        let (keys, mut others): (Vec<_>, Vec<_>) = columns.iter().partition(|it| it.is_key);
        let definition = |column: &Column| Some((table, column.expression.clone()?));
        expressions.extend(keys.into_iter().filter_map(definition));
        while let Some((object, range)) = expressions.pop() {
            let sql = &object.sql[range];
            for call in lexer::groups(sql) {
                if embeds_a_column(&call, &columns) {
                    return Err(refusal(object, &call.name, &sql[call.range]).into());
                }
            }
            let tokens = lexer::tokens(sql);
            let mentioned = others.extract_if(.., |column| mentions(&tokens, &column.name));
            expressions.extend(mentioned.filter_map(definition));
        }
    }
    Ok(())
}

struct Column {
    /// The column's name in lower case, because the lexer lowercases its tokens.
    name: String,
    /// Whether the column is a key of an index, including the index behind a `UNIQUE` constraint.
    is_key: bool,
    /// For a generated column, the range of its expression in the `CREATE TABLE` statement.
    expression: Option<Range<usize>>,
}

fn columns(connection: &Connection, table: &Object) -> rusqlite::Result<Vec<Column>> {
    let groups = lexer::groups(&table.sql);
    let definition = groups.iter().find(|group| group.inside.is_empty());
    // The definition lists the columns first, and in their order.
    let expression = |position: usize| {
        let part = definition?.arguments.get(position)?;
        let open = &part.windows(2).find(|pair| lexer::starts_with(pair, &["as", "("]))?[1];
        let group = groups.iter().find(|group| group.range.start == open.start + 1)?;
        Some(group.range.clone())
    };
    let query = "SELECT cid, lower(name), cid IN (SELECT keys.cid
            FROM pragma_index_list(?1) AS indexes, pragma_index_info(indexes.name) AS keys)
        FROM pragma_table_xinfo(?1)";
    let column = |row: &rusqlite::Row<'_>| {
        Ok(Column { expression: expression(row.get(0)?), name: row.get(1)?, is_key: row.get(2)? })
    };
    connection.prepare(query)?.query_map([&table.name], column)?.collect()
}

/// Whether an expression may use this column.
fn mentions(tokens: &[Token], column: &str) -> bool {
    let is_name = |at: usize| {
        let is_function = tokens.get(at + 1).is_some_and(|next| next.is("("));
        // In `t.'a'`, SQLite treats the string as the name of a column.
        let is_qualified = at > 0 && tokens[at - 1].is(".");
        !is_function && (tokens[at].kind != Kind::String || is_qualified)
    };
    // The lexer splits a name that contains a quote, so we assume that such a column is used.
    column.contains(['"', '\'', '`'])
        || (0..tokens.len()).any(|at| tokens[at].text == column && is_name(at))
}

fn embeds_a_column(call: &Group, columns: &[Column]) -> bool {
    // Like `json_array`, `subtype` gives a different result if its argument has just come from a
    // JSON function, so it corrupts an index in the same way.
    let values = match call.name.as_str() {
        "subtype" => call.arguments.iter().collect(),
        _ => embedded_values(call),
    };
    values.into_iter().any(|value| {
        let signs = value.iter().take_while(|token| token.is("+")).count();
        match &value[signs..] {
            // A bare word may name a column, even if the word is `true`.
            [name] if name.kind == Kind::Bare && columns.iter().any(|it| it.name == name.text) => {
                true
            }
            [name, open] if open.is("(") && name.kind == Kind::Quoted => {
                TRANSPARENT.contains(&name.text.as_str())
            }
            rest => may_be_a_column(rest),
        }
    })
}

fn refusal(object: &Object, function: &str, arguments: &str) -> String {
    let Object { kind, name, .. } = object;
    format!(
        "in the {kind} {name}, SQLite would lose rows from an index on `{function}({arguments})` if \
         a column is set from a JSON function. Replace each column `a` in that call with `json(a)` \
         if it holds JSON, with `a || ''` if it holds other text, and with `a * 1` if it holds a \
         number. If the index exists already, do that in a new migration"
    )
}

/// The arguments that a JSON function puts into its result.
fn embedded_values(call: &Group) -> Vec<&Vec<Token>> {
    let name = call.name.strip_prefix("json_").or(call.name.strip_prefix("jsonb_"));
    // The values start at `first`, and are `step` apart. The other arguments are documents, labels
    // and paths.
    let (first, step) = match name {
        Some("array" | "quote") => (0, 1),
        Some("object") => (1, 2),
        Some("set" | "insert" | "replace" | "array_insert") => (2, 2),
        _ => return Vec::new(),
    };
    call.arguments.iter().skip(first).step_by(step).collect()
}

/// Whether an expression may evaluate to a column's value, unchanged.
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
