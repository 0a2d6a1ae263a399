//! The files with a group's snapshots.
//!
//! They are not part of the write-ahead log, so that another thread can write them. A file is
//! complete and durable before the log is compacted up to it. At a start, the one that counts is
//! the newest whose last entry is in the log. Any that are newer came from a leader, just before a
//! crash.

use super::folder::GroupDir;
use super::format::{corrupt, strip_format_line};
use crate::entries::{Transition, contains};
use crate::snapshot_data::{FileTail, SnapshotData, write_with_checksum};
use bytes::Bytes;
use little_raft::{LogId, LogUpdate, Snapshot};
use little_raft_disk::{Paced, check_owner, explain, list_dir, open_patiently, write_atomically};
use little_raft_system::{files, files::Access};
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;

const MAGIC: &str = "little_raft_cluster state";

#[derive(Clone)]
pub(crate) struct SnapshotFiles {
    pub(crate) dir: GroupDir,
}

impl SnapshotFiles {
    /// Lets `write_state` write the state after the entry `last` into a new file.
    pub(crate) fn create(
        &self, last: LogId, write_state: impl FnOnce(&mut Paced<'_>) -> io::Result<()>,
    ) -> io::Result<SnapshotData> {
        SnapshotData::from_file(self.write(last, |file| write_with_checksum(file, write_state))?)
    }

    /// Makes sure that a snapshot has a file. The initial state and the leader's snapshots have none
    /// yet.
    pub(super) fn store(&self, snapshot: &Snapshot<SnapshotData>) -> io::Result<()> {
        snapshot.data.ensure_file(|bytes| self.write(snapshot.last(), |file| file.write_all(bytes)))
    }

    /// Writes a durable file, and returns the part after its header. `Paced` does the fsync in
    /// small steps, so that it does not hold up those of the log.
    fn write(
        &self, last: LogId, write_data: impl FnOnce(&mut Paced<'_>) -> io::Result<()>,
    ) -> io::Result<FileTail> {
        // Somebody may have replaced the directory since we opened it.
        check_owner(&self.dir.path, self.dir.identity)?;
        let path = self.path(last);
        let header = format!("{MAGIC} 1\n{}", self.label(last));
        let written = write_atomically(&path, |file, _| {
            file.write_all(header.as_bytes())?;
            write_data(&mut Paced::unchecked(file))?;
            open_patiently(|| file.try_clone())
        });
        let file = written.map_err(|error| explain(error, "write", &path))?;
        Ok(FileTail::new(file, header.len()))
    }

    /// Reads the snapshot that goes with this log.
    pub(super) fn newest_in(
        &self, log: &LogUpdate<Transition, ()>,
    ) -> io::Result<Option<Snapshot<SnapshotData>>> {
        let newest = self.list()?.into_iter().filter(|last| contains(log, *last)).max();
        if newest.is_none() && log.base.index > 0 {
            let text =
                format!("{} has lost its snapshot: replace this replica", self.dir.path.display());
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        newest.map(|last| self.read(last)).transpose()
    }

    fn read(&self, last: LogId) -> io::Result<Snapshot<SnapshotData>> {
        let path = self.path(last);
        let file = files().open(&path, Access::Read);
        let mut file = file.map_err(|error| explain(error, "open", &path))?;
        let mut content = Vec::new();
        file.read_to_end(&mut content).map_err(|error| explain(error, "read", &path))?;
        let content = Bytes::from(content);
        let rest = strip_format_line(&content, MAGIC, &path)?;
        let data = rest.strip_prefix(self.label(last).as_bytes());
        let data = data.and_then(|data| SnapshotData::verify(content.slice_ref(data)));
        let data = data.ok_or_else(|| corrupt(&path))?;
        let header_size = content.len() - data.size();
        data.ensure_file(|_| Ok(FileTail::new(file, header_size)))?;
        Ok(Snapshot { last_included_index: last.index, last_included_term: last.term, data })
    }

    /// The last entry of each snapshot that has a file.
    fn list(&self) -> io::Result<Vec<LogId>> {
        Ok(list_dir(&self.dir.path)?.iter().filter_map(|name| parse_name(name)).collect())
    }

    /// Deletes the snapshots that end before `last`.
    pub(super) fn delete_before(&self, last: LogId) -> io::Result<()> {
        self.delete(|name| parse_name(name).is_some_and(|other| other.index < last.index))
    }

    /// Deletes all snapshots but one, and any that a crash has left unfinished.
    pub(super) fn delete_all_but(&self, kept: Option<LogId>) -> io::Result<()> {
        let is_other = |name: &str| parse_name(name).is_some_and(|last| Some(last) != kept);
        self.delete(|name| is_other(name) || name.ends_with(".state.new"))
    }

    fn delete(&self, is_unwanted: impl Fn(&str) -> bool) -> io::Result<()> {
        check_owner(&self.dir.path, self.dir.identity)?;
        for name in list_dir(&self.dir.path)?.iter().filter(|name| is_unwanted(name)) {
            let path = self.dir.path.join(name);
            files().remove_file(&path).map_err(|error| explain(error, "delete", &path))?;
        }
        Ok(())
    }

    fn path(&self, LogId { term, index }: LogId) -> PathBuf {
        self.dir.path.join(format!("{index:012}-{term}.state"))
    }

    /// The second line of a file, which tells us if it was renamed or comes from elsewhere.
    fn label(&self, LogId { term, index }: LogId) -> String {
        format!("{} {index} {term}\n", self.dir.identity.cluster)
    }
}

fn parse_name(name: &str) -> Option<LogId> {
    let (index, term) = name.strip_suffix(".state")?.split_once('-')?;
    Some(LogId { term: term.parse().ok()?, index: index.parse().ok()? })
}
