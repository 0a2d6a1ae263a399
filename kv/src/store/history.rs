//! The changes of keys, with their values: for reads, also of old revisions, and for watches.
//!
//! The latest changes are in memory, and the others on the [disk](super::disk). Where they are
//! differs between the nodes, so no result may depend on it.

use crate::proto::kv::Summary;
use crate::store::Key;
use crate::store::deletion::Deletion;
use crate::store::disk::{CHUNK_SPAN, Disk, DiskError, Reader, Writer, corrupt};
use crate::store::index::{Keys, Totals};
use crate::store::keys::{Entry, Span};
use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

/// What a change counts towards the quota, beside its key and the old value.
const CHANGE_OVERHEAD: u64 = 200;
/// A compacted change stays for running watches until it is this old, in milliseconds…
const GRACE_MILLISECONDS: u64 = 5000;
/// …and until later compacted changes have this many bytes.
const GRACE_BYTES: u64 = 16 << 20;
/// To write or to collect a change takes about as long as so many bytes of its value.
const CHANGE_WORK: u64 = 1000;
/// The changes in memory are flushed when they are so much work, in bytes.
const FLUSH_WORK: u64 = 1 << 20;
/// A flush between checkpoints writes so many changes, beside as many as its puts have earned. So
/// a large delete is written in slices.
const FLUSH_SLICE: u64 = 2000;
/// A flush collects garbage for this many times the work of its puts. A put causes at most twice
/// its own, so the collector catches up, in slices, and the file stops growing.
const COLLECTION_RATE: u64 = 3;
/// A flush with fewer puts counts as one with so much work.
const MIN_COLLECTION: u64 = 100 << 10;
/// When a disk is short of space, a checkpoint collects at least this much work. Calls wait
/// meanwhile, so this trades their latency for getting 2 GB back in about a minute.
const URGENT_COLLECTION: u64 = 32 << 20;

/// The number of changes before a change. It is the same at all nodes.
pub(crate) type Sequence = u64;

/// A change of one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The revision of the write that it is part of. 0 if the key was imported.
    pub revision: i64,
    /// The cluster time of that write, in milliseconds since 1970.
    pub time: u64,
    /// The key.
    pub key: Key,
    /// What the key has now. None if it was deleted.
    pub new: Option<Entry>,
    /// What it had before. None if it was created.
    pub old: Option<Entry>,
    /// The sizes of all changes before it. Only differences of these are the same at all nodes.
    pub(super) offset: u64,
}

/// A change that is not on the disk yet.
struct Unflushed {
    change: Change,
    /// The new value, if there is one.
    value: Option<Bytes>,
}

/// The changes, in order.
///
/// Invariant: `start <= first <= end()`. Those before `first` are compacted. They only serve
/// watches that ran before the compaction: no result of a command depends on them, and exports
/// leave them out.
#[derive(Clone)]
pub(crate) struct History {
    disk: Arc<Reader>,
    /// The sequence number of the next change.
    end: Sequence,
    /// Each change is in exactly one place: here, in `deletions`, or on the disk.
    unflushed: OrdMap<Sequence, Arc<Unflushed>>,
    /// By the sequence number of their first change.
    deletions: OrdMap<Sequence, Deletion>,
    /// The work of the puts since the latest flush.
    put_work: u64,
    /// The oldest change that can be read.
    start: Sequence,
    first: Sequence,
    /// What `first` was at the latest checkpoint, or less. Only earlier changes may be collected.
    collectable: Sequence,
    /// The next checkpoint collects a large slice, and keeps no [`GRACE_BYTES`].
    pub(super) is_collection_urgent: bool,
    /// The offsets of the oldest change on the disk, of `first`, and of `end()`.
    oldest_offset: u64,
    first_offset: u64,
    end_offset: u64,
    /// The oldest revision that can be read. The changes that led to it are known, too.
    compacted: i64,
    /// The time of the first change after that revision.
    superseded_at: Option<u64>,
    /// The revision of the latest change.
    latest: i64,
}

