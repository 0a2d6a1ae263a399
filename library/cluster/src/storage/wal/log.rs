//! The write-ahead log itself: a sequence of records in segment files, and the latest snapshot.

use super::identity::{check_owner, read_identity, write_identity};
use super::index::{EntryIndex, Place, Retention};
use super::record::{RecordOwner, SECTOR, has_bad_sector, read_record, write_record};
use super::segment::{Append, Segment};
use crate::protocol::identity::Identity;
use crate::protocol::packet::{BATCH_BYTES, encode_sized, encoded_size};
use crate::storage::deleter::Deleter;
use crate::storage::files::{Lock, corrupt, explain, is_missing, lock_dir, lock_for_reading};
use crate::storage::files::{list_dir, numbered_files, sync_dir, sync_file};
use crate::util::subjects::STORAGE;
use bytes::Bytes;
use little_raft::{Entry, Index, LogId, LogUpdate, Snapshot, Storage};
use little_raft_codec::Blocks;
use little_raft_system::descriptors::open_patiently;
use little_raft_system::files;
use little_raft_system::files::Access;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufWriter, ErrorKind, Read, Seek, SeekFrom};
use std::marker::PhantomData;
use std::mem::{replace, take};
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

/// A segment is full at this many bytes. The value is a compromise: we free space a whole segment
/// at a time, but each new segment costs an fsync of the directory.
const SEGMENT_SIZE: u64 = 64 << 20;

/// A new segment's file begins with this fraction of its full size, and then keeps doubling, because
/// an fsync that extends a file is slow. The value is arbitrary, and keeps an idle log small.
const FIRST_FRACTION: u64 = 64;
/// A segment's file grows by at most this much at a time, so that no single fsync takes long.
const MAX_GROWTH: u64 = 1 << 20;
/// A segment ends with a whole record. If that record has made the file too long by more than this
/// many bytes, we don't reuse the file.
const SPARE_EXCESS: u64 = 2 << 20;

/// The log behind [`DiskStorage`](crate::storage::DiskStorage), and behind each group of a host. It
/// writes `T` and `D` in postcard, which knows fields only by their position and has no limit on
/// nesting. So `T` and `D` must be flat types whose layout never changes.
#[derive(Debug)]
pub struct Wal<T, D = Vec<u8>> {
    dir: PathBuf,
    identity: Identity,
    owner: RecordOwner,
    deleter: Deleter,
    /// Held while the directory is in use.
    lock: Option<Arc<Lock>>,
    segment_size: u64,
    /// The segments, oldest first. We append to the last one, and never free it. We only free a
    /// segment whose entries are all at or before `base`.
    segments: VecDeque<Segment>,
    index: EntryIndex,
    retention: Retention,
    /// The number of the next record. No segment's `first_record` is higher.
    next_record: u64,
    /// The number of the record that came with the latest snapshot, which also names its file.
    snapshot: Option<u64>,
    /// Entries up to this index have been compacted.
    base: Index,
    /// True once the log has been loaded, and for as long as no write fails. It is false during a
    /// write, so there is only one write at a time.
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

/// An update on its way to the disk. It does not borrow the log, so nobody has to hold the log's
/// mutex during an fsync.
pub(crate) struct Write<T, D> {
    append: Append,
    path: PathBuf,
    /// Set if the record begins a segment, whose name has to be durable first.
    unsynced_dir: Option<PathBuf>,
    update: LogUpdate<T, D>,
    last: Index,
    has_snapshot: bool,
}

impl<T, D> Write<T, D> {
    pub(crate) fn make_durable(&mut self) -> io::Result<()> {
        if let Some(dir) = &self.unsynced_dir {
            sync_dir(dir)?;
        }
        self.append.write().map_err(|error| explain(error, "write", &self.path))
    }
}

/// While we read the records, their entries accumulate, and everything else comes from the latest
/// record.
struct Replay<T, D> {
    latest: Option<Payload<T, D>>,
    entries: BTreeMap<Index, Entry<T>>,
    last: Index,
}

impl<T, D> Wal<T, D> {
    /// See [`DiskStorage::open`](crate::storage::DiskStorage::open).
    pub fn open(dir: impl AsRef<Path>, identity: Identity) -> io::Result<Wal<T, D>> {
        let dir = dir.as_ref();
        check_owner(dir, identity)?;
        let lock = Arc::new(lock_dir(dir)?);
        let mut wal = Wal::new(absolute(dir)?, identity, Some(lock.clone()));
        wal.deleter = Deleter::start(&wal.dir, lock);
        Ok(wal)
    }

