//! Keys with their values, and ranges of them.

use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use crate::store::digest::{Digest, hash};
use crate::store::history::{Change, Sequence};
use crate::store::index::{Iter, Keys};
use crate::store::{COMPACTED, DiskError, Error, FUTURE, Store, refuse};
use bytes::Bytes;
use prost::encoding::encoded_len_varint;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use tonic::Code;

/// To read a change from the history takes about as long as so many bytes of a value.
const CHANGE_BYTES: usize = 100;
/// The same to find a value on the disk.
pub(super) const ROW_BYTES: usize = 1000;
/// The same to look at a key in the index. It is an estimate for the slowest way to do so, which is
/// to sort the keys, and lets a write visit about a million keys.
const VISIT_BYTES: usize = 64;
/// A range of an old revision is worth caching if so many changes had to be read for it.
const MIN_CACHED_CHANGES: u64 = 1000;

/// What belongs to a key. [`Store::value`] reads its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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

/// What a request may take. It is counted before anything is read from the disk.
#[derive(Debug)]
pub(crate) struct Allowance {
    response_bytes: usize,
    max_response: usize,
    /// So many more bytes may be read that are not in the response.
    reads_left: usize,
    /// A write must cost the same on all nodes, so it cannot use what only some have cached.
    is_write: bool,
}

impl Entry {
    /// The hash of this entry with its key. It is the same on all nodes.
    pub(super) fn hash(&self, key: &[u8]) -> Digest {
        hash(key, [self.created, self.modified, self.version, self.lease, self.value_bytes as i64])
    }

    /// The bytes of this entry with its key in a response, or a few more.
    pub(crate) fn response_bytes(&self, key: &[u8], with_value: bool) -> usize {
        let value_bytes = if with_value { self.value_bytes } else { 0 };
        let numbers = [self.created, self.modified, self.version, self.lease].map(|it| it as u64);
        let lengths = [key.len(), value_bytes, key.len() + value_bytes].map(|it| it as u64);
        let fields = numbers.into_iter().chain(lengths).map(|it| 1 + encoded_len_varint(it));
        fields.sum::<usize>() + key.len() + value_bytes
    }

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
    pub(crate) fn of(self, keys: &Keys) -> Iter<'_> {
        if self.end.is_empty() { keys.find(self.start) } else { keys.iter(self.ranks(keys)) }
    }
}

impl Allowance {
    /// Allows a response of so many bytes, and reading so many others.
    pub(crate) fn new(max_response: usize, max_reads: usize) -> Allowance {
        Allowance { response_bytes: 0, max_response, reads_left: max_reads, is_write: false }
    }

    /// The same for a transaction that every node applies.
    pub(super) fn for_write(max_response: usize, max_reads: usize) -> Allowance {
        Allowance { is_write: true, ..Allowance::new(max_response, max_reads) }
    }

    /// Whether the response can have so many more bytes.
    pub(crate) fn has(&self, bytes: usize) -> bool {
        self.response_bytes + bytes <= self.max_response
    }

    pub(crate) fn add_to_response(&mut self, bytes: usize) -> Result<(), Error> {
        self.response_bytes += bytes;
        match self.response_bytes > self.max_response {
            true => Err(Error::TooLarge(self.response_bytes)),
            false => Ok(()),
        }
    }

    fn read(&mut self, bytes: usize) -> Result<(), Error> {
        self.reads_left = self.reads_left.checked_sub(bytes).ok_or(Error::TooSlow)?;
        Ok(())
    }

    pub(super) fn visit_keys(&mut self, keys: usize) -> Result<(), Error> {
        self.read(keys * VISIT_BYTES)
    }

    pub(crate) fn read_value(&mut self, entry: &Entry) -> Result<(), Error> {
        self.read(ROW_BYTES + entry.value_bytes)
    }

