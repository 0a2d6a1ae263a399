//! The trait for an object that your program owns, such as an embedded database.

use super::command::Encode;
use super::error::{Error, StoreError, StoreResult};
use super::loss_mark::without_loss_mark;
use super::mark::Origin;
use super::scan::{Order, Scan, hash_value};
use super::snapshot_writer::{Encoder, SnapshotWriter};
use super::state::State;
use bytes::Bytes;
use little_raft::{LogId, ReplicaID, Term};
use little_raft_codec::{decode, digest_exactly, digest_in_any_order};
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::fmt::{self, Display};
use std::io::{self, ErrorKind, Read};
use std::marker::PhantomData;
use std::path::PathBuf;

/// An object that is changed by commands, and that we never clone or replace. A store may have
/// files, caches and channels, be larger than memory, and take its time: it gets a thread of its
/// own, so it never holds up a heartbeat. For a plain value, implement [`State`] instead, which
/// makes the value a `Store` too.
///
/// ```
/// use little_raft_cluster::testing::TestCluster;
/// use little_raft_cluster::{Batch, SnapshotWriter, Store, StoreResult};
/// use std::io::Read;
/// use std::sync::mpsc::{Sender, channel};
///
/// struct Counter { value: u64, watcher: Sender<u64> }
///
/// impl Store for Counter {
///     type Command = u64;
///     type Outcome = u64;
///
///     fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
///         batch.for_each(|amount, _term| {
///             self.value = self.value.saturating_add(amount);
///             let _ = self.watcher.send(self.value);
///             Ok(self.value)
///         })?;
///         Ok(())
///     }
///
///     fn snapshot(&self) -> StoreResult<SnapshotWriter> {
///         let value = self.value;
///         Ok(SnapshotWriter::new(move |to| Ok(to.write_all(&value.to_le_bytes())?)))
///     }
///
///     fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
///         let mut bytes = [0; 8];
///         from.read_exact(&mut bytes)?;
///         self.value = u64::from_le_bytes(bytes);
///         Ok(())
///     }
/// }
///
/// let (watcher, values) = channel();
/// let cluster = TestCluster::with(3, move |_| Ok(Counter { value: 0, watcher: watcher.clone() }));
/// assert_eq!(cluster.submit(42)?, 42);
/// assert_eq!(values.recv(), Ok(42));
/// # Ok::<(), little_raft_cluster::Error>(())
/// ```
///
/// # Restarts
///
/// With just these three methods, a replica takes a snapshot whenever it compacts its log. At each
/// start, it restores the latest snapshot and applies the rest of the log again, so your store
/// needs neither transactions nor fsyncs. If your store does have transactions and fsyncs, store
/// each batch's [`Position`], and implement [`committed`](Self::committed) and
/// [`sync`](Self::sync). Then a start continues where the store left off, and a snapshot is only
/// taken for a backup, or for a replica that is too far behind.
///
/// Either way, an effect outside of the store, like the message above, is repeated when a command
/// is applied again, and skipped when a snapshot takes the place of a command.
///
/// Methods that change the store never run on a thread of yours, so they may call `block_on`.
///
/// # Errors
///
/// If a method fails or panics, this replica stops and hides its store, and the other replicas
/// carry on. Nothing is lost, because the log still has the command. Drop the
/// [`Handle`](crate::Handle), open the store again, and start the replica once the cause is gone.
/// The exceptions are a failure to take a snapshot, which we retry later, and the error
/// [`outdated`]. A leader hands over if its store has been stuck, behind or unable to take a
/// snapshot for ten election timeouts, and another voter's has not.
#[diagnostic::on_unimplemented(note = "for a plain value, implement `State`")]
pub trait Store: Send + Sync + 'static {
    /// The commands that change the store: any type with serde's two traits, or your own
    /// [`Encode`].
    type Command: Encode;

    /// What [`Handle::submit`](crate::Handle::submit) returns to the caller. Each replica computes
    /// the outcome for its own callers, so it is never serialized.
    type Outcome: Send + 'static;

    /// The fields that you have removed from a command on purpose, as for
    /// [`State::UNCHECKED_FIELDS`].
    const UNCHECKED_FIELDS: &[&str] = &[];

    /// Not part of the public API. It is set for a [`State`].
    #[doc(hidden)]
    const IS_VALUE: bool = false;

    /// Not part of the public API. It is set if each view of the store is a copy of all its data.
    #[doc(hidden)]
    const IS_IN_MEMORY: bool = Self::IS_VALUE;

    /// Applies the commands that are waiting. Begin a transaction, call [`Batch::for_each`], and commit.
    /// Nobody reads the store meanwhile, and callers only get their outcomes once `apply` has
    /// succeeded.
    ///
    /// The result must be deterministic, and **each replica forms its own batches.** So a command
    /// has to see what the earlier commands in its batch have written. A batch may be empty, and
    /// you still have to commit its position. No batch needs an fsync, because we call
    /// [`sync`](Self::sync) for that.
    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()>;

    /// Freezes a view of all data, for example by beginning a read transaction. Another thread then
    /// writes that view, while further commands or even a restore go on, so **the closure must not
    /// look at the live data.** Several views of different ages may be open, and they end in any
    /// order. Commands wait while this method runs. The view must have everything that was applied.
    /// If the view borrows from your database, use [`SnapshotWriter::borrowing`].
    ///
    /// Every release that runs in your group has to be able to restore the result.
    fn snapshot(&self) -> StoreResult<SnapshotWriter>;

    /// Not part of the public API. Unlike `snapshot`, this may use the streaming encoder.
    #[doc(hidden)]
    fn snapshot_with(&self, _encoder: Encoder) -> StoreResult<SnapshotWriter> {
        self.snapshot()
    }

    /// Replaces **all** data with the content of a snapshot, which has passed its checksum. You may
    /// do that in several transactions. If the restore is interrupted, nobody sees the store until
    /// another restore has succeeded.
    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()>;

    /// Like [`restore`](Self::restore), but for [`backup::restore`](crate::backup::restore) and
    /// [`Handle::bootstrap_from`](crate::Handle::bootstrap_from). Override this method if a new
    /// group needs more than the old data, such as a higher revision. All initial members have to
    /// arrive at the same result.
    fn restore_backup(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        self.restore(from)
    }

    /// The position that [`Batch::for_each`] has returned for the latest committed batch. **A crash
    /// must leave the data and the position exactly as they were after some batch,** unless it
    /// interrupts a restore. `None` if the store is new, or keeps no position. Fail with [`outdated`]
    /// if this build cannot use the store's data.
    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(None)
    }

    /// Makes **all batches and restores so far** survive a power cut, because we may compact the log
    /// next. A store that keeps its position has to implement this, and its replica stops at the
    /// first start if it does not. If each of your commits is durable anyway, return `Ok(())`.
    ///
    /// Use your database's own sync call if it has one, because **a commit that changes nothing may
    /// make no fsync.** With SQLite in WAL mode, set `synchronous = FULL`, increase a counter in a
    /// table, and go back to `NORMAL`. `PRAGMA wal_checkpoint` is no substitute: while a view is
    /// open, it can succeed without having synced the latest commits.
    /// `testing/findings/sqlite-unchanged-row-skips-fsync.sh` shows why the counter has to change.
    fn sync(&mut self) -> StoreResult<()> {
        match self.committed()? {
            Some(_) => Err("a store that keeps its position has to implement `Store::sync`".into()),
            None => Ok(()),
        }
    }

    /// The files or directories without which a store that keeps its position would start empty.
    /// Open files keep working after they were deleted, so we look for these paths every few
    /// seconds. If a path is gone, we warn, and save the data in a snapshot, which the next start
    /// restores.
    fn files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// The most bytes of disk space that a snapshot would take right now, including any temporary
    /// files. The replica [warns](crate::health::Health::warnings) while its disk lacks that space. It
    /// asks up to ten times a second while the store changes, and commands wait meanwhile.
    ///
    /// With `None`, we go by the size of the [`files`](Self::files) or, if there are none, of the
    /// latest snapshot or [`Scan::of_snapshot`]. So implement this if you have neither files nor such a
    /// scan, or if your files are compressed or have many free pages.
    fn snapshot_space(&self) -> Option<u64> {
        None
    }

    /// Not part of the public API. Does one short step of work that only concerns this replica, such
    /// as shrinking a file, and returns whether there is more. We call it after changes.
    #[doc(hidden)]
    fn maintain(&self) -> StoreResult<bool> {
        Ok(false)
    }

    /// A hash of the data, which must be the same for stores that have applied the same commands,
    /// whether or not they have restored a snapshot on the way, and **in every release.** Without
    /// a digest or a [`scan`](Self::scan), a replica that differs is not
    /// [noticed](crate::Config::consistency_check_interval). With one, a replica that has started or
    /// restored a snapshot holds its calls until it has been compared with the others.
    ///
    /// Commands wait while this runs, so a large store should keep a running hash, such as the sum
    /// of the hashes of its rows. The initial members also compare their digests at the bootstrap.
    /// Without a digest, they only check that their snapshots have the same bytes in some order.
    /// Either way, they all start from the first member's data.
    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok(None)
    }

    /// Like [`digest`](Self::digest), for a store that has to read all its data to compute a hash.
    /// This method freezes a view as [`snapshot`](Self::snapshot) does, and another thread hashes
    /// the view while the commands go on. If the scan fails, we warn, and try again later. A replica
    /// that has yet to be compared refuses calls with [`Error::ScanFailed`] meanwhile, unless the
    /// scan fails at every member that is up.
    ///
    /// A running digest still matches after rows were lost. So if you have both a digest and a
    /// scan, **they must give the same hash,** and we check that after a start, now and then, and
    /// [on request](crate::Handle::check_consistency). If the hashes differ, we warn and go by the
    /// scan.
    fn scan(&self) -> StoreResult<Option<Scan>> {
        Ok(None)
    }

    /// Not part of the public API. Unlike `scan`, this hashes a [`State`] as it is, in one pass.
    #[doc(hidden)]
    fn scan_directly(&self, _order: Order) -> StoreResult<Option<Scan>> {
        self.scan()
    }

    /// Not part of the public API. A digest of a [`State`] that even covers the names of its types.
    /// With `in_order`, it also covers the order of lists, and therefore of `HashSet`s.
    #[doc(hidden)]
    fn digest_of_value(&self, _in_order: bool) -> Option<u64> {
        None
    }

    /// What to call a command when we tell the operator that it is stuck, or kills its replica.
    fn name_of(_command: &Self::Command) -> Option<&'static str> {
        None
    }
}

