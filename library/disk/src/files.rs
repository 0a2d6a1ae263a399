//! Helpers for creating, syncing and locking files, and for errors that name the file at fault.

use std::fmt::Display;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, absolute};
use std::thread;
use std::time::{Duration, Instant};

/// Opens a file or a directory, and waits if the process has run out of file descriptors. A burst
/// of clients can cause that, and must not stop the replicas of a whole cluster.
pub fn open_patiently<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    /// `ENFILE` and `EMFILE`, which have these numbers on every Unix.
    const OUT_OF_DESCRIPTORS: [Option<i32>; 2] = [Some(23), Some(24)];
    /// Both are arbitrary. After a minute, it is more likely a leak than a burst.
    const PAUSE: Duration = Duration::from_millis(10);
    const PATIENCE: Duration = Duration::from_secs(60);
    let began = Instant::now();
    loop {
        let result = open();
        let code = result.as_ref().err().and_then(io::Error::raw_os_error);
        if !cfg!(unix) || !OUT_OF_DESCRIPTORS.contains(&code) || began.elapsed() > PATIENCE {
            return result;
        }
        thread::sleep(PAUSE);
    }
}

/// Returns options that make a newly created file readable only by its owner. A log contains all of
/// a program's data, so anybody who can read it bypasses the program's own access control.
pub fn private_file() -> OpenOptions {
    #[allow(unused_mut)] // On Windows, a file inherits the permissions of its directory.
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Creates a directory and any missing parents, and fsyncs them so that they survive a power loss.
/// The new directories are only accessible to their owner. Existing ones keep their permissions.
///
/// # Errors
/// If a directory cannot be created or fsynced.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let dir = absolute(dir)?;
    let mut missing = Vec::new();
    for dir in dir.ancestors() {
        if dir.exists() {
            break;
        }
        missing.push(dir);
    }
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(&dir).map_err(|error| explain(error, "create", &dir))?;
    for dir in missing {
        if let Some(parent) = dir.parent() {
            sync_dir(parent)?;
        }
    }
    Ok(())
}

/// Fsyncs a directory, which makes the creation, renaming and deletion of its files durable.
///
/// # Errors
/// If the directory cannot be opened or fsynced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(windows) {
        // `File::open` cannot open a directory on Windows, which needs no such fsync.
        return Ok(());
    }
    // The parent of a bare file name is the empty path.
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    let result = open_patiently(|| File::open(dir)).and_then(|dir| dir.sync_all());
    result.map_err(|error| explain(error, "fsync", dir))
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
        let _ = fs::remove_file(&temporary);
        let mut file = open_patiently(|| {
            private_file().read(true).write(true).create_new(true).open(&temporary)
        })?;
        let result = write(&mut file, &temporary)?;
        file.sync_all()?;
        drop(file);
        fs::rename(&temporary, path).map(|()| result)
    };
    let result = replace().inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    // Without this, a power loss could undo the rename.
    sync_dir(path.parent().unwrap_or(path))?;
    Ok(result)
}

/// A lock on a data directory, which keeps other replicas from using it. Released on drop.
#[derive(Debug)]
pub struct Lock {
    file: File,
    /// Identifies that file, wherever it is moved.
    metadata: fs::Metadata,
}

impl Lock {
    /// Fails unless the path `dir` still leads to the directory that we have locked.
    ///
    /// Open files keep working after their directory was moved, deleted or mounted over, so no
    /// write would tell us. But the next start goes by the path, and would find none of those
    /// writes.
    pub(crate) fn check_not_replaced(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join("lock");
        match fs::metadata(&path) {
            Ok(found) if is_same_file(&found, &self.metadata) => return Ok(()),
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(explain(error, "find", &path));
            }
            _ => {}
        }
        Err(io::Error::other(format!(
            "{} was moved, deleted or mounted over while it was in use. The latest writes are in the \
             directory that used to be there: put that back and start again, or replace this replica",
            dir.display()
        )))
    }
}

#[cfg(unix)]
fn is_same_file(one: &fs::Metadata, other: &fs::Metadata) -> bool {
    use std::os::unix::fs::MetadataExt;
    one.dev() == other.dev() && one.ino() == other.ino()
}

/// Windows does not let anybody replace a directory that has open files.
#[cfg(not(unix))]
fn is_same_file(_: &fs::Metadata, _: &fs::Metadata) -> bool {
    true
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough. If another thread is spawning a child process right now,
        // the child has the file open too, and would keep it locked.
        let _ = self.file.unlock();
    }
}

/// Locks a directory, and fails if it is locked already.
pub fn lock_dir(dir: &Path) -> io::Result<Lock> {
    let path = dir.join("lock");
    // Windows refuses to lock a file that is only open for appending.
    let lock = private_file().create(true).write(true).truncate(false).open(&path);
    let lock = lock.map_err(|error| explain(error, "open", &path))?;
    let result = lock.try_lock();
    locked(dir, lock, result, "another replica: stop that one, or choose another directory")
}

/// Takes a shared lock, so that no replica starts while we read the directory. Returns `None` if
/// there is no lock file, in which case no replica is using the directory either.
pub(crate) fn lock_for_reading(dir: &Path) -> io::Result<Option<Lock>> {
    let Ok(lock) = File::open(dir.join("lock")) else { return Ok(None) };
    let result = lock.try_lock_shared();
    locked(dir, lock, result, "a running replica, and can only be read once that has stopped")
        .map(Some)
}

/// Explains why locking failed, if it did. `holder` completes the sentence "the directory is in use
/// by ...".
fn locked(
    dir: &Path, lock: File, result: Result<(), TryLockError>, holder: &str,
) -> io::Result<Lock> {
    match result {
        Ok(()) => Ok(Lock { metadata: lock.metadata()?, file: lock }),
        Err(TryLockError::WouldBlock) => {
            let message = format!("{} is in use by {holder}", dir.display());
            Err(io::Error::new(ErrorKind::ResourceBusy, message))
        }
        Err(TryLockError::Error(error)) => Err(explain(error, "lock", dir)),
    }
}

/// Finds the files in `dir` that are named `<number>.<extension>`, and returns their numbers in
/// ascending order.
pub(crate) fn numbered_files(dir: &Path, extension: &str) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for file in open_patiently(|| fs::read_dir(dir)).map_err(|error| explain(error, "read", dir))? {
        let name = file?.file_name();
        let name = name.to_string_lossy();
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
pub fn explain(error: io::Error, action: &str, path: &Path) -> io::Error {
    let advice = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            "free some space and start the replica again"
        }
        ErrorKind::PermissionDenied => "give this user permission to read and write it",
        ErrorKind::NotFound => "if it is lost, replace this replica",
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
         release that wrote it, or a later one"
    );
    io::Error::new(ErrorKind::InvalidData, message)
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
}
