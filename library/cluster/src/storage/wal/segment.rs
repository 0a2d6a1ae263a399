//! A segment is one file of the log. It holds consecutive records, and is named after its first
//! record.

use super::record::write_record;
use super::record::{Record, RecordOwner, SECTOR, latest_record, read_record, record_length};
use crate::storage::files::{corrupt, explain};
use crate::util::subjects::STORAGE;
use little_raft::Index;
use little_raft_system::descriptors::open_patiently;
use little_raft_system::files;
use little_raft_system::files::{Access, File, Metadata};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// An fsync is slower when the file's length has changed, so we fill a file with zeros ahead of the
/// records. We write the zeros in pieces of this size rather than all at once. Linux keeps the data
/// from one write together in one block of its page cache, and every later fsync has to scan that
/// whole block.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) path: PathBuf,
    /// Only the newest segment is open. During a write, the `Append` has the file.
    file: Option<File>,
    /// Identifies the segment's file, whatever becomes of its name.
    id: u128,
    /// The number of the segment's first record.
    pub(crate) first_record: u64,
    /// The highest log index that any of the segment's records reaches. Once the log is compacted
    /// up to that index, the segment is no longer needed.
    pub(crate) max_index: Index,
    /// The offset of the last record, which is at most `end`.
    last_record_at: u64,
    /// The offset at which the next record goes. It is a multiple of `SECTOR`, so that a torn write
    /// cannot damage an earlier record. In a segment that we append to, it is within `length`.
    pub(crate) end: u64,
    /// The length of the file.
    pub(crate) length: u64,
    /// Where the open file's cursor is, if we know that.
    cursor: Option<u64>,
}

impl Segment {
    pub(crate) fn path(dir: &Path, first_record: u64) -> PathBuf {
        dir.join(format!("{first_record:012}.segment"))
    }

    /// Opens or creates a segment's file. Call [`read`](Self::read) to get its records.
    pub(crate) fn open(dir: &Path, first_record: u64, access: Access) -> io::Result<Segment> {
        let path = Segment::path(dir, first_record);
        let file = open_patiently(|| files().open(&path, access))
            .map_err(|error| explain(error, "open", &path))?;
        let Metadata { len: length, id, .. } = file.metadata()?;
        let file = Some(file);
        Ok(Segment {
            path,
            file,
            id,
            first_record,
            max_index: 0,
            last_record_at: 0,
            end: 0,
            length,
            cursor: None,
        })
    }

    pub(crate) fn close(&mut self) {
        self.file = None;
    }

    fn take_file(&mut self) -> io::Result<File> {
        self.file.take().ok_or_else(|| io::Error::other("this segment is full"))
    }

