//! The user's store, which one thread modifies and any thread or task may read.

use super::status::StatusWatch;
use crate::api::dyn_store::DynStore;
use crate::api::error::Error;
use little_raft::Index;
use little_raft_system as system;
use little_raft_system::sync::RwLockWriteGuard;
use little_raft_system::sync::{Condvar, MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use std::io;
use std::mem::take;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// How often a writer that waits for readers checks whether to give up. The value is arbitrary.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a busy writer waits for the tasks that it has woken. An executor needs far less, but a
/// task may have been dropped.
const TURN: Duration = Duration::from_millis(1);

pub(crate) struct StateLock {
    /// It is only `None` once the handle has been dropped.
    store: RwLock<Slot>,
    /// Says whether users may read the store.
    status: StatusWatch,
    /// The last entry of which the store has applied any command. A `State` can be read in the
    /// middle of one.
    begun: AtomicUsize,
    tasks: Mutex<Tasks>,
    tasks_have_read: Condvar,
}

/// The tasks that found the store locked. Unlike threads, they must not block on it.
#[derive(Default)]
struct Tasks {
    waiting: Vec<Waker>,
    /// How many we have woken, and are yet to read.
    woken: usize,
}

type Slot = Option<Box<dyn DynStore>>;
type ReadGuard<'a> = MappedRwLockReadGuard<'a, dyn DynStore>;

impl StateLock {
    pub(super) fn new(store: Box<dyn DynStore>, status: StatusWatch) -> StateLock {
        StateLock {
            store: RwLock::new(Some(store)),
            status,
            begun: AtomicUsize::new(0),
            tasks: Mutex::default(),
            tasks_have_read: Condvar::default(),
        }
    }

    /// Records that the store is about to change for this entry or snapshot. `Relaxed` is enough,
    /// because whoever sees that change has taken a lock since.
    pub(super) fn begin(&self, index: Index) {
        self.begun.store(index, Relaxed);
    }

    /// An index that covers all that the store has shown.
    pub(crate) fn shown(&self) -> Index {
        self.status.read(|status| status.applied).max(self.begun.load(Relaxed))
    }

    /// Locks the store for a user's thread.
    pub(crate) fn read(&self, deadline: Instant) -> Result<ReadGuard<'_>, Error> {
        // A restore holds the lock for a long time, and there is no point in waiting for it.
        self.check_current()?;
        self.admit(self.store.try_read_until(deadline).ok_or(Error::Timeout)?)
    }

    /// Locks the store for a user's task, or arranges for the task to try again.
    pub(crate) fn poll_read(
        &self, deadline: Instant, waker: &Waker,
    ) -> Poll<Result<ReadGuard<'_>, Error>> {
        self.check_current()?;
        // We lock the list first, so that a writer that is just finishing cannot miss this task.
        let mut tasks = self.tasks.lock();
        match self.store.try_read() {
            Some(store) => {
                if tasks.woken > 0 {
                    tasks.woken -= 1;
                    self.tasks_have_read.notify_one();
                }
                Poll::Ready(self.admit(store))
            }
            None if system::now() >= deadline => Poll::Ready(Err(Error::Timeout)),
            None => {
                tasks.waiting.push(waker.clone());
                Poll::Pending
            }
        }
    }

    fn admit<'a>(&self, store: RwLockReadGuard<'a, Slot>) -> Result<ReadGuard<'a>, Error> {
        self.check_current()?;
        RwLockReadGuard::try_map(store, Option::as_deref).map_err(|_| Error::Stopped)
    }

    fn check_current(&self) -> Result<(), Error> {
        self.status.read(|status| status.lifecycle.check_readable())
    }

    /// Lets the waiting tasks try again, or notice their deadline.
    pub(super) fn wake_tasks(&self) {
        let mut tasks = self.tasks.lock();
        let waiting = take(&mut tasks.waiting);
        tasks.woken = waiting.len();
        drop(tasks);
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Gives the waiting tasks a turn between two changes. A writer with a backlog would otherwise
    /// have the lock again before any task that it has woken gets to run.
    pub(super) fn let_tasks_read(&self) {
        let mut tasks = self.tasks.lock();
        if tasks.woken > 0 {
            let deadline = Some(system::now() + TURN);
            self.tasks_have_read.wait_while(&mut tasks, deadline, |tasks| tasks.woken > 0);
        }
    }

    /// Reads the store for the replica's own use, even if users may not.
    pub(crate) fn inspect<R>(&self, read: impl FnOnce(&dyn DynStore) -> R) -> R {
        read(self.store.read().as_deref().expect("the store outlives the replica's threads"))
    }

    /// Modifies the store once the readers are done. If it gives up waiting for them, the error is
    /// [`Error::Stopped`].
    pub(super) fn modify<R>(
        &self, should_give_up: impl Fn() -> bool,
        modify: impl FnOnce(&mut dyn DynStore) -> io::Result<R>,
    ) -> io::Result<R> {
        let mut guard = self.wait_for_readers(should_give_up);
        let Some(store) = guard.as_mut().and_then(|guard| guard.as_deref_mut()) else {
            return Err(io::Error::other(Error::Stopped));
        };
        let result = modify(store);
        drop(guard);
        self.wake_tasks();
        result
    }

    /// Waits for the readers, and returns whether they were done in time.
    pub(super) fn is_unlocked_within(&self, patience: Duration) -> bool {
        let is_unlocked = self.store.try_write_for(patience).is_some();
        // We may have turned tasks away meanwhile.
        self.wake_tasks();
        is_unlocked
    }

    fn wait_for_readers(
        &self, should_give_up: impl Fn() -> bool,
    ) -> Option<RwLockWriteGuard<'_, Slot>> {
        loop {
            let store = self.store.try_write_for(CHECK_INTERVAL);
            if store.is_some() || should_give_up() {
                return store;
            }
        }
    }

    /// Drops the store now, so that its files can be opened again, even if a pending read or the
    /// ticker still refers to us. We cannot if a reader's closure is running, which may be our own
    /// caller.
    pub(crate) fn release(&self) {
        let store = self.wait_for_readers(|| true).and_then(|mut store| store.take());
        drop(store);
    }
}
