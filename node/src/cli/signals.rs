//! Tells a program when its process has been asked to stop.

use signal_hook::consts::TERM_SIGNALS;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, thread};

/// One sender for each [`StopSignal`]. Nothing is ever sent: dropping the senders wakes all of
/// them, and `None` means that this has happened.
type Waiters = Option<Vec<oneshot::Sender<()>>>;

fn waiters() -> MutexGuard<'static, Waiters> {
    static WAITERS: Mutex<Waiters> = Mutex::new(Some(Vec::new()));
    WAITERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The result of [`shutdown_signal`]. Block on it with [`wait`](Self::wait), or `.await` it.
#[derive(Debug)]
#[must_use = "`wait` for it, or `.await` it"]
pub struct StopSignal {
    receiver: oneshot::AsyncReceiver<()>,
}

/// Resolves when this process is told to stop by Ctrl-C or SIGTERM. Once you have called this,
/// those signals no longer terminate the process by themselves.
///
/// ```ignore
/// axum::serve(listener, pages).with_graceful_shutdown(shutdown_signal()).await?;
/// node.shutdown().await?;
/// ```
///
/// Under [`serve_while`](super::serve_while), it also resolves when the node fails. After a signal,
/// the node keeps running until your function returns, but for at most ten seconds.
pub fn shutdown_signal() -> StopSignal {
    static LISTENER: Once = Once::new();
    LISTENER.call_once(|| {
        if let Err(error) = on_signal(request_shutdown) {
            log::warn!(
                "cannot listen for signals, so they will kill this process immediately: {error}"
            );
        }
    });
    let (sender, receiver) = oneshot::async_channel();
    if let Some(waiters) = &mut *waiters() {
        // A web server may ask once per request, so forget those who have stopped waiting.
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(sender);
    }
    StopSignal { receiver }
}

/// Ends this process with exit code 1 if it is still running `timeout` after Ctrl-C or SIGTERM. A
/// graceful shutdown needs many threads to cooperate, and any of them may be stuck. That is as safe
/// for the node as a crash. [`serve`](super::serve) calls this for you.
///
/// # Errors
/// If we cannot listen for signals, or start a thread.
pub fn limit_shutdown(timeout: Duration) -> io::Result<()> {
    on_signal(move || {
        thread::sleep(timeout);
        // Neither logging nor `process::exit`, which flushes standard output, is sure to return.
        signal_hook::low_level::exit(1);
    })
}

/// Runs `handle` on a new thread when this process is told to stop.
#[cfg(unix)]
fn on_signal(handle: impl Fn() + Send + 'static) -> io::Result<()> {
    let mut signals = signal_hook::iterator::Signals::new(TERM_SIGNALS)?;
    let forward = move || signals.forever().for_each(|_| handle());
    thread::Builder::new().name("signals".into()).spawn(forward).map(drop)
}

/// On Windows, `signal_hook` can only set a flag, so we poll it faster than a person would notice.
#[cfg(not(unix))]
fn on_signal(handle: impl Fn() + Send + 'static) -> io::Result<()> {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    let is_signalled = Arc::new(AtomicBool::new(false));
    for signal in TERM_SIGNALS {
        signal_hook::flag::register(*signal, is_signalled.clone())?;
    }
    let forward = move || {
        while !is_signalled.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(20));
        }
        handle();
    };
    thread::Builder::new().name("signals".into()).spawn(forward).map(drop)
}

/// Resolves every [`StopSignal`], now and in the future.
pub(crate) fn request_shutdown() {
    // Dropping a sender runs a waker, which must not happen under the lock.
    let waiters = waiters().take();
    drop(waiters);
}

impl StopSignal {
    /// Blocks this thread until the process is told to stop.
    pub fn wait(self) {
        pollster::block_on(self);
    }
}

impl Future for StopSignal {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.receiver).poll(context).map(drop)
    }
}
