//! Files that are written as a whole or not at all, with checksums.

use little_raft_disk::write_atomically;
use little_raft_logic::logging::{label, with_label};
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::path::Path;
use std::thread::{self, JoinHandle};

/// The format version of data directories, with their logs and snapshots, and of backups. Any other
/// version is refused.
pub(crate) const FORMAT: u32 = 5;

/// Writes a file that appears under its name when it is complete and durable.
pub(crate) fn write_file(
    path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    write_checked_file(path, write, |_| Ok(()))
}

/// The same, but an older file with this name stays unless the new one passes a check.
pub(crate) fn write_checked_file(
    path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    check: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let result = write_atomically(path, |file, temporary| {
        let mut file = BufWriter::with_capacity(1 << 20, IncrementalSync { file, unsynced: 0 });
        write(&mut file)?;
        file.flush()?;
        check(temporary)
    });
    result.map_err(|error| explained(&error, format!("cannot write {}", path.display())))
}

/// Syncs a file while it grows. If the system had to sync all of a large file at once, the log
/// would have to wait for that.
struct IncrementalSync<'a> {
    file: &'a mut File,
    unsynced: usize,
}

impl Write for IncrementalSync<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= 8 << 20 {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Starts a thread that clones, writes, loads or drops states. Each level of a nested state needs
/// some of its stack, so this is large. Only the part that is used takes memory.
pub(crate) fn spawn<R: Send + 'static>(
    name: &str, run: impl FnOnce() -> R + Send + 'static,
) -> io::Result<JoinHandle<R>> {
    let label = label();
    let builder = thread::Builder::new().name(name.to_string()).stack_size(256 << 20);
    builder.spawn(move || with_label(label, run))
}

/// Counts the bytes that are read or written through it, and computes their checksum.
pub(crate) struct Checksummed<I> {
    pub(crate) inner: I,
    pub(crate) size: u64,
    pub(crate) checksum: crc32fast::Hasher,
}

impl<I> Checksummed<I> {
    pub(crate) fn new(inner: I) -> Checksummed<I> {
        Checksummed { inner, size: 0, checksum: crc32fast::Hasher::new() }
    }

    fn count(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.checksum.update(bytes);
    }
}

impl<I: Write> Write for Checksummed<I> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.count(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<I: Read> Read for Checksummed<I> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(to)?;
        self.count(&to[..read]);
        Ok(read)
    }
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
