//! How a web server beside a node learns that the process is about to stop.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::take;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// Whether this process is about to stop, and who wants to know.
struct Stopping {
    has_begun: bool,
    waiting: BTreeMap<u64, Waker>,
    /// The number of the next that waits.
    next: u64,
}

static STOPPING: Mutex<Stopping> =
    Mutex::new(Stopping { has_begun: false, waiting: BTreeMap::new(), next: 0 });

fn stopping() -> MutexGuard<'static, Stopping> {
    STOPPING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of one that waits. It does so no longer when this is dropped.
struct Place {
    number: u64,
}

impl Place {
    fn new() -> Place {
        let mut stopping = stopping();
        stopping.next += 1;
        Place { number: stopping.next }
    }

    /// Replaces the waker. The old one is dropped without the lock, because that may run code of the user.
    fn set(&self, waker: Option<Waker>) {
        let mut stopping = stopping();
        let earlier = match waker {
            Some(waker) => stopping.waiting.insert(self.number, waker),
            None => stopping.waiting.remove(&self.number),
        };
        drop(stopping);
        drop(earlier);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// Ends when this process is told to stop, with Ctrl-C or SIGTERM, or when its node has failed. For a web server that
/// runs in [`serve_while`](crate::serve_while), and first answers the requests that it has:
///
/// ```ignore
/// axum::serve(listener, pages).with_graceful_shutdown(told_to_stop()).await
/// ```
///
/// The node goes on until the web server has ended, but no longer than ten seconds. So a request that may wait for long,
/// for example for [a change of the state](crate::guide::watching), must end at this moment, too.
pub async fn told_to_stop() {
    let place = Place::new();
    poll_fn(|context| {
        place.set(Some(context.waker().clone()));
        if stopping().has_begun { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Tells all who wait for that. Returns whether there was anybody.
pub(crate) fn tell_to_stop() -> bool {
    let mut stopping = stopping();
    stopping.has_begun = true;
    let waiting = take(&mut stopping.waiting);
    drop(stopping);
    let is_awaited = !waiting.is_empty();
    waiting.into_values().for_each(Waker::wake);
    is_awaited
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::Context;

    #[test]
    fn a_request_that_has_ended_does_not_wait_any_more() {
        let mut context = Context::from_waker(Waker::noop());
        {
            let mut request = pin!(told_to_stop());
            assert!(request.as_mut().poll(&mut context).is_pending());
            assert!(request.as_mut().poll(&mut context).is_pending());
            assert_eq!(stopping().waiting.len(), 1);
        }
        assert!(stopping().waiting.is_empty());
    }
}
