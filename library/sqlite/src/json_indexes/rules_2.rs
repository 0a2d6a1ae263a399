//! The check as it was in release 0.4, which only looks through one level of virtual columns.
//! Replaying a migration that was logged under version 2 of the rules must give the same result as
//! it did then, so **what this refuses must never change.**

use super::{embedded_values, may_be_a_column, refusal};
use crate::lexer::{self, Group, Token};
use crate::schema::{self, Object};
use little_raft_methods::StoreResult;
use rusqlite::Connection;

pub(crate) fn check(connection: &Connection) -> StoreResult<()> {
    let objects = schema::objects(connection)?;
    for object in &objects {
        let groups = lexer::groups(&object.sql);
        for call in &groups {
            let is_indexed = || match object.kind.as_str() {
                "index" => true,
                "table" => is_in_indexed_column(call, &groups, object, &objects),
                _ => false,
            };
            if embedded_values(call).iter().any(|value| may_be_a_column(value)) && is_indexed() {
                return Err(refusal(object, &call.name, &object.sql[call.range.clone()]).into());
            }
        }
    }
    Ok(())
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
