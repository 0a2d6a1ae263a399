//! A result that you can either block on or await in any async runtime.

use little_raft_node_logic::error::{Error, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll};

/// A future result from a [`Node`](crate::Node). Block on it with [`wait`](Self::wait), or `.await`
/// it in any async runtime. It fails with [`ErrorKind::Stopped`] if the node stops first.
#[derive(Debug)]
#[must_use = "`wait` for the result, or `.await` it"]
pub struct Pending<R> {
    receiver: oneshot::AsyncReceiver<Result<R, Error>>,
}

/// The sending side of a [`Pending`].
pub(super) type Promise<R> = oneshot::Sender<Result<R, Error>>;

pub(super) fn pending<R>() -> (Promise<R>, Pending<R>) {
    let (promise, receiver) = oneshot::async_channel();
    (promise, Pending { receiver })
}

pub(super) fn stopped() -> Error {
    Error::new(ErrorKind::Stopped, "the node has stopped: `Node::stopped` says why")
}

impl<R> Pending<R> {
    /// Blocks this thread until there is a result.
    ///
    /// # Errors
    /// See the method that returned this `Pending`.
    pub fn wait(self) -> Result<R, Error> {
        pollster::block_on(self)
    }
}

impl<R> Future for Pending<R> {
    type Output = Result<R, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let received = Pin::new(&mut self.receiver).poll(context);
        received.map(|received| received.unwrap_or_else(|_| Err(stopped())))
    }
}
