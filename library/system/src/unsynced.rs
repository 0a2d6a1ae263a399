//! Directories in which [`files`](crate::files()) skips all fsyncs. They are for tests, which never
//! need their files after a power cut, so only the feature `testing` has them.

use crate::files::{File, Metadata, OpenFile, RealFile, Space};
use crate::scratch::ScratchDir;
use std::fs::{self, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

static DIRS: RwLock<Vec<PathBuf>> = RwLock::new(Vec::new());

/// Whether this absolute path is within an [`UnsyncedDir`].
pub(crate) fn skips_fsyncs(path: &Path) -> bool {
    let dirs = DIRS.read().unwrap_or_else(PoisonError::into_inner);
    dirs.iter().any(|dir| path.starts_with(dir))
}

/// A scratch directory that does without fsyncs.
#[derive(Debug)]
pub struct UnsyncedDir {
    scratch: ScratchDir,
}

impl UnsyncedDir {
    /// Skips the fsyncs within `scratch`, until this is dropped.
    pub fn new(scratch: ScratchDir) -> UnsyncedDir {
        DIRS.write().unwrap_or_else(PoisonError::into_inner).push(scratch.path().into());
        UnsyncedDir { scratch }
    }

    /// The directory's absolute path.
    pub fn path(&self) -> &Path {
        self.scratch.path()
    }
}

impl Drop for UnsyncedDir {
    fn drop(&mut self) {
        DIRS.write().unwrap_or_else(PoisonError::into_inner).retain(|dir| dir != self.path());
    }
}

/// A real file in a test's directory, whose fsyncs do nothing.
#[derive(Debug)]
pub(crate) struct Unsynced {
    pub(crate) file: fs::File,
}

impl Read for Unsynced {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Write for Unsynced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Seek for Unsynced {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

impl OpenFile for Unsynced {
    fn as_real(&self) -> Option<&RealFile> {
        Some(&self.file)
    }

    fn metadata(&self) -> io::Result<Metadata> {
        OpenFile::metadata(&self.file)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn try_clone(&self) -> io::Result<File> {
        Ok(Box::new(Unsynced { file: self.file.try_clone()? }))
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        self.file.try_lock()
    }

    fn try_lock_shared(&self) -> Result<(), TryLockError> {
        self.file.try_lock_shared()
    }

    fn unlock(&self) -> io::Result<()> {
        self.file.unlock()
    }

    fn space(&self) -> Option<Space> {
        self.file.space()
    }
}

#[cfg(test)]
mod tests {
    use super::{ScratchDir, UnsyncedDir, skips_fsyncs};
    use std::env;

    #[test]
    fn fsyncs_are_only_skipped_within_the_directory_and_while_it_exists() {
        let parent = ScratchDir::new(env::temp_dir(), "parent-").unwrap();
        let dir = UnsyncedDir::new(ScratchDir::new(parent.path(), "test-").unwrap());
        let file = dir.path().join("groups/main/meta");
        assert!(skips_fsyncs(&file));
        assert!(!skips_fsyncs(parent.path()));
        assert!(!skips_fsyncs(&dir.path().with_added_extension("sibling")));
        drop(dir);
        assert!(!skips_fsyncs(&file));
    }
}
