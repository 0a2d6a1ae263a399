//! The on-disk format of a record.
//!
//! After a crash we have to tell a torn write, which is harmless, from corruption, which is not. A
//! single checksum over the whole record would fail in both cases. So we cut each record, which
//! holds one encoded update, into 512-byte sectors that have a checksum each:
//!
//! ```text
//! "LRW" | version: u8 | checksum: u32 | owner: u32 | record: u64 | remaining: u64 | content
//! ```
//!
//! `record` is the number of the record, and `remaining` counts the bytes of its content from this
//! sector on, which is how we recognize its last sector. Each sector holds up to 484 bytes of
//! content, padded with zeros. The [`RecordOwner`] ties the sector to one replica of one cluster,
//! so that a file from another data directory is never taken for a part of our log.
//!
//! Each sector has the magic number and the format version, rather than each file. That way a later
//! release can append its records to a segment that we began, or reuse one of ours. The checksum
//! covers the rest of the sector including the version, so a flipped bit is not taken for a newer
//! release.
//!
//! A disk writes a sector atomically. After a crash, each sector therefore holds either the new
//! data or what was there before, which is zeros or part of an older record. Anything else is
//! corruption.

use crate::protocol::identity::Identity;
use crate::storage::files::{corrupt, other_version};
use std::io::{self, BufReader, Read, Write};
use std::path::Path;

pub(crate) const SECTOR: usize = 512;
const MAGIC: &[u8; 3] = b"LRW";
const VERSION: u8 = 1;
/// The offsets of the fields in a sector, which follow [`MAGIC`].
const VERSION_AT: usize = 3;
const CHECKSUM_AT: usize = 4;
const OWNER_AT: usize = 8;
const NUMBER_AT: usize = 12;
const REMAINING_AT: usize = 20;
const HEADER: usize = 28;
const CAPACITY: usize = SECTOR - HEADER;

/// The CRC-32 of a replica's cluster and ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordOwner(u32);

impl RecordOwner {
    pub(crate) fn of(Identity { cluster, replica }: Identity) -> RecordOwner {
        RecordOwner(crc32fast::hash(format!("{cluster} {replica}").as_bytes()))
    }

    fn to_bytes(self) -> [u8; 4] {
        let RecordOwner(owner) = self;
        owner.to_le_bytes()
    }
}

/// A complete record that was read from a file.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) content: Vec<u8>,
    /// Where the next record begins.
    pub(crate) end: usize,
}

/// Why a sector cannot be read.
#[derive(Debug)]
pub(crate) enum BadSector {
    /// The sector at this offset is corrupt, or has another owner.
    CorruptAt(usize),
    /// The sector is intact, but has this format version.
    OtherVersion(u8),
}

impl BadSector {
    /// The error to report for the file that contains the sector.
    pub(crate) fn in_file(self, path: &Path) -> io::Error {
        match self {
            BadSector::CorruptAt(offset) => corrupt(path, offset),
            BadSector::OtherVersion(version) => other_version(path, version, VERSION),
        }
    }
}

struct Sector<'a> {
    number: u64,
    /// How many bytes of content are left in the record, including those in this sector.
    remaining: usize,
    content: &'a [u8],
}

/// How many bytes a record with this content takes up on disk.
pub(crate) fn record_length(content: &[u8]) -> usize {
    content.len().div_ceil(CAPACITY) * SECTOR
}

/// Writes the `length` bytes of `content` as the record with the given number.
pub(crate) fn write_record(
    out: &mut impl Write, owner: RecordOwner, number: u64, mut content: impl Read, length: usize,
) -> io::Result<()> {
    for remaining in (1..=length).rev().step_by(CAPACITY) {
        let mut sector = [0; SECTOR];
        sector[..VERSION_AT].copy_from_slice(MAGIC);
        sector[VERSION_AT] = VERSION;
        sector[OWNER_AT..NUMBER_AT].copy_from_slice(&owner.to_bytes());
        sector[NUMBER_AT..REMAINING_AT].copy_from_slice(&number.to_le_bytes());
        sector[REMAINING_AT..HEADER].copy_from_slice(&(remaining as u64).to_le_bytes());
        content.read_exact(&mut sector[HEADER..HEADER + remaining.min(CAPACITY)])?;
        let checksum = checksum(&sector);
        sector[CHECKSUM_AT..OWNER_AT].copy_from_slice(&checksum);
        out.write_all(&sector)?;
    }
    Ok(())
}

