//! The [`Storage`] of one group: a write-ahead log, and snapshots in files beside it.

use super::group_dir::LogDir;
use super::snapshot_files::SnapshotFiles;
use super::wal::index::{Keep, Retention};
use super::wal::log::Wal;
use crate::protocol::entry::{Transition, snapshot_at, with_snapshot};
use crate::protocol::meta::{MemberMeta, ORIGIN};
use crate::protocol::snapshot::SnapshotData;
use little_raft::{Index, LogUpdate, Membership, Snapshot, Storage};
use little_raft_system::Limit;
use little_raft_system::sync::Mutex;
use std::io;
use std::sync::Arc;

/// Space is freed a segment at a time, so we make a segment as large as the log between two
/// snapshots, within these limits. Each new segment costs an fsync of the directory, and is read
/// into memory as a whole at a start.
const MIN_SEGMENT_BYTES: Limit = Limit::new("smallest segment", 64 << 10, 512);
const MAX_SEGMENT_BYTES: Limit = Limit::new("largest segment", 64 << 20, 2048);

/// A group's write-ahead log never stores a snapshot, so its type for snapshot data is `()`.
type GroupWal = Wal<Transition, ()>;

/// A [`GroupStorage`], which a test may have wrapped.
pub(crate) type AnyStorage = Box<dyn Storage<Transition, SnapshotData>>;

/// Lets the replica's thread use the write-ahead log, although the core owns the log. The log's
/// directory stays locked until the last handle is dropped.
#[derive(Clone)]
pub(crate) struct WalHandle(Arc<Mutex<GroupWal>>);

impl WalHandle {
    pub(crate) fn with<R>(&self, use_it: impl FnOnce(&mut GroupWal) -> R) -> R {
        let WalHandle(wal) = self;
        use_it(&mut wal.lock())
    }

    /// About how many bytes it takes to send the entries after an index.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        self.with(|wal| wal.bytes_after(index))
    }
}

pub(crate) struct GroupStorage {
    wal: Arc<Mutex<GroupWal>>,
    /// The snapshot files. The latest snapshot must reach at least to the log's base, or the
    /// entries in between would be lost.
    snapshots: SnapshotFiles,
    /// As in `Config`.
    snapshot_bytes: usize,
}

impl GroupStorage {
    pub(crate) fn open(dir: LogDir, snapshot_bytes: usize) -> io::Result<GroupStorage> {
        let mut wal = Wal::open(&dir.path, dir.identity)?;
        let snapshots = SnapshotFiles::new(dir, wal.deleter());
        // We don't know yet what the other members need.
        let everything = Keep { after: 0, max_bytes: u64::MAX };
        wal.retain(Retention { for_all: everything, for_reachable: everything });
        Ok(GroupStorage { wal: Arc::new(Mutex::new(wal)), snapshots, snapshot_bytes })
    }

    /// Gives an empty log the initial state as its first snapshot, with the initial members as
    /// voters.
    pub(crate) fn begin(
        &mut self, member_meta: &MemberMeta,
        write_snapshot: impl FnOnce(SnapshotFiles) -> io::Result<SnapshotData>,
    ) -> io::Result<()> {
        if self.load()?.is_some() {
            return Ok(());
        }
        let mut membership = Membership::default();
        membership.voters.extend(member_meta.joined_in.members.keys());
        let snapshot = snapshot_at(ORIGIN, write_snapshot(self.snapshots())?);
        self.persist(LogUpdate {
            term: member_meta.group.initial_term(),
            voted_for: None,
            base: ORIGIN,
            membership: Arc::new(membership),
            first: ORIGIN.index + 1,
            entries: Vec::new(),
            snapshot: Some(snapshot),
        })
    }

    pub(crate) fn snapshots(&self) -> SnapshotFiles {
        self.snapshots.clone()
    }

    pub(crate) fn wal(&self) -> WalHandle {
        WalHandle(self.wal.clone())
    }

    fn size_segments(&mut self, snapshot: Option<&Snapshot<SnapshotData>>) {
        let interval = snapshot.map_or(0, |one| one.data.size).max(self.snapshot_bytes as u64);
        let size = interval.max(MIN_SEGMENT_BYTES.get() as u64).min(MAX_SEGMENT_BYTES.get() as u64);
        self.wal.lock().set_segment_size(size);
    }
}

impl Storage<Transition, SnapshotData> for GroupStorage {
    fn load(&mut self) -> io::Result<Option<LogUpdate<Transition, SnapshotData>>> {
        let log = self.wal.lock().load()?;
        let snapshot = match &log {
            Some(log) => self.snapshots.newest_in(log)?,
            None => None,
        };
        self.snapshots.delete_all_but(snapshot.as_ref().map(Snapshot::last))?;
        self.size_segments(snapshot.as_ref());
        Ok(log.map(|log| with_snapshot(log, snapshot)))
    }

    fn persist(&mut self, mut update: LogUpdate<Transition, SnapshotData>) -> io::Result<()> {
        // Whoever has written or fetched the snapshot has made its file durable.
        let snapshot = update.snapshot.take();
        debug_assert!(snapshot.as_ref().is_none_or(|it| it.last().index >= update.base.index));
        let mut write = self.wal.lock().begin_write(with_snapshot(update, None))?;
        write.make_durable()?;
        self.wal.lock().end_write(write)?;
        if let Some(snapshot) = snapshot {
            self.size_segments(Some(&snapshot));
            self.snapshots.delete_before(snapshot.last())?;
        }
        Ok(())
    }
}