    /// The deleter for this directory, which stops when the log is dropped.
    pub(crate) fn deleter(&self) -> Deleter {
        self.deleter.clone()
    }

    /// The size of the segments' files, in bytes.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.length).sum()
    }

    /// From now on, a segment is full at this many bytes.
    pub fn set_segment_size(&mut self, bytes: u64) {
        // With a size of 0, a segment would be full before it has its first record.
        self.segment_size = bytes.max(1);
    }

    /// Fails if the directory has been moved, deleted or mounted over. If only its identity is
    /// missing, we write the identity again.
    pub(crate) fn check_dir(&self) -> io::Result<()> {
        if let Some(lock) = &self.lock {
            lock.check_not_replaced(&self.dir)?;
        }
        if is_missing(&self.dir.join(super::identity::NAME)) {
            write_identity(&self.dir, self.identity)?;
        }
        Ok(())
    }

    /// By how many bytes a file is too long to be reused, as after the size of segments has shrunk.
    fn excess_of(&self, segment: &Segment) -> u64 {
        segment.length.saturating_sub(self.segment_size.saturating_add(SPARE_EXCESS))
    }

    /// The largest `excess_of` among the segments that only another compaction would free. That
    /// includes the segment with the entry at `base`, which we keep for other members.
    pub(crate) fn segment_excess(&self) -> u64 {
        let needed = self.segments.iter().filter(|segment| segment.max_index >= self.base);
        needed.map(|segment| self.excess_of(segment)).max().unwrap_or(0)
    }

