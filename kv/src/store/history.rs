//! The latest changes of keys: for clients that watch, and for reads of old revisions.

use crate::proto::etcdserverpb::KeyValue;
use crate::store::keys::{Entry, Key, Keys, Span, key_value};
use imbl::Vector;
use std::sync::Arc;

/// If there are more changes than this, the oldest are forgotten. This cannot be configured, because all
/// nodes must forget the same changes.
const MAX_CHANGES: usize = 100_000;
/// The same limit for the bytes of their keys and values.
const MAX_BYTES: usize = 64 << 20;

/// A change of one key.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision of the write that it is part of.
    pub revision: i64,
    /// The key.
    pub key: Key,
    /// What the key has now. None if it was deleted.
    pub new: Option<Arc<Entry>>,
    /// What it had before. None if it was created.
    pub old: Option<Arc<Entry>>,
}

/// The latest changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    changes: Vector<Change>,
    bytes: usize,
    /// The oldest revision that can be read. All later changes are known, and those that led to it.
    compacted: i64,
}

impl Change {
    fn size(&self) -> usize {
        let values = self.new.iter().chain(&self.old);
        self.key.len() + values.map(|entry| entry.value.len()).sum::<usize>()
    }

    /// The key as it was before the change.
    pub fn previous(&self) -> Option<KeyValue> {
        self.old.as_ref().map(|entry| key_value(&self.key, entry))
    }
}

impl History {
    pub(crate) fn new(compacted: i64) -> History {
        History { compacted, ..History::default() }
    }

    pub(crate) fn compacted(&self) -> i64 {
        self.compacted
    }

    pub(crate) fn add(&mut self, change: Change) {
        self.bytes += change.size();
        self.changes.push_back(change);
    }

    /// Forgets old changes if there are too many. Those of the latest revision stay in any case.
    pub(crate) fn shrink(&mut self) {
        while self.changes.len() > MAX_CHANGES || self.bytes > MAX_BYTES {
            let oldest = self.changes.front().map_or(0, |change| change.revision);
            if self.latest() == Some(oldest) {
                return;
            }
            self.compact(oldest + 1);
        }
    }

    /// Forgets the changes before a revision.
    pub(crate) fn compact(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
        while self.changes.front().is_some_and(|change| change.revision < revision) {
            if let Some(change) = self.changes.pop_front() {
                self.bytes -= change.size();
            }
        }
    }

    /// The revision of the latest change.
    pub(crate) fn latest(&self) -> Option<i64> {
        self.changes.back().map(|change| change.revision)
    }

    /// The changes from a revision on.
    pub(crate) fn since(&self, from: i64) -> impl Iterator<Item = &Change> {
        let is_earlier =
            |change: &Change| change.revision.cmp(&from).then(std::cmp::Ordering::Greater);
        let start = self.changes.binary_search_by(is_earlier).unwrap_or_else(|place| place);
        self.changes.focus().narrow(start..).into_iter()
    }

    /// Takes back the changes of these keys after a revision.
    pub(crate) fn undo(&self, keys: &mut Keys, span: Span, revision: i64) {
        let later = self.changes.iter().rev().take_while(|change| change.revision > revision);
        for change in later {
            if !span.contains(&change.key) {
                continue;
            }
            match &change.old {
                Some(entry) => keys.insert(change.key.clone(), entry.clone()),
                None => keys.remove(&change.key),
            };
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter()
    }
}
