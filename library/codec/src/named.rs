//! Encodes a value so that another version of the program notices the names that it does not know.
//!
//! Suppose that a new version adds `dry_run` to a command. Serde would let an old replica skip that
//! field, and carry the command out for real. So the writer lists its fields and variants in a
//! [`Footer`], and the reader checks that it has them all:
//!
//! ```text
//! value, as `values` writes it | footer, and any seal, in postcard | their length: u32
//! ```
//!
//! Unless there is a [`Seal`] with checksums of the content, the reader only compares names,
//! because a value that was read correctly may still serialize differently the second time. The
//! writer also decodes its own output, and only lists the names that survive. So a program can
//! always read what it has written, unless its types produce different names each time.

use crate::compact::{self, Translation};
use crate::field_paths::{Count, FieldPath, Inventory, check_names};
use crate::inventory::inventory_of;
use crate::lenient::Lenient;
use crate::measure::Measure;
use crate::seal::{self, Reader, Seal};
use crate::structure::{Between, structure_of};
use crate::values::{ATTEMPTS, Format, MAX_DEPTH, message};
use crate::values::{digest_of, read_ron, storing, write_value};
use rmp_serde::config::BytesMode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;

/// About how many bytes one field path takes in a footer.
const USUAL_FIELD_PATH_BYTES: usize = 32;

/// Why a value cannot be encoded or decoded. The string is the reason, such as "it is nested too
/// deeply".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CodecError(String);

#[derive(Serialize, Deserialize)]
pub(crate) struct Footer {
    /// The digest of the writer's value. The reader's value nearly always has the same digest, and
    /// then the reader need not look at the inventory.
    digest: u64,
    inventory: Inventory,
}

/// How far we trust an encoding from which the value comes back changed. Later variants are better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fidelity {
    Readable,
    /// The encoding is in the format that the fewest types have trouble with.
    PlainFormat,
    /// Only numbers and strings have changed.
    SameShape,
}

/// Encodes a value with the names of its fields and variants, and checks that it can be decoded.
///
/// We choose the format, MessagePack or RON, from which the value is decoded most faithfully. We
/// accept changes that the type itself makes, as when a decimal reads "-0.00" as 0.00.
///
/// # Errors
/// If the value cannot be serialized or deserialized, or is nested too deeply. 127 levels always
/// fit, where each struct, tuple, enum, collection and `Some` counts as a level. Only RON can hold
/// a `Some(None)`, so a value that has one also fails if RON cannot hold the rest of it. In RON, 42
/// levels always fit.
pub fn encode<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, CodecError> {
    Ok(encode_state(value)?.bytes)
}

/// What [`encode_state`] returns.
#[derive(Debug)]
pub struct Encoded {
    /// The bytes that [`decode`] reads.
    pub bytes: Vec<u8>,
    /// Whether the value comes back changed when it is decoded.
    pub is_lossy: bool,
}

/// Like [`encode`], but also says whether the value comes back changed.
///
/// # Errors
/// As for [`encode`].
pub fn encode_state<V: Serialize + DeserializeOwned>(value: &V) -> Result<Encoded, CodecError> {
    Ok(encode_and_copy(value)?.0)
}

/// Like [`encode_state`], but also returns the decoded copy, if the round trip has not changed it.
pub(crate) fn encode_and_copy<V: Serialize + DeserializeOwned>(
    value: &V,
) -> Result<(Encoded, Option<V>), CodecError> {
    encode_with(value, Fidelity::Readable, Measure::Values)
}

/// Like [`encode`], but cheaper, because it leaves out what only [`decode_exactly`] needs.
///
/// # Errors
/// As for [`encode`].
pub fn encode_names<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, CodecError> {
    Ok(encode_with(value, Fidelity::Readable, Measure::Names)?.0.bytes)
}

/// Like [`encode_names`], but only numbers and strings may come back changed. It is better to refuse
/// a command than to apply a different command.
///
/// # Errors
/// As for [`encode`], or if the value comes back as another variant of an `untagged` enum, for
/// example.
pub fn encode_command<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, CodecError> {
    Ok(encode_with(value, Fidelity::SameShape, Measure::Names)?.0.bytes)
}

/// Like [`encode_command`], but several times cheaper for both sides, because it names the fields of
/// each struct only once. Release 0.4 cannot read the result.
///
/// It falls back to `encode_command` for some values, such as those with `#[serde(flatten)]`,
/// `#[serde(tag)]`, a `Some(None)`, or a recursive type.
///
/// # Errors
/// As for [`encode_command`].
pub fn encode_compact<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, CodecError> {
    compact::encode(value).or_else(|_| encode_command(value))
}

