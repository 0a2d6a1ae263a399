//! Statements that an operator types, for a state that has a query language.

use serde::{Deserialize, Serialize};

/// Not part of the public API. How SQLite runs an operator's statement. An error is a message for
/// that operator.
#[doc(hidden)]
#[derive(Debug)]
pub struct Console<S> {
    /// The statement runs like a method with `&self`, and this function must refuse a statement
    /// that writes.
    pub query: fn(&S, &str) -> Result<Table, String>,
    /// Runs a statement that writes, and undoes it. The statement must end when it
    /// [should yield](crate::should_yield), which is how we keep an endless statement out of the
    /// log.
    pub dry_run: fn(&mut S, &str) -> Result<(), String>,
    /// The statement runs on every node, like a method with `&mut self`.
    pub execute: fn(&mut S, &str) -> Result<Table, String>,
}

/// The result of a statement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Table {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// Each row has a value for each column.
    pub rows: Vec<Vec<Value>>,
    /// How many rows the statement inserted, updated or deleted.
    pub changed: u64,
}

/// One of SQL's values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Value {
    Null,
    Integer(i64),
    Real(f64),
    Text(String),
    Blob(Vec<u8>),
}
