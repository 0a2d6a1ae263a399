//! Replaces the SQL functions that would return something else on each node.
//!
//! Refusing them would not be enough, because SQLite does not ask the authorizer about a function
//! in a column's `DEFAULT`. So the clock and the random numbers come from [`Inputs`], which are the
//! same on every node.
//!
//! SQLite's own clock can only be replaced with a VFS, which takes unsafe code. Instead we wrap each
//! date function. The wrapper replaces `'now'` by the cluster time, and hands the arguments to the
//! built-in function on a second, empty connection. That way we need no calendar of our own.

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, ErrorCode, ffi, params_from_iter};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The most bytes in a value or a row. This is SQLite's default, which a build may change.
pub(crate) const MAX_LENGTH: i32 = 1_000_000_000;

/// A built-in function that reads the clock if its time value is `'now'`, or missing.
#[derive(Debug)]
pub(crate) struct DateFunction {
    pub(crate) name: &'static str,
    /// The positions of its time values. The arguments after them are modifiers.
    times: Range<usize>,
}

pub(crate) static DATE_FUNCTIONS: [DateFunction; 7] = [
    DateFunction { name: "date", times: 0..1 },
    DateFunction { name: "time", times: 0..1 },
    DateFunction { name: "datetime", times: 0..1 },
    DateFunction { name: "julianday", times: 0..1 },
    DateFunction { name: "unixepoch", times: 0..1 },
    DateFunction { name: "strftime", times: 1..2 },
    DateFunction { name: "timediff", times: 0..2 },
];

/// All that a statement may depend on, besides the database and its parameters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Inputs {
    /// The cluster time, in microseconds since 1970.
    pub(crate) time: u64,
    /// How many random numbers the database has drawn in its life.
    pub(crate) draws: u64,
}

