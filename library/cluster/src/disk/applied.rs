//! A note of the last entry that a replica has applied.
//!
//! Raft does not store the commit index, so after a restart a replica would have to wait for a
//! leader before it could apply its log again. With the note, it can do that by itself. No promise
//! depends on the note being there or being recent, so we never fsync it.

use little_raft::LogId;
use little_raft_disk::explain;
use little_raft_system as system;
use little_raft_system::files::{Access, File};
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant};

pub(crate) struct AppliedNote {
    file: File,
    written: LogId,
    written_at: Instant,
}

impl AppliedNote {
    pub(crate) fn open(dir: &Path) -> io::Result<AppliedNote> {
        let path = dir.join("applied");
        let file = system::files().open(&path, Access::WriteOrCreate);
        let file = file.map_err(|error| explain(error, "open", &path))?;
        Ok(AppliedNote { file, written: LogId::default(), written_at: system::now() })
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

    /// Updates the note, unless we have done that within the last `interval`.
    pub(crate) fn update(&mut self, applied: LogId, now: Instant, interval: Duration) {
        if applied != self.written && now - self.written_at >= interval {
            let text = to_text(applied);
            let _ = self.file.rewind().and_then(|()| self.file.write_all(text.as_bytes()));
            self.written = applied;
            self.written_at = now;
        }
    }
}

/// The text always has the same length, so that it overwrites the previous one completely.
fn to_text(LogId { term, index }: LogId) -> String {
    let numbers = format!("{index:020} {term:020}");
    format!("{numbers} {:08x}\n", crc32fast::hash(numbers.as_bytes()))
}