/// The commands for one transaction of a [`Store`].
pub struct Batch<'a, S: ?Sized> {
    source: &'a mut dyn CommandSource,
    is_complete: &'a mut bool,
    store: PhantomData<S>,
}

/// The outcome of a command. Its caller's [`Pending`](crate::Pending) knows the type.
pub(crate) type AnyOutcome = Box<dyn Any + Send>;

/// Our side of a [`Batch`].
pub(crate) trait CommandSource {
    fn next(&mut self) -> Option<(Bytes, Term)>;
    /// The place in the log of the command that `next` returned last. `on_name` and `on_outcome`
    /// refer to the same command.
    fn origin(&self) -> Origin {
        Origin::NONE
    }
    fn on_name(&mut self, name: &'static str);
    fn on_outcome(&mut self, outcome: AnyOutcome);
    /// Only fails in the audit, which uses that to interrupt a batch.
    fn finish(&mut self) -> StoreResult<Position>;
}

impl<S: Store> Batch<'_, S> {
    /// Calls `execute` with each command and its term, and keeps the outcomes for the callers. To
    /// refuse a command, say so in its outcome. Only fail for a local problem, such as a disk
    /// error. Returns the position that belongs in the same transaction, if your store keeps its
    /// position.
    ///
    /// The term is the one in which a leader appended the command, and is the same at every
    /// replica. A task that runs at the leader can put [its own term](crate::health::Update::term)
    /// into its commands, so that you can ignore those commands if that leader has been deposed in
    /// the meantime.
    ///
    /// # Errors
    /// The error from `execute`, or [`outdated`] if a command cannot be decoded. Return the error,
    /// and don't commit.
    pub fn for_each(
        self, mut execute: impl FnMut(S::Command, Term) -> StoreResult<S::Outcome>,
    ) -> StoreResult<Position> {
        while let Some((bytes, term)) = self.source.next() {
            let command = Encode::decode(&bytes, S::UNCHECKED_FIELDS).map_err(outdated)?;
            if let Some(name) = S::name_of(&command) {
                self.source.on_name(name);
            }
            let outcome = self.source.origin().enter(|| execute(command, term))?;
            self.source.on_outcome(Box::new(outcome));
        }
        let position = self.source.finish()?;
        *self.is_complete = true;
        Ok(position)
    }

