//! Shows how far a replica has got with its snapshots and backups, and cuts them short when it
//! stops.

use super::error::Error;
use super::health::{SnapshotProgress, SnapshotTask};
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::mem::replace;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Instant;

/// The meters of one replica. Clones share the same meters.
#[derive(Clone, Default)]
pub(crate) struct Meters {
    running: Arc<Mutex<Vec<Weak<Reading>>>>,
    is_cancelled: Arc<AtomicBool>,
}

/// Counts the bytes of a task, which ends when the meter is dropped.
pub(crate) struct Meter {
    reading: Arc<Reading>,
    max_bytes: u64,
    is_cancelled: Arc<AtomicBool>,
}

struct Reading {
    task: SnapshotTask,
    bytes: AtomicU64,
    total: Option<u64>,
    began_at: Instant,
    /// The value of `bytes` when we last looked, and when we first saw that value.
    seen: Mutex<(u64, Instant)>,
}

impl Reading {
    fn progress(&self) -> SnapshotProgress {
        let (seen, since) = &mut *self.seen.lock();
        let now = system::now();
        let bytes = self.bytes.load(Relaxed);
        if replace(seen, bytes) != bytes {
            *since = now;
        }
        SnapshotProgress {
            task: self.task,
            bytes,
            total: self.total,
            age: now - self.began_at,
            idle: now - *since,
        }
    }
}

impl Meters {
    pub(crate) fn start(&self, task: SnapshotTask, total: Option<u64>) -> Meter {
        let began_at = system::now();
        let seen = Mutex::new((0, began_at));
        let reading = Arc::new(Reading { task, bytes: AtomicU64::new(0), total, began_at, seen });
        let mut running = self.running.lock();
        running.retain(|other| other.strong_count() > 0);
        running.push(Arc::downgrade(&reading));
        Meter { reading, max_bytes: u64::MAX, is_cancelled: self.is_cancelled.clone() }
    }

    pub(crate) fn read(&self) -> Vec<SnapshotProgress> {
        let running = self.running.lock();
        running.iter().filter_map(Weak::upgrade).map(|reading| reading.progress()).collect()
    }

    /// From now on, everything that is [`Metered`] fails with [`Error::Stopped`].
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }
}

impl Meter {
    /// Makes a [`Metered`] reader or writer fail with [`Error::Invalid`] beyond this many bytes.
    pub(crate) fn up_to(self, max_bytes: u64) -> Meter {
        Meter { max_bytes, ..self }
    }

    pub(crate) fn set(&self, bytes: u64) {
        self.reading.bytes.store(bytes, Relaxed);
    }
}

/// A reader or a writer that moves a meter. It also remembers its first error, because the user's
/// code may swallow the error, as a `BufWriter` does when it is dropped.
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
        } else if self.meter.reading.bytes.load(Relaxed) > self.meter.max_bytes {
            Err(io::Error::other(Error::Invalid("it is larger than its limit".into())))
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
