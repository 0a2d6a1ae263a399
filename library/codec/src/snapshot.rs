//! Encodes a whole state as a snapshot. The log is dropped afterwards, so unlike other values, a
//! snapshot must not lose any data, and it gets a [`Seal`] with checksums of its content.

use crate::blocks::Blocks;
use crate::digests::varying_fields;
use crate::field_paths::{FieldPath, Fields};
use crate::inventory::{inventory_of, survey_of};
use crate::measure::Measure;
use crate::named::{CodecError, Encoded, Footer, decode, encode_and_copy, split_footer};
use crate::named::{read, read_message_pack, shape_of};
use crate::seal::{self, Seal};
use crate::values::{Format, digest_of, write_message_pack, write_value};
use rmp_serde::config::BytesMode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, BufReader, BufWriter, ErrorKind, Write};
use std::marker::PhantomData;

/// Like [`encode_state`](crate::encode_state), but adds checksums of the content, so that
/// [`decode`] fails if it would produce a different value.
///
/// # Errors
/// As for [`encode`](crate::encode), or if a field or a variant would be lost, unless it is within
/// one of the `unchecked` fields.
pub fn encode_snapshot<V: Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<Encoded, CodecError> {
    let Checked { encoded: Encoded { bytes, is_lossy }, copy, varying } = check(value, unchecked)?;
    Ok(Encoded { bytes: sealed(bytes, &Seal::of(&survey_of(&copy)?, &varying)), is_lossy })
}

/// Returns a deep copy by encoding and decoding the value. A clone might share data with the
/// original.
///
/// # Errors
/// As for [`encode_snapshot`].
pub fn detached_copy<V: Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<V, CodecError> {
    Ok(check(value, unchecked)?.copy)
}

struct Checked<V> {
    encoded: Encoded,
    /// The decoded copy, and the fields in which a second decoded copy differed from it.
    copy: V,
    varying: Fields,
}

/// Encodes a value, and fails if a load would drop a part of it.
fn check<V: Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<Checked<V>, CodecError> {
    let (encoded, copy) = encode_and_copy(value)?;
    if let Some(copy) = copy {
        return Ok(Checked { encoded, copy, varying: Fields::new() });
    }
    let copy = decode(&encoded.bytes, unchecked)?;
    let varying = varying_fields(&copy, &decode(&encoded.bytes, unchecked)?)?;
    check_nothing_is_dropped(value, &copy, unchecked, &varying)?;
    Ok(Checked { encoded, copy, varying })
}

/// A snapshot that is serialized but not yet verified. Making a draft is quick, and is the only
/// step of [`encode_snapshot`] that needs the value. The verification frees the bytes as it decodes
/// them, so memory never holds both the whole encoding and the decoded copy.
///
/// This only works for a value that survives a round trip through MessagePack, as nearly all do.
#[derive(Debug)]
pub struct Draft<V> {
    blocks: Blocks,
    digest: u64,
    value: PhantomData<fn() -> V>,
}

impl<V: Serialize + DeserializeOwned> Draft<V> {
    /// # Errors
    /// [`ErrorKind::Unsupported`] if you have to use [`encode_snapshot`].
    pub fn of(value: &V) -> io::Result<Draft<V>> {
        let digest = digest_of(value).map_err(unsupported)?;
        Ok(Draft { blocks: blocks_of(value).map_err(unsupported)?, digest, value: PhantomData })
    }

    /// Writes the snapshot.
    ///
    /// # Errors
    /// If `to` fails, and otherwise as for [`of`](Self::of).
    pub fn write(self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&[Format::MessagePack as u8])?;
        self.blocks.copy_to(to)?;
        to.write_all(&self.into_footer().map_err(unsupported)?)
    }

    fn into_footer(self) -> Result<Vec<u8>, String> {
        let copy: V = read_message_pack(rmp_serde::Deserializer::new(BufReader::new(self.blocks)))?;
        if digest_of(&copy)? != self.digest {
            return Err("it would come back changed".into());
        }
        let survey = survey_of(&copy)?;
        let seal = Seal::of(&survey, &Fields::new());
        Ok(sealed(Footer::new(self.digest, survey.values).append_to(Vec::new()), &seal))
    }
}