/// Whether these bytes are in the compact format, which release 0.4 cannot read.
pub fn is_compact(bytes: &[u8]) -> bool {
    bytes.first() == Some(&compact::FORMAT)
}

fn encode_with<V: Serialize + DeserializeOwned>(
    value: &V, required: Fidelity, measure: Measure,
) -> Result<(Encoded, Option<V>), CodecError> {
    let original = structure_of(value, Between::RoundTrip, MAX_DEPTH)?;
    let inventory = inventory_of(value, measure)?;
    let mut best: Option<(Fidelity, Vec<u8>, Inventory)> = None;
    let mut first_error = None;
    for (format, mode) in ATTEMPTS {
        let written = write_value(value, format, mode);
        let (copy, bytes) = match written.and_then(|bytes| Ok((read::<V>(&bytes)?, bytes))) {
            Ok(attempt) => attempt,
            Err(error) => {
                first_error.get_or_insert(error);
                continue;
            }
        };
        if digest_of(&copy)? == original.digest {
            let bytes = Footer::new(original.digest, inventory).append_to(bytes);
            return Ok((Encoded { bytes, is_lossy: false }, Some(copy)));
        }
        let fidelity = match mode {
            _ if shape_of(&copy)? == shape_of(value)? => Fidelity::SameShape,
            BytesMode::Normal if format == Format::MessagePack => Fidelity::PlainFormat,
            _ => Fidelity::Readable,
        };
        if best.as_ref().is_none_or(|(known, ..)| fidelity > *known) {
            best = Some((fidelity, bytes, inventory_of(&copy, Measure::Names)?));
        }
    }
    let (fidelity, bytes, read_back) = best.ok_or_else(|| first_error.unwrap_or_default())?;
    // A `Some(None)` would be lost because of our formats, rather than because of the user's type,
    // so we refuse it.
    if original.has_nested_none && fidelity < Fidelity::SameShape {
        return Err(CodecError("no format keeps both its `Some(None)` and the rest of it".into()));
    }
    if fidelity < required {
        return Err(CodecError(
            "it would come back as another variant, or with other fields".into(),
        ));
    }
    let mut footer = Footer::new(original.digest, inventory);
    footer.keep_what_comes_back(&read_back);
    let bytes = footer.append_to(bytes);
    Ok((Encoded { bytes, is_lossy: true }, None))
}

/// Decodes a value, and makes sure that `V` knows all its fields and variants. A
/// [snapshot](crate::encode_snapshot) must also match the checksums that its writer stored in it.
///
/// You may want to drop or convert something, for example because you have retired a field. Put
/// such fields into `unchecked`, and they are read as your `Deserialize` sees fit. Name each with
/// the fields that lead to it, as in `users.address.street`.
///
/// # Errors
/// If the bytes are not a value of this type, have a field or a variant that it lacks, or are a
/// snapshot that it reads differently.
pub fn decode<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str],
) -> Result<V, CodecError> {
    Ok(decode_and_compare(bytes, unchecked)?.0)
}

/// Like [`decode`], but also says whether the result equals the value that was written, apart from
/// the order of lists. Only then can you reuse `bytes` as the encoding of the result.
///
/// # Errors
/// As for [`decode`].
pub fn decode_and_compare<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str],
) -> Result<(V, bool), CodecError> {
    decode_and_check(bytes, unchecked, Measure::Names)
}

/// Like [`decode`], but also fails if the content of a field has changed, apart from its order.
///
/// This is for tests and warnings. It also objects to harmless changes, such as a "-0.00" that
/// comes back as "0.00".
///
/// # Errors
/// As for [`decode`], or with the name of the field that has changed.
pub fn decode_exactly<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str],
) -> Result<V, CodecError> {
    Ok(decode_and_check(bytes, unchecked, Measure::Values)?.0)
}

fn decode_and_check<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str], compared: Measure,
) -> Result<(V, bool), CodecError> {
    if let [compact::FORMAT, bytes @ ..] = bytes {
        return match compact::decode(bytes) {
            Ok(value) => Ok((value, true)),
            Err(_) => decode_translation(bytes, unchecked, compared),
        };
    }
    let (written, footer) = split_footer(bytes).ok_or_else(malformed)?;
    let value: V = read(written)?;
    // The footer begins with the digest. Encoding ours and comparing the bytes is quicker than
    // parsing the footer.
    let mut buffer = [0; 10];
    let digest = postcard::to_slice(&digest_of(&value)?, &mut buffer).map_err(|_| malformed())?;
    let has_same_digest = footer.starts_with(digest);
    if has_same_digest && footer.last() != Some(&seal::END) {
        return Ok((value, true));
    }
    let (footer, seal): (Footer, _) = postcard::take_from_bytes(footer).map_err(|_| malformed())?;
    let seal = (!seal.is_empty()).then(|| postcard::from_bytes::<Seal>(seal));
    let seal = seal.transpose().map_err(|_| malformed())?;
    let names = &footer.inventory;
    if !has_same_digest && (seal.is_none() || compared == Measure::Values) {
        let ours = inventory_of(&value, compared)?;
        if seal.is_none() {
            check_names(names, &ours, unchecked, |_| false)?;
        }
        if compared == Measure::Values {
            check_values(names, &ours, unchecked)?;
        }
    }
    let Some(seal) = seal else { return Ok((value, has_same_digest)) };
    let reader = Reader { seal, names, unchecked, reload: &|| read(written) };
    Ok((reader.check(value, has_same_digest)?, has_same_digest))
}

