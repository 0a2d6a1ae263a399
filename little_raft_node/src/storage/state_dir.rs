//! The directories of a durable state: `state/NAME/`, and the file `state/current` with that name.
//!
//! A snapshot is imported into a new directory, which counts only when it is complete. All others
//! are deleted then, and at each start. No name is used twice, because an export may still have the
//! files of the old one open.

use crate::storage::files::{explained, read_file, write_file};
use little_raft_disk::sync_folder;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

const CURRENT: &str = "current";

#[derive(Clone, Debug)]
pub(crate) struct StateDirs {
    /// Nothing for a state in memory. Its directories are empty paths.
    root: Option<PathBuf>,
}

impl StateDirs {
    pub(crate) fn new(data_dir: &Path, is_durable: bool) -> StateDirs {
        StateDirs { root: is_durable.then(|| data_dir.join("state")) }
    }

    /// The directory that counts, if there is one.
    pub(crate) fn current(&self) -> io::Result<Option<PathBuf>> {
        let Some(root) = &self.root else { return Ok(None) };
        let name = read_file(&root.join(CURRENT))?.unwrap_or_default();
        let is_name = !name.is_empty() && name.iter().all(u8::is_ascii_hexdigit);
        let dir = root.join(String::from_utf8_lossy(&name).as_ref());
        Ok((is_name && dir.is_dir()).then_some(dir))
    }

    /// A new, empty directory.
    pub(crate) fn create(&self) -> io::Result<PathBuf> {
        let Some(root) = &self.root else { return Ok(PathBuf::new()) };
        let dir = root.join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir_all(&dir)
            .map_err(|error| explained(&error, format!("cannot create {}", dir.display())))?;
        Ok(dir)
    }

    /// Makes a directory the one that counts, and deletes all others.
    pub(crate) fn keep_only(&self, dir: &Path) -> io::Result<()> {
        let (Some(root), Some(name)) = (&self.root, dir.file_name()) else { return Ok(()) };
        if self.current()?.as_deref() != Some(dir) {
            sync_folder(dir)?;
            sync_folder(root)?;
            sync_folder(root.parent().unwrap_or(root))?;
            write_file(&root.join(CURRENT), |to| to.write_all(name.as_encoded_bytes()))?;
        }
        self.delete_unused()
    }

    /// Deletes what a crash, or an earlier state, has left.
    pub(crate) fn delete_unused(&self) -> io::Result<()> {
        let Some(Ok(entries)) = self.root.as_ref().map(fs::read_dir) else { return Ok(()) };
        let current = self.current()?;
        for entry in entries {
            let path = entry?.path();
            if path.is_dir() && Some(&path) != current.as_ref() {
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }
}

/// Copies all that is in a directory into another one, which exists.
///
/// # Errors
/// If a file cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&copy)?;
            copy_dir(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}