    pub(crate) fn apply(store: &mut S, source: &mut dyn CommandSource) -> StoreResult<()> {
        let mut is_complete = false;
        store.apply(Batch { source, is_complete: &mut is_complete, store: PhantomData })?;
        if !is_complete {
            return Err("`apply` has to call `Batch::for_each`, and to return its error".into());
        }
        Ok(())
    }
}

impl<S> fmt::Debug for Batch<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").finish_non_exhaustive()
    }
}

#[diagnostic::do_not_recommend]
impl<S: State> Store for S {
    type Command = <S as State>::Command;
    type Outcome = <S as State>::Outcome;

    const UNCHECKED_FIELDS: &[&str] = <S as State>::UNCHECKED_FIELDS;
    const IS_VALUE: bool = true;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        batch.for_each(|command, _| Ok(State::apply(self, command))).map(drop)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        self.snapshot_with(Encoder::Buffered)
    }

    fn snapshot_with(&self, encoder: Encoder) -> StoreResult<SnapshotWriter> {
        Ok(SnapshotWriter::of_value(self, encoder))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let encoded = without_loss_mark(&bytes);
        *self = decode(encoded, <S as State>::UNCHECKED_FIELDS).map_err(outdated)?;
        Ok(())
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        if S::CLONES_ARE_INDEPENDENT {
            return Ok(Some(Scan::of_value(self.clone())));
        }
        Ok(Some(Scan::of_live_value(self, None)))
    }

    fn scan_directly(&self, order: Order) -> StoreResult<Option<Scan>> {
        if S::CLONES_ARE_INDEPENDENT {
            let copy = self.clone();
            return Ok(Some(Scan::later(move || Scan::finished(hash_value(&copy, order)))));
        }
        Ok(Some(Scan::finished(hash_value(self, order))))
    }

    fn digest_of_value(&self, in_order: bool) -> Option<u64> {
        if in_order { digest_exactly(self).ok() } else { digest_in_any_order(self).ok() }
    }
}

