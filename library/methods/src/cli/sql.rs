//! Prints the result of the command `sql`.

use crate::console::{Table, Value};
use little_raft_admin::escape;
use serde_json::json;

pub(super) fn to_json(table: &Table) -> String {
    let convert = |value: &Value| match value {
        Value::Null => json!(null),
        Value::Integer(integer) => json!(integer),
        Value::Real(real) if real.is_finite() => json!(real),
        Value::Real(infinite) => json!(infinite.to_string()),
        Value::Text(text) => json!(text),
        Value::Blob(bytes) => json!({ "hex": hex(bytes) }),
    };
    let rows = Vec::from_iter(table.rows.iter().map(|row| Vec::from_iter(row.iter().map(convert))));
    json!({ "columns": table.columns, "rows": rows, "changed": table.changed }).to_string()
}

pub(super) fn to_text(table: &Table, is_write: bool) -> String {
    let mut rows = vec![Vec::from_iter(table.columns.iter().map(|name| escape(name)))];
    rows.extend(table.rows.iter().map(|row| row.iter().map(cell).collect()));
    rows.retain(|row| !row.is_empty());
    let mut lines = little_raft_admin::table(&rows, &[]);
    if is_write {
        lines.push(format!("rows changed: {}", table.changed));
    }
    lines.join("\n")
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "NULL".into(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => format!("{real:?}"),
        Value::Text(text) => escape(text),
        Value::Blob(bytes) => format!("x'{}'", hex(bytes)),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_neither_a_terminal_nor_json_can_show_are_spelled_out() {
        let rows = vec![
            vec![Value::Text("a\nb".into()), Value::Blob(vec![0, 255])],
            vec![Value::Real(f64::INFINITY), Value::Null],
        ];
        let table = Table { columns: vec!["x".into(), "x".into()], rows, changed: 0 };
        assert_eq!(to_text(&table, false), "x     x\na\\nb  x'00ff'\ninf   NULL");
        assert!(to_json(&table).contains(r#""rows":[["a\nb",{"hex":"00ff"}],["inf",null]]"#));
    }
}
