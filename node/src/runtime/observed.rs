//! A shared value that others can wait on, until it satisfies a condition of their choice.

use super::pending::{Pending, Promise, pending};
use little_raft_node_logic::error::Error;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Called after each change. Returns true when it is done waiting and can be removed.
type Waiter<V> = Box<dyn FnMut(&V) -> bool + Send>;

#[derive(Default)]
pub(super) struct Observed<V> {
    inner: Mutex<Inner<V>>,
}

#[derive(Default)]
struct Inner<V> {
    value: V,
    waiters: Vec<Waiter<V>>,
}

impl<V: Clone> Observed<V> {
    fn lock(&self) -> MutexGuard<'_, Inner<V>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn look<R>(&self, look: impl FnOnce(&V) -> R) -> R {
        look(&self.lock().value)
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut V)) {
        let Inner { value, waiters } = &mut *self.lock();
        change(value);
        waiters.retain_mut(|is_over| !is_over(value));
    }

    /// Resolves with the first `Some` that `outcome` returns. It is called once now, and again
    /// after every change.
    pub(super) fn when<R: Send + 'static>(
        &self, outcome: impl Fn(&V) -> Option<Result<R, Error>> + Send + 'static,
    ) -> Pending<R> {
        let (promise, pending) = pending();
        let mut promise = Some(promise);
        self.lock()
            .waiters
            .push(Box::new(move |value| try_fulfil(&mut promise, || outcome(value))));
        // Run the new waiter. This also removes waiters whose `Pending` has been dropped.
        self.update(|_| {});
        pending
    }
}

/// Fulfils `promise` if `outcome` returns a result. Returns true if there is nothing left to do,
/// because the promise is fulfilled or nobody is waiting for it any more.
pub(super) fn try_fulfil<R>(
    promise: &mut Option<Promise<R>>, outcome: impl FnOnce() -> Option<Result<R, Error>>,
) -> bool {
    if promise.as_ref().is_none_or(Promise::is_closed) {
        return true;
    }
    let Some(outcome) = outcome() else { return false };
    if let Some(promise) = promise.take() {
        let _ = promise.send(outcome);
    }
    true
}

impl<V: fmt::Debug + Clone> fmt::Debug for Observed<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.look(V::clone).fmt(f)
    }
}
