//! Encodes a whole state, which then takes the place of the log that led to it. So unlike any other
//! value, a snapshot must not drop anything, and it gets a [`Seal`].

use crate::blocks::Blocks;
use crate::inventory::{has_lock, inventory_of};
use crate::measure::Measure;
use crate::named::{CodecError, Encoded, Footer, decode, encode_and_copy, split_footer};
use crate::named::{digest_of, read_message_pack, shape_of};
use crate::places::Place;
use crate::seal::{self, Seal};
use crate::values::{Format, write_message_pack};
use rmp_serde::config::BytesMode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};

/// Serde reads and writes a few bytes at a time, so a file needs a buffer. Its size is arbitrary.
const BUFFER_BYTES: usize = 64 << 10;

/// Like [`encode_state`](crate::encode_state), but [`decode`] refuses to read the result as another
/// value.
///
/// # Errors
/// As for [`encode`](crate::encode), or if a field or a variant would be lost, unless it is within
/// one of the `unchecked` fields.
pub fn encode_snapshot<V: Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<Encoded, CodecError> {
    let (Encoded { bytes, is_lossy }, copy) = encode_without_loss(value, unchecked)?;
    Ok(Encoded { bytes: sealed(bytes, &Seal::of(&copy)?), is_lossy })
}

/// Also returns the copy that we have read back.
fn encode_without_loss<V: Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<(Encoded, V), CodecError> {
    let (encoded, copy) = encode_and_copy(value)?;
    if let Some(copy) = copy {
        return Ok((encoded, copy));
    }
    let copy = decode(&encoded.bytes, unchecked)?;
    check_nothing_is_dropped(value, &copy, unchecked)?;
    Ok((encoded, copy))
}

/// Like [`encode_snapshot`], but for a large value that you want to keep. The check uses up the bytes
/// while it builds its copy, and then we write the bytes again, so that memory never holds both the
/// bytes and the copy.
///
/// That only works for a value which comes back unchanged from our first format. Any other value
/// takes as much memory as in [`encode_snapshot`].
///
/// # Errors
/// As for [`encode_snapshot`].
pub fn encode_large<V: Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<Blocks, CodecError> {
    let write = || {
        let mut blocks = Blocks::default();
        write_message_pack(value, BytesMode::ForceIterables, &mut blocks).map(|()| blocks)
    };
    let digest = digest_of(value)?;
    let copy = write().and_then(|it| read_message_pack::<V>(rmp_serde::Deserializer::new(it)));
    let seal = copy.ok().filter(|copy| digest_of(copy) == Ok(digest)).map(|copy| Seal::of(&copy));
    let Some(seal) = seal.transpose()? else {
        return encode_snapshot(value, unchecked).map(|encoded| encoded.bytes.into());
    };
    let mut blocks = write()?;
    blocks.push_front(vec![Format::MessagePack as u8]);
    blocks.push_back(sealed(footer_of(digest, value)?, &seal));
    Ok(blocks)
}

/// Like [`encode_snapshot`], but for a large value that you don't need any more. It goes straight
/// into `file`, from the current position on, and is dropped before the check, which saves memory.
///
/// # Errors
/// If the file fails, and otherwise as for [`encode`](crate::encode). It also fails if the value does
/// not come back unchanged, because there is no value left with which to try another format. Use
/// [`encode_snapshot`] then.
pub fn encode_and_drop<V: Serialize + DeserializeOwned>(
    value: V, file: &mut (impl Read + Write + Seek),
) -> io::Result<()> {
    let digest = digest_of(&value).map_err(io::Error::other)?;
    let start = file.stream_position()?;
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, &mut *file);
    writer.write_all(&[Format::MessagePack as u8])?;
    write_message_pack(&value, BytesMode::ForceIterables, &mut writer).map_err(io::Error::other)?;
    writer.into_inner().map_err(|error| error.into_error())?;
    let footer = footer_of(digest, &value).map_err(io::Error::other)?;
    drop(value);

    file.seek(SeekFrom::Start(start + 1))?;
    let from = rmp_serde::Deserializer::new(BufReader::with_capacity(BUFFER_BYTES, &mut *file));
    let copy: V = read_message_pack(from).map_err(io::Error::other)?;
    if digest_of(&copy) != Ok(digest) {
        return Err(io::Error::other("it would come back changed"));
    }
    file.seek(SeekFrom::End(0))?;
    file.write_all(&sealed(footer, &Seal::of(&copy).map_err(io::Error::other)?))
}

/// Returns a copy that does not change with the original. That is a clone, unless the value has
/// something like an `Arc<Mutex<_>>`, which its clones share. Such a value is encoded and decoded.
///
/// # Errors
/// As for [`encode_snapshot`].
pub fn detached_copy<V: Clone + Serialize + DeserializeOwned>(
    value: &V, unchecked: &[&str],
) -> Result<V, CodecError> {
    if !has_lock(value) {
        return Ok(value.clone());
    }
    Ok(encode_without_loss(value, unchecked)?.1)
}

/// The footer of a value that comes back unchanged.
fn footer_of(digest: u64, value: &impl Serialize) -> Result<Vec<u8>, String> {
    let inventory = inventory_of(value, Measure::Values)?;
    Ok(Footer::new(digest, inventory).append_to(Vec::new()))
}

/// Adds a seal to the footer at the end of `bytes`.
fn sealed(mut bytes: Vec<u8>, seal: &Seal) -> Vec<u8> {
    let (written, _) = split_footer(&bytes).expect("we have just written the footer");
    let start = written.len();
    let seal = postcard::serialize_with_flavor(&(seal, seal::END), Vec::new());
    let seal = seal.expect("postcard supports a seal");
    // The vector may be large, so it must not double.
    bytes.reserve_exact(seal.len());
    bytes.truncate(bytes.len() - size_of::<u32>());
    bytes.extend(seal);
    let length = (bytes.len() - start) as u32;
    bytes.extend(length.to_le_bytes());
    bytes
}

fn check_nothing_is_dropped<V: Serialize>(
    value: &V, copy: &V, unchecked: &[&str],
) -> Result<(), String> {
    let written = inventory_of(value, Measure::Shape)?;
    let read = inventory_of(copy, Measure::Shape)?;
    // The inventory may take a string for the name of a variant. So a place can go missing because a
    // set has been written in another order, and we ask for a second opinion.
    let has_other_shape = shape_of(copy)? != shape_of(value)?;
    let is_lost = |before: &Place| match read.get(before.id) {
        Some(after) if after.count.written == before.count.written => after.sum != before.sum,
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
