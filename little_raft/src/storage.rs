//! The trait that connects a replica to your disk. The replica loads its state once at startup.
//! After that, it persists everything that changed in an iteration of its loop with one atomic
//! write.

use crate::{Entry, Index, LogId, Membership, ReplicaID, Snapshot, Term};
use std::{io, sync::Arc};

/// An update of the persistent state, to be written atomically: the hard state (term and vote),
/// entries to append, and how far the log is compacted.
///
/// This struct is exhaustive on purpose. A storage has to act on every field and give it back in
/// [`Storage::load`], so a new field must break its build rather than be lost in the next crash.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogUpdate<T, D = Vec<u8>> {
    /// The current term.
    pub term: Term,
    /// The candidate that this replica voted for in `term`, if any.
    pub voted_for: Option<ReplicaID>,
    /// The last compacted entry. Remove it and all entries before it, but keep its term and index.
    pub base: LogId,
    /// The membership in effect at `base`.
    pub membership: Arc<Membership>,
    /// The index of the first entry in `entries`. Any stored entries from this index on are
    /// replaced.
    pub first: Index,
    /// New entries.
    pub entries: Vec<Entry<T>>,
    /// A new snapshot, which replaces the stored one. `None` means that the stored one stays.
    pub snapshot: Option<Snapshot<D>>,
}

/// Stores what a replica must remember across a crash. `little_raft_disk` implements this as a
/// write-ahead log.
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
    /// crashes in the middle, either all of the update must survive or none of it.
    ///
    /// # Errors
    /// Fail unless you are certain that the update is durable.
    fn persist(&mut self, update: LogUpdate<T, D>) -> io::Result<()>;
}
