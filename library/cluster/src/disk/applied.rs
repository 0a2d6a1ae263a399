//! A note of the last entry that a replica has applied.
//!
//! Raft does not store the commit index, so after a restart a replica would have to wait for a
//! leader before it could apply its log again. With the note, it can do that by itself. Nothing
//! depends on the note being there or being recent, so we never fsync it.

use little_raft::LogId;
use little_raft_disk::{explain, private_file};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;

pub(crate) struct AppliedNote {
    file: File,
}

impl AppliedNote {
    pub(crate) fn open(dir: &Path) -> io::Result<AppliedNote> {
        let path = dir.join("applied");
        let file = private_file().read(true).write(true).create(true).truncate(false).open(&path);
        Ok(AppliedNote { file: file.map_err(|error| explain(error, "open", &path))? })
    }

    /// `None` if there is no note, or it is damaged.
    pub(crate) fn read(&mut self) -> Option<LogId> {
        let mut text = String::new();
        self.file.read_to_string(&mut text).ok()?;
        let mut numbers = text.split(' ');
        let index = numbers.next()?.parse().ok()?;
        let term = numbers.next()?.parse().ok()?;
        Some(LogId { term, index }).filter(|applied| to_text(*applied) == text)
    }

    pub(crate) fn write(&mut self, applied: LogId) {
        let _ = self.file.rewind().and_then(|()| self.file.write_all(to_text(applied).as_bytes()));
    }
}

/// The text always has the same length, so that it overwrites the previous one completely.
fn to_text(LogId { term, index }: LogId) -> String {
    let numbers = format!("{index:020} {term:020}");
    format!("{numbers} {:08x}\n", crc32fast::hash(numbers.as_bytes()))
}