    /// Whether a segment that the next start needs has been deleted, replaced or shortened.
    pub(crate) fn has_lost_a_segment(&self) -> io::Result<bool> {
        for segment in self.segments.range(self.compacted_segments()..) {
            if segment.is_lost()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a function for another thread, which says whether a start would find a corrupt record.
    pub(crate) fn corruption_check(&self) -> Box<dyn FnOnce() -> bool + Send> {
        let needed = self.segments.range(self.compacted_segments()..);
        let segments = Vec::from_iter(needed.map(|segment| (segment.path.clone(), segment.end)));
        let owner = self.owner;
        let is_corrupt = move |(path, end): &(PathBuf, u64)| {
            let file = files().open(path, Access::Read);
            file.and_then(|file| has_bad_sector(file, *end, owner)).unwrap_or(false)
        };
        Box::new(move || segments.iter().any(is_corrupt))
    }

    fn lost_segment(&self) -> io::Error {
        let dir = self.dir.display();
        let message =
            format!("a segment in {dir} was deleted while it was in use: replace this replica");
        io::Error::new(ErrorKind::NotFound, message)
    }

    /// From now on, keeps the compacted entries that `retention` asks for, and frees the others.
    pub(crate) fn retain(&mut self, retention: Retention) {
        self.retention = retention;
        self.free_segments();
    }

    /// We can read all entries after this index.
    pub(crate) fn start(&self) -> Option<Index> {
        if self.retention.has_room() { self.index.start() } else { None }
    }

    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        self.index.bytes_after(index)
    }

    fn new(dir: PathBuf, identity: Identity, lock: Option<Arc<Lock>>) -> Wal<T, D> {
        Wal {
            deleter: Deleter::default(),
            lock,
            dir,
            identity,
            owner: RecordOwner::of(identity),
            segment_size: SEGMENT_SIZE,
            segments: VecDeque::new(),
            index: EntryIndex::default(),
            retention: Retention::default(),
            next_record: 1,
            snapshot: None,
            base: 0,
            is_ready: false,
            data: PhantomData,
        }
    }

    /// Cleans up whatever a crash left behind, so that we can append the next record.
    fn resume(&mut self) -> io::Result<()> {
        for name in list_dir(&self.dir)? {
            sync_file(&self.dir.join(name))?;
        }
        // The previous process may have renamed an old segment just before it was killed. If we
        // emptied that file first, a power cut could give it its old name back, without its
        // records.
        sync_dir(&self.dir)?;
        if let Some(segment) = self.segments.back_mut() {
            segment.resume().map_err(|error| explain(error, "write", &segment.path))?;
        }
        for number in numbered_files(&self.dir, "segment")? {
            if self.segments.front().is_some_and(|oldest| number < oldest.first_record) {
                let path = Segment::path(&self.dir, number);
                log::warn!(
                    target: STORAGE,
                    "{} is damaged, or was left over by a stop or a crash. This log segment is no \
                     longer needed, and is being deleted",
                    path.display()
                );
                self.deleter.delete(path);
            }
        }
        self.deleter.delete_leftovers()?;
        self.delete_old_snapshots()
    }

    /// How many segments at the front a start can do without. They never include the segment with
    /// the latest record, because that record holds the term and the vote.
    fn compacted_segments(&self) -> usize {
        let pairs = self.segments.iter().zip(self.segments.iter().skip(1));
        pairs.take_while(|(segment, next)| segment.max_index <= self.base && next.end > 0).count()
    }

    /// How many of the `compacted_segments` we need not keep for other members either.
    fn unused_segments(&self) -> usize {
        let is_kept =
            |it: &Segment| self.retention.has_room() && self.index.needs_segment(it.first_record);
        self.segments.range(..self.compacted_segments()).take_while(|it| !is_kept(it)).count()
    }

    fn pop_segment(&mut self) -> Option<Segment> {
        let segment = self.segments.pop_front()?;
        debug_assert!(self.base >= segment.max_index, "a start needs this segment's entries");
        debug_assert!(
            self.segments.front().is_some_and(|next| next.end > 0),
            "it has the latest vote"
        );
        self.index.forget_segment(segment.first_record);
        Some(segment)
    }

    fn push_segment(&mut self, segment: Segment) {
        if let Some(previous) = self.segments.back_mut() {
            debug_assert!(previous.first_record <= segment.first_record);
            previous.close();
        }
        debug_assert!(segment.first_record <= self.next_record);
        self.segments.push_back(segment);
    }

    /// Deletes the unused segments, except for one of the usual size, which we are going to reuse.
    /// This needs no fsync, because it does no harm if a power cut brings some of them back.
    fn free_segments(&mut self) {
        self.index.trim(self.retention);
        for remaining in (0..self.unused_segments()).rev() {
            let is_spare = remaining == 0 && self.excess_of(&self.segments[0]) == 0;
            if !is_spare && let Some(segment) = self.pop_segment() {
                self.deleter.delete(segment.path);
            }
        }
    }

    /// A file that is too long counts as full too, so that we get rid of it.
    fn is_full(&self, segment: &Segment) -> bool {
        segment.end >= self.segment_size || (segment.end > 0 && self.excess_of(segment) > 0)
    }

    /// Starts the next segment, reusing the file of an unused one if possible.
    fn begin_segment(&mut self) -> io::Result<()> {
        let can_reuse = self.unused_segments() > 0 && self.excess_of(&self.segments[0]) == 0;
        let unused = if can_reuse { self.pop_segment() } else { None };
        let segment = match unused {
            Some(unused) if !is_missing(&unused.path) => {
                unused.reuse(&self.dir, self.next_record)?
            }
            _ => Segment::open(&self.dir, self.next_record, Access::Create)?,
        };
        self.push_segment(segment);
        Ok(())
    }

    fn snapshot_path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:012}.snapshot"))
    }

    /// Writes the snapshot that goes with the next record. The snapshot only takes effect once that
    /// record is complete, which is what makes the update atomic.
    fn write_snapshot(&mut self, content: Blocks) -> io::Result<()> {
        let path = self.snapshot_path(self.next_record);
        let write = || {
            let file = open_patiently(|| files().open(&path, Access::WriteOrCreate))?;
            file.set_len(0)?;
            let mut file = BufWriter::new(file);
            let length = content.remaining();
            write_record(&mut file, self.owner, self.next_record, content, length)?;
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
                self.deleter.delete_snapshot(&self.snapshot_path(number))?;
            }
        }
        Ok(())
    }
}

impl<T, D> Drop for Wal<T, D> {
    fn drop(&mut self) {
        self.deleter.stop();
    }
}

impl<T, D> Storage<T, D> for Wal<T, D>
where
    T: Serialize + DeserializeOwned,
    D: Serialize + DeserializeOwned,
{
    fn load(&mut self) -> io::Result<Option<LogUpdate<T, D>>> {
        self.deleter.wait();
        let loaded = self.read_all(Access::Write)?;
        self.resume()?;
        self.is_ready = true;
        Ok(loaded)
    }

    fn persist(&mut self, update: LogUpdate<T, D>) -> io::Result<()> {
        let mut write = self.begin_write(update)?;
        write.make_durable()?;
        self.end_write(write)
    }
}

