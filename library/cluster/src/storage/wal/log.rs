//! The write-ahead log itself: a sequence of records in segment files, and the latest snapshot.

use super::identity::{check_owner, read_identity};
use super::record::{RecordOwner, SECTOR, read_record, write_record};
use super::segment::Segment;
use crate::protocol::identity::Identity;
use crate::protocol::packet::encode_sized;
use crate::storage::files::{Lock, corrupt, explain, lock_dir, lock_for_reading, numbered_files};
use crate::storage::files::{open_patiently, sync_dir};
use little_raft::{Entry, Index, LogUpdate, Snapshot, Storage};
use little_raft_system::files;
use little_raft_system::files::Access;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufWriter, ErrorKind};
use std::marker::PhantomData;
use std::mem::{replace, take};
use std::path::{Path, PathBuf, absolute};

/// A segment is full at this many bytes. The value is a compromise: we free space a whole segment
/// at a time, but each new segment costs an fsync of the directory.
const SEGMENT_SIZE: u64 = 64 << 20;

/// A new segment's file grows to its full size in about this many steps, which is 1 MiB at a time
/// by default. The value is arbitrary. Larger steps would mean fewer slow fsyncs, but longer ones.
const GROWTH_STEPS: u64 = 64;

/// The log behind [`DiskStorage`](crate::storage::DiskStorage), and behind each group of a host. It
/// writes `T` and `D` in postcard, which knows fields only by their position and has no limit on
/// nesting. So they must be flat types whose layout never changes.
#[derive(Debug)]
pub struct Wal<T, D = Vec<u8>> {
    dir: PathBuf,
    owner: RecordOwner,
    /// Held while the directory is in use.
    lock: Option<Lock>,
    segment_size: u64,
    /// The segments, oldest first. We append to the last one.
    segments: VecDeque<Segment>,
    /// The number of the next record.
    next_record: u64,
    /// The number of the record that came with the latest snapshot, which also names its file.
    snapshot: Option<u64>,
    /// Entries up to this index have been compacted.
    base: Index,
    /// True once the log has been loaded, and for as long as no write fails.
    is_ready: bool,
    data: PhantomData<fn() -> (T, D)>,
}

/// The content of a record.
#[derive(Serialize, Deserialize)]
struct Payload<T, D> {
    /// The number of the record that came with the latest snapshot. The snapshot itself is in a
    /// file of its own, not in `update`.
    snapshot: Option<u64>,
    update: LogUpdate<T, D>,
}

impl<T, D> Wal<T, D> {
    /// See [`DiskStorage::open`](crate::storage::DiskStorage::open).
    pub fn open(dir: impl AsRef<Path>, identity: Identity) -> io::Result<Wal<T, D>> {
        let dir = dir.as_ref();
        check_owner(dir, identity)?;
        let lock = lock_dir(dir)?;
        Ok(Wal::new(absolute(dir)?, identity, Some(lock)))
    }

    /// From now on, a segment is full at this many bytes.
    pub fn set_segment_size(&mut self, bytes: u64) {
        // With a size of 0, a segment would be full before it has its first record.
        self.segment_size = bytes.max(1);
    }

    /// Fails if the directory has been moved, deleted or mounted over. Every write checks that too.
    pub fn check_not_replaced(&self) -> io::Result<()> {
        self.lock.as_ref().map_or(Ok(()), |lock| lock.check_not_replaced(&self.dir))
    }

    fn new(dir: PathBuf, identity: Identity, lock: Option<Lock>) -> Wal<T, D> {
        Wal {
            lock,
            dir,
            owner: RecordOwner::of(identity),
            segment_size: SEGMENT_SIZE,
            segments: VecDeque::new(),
            next_record: 1,
            snapshot: None,
            base: 0,
            is_ready: false,
            data: PhantomData,
        }
    }

