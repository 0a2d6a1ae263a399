//! The compact format, in which a command names the fields of each struct only once.
//!
//! ```text
//! 3 | value, with a `tag` before each part | hash of the types: u64 | digest: u64, or nothing
//! ```
//!
//! The reader nearly always has the same types as the writer, and only needs a cheap way to confirm
//! that. So it decodes the value, serializes it again, and compares the output with the input. If
//! they are equal, decoding has lost nothing. The writer runs the same test on what it has written.
//!
//! A decoded `HashMap` iterates in a different order, so comparing the bytes would fail. If a value
//! may contain such a collection, the writer appends a digest that ignores order, and the reader
//! compares digests instead.
//!
//! This format has no rules of its own for schema changes. On any [`Mismatch`], the reader
//! [translates](translate) the command into MessagePack and an inventory of its fields, and then
//! applies the rules of [`named`](crate::named). A writer that runs into a `Mismatch` falls back to
//! the named format. It also does so if a translation could not reconstruct the inventory, as for a
//! recursive type, `#[serde(flatten)]` or `#[serde(tag)]`.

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

/// The first byte of a compact command. [`Format`](crate::values::Format) uses the lower numbers.
pub(crate) const FORMAT: u8 = 3;

/// How deeply a value may be nested. Only recursive types come near this. The limit is far below
/// those of the named format, so a value that we translate to that format needs no second check.
const MAX_LEVELS: usize = 32;

/// The maximum length of a field's or a variant's name. Translating a command to the named format
/// repeats the name for every value, so this limit bounds how much the command can grow.
const MAX_NAME_BYTES: usize = 64;

/// The first byte of each part of a value. Lengths and numbers are varints, and a name is prefixed
/// with a one-byte length. As in MessagePack, `Some` and newtypes are written as their inner value.
mod tag {
    /// A number up to `MAX_SMALL` takes one byte, which serves as both its tag and its value.
    pub(super) const MAX_SMALL: u8 = 0x7f;
    /// `None` or `()`.
    pub(super) const NIL: u8 = 0x80;
    pub(super) const FALSE: u8 = 0x81;
    pub(super) const TRUE: u8 = 0x82;
    pub(super) const UNSIGNED: u8 = 0x83;
    /// A negative number, which follows with its bits inverted.
    pub(super) const NEGATIVE: u8 = 0x84;
    pub(super) const F32: u8 = 0x85;
    pub(super) const F64: u8 = 0x86;
    pub(super) const TEXT: u8 = 0x87;
    /// A byte string. We also use this tag for a `Vec<u8>` and for a 128-bit number.
    pub(super) const BYTES: u8 = 0x88;
    pub(super) const LIST: u8 = 0x89;
    pub(super) const TUPLE: u8 = 0x8a;
    pub(super) const MAP: u8 = 0x8b;
    pub(super) const UNIT_VARIANT: u8 = 0x8c;
    /// A variant with data. Its name and its value follow.
    pub(super) const VARIANT: u8 = 0x8d;
    /// The first occurrence of a struct: field names and values alternate up to `END`. The struct
    /// then gets the next free number, by which `STRUCT` refers to it.
    pub(super) const NEW_STRUCT: u8 = 0x8e;
    /// A later occurrence of a struct: one byte with its number, and then a value for each field.
    pub(super) const STRUCT: u8 = 0x8f;
    /// Stands for the value of a field that `skip_serializing_if` has left out.
    pub(super) const SKIPPED: u8 = 0x90;
    pub(super) const END: u8 = 0xff;
}

/// The value or the bytes don't fit the compact format. This error has no details, because the
/// caller falls back to the named format, which reports any real problem.
#[derive(Debug)]
pub(crate) struct Mismatch;

/// Encodes a value, and fails unless it decodes to the same value.
pub(crate) fn encode<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, Mismatch> {
    let mut bytes = Vec::with_capacity(USUAL_SIZE);
    bytes.push(FORMAT);
    let written = storing(|| writer::write(value, bytes))?;
    let mut bytes = written.output;
    if written.may_change_order {
        // Some types write extra fields while `is_storing` is true. The digest that `decode`
        // compares would miss those fields, but a reader that translates the command to the named
        // format would count them. So we check that the value has none: it must serialize to the
        // same bytes outside of `storing`.
        compare(value, &bytes[1..])?;
        bytes.extend(digest_of(value).map_err(|_| Mismatch)?.to_le_bytes());
    }
    decode::<V>(&bytes[1..])?;
    Ok(bytes)
}

/// Decodes what follows the format byte, and fails unless the result is the value that was written.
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
