//! The user's store, which one thread modifies and any thread or task may read.

use crate::api::error::{Error, FenceReason, NotMemberReason, StoreResult, to_io};
use little_raft::{Index, LogId};
use little_raft_system as system;
use little_raft_system::sync::{Condvar, MappedRwLockReadGuard, Mutex};
use little_raft_system::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::io;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// How often a writer that waits for readers checks whether to give up. The value is arbitrary.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a busy writer waits for the tasks that it has woken. An executor needs far less, but a
/// task may have been dropped.
const TURN: Duration = Duration::from_millis(1);

pub(crate) struct StateLock<S> {
    /// It is only `None` once the handle has been dropped.
    store: RwLock<Option<S>>,
    standing: Mutex<Standing>,
    /// The last entry of which the store has applied any command. A `State` can be read in the
    /// middle of one.
    begun: AtomicUsize,
    tasks: Mutex<Tasks>,
    tasks_have_read: Condvar,
}

struct Standing {
    condition: Condition,
    /// The last entry that the store has applied or skipped.
    applied: LogId,
    /// The last one that it has not skipped.
    survived: Index,
}

/// The tasks that found the store locked. Unlike threads, they must not block on it.
#[derive(Default)]
struct Tasks {
    waiting: Vec<Waker>,
    /// How many we have woken, and are yet to read.
    woken: usize,
}

/// Users may only read the store while it is `Current`.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Condition {
    /// We are not a member yet.
    NotMember(NotMemberReason),
    /// We have no state yet, are importing one, or may have shown a later one before our restart.
    CatchingUp,
    Current,
    /// Our program cannot read a command or a snapshot, so we skip the log until a state arrives
    /// that it can read. The core does not notice, and goes on storing, voting and leading.
    Outdated(little_raft_codec::Error),
    /// A change of the store has failed, panicked or been cut short, and the replica is stopping.
    Broken,
    /// This one is final.
    Fenced(FenceReason),
}

pub(crate) type ReadGuard<'a, S> = MappedRwLockReadGuard<'a, S>;

impl Condition {
    /// What an error of the store leaves it in.
    pub(super) fn after(error: &io::Error) -> Condition {
        match Error::inside(error) {
            Some(Error::Outdated(reason)) => Condition::Outdated(reason.clone()),
            _ => Condition::Broken,
        }
    }

    pub(super) fn is_applying(&self) -> bool {
        matches!(self, Condition::CatchingUp | Condition::Current)
    }
}

impl<S> StateLock<S> {
    pub(super) fn new(store: S) -> StateLock<S> {
        let standing =
            Standing { condition: Condition::CatchingUp, applied: LogId::default(), survived: 0 };
        StateLock {
            store: RwLock::new(Some(store)),
            standing: Mutex::new(standing),
            begun: AtomicUsize::new(0),
            tasks: Mutex::default(),
            tasks_have_read: Condvar::default(),
        }
    }

    pub(super) fn condition(&self) -> Condition {
        self.standing.lock().condition.clone()
    }

    pub(super) fn set_condition(&self, condition: Condition) {
        let mut standing = self.standing.lock();
        if !matches!(standing.condition, Condition::Fenced(_)) {
            standing.condition = condition;
        }
    }

    /// Records that the store has got as far as `applied`.
    pub(super) fn advance(&self, applied: LogId, has_caught_up: bool) {
        let mut standing = self.standing.lock();
        standing.applied = applied;
        if standing.condition.is_applying() {
            standing.survived = applied.index;
        }
        if has_caught_up && standing.condition == Condition::CatchingUp {
            standing.condition = Condition::Current;
        }
    }

    /// The index that the store has got to, and whether users may read it.
    pub(super) fn applied(&self) -> (Index, bool) {
        let standing = self.standing.lock();
        (standing.applied.index, standing.condition == Condition::Current)
    }

    pub(super) fn survived(&self) -> Index {
        self.standing.lock().survived
    }

    /// Call this before the store changes for this entry or snapshot. Whoever sees that change has
    /// taken a lock since.
    pub(super) fn begin(&self, index: Index) {
        self.begun.store(index, Relaxed);
    }

