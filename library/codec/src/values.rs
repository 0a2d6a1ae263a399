//! Encodes the user's values: arguments, results and the state.
//!
//! We write the names of fields and variants along with the values, so that a new version of a
//! program can read what an old one wrote.
//!
//! Serde does not promise that a type can read back what it has written, and no one format works
//! for every type. MessagePack is fast, but writes `Some(None)` just like `None`. RON keeps those
//! apart, but is slow and fails on some types that were designed for JSON. So whoever writes a
//! value also decodes it again and compares the structural hashes, and falls back to the next
//! format if they differ.

use crate::nesting::check_new_arguments;
use crate::structure::{Between, Field, Structure, structure_of, structure_with_fields};
use rmp_serde::config::BytesMode;
use ron::extensions::Extensions;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::io::{self, BufReader, BufWriter, Read, Write};

/// The maximum nesting depth of arguments and results. Without a limit, a recursive type could
/// overflow the stack. The value is arbitrary.
pub const MAX_DEPTH: usize = 128;
/// The maximum nesting depth of a state. It can be much higher than `MAX_DEPTH`, because the
/// runtime only handles states on threads with a 64 MB stack, which is sized for this many levels.
const MAX_STATE_DEPTH: usize = 10_000;

/// The initial capacity of a buffer for arguments or a result. Most of them fit.
const USUAL_SIZE: usize = 64;

/// The explanation for a reply that has no result at all.
const FORGOTTEN: &str = "it was lost in transit, and the nodes have since forgotten it to make \
                         room for newer results. Raise --memory-budget to keep more of them";

/// The format of encoded arguments or an encoded result, stored in the first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// MessagePack, with structs written as maps so that they include the names of their fields.
    MessagePack = 1,
    /// RON, which is slow but keeps `Some(None)` and `None` apart.
    Ron = 2,
    /// The result of a call could not be encoded in either format. The reason follows as text.
    Failed = 3,
}

/// The encodings that we try for arguments and results, in order. The first one writes a sequence
/// of bytes as one binary string, which is fast, but some types cannot read that back.
pub(crate) const ATTEMPTS: [(Format, BytesMode); 3] = [
    (Format::MessagePack, BytesMode::ForceIterables),
    (Format::MessagePack, BytesMode::Normal),
    (Format::Ron, BytesMode::Normal),
];

pub(crate) fn message(error: impl ToString) -> String {
    error.to_string()
}

pub(crate) fn write_message_pack<V: Serialize + ?Sized>(
    value: &V, mode: BytesMode, to: &mut impl Write,
) -> Result<(), String> {
    // Serde always decodes enums with a `tag` as human-readable, so we have to write them that way.
    let to = rmp_serde::Serializer::new(to).with_struct_map().with_human_readable();
    value.serialize(&mut to.with_bytes(mode)).map_err(message)
}

/// Encodes arguments or a result in a format from which the receiver will decode the same value.
/// `read_back` must decode the bytes the way the receiver will, and return the digest of what it
/// got.
///
/// # Errors
/// If the value does not survive any format. The text says why.
pub fn pack<V: Serialize + ?Sized>(
    value: &V, read_back: impl Fn(&[u8]) -> Result<u64, String>,
) -> Result<Vec<u8>, String> {
    pack_with_structure(value, structure_of(value, Between::RoundTrip, MAX_DEPTH)?, read_back)
}

