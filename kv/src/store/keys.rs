//! Reading keys: single ones and ranges, at the current revision or an old one.
//!
//! One request can ask for a huge amount of work, so every read is charged to an [`Allowance`]
//! before it happens. When that runs out, the read fails early, and the caller either refuses the
//! request or retries it with more memory on another thread. To keep it to one number, we express
//! all work as the bytes of values that would take about as long to read.

use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use crate::proto::kv::Refusal;
use crate::store::change::Change;
use crate::store::index::{Entry, Iter, Keys, Span};
use crate::store::{COMPACTED, DiskError, Error, FUTURE, Store, refuse};
use bytes::Bytes;
use prost::encoding::encoded_len_varint;
use std::ops::Range;
use std::thread;
use tonic::Code;

/// The estimated cost of reading one change from the history.
const CHANGE_BYTES: usize = 100;
/// The estimated cost of finding a value on disk, before reading its bytes.
pub(super) const ROW_BYTES: usize = 1000;
/// The estimated cost of visiting a key in the index. It assumes the slowest case, in which the
/// keys get sorted, and lets a write visit about a million of them.
const VISIT_BYTES: usize = 64;
/// We cache a range at an old revision if it took at least this many changes to reconstruct.
/// Cheaper ones are not worth a slot. The number is arbitrary.
const MIN_CACHED_CHANGES: u64 = 1000;
/// The values of a range lie all over the file, so we read those of a large one on several threads.
/// That helps even with few cores, because the disk can work on several reads at once.
const MAX_READ_THREADS: usize = 4;
/// Reading this many values takes several times as long as starting a thread.
const MIN_VALUES_PER_THREAD: usize = 100;

/// Limits the size of a request's response, and how much else it may read.
#[derive(Debug)]
pub(crate) struct Allowance {
    response_bytes: usize,
    max_response: usize,
    /// How many more bytes may be read, apart from those in the response.
    reads_left: usize,
    /// A write must cost the same on all nodes, so it may not use a cache that only some of them
    /// have.
    is_write: bool,
}

impl Entry {
    /// An upper bound on the size of this entry and its key in a response.
    pub(crate) fn response_bytes(&self, key: &[u8], with_value: bool) -> usize {
        let value_bytes = if with_value { self.value_bytes } else { 0 };
        // In protobuf, each field starts with a tag of one byte and a varint. That is either the
        // number itself, or a length: of the key, of the value, and of the `KeyValue` around them.
        let numbers = [self.created, self.modified, self.version, self.lease].map(|it| it as u64);
        let lengths = [key.len(), value_bytes, key.len() + value_bytes].map(|it| it as u64);
        let fields = numbers.into_iter().chain(lengths).map(|it| 1 + encoded_len_varint(it));
        fields.sum::<usize>() + key.len() + value_bytes
    }

    /// Combines this entry with its key and value into the form that clients see.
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

impl Allowance {
    /// Allows a response of `max_response` bytes, and `max_reads` bytes of other work.
    pub(crate) fn new(max_response: usize, max_reads: usize) -> Allowance {
        Allowance { response_bytes: 0, max_response, reads_left: max_reads, is_write: false }
    }

    /// Like [`new`](Self::new), for a transaction that every node applies.
    pub(super) fn for_write(max_response: usize, max_reads: usize) -> Allowance {
        Allowance { is_write: true, ..Allowance::new(max_response, max_reads) }
    }

    /// Whether the response has room for `bytes` more.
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

/// Whether `number` is within the inclusive bounds, where 0 means no bound.
fn is_between(number: i64, least: i64, greatest: i64) -> bool {
    number >= least && (greatest == 0 || number <= greatest)
}

fn passes_filter(request: &RangeRequest, entry: &Entry) -> bool {
    is_between(entry.modified, request.min_mod_revision, request.max_mod_revision)
        && is_between(entry.created, request.min_create_revision, request.max_create_revision)
}

/// How many of the `count` keys in a request's range [`select`] may have to visit.
fn visits(request: &RangeRequest, count: usize, limit: usize) -> usize {
    let can_stop_early = request.sort_target() == SortTarget::Key && !request.has_filter();
    if can_stop_early { count.min(limit) } else { count }
}

impl RangeRequest {
    /// Refuses a sort order or target that we do not know.
    pub(crate) fn check_sorting(&self) -> Result<(), Refusal> {
        if !SortOrder::is_valid(self.sort_order) || !SortTarget::is_valid(self.sort_target) {
            return refuse(Code::InvalidArgument, "etcdserver: invalid sort option");
        }
        Ok(())
    }

