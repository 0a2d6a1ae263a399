//! The result of a call that is still in progress.
//!
//! There is only one way to wait, which is as a `Future`. `wait` runs that future on the calling
//! thread, with a waker that unparks it, so neither way needs an async runtime.

use super::error::Error;
use super::statistics::{CallKind, Counters};
use super::store::AnyOutcome;
use little_raft_system as system;
use little_raft_system::simulator::{Observation, observe};
use little_raft_system::sync::Mutex;
use little_raft_system::thread::block_on;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

/// A call that is in progress. Either [`wait`](Self::wait) for its result, or `.await` it on any
/// runtime. The call continues even if you drop this value.
#[must_use = "the call continues, but you won't learn whether it succeeded"]
pub struct Pending<V> {
    slot: Arc<Mutex<Slot>>,
    value: PhantomData<fn() -> V>,
}

/// The side of a [`Pending`] that provides the result.
pub(crate) struct Promise {
    slot: Arc<Mutex<Slot>>,
}

/// The calls that wait for one event, without a timeout.
#[derive(Default)]
pub(crate) struct Waiters {
    promises: Vec<Promise>,
}

#[derive(Default)]
struct Slot {
    result: Option<Result<AnyOutcome, Error>>,
    waker: Option<Waker>,
    /// The number by which a simulator knows this call.
    call: Option<u64>,
    count: Option<Count>,
}

/// Where a call is counted when it ends.
struct Count {
    counters: Arc<Counters>,
    kind: CallKind,
    began_at: Instant,
}

/// The callers whose results are ready. Dropping `Wakers` wakes them, so we can wake a whole batch
/// at once, and without holding a lock that the callers will need next.
#[derive(Default)]
pub(crate) struct Wakers {
    wakers: Vec<Waker>,
    /// When the calls ended. We only read the clock once for the batch.
    now: Option<Instant>,
}

pub(crate) fn promise() -> (Promise, Pending<()>) {
    let slot = Arc::<Mutex<Slot>>::default();
    (Promise { slot: slot.clone() }, Pending { slot, value: PhantomData })
}

impl Promise {
    /// Ends a call that returns no value. A box of `()` needs no allocation.
    pub(crate) fn resolve(self, result: Result<(), Error>, wakers: &mut Wakers) {
        self.resolve_with(result.map(|()| Box::new(()) as AnyOutcome), wakers);
    }

    pub(crate) fn resolve_with(self, result: Result<AnyOutcome, Error>, wakers: &mut Wakers) {
        let mut slot = self.slot.lock();
        slot.result = Some(result);
        slot.count_if_done(&mut wakers.now);
        if let Some(waker) = slot.waker.take() {
            wakers.push(waker);
        }
    }
}

impl Waiters {
    pub(crate) fn add<V>(&mut self) -> Pending<V> {
        // A `select!` in a loop begins a call and drops it on every pass. Remove the promises of
        // dropped calls before the vector grows, or they would pile up.
        if self.promises.len() == self.promises.capacity() {
            self.promises.retain(|promise| Arc::strong_count(&promise.slot) > 1);
            self.promises.reserve(self.promises.len());
        }
        let (promise, pending) = promise();
        self.promises.push(promise);
        pending.with_outcome()
    }

    pub(crate) fn resolve_all<V: Clone + Send + 'static>(
        &mut self, result: &Result<V, Error>, wakers: &mut Wakers,
    ) {
        for promise in self.promises.drain(..) {
            promise.resolve_with(result.clone().map(|value| Box::new(value) as AnyOutcome), wakers);
        }
    }
}

impl Slot {
    fn take_result(&mut self) -> Option<Result<AnyOutcome, Error>> {
        let result = self.result.take()?;
        if let Some(call) = self.call {
            let result = result.as_deref().map(|outcome| outcome as _).map_err(|error| error as _);
            observe(Observation::Returning { call, result });
        }
        Some(result)
    }