fn pack_with_structure<V: Serialize + ?Sized>(
    value: &V, original: Structure, read_back: impl Fn(&[u8]) -> Result<u64, String>,
) -> Result<Vec<u8>, String> {
    let mut first_error = None;
    for (format, mode) in ATTEMPTS {
        let written = write_value(value, format, mode);
        match written.and_then(|bytes| Ok((read_back(&bytes)?, bytes))) {
            Ok((copy, bytes)) if copy == original.digest => return Ok(bytes),
            Ok(_) => first_error = first_error.or(Some("it would arrive changed".to_string())),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_default())
}

/// Encodes arguments when we don't know which types the receiver will decode them into, and so
/// cannot check that they survive.
pub fn pack_untyped<V: Serialize + ?Sized>(value: &V) -> Result<Vec<u8>, String> {
    let original = structure_of(value, Between::RoundTrip, MAX_DEPTH)?;
    if original.has_nested_none {
        return write_value(value, Format::Ron, BytesMode::Normal);
    }
    pack_with_structure(value, original, |_| Ok(original.digest))
}

/// The encoding of `()`, which serves as the arguments of a method that has none, and as the result
/// of a change to the cluster.
pub fn packed_unit() -> Vec<u8> {
    or_failed(pack_untyped(&()))
}

pub(crate) fn write_value<V: Serialize + ?Sized>(
    value: &V, format: Format, mode: BytesMode,
) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(USUAL_SIZE);
    bytes.push(format as u8);
    match format {
        Format::Ron => ron::Options::default().to_io_writer(&mut bytes, value).map_err(message)?,
        _ => write_message_pack(value, mode, &mut bytes)?,
    }
    Ok(bytes)
}

/// Decodes RON. If that fails, we retry with implicit `Some`, because a field may have become an
/// `Option` since it was written.
fn read_ron<'a, V: Deserialize<'a>>(format: ron::Options, text: &'a [u8]) -> Result<V, String> {
    let with_options = format.clone().with_default_extension(Extensions::IMPLICIT_SOME);
    format.from_bytes(text).or_else(|_| with_options.from_bytes(text)).map_err(message)
}

/// Turns an encoding error into a value that carries the error, so that the reader learns about it.
pub fn or_failed(packed: Result<Vec<u8>, String>) -> Vec<u8> {
    packed.unwrap_or_else(|error| [&[Format::Failed as u8], error.as_bytes()].concat())
}

/// Returns `result` if it is shorter than `limit` bytes, and otherwise an encoded error that says
/// that it is too large.
pub fn within_limit(result: &[u8], limit: usize) -> Cow<'_, [u8]> {
    if result.len() < limit {
        return result.into();
    }
    let megabytes = limit.div_ceil(1 << 20);
    or_failed(Err(format!("it is {megabytes} MB or larger: return it in parts"))).into()
}

/// Decodes arguments or a result.
///
/// # Errors
/// If the bytes are not a value of this type. The text says why.
pub fn unpack<'a, V: Deserialize<'a>>(bytes: &'a [u8]) -> Result<V, String> {
    match bytes.split_first() {
        Some((&format, bytes)) if format == Format::MessagePack as u8 => {
            check_new_arguments(bytes, MAX_DEPTH).map_err(message)?;
            let mut from = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
            from.set_max_depth(MAX_DEPTH);
            V::deserialize(&mut from).map_err(message)
        }
        Some((&format, bytes)) if format == Format::Ron as u8 => {
            read_ron(ron::Options::default(), bytes)
        }
        Some((&format, error)) if format == Format::Failed as u8 => {
            Err(String::from_utf8_lossy(error).into_owned())
        }
        // Even `()` has a format byte, so an empty slice is never a value. It is what a session
        // replies with once it has evicted the result.
        None => Err(FORGOTTEN.to_string()),
        _ => Err("it has an unknown format".to_string()),
    }
}

/// Decodes arguments or a result, and returns their digest for comparison with the original.
pub fn read_back<'a, V: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<u64, String> {
    Ok(structure_of(&unpack::<V>(bytes)?, Between::RoundTrip, MAX_DEPTH)?.digest)
}

/// The structural hash of arguments or a result, which is the same in all versions of a program.
/// Returns 0 if the value cannot be serialized.
pub fn value_digest<V: Serialize + ?Sized>(value: &V) -> u64 {
    structure_of(value, Between::Versions, MAX_DEPTH).map_or(0, |structure| structure.digest)
}

/// Checks that one argument survives a serialization round trip. `read_back` must decode it the way
/// its receiver will.
pub fn try_argument<V: Serialize + ?Sized>(
    value: &V, read_back: impl Fn(&[u8]) -> Result<u64, String>,
) -> Result<(), String> {
    pack(value, read_back).map(drop)
}

