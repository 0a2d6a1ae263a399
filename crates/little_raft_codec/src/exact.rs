//! Encodes a value so that another version of the program either reads it exactly, or knows that it
//! cannot.
//!
//! Names alone are not enough for that. Suppose that a new version adds `dry_run` to a command. An
//! old replica would skip the field that it does not know, and carry the command out for real. So
//! the reader has to prove that it has lost nothing, and a [`Footer`] helps it do that:
//!
//! ```text
//! value, as `values` writes it | footer, in postcard | length of the footer: u32
//! ```
//!
//! Nearly always the reader has the same types, and finds the writer's digest. If it does not, it
//! encodes the value again, and checks that everything that was written is still there. It may only
//! lack the fields that had their default value, because the writer would have filled those in by
//! itself. Without that exception, the first command from an upgraded replica would be too new for
//! all the others.

use crate::nesting::check_depth;
use crate::structure::{Between, Field, Structure, structure_of, structure_with_fields};
use crate::values::{Format, MAX_DEPTH, message, pack_with_structure};
use crate::values::{read_back, unpack, write_value};
use rmp_serde::config::BytesMode;
use rmpv::Value;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::any::type_name;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Mutex, PoisonError};

/// Why a value cannot be encoded or decoded. The text is the reason, such as "it is nested too
/// deeply".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(String);

#[derive(Serialize, Deserialize)]
struct Footer {
    /// The version of the program that wrote the value.
    version: u32,
    digest: u64,
    /// The names of the fields that have their default value wherever they occur.
    defaulted: Vec<String>,
}

/// Encodes a value with the names of its fields and variants, and checks that it can be decoded.
/// `version` is that of your program; see [`decode`].
///
/// # Errors
/// If the value cannot be serialized, would come back changed, or is nested more than 128 levels
/// deep. Each struct, tuple, enum, collection and `Some` counts as a level.
pub fn encode<V: Serialize + DeserializeOwned>(value: &V, version: u32) -> Result<Vec<u8>, Error> {
    let (structure, fields) = structure_with_fields(value, MAX_DEPTH, usize::MAX)?;
    let bytes = pack_with_structure(value, structure, |bytes| read_back::<V>(bytes))?;
    Ok(add_footer::<V>(bytes, version, structure, &fields))
}

/// Like [`encode`], but drops the value before the check, so that a large one is never in memory
/// twice.
///
/// # Errors
/// The same as for [`encode`]. It also fails for a few unusual values that [`encode`] can handle,
/// because there is no value left with which to try a second format.
pub fn encode_and_drop<V: Serialize + DeserializeOwned>(
    value: V, version: u32,
) -> Result<Vec<u8>, Error> {
    let (structure, fields) = structure_with_fields(&value, MAX_DEPTH, usize::MAX)?;
    let bytes = write_value(&value, Format::MessagePack, BytesMode::ForceIterables)?;
    drop(value);
    if read_back::<V>(&bytes)? != structure.digest {
        return Err(Error("it would come back changed".into()));
    }
    Ok(add_footer::<V>(bytes, version, structure, &fields))
}

/// Decodes a value, and makes sure that nothing is lost in doing so.
///
/// You may want to lose something, for example because you have removed or renamed a field. To say
/// so, raise your `version`. Whatever a lower version wrote is read just as your `Deserialize`
/// implementation sees fit.
///
/// # Errors
/// If the bytes are not a value of this type, or if they contain something that the type cannot
/// hold, such as a field that it does not have.
pub fn decode<V: Serialize + DeserializeOwned>(bytes: &[u8], version: u32) -> Result<V, Error> {
    let (written, footer) =
        split_footer(bytes).ok_or(Error("it is not an encoded value".into()))?;
    // RON's parser has a limit of its own.
    if let Some(bytes) = written.strip_prefix(&[Format::MessagePack as u8]) {
        check_depth(bytes, MAX_DEPTH).map_err(message)?;
    }
    let value: V = unpack(written)?;
    if footer.version < version
        || structure_of(&value, Between::RoundTrip, MAX_DEPTH)?.digest == footer.digest
    {
        return Ok(value);
    }
    let format = if is_ron(written) { Format::Ron } else { Format::MessagePack };
    let reread = tree(&write_value(&value, format, BytesMode::ForceIterables)?)?;
    compare(&tree(written)?, &reread, &footer.defaulted)?;
    Ok(value)
}

fn add_footer<V: Serialize + DeserializeOwned>(
    mut bytes: Vec<u8>, version: u32, structure: Structure, fields: &[Field],
) -> Vec<u8> {
    let mut defaulted = Vec::new();
    let mut others = Vec::new();
    for field in fields {
        let has_default =
            field.digest.is_some() && field.digest == default_digest::<V>(field, &mut bytes);
        if has_default {
            defaulted.push(field.name.to_string());
        } else {
            others.push(field.name);
        }
    }
    // The reader only sees names, and two structs may have a field of the same name.
    defaulted.retain(|name| !others.contains(&name.as_str()));
    let start = bytes.len();
    let footer = Footer { version, digest: structure.digest, defaulted };
    let mut bytes = postcard::to_extend(&footer, bytes).expect("postcard supports a footer");
    let length = (bytes.len() - start) as u32;
    bytes.extend(length.to_le_bytes());
    bytes
}

