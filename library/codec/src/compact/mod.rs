//! The compact format, in which a command names the fields of each struct only once.
//!
//! ```text
//! 3 | value, with a `tag` before each part | hash of the types: u64 | digest: u64, or nothing
//! ```
//!
//! Nearly always, the reader has the writer's types, and all it needs is a cheap proof of that. So
//! it reads the value, serializes it again, and compares the result with the bytes as it goes. If
//! they are equal, it has lost nothing. The writer puts its own read-back to the same test.
//!
//! A `HashMap` comes back in another order, so its bytes prove nothing. If a value may have such a
//! collection, the writer appends the digest, and we compare that instead.
//!
//! This format has no rules of its own for types that change. On any [`Mismatch`], a reader
//! [translates](translate) the command into MessagePack and an inventory, and the rules of
//! [`named`](crate::named) decide. A writer that runs into a `Mismatch` uses the named format in the
//! first place. That also happens if the translation could not restore the inventory, as for a
//! recursive type, `flatten` or `tag`.

mod input;
mod output;
mod reader;
mod translation;
mod writer;

pub(crate) use translation::{Translation, translate};

use crate::values::{USUAL_SIZE, digest_of, storing};
use input::Input;
use output::Comparison;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;

/// The first byte, which follows those of [`Format`](crate::values::Format).
pub(crate) const FORMAT: u8 = 3;

/// How deeply a value may be nested. Only recursive types come near this, and it is so far below
/// the limits of the named format that they need no second look.
const MAX_LEVELS: usize = 32;

/// A translation repeats each name for each value, so this limits how much larger it can get.
const MAX_NAME_BYTES: usize = 64;

/// The first byte of each part of a value. Lengths and numbers are varints, and a name has a byte
/// for its length. `Some` and newtypes leave no trace, as in MessagePack.
mod tag {
    /// A number up to this one is its own tag.
    pub(super) const MAX_SMALL: u8 = 0x7f;
    /// `None` or `()`.
    pub(super) const NIL: u8 = 0x80;
    pub(super) const FALSE: u8 = 0x81;
    pub(super) const TRUE: u8 = 0x82;
    pub(super) const UNSIGNED: u8 = 0x83;
    /// The number follows with its bits inverted.
    pub(super) const NEGATIVE: u8 = 0x84;
    pub(super) const F32: u8 = 0x85;
    pub(super) const F64: u8 = 0x86;
    pub(super) const TEXT: u8 = 0x87;
    /// Also a `Vec<u8>`, or a number of 128 bits.
    pub(super) const BYTES: u8 = 0x88;
    pub(super) const LIST: u8 = 0x89;
    pub(super) const TUPLE: u8 = 0x8a;
    pub(super) const MAP: u8 = 0x8b;
    pub(super) const UNIT_VARIANT: u8 = 0x8c;
    /// A name and a value follow.
    pub(super) const VARIANT: u8 = 0x8d;
    /// Names and values alternate up to `END`, where this list of names gets the next number.
    pub(super) const NEW_STRUCT: u8 = 0x8e;
    /// A byte follows with the number of a list of names, and then a value for each name.
    pub(super) const STRUCT: u8 = 0x8f;
    /// Stands for the value of a field that `skip_serializing_if` has left out.
    pub(super) const SKIPPED: u8 = 0x90;
    pub(super) const END: u8 = 0xff;
}

/// The quick way has failed. We keep no reason, because the named format then finds it again.
#[derive(Debug)]
pub(crate) struct Mismatch;

/// Encodes a value, if it comes back unchanged.
pub(crate) fn encode<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, Mismatch> {
    let mut bytes = Vec::with_capacity(USUAL_SIZE);
    bytes.push(FORMAT);
    let written = storing(|| writer::write(value, bytes))?;
    let mut bytes = written.output;
    if written.may_change_order {
        // No inventory may have the fields that a type only adds while `is_storing` holds.
        compare(value, &bytes[1..])?;
        bytes.extend(digest_of(value).map_err(|_| Mismatch)?.to_le_bytes());
    }
    decode::<V>(&bytes[1..])?;
    Ok(bytes)
}

/// Decodes what follows the first byte, if that results in the writer's value.
pub(crate) fn decode<V: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<V, Mismatch> {
    let (value, rest) = storing(|| reader::read::<V>(Input::new(bytes)))?;
    match rest.into_digest()? {
        None => compare(&value, bytes)?,
        Some(digest) => require(digest_of(&value) == Ok(digest))?,
    }
    Ok(value)
}

/// Fails unless we would write exactly these bytes for the value.
fn compare(value: &impl Serialize, bytes: &[u8]) -> Result<(), Mismatch> {
    require(writer::write(value, Comparison::new(bytes))?.output.is_complete())
}

#[inline]
fn require(condition: bool) -> Result<(), Mismatch> {
    if condition { Ok(()) } else { Err(Mismatch) }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("it does not fit the compact format")
    }
}

impl std::error::Error for Mismatch {}

impl serde::ser::Error for Mismatch {
    fn custom<T: fmt::Display>(_: T) -> Mismatch {
        Mismatch
    }
}

impl serde::de::Error for Mismatch {
    fn custom<T: fmt::Display>(_: T) -> Mismatch {
        Mismatch
    }
}
