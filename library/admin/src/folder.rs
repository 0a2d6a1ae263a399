//! The folder `admin` in a host's directory:
//!
//! ```text
//! admin/socket          where the running program takes commands
//! admin/GROUP.backup    a backup from which the next start founds this group
//! ```
//!
//! Its permissions are our only access control.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

const ONLY_OWNER: u32 = 0o700;

#[derive(Debug)]
pub(crate) struct Folder {
    path: PathBuf,
    file: File,
}

impl Folder {
    /// Creates the folder if necessary. A volume may be open to a whole group, and Kubernetes opens
    /// all its folders up again at each mount, so we always set the permissions.
    pub(crate) fn create(host_dir: &Path) -> io::Result<Folder> {
        let path = host_dir.join("admin");
        DirBuilder::new().recursive(true).mode(ONLY_OWNER).create(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(ONLY_OWNER))?;
        Folder::open(host_dir)
    }

    pub(crate) fn open(host_dir: &Path) -> io::Result<Folder> {
        let path = host_dir.join("admin");
        Ok(Folder { file: File::open(&path)?, path })
    }

    /// The path of a socket can only have about 100 bytes. Linux lets us get around that.
    pub(crate) fn socket(&self) -> PathBuf {
        let short = PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        if short.is_dir() { short.join("socket") } else { self.path.join("socket") }
    }

    pub(crate) fn backup(&self, group: &str) -> PathBuf {
        self.path.join(format!("{group}.backup"))
    }

    /// Makes the names in the folder durable, along with its own.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()?;
        File::open(self.path.join(".."))?.sync_all()
    }
}
