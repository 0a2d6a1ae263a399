//! The on-disk format of a record.
//!
//! After a crash we have to tell a torn write, which is harmless, from corruption, which is not. A
//! single checksum over the whole record would fail in both cases. So we cut each record, which
//! holds one encoded update, into 512-byte sectors that have a checksum each:
//!
//! ```text
//! checksum: u32 | owner: u32 | number of the record: u64 | remaining length: u64 | content
//! ```
//!
//! The content has up to 488 bytes, followed by zeros. The [`Owner`] ties the sector to one replica
//! of one cluster, so that a file from another data directory is never taken for a part of our log.
//!
//! A disk writes a sector atomically. After a crash, each sector therefore holds either the new
//! data or what was there before, which is zeros or part of an older record. Anything else is
//! corruption.

use little_raft_protocol::Identity;
use std::io::{self, Write};

pub(crate) const SECTOR: usize = 512;
const HEADER: usize = 24;
const CAPACITY: usize = SECTOR - HEADER;

/// The CRC-32 of a replica's cluster and ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner(u32);

impl Owner {
    pub(crate) fn of(Identity { cluster, replica }: Identity) -> Owner {
        Owner(crc32fast::hash(format!("{cluster} {replica}").as_bytes()))
    }

    /// The first eight bytes of a sector, given the rest of it.
    fn seal(self, rest: &[u8]) -> u64 {
        u64::from(crc32fast::hash(rest)) | u64::from(self.0) << 32
    }
}

/// A complete record that was read from a file.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) content: Vec<u8>,
    /// Where the next record begins.
    pub(crate) end: usize,
}

/// The offset of a sector that is corrupt, or has another owner.
#[derive(Debug)]
pub(crate) struct CorruptAt(pub(crate) usize);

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

/// Writes `content` as the record with the given number.
pub(crate) fn write_record(
    out: &mut impl Write, owner: Owner, number: u64, content: &[u8],
) -> io::Result<()> {
    let mut remaining = content.len();
    for part in content.chunks(CAPACITY) {
        let mut sector = [0; SECTOR];
        sector[8..16].copy_from_slice(&number.to_le_bytes());
        sector[16..24].copy_from_slice(&(remaining as u64).to_le_bytes());
        sector[HEADER..HEADER + part.len()].copy_from_slice(part);
        let seal = owner.seal(&sector[8..]);
        sector[..8].copy_from_slice(&seal.to_le_bytes());
        out.write_all(&sector)?;
        remaining -= part.len();
    }
    Ok(())
}

/// Reads the record at offset `start`, which should have the given number. Returns `None` if any
/// part of it was never written.
pub(crate) fn read_record(
    bytes: &[u8], start: usize, owner: Owner, number: u64,
) -> Result<Option<Record>, CorruptAt> {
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
pub(crate) fn latest_record(bytes: &[u8], start: usize, owner: Owner) -> u64 {
    let offsets = (start..bytes.len()).step_by(SECTOR);
    let sectors = offsets.filter_map(|offset| read_sector(bytes, offset, owner).ok().flatten());
    sectors.map(|sector| sector.number).max().unwrap_or(0)
}

/// Reads a sector. `None` if it was never written.
fn read_sector(bytes: &[u8], offset: usize, owner: Owner) -> Result<Option<Sector<'_>>, CorruptAt> {
    let Some(sector) = bytes.get(offset..offset + SECTOR) else { return Ok(None) };
    if sector == [0; SECTOR] {
        return Ok(None);
    }
    if read_number(sector, 0) != owner.seal(&sector[8..]) {
        return Err(CorruptAt(offset));
    }
    let number = read_number(sector, 8);
    let remaining = read_number(sector, 16) as usize;
    Ok(Some(Sector { number, remaining, content: &sector[HEADER..] }))
}

fn read_number(sector: &[u8], offset: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&sector[offset..offset + 8]);
    u64::from_le_bytes(number)
}
