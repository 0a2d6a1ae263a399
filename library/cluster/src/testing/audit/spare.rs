//! The audit's stores, which we treat as a replica would.

use super::mistake::{Checked, Mistake};
use crate::api::dyn_store::DynStore;
use crate::api::error::StoreResult;
use crate::api::health::SnapshotTask;
use crate::api::progress::Meters;
use crate::api::snapshot_writer::SnapshotWriter;
use crate::api::store::{AnyOutcome, Owner, Position};
use crate::protocol::snapshot::{SnapshotData, write_to_memory};
use crate::testing::files::Image;
use crate::util::stack::with_large_stack;
use bytes::Bytes;
use little_raft::{LogId, ReplicaID, Term};
use std::any::Any;
use std::fmt::Debug;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use tempfile::TempDir;

/// A command from the test's log.
pub(crate) type Recorded = (Bytes, Term);

/// What the test's view of a store or of an outcome has returned.
pub(crate) trait View: Any + Debug {
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<V: Any + Debug + PartialEq> View for V {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

/// Opens stores that no replica uses.
pub(crate) struct Spares<'a> {
    pub(crate) open: &'a dyn Fn(ReplicaID) -> StoreResult<Box<dyn DynStore>>,
    /// What we compare of an outcome.
    pub(crate) view_outcome: &'a dyn Fn(AnyOutcome) -> Box<dyn View>,
    pub(crate) next_id: &'a AtomicUsize,
    /// If the stores are on disk, each has a directory in here that is named after its ID.
    pub(crate) root: Option<&'a Path>,
    /// Whether a `Store` may call `block_on`, so that each call needs a thread of its own.
    pub(crate) may_block_on: bool,
}

impl Spares<'_> {
    pub(super) fn new_store(&self) -> StoreResult<Spare> {
        self.open_copy(&Image::default())
    }

    pub(super) fn open_copy(&self, image: &Image) -> StoreResult<Spare> {
        let id = self.next_id.fetch_add(1, Relaxed);
        let create =
            |root| tempfile::Builder::new().prefix(&id.to_string()).rand_bytes(0).tempdir_in(root);
        let dir = self.root.map(create).transpose()?;
        if let Some(dir) = &dir {
            image.write_to(dir.path())?;
        }
        let owner = Owner { group: 1, replica: id };
        let position = Position::after(owner, LogId { term: 1, index: 0 });
        let store = (self.open)(id)?;
        let needs_thread = self.may_block_on && !store.is_value();
        Ok(Spare { store, position, dir, needs_thread })
    }

    pub(super) fn reopen(&self, spare: Spare) -> StoreResult<Spare> {
        drop(spare.store);
        Ok(Spare { store: (self.open)(spare.position.owner.replica)?, ..spare })
    }
}

pub(super) struct Spare {
    pub(super) store: Box<dyn DynStore>,
    /// The position of the store's latest batch.
    pub(super) position: Position,
    pub(super) dir: Option<TempDir>,
    needs_thread: bool,
}

impl Spare {
    /// Runs `call` on another thread if necessary, because the test's thread may belong to a
    /// runtime that forbids `block_on`.
    pub(super) fn call<R: Send>(
        &mut self, call: impl FnOnce(&mut dyn DynStore) -> StoreResult<R> + Send,
    ) -> Checked<R> {
        let store = &mut *self.store;
        Ok(if self.needs_thread { with_large_stack(|| call(store))?? } else { call(store)? })
    }

    pub(super) fn next_position(&mut self) -> Position {
        self.position.last.index += 1;
        self.position
    }

    pub(super) fn committed(&mut self) -> Checked<Option<Position>> {
        self.call(|store| Ok(store.position()?))
    }

    pub(super) fn save(&mut self) -> Checked<SnapshotData> {
        self.call(|store| write(store.snapshot()?))
    }

    pub(super) fn apply(&mut self, batch: &[Recorded]) -> Checked<Vec<AnyOutcome>> {
        let position = self.next_position();
        let mut outcomes = Vec::new();
        let committed = self.call(|store| {
            store.apply_all(batch, position, &mut |outcome| outcomes.push(outcome))?;
            Ok(store.committed()?)
        })?;
        if committed.is_some_and(|committed| committed != position) {
            let evidence = format!("that batch had {} commands", batch.len());
            return Err(Mistake::LostBatch.because(evidence));
        }
        Ok(outcomes)
    }

    /// As in a replica, a sync comes with an empty batch whose position the store may have already.
    pub(super) fn sync(&mut self) -> Checked {
        let position = self.position;
        self.call(|store| Ok(store.sync_at(position)?))
    }

    pub(super) fn restore(&mut self, saved: &SnapshotData) -> Checked {
        self.begin_restore(saved)?;
        self.finish_restore()
    }

    pub(super) fn begin_restore(&mut self, saved: &SnapshotData) -> Checked {
        let owner = self.position.owner;
        self.call(|store| Ok(store.restore_for(owner, &mut saved.reader(0))?))?;
        self.expect_no_entry()
    }

    pub(super) fn finish_restore(&mut self) -> Checked {
        self.next_position();
        self.sync()
    }

    /// Until a restore is complete, a store must not claim to have any part of a log.
    pub(super) fn expect_no_entry(&mut self) -> Checked {
        if self.committed()?.is_some_and(|position| position.last != LogId::default()) {
            return Err(Mistake::PositionInSnapshot.because("`committed` returns it"));
        }
        Ok(())
    }
}

/// Fails if the snapshot cannot be written, or if a state would come back changed.
pub(super) fn write(writer: SnapshotWriter) -> StoreResult<SnapshotData> {
    let meter = Meters::default().start(SnapshotTask::Writing, None);
    let reason = match write_to_memory(writer, meter) {
        Ok((data, None)) => return Ok(data),
        Ok((_, Some(loss))) => loss.to_string(),
        Err(error) => error.to_string(),
    };
    Err(format!("the state could not be stored in a snapshot: {reason}").into())
}