/// Changes in order, from the disk or from memory.
pub(crate) struct Changes<'a> {
    history: &'a History,
    remaining: Range<Sequence>,
    /// The rest of the chunk or the deletion that the previous change came from.
    run: Option<Box<dyn Iterator<Item = Result<Change, DiskError>> + Send + 'a>>,
}

/// The total [size](Change::size) of the changes that delete these keys.
pub(super) fn size_of_changes(keys: Totals) -> u64 {
    CHANGE_OVERHEAD * keys.keys as u64 + keys.key_bytes + keys.value_bytes
}

/// The work to write or to collect a change, in bytes.
fn work(key: &[u8], value_bytes: usize) -> u64 {
    CHANGE_WORK + (key.len() + value_bytes) as u64
}

impl Change {
    /// The deletion of a key that had this entry. The caller has to set the offset.
    pub(super) fn deletion(revision: i64, time: u64, key: &[u8], old: &Entry) -> Change {
        Change { revision, time, key: Key::from(key), new: None, old: Some(*old), offset: 0 }
    }

    /// The old entry, if nothing later has its value. A put with `ignore_value` keeps it.
    pub(super) fn freed(&self) -> Option<Entry> {
        self.old.filter(|old| self.new.is_none_or(|new| new.value_id != old.value_id))
    }

    /// The new value does not count: it is a current one, or the old one of a later change.
    pub(super) fn size(&self) -> u64 {
        let old_value = self.old.map_or(0, |entry| entry.value_bytes);
        CHANGE_OVERHEAD + (self.key.len() + old_value) as u64
    }

    /// Does to the keys what it has done.
    pub(super) fn redo(self, keys: &mut Keys) {
        match self.new {
            Some(entry) => _ = keys.insert(&self.key, entry),
            None => keys.remove(&self.key),
        }
    }
}

impl History {
    /// Opens the history of the checkpoint with this summary, and replays all changes that are on the
    /// disk onto `keys`, including compacted ones. The caller has to compact it next.
    pub(super) fn open(
        disk: Reader, summary: &Summary, keys: &mut Keys,
    ) -> Result<History, DiskError> {
        let Summary { history_start: start, history_end: end, unwritten_deletions: gaps, .. } =
            summary;
        let oldest = disk.oldest()?.unwrap_or(*end).min(gaps.first().map_or(*end, |it| it.start));
        let start = *start;
        let mut history = History {
            disk: Arc::new(disk),
            end: oldest,
            unflushed: OrdMap::new(),
            deletions: OrdMap::new(),
            put_work: 0,
            start: start.max(oldest),
            first: start.max(oldest),
            collectable: 0,
            is_collection_urgent: false,
            oldest_offset: 0,
            first_offset: 0,
            end_offset: 0,
            compacted: 0,
            superseded_at: None,
            latest: 0,
        };
        for gap in gaps {
            history.replay_until(gap.start, keys)?;
            history.push_deletion(Deletion::redo(gap, keys)?);
        }
        history.replay_until(*end, keys)?;
        history.oldest_offset = history.get(oldest)?.map_or(history.end_offset, |it| it.offset);
        Ok(history)
    }

    fn replay_until(&mut self, end: Sequence, keys: &mut Keys) -> Result<(), DiskError> {
        let mut end_offset = self.end_offset;
        for change in self.changes(self.end..end) {
            let change = change?;
            end_offset = change.offset + change.size();
            change.redo(keys);
        }
        self.end = end;
        self.end_offset = end_offset;
        Ok(())
    }

    /// Lets a history without changes begin with the sequence number `start`. Before that change
    /// come so many imported keys.
    pub(super) fn begin_at(&mut self, start: Sequence, keys: u64) -> Result<(), DiskError> {
        self.end = start.checked_sub(keys).ok_or_else(|| corrupt("more keys than changes"))?;
        self.start = start;
        self.first = start;
        Ok(())
    }

    pub(crate) fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The sizes of the changes that are not compacted.
    pub(super) fn bytes(&self) -> u64 {
        self.end_offset - self.first_offset
    }

