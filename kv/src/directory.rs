//! What is where in a node's data directory. `docs/formats.md` describes the files.

use little_raft_cluster::store::{create_dir, sync_dir};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// The name of our one Raft group.
pub(crate) const GROUP: &str = "kv";

/// The data directory of one node.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
}

impl Directory {
    pub(crate) fn at(path: &Path) -> Directory {
        Directory { path: path.into() }
    }

    /// The library's part: the log, and snapshots on their way.
    pub(crate) fn raft(&self) -> PathBuf {
        self.path.join("raft")
    }

    pub(crate) fn store(&self) -> PathBuf {
        self.path.join("state/current")
    }

    /// For backups that are being sent or received. It is wiped at every start.
    pub(crate) fn scratch(&self) -> PathBuf {
        self.path.join("scratch")
    }

    /// Whoever can read this file may upload a backup to the node while that is empty.
    pub(crate) fn bootstrap_token(&self) -> PathBuf {
        self.path.join(BOOTSTRAP_TOKEN)
    }

    /// systemd-tmpfiles skips a directory on which somebody holds a lock, as we do until the result is
    /// dropped. The library only locks its own part, which is what keeps a second node out.
    pub(crate) fn keep_cleaners_out(&self) -> io::Result<File> {
        let directory = File::open(&self.path)?;
        // This fails while a cleaner is in there, which is no reason to refuse a start.
        let _ = directory.try_lock_shared();
        Ok(directory)
    }

    /// Whether the node is, or was, a member of a cluster.
    pub(crate) fn has_data(&self) -> io::Result<bool> {
        little_raft_cluster::backup::has_data(self.raft(), GROUP)
    }
}

/// The name of the file with a node's bootstrap token.
pub const BOOTSTRAP_TOKEN: &str = "bootstrap-token";

/// Replaces a file atomically and durably. Only its owner can read it.
pub(crate) fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    create_dir(parent_of(path))?;
    let mut file = NamedTempFile::new_in(parent_of(path))?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    sync_parent(path)
}

/// Makes it durable that `path` was created or renamed.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent_of(path))
}

pub(crate) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Deletes a directory, if it exists.
pub(crate) fn remove_dir(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