    /// Opens the next segment and reads its records. Fails unless it starts where the last one
    /// ended.
    fn read_segment(&mut self, number: u64, access: Access) -> io::Result<(Segment, Vec<Vec<u8>>)> {
        if let Some(previous) = self.segments.back()
            && number != self.next_record
        {
            return Err(corrupt(&previous.path, previous.end as usize));
        }
        let mut segment = Segment::open(&self.dir, number, access)?;
        let records = segment.read(self.owner)?;
        self.next_record = number + records.len() as u64;
        Ok((segment, records))
    }

    /// Cleans up whatever a crash left behind, so that we can append the next record.
    fn resume(&mut self) -> io::Result<()> {
        // The previous process may have renamed an old segment just before it was killed. If we
        // emptied that file first, a power cut could give it its old name back, without its
        // records.
        sync_dir(&self.dir)?;
        if let Some(segment) = self.segments.back_mut() {
            segment.resume().map_err(|error| explain(error, "write", &segment.path))?;
        }
        self.delete_old_snapshots()
    }

    /// Starts the next segment, reusing the file of a fully compacted one if possible.
    fn begin_segment(&mut self) -> io::Result<()> {
        let mut unused: Option<Segment> = None;
        // Of the fully compacted segments at the front, we reuse the last and delete the others. We
        // always keep the newest segment, because it holds the latest term and vote.
        while self.segments.len() > 1 && self.segments[0].max_index <= self.base {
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

    /// Writes the snapshot that goes with the next record. It only takes effect once that record is
    /// complete, which is what makes the update atomic.
    fn write_snapshot(&mut self, content: &[u8]) -> io::Result<()> {
        let path = self.snapshot_path(self.next_record);
        let write = || {
            let file = open_patiently(|| files().open(&path, Access::WriteOrCreate))?;
            file.set_len(0)?;
            let mut file = BufWriter::new(file);
            write_record(&mut file, self.owner, self.next_record, content)?;
            file.into_inner()?.sync_all()
        };
        write().map_err(|error| explain(error, "write", &path))?;
        self.snapshot = Some(self.next_record);
        sync_dir(&self.dir)
    }

    fn read_snapshot(&self, number: u64) -> io::Result<Vec<u8>> {
        let path = self.snapshot_path(number);
        let bytes = files().read(&path).map_err(|error| explain(error, "read", &path))?;
        match read_record(&bytes, 0, self.owner, number) {
            Ok(Some(record)) => Ok(record.content),
            Ok(None) => Err(corrupt(&path, 0)),
            Err(sector) => Err(sector.in_file(&path)),
        }
    }

    /// Deletes all snapshots but the latest one.
    fn delete_old_snapshots(&self) -> io::Result<()> {
        for number in numbered_files(&self.dir, "snapshot")? {
            if Some(number) != self.snapshot {
                let path = self.snapshot_path(number);
                files().remove_file(&path).map_err(|error| explain(error, "delete", &path))?;
            }
        }
        Ok(())
    }
}

impl<T, D> Storage<T, D> for Wal<T, D>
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
        // If we return early, we no longer know what is in the files, so the flag stays cleared.
        let was_ready = replace(&mut self.is_ready, false);
        if !was_ready {
            let dir = self.dir.display();
            let message = format!("{dir} was not loaded, or a write has failed: open it again");
            return Err(io::Error::other(message));
        }
        self.check_not_replaced()?;
        let last = last_index(&update)?;
        let snapshot = update.snapshot.take();
        if let Some(snapshot) = &snapshot {
            self.write_snapshot(&encode_sized(snapshot)?)?;
        }
        let base = update.base.index;
        let payload = Payload { snapshot: self.snapshot, update };
        let record = encode_sized(&payload)?;
        if self.segments.back().is_none_or(|segment| segment.end >= self.segment_size) {
            self.begin_segment()?;
        }
        let Some(segment) = self.segments.back_mut() else {
            return Err(io::Error::other("there is no segment to write to"));
        };
        // A file that ends within a sector would look like a torn write.
        let growth = (self.segment_size / GROWTH_STEPS) / SECTOR as u64 * SECTOR as u64;
        segment.append(self.owner, self.next_record, &record, growth)?;
        segment.max_index = segment.max_index.max(last);
        self.next_record += 1;
        self.base = base;
        if snapshot.is_some() {
            self.delete_old_snapshots()?;
        }
        self.is_ready = true;
        Ok(())
    }
}

