//! The [`Storage`] of one group: a write-ahead log, and snapshots in files beside it.

use super::snapshot_files::SnapshotFiles;
use super::wal::log::Wal;
use crate::protocol::entry::{Transition, with_snapshot};
use crate::protocol::snapshot::SnapshotData;
use little_raft::{LogUpdate, Snapshot, Storage};
use little_raft_system::Limit;
use std::io;

/// Space is freed a segment at a time, so we make a segment as large as the log between two
/// snapshots, within these limits. Each new segment costs an fsync of the directory, and is read
/// into memory as a whole at a start.
const MIN_SEGMENT_BYTES: Limit = Limit::new("smallest segment", 64 << 10, 512);
const MAX_SEGMENT_BYTES: Limit = Limit::new("largest segment", 64 << 20, 2048);

pub(crate) struct GroupStorage {
    /// It never gets a snapshot, so its type for their data is `()`.
    wal: Wal<Transition, ()>,
    snapshots: SnapshotFiles,
    /// As in `Config`.
    snapshot_bytes: usize,
}

impl GroupStorage {
    pub(crate) fn open(
        snapshots: SnapshotFiles, snapshot_bytes: usize,
    ) -> io::Result<GroupStorage> {
        let wal = Wal::open(&snapshots.dir.path, snapshots.dir.identity)?;
        Ok(GroupStorage { wal, snapshots, snapshot_bytes })
    }

    fn size_segments(&mut self, snapshot: Option<&Snapshot<SnapshotData>>) {
        let interval = snapshot.map_or(0, |one| one.data.size).max(self.snapshot_bytes as u64);
        let size = interval.max(MIN_SEGMENT_BYTES.get() as u64).min(MAX_SEGMENT_BYTES.get() as u64);
        self.wal.set_segment_size(size);
    }
}

impl Storage<Transition, SnapshotData> for GroupStorage {
    fn load(&mut self) -> io::Result<Option<LogUpdate<Transition, SnapshotData>>> {
        let log = self.wal.load()?;
        let snapshot = match &log {
            Some(log) => self.snapshots.newest_in(log)?,
            None => None,
        };
        self.snapshots.delete_all_but(snapshot.as_ref().map(Snapshot::last))?;
        self.size_segments(snapshot.as_ref());
        Ok(log.map(|log| with_snapshot(log, snapshot)))
    }

    fn persist(&mut self, mut update: LogUpdate<Transition, SnapshotData>) -> io::Result<()> {
        let Some(snapshot) = update.snapshot.take() else {
            return self.wal.persist(with_snapshot(update, None));
        };
        // Whoever has written or fetched the snapshot has made its file durable.
        self.wal.persist(with_snapshot(update, None))?;
        self.size_segments(Some(&snapshot));
        self.snapshots.delete_before(snapshot.last())
    }
}
