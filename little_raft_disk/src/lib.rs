//! A write-ahead log for [`little_raft`]: each `persist` appends one record to a file, with one fsync.
//!
//! ```no_run
//! # use little_raft::*;
//! # fn example<S, T, C>(replica: Replica<S, T, C>) -> std::io::Result<()>
//! # where
//! #     S: StateMachine<T>,
//! #     T: StateMachineTransition + Send + serde::Serialize + serde::de::DeserializeOwned + 'static,
//! #     C: Cluster<T>,
//! # {
//! let replica = replica.with_storage(little_raft_disk::DiskStorage::open("data/1")?);
//! # Ok(())
//! # }
//! ```
//!
//! # Files
//!
//! Records are numbered. `N.segment` has record N and those after it. When a segment is full, the
//! next one is begun, in a file whose entries are all compacted, if there is one: writing over a
//! file is faster than making it longer. `N.snapshot` is the snapshot that came with record N. Only
//! the latest one is kept.
//!
//! A torn write, which a crash has interrupted, is discarded with a warning. It was never
//! acknowledged. A corrupt
//! record is an error. The README lists the losses that cannot be noticed.

mod files;
mod record;
mod segment;

pub use files::sync_folder;
use files::{Lock, create_folder, damaged, explain, lock_folder, lock_for_reading, numbered_files};
use little_raft::{Entry, Index, LogUpdate, Snapshot, Storage};
use record::{DamagedAt, read_record, write_record};
use segment::{Access, Segment};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind};
use std::marker::PhantomData;
use std::mem::take;
use std::path::{Path, PathBuf};

/// A segment that has this many bytes is full.
const SEGMENT_SIZE: u64 = 64 << 20;

/// The storage of one replica.
#[derive(Debug)]
pub struct DiskStorage<T, D = Vec<u8>> {
    folder: PathBuf,
    /// Held while the folder is in use.
    _lock: Option<Lock>,
    segment_size: u64,
    /// The segments from the oldest to the one that is written.
    segments: VecDeque<Segment>,
    /// The number of the next save.
    next_save: u64,
    /// The save that brought the latest snapshot.
    snapshot: Option<u64>,
    /// Entries up to this index are not needed any more.
    base: Index,
    /// Whether everything was loaded, and no save has failed since.
    is_ready: bool,
    data: PhantomData<fn() -> (T, D)>,
}

/// The content of a record.
#[derive(Serialize, Deserialize)]
struct Save<T, D> {
    /// The save that brought the latest snapshot. It is in a file of its own, not in the change.
    snapshot: Option<u64>,
    change: LogUpdate<T, D>,
}

impl<T, D> DiskStorage<T, D> {
    /// Opens a data directory, which is created if it does not exist.
    ///
    /// # Errors
    /// If the directory is in use, or cannot be read or written.
    pub fn open(folder: impl AsRef<Path>) -> io::Result<DiskStorage<T, D>> {
        DiskStorage::with_segment_size(folder, SEGMENT_SIZE)
    }

    /// Opens a data directory with segments of another size. Small ones are good for tests.
    ///
    /// # Errors
    /// Those of [`open`](Self::open).
    pub fn with_segment_size(
        folder: impl AsRef<Path>, segment_size: u64,
    ) -> io::Result<DiskStorage<T, D>> {
        let folder = folder.as_ref().to_path_buf();
        create_folder(&folder)?;
        let lock = lock_folder(&folder)?;
        Ok(DiskStorage::new(folder, Some(lock), segment_size))
    }

    fn new(folder: PathBuf, lock: Option<Lock>, segment_size: u64) -> DiskStorage<T, D> {
        DiskStorage {
            _lock: lock,
            folder,
            segment_size,
            segments: VecDeque::new(),
            next_save: 1,
            snapshot: None,
            base: 0,
            is_ready: false,
            data: PhantomData,
        }
    }

