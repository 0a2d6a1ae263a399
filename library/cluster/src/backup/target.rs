//! Puts a new backup in its place, and harms nothing else.

use super::header::{BackupInfo, Fate, MAGIC};
use crate::storage::files::{rename_open, sync_dir};
use crate::storage::format::read_header;
use crate::util::subjects::BACKUPS;
use little_raft_system::descriptors::open_patiently;
use little_raft_system::files::{Access, File, Metadata, RealFile};
use little_raft_system::scratch::Listed;
use little_raft_system::{files, unix_time};
use std::fs::TryLockError;
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

/// A backup that is being written, for a tool that gets its bytes from another process.
///
/// The bytes go to a temporary file beside the final file, with `.little-raft-partial` appended to
/// its name. Only [`finish`](Self::finish) replaces an earlier backup. If you drop the target
/// instead, the temporary file is deleted. After a kill, the next backup deletes the leftover file.
#[derive(Debug)]
pub struct BackupTarget {
    path: PathBuf,
    partial: Listed,
    pub(crate) file: File,
    may_overwrite: bool,
}

impl BackupTarget {
    /// Creates the temporary file.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] if `file` is a symbolic link, or anything else that is not a
    /// backup. [`ErrorKind::ResourceBusy`] if another backup is being written to `file`.
    /// [`ErrorKind::PermissionDenied`] if we may not read the directory, except on Linux. Any error
    /// of the disk.
    pub fn create(file: impl AsRef<Path>) -> io::Result<BackupTarget> {
        let path = absolute(file)?;
        // If we may not read the directory, we cannot fsync it. On Linux, `finish` then syncs the
        // whole file system. Elsewhere we could not make the rename durable, so we fail now.
        if !cfg!(target_os = "linux")
            && let Err(error) = sync_dir(path.parent().unwrap_or(&path))
            && error.kind() == ErrorKind::PermissionDenied
        {
            return Err(explain(error, "write", &path));
        }
        let partial_path = path.with_added_extension("little-raft-partial");
        let file = find_earlier(&path).and_then(|_| create_locked(&partial_path));
        let file = file.map_err(|error| explain(error, "write", &path))?;
        Ok(BackupTarget { path, partial: Listed::new(partial_path), file, may_overwrite: false })
    }

    /// Sets whether we may also replace the backup of another group.
    #[must_use]
    pub fn overwriting(mut self, may_overwrite: bool) -> BackupTarget {
        self.may_overwrite = may_overwrite;
        self
    }

    /// The temporary file, for [`Handle::write_backup_to`](crate::Handle::write_backup_to). We
    /// duplicate our descriptor rather than open the file again, because an SMB share refuses
    /// writes through any descriptor that does not hold the lock.
    ///
    /// # Errors
    /// If the process has run out of file descriptors, or runs in a simulation.
    pub fn share_file(&self) -> io::Result<RealFile> {
        self.file.as_real().ok_or(ErrorKind::Unsupported)?.try_clone()
    }

    /// The name of the temporary file.
    pub fn partial_path(&self) -> &Path {
        self.partial.path()
    }

