//! The history: every change to a key, in order, along with its value.
//!
//! It serves three purposes. Watches stream it, reads of an old revision undo it, and it is where
//! the values of the current keys are stored. Each change has a sequence number:
//!
//! ```text
//!     start          first                                  end()
//! ──────┼──────────────┼──────────────────────────────────────┤
//!       │  compacted   │               readable               │
//!       └───────────── on disk ──────────────┴── in memory ───┘
//! ```
//!
//! New changes collect in memory, and are flushed to the [disk](super::disk) in bulk. Compaction
//! only moves `first`, which is instant. The changes before it stay for a grace period, so that a
//! running watch that lags a little is not cancelled. After that they are garbage, and each flush
//! collects a slice of it. We work in slices because all writes wait in the meantime.
//!
//! To collect a change, we fold it into the file's `base` table, which holds the keys as they were
//! before the oldest remaining change. A restart loads `base`, and replays the history on top of
//! it.
//!
//! `first` and `end()` are the same on all nodes. `start`, and which changes are in memory, depend
//! on when a node happened to flush, so the result of a command must never depend on them. A large
//! [deletion](super::deletion) may even stay in memory after later changes have been flushed, which
//! leaves a *gap* in the history on the disk.

use crate::proto::kv::Summary;
use crate::store::change::Change;
use crate::store::deletion::Deletion;
use crate::store::disk::{CHUNK_SPAN, Disk, DiskError, Reader, Writer, corrupt};
use crate::store::index::{Entry, Keys, Span, Totals};
use crate::store::{Key, Sequence};
use bytes::Bytes;
use imbl::OrdMap;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

/// A running watch that lags a little may still need changes that were just compacted. So we only
/// collect a change once it was written at least this many milliseconds ago, and is also at least
/// [`GRACE_BYTES`] before `first`. Both numbers are meant to cover a brief hiccup, and are
/// otherwise arbitrary.
const GRACE_MILLISECONDS: u64 = 5000;
/// How much of the most recently compacted history we keep. See [`GRACE_MILLISECONDS`].
const GRACE_BYTES: u64 = 16 << 20;
/// We measure the work of flushing and collecting in bytes of values. This is our estimate of the
/// fixed cost of one change, in those units.
const CHANGE_WORK: u64 = 1000;
/// We flush once this much work has piled up in memory. A larger number would mean fewer commits,
/// but a longer pause for each.
const FLUSH_WORK: u64 = 1 << 20;
/// The number of changes in one slice of flushing. We flush once this many have piled up, and
/// outside a checkpoint we write about this many at a time, which spreads a delete of a million
/// keys over many flushes. A delete of fewer keys fits into one slice, and is not worth a
/// [`Deletion`].
///
/// The number is a judgement call. It makes a slice about twice as much work as [`FLUSH_WORK`].
const FLUSH_SLICE: u64 = 2000;
/// Each flush collects garbage worth this many times the work of its puts. Every put eventually
/// leaves up to two changes to collect: its own, and the deletion of its key. A rate of 2 would
/// therefore just keep up, and 3 also works off a backlog.
const COLLECTION_RATE: u64 = 3;
/// A flush counts as at least this much work, so that garbage is collected even if there are few
/// puts.
const MIN_COLLECTION: u64 = 100 << 10;
/// When a disk is short of space, each checkpoint does at least this much collecting. Calls wait in
/// the meantime, so this trades their latency for getting 2 GB back in about a minute.
const URGENT_COLLECTION: u64 = 32 << 20;

/// A change that has not been written to disk yet.
struct Unflushed {
    change: Change,
    /// The new value, if there is one.
    value: Option<Bytes>,
}

