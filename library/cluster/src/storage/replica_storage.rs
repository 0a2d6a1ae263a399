//! Where a replica keeps its metadata and its log: in a directory or, for tests, in memory.

use super::deleter::Deleter;
use super::group_dir::GroupDir;
use super::log::{GroupStorage, WalHandle};
use super::snapshot_files::SnapshotFiles;
use crate::api::address::Address;
use crate::api::dyn_store::DynStore;
use crate::api::health::SnapshotTask;
use crate::api::progress::{Meter, Meters};
use crate::api::snapshot_writer::{Encoder, SnapshotWriter};
use crate::protocol::entry::{Transition, snapshot_at};
use crate::protocol::meta::ReplicaMeta;
use crate::protocol::meta::{Addresses, CommittedMembership, GroupID, MemberMeta, ORIGIN};
use crate::protocol::snapshot::{SnapshotData, write_to_memory};
use crate::util::stack::with_large_stack;
use little_raft::{LogUpdate, Membership, ReplicaID, Storage};
use little_raft_system::sync::Mutex;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

pub(crate) type AnyStorage = Box<dyn Storage<Transition, SnapshotData>>;

pub(crate) enum ReplicaStorage {
    Disk(GroupDir),
    /// `open_log` takes `log_storage`, and leaves `None`.
    Memory {
        meta: Arc<Mutex<ReplicaMeta>>,
        log_storage: Option<AnyStorage>,
    },
}

pub(crate) struct OpenLog {
    pub(crate) log_storage: AnyStorage,
    pub(crate) wal: WalHandle,
    /// The storage's snapshot files, if it is on disk.
    pub(crate) files: Option<SnapshotFiles>,
}

impl ReplicaStorage {
    pub(crate) fn path(&self) -> Option<PathBuf> {
        let ReplicaStorage::Disk(group_dir) = self else { return None };
        Some(group_dir.path.clone())
    }

    pub(crate) fn has_had_data(&self) -> bool {
        matches!(self, ReplicaStorage::Disk(group_dir) if group_dir.has_had_data())
    }

    pub(crate) fn set_has_had_data(&self, has_had_data: bool) -> io::Result<()> {
        let ReplicaStorage::Disk(group_dir) = self else { return Ok(()) };
        group_dir.set_has_had_data(has_had_data)
    }

    /// Writes a snapshot that only lasts until it is dropped.
    pub(crate) fn write_scratch(
        &self, member_meta: &MemberMeta, writer: SnapshotWriter, meter: Meter,
    ) -> io::Result<SnapshotData> {
        let (data, _) = match self {
            ReplicaStorage::Disk(group_dir) => {
                let files = SnapshotFiles::new(group_dir.log_dir(member_meta), Deleter::default());
                files.create_scratch(writer, Encoder::Buffered, meter)?
            }
            ReplicaStorage::Memory { .. } => write_to_memory(writer, Encoder::Buffered, meter)?,
        };
        Ok(data)
    }

    pub(crate) fn left_groups(&self) -> BTreeSet<GroupID> {
        let ReplicaStorage::Disk(group_dir) = self else { return BTreeSet::new() };
        group_dir.left_groups()
    }

    pub(crate) fn store(&self, member_meta: MemberMeta) -> io::Result<()> {
        match self {
            ReplicaStorage::Disk(group_dir) => {
                return group_dir.store(&ReplicaMeta::Initialized(member_meta));
            }
            ReplicaStorage::Memory { meta, .. } => {
                *meta.lock() = ReplicaMeta::Initialized(member_meta)
            }
        }
        Ok(())
    }

    /// Writes the small files again if they are missing or corrupt.
    pub(crate) fn repair(&self, member_meta: &MemberMeta) -> io::Result<()> {
        let ReplicaStorage::Disk(group_dir) = self else { return Ok(()) };
        group_dir.repair(member_meta)
    }

    pub(crate) fn create_log(&self, member_meta: &MemberMeta) -> io::Result<()> {
        match self {
            ReplicaStorage::Disk(group_dir) => group_dir.create_log(member_meta),
            ReplicaStorage::Memory { .. } => Ok(()),
        }
    }

    pub(crate) fn open_log(
        &mut self, member_meta: &MemberMeta, snapshot_bytes: usize,
    ) -> io::Result<OpenLog> {
        match self {
            ReplicaStorage::Disk(group_dir) => {
                let storage = GroupStorage::open(group_dir.log_dir(member_meta), snapshot_bytes)?;
                let files = Some(storage.snapshots());
                Ok(OpenLog { wal: storage.wal(), log_storage: Box::new(storage), files })
            }
            ReplicaStorage::Memory { log_storage, .. } => Ok(OpenLog {
                log_storage: log_storage.take().expect("a log is opened once"),
                wal: WalHandle::default(),
                files: None,
            }),
        }
    }
}

pub(crate) fn cannot_store(error: io::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, format!("the state cannot be stored: {error}"))
}

/// Gives an empty log the initial state as its first snapshot, with the initial members as voters.
pub(crate) fn begin_log(
    log_storage: &mut AnyStorage, member_meta: &MemberMeta,
    write_snapshot: impl FnOnce() -> io::Result<SnapshotData>,
) -> io::Result<()> {
    if log_storage.load()?.is_some() {
        return Ok(());
    }
    let mut membership = Membership::default();
    membership.voters.extend(member_meta.joined_in.members.keys());
    let snapshot = snapshot_at(ORIGIN, write_snapshot()?);
    log_storage.persist(LogUpdate {
        term: member_meta.group.initial_term(),
        voted_for: None,
        base: ORIGIN,
        membership: Arc::new(membership),
        first: ORIGIN.index + 1,
        entries: Vec::new(),
        snapshot: Some(snapshot),
    })
}

/// Returns the first metadata of a replica in a test, whose address is its ID. An initial member
/// has joined already and has the state, so that a test can begin with a partition.
pub(crate) fn meta_for_test(
    id: ReplicaID, initial_members: &BTreeSet<Address>, log_storage: &mut AnyStorage,
    state: &dyn DynStore,
) -> io::Result<ReplicaMeta> {
    let address = Address::of(id);
    if !initial_members.contains(&address) {
        return Ok(ReplicaMeta::uninitialized());
    }
    let mut members = Addresses::new();
    members.extend(initial_members.iter().filter_map(|it| Some((it.as_id()?, it.clone()))));
    let member_meta =
        MemberMeta::new(GroupID(1), id, address, CommittedMembership::initial(members));
    begin_log(log_storage, &member_meta, || {
        let meter = Meters::default().start(SnapshotTask::Writing, None);
        let written =
            with_large_stack(|| write_to_memory(state.snapshot()?, Encoder::Buffered, meter));
        let (data, _) = written?.map_err(cannot_store)?;
        Ok(data)
    })?;
    Ok(ReplicaMeta::Initialized(member_meta))
}
