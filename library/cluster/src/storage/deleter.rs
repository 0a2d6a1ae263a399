//! Frees the files of one log's directory, on a thread of its own.
//!
//! Freeing a file can take seconds. We have measured 0.7 s for a gigabyte on ext4, and some network
//! file systems are that slow with any file. If the replica waited for that, it would miss its
//! heartbeats.
//!
//! A deletion that runs late must not hit a newer file of the same name. A segment's name is never
//! reused. A snapshot's name can be, so we first rename a snapshot to `*.deleted`, which is quick.
//! A stop drops the deletions that have not begun, and the next start finds their files again.

use super::files::{Lock, list_dir, remove};
use super::space::check_room;
use crate::util::background::Background;
use crate::util::subjects::STORAGE;
use little_raft_system::files::File;
use little_raft_system::sync::Mutex;
use little_raft_system::{self as system, files};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

const SUFFIX: &str = ".deleted";
/// Closing a smaller file takes less than a millisecond, even if closing frees its space.
const LARGE_FILE_BYTES: u64 = 1 << 20;

/// Clones share one thread. The default is a deleter that has stopped, and so deletes nothing.
#[derive(Clone, Default)]
pub(crate) struct Deleter {
    running: Arc<Mutex<Option<Running>>>,
    /// How many snapshots are waiting to be freed, or are being freed.
    snapshots: Arc<AtomicUsize>,
}

struct Running {
    thread: Background,
    dir: Arc<LockedDir>,
}

/// Keeps the directory locked for as long as this value exists.
struct LockedDir {
    path: PathBuf,
    lock: Arc<Lock>,
}

impl LockedDir {
    fn delete(&self, file: &Path) {
        // If a copy was mounted over our directory, that copy may still need the file.
        if let Err(error) = self.lock.check_not_replaced(&self.path).and_then(|()| remove(file)) {
            log::warn!(target: STORAGE, "an unused file stays until the next start: {error}");
        }
    }
}

impl Deleter {
    pub(crate) fn start(dir: &Path, lock: Arc<Lock>) -> Deleter {
        let dir = Arc::new(LockedDir { path: dir.into(), lock });
        let running = Running { thread: Background::new("raft deleter"), dir };
        Deleter { running: Arc::new(Mutex::new(Some(running))), snapshots: Arc::default() }
    }

    /// Waits for the deletion that is under way, drops the others, and lets go of the directory.
    pub(crate) fn stop(&self) {
        let running = self.running.lock().take();
        drop(running);
    }

    fn dir(&self) -> Option<Arc<LockedDir>> {
        self.running.lock().as_ref().map(|running| running.dir.clone())
    }

    /// Deletes a file whose name we are never going to use again.
    pub(crate) fn delete(&self, path: PathBuf) {
        if let Some(Running { thread, dir }) = &mut *self.running.lock() {
            let dir = dir.clone();
            thread.run(move || dir.delete(&path));
        }
    }

    /// Takes a snapshot's name away now, and frees its space later.
    pub(crate) fn delete_snapshot(&self, path: &Path) -> io::Result<()> {
        let Some(dir) = self.dir() else { return Ok(()) };
        dir.lock.check_not_replaced(&dir.path)?;
        let renamed = dir.path.join(format!("{:016x}{SUFFIX}", system::random()));
        if files().rename(path, &renamed).is_err() {
            // A full disk may have no room for the new name.
            return remove(path);
        }
        self.free_snapshot(move || dir.delete(&renamed));
        Ok(())
    }

    /// Closes a snapshot's file. If the file has been deleted, closing it frees its space.
    pub(crate) fn close_snapshot(&self, file: File) {
        if file.metadata().is_ok_and(|metadata| metadata.len >= LARGE_FILE_BYTES) {
            self.free_snapshot(move || drop(file));
        }
    }