    fn count_if_done(&mut self, now: &mut Option<Instant>) {
        if let Some(result) = &self.result
            && let Some(Count { counters, kind, began_at }) = self.count.take()
        {
            let time = |_| now.get_or_insert_with(system::now).saturating_duration_since(began_at);
            counters.count_call(kind, result.as_ref().map(time));
        }
    }
}

impl Pending<()> {
    /// Adds the call to `counters` when it ends, or right away if it has already ended.
    pub(crate) fn counted(
        self, counters: &Arc<Counters>, kind: CallKind, began_at: Instant,
    ) -> Self {
        let mut slot = self.slot.lock();
        slot.count = Some(Count { counters: counters.clone(), kind, began_at });
        slot.count_if_done(&mut None);
        drop(slot);
        self
    }

    /// A call that was refused right away.
    pub(crate) fn failed(error: Error) -> Pending<()> {
        Pending::done(Err(error))
    }

    /// Lets the simulator follow this write.
    pub(crate) fn show_to_simulator(&self, command: &[u8]) {
        let call = system::random();
        observe(Observation::Submitted { call, command });
        self.slot.lock().call = Some(call);
    }

    /// Names the type of the outcome that a write is going to get. Only the handle knows that type.
    pub(crate) fn with_outcome<V>(self) -> Pending<V> {
        Pending { slot: self.slot, value: PhantomData }
    }
}

impl<V: Send + 'static> Pending<V> {
    /// A call that is already complete, with this result.
    pub(crate) fn done(result: Result<V, Error>) -> Pending<V> {
        let result = result.map(|value| Box::new(value) as AnyOutcome);
        let slot = Slot { result: Some(result), ..Slot::default() };
        Pending { slot: Arc::new(Mutex::new(slot)), value: PhantomData }
    }
}

impl<V: 'static> Pending<V> {
    /// Blocks this thread until the call is done. Unless the call says that it has no timeout, that
    /// takes at most [`Config::call_timeout`](crate::Config::call_timeout).
    ///
    /// # Errors
    /// If the call failed. [`Error::advice`] says whether to retry.
    pub fn wait(self) -> Result<V, Error> {
        wait_for(&self.slot).map(unbox)
    }
}

impl<V: 'static> Future for Pending<V> {
    type Output = Result<V, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        poll_slot(&self.slot, context).map_ok(unbox)
    }
}

fn unbox<V: 'static>(outcome: AnyOutcome) -> V {
    *outcome.downcast().expect("a handle knows the type of its store's outcomes")
}

fn wait_for(slot: &Mutex<Slot>) -> Result<AnyOutcome, Error> {
    // A caller with many calls in flight finds most of them done, so check before we create a
    // waker.
    let result = slot.lock().take_result();
    result.unwrap_or_else(|| block_on(poll_fn(|context| poll_slot(slot, context))))
}

fn poll_slot(slot: &Mutex<Slot>, context: &Context<'_>) -> Poll<Result<AnyOutcome, Error>> {
    let mut slot = slot.lock();
    if let Some(result) = slot.take_result() {
        return Poll::Ready(result);
    }
    slot.waker = Some(context.waker().clone());
    Poll::Pending
}

impl<V> fmt::Debug for Pending<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").field("is_done", &self.slot.lock().result.is_some()).finish()
    }
}

impl Wakers {
    pub(crate) fn push(&mut self, waker: Waker) {
        self.wakers.push(waker);
    }

    pub(crate) fn append(&mut self, other: &mut Wakers) {
        self.wakers.append(&mut other.wakers);
    }
}

impl Drop for Wakers {
    #[inline]
    fn drop(&mut self) {
        take(&mut self.wakers).into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_that_nobody_waits_for_do_not_pile_up() {
        let mut waiters = Waiters::default();
        let kept = waiters.add::<u8>();
        (0..1000).for_each(|_| drop(waiters.add::<u8>()));
        assert!(waiters.promises.len() < 10);
        waiters.resolve_all(&Ok(7_u8), &mut Wakers::default());
        assert_eq!(kept.wait(), Ok(7));
    }
}