    /// The sizes of the compacted changes that are still on the disk. This differs between nodes.
    pub(crate) fn garbage_bytes(&self) -> u64 {
        self.first_offset.saturating_sub(self.oldest_offset)
    }

    /// Whether there is more garbage than what may share a chunk with a change that is needed.
    pub(crate) fn has_garbage(&self) -> bool {
        self.garbage_bytes() >= CHUNK_SPAN
    }

    pub(super) fn disk(&self) -> &Reader {
        &self.disk
    }

    pub(super) fn start(&self) -> Sequence {
        self.start
    }

    /// The sequence number of the first change that is not compacted.
    pub(super) fn first(&self) -> Sequence {
        self.first
    }

    /// The sequence number of the next change.
    pub(crate) fn end(&self) -> Sequence {
        self.end
    }

    /// The revision of the latest change since the start of the node, or 0.
    pub(super) fn latest(&self) -> i64 {
        self.latest
    }

    /// When the oldest readable revision was superseded, in milliseconds since 1970.
    pub(super) fn superseded_at(&self) -> Option<u64> {
        self.superseded_at
    }

    /// Adds a change. A new value must have the `value_id` [`end`](Self::end).
    pub(super) fn add(&mut self, change: Change, value: Option<Bytes>) {
        let change = Change { offset: self.end_offset, ..change };
        self.end_offset += change.size();
        self.note_write(change.revision, change.time);
        if change.new.is_some() {
            self.put_work += work(&change.key, value.as_ref().map_or(0, Bytes::len));
        }
        self.unflushed.insert(self.end, Arc::new(Unflushed { change, value }));
        self.end += 1;
    }

    /// Adds the changes that delete the keys with these ranks.
    pub(super) fn add_deletion(
        &mut self, revision: i64, time: u64, keys: &Keys, ranks: Range<usize>,
    ) {
        if ranks.len() < FLUSH_SLICE as usize {
            for (key, entry) in keys.iter(ranks) {
                self.add(Change::deletion(revision, time, key, entry), None);
            }
            return;
        }
        self.note_write(revision, time);
        let keys = keys.slice(ranks);
        self.push_deletion(Deletion {
            revision,
            time,
            start: self.end,
            offset: self.end_offset,
            keys,
        });
    }

    fn note_write(&mut self, revision: i64, time: u64) {
        self.latest = revision;
        if revision > self.compacted {
            self.superseded_at.get_or_insert(time);
        }
    }

    fn push_deletion(&mut self, deletion: Deletion) {
        self.end = deletion.end();
        self.end_offset = deletion.end_offset();
        self.deletions.insert(deletion.start, deletion);
    }

    /// The deleted keys whose changes have yet to be written to the disk.
    pub(super) fn unwritten_deletions(&self) -> Totals {
        self.deletions.values().map(Deletion::totals).sum()
    }

    /// The value of a current entry, or of one in a change that can be read.
    pub(super) fn value(&self, entry: &Entry) -> Result<Bytes, DiskError> {
        match self.unflushed.get(&entry.value_id) {
            Some(put) => put.value.clone().ok_or_else(|| corrupt("a value is missing")),
            None => self.disk.value(entry),
        }
    }

