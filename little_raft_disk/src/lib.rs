//! A write-ahead log for [`little_raft`]: each `persist` appends one record to a file, with one
//! fsync.
//!
//! ```no_run
//! # use little_raft::*;
//! # fn example<S, T, C>(replica: Replica<S, T, C>) -> std::io::Result<()>
//! # where
//! #     S: StateMachine<T>,
//! #     T: StateMachineTransition + Send + serde::Serialize
//! #         + serde::de::DeserializeOwned + 'static,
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
//! file is faster than extending it. `N.snapshot` is the snapshot that came with record N. Only
//! the latest one is kept.
//!
//! A torn write at the end of the log is discarded with a warning: a crash has interrupted it, so
//! it was never acknowledged. A corrupt record is an error. A log that has lost its latest records
//! looks like a shorter log, so that loss is not detected. The README has the details.

mod files;
mod record;
mod segment;

pub use files::sync_dir;
use files::{Lock, corrupt, create_dir, explain, lock_dir, lock_for_reading, numbered_files};
use little_raft::{Entry, Index, LogUpdate, Snapshot, Storage};
use record::{CorruptAt, read_record, write_record};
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
    dir: PathBuf,
    /// Held while the directory is in use.
    _lock: Option<Lock>,
    segment_size: u64,
    /// The segments from the oldest to the one that is written.
    segments: VecDeque<Segment>,
    /// The number of the next record.
    next_record: u64,
    /// The record that brought the latest snapshot.
    snapshot: Option<u64>,
    /// Entries up to this index are not needed any more.
    base: Index,
    /// Whether everything was loaded, and no write has failed since.
    is_ready: bool,
    data: PhantomData<fn() -> (T, D)>,
}

/// The content of a record.
#[derive(Serialize, Deserialize)]
struct Payload<T, D> {
    /// The record that brought the latest snapshot. It is in a file of its own, not in the update.
    snapshot: Option<u64>,
    update: LogUpdate<T, D>,
}

impl<T, D> DiskStorage<T, D> {
    /// Opens a data directory, which is created if it does not exist.
    ///
    /// # Errors
    /// If the directory is in use, or cannot be read or written.
    pub fn open(dir: impl AsRef<Path>) -> io::Result<DiskStorage<T, D>> {
        DiskStorage::with_segment_size(dir, SEGMENT_SIZE)
    }

    /// Opens a data directory with segments of another size. Small ones are good for tests.
    ///
    /// # Errors
    /// Those of [`open`](Self::open).
    pub fn with_segment_size(
        dir: impl AsRef<Path>, segment_size: u64,
    ) -> io::Result<DiskStorage<T, D>> {
        let dir = dir.as_ref().to_path_buf();
        create_dir(&dir)?;
        let lock = lock_dir(&dir)?;
        Ok(DiskStorage::new(dir, Some(lock), segment_size))
    }

    fn new(dir: PathBuf, lock: Option<Lock>, segment_size: u64) -> DiskStorage<T, D> {
        DiskStorage {
            _lock: lock,
            dir,
            segment_size,
            segments: VecDeque::new(),
            next_record: 1,
            snapshot: None,
            base: 0,
            is_ready: false,
            data: PhantomData,
        }
    }

    /// Opens the next segment and reads its records.
    fn read_segment(&mut self, number: u64, access: Access) -> io::Result<(Segment, Vec<Vec<u8>>)> {
        if let Some(previous) = self.segments.back()
            && number != self.next_record
        {
            return Err(corrupt(&previous.path, previous.end as usize));
        }
        let mut segment = Segment::open(&self.dir, number, access)?;
        let records = segment.read()?;
        self.next_record = number + records.len() as u64;
        Ok((segment, records))
    }

    /// Prepares the files for the next record, whatever a crash has left.
    fn resume(&mut self) -> io::Result<()> {
        if let Some(segment) = self.segments.back_mut() {
            segment.resume().map_err(|error| explain(error, "write", &segment.path))?;
        }
        sync_dir(&self.dir)?;
        self.delete_old_snapshots()
    }

    /// Begins the next segment, in a file that is not needed any more, if there is one.
    fn begin_segment(&mut self) -> io::Result<()> {
        let mut unused: Option<Segment> = None;
        // The segment that was written last stays in any case: it has the latest term and vote.
        while self.segments.len() > 1 && self.segments[0].last <= self.base {
            if let Some(older) = unused.take() {
                older.delete(&self.dir)?;
            }
            unused = self.segments.pop_front();
        }
        let segment = match unused {
            Some(unused) => unused.reuse(&self.dir, self.next_record)?,
            None => Segment::open(&self.dir, self.next_record, Access::Create)?,
        };
        self.segments.push_back(segment);
        sync_dir(&self.dir)
    }

