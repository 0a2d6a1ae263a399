//! The one file format for a whole state. A node's own snapshots, the exports that it sends to
//! followers, and backups are all such files, so they are written, verified and fetched by the
//! same code, and a backup can become the first snapshot of a new cluster as it is.
//!
//! ```text
//! "little_raft snapshot 1\n"   the magic number, and the format version in decimal
//! length: u64                  of the next field
//! System, in postcard          the `StateHeader`, the digests, the sessions, the idempotency keys
//! the user's state             whatever `InMemory::capture` or `Durable::export` writes
//! checksum: u32                the CRC-32 of everything before it
//! ```
//!
//! Numbers are little-endian. The checksum comes last because a state may be larger than the
//! memory, so we stream it in both directions. A reader therefore learns only at the end that the
//! file is corrupt, and must not use what it has loaded before `read` returns.

use crate::codec::encoding::{FormatLine, encoded};
use crate::codec::values::Changed;
use crate::fsm::program::Program;
use crate::fsm::state::Capture;
pub use crate::fsm::system::StateHeader;
use crate::fsm::system::System;
use crate::proto::log::{ClusterID, FOUNDING, NodeSnapshot, SnapshotFile};
use crate::proto::message::Backup;
use little_raft::LogId;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The version is separate from that of the data directory, because backups outlive the directories
/// that they came from.
const FORMAT: FormatLine =
    FormatLine { line: "little_raft snapshot 1\n", what: "a backup or a snapshot" };
/// The size of our buffers. It is arbitrary, but large enough to make system calls rare.
const BUFFER: usize = 64 << 10;

/// Describes a file that is complete and has the right checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// Which state the file contains.
    pub header: StateHeader,
    /// Its size in bytes.
    pub size: u64,
    /// The checksum at the end of the file.
    pub checksum: u32,
}

impl Description {
    /// How the log and the messages refer to this file, once it is stored under `name`.
    pub fn file(&self, name: String) -> SnapshotFile {
        SnapshotFile { name, size: self.size, checksum: self.checksum }
    }

    /// What to tell the node that bootstraps a cluster from this file. The name depends only on the
    /// content, so that an upload can be resumed.
    pub fn backup(&self) -> Backup {
        Backup {
            file: self.file(SnapshotFile::name(FOUNDING, self.checksum)),
            clusters: self.header.predecessors_after_restore(),
            term: self.header.last.term,
            version: self.header.version,
            enabled: self.header.enabled.clone(),
        }
    }

    /// Fails unless this is the file that the log or the leader refers to. A valid checksum only
    /// shows that a file is intact, not that it is the right one.
    pub fn expect(&self, file: &SnapshotFile) -> io::Result<()> {
        if self.size != file.size || self.checksum != file.checksum {
            return Err(invalid("it does not contain the expected state"));
        }
        Ok(())
    }
}

/// A file that is to replace the state, and the position that it takes in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    /// The file.
    pub file: SnapshotFile,
    /// The cluster that is loading the file. If the file names a different one, we are restoring a
    /// backup.
    pub cluster: ClusterID,
    /// The last entry of this cluster's log that the file stands for.
    pub last: LogId,
}

impl Import {
    /// Returns `None` for the checkpoint of a durable state, which has no file.
    pub fn of(snapshot: &NodeSnapshot) -> Option<Import> {
        let file = snapshot.data.file.clone()?;
        Some(Import { file, cluster: snapshot.data.roster.cluster, last: snapshot.last() })
    }
}

/// How an in-memory state is written. Some types survive only RON, which is much slower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Format {
    #[default]
    MessagePack,
    Ron,
}

/// The format for the next capture of a state. We only learn whether one works by trying it, on
/// another thread, so each capture has a handle with which it can change the choice.
#[derive(Clone, Debug, Default)]
pub(super) struct NextFormat(Arc<Mutex<Format>>);

impl NextFormat {
    pub(super) fn lock(&self) -> MutexGuard<'_, Format> {
        let NextFormat(format) = self;
        format.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A state as it was at one moment. Another thread can write it out while the state keeps changing.
pub struct Captured {
    pub(super) system: System,
    pub(super) state: Capture,
    pub(super) program: Program,
    pub(super) format: Format,
    pub(super) next_format: NextFormat,
}

impl Captured {
    /// The last entry that the state contains.
    pub fn last(&self) -> LogId {
        self.system.header.last
    }

    /// Writes the state to an empty file, and then loads it from there on trial. That catches
    /// types which serialize but do not deserialize, while we still have the log.
    ///
    /// Returns `None` if the state does not survive MessagePack. Capture it again then, and it will
    /// be RON for as long as that works. A failure of the disk never changes the format.
    ///
    /// # Errors
    /// If the disk fails, or the state survives neither format.
    pub fn write(self, file: &mut (impl Read + Write + Seek)) -> io::Result<Option<Description>> {
        let Captured { system, state, program, format, next_format } = self;
        let error = match write(file, &system, state)? {
            Ok(()) => {
                file.rewind()?;
                match read(&mut BufReader::with_capacity(BUFFER, file), |_, from| {
                    program.try_load(from)
                })? {
                    (Ok(()), description) => return Ok(Some(description)),
                    (Err(error), _) => error,
                }
            }
            Err(error) => error,
        };
        if format == Format::MessagePack {
            *next_format.lock() = Format::Ron;
            return Ok(None);
        }
        // A later state may survive MessagePack again. But one that is nested too deeply stays with
        // RON, because only that checks the depth before cloning it can overflow the stack.
        let is_too_deep = error.kind() == ErrorKind::InvalidInput;
        if !is_too_deep {
            *next_format.lock() = Format::MessagePack;
        }
        Err(error)
    }
}

fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text.into())
}

