//! Temporary copies of a user's data, on the real disk. Only their owner can read them.
//!
//! A signal runs no destructors, so we also keep a list of all copies. A command that is about to
//! die of a signal calls [`delete_all`].

use std::fs::{self, DirBuilder};
use std::io;
use std::path::{Path, PathBuf, absolute};
use std::sync::{Mutex, MutexGuard, PoisonError};

static PATHS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

fn paths() -> MutexGuard<'static, Vec<PathBuf>> {
    PATHS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A guard that registers a path for [`delete_all`] until it is dropped.
#[derive(Debug)]
pub struct Listed {
    path: PathBuf,
}

impl Listed {
    /// Registers a file or a directory. `path` must be absolute.
    pub fn new(path: PathBuf) -> Listed {
        paths().push(path.clone());
        Listed { path }
    }

    /// The registered path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut paths = paths();
        if let Some(position) = paths.iter().position(|path| *path == self.path) {
            paths.swap_remove(position);
        }
    }
}

/// A directory that only its owner can enter. Dropping it deletes all that it contains.
#[derive(Debug)]
pub struct ScratchDir {
    listed: Listed,
}

impl ScratchDir {
    /// Creates a directory in `parent`, whose name is `prefix` and a random number.
    ///
    /// # Errors
    /// If `parent` is missing or cannot be written.
    pub fn new(parent: impl AsRef<Path>, prefix: &str) -> io::Result<ScratchDir> {
        let name = format!("{prefix}{:016x}", rand::random::<u64>());
        let listed = Listed::new(absolute(parent.as_ref().join(name))?);
        #[allow(unused_mut)] // On Windows, a directory inherits the permissions of its parent.
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.create(listed.path()).map_err(|error| {
            let parent = parent.as_ref().display();
            io::Error::new(error.kind(), format!("cannot write in {parent}: {error}"))
        })?;
        Ok(ScratchDir { listed })
    }

    /// The directory's absolute path.
    pub fn path(&self) -> &Path {
        self.listed.path()
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.path());
    }
}

/// Deletes all registered paths, and then calls `exit`, which should end the process. Until then, a
/// thread that wants to create or drop a copy has to wait.
pub fn delete_all(exit: impl FnOnce()) {
    let paths = paths();
    // We delete the files first. Otherwise another thread could still complete a backup file from a
    // directory that we have half deleted.
    for file in paths.iter() {
        let _ = fs::remove_file(file);
    }
    for dir in paths.iter() {
        // Other threads may still create files in the directory while we delete it, so we first
        // rename it.
        let moved = dir.with_added_extension("deleted");
        let _ = fs::rename(dir, &moved);
        let _ = fs::remove_dir_all(moved);
        let _ = fs::remove_dir_all(dir);
    }
    exit();
}