    /// An index that covers all that the store has shown.
    pub(crate) fn shown(&self) -> Index {
        self.standing.lock().applied.index.max(self.begun.load(Relaxed))
    }

    /// Locks the store for a user's thread.
    pub(crate) fn read(&self, deadline: Instant) -> Result<ReadGuard<'_, S>, Error> {
        // An import holds the lock for long, and there is no point in waiting for that.
        self.check_current()?;
        self.admit(self.store.try_read_until(deadline).ok_or(Error::Timeout)?)
    }

    /// Locks the store for a user's task, or arranges for the task to try again.
    pub(crate) fn poll_read(
        &self, deadline: Instant, waker: &Waker,
    ) -> Poll<Result<ReadGuard<'_, S>, Error>> {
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

    fn admit<'a>(&self, store: RwLockReadGuard<'a, Option<S>>) -> Result<ReadGuard<'a, S>, Error> {
        self.check_current()?;
        RwLockReadGuard::try_map(store, Option::as_ref).map_err(|_| Error::Stopped)
    }

    fn check_current(&self) -> Result<(), Error> {
        match self.condition() {
            Condition::NotMember(reason) => Err(Error::NotMember(reason)),
            Condition::CatchingUp => Err(Error::NotCurrent),
            Condition::Current => Ok(()),
            Condition::Outdated(reason) => Err(Error::Outdated(reason)),
            Condition::Broken => Err(Error::Stopped),
            Condition::Fenced(reason) => Err(Error::Fenced(reason)),
        }
    }

    /// Lets the waiting tasks try again, or notice their deadline.
    pub(super) fn wake_tasks(&self) {
        let mut tasks = self.tasks.lock();
        let waiting = take(&mut tasks.waiting);
        tasks.woken = waiting.len();
        drop(tasks);
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Call this between two changes. A writer with a backlog would otherwise have the lock again
    /// before any task that it has woken gets to run.
    pub(super) fn let_tasks_read(&self) {
        let mut tasks = self.tasks.lock();
        if tasks.woken > 0 {
            let deadline = Some(system::now() + TURN);
            self.tasks_have_read.wait_while(&mut tasks, deadline, |tasks| tasks.woken > 0);
        }
    }

    /// Reads the store for the replica's own use, whatever its condition.
    pub(super) fn inspect<R>(&self, read: impl FnOnce(&S) -> R) -> R {
        read(self.store.read().as_ref().expect("the store outlives the replica's threads"))
    }

    /// Modifies the store once the readers are done. If it gives up waiting for them, the error is
    /// [`Error::Stopped`].
    pub(super) fn modify<R>(
        &self, should_give_up: impl Fn() -> bool, modify: impl FnOnce(&mut S) -> StoreResult<R>,
    ) -> io::Result<R> {
        let mut guard = self.wait_for_readers(should_give_up);
        let Some(store) = guard.as_mut().and_then(|guard| guard.as_mut()) else {
            return Err(io::Error::other(Error::Stopped));
        };
        // We still have the lock, so nobody sees what an error or a panic has left behind.
        let result = catch_unwind(AssertUnwindSafe(|| modify(store))).unwrap_or_else(|panic| {
            self.set_condition(Condition::Broken);
            resume_unwind(panic)
        });
        let result = result.map_err(to_io);
        if let Err(error) = &result {
            self.set_condition(Condition::after(error));
        }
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
    ) -> Option<RwLockWriteGuard<'_, Option<S>>> {
        loop {
            let store = self.store.try_write_for(CHECK_INTERVAL);
            if store.is_some() || should_give_up() {
                return store;
            }
        }
    }

    /// Drops the store now, so that its files can be opened again, even if a pending read or the
    /// clock still refers to us. We cannot if a reader's closure is running, which may be our own
    /// caller.
    pub(crate) fn release(&self) {
        let store = self.wait_for_readers(|| true).and_then(|mut store| store.take());
        drop(store);
    }
}
