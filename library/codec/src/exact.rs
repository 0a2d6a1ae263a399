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
//! compares their inventories. It may only lack the fields that had their default, because the
//! writer would fill those in again. Without that exception, the first command from an upgraded
//! replica would be too new for all the others.

use crate::defaults::Experiment;
use crate::inventory::{Inventory, PlaceID, ROOT, inventory_of};
use crate::nesting::check_depth;
use crate::structure::{Between, structure_of};
use crate::values::{Format, MAX_DEPTH, message, pack_with_structure};
use crate::values::{read_back, unpack, write_message_pack};
use rmp_serde::config::BytesMode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::{fmt, iter};

/// Serde reads and writes a few bytes at a time, so a file needs a buffer. Its size is arbitrary.
const BUFFER_BYTES: usize = 64 << 10;

/// Why a value cannot be encoded or decoded. The text is the reason, such as "it is nested too
/// deeply".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(String);

#[derive(Serialize, Deserialize)]
struct Footer<'a> {
    digest: u64,
    /// The writer's inventory. A reader that has the same types only decodes the digest.
    #[serde(borrow)]
    places: BTreeMap<PlaceID, Written<'a>>,
}

#[derive(Serialize, Deserialize)]
struct Written<'a> {
    name: &'a str,
    parent: PlaceID,
    sum: u32,
    has_default: bool,
}

/// Encodes a value with the names of its fields and variants, and checks that it can be decoded.
///
/// # Errors
/// If the value cannot be serialized, would come back changed, or is nested more than 128 levels
/// deep. Each struct, tuple, enum, collection and `Some` counts as a level.
pub fn encode<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, Error> {
    let structure = structure_of(value, Between::RoundTrip, MAX_DEPTH)?;
    let bytes = pack_with_structure(value, structure, |bytes| read_back::<V>(bytes))?;
    let format = if bytes[0] == Format::Ron as u8 { Format::Ron } else { Format::MessagePack };
    let inventory = inventory_of(value)?;
    let defaulted = Experiment::new(value, &inventory, format).confirm::<V>(&inventory);
    Ok(add_footer(bytes, structure.digest, &inventory, &defaulted))
}

/// Like [`encode`], but for a large value. It goes straight into `file`, from the current position
/// on, and is dropped before the check, which saves memory.
///
/// # Errors
/// If the file fails, and otherwise as for [`encode`]. It also fails for a few unusual values that
/// [`encode`] can handle, because there is no value left with which to try a second format.
pub fn encode_and_drop<V: Serialize + DeserializeOwned>(
    value: V, file: &mut (impl Read + Write + Seek),
) -> io::Result<()> {
    let structure =
        structure_of(&value, Between::RoundTrip, MAX_DEPTH).map_err(io::Error::other)?;
    if structure.has_nested_none {
        return file.write_all(&encode(&value).map_err(io::Error::other)?);
    }
    let start = file.stream_position()?;
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, &mut *file);
    writer.write_all(&[Format::MessagePack as u8])?;
    write_message_pack(&value, BytesMode::ForceIterables, &mut writer).map_err(io::Error::other)?;
    writer.into_inner().map_err(|error| error.into_error())?;
    let inventory = inventory_of(&value).map_err(io::Error::other)?;
    let experiment = Experiment::new(&value, &inventory, Format::MessagePack);
    drop(value);
    let defaulted = experiment.confirm::<V>(&inventory);

    file.seek(SeekFrom::Start(start + 1))?;
    let copy: V = read_message_pack(BufReader::with_capacity(BUFFER_BYTES, &mut *file))?;
    if digest_of(&copy) != Ok(structure.digest) {
        return Err(io::Error::other("it would come back changed"));
    }
    file.seek(SeekFrom::End(0))?;
    file.write_all(&add_footer(Vec::new(), structure.digest, &inventory, &defaulted))
}