/// All changes that we still have, in order.
///
/// Invariant: `start <= first <= end()`. The changes before `first` are compacted, and only serve
/// watches that were already running. No command's result depends on them, and exports leave them
/// out.
#[derive(Clone)]
pub(crate) struct History {
    disk: Arc<Reader>,
    /// The sequence number of the next change.
    end: Sequence,
    /// Each change is in exactly one place: here, in `deletions`, or on the disk.
    unflushed: OrdMap<Sequence, Arc<Unflushed>>,
    /// The large deletions that are not fully on the disk yet, keyed by the sequence number of
    /// their first unwritten change.
    deletions: OrdMap<Sequence, Deletion>,
    /// The work of the puts since the last flush.
    put_work: u64,
    /// The oldest change that a running watch can still read.
    start: Sequence,
    /// The oldest change that is not compacted.
    first: Sequence,
    /// We may only collect the changes before this, because a restart from the last checkpoint
    /// needs the others. A crash would undo any later compaction, so this is normally the value
    /// that `first` had at that checkpoint. If the checkpoint has a gap before that, it is the
    /// start of the gap.
    collectable: Sequence,
    /// If true, the next checkpoint collects a large slice, and ignores [`GRACE_BYTES`].
    pub(super) is_collection_urgent: bool,
    /// The [offset](Change::offset) of the oldest change that has not been collected.
    oldest_offset: u64,
    /// The offset of the change `first`.
    first_offset: u64,
    /// The offset that the next change will get.
    end_offset: u64,
    /// The oldest revision that can be read. We also keep that revision's own changes, for watches
    /// that start there.
    compacted: i64,
    /// When the revision `compacted` stopped being the current one, which is the time of the first
    /// later change. Compaction by age counts from here.
    superseded_at: Option<u64>,
    /// The revision of the latest change.
    latest: i64,
}

/// An iterator over changes, whether they are on disk or in memory.
pub(crate) struct Changes<'a> {
    history: &'a History,
    remaining: Range<Sequence>,
    /// The rest of the chunk or the deletion that the previous change came from.
    run: Option<Box<dyn Iterator<Item = Result<Change, DiskError>> + Send + 'a>>,
}

/// The keys of one or more consecutive changes.
pub(crate) enum ChangedKeys<'a> {
    One(Key),
    /// A large deletion, which has one change for each of these keys, in order.
    Many(&'a Keys),
}

/// Estimates the work of writing or collecting a change. See [`CHANGE_WORK`].
fn work(key: &[u8], value_bytes: usize) -> u64 {
    CHANGE_WORK + (key.len() + value_bytes) as u64
}