impl Wal<Bytes, Bytes> {
    /// Like `persist`, but takes the update's snapshot separately, and never copies its bytes.
    pub(crate) fn persist_with(
        &mut self, update: LogUpdate<Bytes, Bytes>, snapshot: Option<Snapshot<Blocks>>,
    ) -> io::Result<()> {
        let mut content = None;
        if let Some(Snapshot { last_included_index, last_included_term, mut data }) = snapshot {
            // `data` is the last field, and postcard writes a byte string as its length followed by
            // its bytes.
            let head = Snapshot { last_included_index, last_included_term, data: data.remaining() };
            data.push_front(encode_sized(&head)?);
            content = Some(data);
        }
        let mut write = self.begin_write_with(update, content)?;
        write.make_durable()?;
        self.end_write(write)
    }
}

impl<T: Serialize + DeserializeOwned, D: Serialize + DeserializeOwned> Wal<T, D> {
    /// The first of the three steps of `persist`. Until `end_write`, you may read and free old
    /// entries, but not write.
    pub(crate) fn begin_write(&mut self, mut update: LogUpdate<T, D>) -> io::Result<Write<T, D>> {
        let snapshot = update.snapshot.take().as_ref().map(encode_sized).transpose()?;
        self.begin_write_with(update, snapshot.map(Blocks::from))
    }

    /// `snapshot` is the content of a new snapshot's file.
    fn begin_write_with(
        &mut self, update: LogUpdate<T, D>, snapshot: Option<Blocks>,
    ) -> io::Result<Write<T, D>> {
        // If we return early, we no longer know what is in the files, so the flag stays cleared.
        let was_ready = replace(&mut self.is_ready, false);
        if !was_ready {
            let dir = self.dir.display();
            let message =
                format!("{dir} was not loaded, or a write has failed: open the directory again");
            return Err(io::Error::other(message));
        }
        let last = last_index(&update)?;
        let has_snapshot = snapshot.is_some();
        let is_full = self.segments.back().is_none_or(|segment| self.is_full(segment));
        if is_full || has_snapshot {
            self.check_dir()?;
        }
        if let Some(snapshot) = snapshot {
            self.write_snapshot(snapshot)?;
        }
        let payload = Payload { snapshot: self.snapshot, update };
        let record = encode_sized(&payload)?;
        if is_full {
            if self.has_lost_a_segment()? {
                return Err(self.lost_segment());
            }
            self.begin_segment()?;
        }
        let segment = self.segments.back_mut().expect("a log without a segment counts as full");
        let growth = growth(segment.end + record.len() as u64, self.segment_size);
        Ok(Write {
            append: segment.begin_append(self.owner, self.next_record, &record, growth)?,
            path: segment.path.clone(),
            unsynced_dir: is_full.then(|| self.dir.clone()),
            update: payload.update,
            last,
            has_snapshot,
        })
    }

    pub(crate) fn end_write(&mut self, write: Write<T, D>) -> io::Result<()> {
        debug_assert!(!self.is_ready, "the log was loaded or rewritten during a write");
        let Write { append, update, last, has_snapshot, .. } = write;
        let segment = self.segments.back_mut().expect("the newest segment is never freed");
        let bytes = segment.end_append(append);
        segment.max_index = segment.max_index.max(last);
        let place = Place { segment: segment.first_record, record: self.next_record, bytes };
        self.next_record += 1;
        // An open file keeps working without its name, but the next start would not find it.
        if segment.is_lost()? {
            self.check_dir()?;
            return Err(self.lost_segment());
        }
        self.add_to_index(&update, place)?;
        if replace(&mut self.base, update.base.index) != self.base {
            self.free_segments();
        }
        if has_snapshot {
            self.delete_old_snapshots()?;
        }
        self.is_ready = true;
        Ok(())
    }

    /// Writes the whole log into a new segment, because an existing segment is lost.
    pub(crate) fn rewrite(&mut self, log: LogUpdate<T, D>) -> io::Result<()> {
        self.check_dir()?;
        let old = take(&mut self.segments);
        self.index = EntryIndex::default();
        // An empty segment has the name of the next record.
        if old.back().is_some_and(|newest| newest.first_record == self.next_record) {
            self.next_record += 1;
        }
        self.is_ready = true;
        self.persist(log)?;
        for segment in old {
            self.deleter.delete(segment.path);
        }
        Ok(())
    }

