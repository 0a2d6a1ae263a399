//! Shows how far a replica has got with its snapshots and backups, and cuts them short when it
//! stops.

use super::error::Error;
use little_raft::ReplicaID;
use little_raft_system::sync::Mutex;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

/// How far a replica has got with a snapshot or a backup; see [`Health`](crate::health::Health).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotProgress {
    /// What it is doing.
    pub task: SnapshotTask,
    /// How many bytes are done.
    pub bytes: u64,
    /// The total number of bytes, which is unknown while a snapshot or a backup is being written.
    pub total: Option<u64>,
}

/// What a replica is doing with a snapshot or a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SnapshotTask {
    /// It is writing its store to a snapshot.
    Writing,
    /// It is sending a snapshot to this member.
    Sending(ReplicaID),
    /// It is receiving a snapshot from the leader.
    Receiving,
    /// It is reading a snapshot to check its checksum.
    Verifying,
    /// It is replacing its data with a snapshot.
    Restoring,
    /// It is writing its store to a backup.
    BackingUp,
}

/// The meters of one replica. Clones refer to the same ones.
#[derive(Clone, Default)]
pub(crate) struct Meters {
    running: Arc<Mutex<Vec<Weak<Reading>>>>,
    is_cancelled: Arc<AtomicBool>,
}

/// Counts the bytes of a task, which is over once this is dropped.
pub(crate) struct Meter {
    reading: Arc<Reading>,
    is_cancelled: Arc<AtomicBool>,
}

struct Reading {
    task: SnapshotTask,
    bytes: AtomicU64,
    total: Option<u64>,
}

impl Meters {
    pub(crate) fn start(&self, task: SnapshotTask, total: Option<u64>) -> Meter {
        let reading = Arc::new(Reading { task, bytes: AtomicU64::new(0), total });
        let mut running = self.running.lock();
        running.retain(|other| other.strong_count() > 0);
        running.push(Arc::downgrade(&reading));
        Meter { reading, is_cancelled: self.is_cancelled.clone() }
    }

    pub(crate) fn read(&self) -> Vec<SnapshotProgress> {
        let running = self.running.lock();
        let readings = running.iter().filter_map(Weak::upgrade);
        readings
            .map(|it| SnapshotProgress {
                task: it.task,
                bytes: it.bytes.load(Relaxed),
                total: it.total,
            })
            .collect()
    }

    /// From now on, everything that is [`Metered`] fails with [`Error::Stopped`].
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }
}

impl Meter {
    pub(crate) fn set(&self, bytes: u64) {
        self.reading.bytes.store(bytes, Relaxed);
    }
}

/// A reader or a writer that moves a meter. It also remembers its first error, because the user's
/// code may swallow that, as a `BufWriter` does when it is dropped.
pub(crate) struct Metered<T> {
    inner: T,
    meter: Meter,
    error: Option<io::Error>,
}

impl<T> Metered<T> {
    pub(crate) fn new(inner: T, meter: Meter) -> Metered<T> {
        Metered { inner, meter, error: None }
    }

    /// Returns the first I/O error if there was one, and otherwise `result`.
    pub(crate) fn finish<R>(self, result: io::Result<R>) -> io::Result<R> {
        self.error.map_or(result, Err)
    }

    fn transfer(&mut self, call: impl FnOnce(&mut T) -> io::Result<usize>) -> io::Result<usize> {
        let result = if self.meter.is_cancelled.load(Relaxed) {
            Err(io::Error::other(Error::Stopped))
        } else {
            call(&mut self.inner)
        };
        match result {
            Ok(count) => {
                self.meter.reading.bytes.fetch_add(count as u64, Relaxed);
                Ok(count)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Err(error),
            Err(error) => {
                let copy = io::Error::new(error.kind(), error.to_string());
                self.error.get_or_insert(error);
                Err(copy)
            }
        }
    }
}

impl<T: Read> Read for Metered<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.transfer(|inner| inner.read(buffer))
    }
}

impl<T: Write> Write for Metered<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.transfer(|inner| inner.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

// A caller that seeks back to verify what it has written resets the meter.
impl<T: Seek> Seek for Metered<T> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.seek(to).inspect(|position| self.meter.set(*position))
    }
}
