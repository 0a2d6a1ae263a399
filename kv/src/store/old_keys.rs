//! A cache of the index as it was at old revisions.
//!
//! A client that lists keys page by page asks for the same revision each time. Reconstructing that
//! revision means reading every change since, so without this cache, each page would be slower than
//! the one before.

use crate::lock;
use crate::store::index::{Keys, Span};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// How many ranges we cache, and so how many slow lists can run side by side. The number is
/// arbitrary.
const MAX_RANGES: usize = 8;
/// Bounds the cache's memory. Not counting the newest range, the ranges may differ from the index
/// in at most this many keys in total.
const MAX_UNDONE: usize = 200_000;
/// We drop a range that has not been used for this many milliseconds, because its list is probably
/// finished. With each write, it shares less of its memory with the index.
const MAX_IDLE: u64 = 10_000;

/// The cache, which all clones of a store share.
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
    /// Looks for a cached range that is `span`, or of which `span` is the remainder.
    pub(super) fn get(&self, revision: i64, span: Span, now: u64) -> Option<Keys> {
        let mut ranges = lock(&self.0);
        let range = ranges.iter_mut().find(|range| {
            let own = Span::new(&range.start, &range.end);
            range.revision == revision && own.end == span.end && own.contains(span.start)
        })?;
        range.used_at = now;
        Some(range.keys.clone())
    }

    /// Caches a range. `undone` is the number of keys in which it differs from the index.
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
