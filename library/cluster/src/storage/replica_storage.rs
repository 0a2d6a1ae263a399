//! Where a replica keeps its seat and its log: in a folder or, for tests, in memory.

use super::group_dir::Folder;
use super::log::GroupStorage;
use super::snapshot_files::SnapshotFiles;
use crate::api::address::Address;
use crate::api::error::to_io;
use crate::api::progress::{Meters, Task};
use crate::api::snapshot_writer::Encoder;
use crate::api::store::Store;
use crate::protocol::entry::{Transition, snapshot_at};
use crate::protocol::meta::{Addresses, Binding, GroupID, ORIGIN, Seat, View};
use crate::protocol::snapshot::{SnapshotData, export_to_memory};
use crate::util::stack::with_large_stack;
use little_raft::{LogUpdate, Membership, ReplicaID, Storage};
use little_raft_system::sync::Mutex;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

pub(crate) type AnyStorage = Box<dyn Storage<Transition, SnapshotData>>;

pub(crate) enum Home {
    Disk(Folder),
    /// The storage is there until the log is opened.
    Memory {
        seat: Arc<Mutex<Seat>>,
        storage: Option<AnyStorage>,
    },
}

pub(crate) struct Log {
    pub(crate) storage: AnyStorage,
    /// The storage's snapshot files, if it is on disk.
    pub(crate) files: Option<SnapshotFiles>,
}

impl Home {
    pub(crate) fn path(&self) -> Option<PathBuf> {
        let Home::Disk(folder) = self else { return None };
        Some(folder.path.clone())
    }

    pub(crate) fn has_had_data(&self) -> bool {
        matches!(self, Home::Disk(folder) if folder.has_had_data())
    }

    pub(crate) fn has_left(&self, group: GroupID) -> bool {
        matches!(self, Home::Disk(folder) if folder.has_left(group))
    }

    pub(crate) fn store(&self, binding: Binding) -> io::Result<()> {
        match self {
            Home::Disk(folder) => return folder.store(&Seat::Bound(binding)),
            Home::Memory { seat, .. } => *seat.lock() = Seat::Bound(binding),
        }
        Ok(())
    }

    pub(crate) fn create_log(&self, binding: &Binding) -> io::Result<()> {
        match self {
            Home::Disk(folder) => folder.create_log(binding),
            Home::Memory { .. } => Ok(()),
        }
    }

    pub(crate) fn open_log(&mut self, binding: &Binding, snapshot_bytes: usize) -> io::Result<Log> {
        match self {
            Home::Disk(folder) => {
                let files = SnapshotFiles { dir: folder.log_dir(binding) };
                let storage = Box::new(GroupStorage::open(files.clone(), snapshot_bytes)?);
                Ok(Log { storage, files: Some(files) })
            }
            Home::Memory { storage, .. } => {
                Ok(Log { storage: storage.take().expect("a log is opened once"), files: None })
            }
        }
    }
}

pub(crate) fn cannot_store(error: io::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, format!("the state cannot be stored: {error}"))
}

/// Gives an empty log the initial state as its first snapshot, with the founders as its voters.
pub(crate) fn begin_log(
    storage: &mut AnyStorage, founders: &View, export: impl FnOnce() -> io::Result<SnapshotData>,
) -> io::Result<()> {
    if storage.load()?.is_some() {
        return Ok(());
    }
    let mut membership = Membership::default();
    membership.voters.extend(founders.members.keys());
    let snapshot = snapshot_at(ORIGIN, export()?);
    storage.persist(LogUpdate {
        term: ORIGIN.term,
        voted_for: None,
        base: ORIGIN,
        membership: Arc::new(membership),
        first: ORIGIN.index + 1,
        entries: Vec::new(),
        snapshot: Some(snapshot),
    })
}

/// Returns the first seat of a replica in a test, whose address is its ID. If it is among the
/// founders, it is bound already and has the state, so that a test can begin with a partition.
pub(crate) fn seat_for_test(
    id: ReplicaID, founders: &BTreeSet<Address>, storage: &mut AnyStorage, state: &impl Store,
) -> io::Result<Seat> {
    let address = Address::of(id);
    if !founders.contains(&address) {
        return Ok(Seat::blank());
    }
    let mut members = Addresses::new();
    members.extend(founders.iter().filter_map(|it| Some((it.as_id()?, it.clone()))));
    let view = View::of_founders(members);
    begin_log(storage, &view, || {
        let meter = Meters::default().start(Task::Exporting, None);
        let written = with_large_stack(|| {
            export_to_memory(state.export().map_err(to_io)?, Encoder::Thorough, meter)
        });
        let (data, _) = written?.map_err(cannot_store)?;
        Ok(data)
    })?;
    Ok(Seat::Bound(Binding::new(GroupID(1), id, address, view)))
}