    fn snapshot_path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:012}.snapshot"))
    }

    /// Writes the snapshot of the next record. It counts only when that record is complete.
    fn write_snapshot(&mut self, content: &[u8]) -> io::Result<()> {
        let path = self.snapshot_path(self.next_record);
        let write = || {
            let mut file = BufWriter::new(File::create(&path)?);
            write_record(&mut file, self.next_record, content)?;
            file.into_inner()?.sync_all()
        };
        write().map_err(|error| explain(error, "write", &path))?;
        self.snapshot = Some(self.next_record);
        sync_dir(&self.dir)
    }

    fn read_snapshot(&self, number: u64) -> io::Result<Vec<u8>> {
        let path = self.snapshot_path(number);
        let bytes = fs::read(&path).map_err(|error| explain(error, "read", &path))?;
        match read_record(&bytes, 0, number) {
            Ok(Some(record)) => Ok(record.content),
            Ok(None) => Err(corrupt(&path, 0)),
            Err(CorruptAt(offset)) => Err(corrupt(&path, offset)),
        }
    }

    /// Deletes all snapshots but the latest one.
    fn delete_old_snapshots(&self) -> io::Result<()> {
        for number in numbered_files(&self.dir, "snapshot")? {
            if Some(number) != self.snapshot {
                let path = self.snapshot_path(number);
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

    fn persist(&mut self, mut update: LogUpdate<T, D>) -> io::Result<()> {
        if !take(&mut self.is_ready) {
            let dir = self.dir.display();
            let message = format!("{dir} was not loaded, or a write has failed: open it again");
            return Err(io::Error::other(message));
        }
        let snapshot = update.snapshot.take();
        if let Some(snapshot) = &snapshot {
            self.write_snapshot(&encode(snapshot)?)?;
        }
        let last = last_index(&update);
        let base = update.base.index;
        let record = encode(&Payload { snapshot: self.snapshot, update })?;
        check_readable::<Payload<T, D>>(&record)?;
        if self.segments.back().is_none_or(|segment| segment.end >= self.segment_size) {
            self.begin_segment()?;
        }
        let Some(segment) = self.segments.back_mut() else {
            return Err(io::Error::other("there is no segment to write to"));
        };
        segment.append(self.next_record, &record, self.segment_size / 64)?;
        segment.last = segment.last.max(last);
        self.next_record += 1;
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
    pub fn read(dir: impl AsRef<Path>) -> io::Result<Option<LogUpdate<T, D>>> {
        let dir = dir.as_ref();
        let lock = lock_for_reading(dir)?;
        DiskStorage::new(dir.to_path_buf(), lock, SEGMENT_SIZE).read_all(Access::Read)
    }

    fn read_all(&mut self, access: Access) -> io::Result<Option<LogUpdate<T, D>>> {
        let mut latest: Option<Payload<T, D>> = None;
        let mut entries = BTreeMap::new();
        let mut last = 0;
        self.segments.clear();
        for number in numbered_files(&self.dir, "segment")? {
            let (mut segment, records) = self.read_segment(number, access)?;
            for record in records {
                let mut number: Payload<T, D> = decode(&record, &segment.path)?;
                last = last_index(&number.update);
                segment.last = segment.last.max(last);
                entries.split_off(&number.update.first);
                entries.extend((number.update.first..).zip(take(&mut number.update.entries)));
                latest = Some(number);
            }
            self.segments.push_back(segment);
        }
        latest.map(|number| self.complete(number, entries, last)).transpose()
    }

    /// Adds the entries up to the last one and the snapshot to the latest record.
    fn complete(
        &mut self, number: Payload<T, D>, mut entries: BTreeMap<Index, Entry<T>>, last: Index,
    ) -> io::Result<LogUpdate<T, D>> {
        let mut state = number.update;
        state.first = state.base.index + 1;
        for index in state.first..=last {
            let Some(entry) = entries.remove(&index) else {
                let dir = self.dir.display();
                let message = format!("{dir} has lost entry {index}: replace this replica");
                return Err(io::Error::new(ErrorKind::InvalidData, message));
            };
            state.entries.push(entry);
        }
        if let Some(number) = number.snapshot {
            let snapshot: Snapshot<D> =
                decode(&self.read_snapshot(number)?, &self.snapshot_path(number))?;
            state.snapshot = Some(snapshot);
        }
        self.snapshot = number.snapshot;
        self.base = state.base.index;
        Ok(state)
    }
}

/// The index of the last entry after an update.
fn last_index<T, D>(update: &LogUpdate<T, D>) -> Index {
    update.first + update.entries.len() - 1
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(value).map_err(io::Error::other)
}

/// Some attributes of `serde` only work with formats that contain the names of fields.
fn check_readable<V: DeserializeOwned>(record: &[u8]) -> io::Result<()> {
    if let Ok((_, [])) = postcard::take_from_bytes::<V>(record) {
        return Ok(());
    }
    let message = "the transitions could be written, but not read back: remove `#[serde(...)]` \
                   with `tag`, `untagged`, `flatten` or `skip_serializing_if` from their types";
    Err(io::Error::new(ErrorKind::InvalidInput, message))
}

fn decode<V: DeserializeOwned>(bytes: &[u8], path: &Path) -> io::Result<V> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => {
            let path = path.display();
            let message = format!(
                "{path} has transitions or snapshots of another type: \
                 use the program that has written it"
            );
            Err(io::Error::new(ErrorKind::InvalidData, message))
        }
    }
}