    /// Opens the next segment and reads its records.
    fn read_segment(&mut self, number: u64, access: Access) -> io::Result<(Segment, Vec<Vec<u8>>)> {
        if let Some(previous) = self.segments.back()
            && number != self.next_save
        {
            return Err(damaged(&previous.path, previous.end as usize));
        }
        let mut segment = Segment::open(&self.folder, number, access)?;
        let records = segment.read()?;
        self.next_save = number + records.len() as u64;
        Ok((segment, records))
    }

    /// Prepares the files for the next save, whatever a crash has left.
    fn resume(&mut self) -> io::Result<()> {
        if let Some(segment) = self.segments.back_mut() {
            segment.resume().map_err(|error| explain(error, "write", &segment.path))?;
        }
        sync_folder(&self.folder)?;
        self.delete_old_snapshots()
    }

    /// Begins the next segment, in a file that is not needed any more, if there is one.
    fn begin_segment(&mut self) -> io::Result<()> {
        let mut unused: Option<Segment> = None;
        // The segment that was written last stays in any case: it has the latest term and vote.
        while self.segments.len() > 1 && self.segments[0].last <= self.base {
            if let Some(older) = unused.take() {
                older.delete(&self.folder)?;
            }
            unused = self.segments.pop_front();
        }
        let segment = match unused {
            Some(unused) => unused.reuse(&self.folder, self.next_save)?,
            None => Segment::open(&self.folder, self.next_save, Access::Create)?,
        };
        self.segments.push_back(segment);
        sync_folder(&self.folder)
    }

    fn snapshot_path(&self, save: u64) -> PathBuf {
        self.folder.join(format!("{save:012}.snapshot"))
    }

    /// Writes the snapshot of the next save. It counts only when that save is complete.
    fn write_snapshot(&mut self, content: &[u8]) -> io::Result<()> {
        let path = self.snapshot_path(self.next_save);
        let write = || {
            let mut file = BufWriter::new(File::create(&path)?);
            write_record(&mut file, self.next_save, content)?;
            file.into_inner()?.sync_all()
        };
        write().map_err(|error| explain(error, "write", &path))?;
        self.snapshot = Some(self.next_save);
        sync_folder(&self.folder)
    }

    fn read_snapshot(&self, save: u64) -> io::Result<Vec<u8>> {
        let path = self.snapshot_path(save);
        let bytes = fs::read(&path).map_err(|error| explain(error, "read", &path))?;
        match read_record(&bytes, 0, save) {
            Ok(Some(record)) => Ok(record.content),
            Ok(None) => Err(damaged(&path, 0)),
            Err(DamagedAt(place)) => Err(damaged(&path, place)),
        }
    }

    /// Deletes all snapshots but the latest one.
    fn delete_old_snapshots(&self) -> io::Result<()> {
        for save in numbered_files(&self.folder, "snapshot")? {
            if Some(save) != self.snapshot {
                let path = self.snapshot_path(save);
                fs::remove_file(&path).map_err(|error| explain(error, "delete", &path))?;
            }
        }
        Ok(())
    }
}

impl<T, D> Storage<T, D> for DiskStorage<T, D>
where
    T: Serialize + DeserializeOwned,
    D: Serialize + DeserializeOwned,
{
    fn load(&mut self) -> io::Result<Option<LogUpdate<T, D>>> {
        let loaded = self.read_all(Access::Write)?;
        self.resume()?;
        self.is_ready = true;
        Ok(loaded)
    }

    fn persist(&mut self, mut change: LogUpdate<T, D>) -> io::Result<()> {
        if !take(&mut self.is_ready) {
            let folder = self.folder.display();
            let problem = format!("{folder} was not loaded, or a save has failed: open it again");
            return Err(io::Error::other(problem));
        }
        let snapshot = change.snapshot.take();
        if let Some(snapshot) = &snapshot {
            self.write_snapshot(&encode(snapshot)?)?;
        }
        let last = last_index(&change);
        let base = change.base.index;
        let record = encode(&Save { snapshot: self.snapshot, change })?;
        check_readable::<Save<T, D>>(&record)?;
        if self.segments.back().is_none_or(|segment| segment.end >= self.segment_size) {
            self.begin_segment()?;
        }
        let Some(segment) = self.segments.back_mut() else {
            return Err(io::Error::other("there is no segment to write to"));
        };
        segment.append(self.next_save, &record, self.segment_size / 64)?;
        segment.last = segment.last.max(last);
        self.next_save += 1;
        self.base = base;
        if snapshot.is_some() {
            self.delete_old_snapshots()?;
        }
        self.is_ready = true;
        Ok(())
    }
}

