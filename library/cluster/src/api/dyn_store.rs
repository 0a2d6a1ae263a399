//! The user's store, with its type erased.
//!
//! Generic code is compiled again for every store, in every program and test. So the rest of the
//! library only sees a [`DynStore`], whose commands are bytes, and whose outcomes are boxed.

use super::error::{StoreResult, to_io};
use super::scan::{Order, Scan, Scanned};
use super::snapshot_writer::{Encoder, SnapshotWriter};
use super::store::{AnyOutcome, Batch, CommandSource, Owner, Position, Store};
use bytes::Bytes;
use little_raft::{LogId, Term};
use little_raft_codec::Fields;
use std::any::Any;
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::slice;

/// The methods of [`Store`] that can be called through a trait object.
pub(crate) trait DynStore: Any + Send + Sync {
    fn apply(&mut self, source: &mut dyn CommandSource) -> io::Result<()>;
    fn snapshot(&self) -> io::Result<SnapshotWriter>;
    fn snapshot_with(&self, encoder: Encoder) -> io::Result<SnapshotWriter>;
    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()>;
    fn restore_backup(&mut self, from: &mut dyn Read) -> io::Result<()>;
    fn committed(&self) -> io::Result<Option<Position>>;
    fn sync(&mut self) -> io::Result<()>;
    fn files(&self) -> Vec<PathBuf>;
    fn snapshot_space(&self) -> Option<u64>;
    fn maintain(&self) -> io::Result<bool>;
    fn digest(&self) -> io::Result<Option<u64>>;
    fn scan(&self) -> io::Result<Option<Scan>>;
    fn scan_directly(&self, order: Order) -> io::Result<Option<Scan>>;
    fn digest_of_value(&self, in_order: bool) -> Option<u64>;
    /// Whether the store is a [`State`](crate::State).
    fn is_value(&self) -> bool;
    fn is_in_memory(&self) -> bool;
    fn unchecked_fields(&self) -> &'static [&'static str];
}

impl<S: Store> DynStore for S {
    fn apply(&mut self, source: &mut dyn CommandSource) -> io::Result<()> {
        Batch::apply(self, source).map_err(to_io)
    }

    fn snapshot(&self) -> io::Result<SnapshotWriter> {
        Store::snapshot(self).map_err(to_io)
    }

    fn snapshot_with(&self, encoder: Encoder) -> io::Result<SnapshotWriter> {
        Store::snapshot_with(self, encoder).map_err(to_io)
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        Store::restore(self, from).map_err(to_io)
    }

    fn restore_backup(&mut self, from: &mut dyn Read) -> io::Result<()> {
        Store::restore_backup(self, from).map_err(to_io)
    }

    fn committed(&self) -> io::Result<Option<Position>> {
        Store::committed(self).map_err(to_io)
    }

    fn sync(&mut self) -> io::Result<()> {
        Store::sync(self).map_err(to_io)
    }

    fn digest(&self) -> io::Result<Option<u64>> {
        Store::digest(self).map_err(to_io)
    }

    fn scan(&self) -> io::Result<Option<Scan>> {
        Store::scan(self).map_err(to_io)
    }

    fn scan_directly(&self, order: Order) -> io::Result<Option<Scan>> {
        Store::scan_directly(self, order).map_err(to_io)
    }

    fn digest_of_value(&self, in_order: bool) -> Option<u64> {
        Store::digest_of_value(self, in_order)
    }

    fn files(&self) -> Vec<PathBuf> {
        Store::files(self)
    }

    fn snapshot_space(&self) -> Option<u64> {
        Store::snapshot_space(self)
    }

    fn maintain(&self) -> io::Result<bool> {
        Store::maintain(self).map_err(to_io)
    }

    fn is_value(&self) -> bool {
        S::IS_VALUE
    }

    fn is_in_memory(&self) -> bool {
        S::IS_IN_MEMORY
    }

    fn unchecked_fields(&self) -> &'static [&'static str] {
        S::UNCHECKED_FIELDS
    }
}

/// A batch that is known in advance.
struct FixedBatch<'a> {
    commands: slice::Iter<'a, (Bytes, Term)>,
    position: Position,
    on_outcome: &'a mut dyn FnMut(AnyOutcome),
}

impl CommandSource for FixedBatch<'_> {
    fn next(&mut self) -> Option<(Bytes, Term)> {
        self.commands.next().cloned()
    }

    fn on_name(&mut self, _: &'static str) {}

    fn on_outcome(&mut self, outcome: AnyOutcome) {
        (self.on_outcome)(outcome);
    }

    fn finish(&mut self) -> StoreResult<Position> {
        Ok(self.position)
    }
}

impl dyn DynStore {
    /// Applies these commands as one batch.
    pub(crate) fn apply_all(
        &mut self, commands: &[(Bytes, Term)], position: Position,
        on_outcome: &mut dyn FnMut(AnyOutcome),
    ) -> io::Result<()> {
        self.apply(&mut FixedBatch { commands: commands.iter(), position, on_outcome })
    }

    /// Gives the store this position with an empty batch, and makes it durable.
    pub(crate) fn sync_at(&mut self, position: Position) -> io::Result<()> {
        self.apply_all(&[], position, &mut drop)?;
        self.sync()
    }

    /// Gives the store its type back.
    pub(crate) fn downcast<S: Store>(&self) -> &S {
        (self as &dyn Any).downcast_ref().expect("a store never changes its type")
    }

    /// The store's digest, or else the result of its scan, which runs on the calling thread.
    pub(crate) fn digest_or_scan(&self) -> io::Result<Option<u64>> {
        match self.digest()? {
            Some(digest) => Ok(Some(digest)),
            None => self.scan()?.map(|scan| scan.run(&|| false)).transpose(),
        }
    }

    /// Hashes a `State` as it is, without a round trip, on the calling thread. If the digest is not
    /// the `expected` one, and the state has varying fields (which differ between two loads of the
    /// same bytes), returns a digest without those fields instead.
    pub(crate) fn hash_against(&self, expected: u64, order: Order) -> io::Result<Option<Scanned>> {
        let Some(scan) = self.scan_directly(order)? else { return Ok(None) };
        let scanned = scan.run_for_round(&|| false, order, &Fields::new())?;
        if scanned.digest.in_any_order == expected {
            return Ok(Some(scanned));
        }
        Ok(self.probe().or(Some(scanned)))
    }

    /// Scans the store on the calling thread, as [`Scan::probe`] does.
    pub(crate) fn probe(&self) -> Option<Scanned> {
        self.scan().ok()??.probe()
    }

    /// The position of the store, unless it is free to join any group.
    pub(crate) fn position(&self) -> io::Result<Option<Position>> {
        Ok(self.committed()?.filter(|position| *position != Position::NOWHERE))
    }

    /// Restores a snapshot for this replica. We reset the store's position first, so that an
    /// interrupted restore cannot pass for a complete one.
    pub(crate) fn restore_for(&mut self, owner: Owner, from: &mut dyn Read) -> io::Result<()> {
        self.sync_at(Position::after(owner, LogId::default()))?;
        self.restore(from)
    }

    /// Fails if an interrupted restore has left the store with only a part of its data.
    pub(crate) fn check_complete(&self) -> io::Result<()> {
        if self.position()?.is_some_and(|position| position.last == LogId::default()) {
            let text = "this store is incomplete, because it was interrupted while loading a \
                 snapshot or a backup: start its replica, or repeat the restore";
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        Ok(())
    }
}
