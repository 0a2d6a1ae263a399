//! Finds the watches that a change affects, so that a write costs nothing for all the others.
//!
//! A node may have tens of thousands of watches, and testing each against every change would be far
//! too slow. So one task follows the store, looks up each changed key in an [`Index`] of the
//! watched ranges, and wakes only the streams that match.
//!
//! The changes themselves stay in the store's history. A subscriber's inbox only gets their
//! sequence numbers, merged into one range per watch. So a client that stalls costs us two numbers
//! for each of its watches, however far it falls behind.

use crate::database::{Database, Failure};
use crate::lock;
use crate::store::{ChangedKeys, History, Sequence, Span, Store};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem::take;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// For each watch ID, a stretch of the history that contains all its undelivered changes. It may
/// have unrelated changes in between, which the subscriber has to filter out.
pub(crate) type Pending = BTreeMap<i64, Range<Sequence>>;

/// Follows a node's store, and wakes the subscribers that its changes affect.
pub(crate) struct Dispatcher {
    database: Arc<Database>,
    state: Mutex<State>,
}

/// Invariant: every change before `position` is either in the inbox of each watch that it affects,
/// or has already been taken from there.
#[derive(Default)]
struct State {
    position: Sequence,
    access_revision: u64,
    has_stopped: bool,
    index: Index,
    inboxes: HashMap<u64, Inbox>,
    next_inbox: u64,
}

struct Inbox {
    pending: Pending,
    wake: Arc<Notify>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct WatchID {
    inbox: u64,
    watch: i64,
}

/// A [`Span`] that owns its keys.
#[derive(Debug, PartialEq, Eq, Hash)]
struct KeyRange {
    start: Vec<u8>,
    end: Vec<u8>,
}

/// The watched ranges, grouped by the prefix that all keys in a range share. Finding the ranges
/// that contain a key takes one hash lookup for each distinct prefix length. Almost all watches are
/// for one key or one prefix, so few of the candidates turn out not to match.
#[derive(Default)]
struct Index {
    by_prefix: BTreeMap<usize, HashMap<Vec<u8>, HashSet<Arc<KeyRange>>>>,
    watches: HashMap<Arc<KeyRange>, HashSet<WatchID>>,
}

/// The watches of one stream. Dropping the subscription removes them.
pub(crate) struct Subscription {
    dispatcher: Arc<Dispatcher>,
    inbox: u64,
    wake: Arc<Notify>,
    ranges: HashMap<i64, Arc<KeyRange>>,
    _prompt: Option<little_raft_cluster::Subscription>,
}

impl Dispatcher {
    /// Follows the store until the node stops.
    pub(crate) fn start(database: Arc<Database>) -> Arc<Dispatcher> {
        let mut changes = database.follow();
        let dispatcher = Arc::new(Dispatcher { database, state: Mutex::default() });
        let follower = dispatcher.clone();
        tokio::spawn(async move {
            while changes.changed().await.is_ok() {
                let mut state = lock(&follower.state);
                if state.catch_up(&follower.database).is_err() {
                    state.wake_all();
                }
            }
            let mut state = lock(&follower.state);
            state.has_stopped = true;
            state.wake_all();
        });
        dispatcher
    }

    /// The number of watches, counting those of locks and elections.
    pub(crate) fn watches(&self) -> usize {
        lock(&self.state).index.watches.values().map(HashSet::len).sum()
    }

    pub(crate) fn subscribe(self: &Arc<Self>) -> Subscription {
        let wake = Arc::new(Notify::new());
        let _prompt = self.database.stay_prompt();
        let mut state = lock(&self.state);
        let inbox = state.next_inbox;
        state.next_inbox += 1;
        state.inboxes.insert(inbox, Inbox { pending: Pending::new(), wake: wake.clone() });
        Subscription { dispatcher: self.clone(), inbox, wake, ranges: HashMap::new(), _prompt }
    }

    /// Subscribes to the changes in `span` that come after `store`.
    pub(crate) fn follow(self: &Arc<Self>, span: Span, store: &Store) -> Subscription {
        let mut subscription = self.subscribe();
        subscription.add(0, span, store.history().end());
        subscription
    }
}

impl State {
    /// Dispatches all changes up to the latest store, and returns that store.
    fn catch_up(&mut self, database: &Database) -> Result<Arc<Store>, Failure> {
        if self.has_stopped {
            return Err(Failure::Stopped);
        }
        let store = database.store()?;
        if store.access().revision != self.access_revision {
            self.access_revision = store.access().revision;
            self.wake_all();
        }
        let new = self.position..store.history().end();
        self.position = new.end;
        if new.is_empty() || self.index.watches.is_empty() {
            return Ok(store);
        }
        for (range, changes) in self.index.concerned(store.history(), new.start) {
            for id in self.index.watches.get(range).into_iter().flatten() {
                if let Some(inbox) = self.inboxes.get_mut(&id.inbox) {
                    inbox.add(id.watch, changes.clone());
                }
            }
        }
        Ok(store)
    }