/// Writes a whole file. An outer error comes from the disk, and an inner one from the state.
fn write(file: &mut dyn Write, system: &System, state: Capture) -> io::Result<io::Result<()>> {
    let mut to = BufWriter::with_capacity(BUFFER, Checksummed::new(file));
    let system = encoded(system);
    to.write_all(FORMAT.bytes())?;
    to.write_all(&(system.len() as u64).to_le_bytes())?;
    to.write_all(&system)?;
    let written = catch_unwind(AssertUnwindSafe(|| state(&mut to)))
        .unwrap_or_else(|_| Err(io::Error::other("the state panicked while it was being written")));
    let to = to.into_inner().map_err(io::IntoInnerError::into_error)?;
    if let Some(error) = to.error {
        return Err(error);
    }
    to.file.write_all(&to.checksum.finalize().to_le_bytes())?;
    Ok(written)
}

/// Reads a whole file, and lets `load` read the user's state on the way.
///
/// # Errors
/// If the file cannot be read, is not a snapshot, or is corrupt. We then discard the result of
/// `load`, because any error in it is probably just a symptom.
pub(super) fn read<T>(
    file: &mut dyn Read, load: impl FnOnce(System, &mut dyn Read) -> T,
) -> io::Result<(T, Description)> {
    let mut file = Checksummed::new(file);
    FORMAT.read(&mut file)?;
    let loaded = read_system(&mut file).map(|it| (it.header.clone(), load(it, &mut file)));
    // `load` may have stopped early, but the checksum covers the whole file.
    io::copy(&mut file, &mut io::sink())?;
    if let Some(error) = file.error {
        return Err(error);
    }
    let checksum = file.checksum.finalize();
    if file.held_back != checksum.to_le_bytes() {
        return Err(invalid("it is corrupt or incomplete"));
    }
    let (header, loaded) = loaded?;
    Ok((loaded, Description { header, size: file.size + CHECKSUM as u64, checksum }))
}

fn read_system(from: &mut dyn Read) -> io::Result<System> {
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let mut bytes = Vec::new();
    from.take(u64::from_le_bytes(length)).read_to_end(&mut bytes)?;
    postcard::from_bytes(&bytes).map_err(|_| invalid("its header cannot be read"))
}

/// Verifies a snapshot or a backup, and returns what it contains. This does not need the user's
/// types.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if it is corrupt, incomplete, or of another format or version.
pub fn describe(file: &mut dyn Read) -> io::Result<Description> {
    let ((), description) = read(file, |_, _| ())?;
    Ok(description)
}

/// Checks that this program can load a file that somebody else has written.
///
/// Another version of the program may have written it, so a state that comes back changed, with a
/// new field for example, is accepted.
///
/// # Errors
/// If [`describe`] would fail, or if the state cannot be loaded.
pub fn check_loadable(program: &Program, file: &mut dyn Read) -> io::Result<()> {
    let (loaded, _) = read(file, |_, from| program.try_load(from))?;
    match loaded {
        Err(error) if !error.get_ref().is_some_and(|cause| cause.is::<Changed>()) => Err(invalid(
            format!("this program cannot load the state: {error}. Run the version that wrote it"),
        )),
        _ => Ok(()),
    }
}

/// Writes the user's state in a backup to a file of the store's own format.
///
/// # Errors
/// If [`describe`] would fail, or if the state has no such format. `to` may be left incomplete.
pub fn unpack(program: &Program, backup: &mut dyn Read, to: &Path) -> io::Result<()> {
    let (unpacked, _) = read(backup, |_, export| (program.unpack)(export, to))?;
    unpacked.map_err(io::Error::other)
}

/// The length of the checksum, in bytes.
const CHECKSUM: usize = size_of::<u32>();

/// Computes the checksum of what is written to a file or read from it.
///
/// When reading, it always holds the last four bytes back. At the end of the file they are the
/// stored checksum, which the user's state must not see.
struct Checksummed<F> {
    file: F,
    size: u64,
    checksum: crc32fast::Hasher,
    held_back: Vec<u8>,
    /// The first error from the file itself. Serde and the user's code wrap or replace errors, so
    /// this is the only way to tell a bad disk from a bad state.
    error: Option<io::Error>,
}

impl<F> Checksummed<F> {
    fn new(file: F) -> Checksummed<F> {
        let checksum = crc32fast::Hasher::new();
        Checksummed { file, size: 0, checksum, held_back: Vec::new(), error: None }
    }

    fn count(&mut self, bytes: &[u8]) -> usize {
        self.size += bytes.len() as u64;
        self.checksum.update(bytes);
        bytes.len()
    }

    fn note(&mut self, error: &io::Error) {
        if error.kind() != ErrorKind::Interrupted {
            self.error.get_or_insert_with(|| io::Error::new(error.kind(), error.to_string()));
        }
    }
}

impl<F: Write> Write for Checksummed<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes).inspect_err(|error| self.note(error))?;
        Ok(self.count(&bytes[..written]))
    }

    /// The file is unbuffered, so there is nothing to flush.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<F: Read> Read for Checksummed<F> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let wanted = (to.len() + CHECKSUM).saturating_sub(self.held_back.len());
        let read = (&mut self.file).take(wanted as u64).read_to_end(&mut self.held_back);
        read.inspect_err(|error| self.note(error))?;
        let length = self.held_back.len().saturating_sub(CHECKSUM).min(to.len());
        to[..length].copy_from_slice(&self.held_back[..length]);
        self.held_back.drain(..length);
        Ok(self.count(&to[..length]))
    }
}