impl<T: DeserializeOwned, D: DeserializeOwned> DiskStorage<T, D> {
    /// What [`load`](Storage::load) would return for a directory, without changing anything.
    ///
    /// # Errors
    /// If the directory is in use, cannot be read, or is corrupt.
    pub fn read(folder: impl AsRef<Path>) -> io::Result<Option<LogUpdate<T, D>>> {
        let folder = folder.as_ref();
        let lock = lock_for_reading(folder)?;
        DiskStorage::new(folder.to_path_buf(), lock, SEGMENT_SIZE).read_all(Access::Read)
    }

    fn read_all(&mut self, access: Access) -> io::Result<Option<LogUpdate<T, D>>> {
        let mut latest: Option<Save<T, D>> = None;
        let mut entries = BTreeMap::new();
        let mut last = 0;
        self.segments.clear();
        for number in numbered_files(&self.folder, "segment")? {
            let (mut segment, records) = self.read_segment(number, access)?;
            for record in records {
                let mut save: Save<T, D> = decode(&record, &segment.path)?;
                last = last_index(&save.change);
                segment.last = segment.last.max(last);
                entries.split_off(&save.change.first);
                entries.extend((save.change.first..).zip(take(&mut save.change.entries)));
                latest = Some(save);
            }
            self.segments.push_back(segment);
        }
        latest.map(|save| self.complete(save, entries, last)).transpose()
    }

    /// Adds the entries up to the last one and the snapshot to the latest save.
    fn complete(
        &mut self, save: Save<T, D>, mut entries: BTreeMap<Index, Entry<T>>, last: Index,
    ) -> io::Result<LogUpdate<T, D>> {
        let mut state = save.change;
        state.first = state.base.index + 1;
        for index in state.first..=last {
            let Some(entry) = entries.remove(&index) else {
                let folder = self.folder.display();
                let problem = format!("{folder} has lost entry {index}: replace this replica");
                return Err(io::Error::new(ErrorKind::InvalidData, problem));
            };
            state.entries.push(entry);
        }
        if let Some(number) = save.snapshot {
            let snapshot: Snapshot<D> =
                decode(&self.read_snapshot(number)?, &self.snapshot_path(number))?;
            state.snapshot = Some(snapshot);
        }
        self.snapshot = save.snapshot;
        self.base = state.base.index;
        Ok(state)
    }
}

/// The index of the last entry after a change.
fn last_index<T, D>(change: &LogUpdate<T, D>) -> Index {
    change.first + change.entries.len() - 1
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(value).map_err(io::Error::other)
}

/// Some attributes of `serde` only work with formats that contain the names of fields.
fn check_readable<V: DeserializeOwned>(record: &[u8]) -> io::Result<()> {
    if let Ok((_, [])) = postcard::take_from_bytes::<V>(record) {
        return Ok(());
    }
    let problem = "the transitions could be written, but not read back: remove `#[serde(...)]` with `tag`, \
                       `untagged`, `flatten` or `skip_serializing_if` from their types";
    Err(io::Error::new(ErrorKind::InvalidInput, problem))
}

fn decode<V: DeserializeOwned>(bytes: &[u8], path: &Path) -> io::Result<V> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => {
            let path = path.display();
            let problem = format!(
                "{path} has transitions or snapshots of another type: \
                 use the program that has written it"
            );
            Err(io::Error::new(ErrorKind::InvalidData, problem))
        }
    }
}