    fn wake_all(&self) {
        for inbox in self.inboxes.values() {
            inbox.wake.notify_one();
        }
    }
}

impl Inbox {
    fn add(&mut self, watch: i64, changes: Range<Sequence>) {
        let end = changes.end;
        self.pending.entry(watch).or_insert(changes).end = end;
        self.wake.notify_one();
    }
}

impl KeyRange {
    fn span(&self) -> Span<'_> {
        Span::new(&self.start, &self.end)
    }

    /// A prefix that all keys in the range share.
    fn prefix(&self) -> &[u8] {
        let length = match &self.end[..] {
            [] => self.start.len(),
            [0] => 0,
            end => self.start.iter().zip(end).take_while(|(one, other)| one == other).count(),
        };
        &self.start[..length]
    }
}

impl Index {
    fn insert(&mut self, range: &Arc<KeyRange>, id: WatchID) {
        let prefix = range.prefix();
        let prefixes = self.by_prefix.entry(prefix.len()).or_default();
        prefixes.entry(prefix.to_vec()).or_default().insert(range.clone());
        self.watches.entry(range.clone()).or_default().insert(id);
    }

    fn remove(&mut self, range: &KeyRange, id: WatchID) {
        let Some(watches) = self.watches.get_mut(range) else { return };
        watches.remove(&id);
        if !watches.is_empty() {
            return;
        }
        self.watches.remove(range);
        let prefix = range.prefix();
        let Some(prefixes) = self.by_prefix.get_mut(&prefix.len()) else { return };
        let Some(ranges) = prefixes.get_mut(prefix) else { return };
        ranges.remove(range);
        if ranges.is_empty() {
            prefixes.remove(prefix);
        }
        if prefixes.is_empty() {
            self.by_prefix.remove(&prefix.len());
        }
    }

    /// The watched ranges whose prefix matches `key`. They do not necessarily contain it.
    fn candidates<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a KeyRange> {
        let lengths = self.by_prefix.range(..=key.len());
        let sets = lengths.filter_map(|(length, prefixes)| prefixes.get(&key[..*length]));
        sets.flatten().map(Arc::as_ref)
    }

    /// The watched ranges that contain the key.
    fn ranges_of<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a KeyRange> {
        self.candidates(key).filter(|range| range.span().contains(key))
    }

    /// The watched ranges that the changes starting at `from` affect, each with the stretch of the
    /// history from its first such change to its last.
    fn concerned(&self, history: &History, from: Sequence) -> HashMap<&KeyRange, Range<Sequence>> {
        let mut concerned: HashMap<&KeyRange, Range<Sequence>> = HashMap::new();
        let mut add = |range, changes: Range<Sequence>| {
            let end = changes.end;
            concerned.entry(range).or_insert(changes).end = end;
        };
        let mut next = from;
        for changed in history.changed_keys(from, self.watches.len()) {
            match changed {
                ChangedKeys::One(key) => {
                    for range in self.ranges_of(&key) {
                        add(range, next..next + 1);
                    }
                    next += 1;
                }
                // Looking up millions of deleted keys would hold up the threads that serve clients
                // for seconds. There are fewer ranges than keys, so we look up the ranges instead.
                ChangedKeys::Many(keys) => {
                    for range in self.watches.keys() {
                        let ranks = range.span().ranks(keys);
                        if !ranks.is_empty() {
                            add(
                                range,
                                next + ranks.start as Sequence..next + ranks.end as Sequence,
                            );
                        }
                    }
                    next += keys.len() as Sequence;
                }
            }
        }
        // We could not read some changes, because the node loaded a snapshot or its disk failed.
        // Give them to every watch, so that each runs into the problem and tells its client.
        if next < history.end() {
            for range in self.watches.keys() {
                add(range, next..history.end());
            }
        }
        concerned
    }
}

impl Subscription {
    /// Adds a watch, whose ID must not be in use. It gets the changes starting at `from`.
    pub(crate) fn add(&mut self, watch: i64, span: Span, from: Sequence) {
        let range = Arc::new(KeyRange { start: span.start.to_vec(), end: span.end.to_vec() });
        let mut state = lock(&self.dispatcher.state);
        // Catch up, so that `from` is not ahead of us. If this fails, the next `take` fails too.
        let _ = state.catch_up(&self.dispatcher.database);
        state.index.insert(&range, WatchID { inbox: self.inbox, watch });
        self.ranges.insert(watch, range);
        let missed = from..state.position;
        if !missed.is_empty()
            && let Some(inbox) = state.inboxes.get_mut(&self.inbox)
        {
            inbox.add(watch, missed);
        }
    }

    pub(crate) fn remove(&mut self, watch: i64) {
        let Some(range) = self.ranges.remove(&watch) else { return };
        let mut state = lock(&self.dispatcher.state);
        state.index.remove(&range, WatchID { inbox: self.inbox, watch });
        if let Some(inbox) = state.inboxes.get_mut(&self.inbox) {
            inbox.pending.remove(&watch);
        }
    }

