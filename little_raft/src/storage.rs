//! The user's side of durability: one load at the start, and then one atomic write for all that has
//! changed in an iteration of the replica's loop.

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
    /// The replica that got this replica's vote in that term.
    pub voted_for: Option<ReplicaID>,
    /// The last compacted entry. Remove it and all entries before it, but keep its term and index.
    pub base: LogId,
    /// The membership at `base`.
    pub membership: Arc<Membership>,
    /// The index of the first one of `entries`. They replace all stored entries from here on.
    pub first: Index,
    /// New entries.
    pub entries: Vec<Entry<T>>,
    /// If there is a snapshot here, it replaces the previous one.
    pub snapshot: Option<Snapshot<D>>,
}

/// Keeps what a replica must remember after a crash. `little_raft_disk` has a write-ahead log.
///
/// Both methods are called by the thread that runs [`Replica::start`](crate::Replica::start), with
/// no mutex locked. After an error the replica stops and returns it, and does not use the storage
/// again.
///
/// A [`LogUpdate`] says: forget all entries up to `base`, and replace all entries from `first` on
/// by `entries`. This storage does that in memory. One for a disk does the same with a file:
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
    /// All updates that were persisted, merged into the one update that has the same effect on an
    /// empty storage: the latest term and vote, the latest `base` with all entries after it, and
    /// the latest snapshot. Returns `None` if there were none. Called once, before `persist`.
    ///
    /// # Errors
    /// If anything that was persisted is missing or corrupt. Never return only a part of it.
    fn load(&mut self) -> io::Result<Option<LogUpdate<T, D>>>;

    /// Makes the update durable before it returns, which on a disk takes an fsync. If the machine
    /// crashes meanwhile, either the whole update is durable or nothing of it.
    ///
    /// # Errors
    /// If it is not certain that the update is durable.
    fn persist(&mut self, update: LogUpdate<T, D>) -> io::Result<()>;
}