    /// Makes the backup durable under its final name.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] if the name belongs to the backup of another group, other than
    /// the one that ours was restored from, or if something that is not a backup has taken the name
    /// in the meantime. Any error of the disk.
    pub fn finish(self) -> io::Result<()> {
        let finish = || {
            self.file.sync_all()?;
            if let Some(earlier) = find_earlier(&self.path)?
                && !self.may_overwrite
            {
                self.make_way(BackupInfo::decode(&earlier).map(|(header, _)| header))?;
            }
            rename_open(&self.file, self.partial_path(), &self.path)?;
            // Without this fsync, a power loss could undo the rename.
            match sync_dir(self.path.parent().unwrap_or(&self.path)) {
                // We may write to the directory but not read it, so we cannot fsync it. Sync the
                // whole file system instead.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    self.file.sync_file_system()
                }
                result => result,
            }
        };
        finish().map_err(|error| self.explain(error))
    }

    /// Deals with the `earlier` backup at our path: leaves it to be replaced, copies it, or fails.
    /// `earlier` is `None` if we cannot read its header.
    fn make_way(&self, earlier: Option<BackupInfo>) -> io::Result<()> {
        // We read our own header back, because another process may have written it.
        let mut file = self.file.try_clone()?;
        file.rewind()?;
        let own = BackupInfo::decode(&read_header(&mut file)?).map(|(header, _)| header);
        match own.zip(earlier).map_or(Fate::Copied, |(own, earlier)| own.fate_of(&earlier)) {
            Fate::Replaced => Ok(()),
            Fate::Copied => self.copy_earlier(earlier.map_or_else(unix_time, |it| it.taken_at)),
            Fate::Kept => Err(io::Error::new(
                ErrorKind::AlreadyExists,
                "a backup of another group has this name. If this group was created by mistake, \
                 restore that backup. Otherwise choose another name, or pass `--overwrite`",
            )),
        }
    }

    /// Keeps the earlier backup under another name. If we renamed it, a crash could leave no backup
    /// at our path, and many network shares have no hard links.
    fn copy_earlier(&self, taken_at: Duration) -> io::Result<()> {
        let mut names = (taken_at.as_secs()..=u64::MAX)
            .map(|second| self.path.with_added_extension(format!("kept-{second}")));
        let name =
            names.find(|name| files().metadata(name).is_err()).ok_or(ErrorKind::AlreadyExists)?;
        let mut copy = BackupTarget::create(&name)?;
        io::copy(&mut files().open(&self.path, Access::Read)?, &mut copy.file)?;
        copy.finish()?;
        log::info!(target: BACKUPS, "an earlier backup is kept as {}", name.display());
        Ok(())
    }

    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        explain(error, "write", &self.path)
    }
}

impl Write for BackupTarget {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(|error| self.explain(error))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for BackupTarget {
    fn drop(&mut self) {
        // Once we have finished, the name may belong to the next backup.
        if is_name_of(self.partial_path(), &self.file) {
            let _ = files().remove_file(self.partial_path());
        }
    }
}

/// Returns the first bytes of the backup at `path`, if there is one. Fails if there is something
/// else, because a mistyped path must not destroy a log.
fn find_earlier(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let refuse = |text| Err(io::Error::new(ErrorKind::AlreadyExists, text));
    if files().is_link(path) {
        return refuse("that is a symbolic link, which we would replace: name its target instead");
    }
    let metadata = match files().metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        metadata => metadata?,
    };
    // Pipes and devices have no length, and opening one could block.
    if metadata.len > 0 && !metadata.is_dir {
        let beginning = read_header(&mut files().open(path, Access::Read)?)?;
        if beginning.starts_with(MAGIC.as_bytes()) {
            return Ok(Some(beginning));
        }
    }
    refuse("a file that is not a backup already has this name: choose another name")
}

/// Replaces the file that a killed backup has left behind. A running backup has its file locked.
fn create_locked(path: &Path) -> io::Result<File> {
    // Until we have the lock, another backup may take the name for a file of its own.
    let lock = |file: File| {
        // Some network file systems have no locks. `finish` still notices if we lose our file.
        let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        if is_locked || !is_name_of(path, &file) {
            let text = "another backup is being written to it";
            return Err(io::Error::new(ErrorKind::ResourceBusy, text));
        }
        Ok(file)
    };
    // Opening the file for writing does not block, even if somebody has put a pipe there.
    if let Ok(earlier) = files().open(path, Access::Write) {
        let _earlier = lock(earlier)?;
        files().remove_file(path)?;
    }
    lock(open_patiently(|| files().open(path, Access::Create))?)
}

fn is_name_of(path: &Path, file: &File) -> bool {
    let id_of = |metadata: io::Result<Metadata>| metadata.ok().map(|it| it.id);
    id_of(files().metadata(path)) == id_of(file.metadata())
}

/// Adds context to an I/O error. Unlike the errors of a data directory, the message gives no advice
/// about replacing a replica.
pub(super) fn explain(error: io::Error, verb: &str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} the backup {}: {error}", path.display()))
}
