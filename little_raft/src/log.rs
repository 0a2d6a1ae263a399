//! The log of one replica, and the trait that connects it to your disk.
//!
//! Entries are appended on the right, become durable, get covered by a snapshot, and are eventually
//! dropped on the left. We keep the entries between the previous snapshot and the latest one, so
//! that a follower that is only slightly behind can catch up without downloading a snapshot.
//!
//! ```text
//!            base          snapshot         durable         last
//!             |               |                |             |
//!  compacted  | kept for slow | in no snapshot | not durable |
//!             | followers     | yet            | yet         |
//! ```
//!
//! The replica loads its state from the [`Storage`] once at startup. After that, it persists
//! everything that changed in an iteration of its loop with one atomic write.

use {crate::*, std::cell::Cell, std::collections::*, std::io, std::sync::Arc};

/// The entries that a replica holds, and the latest snapshot of its state machine.
#[derive(Clone, Debug)]
pub struct Log<T, D> {
    /// The last entry that was compacted, that is, dropped from the front of the log.
    pub base: LogId,
    /// The entries after the base.
    entries: VecDeque<Entry<T>>,
    /// The membership in effect at the base and all later ones, keyed by the index at which each
    /// took effect. The first one may come from an entry that has since been compacted.
    memberships: BTreeMap<Index, Arc<Membership>>,
    /// The latest snapshot. It ends at the base or at a later entry.
    pub snapshot: Option<Snapshot<D>>,
    /// The log is durable up to this index, or 0 if no part of it has been persisted yet.
    pub durable: Index,
}

impl<T: Clone, D> Log<T, D> {
    /// Creates a log with no entries after `base`.
    pub fn new(base: LogId, membership: Arc<Membership>, snapshot: Option<Snapshot<D>>) -> Self {
        let memberships = BTreeMap::from([(base.index, membership)]);
        Log { base, entries: VecDeque::new(), memberships, snapshot, durable: 0 }
    }

    /// The id of the last entry, or the base if there are no entries.
    pub fn last(&self) -> LogId {
        let term = self.entries.back().map_or(self.base.term, |entry| entry.term);
        LogId { term, index: self.base.index + self.entries.len() }
    }

    /// The entry at an index. `None` if it was compacted, or does not exist yet.
    pub fn entry(&self, index: Index) -> Option<&Entry<T>> {
        self.entries.get(index.checked_sub(self.base.index + 1)?)
    }

    /// The id of the entry at `index`. Unlike [`entry`](Self::entry), this also works for the base.
    pub fn id(&self, index: Index) -> Option<LogId> {
        // The base itself is not among the entries.
        let id = self.entry(index).map(|entry| LogId { term: entry.term, index });
        if index == self.base.index { Some(self.base) } else { id }
    }

    /// Whether the log has this entry, and therefore everything before it as well (§5.3).
    pub fn contains(&self, id: LogId) -> bool {
        self.id(id.index) == Some(id)
    }

    /// Whether the log has this entry, or could have had it before compaction. We no longer know
    /// the terms of compacted entries, only that none is greater than the base's.
    pub fn contains_or_compacted(&self, id: LogId) -> bool {
        self.contains(id) || (id.index < self.base.index && id.term <= self.base.term)
    }

    /// Adds an entry at the end.
    pub fn append(&mut self, entry: Entry<T>) {
        // We copy the membership instead of sharing the entry's `Arc`. Replicas in one process
        // share their entries, and each status clones this `Arc`, so their threads would contend
        // for its reference count.
        let membership = entry.membership.as_deref().cloned().map(Arc::new);
        self.memberships.extend(Some(self.last().index + 1).zip(membership));
        self.entries.push_back(entry);
    }

    /// Removes the entry at `first` and all entries after it.
    pub fn truncate(&mut self, first: Index) {
        self.entries.truncate(first - self.base.index - 1);
        self.memberships.retain(|since, _| *since < first);
        self.durable = self.durable.min(first - 1);
    }

    /// Returns the entries from `first` on, stopping once they hold `max_batch` transitions or
    /// more.
    pub fn entries_from(&self, first: Index, max_batch: usize) -> Vec<Entry<T>> {
        let total = Cell::new(0);
        let fits = |it: &&Entry<T>| total.replace(total.get() + it.transitions.len()) < max_batch;
        (first..).map_while(|index| self.entry(index)).take_while(fits).cloned().collect()
    }