/// Reads the record at offset `start`, which should have the given number. Returns `None` if any
/// part of it was never written.
pub(crate) fn read_record(
    bytes: &[u8], start: usize, owner: RecordOwner, number: u64,
) -> Result<Option<Record>, BadSector> {
    let mut content = Vec::new();
    let mut end = start;
    loop {
        let Some(sector) = read_sector(bytes, end, owner)? else { return Ok(None) };
        if sector.number != number {
            return Ok(None);
        }
        end += SECTOR;
        if sector.remaining <= CAPACITY {
            content.extend(&sector.content[..sector.remaining]);
            return Ok(Some(Record { content, end }));
        }
        content.extend(sector.content);
    }
}

/// Returns the highest record number in any valid sector from `start` on, or 0 if there is none.
pub(crate) fn latest_record(bytes: &[u8], start: usize, owner: RecordOwner) -> u64 {
    let offsets = (start..bytes.len()).step_by(SECTOR);
    let sectors = offsets.filter_map(|offset| read_sector(bytes, offset, owner).ok().flatten());
    sectors.map(|sector| sector.number).max().unwrap_or(0)
}

/// Whether any sector in the first `length` bytes is corrupt or empty.
pub(crate) fn has_bad_sector(file: impl Read, length: u64, owner: RecordOwner) -> io::Result<bool> {
    let mut file = BufReader::with_capacity(128 * SECTOR, file);
    let mut sector = [0; SECTOR];
    for _ in 0..length / SECTOR as u64 {
        file.read_exact(&mut sector)?;
        if !matches!(read_sector(&sector, 0, owner), Ok(Some(_))) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads a sector. `None` if it was never written.
fn read_sector(
    bytes: &[u8], offset: usize, owner: RecordOwner,
) -> Result<Option<Sector<'_>>, BadSector> {
    let Some(sector) = bytes.get(offset..offset + SECTOR) else { return Ok(None) };
    if sector == [0; SECTOR] {
        return Ok(None);
    }
    if sector[CHECKSUM_AT..OWNER_AT] != checksum(sector) {
        return Err(BadSector::CorruptAt(offset));
    }
    if sector[VERSION_AT] != VERSION {
        return Err(BadSector::OtherVersion(sector[VERSION_AT]));
    }
    if sector[OWNER_AT..NUMBER_AT] != owner.to_bytes() {
        return Err(BadSector::CorruptAt(offset));
    }
    let number = read_number(sector, NUMBER_AT);
    let remaining = read_number(sector, REMAINING_AT) as usize;
    Ok(Some(Sector { number, remaining, content: &sector[HEADER..] }))
}

/// The CRC-32 of everything in a sector but the checksum itself.
fn checksum(sector: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&sector[..CHECKSUM_AT]);
    hasher.update(&sector[OWNER_AT..]);
    hasher.finalize().to_le_bytes()
}

fn read_number(sector: &[u8], offset: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&sector[offset..offset + 8]);
    u64::from_le_bytes(number)
}

/// Lets `edit` change the number and the content of the record that begins with this sector, and
/// gives the result a valid checksum. Only as much of the content is kept as one sector holds.
#[cfg(feature = "testing")]
pub fn edit_sector(sector: &mut [u8], edit: impl FnOnce(&mut u64, &mut Vec<u8>)) -> Option<()> {
    let owner = RecordOwner(u32::from_le_bytes(*sector.get(OWNER_AT..)?.first_chunk()?));
    let Sector { mut number, remaining, content } = read_sector(sector, 0, owner).ok()??;
    let mut content = content[..remaining.min(CAPACITY)].to_vec();
    edit(&mut number, &mut content);
    let length = content.len() + remaining.saturating_sub(CAPACITY);
    // This fails once the sector is full.
    let _ = write_record(
        &mut &mut sector[..SECTOR],
        owner,
        number,
        content.chain(io::repeat(0)),
        length,
    );
    Some(())
}
