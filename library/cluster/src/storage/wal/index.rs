//! Remembers where the entries are in the segments, so that we can read them after a compaction.

use little_raft::{Index, LogId, LogUpdate};
use std::collections::VecDeque;
use std::ops::Range;

/// Small records share an [`Extent`] up to this size, which keeps the index at 2 % of the log.
const EXTENT_BYTES: u64 = 4 << 10;

/// The extents are in order, have no gaps between them, and end with the log.
#[derive(Debug, Default)]
pub(super) struct EntryIndex {
    extents: VecDeque<Extent>,
    /// The last entry that the log has dropped.
    base: LogId,
    /// The last entry of the log.
    last: LogId,
    /// The base with which the log has begun, or that a leader's snapshot has given it.
    origin: LogId,
    /// The sizes of all records that we have been told of.
    total: Sizes,
}

/// Consecutive records of one segment.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    /// The records' entries that no later record has replaced. The range is never empty.
    pub(super) entries: Range<Index>,
    pub(super) place: Place,
    /// The value of `EntryIndex::total` before this extent was added. It grows from one extent to
    /// the next.
    before: Sizes,
}

#[derive(Clone, Debug)]
pub(super) struct Place {
    /// The numbers of the segment, and of the first record.
    pub(super) segment: u64,
    pub(super) record: u64,
    pub(super) bytes: Range<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sizes {
    on_disk: u64,
    on_wire: u64,
}

/// Which compacted entries a log keeps. By default, none.
///
/// The log applies the same `Retention` at each compaction, so its values must not depend on how
/// far the log was compacted when they were chosen. A member that needs no compacted entries now
/// may need the very next entries that get compacted.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retention {
    pub(crate) for_all: Keep,
    /// We keep more entries for the members that are up, because those members are about to fetch
    /// them.
    pub(crate) for_reachable: Keep,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Keep {
    /// Each member that we keep entries for has the log up to this index.
    pub(crate) after: Index,
    pub(crate) max_bytes: u64,
}

impl Retention {
    /// We cannot keep less than an extent.
    pub(super) fn has_room(self) -> bool {
        self.for_reachable.max_bytes >= EXTENT_BYTES
    }

    /// Whether to keep the oldest extent, which ends at `end`, among this many compacted bytes.
    fn keeps(self, end: Index, bytes: u64) -> bool {
        [self.for_all, self.for_reachable].iter().any(|it| end > it.after && bytes <= it.max_bytes)
    }
}

impl EntryIndex {
    /// Adds a record. Its entries would take `on_wire` bytes in a message.
    pub(super) fn on_record<T, D>(&mut self, update: &LogUpdate<T, D>, place: Place, on_wire: u64) {
        let base = update.base;
        let entries = update.first..update.first + update.entries.len();
        // If a snapshot has replaced the log, our earlier entries may not even have been committed.
        // That is not the case if the log was merely compacted up to its last entry.
        if base != self.base && base != self.last && entries.start == base.index + 1 {
            self.extents.clear();
            self.origin = base;
            self.last = base;
        }
        self.base = base;
        if let Some(entry) = update.entries.last() {
            self.last = LogId { term: entry.term, index: entries.end - 1 };
        }
        let continues = self.extents.back().is_some_and(|it| it.is_followed_by(&entries, &place));
        self.extents.truncate(self.extents.partition_point(|it| it.entries.start < entries.start));
        let before = self.total;
        self.total.on_disk += place.bytes.end - place.bytes.start;
        self.total.on_wire += on_wire;
        if let Some(last) = self.extents.back_mut() {
            if continues {
                last.entries.end = entries.end;
                last.place.bytes.end = place.bytes.end;
                return self.check_newest_extents();
            }
            last.entries.end = last.entries.end.min(entries.start);
        }
        if !entries.is_empty() {
            self.extents.push_back(Extent { entries, place, before });
        }
        self.check_newest_extents();
    }

    /// Checks the invariants of the two newest extents. Only the newest extent ever changes, so
    /// this covers all of them over time. We allow gaps between extents, because a damaged log has
    /// them until `load` refuses it.
    fn check_newest_extents(&self) {
        let mut newest_first = self.extents.iter().rev();
        let Some(newest) = newest_first.next() else { return };
        debug_assert!(!newest.entries.is_empty());
        debug_assert!(newest.before.on_disk <= self.total.on_disk);
        let Some(previous) = newest_first.next() else { return };
        debug_assert!(!previous.entries.is_empty() && previous.entries.end <= newest.entries.start);
        debug_assert!(previous.before.on_disk <= newest.before.on_disk);
        debug_assert!(previous.place.record < newest.place.record);
    }

    /// Forgets the compacted entries that nobody needs, or that take too much space.
    pub(super) fn trim(&mut self, retention: Retention) {
        while let Some(oldest) = self.extents.front()
            && oldest.entries.end <= self.base.index
            && !retention.keeps(oldest.entries.end, self.compacted_bytes())
        {
            self.extents.pop_front();
        }
    }

    /// Forgets all compacted entries, because some could not be read.
    pub(super) fn forget_compacted(&mut self) {
        self.extents.retain(|extent| extent.entries.start > self.base.index);
    }

    pub(super) fn forget_segment(&mut self, number: u64) {
        while self.needs_segment(number) {
            self.extents.pop_front();
        }
    }

    fn compacted_bytes(&self) -> u64 {
        self.sizes_before(self.base.index).on_disk - self.sizes_before(0).on_disk
    }

    fn sizes_before(&self, index: Index) -> Sizes {
        self.extents_from(index).next().map_or(self.total, |extent| extent.before)
    }

    /// About how many bytes it takes to send the entries after an index.
    pub(super) fn bytes_after(&self, index: Index) -> u64 {
        self.total.on_wire - self.sizes_before(index.saturating_add(1)).on_wire
    }

    /// The extent with this entry, and all later ones.
    pub(super) fn extents_from(&self, index: Index) -> impl Iterator<Item = &Extent> {
        self.extents.range(self.extents.partition_point(|it| it.entries.end <= index)..)
    }

    /// We know the term of the entry at this index, and have all entries after it.
    pub(super) fn start(&self) -> Option<Index> {
        let first = self.extents.front()?.entries.start;
        Some(if first == self.origin.index + 1 { self.origin.index } else { first })
    }

    pub(super) fn origin(&self) -> LogId {
        self.origin
    }

    pub(super) fn needs_segment(&self, number: u64) -> bool {
        self.extents.front().is_some_and(|oldest| oldest.place.segment <= number)
    }
}

impl Extent {
    fn is_followed_by(&self, entries: &Range<Index>, place: &Place) -> bool {
        self.entries.end == entries.start
            && (self.place.segment, self.place.bytes.end) == (place.segment, place.bytes.start)
            && place.bytes.end - self.place.bytes.start <= EXTENT_BYTES
    }
}
