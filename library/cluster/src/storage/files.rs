//! Helpers for creating, syncing and locking files, and for errors that name the file at fault.

use little_raft_system::descriptors::open_patiently;
use little_raft_system::files;
use little_raft_system::files::{Access, File};
use std::fmt::Display;
use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf, absolute};

/// Creates a directory and any missing parents, and fsyncs them so that they survive a power loss.
/// The new directories are only accessible to their owner. Existing ones keep their permissions.
///
/// # Errors
/// If a directory cannot be created or fsynced.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let dir = absolute(dir)?;
    let Some(parent) = dir.parent() else { return Ok(()) };
    let is_new = files().metadata(&dir).is_err();
    if is_new {
        create_dir(parent)?;
    }
    files().create_dir(&dir).map_err(|error| explain(error, "create", &dir))?;
    if is_new {
        return sync_dir(parent);
    }
    // An earlier attempt may have been killed before its fsync. We create one level at a time, so
    // only the deepest directory that exists can lack its fsync.
    match sync_dir(parent) {
        Err(error) if is_out_of_reach(&error) => Ok(()),
        result => result,
    }
}

/// Whether an fsync has failed because the directory is not ours or is read-only, like the one
/// above a mounted volume. We cannot have created anything in such a directory.
fn is_out_of_reach(error: &io::Error) -> bool {
    use ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | InvalidInput | Unsupported)
}

/// Fsyncs a directory, which makes the creation, renaming and deletion of its files durable.
///
/// # Errors
/// If the directory cannot be opened or fsynced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    // The parent of a bare file name is the empty path.
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    open_patiently(|| files().sync_dir(dir)).map_err(|error| explain(error, "fsync", dir))
}

/// Fsyncs a file that somebody else may have written, unless it is missing. An operator may have just
/// moved our directory to another disk, and `mv` leaves the copy in the page cache.
pub(crate) fn sync_file(path: &Path) -> io::Result<()> {
    // Pipes and devices have no length, and opening one could block.
    if !files().metadata(path).is_ok_and(|metadata| metadata.len > 0 && !metadata.is_dir) {
        return Ok(());
    }
    // Windows only flushes a file that is open for writing.
    let access = if cfg!(windows) { Access::Write } else { Access::Read };
    match open_patiently(|| files().open(path, access)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        opened => opened.and_then(|file| file.sync_all()).map_err(|it| explain(it, "fsync", path)),
    }
}

/// Creates or replaces a file atomically, so that a crash leaves either the old content or all of
/// the new content. Only the file's owner can read it.
///
/// `write` receives an empty temporary file that is open for reading and writing, along with its
/// path, which is `path` with `.new` appended. Afterwards, we fsync the file and rename it to
/// `path`. The fixed name keeps crashes from piling up temporary files, but it means that calls for
/// the same path must not overlap.
///
/// # Errors
/// If `write` fails, in which case the old file is left as it was, or if the disk fails.
pub fn write_atomically<R>(
    path: &Path, write: impl FnOnce(&mut File, &Path) -> io::Result<R>,
) -> io::Result<R> {
    let temporary = path.with_added_extension("new");
    let replace = || {
        // If we reused a file that a crash left behind, it would keep its old permissions.
        let _ = files().remove_file(&temporary);
        let mut file = open_patiently(|| files().open(&temporary, Access::Create))?;
        let result = write(&mut file, &temporary)?;
        file.sync_all()?;
        rename_open(&file, &temporary, path).map(|()| result)
    };
    let result = replace().inspect_err(|_| drop(files().remove_file(&temporary)))?;
    // Without this fsync, a power loss could undo the rename.
    sync_dir(path.parent().unwrap_or(path))?;
    Ok(result)
}

/// Renames a file that we have written, unless `from` no longer leads to it.
///
/// If somebody has replaced the directory with a copy in the meantime, the file of that name only
/// has what we had written when the copy was made.
///
/// # Errors
/// If `from` is another file, or if the disk fails.
pub(crate) fn rename_open(file: &File, from: &Path, to: &Path) -> io::Result<()> {
    if files().metadata(from)?.id != file.metadata()?.id {
        return Err(io::Error::other(
            "the file's directory was moved or mounted over in the meantime",
        ));
    }
    files().rename(from, to)
}

/// A lock on a data directory, which keeps other replicas from using it. Released on drop.
#[derive(Debug)]
pub(crate) struct Lock {
    file: File,
    /// Identifies `file`, wherever it is moved.
    id: u128,
}

impl Lock {
    /// Fails unless the path `dir` still leads to the directory that we have locked.
    ///
    /// Open files keep working after their directory was moved, deleted or mounted over, so no
    /// write would tell us. But the next start goes by the path, and would find none of those
    /// writes.
    pub(crate) fn check_not_replaced(&self, dir: &Path) -> io::Result<()> {
        let path = lock_path(dir);
        match files().metadata(&path) {
            Ok(found) if found.id == self.id => return Ok(()),
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(explain(error, "find", &path));
            }
            _ => {}
        }
        Err(io::Error::other(format!(
            "{} was moved, deleted or mounted over while it was in use. The latest writes are in \
             the directory that used to be there: put that directory back and restart, or replace \
             this replica",
            dir.display()
        )))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough. If another thread is spawning a child process right now,
        // the child has the file open too, and would keep it locked.
        let _ = self.file.unlock();
    }
}