fn split_footer(bytes: &[u8]) -> Option<(&[u8], Footer)> {
    let (rest, length) = bytes.split_last_chunk()?;
    let start = rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?;
    let (value, footer) = rest.split_at(start);
    Some((value, postcard::from_bytes(footer).ok()?))
}

fn is_ron(written: &[u8]) -> bool {
    written.first() == Some(&(Format::Ron as u8))
}

/// The digest of the value that a field gets if it is missing, or `None` if it has no default.
/// `written` must be an encoded `V` that contains the field.
fn default_digest<V: Serialize + DeserializeOwned>(
    field: &Field, written: &mut [u8],
) -> Option<u64> {
    /// The names of a field, of its struct, and of the type in which we found it.
    type Key = [&'static str; 3];
    static KNOWN: Mutex<BTreeMap<Key, Option<u64>>> = Mutex::new(BTreeMap::new());
    let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let key = [field.name, field.parent, type_name::<V>()];
    if let Some(digest) = known().get(&key) {
        return *digest;
    }
    if is_ron(written) {
        return None;
    }
    let digest = find_default::<V>(field, written);
    known().insert(key, digest);
    digest
}

/// Serde has no way to ask for a field's default, so we find out by experiment: we misspell its name
/// in the bytes, decode them, and see what takes its place.
fn find_default<V: Serialize + DeserializeOwned>(field: &Field, written: &mut [u8]) -> Option<u64> {
    let name = rmp_serde::to_vec(field.name).ok()?;
    let starts = memchr::memmem::find_iter(written, &name);
    let last_letters = Vec::from_iter(starts.map(|start| start + name.len() - 1));
    for position in &last_letters {
        written[*position] = 0;
    }
    let without_field = unpack::<V>(written);
    for position in &last_letters {
        written[*position] = name[name.len() - 1];
    }
    let (_, fields) = structure_with_fields(&without_field.ok()?, MAX_DEPTH, usize::MAX).ok()?;
    let is_same = |other: &&Field| other.parent == field.parent && other.name == field.name;
    fields.iter().find(is_same)?.digest
}

/// Decodes a value without knowing its type.
fn tree(written: &[u8]) -> Result<Value, String> {
    // Without its type, an enum counts as a level, so `unpack` would be too strict about the depth.
    match written.strip_prefix(&[Format::MessagePack as u8]) {
        Some(bytes) => rmp_serde::from_slice(bytes).map_err(message),
        None => unpack(written),
    }
}

/// Fails unless `reread` has everything that `written` has, apart from the `defaulted` fields.
fn compare(written: &Value, reread: &Value, defaulted: &[String]) -> Result<(), String> {
    match (written, reread) {
        (Value::Map(written), Value::Map(reread)) => compare_maps(written, reread, defaulted),
        (Value::Array(written), Value::Array(reread)) if written.len() <= reread.len() => {
            // A `HashSet` comes back in another order.
            compare_lists(written, reread, defaulted)
                .or_else(|_| compare_lists(sorted(written), sorted(reread), defaulted))
        }
        // A list of small numbers is written as a binary string if their type is `u8`.
        (Value::Binary(bytes), Value::Array(_)) => compare(&numbers(bytes), reread, defaulted),
        (Value::Array(_), Value::Binary(bytes)) => compare(written, &numbers(bytes), defaulted),
        _ if written == reread || is_same_number(written, reread) => Ok(()),
        _ => Err("a part of it would be changed by this program's types".into()),
    }
}

fn compare_maps(
    written: &[(Value, Value)], reread: &[(Value, Value)], defaulted: &[String],
) -> Result<(), String> {
    let reread: HashMap<_, _> = reread.iter().map(|(key, value)| (to_bytes(key), value)).collect();
    for (key, value) in written {
        match reread.get(&to_bytes(key)) {
            Some(copy) => compare(value, copy, defaulted)?,
            None if defaulted.iter().any(|name| key.as_str() == Some(name)) => {}
            None => return Err(format!("it has a field {key} that this program lacks")),
        }
    }
    Ok(())
}

fn compare_lists<'a>(
    written: impl IntoIterator<Item = &'a Value>, reread: impl IntoIterator<Item = &'a Value>,
    defaulted: &[String],
) -> Result<(), String> {
    for (element, copy) in written.into_iter().zip(reread) {
        compare(element, copy, defaulted)?;
    }
    Ok(())
}

fn sorted(list: &[Value]) -> Vec<&Value> {
    let mut sorted = Vec::from_iter(list);
    sorted.sort_by_cached_key(|element| to_bytes(element));
    sorted
}

fn numbers(bytes: &[u8]) -> Value {
    bytes.iter().copied().collect()
}

/// Whether two numbers are equal, although their types may differ.
fn is_same_number(one: &Value, other: &Value) -> bool {
    // Above this, an `f64` has to round some integers.
    const MAX_EXACT: u64 = 1 << f64::MANTISSA_DIGITS;
    let to_bits = |number: &Value| {
        let is_exact = match number {
            Value::Integer(integer) => integer.as_i64()?.unsigned_abs() <= MAX_EXACT,
            _ => true,
        };
        if is_exact { number.as_f64().map(f64::to_bits) } else { None }
    };
    to_bits(one).is_some() && to_bits(one) == to_bits(other)
}

fn to_bytes(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, value).expect("writing to memory cannot fail");
    bytes
}

impl From<String> for Error {
    fn from(reason: String) -> Error {
        Error(reason)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Error(reason) = self;
        f.write_str(reason)
    }
}

impl std::error::Error for Error {}
