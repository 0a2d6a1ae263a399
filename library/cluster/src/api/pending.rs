//! The result of a call that is still in progress.
//!
//! There is only one way to wait, which is as a `Future`. `wait` runs that future on the calling
//! thread, with a waker that unparks it, so neither way needs an async runtime.

use super::error::Error;
use little_raft_system::sync::Mutex;
use little_raft_system::thread::block_on;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// A call that is in progress. Either [`wait`](Self::wait) for its result, or `.await` it on any
/// runtime. The call goes on even if you drop this.
#[must_use = "the call goes on, but you won't learn whether it succeeded"]
pub struct Pending<V> {
    slot: Arc<Mutex<Slot<V>>>,
}

/// The side of a [`Pending`] that provides the result.
pub(crate) struct Promise<V> {
    slot: Arc<Mutex<Slot<V>>>,
}

struct Slot<V> {
    result: Option<Result<V, Error>>,
    waker: Option<Waker>,
}

/// The callers whose results are ready. They are woken when this is dropped, so that it can be done
/// for a whole batch at once, and without holding a lock that they will need next.
#[derive(Default)]
pub(crate) struct Wakers(Vec<Waker>);

pub(crate) fn promise<V>() -> (Promise<V>, Pending<V>) {
    let slot = Arc::new(Mutex::new(Slot { result: None, waker: None }));
    (Promise { slot: slot.clone() }, Pending { slot })
}

impl<V> Promise<V> {
    pub(crate) fn resolve(self, result: Result<V, Error>, wakers: &mut Wakers) {
        let mut slot = self.slot.lock();
        slot.result = Some(result);
        if let Some(waker) = slot.waker.take() {
            wakers.push(waker);
        }
    }
}

impl<V> Pending<V> {
    /// A call that was refused right away.
    pub(crate) fn failed(error: Error) -> Pending<V> {
        Pending { slot: Arc::new(Mutex::new(Slot { result: Some(Err(error)), waker: None })) }
    }

    /// Blocks this thread until the call is done, which takes at most
    /// [`Config::call_timeout`](crate::Config::call_timeout).
    ///
    /// # Errors
    /// If the call failed. [`Error::is_definite`] says whether it is safe to retry.
    pub fn wait(self) -> Result<V, Error> {
        block_on(self)
    }
}

impl<V> Future for Pending<V> {
    type Output = Result<V, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut slot = self.slot.lock();
        if let Some(result) = slot.result.take() {
            return Poll::Ready(result);
        }
        slot.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl<V> fmt::Debug for Pending<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").field("is_done", &self.slot.lock().result.is_some()).finish()
    }
}

impl Wakers {
    fn push(&mut self, waker: Waker) {
        let Wakers(wakers) = self;
        wakers.push(waker);
    }
}

impl Drop for Wakers {
    fn drop(&mut self) {
        let Wakers(wakers) = self;
        for waker in wakers.drain(..) {
            waker.wake();
        }
    }
}