fn unsupported(reason: String) -> io::Error {
    io::Error::new(ErrorKind::Unsupported, reason)
}

fn blocks_of(value: &impl Serialize) -> Result<Blocks, String> {
    // Serde writes a few bytes at a time, so a buffer makes this several times quicker.
    let mut to = BufWriter::new(Blocks::default());
    write_message_pack(value, BytesMode::ForceIterables, &mut to)?;
    to.into_inner().map_err(|error| error.to_string())
}

/// Like [`encode_snapshot`], but needs less memory. It verifies a [`Draft`], which consumes the
/// bytes, and then serializes the value a second time.
///
/// # Errors
/// As for [`encode_snapshot`].
pub fn encode_large<V: Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<Blocks, CodecError> {
    let Ok(Ok(footer)) = Draft::of(value).map(Draft::into_footer) else {
        return encode_snapshot(value, unchecked).map(|encoded| encoded.bytes.into());
    };
    let mut blocks = blocks_of(value)?;
    blocks.push_front(vec![Format::MessagePack as u8]);
    blocks.push_back(footer);
    Ok(blocks)
}

/// A serialized value, from which we can decode copies even after the original has changed.
#[derive(Debug)]
pub struct Loadable<V> {
    bytes: Vec<u8>,
    value: PhantomData<fn() -> V>,
}

impl<V: Serialize + DeserializeOwned> Loadable<V> {
    /// Serializes a value, or returns `None` if MessagePack cannot hold it. The caller must have
    /// checked that it is not nested too deeply.
    pub fn of(value: &V) -> Option<Loadable<V>> {
        let bytes = write_value(value, Format::MessagePack, BytesMode::Normal).ok()?;
        Some(Loadable { bytes, value: PhantomData })
    }

    /// # Errors
    /// If the value cannot be read from MessagePack.
    pub fn load(&self) -> Result<V, CodecError> {
        Ok(read(&self.bytes)?)
    }

    /// The encoding. Unlike a digest, it reflects the order of each map.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Adds a seal to the footer at the end of `bytes`.
fn sealed(mut bytes: Vec<u8>, seal: &Seal) -> Vec<u8> {
    let (written, _) = split_footer(&bytes).expect("we have just written the footer");
    let start = written.len();
    let seal = postcard::serialize_with_flavor(&(seal, seal::END), Vec::new());
    let seal = seal.expect("postcard supports a seal");
    // The vector may be large, so don't let `extend` double its capacity.
    bytes.reserve_exact(seal.len());
    bytes.truncate(bytes.len() - size_of::<u32>());
    bytes.extend(seal);
    let length = (bytes.len() - start) as u32;
    bytes.extend(length.to_le_bytes());
    bytes
}

fn check_nothing_is_dropped<V: Serialize>(
    value: &V, copy: &V, unchecked: &[&str], varying: &Fields,
) -> Result<(), String> {
    let written = inventory_of(value, Measure::Shape)?;
    let read = inventory_of(copy, Measure::Shape)?;
    // The inventory may mistake a string for the name of a variant, so a path can seem to be
    // missing just because a set was written in another order. We therefore only count a path as
    // lost if the shape of the whole value has changed too.
    let has_other_shape = shape_of(copy)? != shape_of(value)?;
    let is_lost = |before: &FieldPath| match read.get(before.id) {
        Some(after) if after.count.written == before.count.written => {
            after.sum != before.sum && !varying.contains(&written.path_of(before))
        }
        _ => has_other_shape,
    };
    match written.find(unchecked, is_lost) {
        None => Ok(()),
        Some((path, _)) if path.is_empty() => Err("it would lose data when it is loaded".into()),
        Some((path, _)) => Err(format!(
            "its field `{path}` would lose data when it is loaded: correct the type, or list the \
             field as unchecked if you can do without that data"
        )),
    }
}