/// Wraps bytes so that serde writes them as one binary string rather than as a list of numbers.
pub fn as_bytes(bytes: &[u8]) -> &serde_bytes::Bytes {
    serde_bytes::Bytes::new(bytes)
}

/// The first byte of a state in MessagePack. MessagePack itself never uses this byte, and it is not
/// valid UTF-8, so RON cannot start with it either.
const MESSAGE_PACK_STATE: u8 = 0xc1;

/// Written after a state, so that whoever loads it can check that it came back unchanged.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Footer {
    digest: u64,
    /// Every field in the state, paired with the name of its struct or variant.
    fields: Vec<(String, String)>,
}

impl Footer {
    fn new(structure: Structure, fields: Vec<Field>) -> Footer {
        let owned = |(name, field): Field| (name.to_string(), field.to_string());
        Footer { digest: structure.digest, fields: fields.into_iter().map(owned).collect() }
    }
}

/// Writes a state, followed by its footer. Set `as_ron` for a state that cannot be loaded from
/// MessagePack.
pub fn write_state<S: Serialize + DeserializeOwned>(
    state: &S, as_ron: bool, to: &mut dyn Write,
) -> io::Result<()> {
    let (structure, fields) =
        structure_with_fields(state, MAX_STATE_DEPTH, usize::MAX).map_err(unserializable)?;
    let footer = Footer::new(structure, fields);
    // Serde makes lots of tiny writes, so buffer them.
    let mut to = BufWriter::with_capacity(1 << 16, to);
    if as_ron || (structure.has_nested_none && !survives_message_pack(state, &footer)) {
        ron_options().to_io_writer(&mut to, state).map_err(io::Error::other)?;
        // The prefix makes the footer a comment, which the RON parser skips.
        let footer = ron::to_string(&footer).map_err(io::Error::other)?;
        writeln!(to, "{RON_FOOTER_PREFIX}{footer}")?;
        return to.flush();
    }
    write_message_pack_state(state, &footer, &mut to)?;
    to.flush()
}

/// The error of a state that no format can hold, for example because it is nested too deeply.
pub fn unserializable(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

fn write_message_pack_state<S: Serialize>(
    state: &S, footer: &Footer, to: &mut impl Write,
) -> io::Result<()> {
    to.write_all(&[MESSAGE_PACK_STATE])?;
    write_message_pack(state, BytesMode::Normal, to).map_err(io::Error::other)?;
    to.write_all(&postcard::to_stdvec(footer).map_err(io::Error::other)?)
}

/// Whether a state that contains a `Some(None)` survives MessagePack anyway. Types that were
/// designed for JSON keep it apart from `None` by themselves, and cannot be read from RON.
fn survives_message_pack<S: Serialize + DeserializeOwned>(state: &S, footer: &Footer) -> bool {
    let mut serialized = Vec::new();
    write_message_pack_state(state, footer, &mut serialized).is_ok()
        && read_state::<S>(&mut serialized.as_slice(), true).is_ok()
}

/// In RON, the footer is the last line, and starts with this prefix.
const RON_FOOTER_PREFIX: &str = "\n// ";

/// Removes the footer of a state in RON.
pub fn without_footer(text: &mut Vec<u8>) {
    let footer = RON_FOOTER_PREFIX.as_bytes();
    if let Some(end) = text.windows(footer.len()).rposition(|part| part == footer) {
        text.truncate(end);
    }
}

/// A hash that is the same for equal states.
///
/// # Errors
/// If this state cannot be serialized.
pub fn state_digest<S: Serialize>(state: &S, between: Between) -> Result<u64, String> {
    Ok(structure_of(state, between, MAX_STATE_DEPTH)?.digest)
}

fn ron_options() -> ron::Options {
    ron::Options::default().without_recursion_limit()
}

/// The error for a state that loads successfully, but differs from what was written.
#[derive(Debug)]
pub struct Changed {
    /// A field that was written but did not come back, if there is one.
    lost_field: Option<String>,
}

impl fmt::Display for Changed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.lost_field {
            Some(field) => write!(f, "it comes back changed, without the field {field}"),
            None => f.write_str("it comes back changed"),
        }
    }
}

