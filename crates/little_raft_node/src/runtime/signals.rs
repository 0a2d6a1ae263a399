//! How a program learns that its process is to stop.

use super::observed::Observed;
use super::pending::Pending;
use signal_hook::consts::TERM_SIGNALS;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Once};
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;

/// A signal handler may do no more than set a flag. A thread looks at it this often.
const PERIOD: Duration = Duration::from_millis(20);

static IS_TOLD: LazyLock<Observed<bool>> = LazyLock::new(Observed::default);

/// What [`shutdown_signal`] returns. Call [`wait`](Self::wait) in a thread, or `.await` it.
#[derive(Debug)]
#[must_use = "`wait` for it, or `.await` it"]
pub struct StopSignal {
    pending: Pending<()>,
}

/// Ends when this process is told to stop, with Ctrl-C or SIGTERM. From the first call on, these
/// signals do not end the process any more.
///
/// ```ignore
/// axum::serve(listener, pages).with_graceful_shutdown(shutdown_signal()).await?;
/// node.shutdown().await?;
/// ```
///
/// In [`serve_while`](crate::serve_while), it also ends when the node has failed. There, the node
/// goes on until the function has returned, but no longer than ten seconds.
pub fn shutdown_signal() -> StopSignal {
    static LISTENER: Once = Once::new();
    LISTENER.call_once(|| {
        if let Err(error) = listen() {
            warn!("cannot listen for signals, so they end this process at once: {error}");
        }
    });
    StopSignal { pending: IS_TOLD.when(|is_told| is_told.then_some(Ok(()))) }
}

fn listen() -> std::io::Result<()> {
    let flag = Arc::new(AtomicBool::new(false));
    let is_signalled = flag.clone();
    thread::Builder::new().name("signals".into()).spawn(move || {
        while !is_signalled.load(Ordering::Relaxed) {
            thread::sleep(PERIOD);
        }
        request_shutdown();
    })?;
    for signal in TERM_SIGNALS {
        signal_hook::flag::register(*signal, flag.clone())?;
    }
    Ok(())
}

pub(crate) fn request_shutdown() {
    IS_TOLD.update(|is_told| *is_told = true);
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
        Pin::new(&mut self.pending).poll(context).map(drop)
    }
}