impl History {
    /// Opens the history as of the checkpoint with this summary, and replays all of its changes onto
    /// `keys`, including compacted ones. The caller must call [`compact`](Self::compact) next, which
    /// initializes the remaining fields.
    pub(super) fn open(
        disk: Reader, summary: &Summary, keys: &mut Keys,
    ) -> Result<History, DiskError> {
        let end = summary.history_end;
        // A large deletion that was not fully written has left a gap in the changes on disk.
        let gaps = &summary.unwritten_deletions;
        // We replay from the oldest change that has not been collected, which may be in a gap.
        let oldest = disk.oldest()?.unwrap_or(end).min(gaps.first().map_or(end, |it| it.start));
        // Some changes may have been collected since the summary was made.
        let start = summary.history_start.max(oldest);
        let mut history = History {
            disk: Arc::new(disk),
            end: oldest,
            unflushed: OrdMap::new(),
            deletions: OrdMap::new(),
            put_work: 0,
            start,
            first: start,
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
        history.replay_until(end, keys)?;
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

    /// Prepares an empty history for loading an export whose changes begin at `start`. The `keys`
    /// that existed before then are loaded as changes too, and get the numbers just below it.
    pub(super) fn begin_at(&mut self, start: Sequence, keys: u64) -> Result<(), DiskError> {
        self.end = start.checked_sub(keys).ok_or_else(|| corrupt("more keys than changes"))?;
        self.start = start;
        self.first = start;
        Ok(())
    }

    pub(crate) fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The total size of the changes that are not compacted.
    pub(super) fn bytes(&self) -> u64 {
        self.end_offset - self.first_offset
    }

    /// The total size of the compacted changes that are still on disk. This differs between nodes.
    pub(crate) fn garbage_bytes(&self) -> u64 {
        self.first_offset.saturating_sub(self.oldest_offset)
    }

    /// Whether there is garbage worth collecting. A smaller amount may share its chunk with a
    /// change that we still need.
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

    /// The sequence number that the next change will get.
    pub(crate) fn end(&self) -> Sequence {
        self.end
    }

    /// The revision of the latest change since the node started, or 0.
    pub(super) fn latest(&self) -> i64 {
        self.latest
    }

    /// When the oldest readable revision was superseded, as a cluster time in milliseconds.
    pub(super) fn superseded_at(&self) -> Option<u64> {
        self.superseded_at
    }

    /// Appends a change. If it has a new value, its `value_id` must be [`end`](Self::end).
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

    /// Reads the value of `entry`, which must be current or belong to a change that we still have.
    pub(super) fn value(&self, entry: &Entry) -> Result<Bytes, DiskError> {
        match self.unflushed.get(&entry.value_id) {
            Some(put) => put.value.clone().ok_or_else(|| corrupt("a value is missing")),
            None => self.disk.value(entry),
        }
    }

    /// The changes in `range`, or `None` if we do not have all of them.
    pub(crate) fn slice(&self, range: Range<Sequence>) -> Option<Changes<'_>> {
        let is_known = self.start <= range.start && range.end <= self.end();
        is_known.then(|| self.changes(range))
    }

    /// The keys of all changes starting at `from`. A large deletion that has at least `many` keys
    /// left in memory comes as one item. This ends early at a change that we cannot read.
    pub(crate) fn changed_keys(
        &self, from: Sequence, many: usize,
    ) -> impl Iterator<Item = ChangedKeys<'_>> {
        let mut changes = self.slice(from..self.end());
        std::iter::from_fn(move || {
            let changes = changes.as_mut()?;
            if let Some(deletion) = self.deletions.get(&changes.remaining.start)
                && deletion.keys.len() >= many
            {
                *changes = self.changes(deletion.end()..self.end());
                return Some(ChangedKeys::Many(&deletion.keys));
            }
            let change = changes.next()?.ok()?;
            Some(ChangedKeys::One(change.key))
        })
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
        // Most searches are for the very end, so we look there first.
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

    /// The last uncompacted change for which `is_before` holds. It must hold for a prefix of the
    /// history, and for nothing after that.
    fn last_with(&self, is_before: impl Fn(&Change) -> bool) -> Result<Option<Change>, DiskError> {
        let after = self.partition_point(self.first, is_before)?;
        if after == self.first { Ok(None) } else { self.get(after - 1) }
    }

    /// The sequence number of the first change that we have at or after `revision`.
    pub(crate) fn sequence_of(&self, revision: i64) -> Result<Sequence, DiskError> {
        self.partition_point(self.start, |change| change.revision < revision)
    }

    /// Makes all revisions before `revision` unreadable.
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), DiskError> {
        let compacted = self.compacted.max(revision);
        self.compacted = compacted;
        self.first = self.partition_point(self.first, |change| change.revision < compacted)?;
        self.first_offset = self.get(self.first)?.map_or(self.end_offset, |first| first.offset);
        let next = self.partition_point(self.first, |change| change.revision <= compacted)?;
        self.superseded_at = self.get(next)?.map(|change| change.time);
        Ok(())
    }

    /// Compacts until the history takes at most `bytes`, but never beyond the `current` revision.
    pub(super) fn compact_to_size(&mut self, bytes: u64, current: i64) -> Result<(), DiskError> {
        if self.bytes() <= bytes {
            return Ok(());
        }
        // Compact a sixteenth more than we must, so that we do not have to do this on every call.
        let keep_from = self.end_offset - (bytes - bytes / 16);
        match self.last_with(|change| change.offset < keep_from)? {
            Some(change) => self.compact(current.min(change.revision + 1)),
            None => Ok(()),
        }
    }

    /// Compacts the revisions that were superseded at or before `time`.
    pub(super) fn compact_until(&mut self, time: u64) -> Result<(), DiskError> {
        match self.last_with(|change| change.time <= time)? {
            Some(change) => self.compact(change.revision),
            None => Ok(()),
        }
    }