    pub(crate) fn read_changes(&mut self, changes: u64) -> Result<(), Error> {
        self.read(changes as usize * CHANGE_BYTES)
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

/// How many of the `count` keys in its range [`select`] may have to look at for a request.
fn visits(request: &RangeRequest, count: usize, limit: usize) -> usize {
    let can_stop_early = request.sort_target() == SortTarget::Key && !request.has_filter();
    if can_stop_early { count.min(limit) } else { count }
}

impl RangeRequest {
    /// Whether it leaves out keys because of their revisions.
    pub(crate) fn has_filter(&self) -> bool {
        let modified = [self.min_mod_revision, self.max_mod_revision];
        let created = [self.min_create_revision, self.max_create_revision];
        modified != [0, 0] || created != [0, 0]
    }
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
) -> Vec<(&'a [u8], &'a Entry)> {
    let is_wanted = |(_, entry): &(&[u8], &Entry)| passes(request, entry);
    // One more than the limit shows that there are more.
    let needed = limit.saturating_add(1);
    let number: fn(&Entry) -> i64 = match request.sort_target() {
        SortTarget::Key if request.sort_order() == SortOrder::Descend => {
            // The index only iterates forward, and looking up each rank would take far longer.
            let first = ranks.end - visits(request, ranks.len(), needed);
            let mut found: Vec<_> = keys.iter(first..ranks.end).filter(is_wanted).collect();
            found.reverse();
            return found;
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
    pub(crate) fn span(&self, span: Span) -> Iter<'_> {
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

    /// The same for many keys, if they fit into a response.
    pub(crate) fn key_values(
        &self, keys: &[(&[u8], &Entry)], with_values: bool, allowance: &mut Allowance,
    ) -> Result<Vec<KeyValue>, Error> {
        allowance.add_to_response(
            keys.iter().map(|(key, entry)| entry.response_bytes(key, with_values)).sum(),
        )?;
        let mut kvs = Vec::with_capacity(keys.len());
        for (key, entry) in keys {
            let value = if with_values { self.value(entry)? } else { Bytes::new() };
            kvs.push(entry.with_value(key, value));
        }
        Ok(kvs)
    }

    /// Reads keys, also of an old revision.
    pub(crate) fn range(
        &self, request: &RangeRequest, allowance: &mut Allowance,
    ) -> Result<RangeResponse, Error> {
        let span = Span::new(&request.key, &request.range_end);
        let keys = self.keys_at(request.revision, span, allowance)?;
        let ranks = span.ranks(&keys);
        let count = ranks.len() as i64;
        if request.count_only {
            return Ok(RangeResponse { count, ..RangeResponse::default() });
        }
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        allowance.visit_keys(visits(request, ranks.len(), limit))?;
        let mut found = select(&keys, ranks, request, limit);
        let more = found.len() > limit;
        if request.sort_target() != SortTarget::Value {
            found.truncate(limit);
            let kvs = self.key_values(&found, !request.keys_only, allowance)?;
            return Ok(RangeResponse { header: None, kvs, more, count });
        }
        let kvs = self.first_by_value(&found, request, limit, allowance)?;
        Ok(RangeResponse { header: None, kvs, more, count })
    }

    /// The first `limit` of these keys, in the order of their values. It holds few others
    /// meanwhile.
    fn first_by_value(
        &self, keys: &[(&[u8], &Entry)], request: &RangeRequest, limit: usize,
        allowance: &mut Allowance,
    ) -> Result<Vec<KeyValue>, Error> {
        let mut sizes: Vec<_> = keys.iter().map(|(key, it)| it.response_bytes(key, true)).collect();
        sizes.sort_unstable();
        allowance.add_to_response(sizes.iter().rev().take(limit).sum())?;
        keys.iter().try_for_each(|(_, entry)| allowance.read_value(entry))?;
        let mut kvs = Vec::new();
        for part in keys.chunks(limit) {
            for (key, entry) in part {
                kvs.push(self.key_value(key, entry)?);
            }
            sort(&mut kvs, request, |kv| kv.value.clone());
            kvs.truncate(limit);
        }
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        Ok(kvs)
    }

    /// The keys as they were at a revision, if they are in this range. 0 is the present.
    ///
    /// This reads all changes since that revision, unless it was asked for a moment ago.
    pub(crate) fn keys_at(
        &self, revision: i64, span: Span, allowance: &mut Allowance,
    ) -> Result<Keys, Error> {
        if revision <= 0 {
            return Ok(self.keys.clone());
        }
        if revision > self.revision {
            return refuse(Code::OutOfRange, FUTURE)?;
        }
        if revision < self.history.compacted() {
            return refuse(Code::OutOfRange, COMPACTED)?;
        }
        if span.end.is_empty() && self.get(span.start).is_some_and(|it| it.modified <= revision) {
            return Ok(self.keys.clone());
        }
        let first = self.history.sequence_of(revision + 1)?;
        let changes = self.history.end() - first;
        allowance.read_changes(changes)?;
        if !allowance.is_write
            && let Some(keys) = self.old_keys.get(revision, span, self.time)
        {
            return Ok(keys);
        }
        let mut keys = self.keys.clone();
        let charge = |change: &Change| allowance.read(change.key.len());
        let undone = self.history.undo(&mut keys, span, first, charge)?;
        if changes >= MIN_CACHED_CHANGES && !span.end.is_empty() {
            self.old_keys.insert(revision, span, self.time, keys.clone(), undone);
        }
        Ok(keys)
    }
}