impl std::error::Error for Changed {}

/// Loads a state. Also returns the fields that were written but that this program lacks.
///
/// # Errors
/// If it cannot be loaded, or if `must_be_same` and it comes back changed.
pub fn read_state<S: Serialize + DeserializeOwned>(
    from: &mut dyn Read, must_be_same: bool,
) -> io::Result<(S, Vec<String>)> {
    let mut from = BufReader::with_capacity(1 << 16, from);
    let mut first = [0];
    from.read_exact(&mut first)?;
    let invalid = |error: String| io::Error::new(io::ErrorKind::InvalidData, error);
    let (state, footer) = if first == [MESSAGE_PACK_STATE] {
        let mut reader = rmp_serde::Deserializer::new(&mut from).with_human_readable();
        // The writer has already limited the depth.
        reader.set_max_depth(usize::MAX);
        let state = S::deserialize(&mut reader).map_err(|error| invalid(error.to_string()))?;
        let mut footer = Vec::new();
        from.read_to_end(&mut footer)?;
        (state, postcard::from_bytes::<Footer>(&footer).ok())
    } else {
        let mut text = String::from_utf8_lossy(&first).into_owned();
        from.read_to_string(&mut text)?;
        let state = read_ron(ron_options(), text.as_bytes()).map_err(invalid)?;
        let footer =
            text.rsplit_once(RON_FOOTER_PREFIX).and_then(|(_, footer)| ron::from_str(footer).ok());
        (state, footer)
    };
    // Without a footer, there is nothing to check the state against. That happens in tests, because
    // `simulation::text` strips the footer from the RON that it returns.
    let Some(footer) = footer else { return Ok((state, Vec::new())) };
    let mut lost = lost_fields(&state, &footer).map_err(invalid)?;
    if must_be_same && state_digest(&state, Between::RoundTrip).map_err(invalid)? != footer.digest {
        return Err(io::Error::new(io::ErrorKind::InvalidData, Changed { lost_field: lost.pop() }));
    }
    Ok((state, lost))
}

/// Finds the fields that another version of the program wrote, but that are missing from the state
/// as we have loaded it.
fn lost_fields<S: Serialize>(state: &S, written: &Footer) -> Result<Vec<String>, String> {
    let mut lost: Vec<_> = written.fields.iter().collect();
    // Walking a large state is slow, and the first 100 entries of each list (an arbitrary number)
    // usually contain every field. We only walk all of it if some fields are still missing.
    for entries in [100, usize::MAX] {
        let (_, fields) = structure_with_fields(state, MAX_STATE_DEPTH, entries)?;
        for (name, field) in &fields {
            // The loaded state has `field` in the struct `name`, so cross that off the list. The
            // struct may have been renamed, though. If the writer had no struct called `name`, we
            // also cross off the same field of any struct whose name has disappeared since.
            let is_new_name = written.fields.iter().all(|(old, _)| old != name);
            lost.retain(|(old_name, old_field)| {
                let old_name_is_gone = || fields.iter().all(|(loaded, _)| loaded != old_name);
                let is_same_struct = || old_name == name || (is_new_name && old_name_is_gone());
                let is_found = old_field == field && is_same_struct();
                !is_found
            });
        }
        if lost.is_empty() {
            break;
        }
    }
    Ok(lost.into_iter().map(|(name, field)| format!("`{field}` in `{name}`")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caller_learns_that_a_result_was_forgotten() {
        assert!(unpack::<String>(&[]).is_err_and(|reason| reason.contains("forgotten")));
    }

    #[test]
    fn the_caller_learns_that_a_result_is_too_large() {
        let large = vec![0; 2 << 20];
        let result = within_limit(&large, large.len());
        assert_eq!(
            unpack::<String>(&result),
            Err("it is 2 MB or larger: return it in parts".into())
        );
    }
}
