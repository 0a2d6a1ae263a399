//! Files that are written as a whole or not at all.

use little_raft_disk::write_atomically;
use little_raft_logic::logging::{label, with_label};
use little_raft_logic::proto::status::in_bytes;
use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::thread::{self, JoinHandle};

/// The format version of data directories, with their logs. Any other version is refused.
pub(crate) const FORMAT: u32 = 7;

/// We sync a large file after each this many bytes. If the system had to sync all of it at once, the
/// WAL would have to wait for that. It takes a slow disk about a tenth of a second.
pub(crate) const STEP: u64 = 8 << 20;

/// Writes a file that appears under its name when it is complete and durable. If `write` fails,
/// an older file with this name stays as it is.
pub(crate) fn write_file<R>(
    path: &Path, write: impl FnOnce(&mut NewFile<'_>) -> io::Result<R>,
) -> io::Result<R> {
    write_file_in_steps(path, &|| Ok(()), write)
}

/// Is called before each [`STEP`] of a file. If it fails, so does the file.
pub(crate) type BeforeStep<'a> = &'a dyn Fn() -> io::Result<()>;

/// Like [`write_file`], for a file that may be large.
pub(crate) fn write_file_in_steps<R>(
    path: &Path, before_step: BeforeStep<'_>, write: impl FnOnce(&mut NewFile<'_>) -> io::Result<R>,
) -> io::Result<R> {
    write_atomically(path, |file, _| write(&mut NewFile { file, written: 0, before_step }))
        .map_err(|error| explained(&error, format!("cannot write {}", path.display())))
}

/// A file that is being written, and can be read back to check it.
pub(crate) struct NewFile<'a> {
    file: &'a mut File,
    written: u64,
    before_step: BeforeStep<'a>,
}

impl NewFile<'_> {
    /// Starts over with an empty file.
    pub(crate) fn clear(&mut self) -> io::Result<()> {
        self.written = 0;
        self.file.set_len(0)?;
        self.file.rewind()
    }
}

impl Read for NewFile<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.file.read(to)
    }
}

impl Seek for NewFile<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

impl Write for NewFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.written.is_multiple_of(STEP) {
            (self.before_step)()?;
        }
        let rest_of_step = (STEP - self.written % STEP) as usize;
        let written = self.file.write(&bytes[..bytes.len().min(rest_of_step)])?;
        self.written += written as u64;
        if self.written.is_multiple_of(STEP) {
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Fails unless the disk of `dir` has room for `bytes` more, on top of `reserve`.
pub(crate) fn check_room(dir: &Path, bytes: u64, reserve: u64) -> io::Result<()> {
    // If the system cannot tell, we find out when we write.
    let Ok(free) = fs4::available_space(dir) else { return Ok(()) };
    if free >= reserve.saturating_add(bytes) {
        return Ok(());
    }
    let text = format!(
        "the disk has {} free, of which {} are reserved for the log and the state. Enlarge it",
        in_bytes(free),
        in_bytes(reserve.min(free))
    );
    Err(io::Error::new(ErrorKind::StorageFull, text))
}

/// The space that the files in a directory and below it take. What cannot be read counts as empty.
pub(crate) fn size_of_dir(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size_of_dir(&entry.path()),
        Ok(found) => allocated(&found),
        Err(_) => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

/// A store may grow its file in large steps, and leave most of it as a hole that takes no space.
#[cfg(unix)]
fn allocated(file: &fs::Metadata) -> u64 {
    // The unit is 512 bytes on every file system.
    std::os::unix::fs::MetadataExt::blocks(file) * 512
}

#[cfg(not(unix))]
fn allocated(file: &fs::Metadata) -> u64 {
    file.len()
}

/// The stack of a thread that clones, writes, loads or drops states. Each level of a nested state
/// takes up to about 5 KB of it in a debug build, and we allow 10,000 levels. Only the part that is
/// used takes memory, but all of it counts against `ulimit -v`.
pub(crate) const STATE_STACK: usize = 64 << 20;
/// The stack of the node's other threads: what a main thread usually gets, because a transport may
/// run a program's worth of code on the event loop.
pub(crate) const PLAIN_STACK: usize = 8 << 20;

thread_local! {
    static IS_NODE_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Starts a thread of a node.
pub(crate) fn spawn<R: Send + 'static>(
    name: &str, stack: usize, run: impl FnOnce() -> R + Send + 'static,
) -> io::Result<JoinHandle<R>> {
    let label = label();
    thread::Builder::new().name(name.to_string()).stack_size(stack).spawn(move || {
        IS_NODE_THREAD.set(true);
        with_label(label, run)
    })
}

/// Whether [`spawn`] has started the current thread.
pub(crate) fn is_node_thread() -> bool {
    IS_NODE_THREAD.get()
}

/// Reads a file of the data directory. Nothing if there is none.
pub(crate) fn read_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(explained(&error, format!("cannot read {}", path.display()))),
    }
}

/// The error of data that must not be used.
pub(crate) fn invalid(error: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

/// An error that says what could not be done.
pub(crate) fn explained(error: &io::Error, what: String) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}
