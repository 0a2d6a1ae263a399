//! A call in flight, which you can either block on or await in any async runtime.

use super::driver::Handle;
use super::slot::{Progress, Slot};
use little_raft_node_logic::codec::values::unpack;
use little_raft_node_logic::error::CallError;
use little_raft_node_logic::session::{Request, Response};
use serde::de::DeserializeOwned;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::mem::{replace, take};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

/// A call in flight. It is applied at most once, even if the client has to send it several times.
///
/// Block on it with [`wait`](Self::wait), or `.await` it in any async runtime. Unlike most futures,
/// a call starts as soon as you make it, and keeps going until it has a result, whether or not
/// anybody is waiting.
///
/// **Dropping a call cancels it.** The client stops resending it, but cannot take back what it has
/// already sent, so the call may or may not be applied. If it is, that happens before any later
/// call from the same client. A cancelled membership change takes no further steps, except that the
/// leader still promotes a node that it has begun to add.
///
/// The exceptions are `bootstrap`, `backup`, `status` and `status_of`, which run on a thread of
/// their own and carry on if you drop the call.
#[must_use = "dropping a call cancels it: `wait` for its result, or `.await` it"]
pub struct Call<R> {
    slot: Arc<Slot>,
    /// `None` if the outcome does not come from a session, and so has no timeout.
    in_session: Option<InSession>,
    /// The slot only holds one waker, so threads that share a call have to take turns waiting.
    turn: Mutex<()>,
    result: PhantomData<fn() -> R>,
}

struct InSession {
    /// Keeps the connection open, even if the client is dropped first.
    client: Arc<Handle>,
    tag: u64,
    timeout: Duration,
}

impl<R> Call<R> {
    /// Sends a request. Each wait for it lasts up to `timeout`.
    pub(super) fn begin(client: &Arc<Handle>, request: Request, timeout: Duration) -> Call<R> {
        let mut call = Call::from_slot(Arc::default());
        let tag = client.driver.begin(&call.slot, request);
        call.in_session = tag.map(|tag| InSession { client: client.clone(), tag, timeout });
        call
    }

    /// Creates a call whose outcome somebody else will deliver to `slot`.
    pub(super) fn from_slot(slot: Arc<Slot>) -> Call<R> {
        Call { slot, in_session: None, turn: Mutex::new(()), result: PhantomData }
    }

    /// Once the call has succeeded, returns a log index at which the state includes it. Read with
    /// [`Consistency::AtLeast`](crate::Consistency::AtLeast) to see its effect on any node. In
    /// async code, await the call as `(&mut call).await` so that you still have it afterwards.
    pub fn index(&self) -> Option<usize> {
        match &*self.slot.lock() {
            Progress::Ended(Ok(response)) => Some(response.index),
            _ => None,
        }
    }

    /// Blocks until the call completes or the wait times out, and decodes the response.
    pub(super) fn wait_with<T>(&self, decode: Decode<T>) -> Result<T, CallError> {
        let _turn = self.turn.lock();
        pollster::block_on(poll_fn(|context| self.poll_with(context, decode)))
    }

    fn poll_with<T>(&self, context: &Context<'_>, decode: Decode<T>) -> Poll<Result<T, CallError>> {
        let mut progress = self.slot.lock();
        let previous = match &*progress {
            Progress::Ended(Ok(response)) => return Poll::Ready(decode(response)),
            Progress::Ended(Err(error)) => return Poll::Ready(Err(error.clone())),
            Progress::TimedOut => {
                *progress = Progress::Running;
                return Poll::Ready(Err(CallError::Unknown));
            }
            _ => replace(&mut *progress, Progress::Awaited(context.waker().clone())),
        };
        drop(progress);
        // Only the first poll of a wait starts the timeout. Later ones just replace the waker.
        if let (Progress::Running, Some(call)) = (previous, &self.in_session) {
            call.client.driver.wait(call.tag, call.timeout);
        }
        Poll::Pending
    }
}

type Decode<T> = fn(&Response) -> Result<T, CallError>;

fn decode<R: DeserializeOwned>(response: &Response) -> Result<R, CallError> {
    unpack(&response.result).map_err(CallError::Unreadable)
}

impl<R: DeserializeOwned> Call<R> {
    /// Blocks until the call has a result, or until the client's
    /// [timeout](crate::Client::with_timeout) expires.
    ///
    /// # Errors
    /// See [`CallError`]. If the timeout expires before the call could even be sent, the call is
    /// withdrawn and fails with `NotDone`. If it expires later, you get `Unknown` and the call
    /// continues, so you can wait for it again. Every other result is final, and waiting again just
    /// returns it again.
    pub fn wait(&self) -> Result<R, CallError> {
        self.wait_with(decode)
    }
}

impl<R: DeserializeOwned> Future for Call<R> {
    type Output = Result<R, CallError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_with(context, decode)
    }
}

impl<R> fmt::Debug for Call<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("progress", &*self.slot.lock()).finish()
    }
}

impl<R> Drop for Call<R> {
    fn drop(&mut self) {
        // Take the waker out of the slot, so that it is never dropped under the session's lock.
        // Dropping it runs the user's code, which would deadlock if it used this client.
        let progress = take(&mut *self.slot.lock());
        if let Some(call) = &self.in_session
            && !matches!(progress, Progress::Ended(_))
        {
            call.client.driver.lock().session.cancel(call.tag);
        }
    }
}
