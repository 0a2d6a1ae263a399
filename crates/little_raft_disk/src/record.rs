//! How a record is written to a file.
//!
//! A record has the bytes of one update. It is cut into sectors of 512 bytes:
//!
//! ```text
//! checksum: u64 | number of the record: u64 | remaining length: u64 | up to 488 bytes, then zeros
//! ```
//!
//! A disk writes a sector atomically. So after a crash each sector is either new, or what it
//! was before: empty, or a part of an older record. A sector that is none of these is corrupt.

use std::io::{self, Write};

pub(crate) const SECTOR: usize = 512;
const HEADER: usize = 24;
const CAPACITY: usize = SECTOR - HEADER;

/// A record that was read.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) content: Vec<u8>,
    /// Where the next record begins.
    pub(crate) end: usize,
}

/// The offset of a corrupt sector.
#[derive(Debug)]
pub(crate) struct CorruptAt(pub(crate) usize);

struct Sector<'a> {
    number: u64,
    /// The length of the record from here on.
    remaining: usize,
    content: &'a [u8],
}

/// How many bytes the record with this content has.
pub(crate) fn record_length(content: &[u8]) -> usize {
    content.len().div_ceil(CAPACITY) * SECTOR
}

/// Writes the record with this number.
pub(crate) fn write_record(out: &mut impl Write, number: u64, content: &[u8]) -> io::Result<()> {
    let mut remaining = content.len();
    for part in content.chunks(CAPACITY) {
        let mut sector = [0; SECTOR];
        sector[8..16].copy_from_slice(&number.to_le_bytes());
        sector[16..24].copy_from_slice(&(remaining as u64).to_le_bytes());
        sector[HEADER..HEADER + part.len()].copy_from_slice(part);
        let checksum = u64::from(crc32fast::hash(&sector[8..]));
        sector[..8].copy_from_slice(&checksum.to_le_bytes());
        out.write_all(&sector)?;
        remaining -= part.len();
    }
    Ok(())
}

/// Reads the record with this number. `None` if a part of it was never written.
pub(crate) fn read_record(
    bytes: &[u8], start: usize, number: u64,
) -> Result<Option<Record>, CorruptAt> {
    let mut content = Vec::new();
    let mut end = start;
    loop {
        let Some(sector) = read_sector(bytes, end)? else { return Ok(None) };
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

/// The greatest number of a record of which there is a part somewhere after an offset, or 0.
pub(crate) fn latest_record(bytes: &[u8], start: usize) -> u64 {
    let offsets = (start..bytes.len()).step_by(SECTOR);
    let sectors = offsets.filter_map(|offset| read_sector(bytes, offset).ok().flatten());
    sectors.map(|sector| sector.number).max().unwrap_or(0)
}

/// Reads a sector. `None` if it was never written.
fn read_sector(bytes: &[u8], offset: usize) -> Result<Option<Sector<'_>>, CorruptAt> {
    let Some(sector) = bytes.get(offset..offset + SECTOR) else { return Ok(None) };
    if sector == [0; SECTOR] {
        return Ok(None);
    }
    if read_number(sector, 0) != u64::from(crc32fast::hash(&sector[8..])) {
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