/// Decodes a compact command whose writer has other types than we do.
#[cold]
fn decode_translation<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str], compared: Measure,
) -> Result<(V, bool), CodecError> {
    let Translation { written, inventory, digest } =
        compact::translate(bytes).map_err(|_| malformed())?;
    let value: V = read(&written)?;
    if Some(digest_of(&value)?) == digest {
        return Ok((value, true));
    }
    let ours = inventory_of(&value, compared)?;
    check_names(&inventory, &ours, unchecked, |_| false)?;
    if compared == Measure::Values {
        check_values(&inventory, &ours, unchecked)?;
    }
    Ok((value, false))
}

fn malformed() -> CodecError {
    CodecError("it is not an encoded value".into())
}

impl Footer {
    pub(crate) fn new(digest: u64, mut inventory: Inventory) -> Footer {
        inventory.0.retain(|field_path| field_path.count.written > 0);
        Footer { digest, inventory }
    }

    /// Lowers the counts to those that survive a round trip, so that the writer can read its own
    /// output. `read_back` is the inventory of the decoded copy.
    fn keep_what_comes_back(&mut self, read_back: &Inventory) {
        for field_path in &mut self.inventory.0 {
            let count = read_back.get(field_path.id).map_or(Count::default(), |copy| copy.count);
            if count.known() < field_path.count.known() {
                field_path.count = count;
            }
        }
    }

    pub(crate) fn append_to(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        let start = bytes.len();
        bytes.reserve_exact(self.inventory.0.len() * USUAL_FIELD_PATH_BYTES);
        let mut bytes =
            postcard::serialize_with_flavor(self, bytes).expect("postcard supports a footer");
        let length = (bytes.len() - start) as u32;
        bytes.extend(length.to_le_bytes());
        bytes
    }
}

fn check_values(written: &Inventory, read: &Inventory, unchecked: &[&str]) -> Result<(), String> {
    // The sums are only comparable if the field occurs as often in our value as in the writer's.
    let has_changed = |theirs: &FieldPath| {
        let ours = read.get(theirs.id).filter(|ours| ours.count.written == theirs.count.written);
        ours.is_some_and(|ours| ours.sum as u32 != theirs.sum as u32)
    };
    match written.find(unchecked, has_changed) {
        None => Ok(()),
        Some((path, _)) if path.is_empty() => Err("it comes back changed".into()),
        Some((path, _)) => Err(format!("its field `{path}` comes back changed")),
    }
}

/// Splits encoded bytes into the value and the footer.
pub(crate) fn split_footer(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, length) = bytes.split_last_chunk()?;
    Some(rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?))
}

pub(crate) fn is_footer(bytes: &[u8]) -> bool {
    postcard::from_bytes::<Footer>(bytes).is_ok()
}

pub(crate) fn shape_of(value: &impl Serialize) -> Result<u64, String> {
    Ok(structure_of(value, Between::Shapes, MAX_DEPTH)?.digest)
}

pub(crate) fn read<V: DeserializeOwned>(written: &[u8]) -> Result<V, String> {
    match written.split_first() {
        Some((&format, bytes)) if format == Format::MessagePack as u8 => {
            read_message_pack(rmp_serde::Deserializer::from_read_ref(bytes))
        }
        // RON's parser has a limit of its own.
        Some((&format, text)) if format == Format::Ron as u8 => read_ron(text),
        _ => Err("it has an unknown format".into()),
    }
}

pub(crate) fn read_message_pack<'de, V: DeserializeOwned>(
    from: rmp_serde::Deserializer<impl rmp_serde::decode::ReadSlice<'de>>,
) -> Result<V, String> {
    let mut from = from.with_human_readable();
    from.set_max_depth(MAX_DEPTH);
    storing(|| V::deserialize(Lenient::new(&mut from))).map_err(message)
}

impl From<String> for CodecError {
    fn from(reason: String) -> CodecError {
        CodecError(reason)
    }
}

impl fmt::Display for CodecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CodecError(reason) = self;
        f.write_str(reason)
    }
}

impl std::error::Error for CodecError {}
