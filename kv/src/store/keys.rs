//! Keys with their values, and ranges of them.

use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use crate::store::history::Sequence;
use crate::store::index::{Index, Iter};
use crate::store::{COMPACTED, DiskError, Error, FUTURE, Key, Store, refuse};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use tonic::Code;

/// What a key takes in an answer beside its own bytes and those of its value, at most.
const KEY_VALUE_OVERHEAD: usize = 64;

/// All keys. Clones share their contents.
pub(crate) type Keys = Index<Entry>;

/// What belongs to a key. [`Store::value`] reads its value.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    /// The revision that created the key.
    pub created: i64,
    /// The revision that put it last.
    pub modified: i64,
    /// How often it was put since it was created.
    pub version: i64,
    /// The key is deleted when this lease ends. 0 if it has none.
    pub lease: i64,
    /// The length of the value.
    pub value_bytes: usize,
    /// The change that has put the value. It differs between nodes.
    pub(super) value_id: Sequence,
}

/// One key, or those from `start` to before `end`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span<'a> {
    pub(crate) start: &'a [u8],
    /// Empty for one key. A single zero byte stands for no end.
    pub(crate) end: &'a [u8],
}

/// Counts the bytes of an answer before its values are read.
#[derive(Debug)]
pub(crate) struct Room {
    used: usize,
    limit: usize,
}

impl Entry {
    /// The key and this entry as clients see them, with this value.
    pub(crate) fn with_value(&self, key: &[u8], value: Bytes) -> KeyValue {
        KeyValue {
            key: Bytes::copy_from_slice(key),
            create_revision: self.created,
            mod_revision: self.modified,
            version: self.version,
            value,
            lease: self.lease,
        }
    }
}

impl<'a> Span<'a> {
    pub(crate) const ALL: Span<'static> = Span { start: &[], end: &[0] };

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

    /// The ranks of the keys in this range.
    pub(crate) fn ranks(self, keys: &Keys) -> Range<usize> {
        let start = keys.rank(self.start);
        match self.end {
            [] => start..start + usize::from(keys.get(self.start).is_some()),
            [0] => start..keys.len(),
            end => start..keys.rank(end).max(start),
        }
    }

    /// The keys in this range, in order.
    pub(crate) fn of(self, keys: &Keys) -> Iter<'_, Entry> {
        keys.iter(self.ranks(keys))
    }
}

impl Room {
    /// Room for so many bytes.
    pub(crate) fn new(limit: usize) -> Room {
        Room { used: 0, limit }
    }

    /// Takes the room for these keys, with their values or without.
    pub(crate) fn take<'a>(
        &mut self, keys: impl IntoIterator<Item = (&'a Key, &'a Entry)>, with_values: bool,
    ) -> Result<(), Error> {
        for (key, entry) in keys {
            let value_bytes = if with_values { entry.value_bytes } else { 0 };
            self.used += KEY_VALUE_OVERHEAD + key.len() + value_bytes;
        }
        if self.used > self.limit { Err(Error::TooLarge(self.used)) } else { Ok(()) }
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

/// Sorts stably, in the order that a request asks for.
fn sort<T, K: Ord>(items: &mut [T], request: &RangeRequest, by: impl Fn(&T) -> K) {
    match request.sort_order() {
        SortOrder::Descend => items.sort_by_key(|item| std::cmp::Reverse(by(item))),
        _ => items.sort_by_key(by),
    }
}

/// The keys of these ranks that a request wants, in its order, and maybe more than `limit`. An
/// order by value is left to the caller.
fn select<'a>(
    keys: &'a Keys, ranks: Range<usize>, request: &RangeRequest, limit: usize,
) -> Vec<(&'a Key, &'a Entry)> {
    let is_wanted = |(_, entry): &(&Key, &Entry)| passes(request, entry);
    // One more than the limit shows that there are more.
    let needed = limit.saturating_add(1);
    let number: fn(&Entry) -> i64 = match request.sort_target() {
        SortTarget::Key if request.sort_order() == SortOrder::Descend => {
            let descending = ranks.rev().flat_map(|rank| keys.iter(rank..rank + 1));
            return descending.filter(is_wanted).take(needed).collect();
        }
        SortTarget::Key => return keys.iter(ranks).filter(is_wanted).take(needed).collect(),
        SortTarget::Value => return keys.iter(ranks).filter(is_wanted).collect(),
        SortTarget::Version => |entry| entry.version,
        SortTarget::Create => |entry| entry.created,
        SortTarget::Mod => |entry| entry.modified,
    };
    let mut found: Vec<_> = keys.iter(ranks).filter(is_wanted).collect();
    sort(&mut found, request, |(_, entry)| number(entry));
    found
}

