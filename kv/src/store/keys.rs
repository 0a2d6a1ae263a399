//! Keys with their values, and ranges of them.

use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use bytes::Bytes;
use imbl::OrdMap;
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

/// A key.
pub type Key = Arc<[u8]>;
/// All keys. Clones share their contents.
pub(crate) type Keys = OrdMap<Key, Arc<Entry>>;

/// What belongs to a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The revision that created the key.
    pub created: i64,
    /// The revision that put it last.
    pub modified: i64,
    /// How often it was put since it was created.
    pub version: i64,
    /// The key is deleted when this lease ends. 0 if it has none.
    pub lease: i64,
}

/// The key and its entry, as clients see them.
pub(crate) fn key_value(key: &[u8], entry: &Entry) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(key),
        create_revision: entry.created,
        mod_revision: entry.modified,
        version: entry.version,
        value: entry.value.clone(),
        lease: entry.lease,
    }
}

/// One key, or those from `start` to before `end`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span<'a> {
    pub(crate) start: &'a [u8],
    /// Empty for one key. A single zero byte stands for no end.
    pub(crate) end: &'a [u8],
}

impl<'a> Span<'a> {
    pub(crate) fn new(start: &'a [u8], end: &'a [u8]) -> Span<'a> {
        Span { start, end }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.start,
            [0] => key >= self.start,
            end => key >= self.start && key < end,
        }
    }

    /// The keys in this range, in order.
    pub(crate) fn of<'k>(self, keys: &'k Keys) -> impl Iterator<Item = (&'k Key, &'k Arc<Entry>)>
    where
        'a: 'k,
    {
        let from: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(self.start), Bound::Unbounded);
        keys.range::<_, [u8]>(from).take_while(move |(key, _)| self.contains(key))
    }
}

/// Whether a number is in a range whose limits are 0 if there are none.
fn is_between(number: i64, least: i64, greatest: i64) -> bool {
    number >= least && (greatest == 0 || number <= greatest)
}

fn passes(request: &RangeRequest, entry: &Entry) -> bool {
    is_between(entry.modified, request.min_mod_revision, request.max_mod_revision)
        && is_between(entry.created, request.min_create_revision, request.max_create_revision)
}

/// Answers a request from these keys.
pub(crate) fn read_range(keys: &Keys, request: &RangeRequest) -> RangeResponse {
    let limit =
        usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let order = request.sort_order();
    let target = request.sort_target();
    let is_in_order = target == SortTarget::Key && order != SortOrder::Descend;
    // One more than the limit shows that there are more.
    let needed = if is_in_order { limit.saturating_add(1) } else { usize::MAX };
    let mut found = Vec::new();
    let mut count = 0;
    for (key, entry) in Span::new(&request.key, &request.range_end).of(keys) {
        count += 1;
        if !request.count_only && found.len() < needed && passes(request, entry) {
            found.push((key, entry));
        }
    }
    if !is_in_order {
        let compare = |(one_key, one): &(&Key, &Arc<Entry>),
                       (other_key, other): &(&Key, &Arc<Entry>)|
         -> Ordering {
            match target {
                SortTarget::Key => one_key.cmp(other_key),
                SortTarget::Version => one.version.cmp(&other.version),
                SortTarget::Create => one.created.cmp(&other.created),
                SortTarget::Mod => one.modified.cmp(&other.modified),
                SortTarget::Value => one.value.cmp(&other.value),
            }
        };
        match order {
            SortOrder::Descend => found.sort_by(|one, other| compare(other, one)),
            _ => found.sort_by(compare),
        }
    }
    let more = found.len() > limit;
    found.truncate(limit);
    let mut kvs = Vec::with_capacity(found.len());
    for (key, entry) in found {
        let mut kv = key_value(key, entry);
        if request.keys_only {
            kv.value = Bytes::new();
        }
        kvs.push(kv);
    }
    RangeResponse { header: None, kvs, more, count }
}