    /// Reads about a batch of the compacted entries after an index, and returns them with the ID of
    /// the entry at that index. `None` if we don't have them. A caller cannot know that in advance,
    /// because another thread may compact the log at any moment.
    pub(crate) fn read_after(
        &mut self, index: Index,
    ) -> Option<io::Result<(LogId, Vec<Entry<T>>)>> {
        if !(self.start()?..self.base).contains(&index) {
            return None;
        }
        let result = self.try_read_after(index, BATCH_BYTES.get());
        Some(result.inspect_err(|_| self.index.forget_compacted()))
    }

    fn try_read_after(&self, after: Index, max_bytes: usize) -> io::Result<(LogId, Vec<Entry<T>>)> {
        let mut prev = self.index.origin();
        let mut entries = Vec::new();
        let mut bytes = 0;
        for extent in self.index.extents_from(after) {
            if bytes >= max_bytes || extent.entries.start > self.base {
                break;
            }
            for (index, entry) in extent.entries.clone().zip(self.read_entries(&extent.place)?) {
                if index == after {
                    prev = LogId { term: entry.term, index };
                } else if index > after && index <= self.base {
                    // Even a tiny entry may cost us a sector to read.
                    bytes += encoded_size(&entry)?.max(SECTOR / 4);
                    entries.push(entry);
                }
            }
        }
        Ok((prev, entries))
    }

    fn read_entries(&self, place: &Place) -> io::Result<Vec<Entry<T>>> {
        let path = Segment::path(&self.dir, place.segment);
        let mut bytes = vec![0; (place.bytes.end - place.bytes.start) as usize];
        let mut file = files().open(&path, Access::Read)?;
        file.seek(SeekFrom::Start(place.bytes.start))?;
        file.read_exact(&mut bytes)?;
        let mut entries = Vec::new();
        let mut number = place.record;
        let mut offset = 0;
        while offset < bytes.len() {
            let Ok(Some(record)) = read_record(&bytes, offset, self.owner, number) else {
                return Err(io::Error::other(format!("{} is corrupt", path.display())));
            };
            entries.extend(decode::<Payload<T, D>>(&record.content, &path)?.update.entries);
            offset = record.end;
            number += 1;
        }
        Ok(entries)
    }

    fn add_to_index(&mut self, update: &LogUpdate<T, D>, place: Place) -> io::Result<()> {
        self.index.on_record(update, place, encoded_size(&update.entries)? as u64);
        Ok(())
    }

    /// See [`DiskStorage::read`](crate::storage::DiskStorage::read).
    pub fn read(dir: impl AsRef<Path>) -> io::Result<Option<LogUpdate<T, D>>> {
        Wal::open_for_reading(dir.as_ref())?.read_all(Access::Read)
    }

    /// Like [`read`](Self::read), but for the directory that we have locked ourselves.
    pub(crate) fn peek(&self) -> io::Result<Option<LogUpdate<T, D>>> {
        Wal::new(self.dir.clone(), self.identity, None).read_all(Access::Read)
    }

    /// Returns all entries that the segments still have, compacted or not, along with the ID of the
    /// entry before them.
    pub(crate) fn read_with_compacted(dir: &Path) -> io::Result<(LogId, Vec<Entry<T>>)> {
        let mut wal = Wal::<T, D>::open_for_reading(dir)?;
        let Some(log) = wal.read_all(Access::Read)? else { return Ok(Default::default()) };
        let (base, mut entries) = match wal.index.start() {
            Some(start) if start < wal.base => wal.try_read_after(start, usize::MAX)?,
            _ => (log.base, Vec::new()),
        };
        entries.extend(log.entries);
        Ok((base, entries))
    }

    fn open_for_reading(dir: &Path) -> io::Result<Wal<T, D>> {
        let identity = read_identity(dir)?;
        let lock = lock_for_reading(dir)?.map(Arc::new);
        Ok(Wal::new(dir.to_path_buf(), identity, lock))
    }

