//! The SQL functions that we replace or add.
//!
//! Random numbers come from [`Inputs`], which are the same on every node. Of the math functions,
//! which rusqlite's build leaves out, we add those whose results IEEE 754 fixes to the last bit.

use crate::native::{self, PURE, VOLATILE};
use crate::sizes::{self, MAX_LENGTH};
use chacha20::ChaCha20;
use chacha20::cipher::{KeyIvInit, StreamCipher};
use little_raft_methods::macros::{Origin, Seed};
use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, ffi};
use std::f64::consts::PI;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// All that a statement may depend on, besides the database and its parameters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Inputs {
    /// The cluster time, in microseconds since 1970.
    pub(crate) time: u64,
    /// How many random numbers the database has generated in its lifetime.
    pub(crate) draws: u64,
    /// The seed for random numbers. It is `None` under version 1 of the rules (release 0.3).
    pub(crate) seed: Option<Seed>,
    /// The call's position in the log, which goes into the marks of the events that it pushes.
    pub(crate) origin: Origin,
}

impl Inputs {
    /// Fills a buffer of zeros with random bytes. With a seed, they are ChaCha20's key stream (RFC
    /// 8439), with a nonce that no other draw has.
    fn fill(&mut self, zeros: &mut [u8]) {
        let Some(seed) = self.seed else {
            for chunk in zeros.chunks_mut(size_of::<u64>()) {
                chunk.copy_from_slice(&self.draw_by_time().to_le_bytes()[..chunk.len()]);
            }
            return;
        };
        self.draws = self.draws.wrapping_add(1);
        let mut nonce = [0; 12];
        let (draw, call) = nonce.split_at_mut(size_of::<u64>());
        draw.copy_from_slice(&self.draws.to_le_bytes());
        call.copy_from_slice(&seed.calls.to_le_bytes());
        ChaCha20::new(&seed.key.into(), &nonce.into()).apply_keystream(zeros);
    }

    /// The next number of a SplitMix64 generator that is seeded with the time. Nodes with different
    /// releases must generate the same numbers, which the generators of `rand` do not promise.
    fn draw_by_time(&mut self) -> u64 {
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
            let mut bytes = [0; size_of::<i64>()];
            shared.inputs().fill(&mut bytes);
            Ok(i64::from_le_bytes(bytes).max(-i64::MAX))
        })?;
        let shared = functions.clone();
        connection.create_scalar_function("randomblob", 1, VOLATILE, move |context| {
            random_blob(&mut shared.inputs(), real(context, 0).unwrap_or_default())
        })?;
        native::install_zeroblob(connection)?;
        install_math(connection)?;
        Ok(functions)
    }

    pub(crate) fn inputs(&self) -> MutexGuard<'_, Inputs> {
        self.inputs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn random_blob(inputs: &mut Inputs, length: f64) -> rusqlite::Result<Vec<u8>> {
    if length > f64::from(MAX_LENGTH) || !sizes::admit_blob(length as u64) {
        // With a message, the statement would fail with `SQLITE_ERROR` instead of `SQLITE_TOOBIG`.
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_TOOBIG), None));
    }
    let mut blob = vec![0; length.max(1.0) as usize];
    inputs.fill(&mut blob);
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different releases must draw the same numbers, so these values must never change.
    #[test]
    fn a_seed_gives_the_key_stream_of_rfc_8439() {
        let seed = Seed { key: [0; 32], calls: 0 };
        let mut inputs = Inputs { draws: u64::MAX, seed: Some(seed), ..Inputs::default() };
        let start_of_first_vector = [0x76, 0xb8, 0xe0, 0xad, 0xa0, 0xf1, 0x3d, 0x90];
        assert_eq!(random_blob(&mut inputs, 8.0).unwrap(), start_of_first_vector);
    }

    #[test]
    fn without_a_seed_the_numbers_are_those_of_release_0_3() {
        let mut inputs = Inputs::default();
        let first_of_splitmix64 = 0xe220_a839_7b1d_cdaf_u64;
        assert_eq!(random_blob(&mut inputs, 8.0).unwrap(), first_of_splitmix64.to_le_bytes());
    }
}
