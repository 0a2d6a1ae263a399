//! The audit's stores, which we treat as a replica would.

use super::mistake::Mistake;
use crate::api::dyn_store::DynStore;
use crate::api::error::StoreResult;
use crate::api::health::SnapshotTask;
use crate::api::progress::Meters;
use crate::api::snapshot_writer::{Encoder, SnapshotWriter};
use crate::api::store::{Owner, Position};
use crate::protocol::snapshot::{SnapshotData, write_to_memory};
use crate::testing::files::{Image, TempDir};
use crate::util::stack::with_large_stack;
use bytes::Bytes;
use little_raft::{LogId, ReplicaID, Term};
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A command from the test's log.
pub(crate) type Recorded = (Bytes, Term);

/// Opens stores that no replica uses.
pub(crate) struct Spares<'a> {
    pub(crate) open: &'a dyn Fn(ReplicaID) -> StoreResult<Box<dyn DynStore>>,
    pub(crate) next_id: &'a AtomicUsize,
    /// If the stores are on disk, each has a directory in here that is named after its ID.
    pub(crate) root: Option<&'a Path>,
}

impl Spares<'_> {
    pub(super) fn new_store(&self) -> StoreResult<Spare> {
        self.open_copy(&Image::default())
    }

    pub(super) fn open_copy(&self, image: &Image) -> StoreResult<Spare> {
        let id = self.next_id.fetch_add(1, Relaxed);
        let dir = self.root.map(|root| TempDir { path: root.join(id.to_string()) });
        if let Some(dir) = &dir {
            image.write_to(&dir.path)?;
        }
        let owner = Owner { group: 1, replica: id };
        let position = Position::after(owner, LogId { term: 1, index: 0 });
        Ok(Spare { store: (self.open)(id)?, position, dir })
    }

    pub(super) fn reopen(&self, Spare { store, position, dir }: Spare) -> StoreResult<Spare> {
        drop(store);
        Ok(Spare { store: (self.open)(position.owner.replica)?, position, dir })
    }
}

pub(super) struct Spare {
    pub(super) store: Box<dyn DynStore>,
    /// That of its latest batch. No two batches of the audit have the same.
    pub(super) position: Position,
    pub(super) dir: Option<TempDir>,
}

impl Spare {
    /// Leaves the test's thread, which may belong to a runtime that forbids `block_on`.
    pub(super) fn call<R: Send>(
        &mut self, call: impl FnOnce(&mut dyn DynStore) -> StoreResult<R> + Send,
    ) -> StoreResult<R> {
        let store = &mut *self.store;
        if store.is_value() { call(store) } else { with_large_stack(|| call(store))? }
    }

    pub(super) fn next_position(&mut self) -> Position {
        self.position.last.index += 1;
        self.position
    }

    pub(super) fn committed(&mut self) -> StoreResult<Option<Position>> {
        self.call(|store| Ok(store.position()?))
    }

    pub(super) fn apply(&mut self, batch: &[Recorded], sync: bool) -> StoreResult<()> {
        let position = self.next_position();
        self.call(|store| Ok(store.apply_all(batch, position, sync).map(drop)?))
    }

    pub(super) fn restore(&mut self, saved: &SnapshotData) -> StoreResult<()> {
        self.begin_restore(saved)?;
        self.apply(&[], true)
    }

    /// All of a restore but the batch that completes it.
    pub(super) fn begin_restore(&mut self, saved: &SnapshotData) -> StoreResult<()> {
        let owner = self.position.owner;
        self.call(|store| Ok(store.restore_for(owner, &mut saved.reader(0))?))?;
        self.expect_no_entry()
    }

    /// Until a restore is complete, a store must not claim to have any part of a log.
    pub(super) fn expect_no_entry(&mut self) -> StoreResult<()> {
        if self.committed()?.is_some_and(|position| position.last != LogId::default()) {
            return Err(Mistake::PositionInSnapshot.error("`committed` returns it", false));
        }
        Ok(())
    }
}

/// Fails if the snapshot cannot be written, or if a state would come back changed.
pub(super) fn write(writer: SnapshotWriter) -> StoreResult<SnapshotData> {
    let meter = Meters::default().start(SnapshotTask::Writing, None);
    let reason = match write_to_memory(writer, Encoder::Buffered, meter) {
        Ok((data, None)) => return Ok(data),
        Ok((_, Some(loss))) => loss.to_string(),
        Err(error) => error.to_string(),
    };
    Err(format!("the state could not be stored in a snapshot: {reason}").into())
}