/// Decodes a value, and makes sure that nothing is lost in doing so.
///
/// You may want to lose or convert something, for example because you have removed a field. Put
/// such fields into `unchecked`, and they are read as your `Deserialize` sees fit. Name each with
/// the fields that lead to it, as in `users.address.street`.
///
/// # Errors
/// If the bytes are not a value of this type, or if they contain something that the type cannot
/// hold, such as a field that it does not have.
pub fn decode<V: Serialize + DeserializeOwned>(
    bytes: &[u8], unchecked: &[&str],
) -> Result<V, Error> {
    let malformed = || Error("it is not an encoded value".into());
    let (written, footer) = split_footer(bytes).ok_or_else(malformed)?;
    // RON's parser has a limit of its own. Each level of an enum takes two bytes or more, so a
    // short value needs no check either.
    if let Some(bytes) = written.strip_prefix(&[Format::MessagePack as u8])
        && bytes.len() > 4 * MAX_DEPTH
    {
        check_depth(bytes, MAX_DEPTH).map_err(message)?;
    }
    let value: V = unpack(written)?;
    if postcard::from_bytes(footer) != Ok(digest_of(&value)?) {
        let footer: Footer<'_> = postcard::from_bytes(footer).map_err(|_| malformed())?;
        compare(&footer.places, &inventory_of(&value)?, unchecked)?;
    }
    Ok(value)
}

/// Fails unless we have read all that was written.
fn compare(
    written: &BTreeMap<PlaceID, Written<'_>>, read: &Inventory, unchecked: &[&str],
) -> Result<(), String> {
    for (id, place) in written {
        let name = path_of(place, written);
        let is_inside = |field: &&str| name == *field || name.starts_with(&format!("{field}."));
        if unchecked.iter().any(is_inside) {
            continue;
        }
        match read.get(id) {
            Some(ours) if ours.sum as u32 == place.sum => {}
            Some(_) if *id == ROOT => return Err("this program's types would change it".into()),
            Some(_) => return Err(format!("this program's types would change its field `{name}`")),
            // If the whole parent is missing, it is the parent that decides.
            None if place.has_default || !read.contains_key(&place.parent) => {}
            None => return Err(format!("it has a field `{name}` that this program lacks")),
        }
    }
    Ok(())
}

/// The names of the fields that lead to a place, such as `users.address.street`.
fn path_of(place: &Written<'_>, written: &BTreeMap<PlaceID, Written<'_>>) -> String {
    let parent =
        |place: &&Written<'_>| if place.parent == ROOT { None } else { written.get(&place.parent) };
    // The limit only matters if a faulty writer has sent us a circle.
    let ancestry = iter::successors(Some(place), parent).take(MAX_DEPTH);
    let mut names = Vec::from_iter(ancestry.map(|place| place.name));
    names.reverse();
    names.join(".")
}

fn digest_of(value: &impl Serialize) -> Result<u64, String> {
    Ok(structure_of(value, Between::RoundTrip, MAX_DEPTH)?.digest)
}

fn read_message_pack<V: DeserializeOwned>(from: impl Read) -> io::Result<V> {
    let mut from = rmp_serde::Deserializer::new(from).with_human_readable();
    from.set_max_depth(MAX_DEPTH);
    V::deserialize(&mut from).map_err(io::Error::other)
}

fn add_footer(
    bytes: Vec<u8>, digest: u64, inventory: &Inventory, defaulted: &[PlaceID],
) -> Vec<u8> {
    let mut places = BTreeMap::new();
    for (id, place) in inventory {
        let has_default = defaulted.contains(id);
        let sum = place.sum as u32;
        places.insert(*id, Written { name: &place.name, parent: place.parent, sum, has_default });
    }
    let start = bytes.len();
    let footer = Footer { digest, places };
    let mut bytes = postcard::to_extend(&footer, bytes).expect("postcard supports a footer");
    let length = (bytes.len() - start) as u32;
    bytes.extend(length.to_le_bytes());
    bytes
}

/// Returns the value and the footer.
fn split_footer(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, length) = bytes.split_last_chunk()?;
    Some(rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?))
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
