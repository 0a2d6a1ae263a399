//! The SQL functions that we replace or add.
//!
//! Random numbers come from [`Inputs`], which are the same on every node. Of the math functions,
//! which rusqlite's build leaves out, we add those whose results IEEE 754 fixes to the last bit.

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, ffi};
use std::f64::consts::PI;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const VOLATILE: FunctionFlags = FunctionFlags::SQLITE_UTF8.union(FunctionFlags::SQLITE_INNOCUOUS);
/// The flags of a function that may be used in an index.
pub(crate) const PURE: FunctionFlags = VOLATILE.union(FunctionFlags::SQLITE_DETERMINISTIC);

/// The most bytes in a value or a row. This is SQLite's default, which a build may change.
pub(crate) const MAX_LENGTH: i32 = 1_000_000_000;

/// All that a statement may depend on, besides the database and its parameters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Inputs {
    /// The cluster time, in microseconds since 1970.
    pub(crate) time: u64,
    /// How many random numbers the database has generated in its lifetime.
    pub(crate) draws: u64,
}

impl Inputs {
    /// The next number of a SplitMix64 generator that is seeded with the time. Nodes with different
    /// releases must generate the same numbers, which the generators of `rand` do not promise.
    fn draw(&mut self) -> u64 {
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
        self.draws = self.draws.wrapping_add(1);
        scramble(scramble(self.time).wrapping_add(self.draws.wrapping_mul(GOLDEN_RATIO)))
    }
}

/// The output function of SplitMix64 (Steele, Lea and Flood, 2014), with its usual constants.
fn scramble(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// What the functions of one connection share with the code that runs its statements.
#[derive(Clone, Debug, Default)]
pub(crate) struct Functions {
    inputs: Arc<Mutex<Inputs>>,
}

impl Functions {
    pub(crate) fn install(connection: &Connection) -> rusqlite::Result<Functions> {
        let functions = Functions::default();
        let shared = functions.clone();
        // Like the built-in function, this never returns `i64::MIN`, at which `abs` would fail.
        connection.create_scalar_function("random", 0, VOLATILE, move |_| {
            Ok(shared.inputs().draw().cast_signed().max(-i64::MAX))
        })?;
        let shared = functions.clone();
        connection.create_scalar_function("randomblob", 1, VOLATILE, move |context| {
            random_blob(&mut shared.inputs(), real(context, 0).unwrap_or_default())
        })?;
        install_math(connection)?;
        Ok(functions)
    }

    pub(crate) fn inputs(&self) -> MutexGuard<'_, Inputs> {
        self.inputs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn random_blob(inputs: &mut Inputs, length: f64) -> rusqlite::Result<Vec<u8>> {
    if length > f64::from(MAX_LENGTH) {
        // With a message, the statement would fail with `SQLITE_ERROR` instead of `SQLITE_TOOBIG`.
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_TOOBIG), None));
    }
    let mut blob = vec![0; length.max(1.0) as usize];
    for chunk in blob.chunks_mut(size_of::<u64>()) {
        chunk.copy_from_slice(&inputs.draw().to_le_bytes()[..chunk.len()]);
    }
    Ok(blob)
}

/// Adds the math functions, which follow <https://sqlite.org/lang_mathfunc.html>. SQLite turns a
/// NaN into `NULL`.
fn install_math(connection: &Connection) -> rusqlite::Result<()> {
    let add_rounding = |name: &str, round: fn(f64) -> f64| {
        connection.create_scalar_function(name, 1, PURE, move |context| match number(context, 0) {
            Value::Real(real) => Ok(Value::Real(round(real))),
            other => Ok(other),
        })
    };
    add_rounding("floor", f64::floor)?;
    add_rounding("ceil", f64::ceil)?;
    add_rounding("ceiling", f64::ceil)?;
    add_rounding("trunc", f64::trunc)?;
    let add = |name: &str, arguments: i32, function: fn(&Context<'_>) -> Option<f64>| {
        connection
            .create_scalar_function(name, arguments, PURE, move |context| Ok(function(context)))
    };
    add("sqrt", 1, |context| Some(real(context, 0)?.sqrt()))?;
    add("mod", 2, |context| Some(real(context, 0)? % real(context, 1)?))?;
    add("degrees", 1, |context| Some(real(context, 0)? * (180.0 / PI)))?;
    add("radians", 1, |context| Some(real(context, 0)? * (PI / 180.0)))?;
    add("pi", 0, |_| Some(PI))
}

/// Reads an argument that is a number, or a string that contains a number. Anything else gives
/// `NULL`.
fn number(context: &Context<'_>, position: usize) -> Value {
    match context.get_raw(position) {
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        // Rust would also parse "inf" and "NaN".
        ValueRef::Text(text) if text.iter().any(u8::is_ascii_digit) => {
            let text = String::from_utf8_lossy(text.trim_ascii());
            text.parse()
                .map(Value::Integer)
                .or(text.parse().map(Value::Real))
                .unwrap_or(Value::Null)
        }
        _ => Value::Null,
    }
}

fn real(context: &Context<'_>, position: usize) -> Option<f64> {
    match number(context, position) {
        Value::Integer(integer) => Some(integer as f64),
        Value::Real(real) => Some(real),
        _ => None,
    }
}
