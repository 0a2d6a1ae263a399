//! Writes a large file without holding up the log.

use little_raft_system::{Limit, files::File};
use std::io::{self, Read, Seek, SeekFrom, Write};

/// We fsync a large file every time we have written this many bytes, which takes a slow disk about
/// a tenth of a second. If we synced the whole file at once, the log's fsyncs would be stuck behind
/// that one long fsync.
pub(crate) const STEP: u64 = 8 << 20;
const STEP_BYTES: Limit = Limit::new("bytes between fsyncs", STEP as usize, 512);

/// Called before each [`STEP`] of a file is written. If it fails, so does the write.
pub(crate) type BeforeStep<'a> = &'a dyn Fn() -> io::Result<()>;

/// A new file that is fsynced after each [`STEP`], and can be read back to check it.
#[allow(missing_debug_implementations)] // It holds a function.
pub(crate) struct Paced<'a> {
    file: &'a mut File,
    written: u64,
    before_step: BeforeStep<'a>,
}

impl<'a> Paced<'a> {
    /// Continues at the file's current position.
    pub(crate) fn new(file: &'a mut File, before_step: BeforeStep<'a>) -> Paced<'a> {
        Paced { file, written: 0, before_step }
    }
}

impl Read for Paced<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.file.read(to)
    }
}

impl Seek for Paced<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

impl Write for Paced<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let step = STEP_BYTES.get() as u64;
        if self.written.is_multiple_of(step) {
            (self.before_step)()?;
        }
        let rest_of_step = (step - self.written % step) as usize;
        let written = self.file.write(&bytes[..bytes.len().min(rest_of_step)])?;
        self.written += written as u64;
        if self.written.is_multiple_of(step) {
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