impl Inputs {
    /// The next number of a SplitMix64 generator that is seeded with the time. Nodes with different
    /// releases must draw the same numbers, which the generators of `rand` do not promise.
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
#[derive(Debug)]
pub(crate) struct Environment {
    pub(crate) inputs: Inputs,
    /// The date functions that were given `'now'` since this was last cleared.
    pub(crate) clock_readers: BTreeSet<&'static str>,
    /// Why a function refused to run. SQLite passes on the text, but not the kind of error.
    pub(crate) refusal: Option<&'static str>,
    builtins: Connection,
}

#[derive(Clone, Debug)]
pub(crate) struct Functions(Arc<Mutex<Environment>>);

impl Functions {
    pub(crate) fn install(connection: &Connection) -> rusqlite::Result<Functions> {
        let functions = Functions(Arc::new(Mutex::new(Environment {
            inputs: Inputs::default(),
            clock_readers: BTreeSet::new(),
            refusal: None,
            builtins: Connection::open_in_memory()?,
        })));
        let volatile = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        // Without this flag, no index could be on `date(column)`. See `schema::indexed_functions`
        // for the price.
        let indexable = volatile | FunctionFlags::SQLITE_DETERMINISTIC;
        for function in &DATE_FUNCTIONS {
            let call = functions.bind(move |it, context| it.call_date_function(function, context));
            connection.create_scalar_function(function.name, -1, indexable, call)?;
        }
        for (name, builtin) in
            [("current_date", "date"), ("current_time", "time"), ("current_timestamp", "datetime")]
        {
            let call = functions.bind(move |it, _| it.call_builtin(builtin, &[it.now()?]));
            connection.create_scalar_function(name, 0, volatile, call)?;
        }
        // Like the built-in function, this never returns `i64::MIN`, at which `abs` would fail.
        let random = |it: &mut Environment, _: &Context<'_>| {
            Ok(Value::Integer(it.inputs.draw().cast_signed().max(-i64::MAX)))
        };
        connection.create_scalar_function("random", 0, volatile, functions.bind(random))?;
        let random_blob = functions.bind(Environment::random_blob);
        connection.create_scalar_function("randomblob", 1, volatile, random_blob)?;
        let total_changes = functions.bind(|it, _| {
            it.refuse(
                "total_changes() is not allowed, because it counts from the start of each node. \
                 Use changes()",
            )
        });
        connection.create_scalar_function("total_changes", 0, volatile, total_changes)?;
        Ok(functions)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Environment> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bind<F>(&self, function: F) -> impl Fn(&mut Context<'_>) -> rusqlite::Result<Value> + use<F>
    where
        F: Fn(&mut Environment, &Context<'_>) -> rusqlite::Result<Value>,
    {
        let functions = self.clone();
        move |context| function(&mut functions.lock(), context)
    }
}

impl Environment {
    fn call_date_function(
        &mut self, function: &DateFunction, context: &Context<'_>,
    ) -> rusqlite::Result<Value> {
        let mut arguments = Vec::new();
        for position in 0..context.len() {
            arguments.push(to_value(context.get_raw(position)));
        }
        if arguments.len() == function.times.start {
            arguments.push(Value::Text("now".into()));
        }
        let mut modifiers = arguments.iter().skip(function.times.end);
        if modifiers.any(|modifier| is_one_of(modifier, &["localtime", "utc"])) {
            return self.refuse(
                "the modifiers 'localtime' and 'utc' are not allowed, because the nodes may be in \
                 different time zones. Times are in UTC: add an offset such as '+2 hours'",
            );
        }
        let mut wants_fraction = false;
        for time in arguments.iter_mut().take(function.times.end).skip(function.times.start) {
            // As a time value, this modifier is short for `'now', 'subsec'`.
            let is_subsec = is_one_of(time, &["subsec", "subsecond"]);
            if is_subsec || is_one_of(time, &["now"]) {
                *time = self.now()?;
                wants_fraction |= is_subsec;
                self.clock_readers.insert(function.name);
            }
        }
        if wants_fraction && function.name != "timediff" {
            arguments.push(Value::Text("subsec".into()));
        }
        self.call_builtin(function.name, &arguments)
    }

    /// The cluster time as a time value, to the millisecond like SQLite's own clock.
    fn now(&self) -> rusqlite::Result<Value> {
        let seconds = (self.inputs.time / 1000) as f64 / 1000.0;
        let modifier = |text: &str| Value::Text(text.into());
        let arguments = [Value::Real(seconds), modifier("unixepoch"), modifier("subsec")];
        self.call_builtin("datetime", &arguments)
    }

    fn call_builtin(&self, name: &str, arguments: &[Value]) -> rusqlite::Result<Value> {
        let sql = format!("SELECT {name}({})", vec!["?"; arguments.len()].join(", "));
        let result = self.builtins.prepare_cached(&sql).and_then(|mut statement| {
            statement.query_row(params_from_iter(arguments), |row| Ok(to_value(row.get_ref(0)?)))
        });
        result.map_err(|error| match error.sqlite_error_code() {
            Some(ErrorCode::OutOfMemory) => bare_error(ffi::SQLITE_NOMEM),
            _ => error,
        })
    }

    fn random_blob(&mut self, context: &Context<'_>) -> rusqlite::Result<Value> {
        let length = match to_value(context.get_raw(0)) {
            Value::Integer(length) => length,
            other => {
                let cast = "SELECT coalesce(CAST(? AS INTEGER), 0)";
                self.builtins.query_row(cast, [other], |row| row.get(0))?
            }
        };
        if length > i64::from(MAX_LENGTH) {
            return Err(bare_error(ffi::SQLITE_TOOBIG));
        }
        let mut blob = vec![0; length.max(1) as usize];
        for chunk in blob.chunks_mut(size_of::<u64>()) {
            chunk.copy_from_slice(&self.inputs.draw().to_le_bytes()[..chunk.len()]);
        }
        Ok(Value::Blob(blob))
    }

    fn refuse(&mut self, reason: &'static str) -> rusqlite::Result<Value> {
        self.refusal = Some(reason);
        Err(bare_error(ffi::SQLITE_ERROR))
    }
}

/// An error without a message. If it had one, the statement would fail with `SQLITE_ERROR` instead
/// of this code.
fn bare_error(code: i32) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)
}

fn to_value(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into_owned()),
        ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
    }
}

/// Compares as the date functions do: a blob counts as text, which ends at its first zero byte.
fn is_one_of(value: &Value, words: &[&str]) -> bool {
    let bytes = match value {
        Value::Text(text) => text.as_bytes(),
        Value::Blob(blob) => blob,
        _ => return false,
    };
    let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    words.iter().any(|word| text.eq_ignore_ascii_case(word.as_bytes()))
}