/// We lock the directory itself, because then systemd-tmpfiles leaves everything in it alone,
/// unless a rule names it (see `testing/findings/tmpfiles-ignores-lock-on-own-directory.sh`).
/// Windows can only lock a file.
fn lock_path(dir: &Path) -> PathBuf {
    if cfg!(unix) { dir.into() } else { dir.join("lock") }
}

/// Locks a directory, and fails if it is locked already.
pub(crate) fn lock_dir(dir: &Path) -> io::Result<Lock> {
    if cfg!(unix) { lock(dir, dir, Access::Read) } else { lock_file_in(dir) }
}

/// A network file system may only tell other machines about the locks on files.
pub(crate) fn lock_file_in(dir: &Path) -> io::Result<Lock> {
    lock(dir, &dir.join("lock"), Access::WriteOrCreate)
}

fn lock(dir: &Path, path: &Path, access: Access) -> io::Result<Lock> {
    let lock = files().open(path, access).map_err(|error| explain(error, "open", path))?;
    let result = lock.try_lock();
    locked(dir, lock, result, "another replica: stop that replica, or choose another directory")
}

/// Takes a shared lock, so that no replica starts while we read the directory. Returns `None` if
/// there is nothing to lock, in which case no replica is using the directory either.
pub(crate) fn lock_for_reading(dir: &Path) -> io::Result<Option<Lock>> {
    let Ok(lock) = files().open(&lock_path(dir), Access::Read) else { return Ok(None) };
    let result = lock.try_lock_shared();
    locked(
        dir,
        lock,
        result,
        "a running replica, and can only be read once that replica has stopped",
    )
    .map(Some)
}

/// Explains why locking failed, if it did. `holder` completes the sentence "the directory is in use
/// by ...".
fn locked(
    dir: &Path, lock: File, result: Result<(), TryLockError>, holder: &str,
) -> io::Result<Lock> {
    match result {
        Ok(()) => Ok(Lock { id: lock.metadata()?.id, file: lock }),
        Err(TryLockError::WouldBlock) => {
            let message = format!("{} is in use by {holder}", dir.display());
            Err(io::Error::new(ErrorKind::ResourceBusy, message))
        }
        Err(TryLockError::Error(error)) => Err(explain(error, "lock", dir)),
    }
}

/// The names in a directory, in no particular order.
pub(crate) fn list_dir(dir: &Path) -> io::Result<Vec<String>> {
    open_patiently(|| files().list(dir)).map_err(|error| explain(error, "read", dir))
}

/// Finds the files in `dir` that are named `<number>.<extension>`, and returns their numbers in
/// ascending order.
pub(crate) fn numbered_files(dir: &Path, extension: &str) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for name in list_dir(dir)? {
        if let Some((number, found)) = name.split_once('.')
            && found == extension
            && let Ok(number) = number.parse()
        {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Adds context to an I/O error: what we were trying to do, to which file, and what the user can do
/// about it.
pub(crate) fn explain(error: io::Error, action: &str, path: &Path) -> io::Error {
    let advice = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            "free some space and start the replica again"
        }
        ErrorKind::PermissionDenied => "give this user permission to read and write that path",
        ErrorKind::NotFound => "if the data is lost, replace this replica",
        _ => "check the disk and start the replica again",
    };
    let path = path.display();
    let message = format!("cannot {action} {path}: {error}: {advice}");
    io::Error::new(error.kind(), message)
}

/// The error for a file that is damaged or incomplete at `offset`.
pub(crate) fn corrupt(path: &Path, offset: usize) -> io::Error {
    let path = path.display();
    let message = format!(
        "{path} is corrupt at byte {offset}, or comes from another directory: replace this replica"
    );
    io::Error::new(ErrorKind::InvalidData, message)
}

/// The error for a file that another release has written in a format that we don't know.
pub(crate) fn other_version(path: &Path, found: impl Display, ours: impl Display) -> io::Error {
    let path = path.display();
    let message = format!(
        "{path} has format version {found}, but this release only reads version {ours}: run the \
         release that wrote it, or a later release"
    );
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Deletes a file, unless somebody else has done that already.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match files().remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(explain(error, "delete", path)),
        _ => Ok(()),
    }
}

pub(crate) fn is_missing(path: &Path) -> bool {
    files().metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}
#[cfg(test)]
mod tests {
    use super::{lock_dir, write_atomically};
    use std::fs;
    use std::io::{ErrorKind, Write};

    #[test]
    fn a_write_that_fails_halfway_leaves_the_old_file_and_nothing_else() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("notes.txt");
        write_atomically(&path, |file, _| file.write_all(b"old")).expect("written");
        let result = write_atomically::<()>(&path, |file, _| {
            file.write_all(b"half")?;
            Err(ErrorKind::StorageFull.into())
        });
        assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::StorageFull));
        assert_eq!(fs::read(&path).expect("read"), b"old");
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
    }

    #[test]
    fn a_dropped_lock_is_free_even_if_a_child_process_has_its_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let lock = lock_dir(dir.path()).expect("locked");
        let _file_of_child = lock.file.try_clone().expect("cloned");
        assert!(lock_dir(dir.path()).is_err());
        drop(lock);
        lock_dir(dir.path()).expect("locked again");
    }

    #[cfg(unix)]
    #[test]
    fn half_a_file_in_a_copy_of_the_directory_never_gets_its_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        let result = write_atomically(&path, |file, temporary| {
            file.write_all(b"half")?;
            // This is what we see if a copy of the directory is mounted over it right now.
            fs::remove_file(temporary)?;
            fs::write(temporary, b"half")?;
            file.write_all(b" and the rest")
        });
        assert!(result.is_err() && !path.exists());
    }
}
