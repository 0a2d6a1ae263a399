//! Files and directories. The methods do what their namesakes in `std::fs` do, and fail with the
//! errors of the operating system.
//!
//! The files and directories that we create can only be read by their owner. A log contains all of
//! a program's data, so anybody who can read it bypasses the program's own access control.

use std::fmt::Debug;
use std::fs::{self, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::Path;

/// An open file.
pub type File = Box<dyn OpenFile>;

/// A file of the operating system that a program has opened itself. It can be used as a [`File`].
pub type RealFile = fs::File;

/// How to open a file. It can always be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The file must exist, and cannot be written.
    Read,
    /// The file must exist.
    Write,
    /// The file is created if it is missing, and keeps its content otherwise.
    WriteOrCreate,
    /// The file must not exist yet.
    Create,
}

/// What we know about a file or a directory without reading it.
#[derive(Clone, Copy, Debug)]
pub struct Metadata {
    /// The file's length in bytes.
    pub len: u64,
    /// Identifies the file or directory, wherever it is moved. The ID is always 0 on Windows, which
    /// does not let anybody replace a directory that has open files.
    pub id: u128,
    /// Whether it is a directory.
    pub is_dir: bool,
}

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// How much space this process may still use.
    pub free: u64,
    /// The total size, whether used or free.
    pub total: u64,
}

/// The files of one machine.
pub trait FileSystem {
    /// Opens a file at its beginning.
    fn open(&self, path: &Path, access: Access) -> io::Result<File>;

    /// Looks a file or a directory up.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;

    /// The names in a directory, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory whose parent exists. Does nothing if it is there already.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Atomically gives a file another name in its directory, replacing any file of that name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Deletes a name. Whoever has the file open can go on using it.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Deletes an empty directory.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;

    /// Makes the creation, renaming and deletion of a directory's files durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Measures the file system with this directory. `None` if that fails, and on Windows.
    fn space(&self, dir: &Path) -> Option<Space>;

    /// Whether this name is a symbolic link, wherever that leads.
    fn is_link(&self, _path: &Path) -> bool {
        false
    }

    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        self.open(path, Access::Read)?.read_to_end(&mut content)?;
        Ok(content)
    }
}

/// What can be done with a [`File`].
pub trait OpenFile: Read + Write + Seek + Debug + Send + Sync {
    /// Works even if the file no longer has a name.
    fn metadata(&self) -> io::Result<Metadata>;

    /// Cuts the file off after `len` bytes, or fills it up with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes the content and the length durable, but not the name.
    fn sync_data(&self) -> io::Result<()>;

    /// Also makes the times and permissions durable.
    fn sync_all(&self) -> io::Result<()>;

    /// Makes everything on this file's file system durable, including the file's name. That can take
    /// long, and only Linux can do it.
    fn sync_file_system(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if let Some(file) = self.as_real() {
            return Ok(rustix::fs::syncfs(file)?);
        }
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns a second handle, which shares this handle's position and lock.
    fn try_clone(&self) -> io::Result<File>;

    /// Takes an exclusive advisory lock, without waiting for it.
    fn try_lock(&self) -> Result<(), TryLockError>;

    /// Takes a shared advisory lock, without waiting for it.
    fn try_lock_shared(&self) -> Result<(), TryLockError>;

    /// Releases either kind of lock.
    fn unlock(&self) -> io::Result<()>;

    /// Measures the file system with this file, as [`FileSystem::space`] does.
    fn space(&self) -> Option<Space>;

    /// The operating system's file, which can be passed to another process. `None` in a simulation.
    fn as_real(&self) -> Option<&RealFile> {
        None
    }
}

/// Returns options that make a newly created real file readable only by its owner.
pub fn private_file() -> OpenOptions {
    #[allow(unused_mut)] // On Windows, a file inherits the permissions of its directory.
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

#[cfg(unix)]
pub(crate) fn space_in(found: rustix::fs::StatVfs) -> Option<Space> {
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    // Some file systems have no size, and report zeros.
    let space = Space { free: bytes(found.f_bavail), total: bytes(found.f_blocks) };
    (space.total > 0).then_some(space)
}

impl OpenFile for fs::File {
    fn as_real(&self) -> Option<&RealFile> {
        Some(self)
    }

    fn metadata(&self) -> io::Result<Metadata> {
        fs::File::metadata(self).map(Metadata::from)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        fs::File::set_len(self, len)
    }

    fn sync_data(&self) -> io::Result<()> {
        fs::File::sync_data(self)
    }

    fn sync_all(&self) -> io::Result<()> {
        fs::File::sync_all(self)
    }

    fn try_clone(&self) -> io::Result<File> {
        Ok(Box::new(fs::File::try_clone(self)?))
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        fs::File::try_lock(self)
    }

    fn try_lock_shared(&self) -> Result<(), TryLockError> {
        fs::File::try_lock_shared(self)
    }

    fn unlock(&self) -> io::Result<()> {
        fs::File::unlock(self)
    }

    #[cfg(unix)]
    fn space(&self) -> Option<Space> {
        space_in(rustix::fs::fstatvfs(self).ok()?)
    }

    #[cfg(not(unix))]
    fn space(&self) -> Option<Space> {
        None
    }
}

#[cfg(unix)]
pub(crate) fn file_id(device: u64, inode: u64) -> u128 {
    u128::from(device) << 64 | u128::from(inode)
}

impl From<fs::Metadata> for Metadata {
    #[cfg(unix)]
    fn from(real: fs::Metadata) -> Metadata {
        use std::os::unix::fs::MetadataExt;
        Metadata { len: real.len(), id: file_id(real.dev(), real.ino()), is_dir: real.is_dir() }
    }

    #[cfg(not(unix))]
    fn from(real: fs::Metadata) -> Metadata {
        Metadata { len: real.len(), id: 0, is_dir: real.is_dir() }
    }
}
