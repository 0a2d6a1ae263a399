//! The user's side of durability: one load at the start, and then one save for all changes that a
//! replica makes at once.

use crate::message::*;
use std::{io, sync::Arc};

/// What must be saved together.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Change<T, D = Vec<u8>> {
    /// The current term.
    pub term: Term,
    /// The replica that got this replica's vote in that term.
    pub voted_for: Option<ReplicaID>,
    /// The last entry that is not needed any more. Remove it and all entries before it, but remember
    /// its term and index.
    pub base: LogId,
    /// The configuration of the cluster at `base`.
    pub membership: Arc<Membership>,
    /// The index of the first one of `entries`. They replace all saved entries from here on.
    pub first: Index,
    /// New entries.
    pub entries: Vec<Entry<T>>,
    /// If there is a snapshot here, it replaces the previous one.
    pub snapshot: Option<Snapshot<D>>,
}

/// Keeps what a replica must remember after a crash.
///
/// Both methods are called by the thread that runs [`Replica::start`](crate::Replica::start), with
/// no mutex locked. After an error the replica stops and returns it, and does not use the storage
/// again.
///
/// A [`Change`] says: forget all entries up to `base`, and replace all entries from `first` on by `entries`.
/// This storage does that in memory. One for a disk does the same with a file:
///
/// ```
/// use little_raft::{Change, Storage};
/// use std::io;
///
/// struct MemoryStorage {
///     saved: Option<Change<String>>,
/// }
///
/// impl Storage<String> for MemoryStorage {
///     fn load(&mut self) -> io::Result<Option<Change<String>>> {
///         Ok(self.saved.clone())
///     }
///
///     fn save(&mut self, mut change: Change<String>) -> io::Result<()> {
///         if let Some(saved) = self.saved.take() {
///             // Old entries stay if they are after the new base, and before the new entries.
///             let mut entries = Vec::new();
///             for (index, entry) in (saved.first..).zip(saved.entries) {
///                 if change.base.index < index && index < change.first {
///                     entries.push(entry);
///                 }
///             }
///             entries.append(&mut change.entries);
///             change.entries = entries;
///             change.snapshot = change.snapshot.or(saved.snapshot);
///         }
///         // All entries after the base are here now.
///         change.first = change.base.index + 1;
///         self.saved = Some(change);
///         Ok(())
///     }
/// }
/// ```
pub trait Storage<T, D = Vec<u8>>: Send {
    /// Everything that was saved, put together to one change: the latest term and vote, the latest `base`
    /// with all entries after it, and the latest snapshot. `first` is the index after `base`. Returns `None`
    /// if nothing was ever saved. Called once, before the first save.
    ///
    /// # Errors
    /// If anything that was saved is missing or damaged. Never return only a part of it.
    fn load(&mut self) -> io::Result<Option<Change<T, D>>>;

    /// Makes the change durable before it returns. If the machine crashes meanwhile, either the
    /// whole change is durable or nothing of it.
    ///
    /// # Errors
    /// If it is not certain that the change is durable.
    fn save(&mut self, change: Change<T, D>) -> io::Result<()>;
}