    /// Whether somebody has deleted, replaced or shortened the file.
    pub(crate) fn is_lost(&self) -> io::Result<bool> {
        match files().metadata(&self.path) {
            // Some file systems only keep the ID of a file while it is open.
            Ok(found) => {
                Ok((self.file.is_some() && found.id != self.id) || found.len < self.length)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            Err(error) => Err(explain(error, "find", &self.path)),
        }
    }

    /// Renames a segment that we no longer need, so that new records can overwrite it. Its old
    /// records have lower numbers, so they cannot be mistaken for new ones.
    pub(crate) fn reuse(self, dir: &Path, first_record: u64) -> io::Result<Segment> {
        let path = Segment::path(dir, first_record);
        files().rename(&self.path, &path).map_err(|error| explain(error, "create", &path))?;
        Segment::open(dir, first_record, Access::Write)
    }

    /// Prepares to append a record. If the record does not fit, we extend the file by an extra
    /// `growth` bytes, because an fsync is slower when the file's length has changed.
    pub(crate) fn begin_append(
        &mut self, owner: RecordOwner, number: u64, content: &[u8], growth: u64,
    ) -> io::Result<Append> {
        debug_assert!(self.last_record_at <= self.end && self.end <= self.length);
        debug_assert!(self.end.is_multiple_of(SECTOR as u64));
        let mut bytes = Vec::with_capacity(record_length(content));
        write_record(&mut bytes, owner, number, content, content.len())?;
        let zeros = if self.end + bytes.len() as u64 > self.length { growth } else { 0 };
        Ok(Append {
            file: self.take_file()?,
            offset: self.end,
            is_at_offset: self.cursor.take() == Some(self.end),
            bytes,
            zeros,
        })
    }

    /// Takes the file back once the record is durable, and returns where the record is.
    pub(crate) fn end_append(&mut self, append: Append) -> Range<u64> {
        debug_assert!(self.file.is_none());
        self.file = Some(append.file);
        self.last_record_at = append.offset;
        self.end = append.offset + append.bytes.len() as u64;
        self.length = self.length.max(self.end + append.zeros);
        self.cursor = Some(self.end + append.zeros);
        append.offset..self.end
    }

    /// Reads all records. Only the last one may be torn.
    pub(crate) fn read(&mut self, owner: RecordOwner) -> io::Result<Vec<Record>> {
        let bytes = files().read(&self.path).map_err(|error| explain(error, "read", &self.path))?;
        let mut records = Vec::new();
        let mut number = self.first_record;
        let mut end = 0;
        loop {
            let record = read_record(&bytes, end, owner, number);
            let record = record.map_err(|sector| sector.in_file(&self.path))?;
            let Some(record) = record else { break };
            self.last_record_at = end as u64;
            end = record.end;
            records.push(record);
            number += 1;
        }
        // Record `number` is missing or incomplete, and the rest of the file tells us why. We only
        // start a record once the previous one is durable. So if any sector belongs to a later
        // record, record `number` was complete once, and has been damaged since. If we only find
        // parts of this record, or the file ends within a sector, a crash interrupted the write.
        // Otherwise the segment simply ends here, followed by zeros or by older records if the file
        // was reused.
        let latest = latest_record(&bytes, end, owner);
        if latest > number {
            return Err(corrupt(&self.path, end));
        }
        if latest == number || bytes.len() % SECTOR != 0 {
            let path = self.path.display();
            log::warn!(target: STORAGE, "{path} has a torn write at byte {end}: discarding it");
        }
        self.end = end as u64;
        Ok(records)
    }

    /// Prepares a segment that we have just read for appending.
    pub(crate) fn resume(&mut self) -> io::Result<()> {
        // Cut off any torn write. The next record gets the same number, so their sectors could mix.
        let mut file = self.take_file()?;
        file.set_len(self.end)?;
        self.length = self.end;
        // Write the last record again, because it may only exist in the page cache. If the previous
        // run's fsync failed, the kernel considers those pages clean, and another fsync would skip
        // them.
        let mut bytes = vec![0; (self.end - self.last_record_at) as usize];
        file.seek(SeekFrom::Start(self.last_record_at))?;
        file.read_exact(&mut bytes)?;
        let mut append =
            Append { file, offset: self.last_record_at, is_at_offset: false, bytes, zeros: 0 };
        append.write()?;
        append.file.sync_all()?;
        self.end_append(append);
        Ok(())
    }
}

/// A record on its way to the disk, and the zeros that follow it. The `Append` holds the segment's
/// file until `end_append`.
pub(crate) struct Append {
    file: File,
    offset: u64,
    is_at_offset: bool,
    bytes: Vec<u8>,
    zeros: u64,
}

impl Append {
    /// Writes the record, and fsyncs the file.
    pub(crate) fn write(&mut self) -> io::Result<()> {
        let zeros = self.zeros as usize;
        if !self.is_at_offset {
            self.file.seek(SeekFrom::Start(self.offset))?;
        }
        self.file.write_all(&self.bytes)?;
        for written in (0..zeros).step_by(ZEROS.len()) {
            self.file.write_all(&ZEROS[..ZEROS.len().min(zeros - written)])?;
        }
        self.file.sync_data()
    }
}