    /// Rolls the keys in `span` back to how they were before the change `from`, and returns how
    /// many of them differed. `charge` is called for each change that we read, and can abort with
    /// an error.
    pub(super) fn undo<E: From<DiskError>>(
        &self, keys: &mut Keys, span: Span, from: Sequence,
        mut charge: impl FnMut(&Change) -> Result<(), E>,
    ) -> Result<usize, E> {
        let mut undone = HashSet::new();
        for change in self.changes(from..self.end()) {
            let change = change?;
            charge(&change)?;
            // A key's first change has the entry that we want, so we skip its later ones.
            if span.contains(&change.key) && undone.insert(change.key.clone()) {
                Change { new: change.old, ..change }.redo(keys);
                // The span is a single key, and we have found it.
                if span.end.is_empty() {
                    break;
                }
            }
        }
        Ok(undone.len())
    }

    /// Flushes if enough changes have piled up in memory. `now` is the cluster time.
    pub(super) fn flush_if_due(&mut self, disk: &Disk, now: u64) -> Result<(), DiskError> {
        let has_slice = self.unflushed.len() as u64 >= FLUSH_SLICE || !self.deletions.is_empty();
        if self.put_work >= FLUSH_WORK || has_slice {
            let writer = disk.begin()?;
            // We enlarge the slice by at least one change for each new put, so that flushing always
            // keeps up with the puts.
            let slice = (FLUSH_SLICE + self.put_work / CHANGE_WORK) as usize;
            self.flush(&writer, slice, now)?;
            self.flush_deletions(&writer, slice as u64 * CHANGE_WORK)?;
            self.disk = Arc::new(disk.commit(writer)?);
        }
        Ok(())
    }

    /// Flushes everything but large deletions, and commits it durably along with `summary` and
    /// whatever is in `writer`.
    pub(super) fn checkpoint(
        &mut self, disk: &Disk, writer: Writer, mut summary: Summary,
    ) -> Result<(), DiskError> {
        self.flush(&writer, usize::MAX, summary.time)?;
        // The values of deleted keys can only be collected once their changes are on the disk.
        if self.is_collection_urgent {
            self.flush_deletions(&writer, URGENT_COLLECTION)?;
        }
        summary.unwritten_deletions = self.deletions.values().map(Deletion::record).collect();
        self.disk = Arc::new(disk.checkpoint(writer, &summary)?);
        // After a crash, we rebuild a gap's changes from the keys as they were just before it,
        // which we get by replaying the history from `base` up to the gap. That would go wrong if
        // `base` already included a later change. So collection has to stop at this checkpoint's
        // first gap, even once that is filled.
        let first_gap = self.deletions.keys().next().copied();
        self.collectable = self.first.min(first_gap.unwrap_or(self.end));
        self.is_collection_urgent = false;
        Ok(())
    }

    /// Writes up to `max_changes` of the changes in memory, and collects a slice of garbage. The
    /// caller has to commit, and then replace our reader.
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

    /// Writes the changes of the oldest deletions, until it has done `work_left` of [`work`].
    fn flush_deletions(&mut self, writer: &Writer, mut work_left: u64) -> Result<(), DiskError> {
        while work_left > 0
            && let Some(oldest) = self.deletions.values().next().cloned()
        {
            let mut changes = Vec::new();
            for change in oldest.changes(0) {
                work_left = work_left.saturating_sub(work(&change.key, 0));
                changes.push(change);
                if work_left == 0 {
                    break;
                }
            }
            writer.append(oldest.start, changes.iter().map(|change| (change, None)))?;
            self.deletions.remove(&oldest.start);
            if let Some(rest) = oldest.skip(changes.len()) {
                self.deletions.insert(rest.start, rest);
            }
        }
        Ok(())
    }

    /// Collects a slice of garbage. Returns the sequence number after it, or 0 if there was none.
    fn collect(&mut self, writer: &Writer, now: u64) -> Result<Sequence, DiskError> {
        let mut work_left = COLLECTION_RATE * self.put_work.max(MIN_COLLECTION);
        let mut grace_bytes = GRACE_BYTES;
        if self.is_collection_urgent {
            work_left = work_left.max(URGENT_COLLECTION);
            grace_bytes = 0;
        }
        // The writer offers us its chunks of changes, oldest first, and collects each one for which
        // we return true. We stop at the first chunk that a restart or a lagging watch may still
        // need, or when we have done enough work.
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
