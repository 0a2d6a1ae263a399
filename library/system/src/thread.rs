//! Threads, like those of `std::thread`.

use crate::simulator::simulator;
use std::io;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Builder};
use std::time::Duration;

pub use std::thread::panicking;

/// A thread that can be waited for. Dropping the handle lets the thread run on.
#[derive(Debug)]
pub struct JoinHandle(Thread);

#[derive(Debug)]
enum Thread {
    Real(thread::JoinHandle<()>),
    /// The thread holds the only strong reference until it ends.
    Simulated(Weak<()>),
}

/// Starts a thread with a stack of the default size.
///
/// # Errors
/// If the process cannot have another thread at the moment.
pub fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle> {
    start(Builder::new(), name, Box::new(run))
}

/// Starts a thread with a stack of this many bytes.
///
/// # Errors
/// The same as for [`spawn`].
pub fn spawn_with_stack(
    name: &str, stack_bytes: usize, run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle> {
    start(Builder::new().stack_size(stack_bytes), name, Box::new(run))
}

fn start(builder: Builder, name: &str, run: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle> {
    let Some(simulator) = simulator() else {
        return Ok(JoinHandle(Thread::Real(builder.name(name.into()).spawn(run)?)));
    };
    let running = Arc::new(());
    let handle = JoinHandle(Thread::Simulated(Arc::downgrade(&running)));
    let run = move || {
        run();
        drop(running);
    };
    simulator.spawn(name.into(), Box::new(run))?;
    Ok(handle)
}

/// Runs a function on a stack of this many bytes, and waits for it.
///
/// # Errors
/// The same as for [`spawn`].
pub fn run_with_stack<R: Send>(
    stack_bytes: usize, run: impl FnOnce() -> R + Send,
) -> io::Result<R> {
    if simulator().is_some() {
        return Ok(run());
    }
    thread::scope(|scope| {
        let thread = Builder::new().stack_size(stack_bytes).spawn_scoped(scope, run)?;
        Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Blocks for at least this long.
pub fn sleep(duration: Duration) {
    let Some(simulator) = simulator() else { return thread::sleep(duration) };
    simulator.block_until(Some(simulator.now() + duration), &mut || false);
}

impl JoinHandle {
    /// Blocks until the thread has returned or panicked.
    pub fn join(self) {
        match self {
            JoinHandle(Thread::Real(thread)) => drop(thread.join()),
            JoinHandle(Thread::Simulated(running)) => {
                let simulator = simulator().expect("simulated threads stay in their simulator");
                simulator.block_until(None, &mut || running.strong_count() == 0);
            }
        }
    }
}

/// Runs a future on this thread, which sleeps whenever the future has to wait.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let sleeper = Arc::new(Sleeper { thread: thread::current(), is_woken: AtomicBool::new(false) });
    let waker = Waker::from(sleeper.clone());
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        if let Some(simulator) = simulator() {
            simulator.block_until(None, &mut || sleeper.is_woken.load(Relaxed));
            sleeper.is_woken.store(false, Relaxed);
        } else {
            thread::park();
        }
    }
}

struct Sleeper {
    thread: thread::Thread,
    /// A simulated thread waits for this flag instead of parking.
    is_woken: AtomicBool,
}

impl Wake for Sleeper {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Relaxed);
        self.thread.unpark();
    }
}