    /// Reads the segments after the last one that is damaged or missing. If those segments have all
    /// entries, the earlier segments were not needed.
    fn read_all(&mut self, access: Access) -> io::Result<Option<LogUpdate<T, D>>> {
        let mut replay = self.begin_replay();
        let mut damage = None;
        for number in numbered_files(&self.dir, "segment")? {
            if let Some(previous) = self.segments.back()
                && number != self.next_record
            {
                damage = Some(corrupt(&previous.path, previous.end as usize));
                replay = self.begin_replay();
            }
            match self.replay_segment(number, access, &mut replay) {
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    damage = Some(error);
                    replay = self.begin_replay();
                }
                result => result?,
            }
        }
        self.finish_replay(replay).map_err(|error| damage.unwrap_or(error))
    }

    fn begin_replay(&mut self) -> Replay<T, D> {
        self.segments.clear();
        self.index = EntryIndex::default();
        Replay { latest: None, entries: BTreeMap::new(), last: 0 }
    }

    fn replay_segment(
        &mut self, number: u64, access: Access, replay: &mut Replay<T, D>,
    ) -> io::Result<()> {
        let mut segment = Segment::open(&self.dir, number, access)?;
        // No log ever gets that far, and counting on from such a number could overflow.
        if number > u64::MAX / 2 {
            return Err(corrupt(&segment.path, 0));
        }
        self.next_record = number;
        let mut start = 0;
        for record in segment.read(self.owner)? {
            let mut payload: Payload<T, D> = decode(&record.content, &segment.path)?;
            let update = &mut payload.update;
            replay.last = last_index(update)?;
            segment.max_index = segment.max_index.max(replay.last);
            let bytes = start..record.end as u64;
            start = bytes.end;
            self.add_to_index(update, Place { segment: number, record: self.next_record, bytes })?;
            self.next_record += 1;
            // An update replaces all entries from `first` on, and drops those up to its base.
            replay.entries.split_off(&update.first);
            replay.entries.extract_if(..=update.base.index, |_, _| true).for_each(drop);
            replay.entries.extend((update.first..).zip(take(&mut update.entries)));
            replay.latest = Some(payload);
        }
        self.push_segment(segment);
        Ok(())
    }

    fn finish_replay(&mut self, replay: Replay<T, D>) -> io::Result<Option<LogUpdate<T, D>>> {
        let Replay { latest, entries, last } = replay;
        // A snapshot is written just before its record, so a crash can leave the snapshot one
        // record ahead of the log. If the snapshot is further ahead, the records in between are
        // lost.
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

/// How many zeros we add after a record that ends at about `end`, if it has to extend its file.
fn growth(end: u64, segment_size: u64) -> u64 {
    let wanted = end.max(segment_size / FIRST_FRACTION).min(MAX_GROWTH);
    let bytes = wanted.min(segment_size.saturating_sub(end));
    // A file that ends within a sector would look like a torn write.
    bytes - bytes % SECTOR as u64
}

/// The index of the log's last entry once this update has been applied.
fn last_index<T, D>(update: &LogUpdate<T, D>) -> io::Result<Index> {
    let LogUpdate { first, base, entries, .. } = update;
    // Reject absurd indices, so that no arithmetic on them can overflow. The core accepts a snapshot at
    // up to half of the range, and the log has to go on from there.
    if *first == 0 || base.index.max(*first) > Index::MAX / 8 * 7 {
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
    let message = format!("{path} was written by another kind of program: use that program");
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

#[cfg(test)]
mod tests {
    use super::super::create_beside;
    use super::super::index::Keep;
    use super::*;

    /// The log's own thread can drop entries just after a leader has decided to send them.
    #[test]
    fn entries_that_are_gone_are_not_replaced_by_later_ones() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let identity = Identity { cluster: 1.into(), replica: 1 };
        create_beside(dir.path(), identity)?;
        let mut wal = Wal::<u8, ()>::open(&dir, identity)?;
        wal.load()?;
        let keep = Keep { after: 0, max_bytes: 20_000 };
        wal.retain(Retention { for_all: keep, for_reachable: keep });
        for first in 1..20_usize {
            let index = first.saturating_sub(2);
            wal.persist(LogUpdate {
                term: 1,
                voted_for: None,
                base: LogId { term: index.min(1), index },
                membership: Arc::default(),
                first,
                entries: vec![Entry {
                    term: 1,
                    transitions: vec![0; 5000].into(),
                    membership: None,
                }],
                snapshot: None,
            })?;
        }
        assert!(wal.read_after(5).is_none());
        let (prev, entries) = wal.read_after(16).expect("the last ones are kept")?;
        assert_eq!((prev.index, entries.len()), (16, 1));
        Ok(())
    }

    #[test]
    fn a_file_doubles_in_whole_sectors_but_not_beyond_its_segment() {
        let ends = [100, 100_000, 1_000_000, 2_000_000];
        assert_eq!(ends.map(|end| growth(end, 1 << 20)), [16_384, 99_840, 48_128, 0]);
        assert_eq!(growth(20 << 20, 64 << 20), 1 << 20);
    }
}
