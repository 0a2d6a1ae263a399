//! Snapshots: files that are written, checked, sent in parts, and deleted.

use crate::state::backup::{Backup, write_backup};
use crate::state::files::{Summing, invalid, write_file};
use crate::state::service::Capture;
use crate::state::transition::SnapshotFile;
use crate::wire::values::Changed;
use little_raft::{Index, LogId, Snapshot, Term};
use little_raft_disk::sync_folder;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Snapshots are sent in parts of this size, so that heartbeats do not wait for the rest.
const CHUNK: u64 = 1 << 20;

/// Looks whether a state can be loaded.
pub(crate) type TryLoad = fn(&mut dyn Read) -> io::Result<()>;

/// The folder of a node's snapshots.
#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    folder: PathBuf,
}

/// Asks for a part of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Fetch<'a> {
    pub(crate) name: &'a str,
    pub(crate) offset: u64,
}

impl Snapshots {
    pub(crate) fn open(folder: PathBuf) -> io::Result<Snapshots> {
        fs::create_dir_all(&folder)?;
        // Unfinished files, and backups whose clients are gone.
        for file in fs::read_dir(&folder)?.flatten() {
            let name = file.file_name();
            if [".new", ".backup"].iter().any(|ending| name.to_string_lossy().ends_with(ending)) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(Snapshots { folder })
    }

    /// Writes a backup, and looks whether it can be loaded. Returns its size. Delete it with
    /// [`delete`](Self::delete).
    pub(crate) fn write_backup(
        &self, name: &str, capture: Capture, try_load: TryLoad,
    ) -> io::Result<u64> {
        let path = self.folder.join(name);
        write_file(&path, |to| write_backup(capture, to))?;
        let loaded = Backup::open(&path).and_then(|backup| backup.read(try_load));
        if let Err(problem) = loaded {
            self.delete(name);
            return Err(problem);
        }
        Ok(fs::metadata(&path)?.len())
    }

    pub(crate) fn copy_backup(&self, name: &str, to: &mut dyn Write) -> io::Result<()> {
        io::copy(&mut File::open(self.folder.join(name))?, to).map(drop)
    }

    /// Deletes a snapshot or a backup.
    pub(crate) fn delete(&self, name: &str) {
        let _ = fs::remove_file(self.folder.join(name));
    }

    /// Writes a captured state, and looks whether it can be loaded. Only then may the log be cut.
    pub(crate) fn write(
        &self, last: LogId, capture: Capture, try_load: TryLoad,
    ) -> io::Result<Snapshot<SnapshotFile>> {
        // Snapshots of different nodes may differ in their bytes, so each has a name of its own.
        let number: u32 = rand::random();
        let name = format!("{}-{}-{number:08x}.snapshot", last.index, last.term);
        let mut data = SnapshotFile { name, size: 0, checksum: 0 };
        let path = self.folder.join(&data.name);
        write_file(&path, |to| {
            let mut to = Summing::new(to);
            capture(&mut to)?;
            data.size = to.size;
            data.checksum = to.checksum.finalize();
            Ok(())
        })?;
        if let Err(problem) = self.read(&data, try_load) {
            fs::remove_file(&path)?;
            return Err(problem);
        }
        Ok(Snapshot { last_included_index: last.index, last_included_term: last.term, data })
    }

    fn publish(&self, path: &Path, name: &str) -> io::Result<()> {
        fs::rename(path, self.folder.join(name))?;
        sync_folder(&self.folder)
    }

    /// Reads a snapshot with a function, and checks the size and the checksum of the file.
    pub(crate) fn read<R>(
        &self, file: &SnapshotFile, read: impl FnOnce(&mut dyn Read) -> io::Result<R>,
    ) -> io::Result<R> {
        let path = self.folder.join(&file.name);
        let from = BufReader::with_capacity(1 << 20, File::open(&path)?);
        let mut from = Summing::new(from);
        let result = read(&mut from);
        io::copy(&mut from, &mut io::sink())?;
        if from.size != file.size || from.checksum.finalize() != file.checksum {
            let problem = format!("the snapshot {} is damaged; replace this node", path.display());
            return Err(invalid(problem));
        }
        result
    }

    pub(crate) fn contains(&self, file: &SnapshotFile) -> bool {
        fs::metadata(self.folder.join(&file.name)).is_ok_and(|found| found.len() == file.size)
    }

    /// A part of a snapshot or a backup. Nothing if the file is gone.
    pub(crate) fn part(&self, fetch: &Fetch<'_>) -> Option<Vec<u8>> {
        // The name comes from the network.
        let is_ours = fetch.name.ends_with(".snapshot") || fetch.name.ends_with(".backup");
        if fetch.name.contains(['/', '\\']) || !is_ours {
            return None;
        }
        let mut file = File::open(self.folder.join(fetch.name)).ok()?;
        file.seek(SeekFrom::Start(fetch.offset)).ok()?;
        let mut part = Vec::new();
        file.take(CHUNK).read_to_end(&mut part).ok()?;
        Some(part)
    }

    /// Deletes all snapshots that end before this index.
    pub(crate) fn delete_before(&self, index: Index) {
        let Ok(files) = fs::read_dir(&self.folder) else { return };
        for file in files.flatten() {
            if index_in_name(&file.file_name().to_string_lossy()).is_some_and(|last| last < index) {
                let _ = fs::remove_file(file.path());
            }
        }
    }
}

/// The last index of the snapshot in the file with this name. Nothing if this is no name of a snapshot.
pub(crate) fn index_in_name(name: &str) -> Option<Index> {
    let mut parts = name.strip_suffix(".snapshot")?.split('-');
    let index = parts.next()?.parse().ok()?;
    parts.next()?.parse::<Term>().ok()?;
    u32::from_str_radix(parts.next()?, 16).ok()?;
    parts.next().is_none().then_some(index)
}

/// A snapshot that comes from another node, part by part.
#[derive(Debug)]
pub(crate) struct Download {
    pub(crate) file: SnapshotFile,
    path: PathBuf,
    to: File,
    /// How much has arrived.
    pub(crate) offset: u64,
    /// When the next part was asked for, and through which connection.
    pub(crate) asked: Option<(Instant, u64)>,
}

impl Download {
    /// Begins a download, or continues one that was interrupted.
    pub(crate) fn open(snapshots: &Snapshots, file: SnapshotFile) -> io::Result<Download> {
        let name = format!("{:08x}.part", file.checksum);
        // Parts of older snapshots are of no use any more.
        for other in fs::read_dir(&snapshots.folder)?.flatten() {
            let other_name = other.file_name();
            if other_name.to_string_lossy().ends_with(".part") && other_name != *name {
                fs::remove_file(other.path())?;
            }
        }
        let path = snapshots.folder.join(name);
        let to = File::options().create(true).append(true).open(&path)?;
        let offset = to.metadata()?.len();
        Ok(Download { file, path, to, offset, asked: None })
    }

