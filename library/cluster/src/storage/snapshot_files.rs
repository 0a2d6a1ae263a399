//! The files with a group's snapshots.
//!
//! They are not part of the write-ahead log, so that another thread can write them. A file is
//! complete and durable before the log is compacted up to it. At a start, we use the newest
//! snapshot whose last entry is in the log. Any newer snapshot came from a leader, just before a
//! crash. A checkpoint has no file, so if we find no snapshot, the store itself has to be recent
//! enough.

use super::deleter::Deleter;
use super::files::write_atomically;
use super::files::{explain, list_dir, remove, rename_open, sync_dir};
use super::format::{corrupt, read_header, strip_format_line};
use super::group_dir::LogDir;
use super::paced::{BeforeStep, Paced, STEP};
use super::space::check_room;
use super::wal::identity::check_owner;
use crate::api::progress::{Meter, Meters};
use crate::api::snapshot_writer::{Loss, SnapshotWriter};
use crate::protocol::entry::{Transition, contains, snapshot_at};
use crate::protocol::snapshot::{SnapshotData, hash, write_to_file};
use little_raft::{LogId, LogUpdate, Snapshot};
use little_raft_system::descriptors::open_patiently;
use little_raft_system::files::{Access, File};
use little_raft_system::simulator::Action;
use little_raft_system::{self as system, files};
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

const MAGIC: &str = "little_raft_cluster state";

#[derive(Clone)]
pub(crate) struct SnapshotFiles {
    pub(crate) dir: LogDir,
    pub(crate) deleter: Deleter,
}

/// The file of a snapshot that is still arriving. It outlives a restart, so that we need not fetch
/// the same bytes again. If a crash has damaged it, the checksum tells us at the end.
pub(crate) struct PartialFile {
    files: SnapshotFiles,
    last: LogId,
    file: File,
    path: PathBuf,
    unsynced_bytes: u64,
}

/// What a [`PartialFile`] had when we opened it.
#[derive(Default)]
pub(crate) struct Prefix {
    pub(crate) size: u64,
    pub(crate) hasher: crc32fast::Hasher,
}

impl SnapshotFiles {
    pub(crate) fn new(dir: LogDir, deleter: Deleter) -> SnapshotFiles {
        SnapshotFiles { dir, deleter }
    }

    /// Writes a durable file with the state after the entry `last`. `Paced` does the fsync in small
    /// steps, so that it does not hold up the log's fsyncs.
    pub(crate) fn create(
        &self, last: LogId, writer: SnapshotWriter, meter: Meter,
    ) -> io::Result<(SnapshotData, Option<Loss>)> {
        self.write(last, writer, meter, &|| Ok(()))
    }

    /// Like [`create`](Self::create), for a clean stop. A snapshot at a stop frees no space, so it
    /// must leave room for the log.
    pub(crate) fn create_at_stop(
        &self, last: LogId, writer: SnapshotWriter, meter: Meter,
    ) -> io::Result<()> {
        self.write(last, writer, meter, &|| check_room(&self.dir.path)).map(drop)
    }

    fn write(
        &self, last: LogId, writer: SnapshotWriter, meter: Meter, check: BeforeStep<'_>,
    ) -> io::Result<(SnapshotData, Option<Loss>)> {
        self.check_dir()?;
        let path = &self.path(last);
        let written = write_atomically(path, |file, _| {
            file.write_all(self.header(last).as_bytes())?;
            let loss = write_to_file(writer, meter, &mut Paced::new(file, check))?;
            Ok((open_patiently(|| file.try_clone())?, loss))
        });
        let (file, loss) = written.map_err(|error| explain(error, "write", path))?;
        Action::StoresSnapshot { term: last.term, index: last.index }.observe();
        Ok((self.data_in(file, path, last)?, loss))
    }

    /// Somebody may have replaced the directory since we opened it. A corrupt identity is no sign of
    /// that, and the scrubber is going to rewrite the identity.
    fn check_dir(&self) -> io::Result<()> {
        match check_owner(&self.dir.path, self.dir.identity) {
            Err(error) if error.kind() == ErrorKind::InvalidData => Ok(()),
            result => result,
        }
    }

