//! Not part of the public API. Starts the replicas of a test. They run the same code as on a
//! `Host`, with real files.
//!
//! There are three differences. A test chooses the IDs, and a replica's address is its ID. The
//! initial members have already joined, so that a test can begin with a partition. And we skip all
//! fsyncs, because even a short test would wait for more than a hundred.

use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::dyn_store::DynStore;
use crate::api::health::SnapshotTask;
use crate::api::progress::Meters;
use crate::api::store::Store;
use crate::endpoint::Endpoint;
use crate::handle::Handle;
use crate::monitor::placement::HostLoad;
use crate::protocol::meta::{Addresses, CommittedMembership, GroupID};
use crate::protocol::meta::{MemberMeta, ORIGIN, ReplicaMeta};
use crate::replica::bootstrap::cannot_store;
use crate::replica::shared::Shared;
use crate::replica::start::{Resources, WrapLog, start};
use crate::storage::data_dir::DataDir;
use crate::storage::group_dir::GroupDir;
use crate::storage::log::{AnyStorage, GroupStorage};
use crate::transport::sender::PacketSender;
use crate::util::stack::with_large_stack;
use little_raft::ReplicaID;
use little_raft_system::files;
use little_raft_system::scratch::ScratchDir;
use little_raft_system::unsynced::UnsyncedDir;
use std::path::Path;
use std::sync::Arc;
use std::{env, io};

/// Where Linux has a file system in memory.
const MEMORY: &str = "/dev/shm";
/// We only use [`MEMORY`] if it has this much free space. A container may only have 64 MiB there,
/// which a test with a large state would fill. Beyond that, the value is arbitrary.
const MIN_FREE_BYTES: u64 = 1 << 30;
const PREFIX: &str = "little-raft-";

/// What survives the crash of a replica. The directory is removed when this value is dropped.
#[derive(Debug)]
pub struct ReplicaDir {
    scratch: UnsyncedDir,
    /// The group that the replica has joined, if it is an initial member.
    pub(super) group: GroupID,
}

impl ReplicaDir {
    /// Creates an empty directory, in memory if the system has room for it there.
    ///
    /// # Errors
    /// If the system's temporary directory cannot be written.
    pub fn new() -> io::Result<ReplicaDir> {
        let space = files().space(Path::new(MEMORY));
        let scratch = if space.is_some_and(|space| space.free >= MIN_FREE_BYTES)
            && let Ok(scratch) = ScratchDir::new(MEMORY, PREFIX)
        {
            scratch
        } else {
            ScratchDir::new(env::temp_dir(), PREFIX)?
        };
        Ok(ReplicaDir { scratch: UnsyncedDir::new(scratch), group: GroupID(1) })
    }

    pub(super) fn start(
        &self, config: Config, sender: PacketSender, wrap_log: WrapLog, store: Box<dyn DynStore>,
    ) -> io::Result<Arc<Shared>> {
        let id = sender.mailbox.id();
        let is_initial_member = config.check()?.contains(&Address::of(id));
        // Opening a data directory fsyncs the parent of the deepest directory that exists. So we
        // create `data` first, which makes that parent our scratch directory, where fsyncs are
        // skipped.
        let path = self.scratch.path().join("data");
        files().create_dir(&path)?;
        let data_dir = DataDir::open(&path, "test")?;
        let dir = GroupDir::reserve(&Arc::new(data_dir), "main")?;
        let mut meta = dir.open()?;
        if is_initial_member && meta.member_meta().is_none() {
            meta = create_initial_member(&dir, self.group, id, &config, &*store)?;
        }
        start(config, Resources { sender, dir, meta, host: HostLoad::default(), wrap_log }, store)
    }
}

/// Writes the files that a bootstrap with this store would have left, and returns the metadata.
fn create_initial_member(
    dir: &GroupDir, group: GroupID, id: ReplicaID, config: &Config, store: &dyn DynStore,
) -> io::Result<ReplicaMeta> {
    let mut members = Addresses::new();
    members.extend(config.check()?.into_iter().filter_map(|seed| Some((seed.as_id()?, seed))));
    let membership = CommittedMembership::initial(members);
    let member_meta = MemberMeta::new(group, id, Address::of(id), membership);
    dir.create_log(&member_meta)?;
    let mut log = GroupStorage::open(dir.log_dir(&member_meta), config.snapshot_bytes)?;
    log.begin(&member_meta, |files| {
        let meter = Meters::default().start(SnapshotTask::Writing, None);
        let write = || files.create(ORIGIN, store.snapshot()?, meter);
        let (data, _) = with_large_stack(write)?.map_err(cannot_store)?;
        Ok(data)
    })?;
    let meta = ReplicaMeta::Initialized(member_meta);
    dir.store(&meta)?;
    Ok(meta)
}

impl<S: Store> Handle<S> {
    /// Not part of the public API. Our tests use it to run a handle on a faulty network, or on the
    /// faulty storage that `wrap_log` makes of its log. Any stop of this replica stands for a
    /// crash, and saves nothing.
    #[doc(hidden)]
    pub fn start(
        config: Config, endpoint: Endpoint, dir: &ReplicaDir,
        wrap_log: impl FnOnce(AnyStorage) -> AnyStorage + Send + 'static, initial_state: S,
    ) -> io::Result<Handle<S>> {
        let store = Box::new(initial_state);
        let replica = dir.start(config, endpoint.sender, Box::new(wrap_log), store)?;
        replica.skip_save();
        Ok(Handle::new(replica))
    }
}