    /// Takes in the next part. Returns whether it was the last.
    pub(crate) fn add(&mut self, part: &[u8]) -> io::Result<bool> {
        self.to.write_all(part)?;
        self.offset += part.len() as u64;
        Ok(self.offset >= self.file.size || part.is_empty())
    }

    /// Checks the whole, looks whether it can be loaded, and publishes it under its name. This may take long. Until
    /// then, the leader does not count this node as one that has the data, and a new node gets no vote.
    ///
    /// A snapshot that another version of the program has written may come back changed, with a new
    /// field for example. That is an error only if `must_be_same`.
    pub(crate) fn finish(
        self, snapshots: &Snapshots, try_load: TryLoad, must_be_same: bool,
    ) -> io::Result<()> {
        if let Err(error) = self.to.sync_all() {
            // Another sync would succeed, although the disk may lack something.
            fs::remove_file(&self.path)?;
            return Err(error);
        }
        let mut from = Summing::new(BufReader::with_capacity(1 << 20, File::open(&self.path)?));
        io::copy(&mut from, &mut io::sink())?;
        if from.size != self.file.size || from.checksum.finalize() != self.file.checksum {
            fs::remove_file(&self.path)?;
            return Err(io::Error::other("a snapshot arrived damaged; it is fetched again"));
        }
        let mut from = BufReader::with_capacity(1 << 20, File::open(&self.path)?);
        if let Err(error) = try_load(&mut from)
            && (must_be_same || !is_changed(&error))
        {
            return Err(invalid(format!(
                "this program cannot load the state of another node: {error}. Run the same version on both"
            )));
        }
        snapshots.publish(&self.path, &self.file.name)
    }
}

fn is_changed(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<Changed>())
}