impl Store {
    /// The entry of a key.
    pub fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key)
    }

    /// The keys in a range, in order.
    pub(crate) fn span(&self, span: Span) -> Iter<'_, Entry> {
        span.of(&self.keys)
    }

    /// Reads the value of an entry of this store, or of one of its changes.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn value(&self, entry: &Entry) -> Result<Bytes, DiskError> {
        self.history.value(entry)
    }

    /// The key, its entry and its value, as clients see them.
    pub(crate) fn key_value(&self, key: &[u8], entry: &Entry) -> Result<KeyValue, DiskError> {
        Ok(entry.with_value(key, self.value(entry)?))
    }

    /// The same for many keys, if they fit into an answer.
    pub(crate) fn key_values(
        &self, keys: &[(&Key, &Entry)], with_values: bool, room: &mut Room,
    ) -> Result<Vec<KeyValue>, Error> {
        room.take(keys.iter().copied(), with_values)?;
        let mut kvs = Vec::with_capacity(keys.len());
        for (key, entry) in keys {
            let value = if with_values { self.value(entry)? } else { Bytes::new() };
            kvs.push(entry.with_value(key, value));
        }
        Ok(kvs)
    }

    /// Reads keys, also of an old revision.
    pub(crate) fn range(
        &self, request: &RangeRequest, room: &mut Room,
    ) -> Result<RangeResponse, Error> {
        let span = Span::new(&request.key, &request.range_end);
        let keys = self.keys_at(request.revision, span)?;
        let ranks = span.ranks(&keys);
        let count = ranks.len() as i64;
        if request.count_only {
            return Ok(RangeResponse { count, ..RangeResponse::default() });
        }
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        let mut found = select(&keys, ranks, request, limit);
        let more = found.len() > limit;
        if request.sort_target() != SortTarget::Value {
            found.truncate(limit);
            let kvs = self.key_values(&found, !request.keys_only, room)?;
            return Ok(RangeResponse { header: None, kvs, more, count });
        }
        let mut kvs = self.key_values(&found, true, room)?;
        sort(&mut kvs, request, |kv| kv.value.clone());
        kvs.truncate(limit);
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        Ok(RangeResponse { header: None, kvs, more, count })
    }

    /// The keys as they were at a revision, if they are in this range. 0 is the present.
    ///
    /// This reads all changes since that revision, unless it was asked for a moment ago.
    pub(crate) fn keys_at(&self, revision: i64, span: Span) -> Result<Keys, Error> {
        if revision <= 0 {
            return Ok(self.keys.clone());
        }
        if revision > self.revision {
            return refuse(Code::OutOfRange, FUTURE)?;
        }
        if revision < self.history.compacted() {
            return refuse(Code::OutOfRange, COMPACTED)?;
        }
        if let Some(keys) = self.old_keys.get(revision, span, self.time) {
            return Ok(keys);
        }
        let mut keys = self.keys.clone();
        let changes = self.history.undo(&mut keys, span, revision + 1)?;
        self.old_keys.offer(revision, span, self.time, &keys, changes);
        Ok(keys)
    }
}