    /// Creates a file without a name, so its space is free again once nobody has it open.
    fn scratch_file(&self) -> io::Result<File> {
        let path = self.dir.path.join(format!("{:016x}.scratch", system::random()));
        let file = files().open(&path, Access::Create);
        let file = file.map_err(|error| explain(error, "create", &path))?;
        remove(&path).map(|()| file)
    }

    /// Writes a snapshot that only has to last for as long as we are sending it.
    pub(crate) fn create_scratch(
        &self, writer: SnapshotWriter, meter: Meter,
    ) -> io::Result<(SnapshotData, Option<Loss>)> {
        let mut file = self.scratch_file()?;
        let check = || check_room(&self.dir.path);
        let mut paced = Paced::new(&mut file, &check);
        let loss = write_to_file(writer, meter, &mut paced)?;
        Ok((self.data_at(file, &self.dir.path, 0)?, loss))
    }

    /// Opens the file for a snapshot that the leader has announced, and deletes the partial files
    /// of any other snapshots.
    pub(crate) fn open_partial(
        &self, announced: &Snapshot<SnapshotData>,
    ) -> io::Result<(PartialFile, Prefix)> {
        let last @ LogId { term, index } = announced.last();
        let name = format!("{index:012}-{term}.{:08x}.part", announced.data.checksum);
        self.delete(|other| other.ends_with(".part") && other != name)?;
        let path = self.dir.path.join(name);
        let open = || {
            let mut file = open_patiently(|| files().open(&path, Access::WriteOrCreate))?;
            let header = self.header(last);
            file.write_all(header.as_bytes())?;
            let size = (file.metadata()?.len - header.len() as u64).min(announced.data.size);
            file.set_len(header.len() as u64 + size)?;
            let hasher = hash(&mut file)?;
            Ok((file, Prefix { size, hasher }))
        };
        let (file, prefix) = open().map_err(|error| explain(error, "write", &path))?;
        Ok((PartialFile { files: self.clone(), last, file, path, unsynced_bytes: 0 }, prefix))
    }

    /// Opens the snapshot that goes with this log.
    pub(crate) fn newest_in(
        &self, log: &LogUpdate<Transition, ()>,
    ) -> io::Result<Option<Snapshot<SnapshotData>>> {
        let names = list_dir(&self.dir.path)?;
        let complete = names.iter().filter(|name| name.ends_with(".state"));
        let newest =
            complete.filter_map(|name| last_of(name)).filter(|it| contains(log, *it)).max();
        Ok(match newest {
            Some(last) => Some(snapshot_at(last, self.open(&self.path(last), last)?)),
            None if log.base.index > 0 => Some(snapshot_at(log.base, SnapshotData::checkpoint())),
            None => None,
        })
    }

    /// Reads a snapshot as a start would.
    pub(crate) fn verify(&self, last: LogId) -> io::Result<()> {
        self.open(&self.path(last), last)?.restore(&Meters::default(), "", |_| Ok(()))
    }