    /// Waits until a change may affect a watch, permissions have changed, or the node has failed.
    pub(crate) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Empties the inbox. Returns the latest store, and the pending changes up to that store.
    pub(crate) fn take(&self) -> Result<(Arc<Store>, Pending), Failure> {
        let mut state = lock(&self.dispatcher.state);
        let store = state.catch_up(&self.dispatcher.database)?;
        let inbox = state.inboxes.get_mut(&self.inbox);
        Ok((store, inbox.map(|inbox| take(&mut inbox.pending)).unwrap_or_default()))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = lock(&self.dispatcher.state);
        for (&watch, range) in &self.ranges {
            state.index.remove(range, WatchID { inbox: self.inbox, watch });
        }
        state.inboxes.remove(&self.inbox);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::request_op::Request as Op;
    use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
    use crate::proto::kv::Command;
    use crate::proto::kv::command::Action;
    use crate::store::own_command;
    use crate::store::{DurableStore, Retention};
    use prost::Message;

    fn write(store: &mut DurableStore, operations: impl IntoIterator<Item = Op>) {
        let success = operations.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        let txn = Action::Txn(TxnRequest { success, ..TxnRequest::default() });
        let command = Command { response_limit: 1 << 20, ..own_command(txn) };
        let retention = Retention { milliseconds: Retention::ANY_AGE, quota_bytes: 1 << 30 };
        store.apply_batch(vec![command.encode_to_vec().into()], retention).unwrap();
    }

    fn put(key: &str) -> Op {
        Op::RequestPut(PutRequest { key: key.to_string().into(), ..PutRequest::default() })
    }

    fn range(start: &[u8], end: &[u8]) -> Arc<KeyRange> {
        Arc::new(KeyRange { start: start.to_vec(), end: end.to_vec() })
    }

    #[test]
    fn the_index_finds_exactly_the_ranges_that_contain_a_key() {
        let keys: [&[u8]; 9] = [b"", b"\0", b"a", b"a\0", b"a/", b"a/b", b"a0", b"ab", b"b"];
        let mut ranges = Vec::new();
        for start in keys {
            ranges.extend(keys.map(|end| range(start, end)));
        }
        let id = WatchID { inbox: 0, watch: 0 };
        let mut index = Index::default();
        for range in &ranges {
            index.insert(range, id);
        }
        while let Some(removed) = ranges.pop() {
            index.remove(&removed, id);
            for key in keys {
                let found: HashSet<_> = index.ranges_of(key).collect();
                let expected = ranges.iter().filter(|range| range.span().contains(key));
                assert_eq!(found, expected.map(Arc::as_ref).collect());
            }
        }
        assert!(index.by_prefix.is_empty() && index.watches.is_empty());
    }

    #[test]
    fn a_large_deletion_is_dispatched_without_looking_at_each_key() {
        let dir = tempfile::TempDir::new().unwrap();
        let mut store = DurableStore::open(dir.path()).unwrap();
        write(&mut store, (0..5000).map(|number| put(&format!("k{number:04}"))));
        let from = store.store().history().end();
        let delete =
            DeleteRangeRequest { key: "k".into(), range_end: "k49".into(), prev_kv: false };
        write(&mut store, [put("a"), Op::RequestDeleteRange(delete), put("z")]);
        assert_eq!(store.store().history().changed_keys(from, 100).count(), 3);

        let keys: [&[u8]; 8] = [b"", b"\0", b"a", b"k", b"k0007", b"k3000", b"k4950", b"z"];
        let mut index = Index::default();
        for start in keys {
            for end in keys {
                index.insert(&range(start, end), WatchID { inbox: 0, watch: 0 });
            }
        }
        // Each further write moves a slice of the deletion to the disk.
        for _ in 0..3 {
            let history = store.store().history();
            let mut expected = HashMap::new();
            for (sequence, change) in (from..).zip(history.slice(from..history.end()).unwrap()) {
                for range in index.ranges_of(&change.unwrap().key) {
                    expected.entry(range).or_insert(sequence..sequence).end = sequence + 1;
                }
            }
            assert_eq!(index.concerned(history, from), expected);
            write(&mut store, [put("b")]);
        }
    }

    #[test]
    fn watches_of_other_keys_are_not_even_looked_at() {
        let mut index = Index::default();
        for watch in 0..1000 {
            let id = WatchID { inbox: 0, watch };
            let name = format!("/pods/{watch:03}");
            index.insert(&range(name.as_bytes(), b""), id);
            index.insert(&range(format!("{name}/").as_bytes(), format!("{name}0").as_bytes()), id);
        }
        assert_eq!(index.candidates(b"/pods/other").count(), 0);
        assert_eq!(index.candidates(b"/pods/007/web").count(), 2);
    }
}
