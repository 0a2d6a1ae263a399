//! The changes of keys: for watches, and for reads of old revisions.

use crate::proto::etcdserverpb::KeyValue;
use crate::store::keys::{Entry, Key, Keys, Span, key_value};
use imbl::Vector;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

/// About how many bytes of memory a change needs beside its key and the old value.
const CHANGE_OVERHEAD: u64 = 200;
/// A compacted change stays for running watches until it is this old, in milliseconds…
const GRACE_MILLISECONDS: u64 = 5000;
/// …and until later compacted changes have this many bytes.
const GRACE_BYTES: u64 = 16 << 20;

/// The number of changes before a change. It is the same at all nodes.
pub(crate) type Sequence = u64;

/// A change of one key.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision of the write that it is part of.
    pub revision: i64,
    /// The cluster time of that write, in milliseconds since 1970.
    pub time: u64,
    /// The key.
    pub key: Key,
    /// What the key has now. None if it was deleted.
    pub new: Option<Arc<Entry>>,
    /// What it had before. None if it was created.
    pub old: Option<Arc<Entry>>,
}

/// The changes, in order.
///
/// Invariant: the first `retired` changes are those before the revision `compacted`. They only
/// serve watches that ran before the compaction: no result of a command depends on them, and
/// snapshots leave them out.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    changes: Vector<Change>,
    /// The sequence number of the first of `changes`.
    start: Sequence,
    retired: usize,
    retired_bytes: u64,
    /// The memory of the changes that are not retired.
    bytes: u64,
    /// The oldest revision that can be read. The changes that led to it are known, too.
    compacted: i64,
}

impl Change {
    /// The new value does not count: it is a current one, or the old one of a later change.
    fn size(&self) -> u64 {
        let old_value = self.old.as_ref().map_or(0, |entry| entry.value.len());
        CHANGE_OVERHEAD + (self.key.len() + old_value) as u64
    }

    /// The key as it was before the change.
    pub fn previous(&self) -> Option<KeyValue> {
        self.old.as_ref().map(|entry| key_value(&self.key, entry))
    }
}

impl History {
    /// An empty history, whose next change gets the sequence number `end`.
    pub(crate) fn new(compacted: i64, end: Sequence) -> History {
        History { compacted, start: end, ..History::default() }
    }

    pub(crate) fn compacted(&self) -> i64 {
        self.compacted
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The sequence number of the next change.
    pub(crate) fn end(&self) -> Sequence {
        self.start + self.changes.len() as Sequence
    }

    pub(crate) fn add(&mut self, change: Change) {
        self.bytes += change.size();
        self.changes.push_back(change);
    }

    /// Adds a change before all others, while a snapshot is loaded.
    pub(crate) fn add_oldest(&mut self, change: Change) {
        self.bytes += change.size();
        self.start = self.start.saturating_sub(1);
        self.changes.push_front(change);
    }

    /// Makes the revisions before this one unreadable.
    pub(crate) fn compact(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
        while let Some(change) = self.changes.get(self.retired)
            && change.revision < revision
        {
            self.bytes -= change.size();
            self.retired_bytes += change.size();
            self.retired += 1;
        }
    }

    /// Compacts until the changes have at most so many bytes. Those of the latest revision stay.
    pub(crate) fn compact_to_size(&mut self, bytes: u64) {
        while self.bytes > bytes
            && let Some(oldest) = self.changes.get(self.retired)
            && Some(oldest.revision) != self.latest()
        {
            self.compact(oldest.revision + 1);
        }
    }

    /// Compacts the revisions that were superseded at this time or before it.
    pub(crate) fn compact_until(&mut self, time: u64) {
        let old_changes = self.partition_point(|change| change.time <= time);
        let latest_old = old_changes.checked_sub(1).and_then(|index| self.changes.get(index));
        if let Some(change) = latest_old {
            self.compact(change.revision);
        }
    }

    /// When the oldest readable revision was superseded, in milliseconds since 1970.
    pub(crate) fn superseded_at(&self) -> Option<u64> {
        let next = self.partition_point(|change| change.revision <= self.compacted);
        self.changes.get(next).map(|change| change.time)
    }

    /// Frees the retired changes that a watch which has kept up cannot need any more.
    pub(crate) fn release(&mut self, now: u64) {
        while self.retired_bytes > GRACE_BYTES
            && let Some(oldest) = self.changes.front()
            && oldest.time + GRACE_MILLISECONDS <= now
        {
            self.retired_bytes -= oldest.size();
            self.retired -= 1;
            self.start += 1;
            self.changes.pop_front();
        }
    }

    /// The revision of the latest change.
    pub(crate) fn latest(&self) -> Option<i64> {
        self.changes.back().map(|change| change.revision)
    }

    /// The sequence number of the first known change of this revision or a later one.
    pub(crate) fn sequence_of(&self, revision: i64) -> Sequence {
        self.start + self.partition_point(|change| change.revision < revision) as Sequence
    }

    /// The changes with these sequence numbers. None if some of them are not known.
    pub(crate) fn slice(&self, range: Range<Sequence>) -> Option<impl Iterator<Item = &Change>> {
        let from = range.start.checked_sub(self.start)? as usize;
        let to = range.end.checked_sub(self.start)? as usize;
        let is_known = from <= to && to <= self.changes.len();
        is_known.then(|| self.changes.focus().narrow(from..to).into_iter())
    }

    /// Takes back the changes of these keys after a revision.
    pub(crate) fn undo(&self, keys: &mut Keys, span: Span, revision: i64) {
        for change in self.newest_first().take_while(|change| change.revision > revision) {
            if !span.contains(&change.key) {
                continue;
            }
            match &change.old {
                Some(entry) => keys.insert(change.key.clone(), entry.clone()),
                None => keys.remove(&change.key),
            };
        }
    }

    /// The changes that are not retired.
    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().rev().take(self.changes.len() - self.retired)
    }

    /// How many changes at the beginning fulfil a condition that the later ones do not.
    fn partition_point(&self, is_before: impl Fn(&Change) -> bool) -> usize {
        let order = |change: &Change| match is_before(change) {
            true => Ordering::Less,
            false => Ordering::Greater,
        };
        self.changes.binary_search_by(order).unwrap_or_else(|index| index)
    }
}