    /// Deletes a snapshot whose file is malformed. A start opens the snapshot even if the store
    /// does not need it, and would fail on such a file.
    pub(crate) fn delete_if_malformed(&self, last: LogId) -> io::Result<()> {
        match self.open(&self.path(last), last) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.deleter.delete_snapshot(&self.path(last))?;
                sync_dir(&self.dir.path)
            }
            _ => Ok(()),
        }
    }

    fn open(&self, path: &Path, last: LogId) -> io::Result<SnapshotData> {
        let file = open_patiently(|| files().open(path, Access::Read));
        let mut file = file.map_err(|error| explain(error, "open", path))?;
        let header = read_header(&mut file).map_err(|error| explain(error, "read", path))?;
        if !strip_format_line(&header, MAGIC, path)?.starts_with(self.label(last).as_bytes()) {
            return Err(corrupt(path));
        }
        self.data_in(file, path, last)
    }

    fn data_in(&self, file: File, path: &Path, last: LogId) -> io::Result<SnapshotData> {
        self.data_at(file, path, self.header(last).len())
    }

    fn data_at(&self, file: File, path: &Path, start: usize) -> io::Result<SnapshotData> {
        let deleter = self.deleter.clone();
        let data =
            SnapshotData::in_file(file, path, start, move |file| deleter.close_snapshot(file));
        data.map_err(|error| explain(error, "read", path))?.ok_or_else(|| corrupt(path))
    }

    /// Deletes the snapshots that end before `last`, even those that have only partly arrived.
    pub(crate) fn delete_before(&self, last: LogId) -> io::Result<()> {
        let is_older = |name: &str| last_of(name).is_some_and(|other| other.index < last.index);
        self.delete(|name| is_older(name) && !name.ends_with(".new"))
    }

    pub(crate) fn delete_partial(&self) -> io::Result<()> {
        self.delete(|name| name.ends_with(".part"))
    }

    /// Deletes all snapshots except `kept`, and any files that a crash has left behind.
    pub(crate) fn delete_all_but(&self, kept: Option<LogId>) -> io::Result<()> {
        let is_other = |name: &str| name.ends_with(".state") && last_of(name) != kept;
        self.delete(|name| {
            let is_unfinished = name.ends_with(".new") && last_of(name).is_some();
            is_other(name) || is_unfinished || name.ends_with(".scratch")
        })
    }

    fn delete(&self, is_unwanted: impl Fn(&str) -> bool) -> io::Result<()> {
        self.check_dir()?;
        for name in list_dir(&self.dir.path)?.iter().filter(|name| is_unwanted(name)) {
            self.deleter.delete_snapshot(&self.dir.path.join(name))?;
        }
        Ok(())
    }

    pub(crate) fn path(&self, LogId { term, index }: LogId) -> PathBuf {
        self.dir.path.join(format!("{index:012}-{term}.state"))
    }

    fn header(&self, last: LogId) -> String {
        format!("{MAGIC} 1\n{}", self.label(last))
    }

    /// The second line of a file, which tells us if it was renamed or comes from elsewhere.
    fn label(&self, LogId { term, index }: LogId) -> String {
        format!("{} {index} {term}\n", self.dir.identity.cluster)
    }
}

impl PartialFile {
    /// Like `Paced`, this does the fsync in small steps.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut result = self.file.write_all(bytes);
        self.unsynced_bytes += bytes.len() as u64;
        if self.unsynced_bytes >= STEP {
            self.unsynced_bytes = 0;
            result = result.and_then(|()| self.file.sync_data());
        }
        self.give_up_on_error(result)
    }

    /// Makes the file durable, and turns it into a snapshot.
    pub(crate) fn finish(mut self, checksum: u32) -> io::Result<SnapshotData> {
        self.files.check_dir()?;
        let mut complete = || {
            self.file.seek(SeekFrom::End(0))?;
            self.file.write_all(&checksum.to_le_bytes())?;
            self.file.sync_all()?;
            rename_open(&self.file, &self.path, &self.files.path(self.last))
        };
        let result = complete();
        self.give_up_on_error(result)?;
        sync_dir(&self.files.dir.path)?;
        self.files.data_in(self.file, &self.files.path(self.last), self.last)
    }

    pub(crate) fn discard(self) -> io::Result<()> {
        drop(self.file);
        self.files.delete_partial()
    }

    /// After a failed fsync, the file may show bytes that will never reach the disk, so we must not
    /// resume it.
    fn give_up_on_error(&self, result: io::Result<()>) -> io::Result<()> {
        result.map_err(|error| {
            let _ = self.files.deleter.delete_snapshot(&self.path);
            explain(error, "write", &self.path)
        })
    }
}

/// The last entry of the snapshot in a file of this name.
fn last_of(name: &str) -> Option<LogId> {
    let (stem, _) = name.split_once('.')?;
    let (index, term) = stem.split_once('-')?;
    Some(LogId { term: term.parse().ok()?, index: index.parse().ok()? })
}
