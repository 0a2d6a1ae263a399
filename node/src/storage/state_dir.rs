//! The directories of a durable state. The store lives in `state/NAME/`, and the file
//! `state/current` says which `NAME` is in use.
//!
//! We cannot replace a store atomically, but we can replace that file. So we import a snapshot into
//! a new directory, and only make it current once it is complete. Until then, an empty store is
//! current. Any other directories are deleted, both after a switch and at startup. We never reuse a
//! name, because an export may still have the old directory's files open.

use crate::storage::files::{invalid, read_file, write_file};
use little_raft_disk::{create_dir, private_file, sync_dir};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const CURRENT: &str = "current";

#[derive(Clone, Debug)]
pub(crate) struct StateDirs {
    /// `None` for an in-memory state, for which all methods return an empty path.
    root: Option<PathBuf>,
}

impl StateDirs {
    pub(crate) fn new(data_dir: &Path, is_durable: bool) -> StateDirs {
        StateDirs { root: is_durable.then(|| data_dir.join("state")) }
    }

    /// The current directory, if there is one.
    pub(crate) fn current(&self) -> io::Result<Option<PathBuf>> {
        let Some(root) = &self.root else { return Ok(None) };
        let content = read_file(&root.join(CURRENT))?.unwrap_or_default();
        let name = content.trim_ascii();
        let is_name = !name.is_empty() && name.iter().all(u8::is_ascii_hexdigit);
        let dir = root.join(String::from_utf8_lossy(name).as_ref());
        Ok((is_name && dir.is_dir()).then_some(dir))
    }

    /// Returns the directory that the node starts with, creating it if necessary, and deletes all
    /// others.
    pub(crate) fn open(&self) -> io::Result<PathBuf> {
        let Some(root) = &self.root else { return Ok(PathBuf::new()) };
        if let Some(dir) = self.current()? {
            self.keep_only(&dir)?;
            return Ok(dir);
        }
        create_dir(root)?;
        // There is a store, but `current` does not name it. If we started with an empty one,
        // `keep_only` would delete the real one.
        if fs::read_dir(root)?.flatten().any(|entry| entry.path().is_dir()) {
            let file = root.join(CURRENT);
            return Err(invalid(format!(
                "{} is missing or corrupt: it should contain the name of the directory next to it. \
                 Fix that, or replace the replica",
                file.display()
            )));
        }
        // Write the name first, so that a crash can never leave a directory without `current`.
        let name = new_name();
        write_file(&root.join(CURRENT), |to| to.write_all(name.as_bytes()))?;
        create_dir(&root.join(&name))?;
        Ok(root.join(name))
    }

    /// Creates a new, empty directory.
    pub(crate) fn create(&self) -> io::Result<PathBuf> {
        let Some(root) = &self.root else { return Ok(PathBuf::new()) };
        let dir = root.join(new_name());
        create_dir(&dir)?;
        Ok(dir)
    }

    /// Makes `dir` the current directory, and deletes all others.
    pub(crate) fn keep_only(&self, dir: &Path) -> io::Result<()> {
        let (Some(root), Some(name)) = (&self.root, dir.file_name()) else { return Ok(()) };
        sync_dir(dir)?;
        if self.current()?.as_deref() != Some(dir) {
            write_file(&root.join(CURRENT), |to| to.write_all(name.as_encoded_bytes()))?;
        }
        for entry in fs::read_dir(root)? {
            let path = entry?.path();
            if path.is_dir() && path != dir {
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }
}

fn new_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Recursively copies the contents of `from` into `to`, which must already exist.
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
            // `fs::copy` would keep the permissions, and an operator may have made `from`
            // read-only.
            let mut file = private_file().write(true).create(true).truncate(true).open(copy)?;
            io::copy(&mut fs::File::open(entry.path())?, &mut file)?;
            // Only an fsync tells us whether the disk has lost some of what we are about to read.
            file.sync_data()?;
        }
    }
    Ok(())
}
