//! The machine's own file system.

use crate::files::{self, Access, File, FileSystem, Metadata, Space, private_file};
#[cfg(feature = "testing")]
use crate::unsynced::{Unsynced, skips_fsyncs};
use std::fs::{self, DirBuilder};
use std::io;
use std::path::Path;

pub(crate) struct RealFiles;

impl FileSystem for RealFiles {
    fn open(&self, path: &Path, access: Access) -> io::Result<File> {
        let mut options = private_file();
        options.read(true).write(access != Access::Read);
        options.create(access == Access::WriteOrCreate).create_new(access == Access::Create);
        let file = options.open(path)?;
        #[cfg(feature = "testing")]
        if skips_fsyncs(path) {
            return Ok(Box::new(Unsynced { file }));
        }
        Ok(Box::new(file))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        // If we asked for a file's times, Linux would update them at the next write, which can cost
        // that write's fsync another request to the disk.
        // See `testing/findings/linux-stat-dirties-inode.sh`.
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, makedev, statx};
            if let Ok(found) = statx(
                CWD,
                path,
                AtFlags::empty(),
                StatxFlags::INO | StatxFlags::SIZE | StatxFlags::TYPE,
            ) {
                let device = makedev(found.stx_dev_major, found.stx_dev_minor);
                let is_dir = FileType::from_raw_mode(found.stx_mode.into()).is_dir();
                return Ok(Metadata {
                    len: found.stx_size,
                    id: files::file_id(device, found.stx_ino),
                    is_dir,
                });
            }
        }
        fs::metadata(path).map(Metadata::from)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        fs::read_dir(dir)?.map(|file| Ok(file?.file_name().to_string_lossy().into())).collect()
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        #[cfg(feature = "testing")]
        if skips_fsyncs(dir) {
            return Ok(());
        }
        // `File::open` cannot open a directory on Windows, which needs no such fsync.
        if cfg!(windows) { Ok(()) } else { fs::File::open(dir)?.sync_all() }
    }

    #[cfg(unix)]
    fn space(&self, dir: &Path) -> Option<Space> {
        files::space_in(rustix::fs::statvfs(dir).ok()?)
    }

    #[cfg(not(unix))]
    fn space(&self, _dir: &Path) -> Option<Space> {
        None
    }

    fn is_link(&self, path: &Path) -> bool {
        path.is_symlink()
    }
}
