//! The entries that a replica has compacted, for as long as a member may need them.
//!
//! A large snapshot takes minutes to send and to restore, and is of no use without all entries that
//! were written meanwhile. The core has its log in memory, so it cannot keep that many. We put them
//! into scratch files instead. Those need no fsync, because we only lose time if we lose them.
//!
//! Only a leader sends them. But if it were the only one to keep them, each election during a long
//! restore would make the member start over.

use crate::api::snapshot_writer::Medium;
use crate::protocol::entry::{Transition, entry_size};
use crate::protocol::packet::{BATCH_BYTES, encode_sized};
use crate::storage::snapshot_files::SnapshotFiles;
use crate::storage::space::check_room;
use little_raft::{Entry, Index, LogId};
use std::collections::VecDeque;
use std::io::{self, Cursor, ErrorKind, SeekFrom};
use std::mem::replace;

/// We fill about this many files, because space is freed a file at a time, but each takes a file
/// descriptor.
const FILES: u64 = 3;

/// Consecutive entries, and the one before them.
pub(crate) struct Entries {
    pub(crate) prev: LogId,
    pub(crate) entries: Vec<Entry<Transition>>,
}

/// Unless it is empty, it has no gaps, and ends where the log begins.
pub(crate) struct Archive {
    /// Without files, entries stay in memory.
    files: Option<SnapshotFiles>,
    /// Oldest first. None is empty.
    segments: VecDeque<ArchiveSegment>,
    /// The index of the last entry that we were given.
    end: Index,
}

struct ArchiveSegment {
    file: Box<dyn Medium + Send>,
    size: u64,
    blocks: Vec<Block>,
}

/// About a batch of entries, in postcard.
struct Block {
    prev: LogId,
    offset: u64,
    size: usize,
    checksum: u32,
}

impl Archive {
    pub(crate) fn new(files: Option<SnapshotFiles>) -> Archive {
        Archive { files, segments: VecDeque::new(), end: 0 }
    }

    /// We have all entries after this index.
    pub(crate) fn start(&self) -> Option<Index> {
        Some(self.segments.front()?.blocks.first()?.prev.index)
    }

    pub(crate) fn clear(&mut self) {
        self.segments.clear();
    }

    fn check_room(&self) -> io::Result<()> {
        self.files.as_ref().map_or(Ok(()), |files| check_room(&files.dir.path))
    }

    /// Gives up our space if something else has filled the disk.
    pub(crate) fn clear_unless_room(&mut self) {
        if !self.segments.is_empty() && self.check_room().is_err() {
            self.clear();
        }
    }

    /// Adds what the log has just dropped, and then drops our oldest entries if we have more than
    /// `max_bytes`. After an error, we are empty.
    pub(crate) fn append(&mut self, compacted: &Entries, max_bytes: u64) -> io::Result<()> {
        let mut prev = compacted.prev;
        if replace(&mut self.end, prev.index + compacted.entries.len()) != prev.index {
            self.clear();
        }
        let mut rest = &compacted.entries[..];
        while !rest.is_empty() {
            let (block, later) = rest.split_at(batch_length(rest));
            self.append_block(prev, block, max_bytes).inspect_err(|_| self.clear())?;
            prev = LogId { term: block[block.len() - 1].term, index: prev.index + block.len() };
            rest = later;
        }
        while self.segments.iter().map(|segment| segment.size).sum::<u64>() > max_bytes {
            self.segments.pop_front();
        }
        Ok(())
    }

    fn append_block(
        &mut self, prev: LogId, entries: &[Entry<Transition>], max_bytes: u64,
    ) -> io::Result<()> {
        self.check_room()?;
        if self.segments.back().is_none_or(|segment| segment.size > max_bytes / FILES) {
            let file: Box<dyn Medium + Send> = match &self.files {
                Some(files) => Box::new(files.scratch_file()?),
                None => Box::new(Cursor::new(Vec::new())),
            };
            self.segments.push_back(ArchiveSegment { file, size: 0, blocks: Vec::new() });
        }
        let segment = self.segments.back_mut().expect("we have just made sure of that");
        let bytes = encode_sized(&entries)?;
        let offset = segment.file.seek(SeekFrom::End(0))?;
        segment.file.write_all(&bytes)?;
        segment.size += bytes.len() as u64;
        let checksum = crc32fast::hash(&bytes);
        segment.blocks.push(Block { prev, offset, size: bytes.len(), checksum });
        Ok(())
    }

    /// Returns about a batch of the entries after an index, which must be at least our
    /// [`start`](Self::start). After an error, we are empty.
    pub(crate) fn read_after(&mut self, index: Index) -> io::Result<Entries> {
        self.try_read_after(index).inspect_err(|_| self.clear())
    }

    fn try_read_after(&mut self, index: Index) -> io::Result<Entries> {
        let mut found = Entries { prev: LogId::default(), entries: Vec::new() };
        let mut bytes = 0;
        let begins_early = |block: &Block| block.prev.index <= index;
        let first = self.segments.partition_point(|segment| begins_early(&segment.blocks[0]));
        for ArchiveSegment { file, blocks, .. } in
            self.segments.range_mut(first.saturating_sub(1)..)
        {
            for block in &blocks[blocks.partition_point(begins_early).saturating_sub(1)..] {
                if bytes >= BATCH_BYTES.get() {
                    return Ok(found);
                }
                if begins_early(block) {
                    found.prev = block.prev;
                }
                for entry in block.read(file)? {
                    if found.prev.index < index {
                        found.prev = LogId { term: entry.term, index: found.prev.index + 1 };
                    } else {
                        bytes += entry_size(&entry);
                        found.entries.push(entry);
                    }
                }
            }
        }
        Ok(found)
    }
}

impl Block {
    fn read(&self, file: &mut dyn Medium) -> io::Result<Vec<Entry<Transition>>> {
        let mut bytes = vec![0; self.size];
        file.seek(SeekFrom::Start(self.offset))?;
        file.read_exact(&mut bytes)?;
        if crc32fast::hash(&bytes) != self.checksum {
            return Err(io::Error::new(ErrorKind::InvalidData, "a checksum is wrong"));
        }
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}

/// How many of these entries make a batch. It is at least one.
fn batch_length(entries: &[Entry<Transition>]) -> usize {
    let mut bytes = 0;
    for (position, entry) in entries.iter().enumerate() {
        bytes += entry_size(entry);
        if bytes >= BATCH_BYTES.get() {
            return position + 1;
        }
    }
    entries.len()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An archive with the entries 1 to 3.
    pub(crate) fn archive() -> Archive {
        let entry = Entry { term: 1, transitions: vec![Transition::Noop].into(), membership: None };
        let mut archive = Archive::new(None);
        let compacted = Entries { prev: LogId::default(), entries: vec![entry; 3] };
        archive.append(&compacted, u64::MAX).unwrap();
        archive
    }

    #[test]
    fn a_damaged_archive_returns_no_entries_and_is_given_up() {
        let mut archive = archive();
        assert_eq!(archive.read_after(1).unwrap().entries.len(), 2);
        // This changes the term of the first entry, which only the checksum can tell.
        let file = &mut archive.segments[0].file;
        file.seek(SeekFrom::Start(1)).unwrap();
        file.write_all(&[2]).unwrap();
        assert_eq!(archive.read_after(1).err().unwrap().kind(), ErrorKind::InvalidData);
        assert_eq!(archive.start(), None);
    }
}