    /// The membership in effect, which is the latest one in the log, committed or not (§6).
    pub fn membership(&self) -> &Arc<Membership> {
        self.memberships.values().next_back().expect("the base has a membership")
    }

    /// The membership that was in effect at `index`, which must not be before the base.
    pub fn membership_at(&self, index: Index) -> &Arc<Membership> {
        &self.memberships[&self.membership_index(index)]
    }

    /// The index of the entry that set the membership in effect at `index`.
    pub fn membership_index(&self, index: Index) -> Index {
        self.memberships.range(..=index).next_back().map_or(self.base.index, |(first, _)| *first)
    }

    /// The membership that was in effect at `index`, followed by all later ones.
    pub fn memberships_from(&self, index: Index) -> impl Iterator<Item = &Arc<Membership>> {
        self.memberships.range(self.membership_index(index)..).map(|(_, membership)| membership)
    }

    /// The id of the last entry in the snapshot, or term 0 and index 0 if there is no snapshot.
    pub fn snapshot_last(&self) -> LogId {
        self.snapshot.as_ref().map_or(LogId::default(), Snapshot::last)
    }

    /// Stores a new snapshot, and compacts the log up to the *previous* one. That leaves the
    /// entries between the two for followers that are slightly behind.
    pub fn compact(&mut self, snapshot: Snapshot<D>) {
        let previous = self.snapshot_last();
        self.entries.drain(..previous.index - self.base.index);
        // Keep the membership that is in effect at the new base, and all later ones.
        self.memberships = self.memberships.split_off(&self.membership_index(previous.index));
        self.base = previous;
        self.snapshot = Some(snapshot);
    }
}

/// Stores what a replica must remember across a crash. `little_raft_cluster::storage::DiskStorage`
/// implements this as a write-ahead log.
///
/// Both methods are called on the thread that runs [`Replica::start`](crate::Replica::start), with
/// no mutex held. If one of them fails, the replica stops, returns the error, and never uses the
/// storage again.
///
/// A [`LogUpdate`] tells you to forget all entries up to `base`, and to replace all entries from
/// `first` on with `entries`. The following storage does that in memory, and a real one does the
/// same with a file:
///
/// ```
/// use little_raft::{LogUpdate, Storage};
/// use std::io;
///
/// struct MemoryStorage {
///     merged: Option<LogUpdate<String>>,
/// }
///
/// impl Storage<String> for MemoryStorage {
///     fn load(&mut self) -> io::Result<Option<LogUpdate<String>>> {
///         Ok(self.merged.clone())
///     }
///
///     fn persist(&mut self, mut update: LogUpdate<String>) -> io::Result<()> {
///         if let Some(earlier) = self.merged.take() {
///             // Old entries stay if they are after the new base, and before the new entries.
///             let mut entries = Vec::new();
///             for (index, entry) in (earlier.first..).zip(earlier.entries) {
///                 if update.base.index < index && index < update.first {
///                     entries.push(entry);
///                 }
///             }
///             entries.append(&mut update.entries);
///             update.entries = entries;
///             update.snapshot = update.snapshot.or(earlier.snapshot);
///         }
///         // All entries after the base are here now.
///         update.first = update.base.index + 1;
///         self.merged = Some(update);
///         Ok(())
///     }
/// }
/// ```
pub trait Storage<T, D = Vec<u8>>: Send {
    /// Returns all updates persisted so far, merged into a single update that would have the same
    /// effect on an empty storage. It contains the latest term and vote, the latest `base` with all
    /// entries after it, and the latest snapshot. Returns `None` if nothing was ever persisted.
    /// Called once, before the first `persist`.
    ///
    /// # Errors
    /// Fail if anything that was persisted is missing or corrupt. Never return just a part of it.
    fn load(&mut self) -> io::Result<Option<LogUpdate<T, D>>>;

    /// Makes the update durable before returning, which on a disk means an fsync. If the machine
    /// crashes in the middle, either all of the update must survive or none of it. Don't reject an
    /// update whose `term` is 0 although its entries have later terms. A replica that started empty
    /// persists the term 0 until it has caught up.
    ///
    /// # Errors
    /// Fail unless you are certain that the update is durable.
    fn persist(&mut self, update: LogUpdate<T, D>) -> io::Result<()>;

    /// Receives the result of [`Cluster::get_encodings`](crate::Cluster::get_encodings) in each
    /// iteration, before any `persist`.
    fn register_encodings(&mut self, _encodings: Box<dyn std::any::Any>) {}
}
