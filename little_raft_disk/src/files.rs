//! Files and folders, and the errors that name them.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, absolute};

/// Creates a folder, so that it still exists after a power loss.
pub(crate) fn create_folder(folder: &Path) -> io::Result<()> {
    let folder = absolute(folder)?;
    let mut missing = Vec::new();
    for folder in folder.ancestors() {
        if folder.exists() {
            break;
        }
        missing.push(folder);
    }
    fs::create_dir_all(&folder).map_err(|error| explain(error, "create", &folder))?;
    for folder in missing {
        if let Some(parent) = folder.parent() {
            sync_folder(parent)?;
        }
    }
    Ok(())
}

/// Makes the names of the files in a directory durable.
///
/// # Errors
/// If the directory cannot be opened or fsynced.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    if cfg!(windows) {
        // Windows does not open folders, and needs no sync for them.
        return Ok(());
    }
    // The folder of a relative path may be empty.
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    let result = File::open(folder).and_then(|folder| folder.sync_all());
    result.map_err(|error| explain(error, "sync", folder))
}

/// Keeps other replicas away from a folder.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that is just being started has it open as well.
        let _ = self.0.unlock();
    }
}

pub(crate) fn lock_folder(folder: &Path) -> io::Result<Lock> {
    let path = folder.join("lock");
    let lock = File::options().create(true).append(true).open(&path);
    let lock = lock.map_err(|error| explain(error, "open", &path))?;
    let result = lock.try_lock();
    locked(folder, lock, result)
}

/// Keeps replicas away from a folder that is only read. One without a lock file has none.
pub(crate) fn lock_for_reading(folder: &Path) -> io::Result<Option<Lock>> {
    let Ok(lock) = File::open(folder.join("lock")) else { return Ok(None) };
    let result = lock.try_lock_shared();
    locked(folder, lock, result).map(Some)
}

fn locked(folder: &Path, lock: File, result: Result<(), TryLockError>) -> io::Result<Lock> {
    match result {
        Ok(()) => Ok(Lock(lock)),
        Err(TryLockError::WouldBlock) => {
            let folder = folder.display();
            let problem = format!(
                "{folder} is in use by another replica: stop that one, or choose another folder"
            );
            Err(io::Error::new(ErrorKind::ResourceBusy, problem))
        }
        Err(TryLockError::Error(error)) => Err(explain(error, "lock", folder)),
    }
}

/// The files of a folder that are named by a number and this extension, in the order of the numbers.
pub(crate) fn numbered_files(folder: &Path, extension: &str) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for file in fs::read_dir(folder).map_err(|error| explain(error, "read", folder))? {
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

/// Says what could not be done, and what to do.
pub(crate) fn explain(error: io::Error, action: &str, path: &Path) -> io::Error {
    let advice = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            "free some space and start the replica again"
        }
        ErrorKind::PermissionDenied => "allow this user to read and write it",
        ErrorKind::NotFound => "if it is lost, replace this replica",
        _ => "check the disk and start the replica again",
    };
    let path = path.display();
    let problem = format!("cannot {action} {path}: {error}: {advice}");
    io::Error::new(error.kind(), problem)
}

/// The error for a file that has lost something.
pub(crate) fn damaged(path: &Path, place: usize) -> io::Error {
    let path = path.display();
    let problem = format!("{path} is damaged at byte {place}: replace this replica");
    io::Error::new(ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::lock_folder;

    #[test]
    fn a_dropped_lock_is_free_even_if_a_child_process_has_its_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let lock = lock_folder(folder.path()).expect("locked");
        let _file_of_child = lock.0.try_clone().expect("cloned");
        assert!(lock_folder(folder.path()).is_err());
        drop(lock);
        lock_folder(folder.path()).expect("locked again");
    }
}