impl<T: DeserializeOwned, D: DeserializeOwned> Wal<T, D> {
    /// See [`DiskStorage::read`](crate::storage::DiskStorage::read).
    pub fn read(dir: impl AsRef<Path>) -> io::Result<Option<LogUpdate<T, D>>> {
        let dir = dir.as_ref();
        let identity = read_identity(dir)?;
        let lock = lock_for_reading(dir)?;
        Wal::new(dir.to_path_buf(), identity, lock).read_all(Access::Read)
    }

    /// Replays all records in order, and merges them into one update. The entries accumulate, and
    /// everything else comes from the latest record.
    fn read_all(&mut self, access: Access) -> io::Result<Option<LogUpdate<T, D>>> {
        let mut latest: Option<Payload<T, D>> = None;
        let mut entries = BTreeMap::new();
        let mut last = 0;
        self.segments.clear();
        for number in numbered_files(&self.dir, "segment")? {
            let (mut segment, records) = self.read_segment(number, access)?;
            for record in records {
                let mut payload: Payload<T, D> = decode(&record, &segment.path)?;
                last = last_index(&payload.update)?;
                segment.max_index = segment.max_index.max(last);
                // An update replaces all entries from `first` on, so drop those before we add its
                // own.
                entries.split_off(&payload.update.first);
                entries.extend((payload.update.first..).zip(take(&mut payload.update.entries)));
                latest = Some(payload);
            }
            self.segments.push_back(segment);
        }
        // A snapshot is written just before its record, so a crash can leave it one record ahead of
        // the log. If it is further ahead, the records in between are lost.
        let snapshot = numbered_files(&self.dir, "snapshot")?.pop();
        if self.segments.is_empty() || snapshot.is_some_and(|number| number > self.next_record) {
            let dir = self.dir.display();
            let message = format!("{dir} has lost the end of its log: replace this replica");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        // We never delete the segment with the latest record, so only a new log has no records.
        if latest.is_none() && self.next_record > 1 {
            let dir = self.dir.display();
            let message = format!("{dir} has lost a segment of its log: replace this replica");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        latest.map(|payload| self.complete(payload, entries, last)).transpose()
    }

    /// Builds the result of `load` from the latest record, by filling in the entries from its base
    /// up to `last`, and the snapshot.
    fn complete(
        &mut self, payload: Payload<T, D>, mut entries: BTreeMap<Index, Entry<T>>, last: Index,
    ) -> io::Result<LogUpdate<T, D>> {
        let mut state = payload.update;
        state.first = state.base.index + 1;
        for index in state.first..=last {
            let Some(entry) = entries.remove(&index) else {
                let dir = self.dir.display();
                let message = format!("{dir} has lost entry {index}: replace this replica");
                return Err(io::Error::new(ErrorKind::InvalidData, message));
            };
            state.entries.push(entry);
        }
        if let Some(number) = payload.snapshot {
            let snapshot: Snapshot<D> =
                decode(&self.read_snapshot(number)?, &self.snapshot_path(number))?;
            state.snapshot = Some(snapshot);
        }
        self.snapshot = payload.snapshot;
        self.base = state.base.index;
        Ok(state)
    }
}

/// The index of the log's last entry once this update has been applied.
fn last_index<T, D>(update: &LogUpdate<T, D>) -> io::Result<Index> {
    let LogUpdate { first, base, entries, .. } = update;
    // Reject absurd indices, so that no arithmetic on them can overflow.
    if *first == 0 || base.index.max(*first) > Index::MAX / 2 {
        let message = format!("no log can continue at index {first} from base {}", base.index);
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(first + entries.len() - 1)
}

fn decode<V: DeserializeOwned>(bytes: &[u8], path: &Path) -> io::Result<V> {
    if let Ok((value, [])) = postcard::take_from_bytes(bytes) {
        return Ok(value);
    }
    let path = path.display();
    let message = format!("{path} was written by another kind of program: use that one");
    Err(io::Error::new(ErrorKind::InvalidData, message))
}
