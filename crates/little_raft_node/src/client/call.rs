//! A call that is in flight: to be waited for, or awaited in any async runtime.

use super::driver::Handle;
use super::slot::{Progress, Slot};
use little_raft_logic::error::CallError;
use little_raft_logic::session::Outcome;
use serde::de::DeserializeOwned;
use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A call that is in flight. It is done at most once, even if it has to be sent several times.
///
/// Call [`wait`](Self::wait) in a thread, or `.await` it in any async runtime.
///
/// If you drop it without an answer, for example because a browser has gone away, the call is still
/// done, unless the client and all its clones are dropped as well, or its time runs out: then it
/// may be done or not. A change of the members takes no further step when it is dropped.
#[must_use = "a call may fail: `wait` for its result, or `.await` it"]
pub struct Call<R> {
    slot: Arc<Slot>,
    tag: u64,
    /// The connection stays open as long as there is a call, even if the client is gone.
    client: Arc<Handle>,
    result: PhantomData<fn() -> R>,
}

impl<R: DeserializeOwned> Call<R> {
    pub(super) fn new(slot: Arc<Slot>, tag: u64, client: Arc<Handle>) -> Call<R> {
        Call { slot, tag, client, result: PhantomData }
    }

    /// Waits for the result.
    ///
    /// # Errors
    /// See [`CallError`]. After `Unknown`, call this again to ask again.
    pub fn wait(&self) -> Result<R, CallError> {
        self.ask_again();
        if self.slot.lock().result.is_none() {
            self.client.driver.flush();
        }
        self.slot.wait(Progress::hand_out)
    }

    /// When the call has succeeded: a log index at which the state has it. Read with
    /// [`Consistency::AtLeast`](crate::Consistency::AtLeast) to see it at any node. To keep the
    /// call for this, await it as `(&mut call).await`.
    pub fn index(&self) -> Option<usize> {
        Some(self.slot.lock().result.as_ref()?.as_ref().ok()?.index)
    }

    /// Sends a call again whose time had run out, but only after its error was returned to the
    /// caller: it has lost its place in the client's order.
    fn ask_again(&self) {
        if !take(&mut self.slot.lock().was_returned) {
            return;
        }
        let may_be_renewed = |result: &mut Outcome| {
            matches!(result, Err(CallError::Unknown | CallError::NotDone(_)))
        };
        let result = self.slot.lock().result.take_if(may_be_renewed);
        let Some(Err(error)) = result else { return };
        // If the client does not know a call any more that may have been done, its result is on its
        // way to the slot.
        if !self.client.driver.renew(self.tag) && error != CallError::Unknown {
            self.slot.end(Err(error));
        }
    }
}

impl<R: DeserializeOwned> Future for Call<R> {
    type Output = Result<R, CallError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // After `Unknown`, the caller may await the call again, to ask again.
        self.ask_again();
        let mut progress = self.slot.lock();
        if let Some(result) = progress.hand_out() {
            return Poll::Ready(result);
        }
        progress.waker = Some(context.waker().clone());
        drop(progress);
        self.client.driver.flush();
        Poll::Pending
    }
}

impl<R> fmt::Debug for Call<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("progress", &self.slot.lock().result).finish()
    }
}

impl<R> Drop for Call<R> {
    fn drop(&mut self) {
        let mut progress = self.slot.lock();
        let is_answered = matches!(progress.result, Some(Ok(_)));
        // The thread of all clients must not drop it: that may run code of the user.
        let waker = progress.waker.take();
        drop(progress);
        drop(waker);
        if !is_answered {
            self.client.driver.lock().session.forget(self.tag);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::driver::{Cluster, Driver};
    use crate::client::thread::shared_thread;
    use little_raft_logic::codec::values::pack_untyped;
    use little_raft_logic::session::Response;
    use std::thread;

    #[test]
    fn a_result_that_arrives_while_the_caller_asks_again_is_not_lost() {
        let slot = Arc::new(Slot::default());
        slot.end(Err(CallError::Unknown));
        // This client does not know the call, as if its result had just arrived.
        let session = Cluster::default().session();
        let driver = Arc::new(Driver::new(Cluster::default(), session, shared_thread()));
        let client = Arc::new(Handle { driver });
        let call: Call<u8> = Call::new(slot.clone(), 1, client);
        assert_eq!(call.wait(), Err(CallError::Unknown));
        let result = thread::spawn(move || call.wait());
        while slot.lock().result == Some(Err(CallError::Unknown)) {
            thread::yield_now();
        }
        slot.end(Ok(Response { result: pack_untyped(&7_u8).unwrap(), index: 1 }));
        assert_eq!(result.join().unwrap(), Ok(7));
    }
}
