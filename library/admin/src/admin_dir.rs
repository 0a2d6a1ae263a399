//! The directory `admin` in a host's data directory:
//!
//! ```text
//! admin/socket          where the running program takes commands
//! admin/GROUP.backup    a backup from which the next start bootstraps this group
//! admin/GROUP.saved     an empty file, which is as old as the last backup that was taken here
//! admin/scratch/        temporary files, which each start deletes
//! ```
//!
//! Its permissions are our only access control.

use little_raft_cluster::backup::scratch::ScratchDir;
use little_raft_cluster::store::create_dir;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const ONLY_OWNER: u32 = 0o700;

#[derive(Debug)]
pub(crate) struct AdminDir {
    path: PathBuf,
    file: File,
}

impl AdminDir {
    /// Creates the directory if necessary. A volume may be open to a whole Unix group, and
    /// Kubernetes opens all its directories up again at each mount, so we always set the
    /// permissions.
    pub(crate) fn create(host_dir: &Path) -> io::Result<AdminDir> {
        let path = host_dir.join("admin");
        DirBuilder::new().recursive(true).mode(ONLY_OWNER).create(&path)?;
        if path.is_symlink() {
            return Err(io::Error::other("it is a symbolic link, which somebody else may control"));
        }
        fs::set_permissions(&path, Permissions::from_mode(ONLY_OWNER))?;
        AdminDir::open(host_dir)
    }

    pub(crate) fn open(host_dir: &Path) -> io::Result<AdminDir> {
        let path = host_dir.join("admin");
        Ok(AdminDir { file: File::open(&path)?, path })
    }

    /// The path of a socket can only have about 100 bytes. Linux lets us get around that limit
    /// through `/proc/self/fd`.
    pub(crate) fn socket(&self) -> PathBuf {
        let short = PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        if short.is_dir() { short.join("socket") } else { self.path.join("socket") }
    }

    pub(crate) fn backup(&self, group: &str) -> PathBuf {
        self.path.join(format!("{group}.backup"))
    }

    /// Durably makes a file in our scratch directory the backup of a group.
    pub(crate) fn stage_backup(&self, group: &str, file: &Path) -> io::Result<()> {
        File::open(file)?.sync_all()?;
        fs::rename(file, self.backup(group))?;
        self.sync()
    }

    /// A temporary directory on the data's disk, which has more room than the system's.
    pub(crate) fn scratch(&self) -> io::Result<ScratchDir> {
        create_dir(&self.path.join("scratch"))?;
        ScratchDir::new(self.path.join("scratch"), "")
    }

    /// A temporary file on the data's disk, which is gone once it is closed.
    pub(crate) fn nameless_file(&self) -> io::Result<File> {
        tempfile::tempfile_in(&self.path)
    }

    /// Deletes what a killed process has left behind. If that fails, we only lose some space.
    pub(crate) fn clear_scratch(&self) {
        let _ = fs::remove_dir_all(self.path.join("scratch"));
    }

    pub(crate) fn record_backup(&self, group: &str, taken_at: SystemTime) -> io::Result<()> {
        File::create(self.backup_record(group))?.set_modified(taken_at)
    }

    pub(crate) fn forget_backup(&self, group: &str) {
        let _ = fs::remove_file(self.backup_record(group));
    }

    pub(crate) fn last_backup(&self, group: &str) -> Option<SystemTime> {
        self.backup_record(group).metadata().ok()?.modified().ok()
    }

    fn backup_record(&self, group: &str) -> PathBuf {
        self.path.join(format!("{group}.saved"))
    }

    pub(crate) fn groups_with_backups(&self) -> io::Result<Vec<String>> {
        let mut groups = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            groups.extend(name.to_string_lossy().strip_suffix(".backup").map(String::from));
        }
        Ok(groups)
    }

    pub(crate) fn has_listener(&self) -> bool {
        UnixStream::connect(self.socket()).is_ok()
    }

    /// Makes the directory's entries durable, along with its own entry in its parent.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()?;
        File::open(self.path.join(".."))?.sync_all()
    }
}

/// Whether the host has data of this group, even if the data is damaged.
///
/// # Errors
/// If `group` is not a valid name for a group.
pub(crate) fn has_data(host_dir: &Path, group: &str) -> io::Result<bool> {
    match little_raft_cluster::backup::has_data(host_dir, group) {
        Err(error) if error.kind() != ErrorKind::InvalidInput => Ok(true),
        result => result,
    }
}
