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

use crate::defaults::{has_default, is_default_unknown, learn_defaults};
use crate::nesting::check_depth;
use crate::structure::{Between, Field, Structure, structure_of, structure_with_fields};
use crate::values::{Format, MAX_DEPTH, message, pack_with_structure};
use crate::values::{read_back, unpack, write_message_pack, write_value};
use rmp_serde::config::BytesMode;
use rmpv::Value;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};

/// Serde reads and writes a few bytes at a time, so a file needs a buffer. Its size is arbitrary.
const BUFFER_BYTES: usize = 64 << 10;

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
    let mut bytes = pack_with_structure(value, structure, |bytes| read_back::<V>(bytes))?;
    learn_defaults::<V>(&fields, &mut bytes);
    Ok(add_footer::<V>(bytes, version, structure, &fields))
}

/// Like [`encode`], but for a large value. It goes straight into `file`, from the current position
/// on, and is dropped before the check, so that it is never in memory twice.
///
/// # Errors
/// If the file fails, and otherwise as for [`encode`]. It also fails for a few unusual values that
/// [`encode`] can handle, because there is no value left with which to try a second format.
pub fn encode_and_drop<V: Serialize + DeserializeOwned>(
    value: V, version: u32, file: &mut (impl Read + Write + Seek),
) -> io::Result<()> {
    let (structure, fields) =
        structure_with_fields(&value, MAX_DEPTH, usize::MAX).map_err(io::Error::other)?;
    if structure.has_nested_none {
        return file.write_all(&encode(&value, version).map_err(io::Error::other)?);
    }
    let start = file.stream_position()?;
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, &mut *file);
    writer.write_all(&[Format::MessagePack as u8])?;
    write_message_pack(&value, BytesMode::ForceIterables, &mut writer).map_err(io::Error::other)?;
    writer.into_inner().map_err(|error| error.into_error())?;
    drop(value);

    file.seek(SeekFrom::Start(start + 1))?;
    let copy: V = read_message_pack(BufReader::with_capacity(BUFFER_BYTES, &mut *file))?;
    if structure_of(&copy, Between::RoundTrip, MAX_DEPTH).map(|it| it.digest)
        != Ok(structure.digest)
    {
        return Err(io::Error::other("it would come back changed"));
    }
    drop(copy);
    if fields.iter().any(is_default_unknown::<V>) {
        let mut written = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        file.read_to_end(&mut written)?;
        learn_defaults::<V>(&fields, &mut written);
    }
    file.seek(SeekFrom::End(0))?;
    file.write_all(&add_footer::<V>(Vec::new(), version, structure, &fields))
}

fn read_message_pack<V: DeserializeOwned>(from: impl Read) -> io::Result<V> {
    let mut from = rmp_serde::Deserializer::new(from).with_human_readable();
    from.set_max_depth(MAX_DEPTH);
    V::deserialize(&mut from).map_err(io::Error::other)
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
    // RON's parser has a limit of its own. Each level of an enum takes two bytes or more, so a
    // short value needs no check either.
    if let Some(bytes) = written.strip_prefix(&[Format::MessagePack as u8])
        && bytes.len() > 4 * MAX_DEPTH
    {
        check_depth(bytes, MAX_DEPTH).map_err(message)?;
    }
    let value: V = unpack(written)?;
    if footer.version < version
        || structure_of(&value, Between::RoundTrip, MAX_DEPTH)?.digest == footer.digest
    {
        return Ok(value);
    }
    let format = if written.first() == Some(&(Format::Ron as u8)) {
        Format::Ron
    } else {
        Format::MessagePack
    };
    let reread = tree(&write_value(&value, format, BytesMode::ForceIterables)?)?;
    compare(&tree(written)?, &reread, &footer.defaulted)?;
    Ok(value)
}

fn add_footer<V>(bytes: Vec<u8>, version: u32, structure: Structure, fields: &[Field]) -> Vec<u8> {
    let mut defaulted = Vec::new();
    let mut others = Vec::new();
    for field in fields {
        if has_default::<V>(field) {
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
