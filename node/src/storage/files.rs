//! Helpers for writing files atomically and checking for disk space.

use little_raft_disk::{BeforeStep, Paced, sync_dir, write_atomically};
use little_raft_node_logic::proto::status::in_bytes;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Writes a file that only appears under its name once it is complete and durable. If `write`
/// fails, any older file with that name is left as it was.
pub(crate) fn write_file<R>(
    path: &Path, write: impl FnOnce(&mut Paced<'_>) -> io::Result<R>,
) -> io::Result<R> {
    write_file_in_steps(path, &|| Ok(()), write)
}

/// Has `write` create a durable file under a name of its own, and then renames that to `path`.
///
/// [`write_file`] always uses the same temporary name, which is only safe in a directory that we
/// have locked. If two backups to one path overlapped, the first to finish would put the other's
/// unfinished file in place.
pub(crate) fn replace_shared_file<R>(
    path: &Path, write: impl FnOnce(&Path) -> io::Result<R>,
) -> io::Result<R> {
    // Renaming would replace a symbolic link or a device, instead of writing to it.
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        let text = format!("{} is not a regular file: choose another name", path.display());
        return Err(io::Error::new(ErrorKind::InvalidInput, text));
    }
    let own = path.with_added_extension(format!("{:08x}", rand::random::<u32>()));
    let result = write(&own)?;
    if let Err(error) = fs::rename(&own, path) {
        let _ = fs::remove_file(&own);
        return Err(explained(&error, format!("cannot write {}", path.display())));
    }
    sync_dir(path.parent().unwrap_or(path))?;
    Ok(result)
}

/// Fsyncs a directory and everything in it. Don't call this while a store is open there, because
/// closing a file releases the POSIX locks that the process has on it.
pub(crate) fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let result = match entry.file_type()? {
            kind if kind.is_dir() => sync_tree(&entry.path()),
            kind if kind.is_file() => {
                // Windows only flushes a file that is open for writing.
                let file = File::options().read(true).write(cfg!(windows)).open(entry.path());
                file.and_then(|file| file.sync_all())
            }
            _ => Ok(()),
        };
        match result {
            // What we may not open is not ours, like the `lost+found` of a volume.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            result => result?,
        }
    }
    sync_dir(dir)
}

/// Like [`write_file`], for a file that may be large.
pub(crate) fn write_file_in_steps<R>(
    path: &Path, before_step: BeforeStep<'_>, write: impl FnOnce(&mut Paced<'_>) -> io::Result<R>,
) -> io::Result<R> {
    write_atomically(path, |file, _| write(&mut Paced::new(file, before_step)))
        .map_err(|error| explained(&error, format!("cannot write {}", path.display())))
}

/// Fails unless the disk of `dir` has room for `bytes` more, on top of `reserve`.
pub(crate) fn check_room(dir: &Path, bytes: u64, reserve: u64) -> io::Result<()> {
    // If the system cannot tell, we find out when we write.
    let Ok(free) = fs4::available_space(dir) else { return Ok(()) };
    if free >= reserve.saturating_add(bytes) {
        return Ok(());
    }
    let text = format!(
        "the disk has {} free, of which {} is reserved for the log and the state. Enlarge the disk",
        in_bytes(free),
        in_bytes(reserve.min(free))
    );
    Err(io::Error::new(ErrorKind::StorageFull, text))
}

/// The disk space that a directory takes, including its subdirectories. We skip anything that we
/// cannot read.
pub(crate) fn size_of_dir(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size_of_dir(&entry.path()),
        Ok(found) => allocated(&found),
        Err(_) => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

/// The disk space that a file really takes. Its length could be far more, because a store's file
/// may be sparse.
#[cfg(unix)]
fn allocated(file: &fs::Metadata) -> u64 {
    // The unit is 512 bytes on every file system.
    std::os::unix::fs::MetadataExt::blocks(file) * 512
}

#[cfg(not(unix))]
fn allocated(file: &fs::Metadata) -> u64 {
    file.len()
}

/// Reads a whole file, or returns `None` if it does not exist.
pub(crate) fn read_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(explained(&error, format!("cannot read {}", path.display()))),
    }
}

/// The error for data that is corrupt or otherwise unusable.
pub(crate) fn invalid(error: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

/// Prefixes an error with a description of what failed.
pub(crate) fn explained(error: &io::Error, what: String) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn overlapping_writers_each_put_a_whole_file_in_place() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("backup");
        let slow = |to: &mut Paced<'_>| {
            replace_shared_file(&path, |own| write_file(own, |to| to.write_all(b"quick")))?;
            assert_eq!(fs::read(&path)?, b"quick");
            to.write_all(b"slow")
        };
        replace_shared_file(&path, |own| write_file(own, slow)).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"slow");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    #[cfg(unix)]
    fn links_and_special_files_are_left_alone() {
        let dir = tempfile::TempDir::new().unwrap();
        let [file, link, socket] = ["file", "link", "socket"].map(|name| dir.path().join(name));
        fs::write(&file, "old").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(replace_shared_file(&link, |own| fs::write(own, "new")).is_err());

        std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert!(replace_shared_file(&socket, |own| fs::write(own, "new")).is_err());
    }
}
