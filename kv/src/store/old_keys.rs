//! A cache of the keys at old revisions, so that only the first page of a list reads the history.

use crate::lock;
use crate::store::index::Keys;
use crate::store::keys::Span;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// The cache has at most so many ranges.
const MAX_RANGES: usize = 8;
/// The ranges beside the newest one differ from the index in at most so many keys together.
const MAX_UNDONE: usize = 200_000;
/// A range is dropped when it was not used for so many milliseconds. With each write, it shares
/// less of its memory with the index.
const MAX_IDLE: u64 = 10_000;

/// All clones share one cache.
#[derive(Clone, Default)]
pub(super) struct OldKeys(Arc<Mutex<VecDeque<OldRange>>>);

struct OldRange {
    revision: i64,
    start: Vec<u8>,
    end: Vec<u8>,
    keys: Keys,
    undone: usize,
    /// In cluster time.
    used_at: u64,
}

impl OldKeys {
    /// The keys for a range that was cached, or for the rest of one.
    pub(super) fn get(&self, revision: i64, span: Span, now: u64) -> Option<Keys> {
        let mut ranges = lock(&self.0);
        let range = ranges.iter_mut().find(|range| {
            let own = Span::new(&range.start, &range.end);
            range.revision == revision && own.end == span.end && own.contains(span.start)
        })?;
        range.used_at = now;
        Some(range.keys.clone())
    }

    /// Caches a range in which so many keys were undone.
    pub(super) fn insert(&self, revision: i64, span: Span, now: u64, keys: Keys, undone: usize) {
        let (start, end) = (span.start.to_vec(), span.end.to_vec());
        let mut ranges = lock(&self.0);
        while ranges.len() >= MAX_RANGES
            || ranges.iter().map(|range| range.undone).sum::<usize>() > MAX_UNDONE
        {
            ranges.pop_front();
        }
        ranges.push_back(OldRange { revision, start, end, keys, undone, used_at: now });
    }

    pub(super) fn expire(&self, now: u64) {
        lock(&self.0).retain(|range| now < range.used_at + MAX_IDLE);
    }
}