    /// Snapshots go before segments, because the next snapshot waits until the old snapshots are
    /// freed.
    fn free_snapshot(&self, free: impl FnOnce() + Send + 'static) {
        if let Some(running) = &mut *self.running.lock() {
            let snapshots = self.snapshots.clone();
            snapshots.fetch_add(1, Relaxed);
            running.thread.run_first(move || {
                free();
                snapshots.fetch_sub(1, Relaxed);
            });
        }
    }

    /// Whether an old snapshot still takes up space. If a replica wrote its snapshots faster than we
    /// free them, they would fill the disk.
    pub(crate) fn is_freeing_snapshot(&self) -> bool {
        self.snapshots.load(Relaxed) > 0
    }

    /// Deletes the files that the previous run has renamed, but did not get to free.
    pub(crate) fn delete_leftovers(&self) -> io::Result<()> {
        let Some(dir) = self.dir() else { return Ok(()) };
        for name in list_dir(&dir.path)?.iter().filter(|name| name.ends_with(SUFFIX)) {
            self.delete(dir.path.join(name));
        }
        // If the previous run has stopped for lack of space, our first write would fail too.
        if check_room(&dir.path).is_err() {
            self.wait();
        }
        Ok(())
    }

    /// Blocks until all files are freed. Nobody can queue a deletion meanwhile, so only call this
    /// during a start.
    pub(crate) fn wait(&self) {
        if let Some(running) = &*self.running.lock() {
            running.thread.wait();
        }
    }
}

impl fmt::Debug for Deleter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deleter").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::files::lock_dir;
    use crossbeam_channel::{Sender, bounded};
    use std::{fs, thread};
    use tempfile::TempDir;

    fn start(dir: &TempDir) -> Deleter {
        Deleter::start(dir.path(), Arc::new(lock_dir(dir.path()).unwrap()))
    }

    /// Keeps the deleter's thread busy until the result is dropped.
    fn hold_up(deleter: &Deleter) -> Sender<()> {
        let (gate, passed) = bounded(0);
        deleter.running.lock().as_mut().unwrap().thread.run(move || passed.iter().for_each(drop));
        gate.send(()).unwrap();
        gate
    }

    fn leftovers(dir: &TempDir) -> usize {
        list_dir(dir.path()).unwrap().iter().filter(|name| name.ends_with(SUFFIX)).count()
    }

    #[test]
    fn a_late_deletion_spares_a_newer_snapshot_of_the_same_name() {
        let dir = TempDir::new().unwrap();
        let deleter = start(&dir);
        let path = dir.path().join("1.state");
        let gate = hold_up(&deleter);
        fs::write(&path, "old").unwrap();
        deleter.delete_snapshot(&path).unwrap();
        assert!(deleter.is_freeing_snapshot() && !path.exists());
        fs::write(&path, "new").unwrap();

        drop(gate);
        deleter.wait();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert!(!deleter.is_freeing_snapshot() && leftovers(&dir) == 0);
    }

    #[test]
    fn nothing_is_deleted_after_a_stop_and_the_next_start_makes_up_for_it() {
        let dir = TempDir::new().unwrap();
        let deleter = start(&dir);
        let path = dir.path().join("1.state");
        let gate = hold_up(&deleter);
        fs::write(&path, "old").unwrap();
        deleter.delete_snapshot(&path).unwrap();
        let locked = Arc::downgrade(&deleter.dir().unwrap());
        thread::scope(|scope| {
            scope.spawn(|| deleter.stop());
            // This is how we know that the waiting deletion has been dropped.
            test_support::wait_until("the stop", || locked.strong_count() == 1);
            assert!(lock_dir(dir.path()).is_err());
            drop(gate);
        });
        assert_eq!(leftovers(&dir), 1);

        let next = start(&dir);
        fs::write(&path, "of the next run").unwrap();
        deleter.delete_snapshot(&path).unwrap();
        next.delete_leftovers().unwrap();
        next.wait();
        assert!(path.exists() && leftovers(&dir) == 0);
    }
}
