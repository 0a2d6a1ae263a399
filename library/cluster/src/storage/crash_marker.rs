//! Names a command that kills the process, for example by overflowing the stack.
//!
//! Such a command is in the log, so it kills every replica again at each start. We therefore only
//! need to watch the entries that the log had at our start and that we have never survived, and a
//! running replica pays nothing. Before each of their commands, we write its place into the file
//! `applying`, and afterwards we take it out again. A process that dies loses none of its writes,
//! so this needs no fsync.

use super::applied::{parse_line, to_line};
use little_raft::Index;
use little_raft_system as system;
use little_raft_system::files::{Access, File};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{Seek, Write};
use std::mem::take;
use std::ops::RangeInclusive;
use std::path::Path;

const NAME: &str = "applying";

/// Where a command is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CommandPlace {
    /// The index of its entry.
    pub index: Index,
    /// Its number within that entry, counting from 1.
    pub number: usize,
}

/// The marker is only a hint for the operator, so we ignore any error in writing it.
pub(crate) struct CrashMarker {
    file: File,
    watched: RangeInclusive<Index>,
    /// Whether we have named a command, and not taken it out yet.
    is_in_command: bool,
}

impl CrashMarker {
    /// The command in which the previous run died.
    pub(crate) fn read(dir: &Path) -> Option<CommandPlace> {
        let content = system::files().read(&dir.join(NAME)).ok()?;
        match parse_line(str::from_utf8(&content).ok()?)?[..] {
            [index, number] if index > 0 => Some(CommandPlace { index, number }),
            _ => None,
        }
    }

    pub(crate) fn open(dir: &Path, watched: RangeInclusive<Index>) -> Option<CrashMarker> {
        let file = system::files().open(&dir.join(NAME), Access::WriteOrCreate).ok()?;
        Some(CrashMarker { file, watched, is_in_command: false })
    }

    pub(crate) fn begin(&mut self, CommandPlace { index, number }: CommandPlace) {
        if self.watched.contains(&index) {
            self.is_in_command = true;
            self.write([index, number]);
        }
    }

    pub(crate) fn end(&mut self) {
        if take(&mut self.is_in_command) {
            self.write([0, 0]);
        }
    }

    /// Moves past an applied entry or a restored snapshot. Returns `None` once we have nothing left
    /// to watch.
    pub(crate) fn advance(mut self, applied: Index) -> Option<CrashMarker> {
        if applied < *self.watched.end() {
            return Some(self);
        }
        // A snapshot may have taken us past the command of the previous run.
        self.write([0, 0]);
        None
    }

    fn write(&mut self, numbers: [usize; 2]) {
        let _ = self.file.rewind().and_then(|()| self.file.write_all(to_line(&numbers).as_bytes()));
    }
}

impl fmt::Display for CommandPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command {} of entry {}", self.number, self.index)
    }
}