    /// The changes with these sequence numbers. None if some of them are not known.
    pub(crate) fn slice(&self, range: Range<Sequence>) -> Option<Changes<'_>> {
        let is_known = self.start <= range.start && range.end <= self.end();
        is_known.then(|| self.changes(range))
    }

    pub(super) fn changes(&self, range: Range<Sequence>) -> Changes<'_> {
        Changes { history: self, remaining: range, run: None }
    }

    fn get(&self, sequence: Sequence) -> Result<Option<Change>, DiskError> {
        self.changes(sequence..self.end()).next().transpose()
    }

    /// A binary search over `low..end()`, like `slice::partition_point`.
    fn partition_point(
        &self, mut low: Sequence, is_before: impl Fn(&Change) -> bool,
    ) -> Result<Sequence, DiskError> {
        let mut high = self.end();
        // Most searches end there.
        let mut probe = high.saturating_sub(1);
        while low < high {
            if self.get(probe)?.is_some_and(|change| is_before(&change)) {
                low = probe + 1;
            } else {
                high = probe;
            }
            probe = low.midpoint(high);
        }
        Ok(low)
    }

    /// The last change that is not compacted, and fulfils a condition which only earlier ones do.
    fn last_with(&self, is_before: impl Fn(&Change) -> bool) -> Result<Option<Change>, DiskError> {
        let after = self.partition_point(self.first, is_before)?;
        if after == self.first { Ok(None) } else { self.get(after - 1) }
    }

    /// The sequence number of the first known change of this revision or a later one.
    pub(crate) fn sequence_of(&self, revision: i64) -> Result<Sequence, DiskError> {
        self.partition_point(self.start, |change| change.revision < revision)
    }

    /// Makes the revisions before this one unreadable.
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), DiskError> {
        let compacted = self.compacted.max(revision);
        self.compacted = compacted;
        self.first = self.partition_point(self.first, |change| change.revision < compacted)?;
        self.first_offset = self.get(self.first)?.map_or(self.end_offset, |first| first.offset);
        let next = self.partition_point(self.first, |change| change.revision <= compacted)?;
        self.superseded_at = self.get(next)?.map(|change| change.time);
        Ok(())
    }

    /// Compacts until the changes have at most so many bytes, but not beyond the `current`
    /// revision.
    pub(super) fn compact_to_size(&mut self, bytes: u64, current: i64) -> Result<(), DiskError> {
        if self.bytes() <= bytes {
            return Ok(());
        }
        // A little more, so that this is not needed at each call.
        let keep_from = self.end_offset - (bytes - bytes / 16);
        match self.last_with(|change| change.offset < keep_from)? {
            Some(change) => self.compact(current.min(change.revision + 1)),
            None => Ok(()),
        }
    }

    /// Compacts the revisions that were superseded at this time or before it.
    pub(super) fn compact_until(&mut self, time: u64) -> Result<(), DiskError> {
        match self.last_with(|change| change.time <= time)? {
            Some(change) => self.compact(change.revision),
            None => Ok(()),
        }
    }

    /// Takes back the changes of these keys, from this one on. Returns the number of their keys.
    /// `charge` gets each change that is read, and can end the work with an error.
    pub(super) fn undo<E: From<DiskError>>(
        &self, keys: &mut Keys, span: Span, from: Sequence,
        mut charge: impl FnMut(&Change) -> Result<(), E>,
    ) -> Result<usize, E> {
        let mut undone = HashSet::new();
        for change in self.changes(from..self.end()) {
            let change = change?;
            charge(&change)?;
            // Only the first change of a key tells what it had.
            if span.contains(&change.key) && undone.insert(change.key.clone()) {
                Change { new: change.old, ..change }.redo(keys);
                if span.end.is_empty() {
                    break;
                }
            }
        }
        Ok(undone.len())
    }

    /// Flushes if enough changes are in memory. `now` is the cluster time.
    pub(super) fn flush_if_due(&mut self, disk: &Disk, now: u64) -> Result<(), DiskError> {
        let has_slice = self.unflushed.len() as u64 >= FLUSH_SLICE || !self.deletions.is_empty();
        if self.put_work >= FLUSH_WORK || has_slice {
            let writer = disk.begin()?;
            let slice = (FLUSH_SLICE + self.put_work / CHANGE_WORK) as usize;
            self.flush(&writer, slice, now)?;
            self.flush_deletions(&writer, slice)?;
            self.disk = Arc::new(disk.commit(writer)?);
        }
        Ok(())
    }

    /// Flushes, and makes that durable with a summary and with all that the writer has.
    pub(super) fn checkpoint(
        &mut self, disk: &Disk, writer: Writer, mut summary: Summary,
    ) -> Result<(), DiskError> {
        self.flush(&writer, usize::MAX, summary.time)?;
        // The values of deleted keys can only be collected once their changes are on the disk.
        if self.is_collection_urgent {
            self.flush_deletions(&writer, (URGENT_COLLECTION / CHANGE_WORK) as usize)?;
        }
        summary.unwritten_deletions = self.deletions.values().map(Deletion::record).collect();
        self.disk = Arc::new(disk.checkpoint(writer, &summary)?);
        let first_gap = self.deletions.keys().next().copied();
        self.collectable = self.first.min(first_gap.unwrap_or(self.end));
        self.is_collection_urgent = false;
        Ok(())
    }

    /// Writes at most so many of the changes in memory, and collects a slice of the garbage. The
    /// caller commits that, and replaces the reader.
    fn flush(&mut self, writer: &Writer, max_changes: usize, now: u64) -> Result<(), DiskError> {
        let collected = self.collect(writer, now)?;
        let slice: Vec<_> = self.unflushed.iter().take(max_changes).collect();
        // Deletions may have left gaps between them.
        for run in slice.chunk_by(|(one, _), (next, _)| **one + 1 == **next) {
            let (first, _) = run[0];
            writer.append(*first, run.iter().map(|(_, it)| (&it.change, it.value.as_ref())))?;
        }
        if slice.len() == self.unflushed.len() {
            self.unflushed.clear();
        } else {
            let written: Vec<Sequence> = slice.iter().map(|(sequence, _)| **sequence).collect();
            for sequence in written {
                self.unflushed.remove(&sequence);
            }
        }
        self.start = self.start.max(collected);
        self.put_work = 0;
        Ok(())
    }

    /// Writes at most `max_changes` changes of the oldest deletions.
    fn flush_deletions(
        &mut self, writer: &Writer, mut max_changes: usize,
    ) -> Result<(), DiskError> {
        while max_changes > 0
            && let Some(oldest) = self.deletions.values().next().cloned()
        {
            let changes: Vec<Change> = oldest.changes(0).take(max_changes).collect();
            writer.append(oldest.start, changes.iter().map(|change| (change, None)))?;
            self.deletions.remove(&oldest.start);
            if let Some(rest) = oldest.skip(changes.len()) {
                self.deletions.insert(rest.start, rest);
            }
            max_changes -= changes.len();
        }
        Ok(())
    }

    /// Collects a slice of the garbage. Returns the sequence number after it, or 0.
    fn collect(&mut self, writer: &Writer, now: u64) -> Result<Sequence, DiskError> {
        let mut work_left = COLLECTION_RATE * self.put_work.max(MIN_COLLECTION);
        let mut grace_bytes = GRACE_BYTES;
        if self.is_collection_urgent {
            work_left = work_left.max(URGENT_COLLECTION);
            grace_bytes = 0;
        }
        writer.collect(|changes, end| {
            let Some(last) = changes.last() else { return false };
            let is_past_grace = last.time + GRACE_MILLISECONDS <= now
                && last.offset + grace_bytes <= self.first_offset;
            if end > self.collectable || !is_past_grace || work_left == 0 {
                return false;
            }
            for change in changes {
                let freed_bytes = change.freed().map_or(0, |old| old.value_bytes);
                work_left = work_left.saturating_sub(work(&change.key, freed_bytes));
            }
            self.oldest_offset = last.offset + last.size();
            true
        })
    }
}

impl Changes<'_> {
    fn read(&mut self, sequence: Sequence) -> Result<Change, DiskError> {
        let History { disk, unflushed, deletions, .. } = self.history;
        loop {
            if let Some(change) = self.run.as_mut().and_then(Iterator::next) {
                return change;
            }
            if let Some(unflushed) = unflushed.get(&sequence) {
                return Ok(unflushed.change.clone());
            }
            self.run = Some(match deletions.get_prev(&sequence) {
                Some((start, deletion)) if sequence < deletion.end() => {
                    Box::new(deletion.changes((sequence - start) as usize).map(Ok))
                }
                _ => Box::new(disk.chunk(sequence)?),
            });
        }
    }
}

impl Iterator for Changes<'_> {
    type Item = Result<Change, DiskError>;

    fn next(&mut self) -> Option<Self::Item> {
        let sequence = self.remaining.next()?;
        Some(self.read(sequence))
    }
}