/// The error for [`Store::apply`] or [`Store::restore`] if a later release has written something
/// that this release does not understand. Rather than stop, the replica becomes
/// [outdated](Error::Outdated): it refuses calls, but still stores the log and votes.
pub fn outdated(reason: impl Display) -> StoreError {
    Box::new(Error::Outdated(reason.to_string().into()))
}

/// The error for [`Store::apply`] if a command fails here although you know that it has succeeded at
/// another replica, so that this replica's data must differ. The replica then refuses calls with
/// [`Error::DataDiffers`], and still votes. It asks the operator to [replace its data](crate::Handle::replace_data).
pub fn differs(reason: impl Display) -> StoreError {
    Box::new(Error::DataDiffers(reason.to_string()))
}

/// Says how far a [`Store`] has applied the log, and whose log that is. Keep the position as bytes
/// or with serde, and leave it out of your snapshots and digests, because each replica has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub(crate) owner: Owner,
    pub(crate) last: LogId,
    /// How many commands of the entry after `last` the store has also applied. We only split an
    /// entry across batches to find a fatal command.
    pub(crate) commands: usize,
}

/// The replica that a store belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) group: u64,
    /// The first ID that the replica's directory had. Unlike the current ID, the first ID survives
    /// a move to another address.
    pub(crate) replica: ReplicaID,
}

impl Position {
    /// What we commit if a store has no place in any log. No group has the ID 0.
    pub(crate) const NOWHERE: Position =
        Position::after(Owner { group: 0, replica: 0 }, LogId { term: 0, index: 0 });

    /// The position of a store while a backup is being restored into it.
    pub(crate) const RESTORING: Position =
        Position { owner: Owner { group: 0, replica: 1 }, ..Position::NOWHERE };

    pub(crate) const fn after(owner: Owner, last: LogId) -> Position {
        Position { owner, last, commands: 0 }
    }

    /// Whether the store has belonged to a member. Restoring a backup commits positions too, but
    /// those positions belong to no group.
    pub fn is_in_group(self) -> bool {
        self.owner.group != Position::NOWHERE.owner.group
    }

    /// Returns the position as 40 bytes.
    pub fn to_bytes(self) -> Vec<u8> {
        let Position { owner, last, commands } = self;
        let numbers = [
            owner.group,
            owner.replica as u64,
            last.term as u64,
            last.index as u64,
            commands as u64,
        ];
        numbers.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Reads what [`to_bytes`](Self::to_bytes) has returned.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] unless there are 40 bytes.
    pub fn from_bytes(bytes: &[u8]) -> io::Result<Position> {
        let (&[group, replica, term, index, commands], []) = bytes.as_chunks() else {
            let text = format!("a position has 40 bytes, but the store has kept {}", bytes.len());
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        };
        let number = |bytes| u64::from_le_bytes(bytes) as usize;
        let owner = Owner { group: u64::from_le_bytes(group), replica: number(replica) };
        let last = LogId { term: number(term), index: number(index) };
        Ok(Position { owner, last, commands: number(commands) })
    }
}
