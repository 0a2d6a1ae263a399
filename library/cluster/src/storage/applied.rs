//! The file `applied`. It records the last entry that a replica has applied or queued for its
//! store, the furthest that the store has ever got, and the members' high-water marks.
//!
//! Raft does not store the commit index, so after a restart a replica would have to wait for a
//! leader before it could apply its log again. With this file, the replica can replay its log
//! without a leader.
//!
//! The values change with every entry, and a second fsync would double the cost of a write, so we
//! never sync the file. A stale file is safe. We replay less of the log after a restart, and may
//! miss a peer's rollback.

use super::files::explain;
use crate::protocol::meta::{HighWaterMark, HighWaterMarks, Incarnation};
use little_raft::{Index, LogId};
use little_raft_system as system;
use little_raft_system::files::{Access, File};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant};

const NAME: &str = "applied";

#[derive(Default)]
pub(crate) struct AppliedRecord {
    pub(crate) applied: LogId,
    /// The highest index that the store has applied without crashing, in any run.
    pub(crate) survived: Index,
    pub(crate) marks: HighWaterMarks,
}

pub(crate) struct AppliedFile {
    file: File,
    written: AppliedRecord,
    written_at: Instant,
}

impl AppliedFile {
    pub(crate) fn open(dir: &Path, survived: Index) -> io::Result<AppliedFile> {
        let path = dir.join(NAME);
        let file = system::files().open(&path, Access::WriteOrCreate);
        let file = file.map_err(|error| explain(error, "open", &path))?;
        let written = AppliedRecord { survived, ..AppliedRecord::default() };
        Ok(AppliedFile { file, written, written_at: system::now() })
    }

    /// A part that is missing or damaged has its default.
    pub(crate) fn read(dir: &Path) -> AppliedRecord {
        let content = system::files().read(&dir.join(NAME)).unwrap_or_default();
        let text = String::from_utf8_lossy(&content);
        let mut lines = text.split_inclusive('\n').map(parse_line);
        let mut record = AppliedRecord::default();
        if let Some(&[index, term, survived]) = lines.next().flatten().as_deref() {
            record.applied = LogId { term, index };
            record.survived = survived;
        }
        let numbers = lines.next().flatten().unwrap_or_default();
        let (marks, _) = numbers.as_chunks();
        for &[id, number, nonce, index] in marks {
            let incarnation = Incarnation { number, nonce: nonce as u32 };
            record.marks.insert(id, HighWaterMark { incarnation, index });
        }
        record
    }

    /// Updates the file, unless we have done that within the last `interval`.
    pub(crate) fn update(
        &mut self, applied: LogId, survived: Index, marks: &HighWaterMarks, now: Instant,
        interval: Duration,
    ) {
        let is_due = now - self.written_at >= interval;
        let survived = survived.max(self.written.survived);
        let has_advanced = applied != self.written.applied || survived != self.written.survived;
        if is_due && (has_advanced || *marks != self.written.marks) {
            let mut numbers = Vec::new();
            for (id, HighWaterMark { incarnation, index }) in marks {
                numbers.extend([*id, incarnation.number, incarnation.nonce as usize, *index]);
            }
            // If the new text is shorter than the old text, the leftover bytes are never read.
            let text = to_line(&[applied.index, applied.term, survived]) + &to_line(&numbers);
            let _ = self.file.rewind().and_then(|()| self.file.write_all(text.as_bytes()));
            self.written = AppliedRecord { applied, survived, marks: marks.clone() };
            self.written_at = now;
        }
    }
}

/// Encodes the numbers as a line of text with a checksum.
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub))]
pub fn to_line(numbers: &[usize]) -> String {
    let numbers = String::from_iter(numbers.iter().map(|number| format!("{number:020} ")));
    format!("{numbers}{:08x}\n", crc32fast::hash(numbers.as_bytes()))
}

pub(crate) fn parse_line(line: &str) -> Option<Vec<usize>> {
    let (numbers, _checksum) = line.rsplit_once(' ')?;
    let numbers: Vec<usize> =
        numbers.split(' ').map(|it| it.parse().ok()).collect::<Option<_>>()?;
    (to_line(&numbers) == line).then_some(numbers)
}
