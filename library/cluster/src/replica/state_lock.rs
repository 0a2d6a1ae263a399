//! The user's state, which the replica's thread modifies and any thread or task may read.

use crate::error::{End, Error, Waiting};
use little_raft_system as system;
use little_raft_system::sync::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// How often a writer that waits for readers checks whether to give up. The value is arbitrary.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct StateLock<S> {
    state: RwLock<S>,
    condition: Mutex<Condition>,
    /// The tasks that found the state locked. Unlike threads, they must not block on it.
    waiting_tasks: Mutex<Vec<Waker>>,
}

/// Users may only read the state while it is `Current`.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Condition {
    /// We are not a member yet.
    Waiting(Waiting),
    /// We have no state yet, or may have shown a later one before our restart.
    CatchingUp,
    Current,
    /// Our program cannot read a command or a snapshot, so we skip the log until a state arrives
    /// that it can read. The core does not notice, and goes on storing, voting and leading.
    Outdated(little_raft_codec::Error),
    /// `modify` has panicked or given up, and the replica is stopping.
    Broken,
    /// This one is final.
    Ended(End),
}

impl<S> StateLock<S> {
    pub(super) fn new(state: S) -> StateLock<S> {
        StateLock {
            state: RwLock::new(state),
            condition: Mutex::new(Condition::CatchingUp),
            waiting_tasks: Mutex::default(),
        }
    }

    pub(super) fn condition(&self) -> Condition {
        self.condition.lock().clone()
    }

    pub(super) fn set_condition(&self, condition: Condition) {
        let mut current = self.condition.lock();
        if !matches!(*current, Condition::Ended(_)) {
            *current = condition;
        }
    }

    /// Locks the state for a user's thread.
    pub(crate) fn read(&self, deadline: Instant) -> Result<RwLockReadGuard<'_, S>, Error> {
        let state = self.state.try_read_until(deadline).ok_or(Error::Timeout)?;
        self.check_current().map(|()| state)
    }

    /// Locks the state for a user's task, or arranges for the task to try again.
    pub(crate) fn poll_read(
        &self, deadline: Instant, waker: &Waker,
    ) -> Poll<Result<RwLockReadGuard<'_, S>, Error>> {
        // We lock the list first, so that a writer that is just finishing cannot miss this task.
        let mut waiting_tasks = self.waiting_tasks.lock();
        match self.state.try_read() {
            Some(state) => Poll::Ready(self.check_current().map(|()| state)),
            None if system::now() >= deadline => Poll::Ready(Err(Error::Timeout)),
            None => {
                waiting_tasks.push(waker.clone());
                Poll::Pending
            }
        }
    }

    fn check_current(&self) -> Result<(), Error> {
        match self.condition() {
            Condition::Waiting(reason) => Err(Error::NotMember(reason)),
            Condition::CatchingUp => Err(Error::NotCurrent),
            Condition::Current => Ok(()),
            Condition::Outdated(reason) => Err(Error::Outdated(reason)),
            Condition::Broken => Err(Error::Stopped),
            Condition::Ended(end) => Err(Error::Ended(end)),
        }
    }

    /// Lets the waiting tasks try again, or notice their deadline.
    pub(super) fn wake_tasks(&self) {
        let tasks = take(&mut *self.waiting_tasks.lock());
        tasks.into_iter().for_each(Waker::wake);
    }

    /// Locks the state for the replica's own use, whatever its condition.
    pub(super) fn inspect(&self) -> RwLockReadGuard<'_, S> {
        self.state.read()
    }

    /// Modifies the state once the readers are done. Returns `None` if it gave up waiting for them.
    pub(super) fn modify<R>(
        &self, should_give_up: impl Fn() -> bool, modify: impl FnOnce(&mut S) -> R,
    ) -> Option<R> {
        let Some(mut state) = self.wait_for_readers(should_give_up) else {
            self.set_condition(Condition::Broken);
            return None;
        };
        let result =
            catch_unwind(AssertUnwindSafe(|| modify(&mut state))).unwrap_or_else(|panic| {
                // We still have the lock, so nobody sees what the panic has left behind.
                self.set_condition(Condition::Broken);
                resume_unwind(panic)
            });
        drop(state);
        self.wake_tasks();
        Some(result)
    }

    fn wait_for_readers(
        &self, should_give_up: impl Fn() -> bool,
    ) -> Option<RwLockWriteGuard<'_, S>> {
        loop {
            let state = self.state.try_write_for(CHECK_INTERVAL);
            if state.is_some() || should_give_up() {
                return state;
            }
        }
    }
}
