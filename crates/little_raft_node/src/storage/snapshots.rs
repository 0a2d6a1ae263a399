//! The directory of a node's snapshots: they are written, checked, sent in chunks, and deleted.

use crate::storage::backup::write_backup;
use crate::storage::files::{Checksummed, explained, invalid, write_file};
use little_raft::{Index, LogId};
use little_raft_disk::sync_dir;
use little_raft_logic::codec::values::Changed;
use little_raft_logic::proto::log::SnapshotFile;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

/// Snapshots and backups are sent in chunks of this size.
const CHUNK: u64 = 1 << 20;

/// Checks that a state can be loaded.
pub(crate) type TryLoad = fn(&mut dyn Read) -> io::Result<()>;

#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    dir: PathBuf,
    try_load: TryLoad,
}

/// Reads a snapshot, and fails at its end unless size and checksum are right.
struct Verified {
    from: Checksummed<BufReader<File>>,
    file: SnapshotFile,
    path: PathBuf,
}

impl Read for Verified {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(to)?;
        let is_sound = || {
            self.from.size == self.file.size
                && self.from.checksum.clone().finalize() == self.file.checksum
        };
        if read == 0 && !to.is_empty() && !is_sound() {
            let path = self.path.display();
            return Err(invalid(format!("the snapshot {path} is corrupt: replace this node")));
        }
        Ok(read)
    }
}

pub(crate) fn open_verified(path: PathBuf, file: &SnapshotFile) -> io::Result<impl Read + use<>> {
    let cannot_read = |error| explained(&error, format!("cannot read {}", path.display()));
    let from = Checksummed::new(BufReader::with_capacity(
        1 << 20,
        File::open(&path).map_err(cannot_read)?,
    ));
    Ok(Verified { from, file: file.clone(), path })
}

fn verify(path: &Path, file: &SnapshotFile) -> io::Result<()> {
    io::copy(&mut open_verified(path.into(), file)?, &mut io::sink()).map(drop)
}

impl Snapshots {
    pub(crate) fn open(dir: PathBuf, try_load: TryLoad) -> io::Result<Snapshots> {
        fs::create_dir_all(&dir)?;
        let snapshots = Snapshots { dir, try_load };
        // Unfinished files, and backups whose clients are gone.
        snapshots.delete_if(|name| name.ends_with(".new") || name.ends_with(".backup"));
        Ok(snapshots)
    }

    /// Writes a captured state, and checks that it can be loaded.
    pub(crate) fn write(
        &self, last: LogId, capture: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<SnapshotFile> {
        let name = SnapshotFile::name(last, rand::random());
        let mut file = SnapshotFile { name, size: 0, checksum: 0 };
        write_file(&self.dir.join(&file.name), |to| {
            let mut to = Checksummed::new(to);
            capture(&mut to)?;
            file.size = to.size;
            file.checksum = to.checksum.finalize();
            Ok(())
        })?;
        let check = || {
            let mut from = self.read(&file)?;
            (self.try_load)(&mut from)?;
            io::copy(&mut from, &mut io::sink())
        };
        check().inspect_err(|_| self.delete(&file.name))?;
        Ok(file)
    }

    /// The same for a backup. Returns its size.
    pub(crate) fn write_backup(
        &self, name: &str, capture: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<u64> {
        let path = self.dir.join(name);
        write_backup(&path, capture, self.try_load)?;
        Ok(fs::metadata(&path)?.len())
    }

    /// A reader that fails at the end of the file if that is corrupt.
    pub(crate) fn read(&self, file: &SnapshotFile) -> io::Result<impl Read + use<>> {
        open_verified(self.dir.join(&file.name), file)
    }

    /// Whether a snapshot is missing, or not what was written.
    pub(crate) fn is_corrupt(&self, file: &SnapshotFile) -> bool {
        verify(&self.dir.join(&file.name), file).is_err()
    }

    /// A chunk of a snapshot or a backup. Nothing if the file is gone.
    pub(crate) fn read_chunk(&self, name: &str, offset: u64) -> Option<Vec<u8>> {
        // The name comes from the network.
        let is_ours = name.ends_with(".snapshot") || name.ends_with(".backup");
        if name.contains(['/', '\\']) || !is_ours {
            return None;
        }
        let mut file = File::open(self.dir.join(name)).ok()?;
        file.seek(SeekFrom::Start(offset)).ok()?;
        let mut chunk = Vec::new();
        file.take(CHUNK).read_to_end(&mut chunk).ok()?;
        Some(chunk)
    }

    /// Appends a chunk to a snapshot from a peer, and returns how many bytes of it are here. With
    /// the last one, the file is synced, checked and given its name, which may take long.
    ///
    /// A state that another version of the program has written may come back changed, with a new
    /// field for example. That is no error.
    pub(crate) fn store_chunk(&self, file: &SnapshotFile, chunk: &[u8]) -> io::Result<u64> {
        let part = format!("{}.part", file.name);
        // This begins a transfer. The file may be here already; a missing one counts as corrupt.
        if chunk.is_empty() {
            if !self.is_corrupt(file) {
                return Ok(file.size);
            }
            self.delete_if(|name| name.ends_with(".part") && name != part);
        }
        let path = self.dir.join(&part);
        let mut to = File::options().create(true).append(true).open(&path)?;
        to.write_all(chunk)?;
        let size = to.metadata()?.len();
        if size < file.size {
            return Ok(size);
        }
        // After a failed sync, another one would succeed, although the disk may lack something.
        if let Err(error) = to.sync_all().and_then(|()| verify(&path, file)) {
            self.delete(&part);
            return Err(io::Error::new(error.kind(), "it arrived corrupt, and is fetched again"));
        }
        if let Err(error) = (self.try_load)(&mut open_verified(path.clone(), file)?)
            && !error.get_ref().is_some_and(|cause| cause.is::<Changed>())
        {
            return Err(invalid(format!(
                "this program cannot load the state of another node: {error}. Run the same version \
                 on both"
            )));
        }
        fs::rename(&path, self.dir.join(&file.name))?;
        sync_dir(&self.dir)?;
        Ok(size)
    }

    /// Deletes a snapshot or a backup.
    pub(crate) fn delete(&self, name: &str) {
        let _ = fs::remove_file(self.dir.join(name));
    }

    /// Deletes all snapshots that end before this index.
    pub(crate) fn delete_before(&self, index: Index) {
        self.delete_if(|name| SnapshotFile::index_in(name).is_some_and(|last| last < index));
    }

    /// Deletes all snapshots that end after this index.
    pub(crate) fn delete_after(&self, index: Index) {
        self.delete_if(|name| SnapshotFile::index_in(name).is_some_and(|last| last > index));
    }

    fn delete_if(&self, is_unused: impl Fn(&str) -> bool) {
        for file in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if is_unused(&file.file_name().to_string_lossy()) {
                let _ = fs::remove_file(file.path());
            }
        }
    }
}
