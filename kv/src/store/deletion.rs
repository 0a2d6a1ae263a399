//! Deletions of so many keys that writing their changes at once would stall the node.
//!
//! Every deleted key is a [`Change`] in the history, which watches and reads of old revisions need.
//! For a million keys, creating those changes and writing them to the disk takes seconds. So a large
//! deletion only cuts its keys out of the index, which takes logarithmic time, and keeps them as a
//! [`Deletion`]. That stands for a run of consecutive changes, and produces them when somebody reads
//! them. Later writes move them to the disk, a slice at a time.
//!
//! ```text
//! sequence numbers:  ├─ on the disk ─┼─ written so far ─┼╌╌ Deletion ╌╌┼─ later changes ─┤
//! ```
//!
//! A checkpoint does not wait for that. It leaves a gap in the history on the disk, and only records
//! the first key of the gap and the number of keys. That is enough, because when we open the file and
//! have replayed the history up to the gap, the index holds exactly the keys that it held then.

use crate::proto::kv::UnwrittenDeletion;
use crate::store::Sequence;
use crate::store::change::{Change, size_of_changes};
use crate::store::disk::{DiskError, corrupt};
use crate::store::index::{Keys, Totals};
use std::ops::Range;

/// The changes of a large deletion that are not on the disk yet. There is at least one.
#[derive(Clone)]
pub(super) struct Deletion {
    pub(super) revision: i64,
    pub(super) time: u64,
    /// The sequence number of the first change.
    pub(super) start: Sequence,
    /// The [offset](Change::offset) of the first change.
    pub(super) offset: u64,
    /// The deleted keys, with the entries that they had.
    pub(super) keys: Keys,
}

impl UnwrittenDeletion {
    pub(super) fn sequences(&self) -> Range<Sequence> {
        self.start..self.start.saturating_add(self.keys)
    }
}

impl Deletion {
    /// Repeats a deletion that a checkpoint has recorded, on the keys as they were just before it.
    pub(super) fn redo(record: &UnwrittenDeletion, keys: &mut Keys) -> Result<Deletion, DiskError> {
        let first = keys.rank(&record.first_key);
        let ranks = first..first.saturating_add(record.keys as usize);
        if ranks.is_empty() || ranks.end > keys.len() {
            return Err(corrupt("a recorded deletion refers to keys that are missing"));
        }
        let deleted = keys.slice(ranks.clone());
        keys.remove_ranks(ranks);
        let UnwrittenDeletion { revision, time, start, offset, .. } = *record;
        Ok(Deletion { revision, time, start, offset, keys: deleted })
    }

    /// What a checkpoint needs to store for [`redo`](Self::redo).
    pub(super) fn record(&self) -> UnwrittenDeletion {
        let Deletion { revision, time, start, offset, ref keys } = *self;
        let first_key = keys.iter(0..1).flat_map(|(key, _)| key).copied().collect();
        UnwrittenDeletion { revision, time, start, offset, first_key, keys: keys.len() as u64 }
    }

    pub(super) fn totals(&self) -> Totals {
        self.keys.totals()
    }

    /// The sequence number after its last change.
    pub(super) fn end(&self) -> Sequence {
        self.start + self.keys.len() as Sequence
    }

    pub(super) fn end_offset(&self) -> u64 {
        self.offset + size_of_changes(self.totals())
    }

    /// What remains without the first `count` changes, or `None` if those are all.
    pub(super) fn skip(&self, count: usize) -> Option<Deletion> {
        if count >= self.keys.len() {
            return None;
        }
        let keys = self.keys.slice(count..self.keys.len());
        let offset = self.end_offset() - size_of_changes(keys.totals());
        Some(Deletion { start: self.start + count as Sequence, offset, keys, ..*self })
    }

    /// Its changes, without the first `skipped`.
    pub(super) fn changes(&self, skipped: usize) -> impl Iterator<Item = Change> + Send {
        let mut offset = self.offset + size_of_changes(self.keys.slice(0..skipped).totals());
        self.keys.iter(skipped..self.keys.len()).map(move |(key, entry)| {
            let change =
                Change { offset, ..Change::deletion(self.revision, self.time, key, entry) };
            offset += change.size();
            change
        })
    }
}