    /// Whether the request filters keys by their revisions.
    pub(crate) fn has_filter(&self) -> bool {
        let modified = [self.min_mod_revision, self.max_mod_revision];
        let created = [self.min_create_revision, self.max_create_revision];
        modified != [0, 0] || created != [0, 0]
    }
}

/// Sorts stably, in the direction that the request asks for.
fn sort<T, K: Ord>(items: &mut [T], request: &RangeRequest, by: impl Fn(&T) -> K) {
    match request.sort_order() {
        SortOrder::Descend => items.sort_by_key(|item| std::cmp::Reverse(by(item))),
        _ => items.sort_by_key(by),
    }
}

/// Filters and sorts the keys with these `ranks` as the request asks. The result may be longer than
/// `limit`. Sorting by value needs the disk, so that is left to the caller.
fn select<'a>(
    keys: &'a Keys, ranks: Range<usize>, request: &RangeRequest, limit: usize,
) -> Vec<(&'a [u8], &'a Entry)> {
    let is_wanted = |(_, entry): &(&[u8], &Entry)| passes_filter(request, entry);
    // Taking one more than the limit tells us whether to set `more`.
    let needed = limit.saturating_add(1);
    let number: fn(&Entry) -> i64 = match request.sort_target() {
        SortTarget::Key if request.sort_order() == SortOrder::Descend => {
            // The index only iterates forwards, and looking up each rank would be much slower.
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
    /// Looks up a key's current entry.
    pub fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key)
    }

    /// The keys in a range, in order.
    pub(crate) fn span(&self, span: Span) -> Iter<'_> {
        span.of(&self.keys)
    }

    /// Reads the value of an entry that came from this store or from one of its changes.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt.
    pub fn value(&self, entry: &Entry) -> Result<Bytes, DiskError> {
        self.history.value(entry)
    }

    /// Reads an entry's value, and returns the key-value pair as clients see it.
    pub(crate) fn key_value(&self, key: &[u8], entry: &Entry) -> Result<KeyValue, DiskError> {
        Ok(entry.with_value(key, self.value(entry)?))
    }

    /// Like [`key_value`](Self::key_value) for many keys. Fails before reading any value if they do
    /// not fit into the `allowance`.
    pub(crate) fn key_values(
        &self, keys: &[(&[u8], &Entry)], with_values: bool, allowance: &mut Allowance,
    ) -> Result<Vec<KeyValue>, Error> {
        allowance.add_to_response(
            keys.iter().map(|(key, entry)| entry.response_bytes(key, with_values)).sum(),
        )?;
        if !with_values {
            // etcd answers from its index here, which does not know the leases.
            let kvs = keys.iter().map(|(key, entry)| entry.with_value(key, Bytes::new()));
            return Ok(kvs.map(|kv| KeyValue { lease: 0, ..kv }).collect());
        }
        let read = |keys: &[(&[u8], &Entry)]| -> Result<Vec<KeyValue>, DiskError> {
            keys.iter().map(|(key, entry)| self.key_value(key, entry)).collect()
        };
        if keys.len() < 2 * MIN_VALUES_PER_THREAD {
            return Ok(read(keys)?);
        }
        let threads = MAX_READ_THREADS.min(keys.len() / MIN_VALUES_PER_THREAD);
        let (own, others) = keys.split_at(keys.len() / threads);
        thread::scope(|scope| {
            let parts = others.chunks(others.len().div_ceil(threads - 1));
            let spawn = |part| thread::Builder::new().spawn_scoped(scope, move || read(part));
            let helpers: Vec<_> = parts.clone().map(spawn).collect();
            let mut kvs = read(own)?;
            for (part, helper) in parts.zip(helpers) {
                // If the system had no thread for us, we read that part ourselves.
                let result = helper.ok().and_then(|helper| helper.join().ok());
                kvs.extend(result.unwrap_or_else(|| read(part))?);
            }
            Ok(kvs)
        })
    }

    /// Answers a range request, at the current revision or an old one.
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

    /// Returns the first `limit` of `keys`, ordered by value. We have to read all their values, but
    /// hold no more than twice `limit` of them at a time.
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

    /// Returns an index in which the keys in `span` are as they were at `revision`, where 0 means
    /// now. Keys outside `span` may be from any revision.
    ///
    /// This reads all changes since `revision`, unless the result is still in the cache.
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
        // A single key that has not changed since then needs no history.
        if span.end.is_empty() && self.get(span.start).is_some_and(|it| it.modified <= revision) {
            return Ok(self.keys.clone());
        }
        let first = self.history.sequence_of(revision + 1)?;
        let changes = self.history.end() - first;
        // We charge for these even if the cache then spares us from reading them. Overestimating is
        // safe, and usually just moves the read to a blocking thread.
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
