//! A call that is in flight: to be waited for, or awaited in any async runtime.

use super::driver::Handle;
use super::slot::{Progress, Slot};
use little_raft_logic::codec::values::unpack;
use little_raft_logic::error::CallError;
use little_raft_logic::session::{Request, Response};
use serde::de::DeserializeOwned;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::mem::{replace, take};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

/// A call that is in flight. It is done at most once, even if it has to be sent several times.
///
/// Call [`wait`](Self::wait) in a thread, or `.await` it in any async runtime. The call starts when
/// it is made, and goes on until it has a result, whether or not anybody is waiting.
///
/// **Dropping a call cancels it.** The client stops sending it, but cannot take back what it has
/// sent, so the call may or may not be done. If it is, that happens before any later call of the
/// same client. A change of the members takes no further step.
#[must_use = "dropping a call cancels it: `wait` for its result, or `.await` it"]
pub struct Call<R> {
    slot: Arc<Slot>,
    /// `None` if the outcome does not come from a session, and so has no timeout.
    in_session: Option<InSession>,
    /// The slot has room for one waker, so threads that share a call take turns to wait.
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

    /// A call whose outcome somebody else delivers to `slot`.
    pub(super) fn from_slot(slot: Arc<Slot>) -> Call<R> {
        Call { slot, in_session: None, turn: Mutex::new(()), result: PhantomData }
    }

    /// When the call has succeeded: a log index at which the state has it. Read with
    /// [`Consistency::AtLeast`](crate::Consistency::AtLeast) to see it at any node. To keep the
    /// call for this, await it as `(&mut call).await`.
    pub fn index(&self) -> Option<usize> {
        match &*self.slot.lock() {
            Progress::Ended(Ok(response)) => Some(response.index),
            _ => None,
        }
    }

    /// Blocks until the call has ended or the wait has run out, and decodes the response.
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
    /// Waits for the result, for as long as the [timeout](crate::Client::with_timeout) of the
    /// client allows.
    ///
    /// # Errors
    /// See [`CallError`]. If the wait runs out before the call could be sent, the call is withdrawn
    /// and ends as `NotDone`. If it runs out later, the error is `Unknown` and the call goes on, so
    /// you can wait for it again. Every other result is final, and a second wait repeats it.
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
        // Dropping a waker runs the user's code, so we do it here, and not under the session's lock.
        let progress = take(&mut *self.slot.lock());
        if let Some(call) = &self.in_session
            && !matches!(progress, Progress::Ended(_))
        {
            call.client.driver.lock().session.cancel(call.tag);
        }
    }
}
