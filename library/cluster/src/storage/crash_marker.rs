//! Names a command that kills the process, for example by overflowing the stack.
//!
//! Such a command is in the log, so it kills every replica again at each start. We therefore only
//! need to watch the entries that the log had at our start and that we have never survived, and a
//! running replica pays nothing. Before we apply a command of such an entry, we write the command's
//! place into the file `applying`, and afterwards we clear the place again. A process that dies
//! loses none of its writes, so this needs no fsync.
//!
//! If it is a store's commit that fails, any command of that batch may be to blame. We then record
//! where the batch ended, and the next start gives each command up to there a commit of its own.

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CommandPlace {
    /// The index of the command's entry.
    pub index: Index,
    /// The command's number within its entry, counting from 1.
    pub number: usize,
    /// What [`Store::name_of`](crate::Store::name_of) calls the command.
    pub name: Option<String>,
}

/// The marker is only a hint for the operator, so we ignore any error in writing it.
pub(crate) struct CrashMarker {
    file: File,
    watched: RangeInclusive<Index>,
    /// The last entry of a batch whose commit has failed in an earlier run, or 0.
    failed_batch: Index,
    /// Whether we have written a marker, and not cleared it yet.
    is_set: bool,
}

impl CrashMarker {
    /// The command in which the previous run died.
    pub(crate) fn read(dir: &Path) -> Option<CommandPlace> {
        let (command, _) = read_file(dir)?;
        (command.index > 0).then_some(command)
    }

    pub(crate) fn open(dir: &Path, watched: RangeInclusive<Index>) -> Option<CrashMarker> {
        let failed_batch = read_file(dir).map_or(0, |(_, failed_batch)| failed_batch);
        let file = system::files().open(&dir.join(NAME), Access::WriteOrCreate).ok()?;
        Some(CrashMarker { file, watched, failed_batch, is_set: false })
    }

    /// Whether each command of this entry needs a commit of its own.
    pub(crate) fn may_be_fatal(&self, index: Index) -> bool {
        index <= self.failed_batch && self.watched.contains(&index)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set
    }

    /// `name` may be empty.
    pub(crate) fn begin_command(&mut self, index: Index, number: usize, name: &str) {
        if self.watched.contains(&index) {
            self.is_set = true;
            self.write([index, number, self.failed_batch], name);
        } else {
            self.end();
        }
    }

    /// Blames the whole batch that ends at this index.
    pub(crate) fn begin_commit(&mut self, index: Index) {
        if index >= *self.watched.start() {
            self.is_set = true;
            self.write([0, 0, index.max(self.failed_batch)], "");
        }
    }

    pub(crate) fn end(&mut self) {
        if take(&mut self.is_set) {
            self.write([0, 0, self.failed_batch], "");
        }
    }

    /// Moves past an applied entry or a restored snapshot. Returns `None` once we have nothing left
    /// to watch.
    pub(crate) fn advance(mut self, applied: Index) -> Option<CrashMarker> {
        if applied < *self.watched.end() {
            return Some(self);
        }
        // A snapshot may have taken us past the command of the previous run.
        self.write([0, 0, 0], "");
        None
    }

    fn write(&mut self, numbers: [usize; 3], name: &str) {
        let text = format!("{}{name}\n", to_line(&numbers));
        let _ = self.file.rewind().and_then(|()| self.file.write_all(text.as_bytes()));
    }
}

fn read_file(dir: &Path) -> Option<(CommandPlace, Index)> {
    let content = system::files().read(&dir.join(NAME)).ok()?;
    let text = String::from_utf8_lossy(&content);
    let mut lines = text.split_inclusive('\n');
    let [index, number, failed_batch] = parse_line(lines.next()?)?[..] else { return None };
    let name = lines.next().map(str::trim).filter(|name| !name.is_empty()).map(String::from);
    Some((CommandPlace { index, number, name }, failed_batch))
}

impl fmt::Display for CommandPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command {} of entry {}", self.number, self.index)?;
        self.name.iter().try_for_each(|name| write!(f, " (`{name}`)"))
    }
}
