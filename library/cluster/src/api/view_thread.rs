//! A thread that keeps a view of a store on its stack. So the view can borrow from a database, and
//! need not be `Send`.
//!
//! The thread runs until the view is frozen, and then waits until somebody wants its output.

use super::error::StoreResult;
use crate::util::stack::STACK_BYTES;
use little_raft_system as system;
use little_raft_system::sync::{Condvar, Mutex};
use little_raft_system::thread::{self, JoinHandle};
use std::fmt;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

/// How often we look whether a silent thread should be cancelled. The value is arbitrary.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Holds up a store's commands until you have frozen a view of the store. See
/// [`SnapshotWriter::borrowing`](crate::SnapshotWriter::borrowing).
pub struct Freeze<'a, T> {
    pipe: &'a Pipe,
    value: T,
}

impl<T> Freeze<'_, T> {
    /// Lets the commands go on. A snapshot gets its writer, and a scan gets the function that says
    /// whether to give up.
    pub fn done(self) -> T {
        self.pipe.change(|state| state.is_frozen = true);
        let mut state = self.pipe.state.lock();
        self.pipe.changed.wait_while(&mut state, None, |it| !it.is_wanted && !it.is_cancelled);
        self.value
    }
}

impl<T> fmt::Debug for Freeze<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Freeze").finish_non_exhaustive()
    }
}

/// Takes the thread's output to its consumer.
#[derive(Default)]
pub(super) struct Pipe {
    state: Mutex<PipeState>,
    changed: Condvar,
}

#[derive(Default)]
struct PipeState {
    is_frozen: bool,
    is_wanted: bool,
    is_cancelled: bool,
    chunk: Option<Vec<u8>>,
    result: Option<StoreResult<()>>,
}

impl Pipe {
    pub(super) fn freeze<T>(&self, value: T) -> Freeze<'_, T> {
        Freeze { pipe: self, value }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.state.lock().is_cancelled
    }

    fn change(&self, change: impl FnOnce(&mut PipeState)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }
}

impl Write for &Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, None, |it| it.chunk.is_some() && !it.is_cancelled);
        if state.is_cancelled {
            return Err(io::Error::other("this view is no longer needed"));
        }
        state.chunk = Some(bytes.to_vec());
        self.changed.notify_all();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct ViewThread {
    pipe: Arc<Pipe>,
    thread: Option<JoinHandle>,
}

impl ViewThread {
    /// Returns once `run` has frozen its view, or has ended.
    pub(super) fn start(
        run: impl FnOnce(&Pipe) -> StoreResult<()> + Send + 'static,
    ) -> io::Result<ViewThread> {
        let pipe = Arc::new(Pipe::default());
        let thread = thread::spawn_with_stack("raft view", STACK_BYTES, {
            let pipe = pipe.clone();
            move || {
                let result = catch_unwind(AssertUnwindSafe(|| run(&pipe)));
                let result = result.unwrap_or_else(|_| Err("reading the view panicked".into()));
                pipe.change(|state| state.result = Some(result));
            }
        })?;
        pipe.changed
            .wait_while(&mut pipe.state.lock(), None, |it| !it.is_frozen && it.result.is_none());
        Ok(ViewThread { pipe, thread: Some(thread) })
    }

    pub(super) fn copy_to(
        self, to: &mut dyn Write, is_cancelled: &dyn Fn() -> bool,
    ) -> StoreResult<()> {
        self.pipe.change(|state| state.is_wanted = true);
        while !is_cancelled() {
            let mut state = self.pipe.state.lock();
            let deadline = Some(system::now() + POLL_INTERVAL);
            self.pipe
                .changed
                .wait_while(&mut state, deadline, |it| it.chunk.is_none() && it.result.is_none());
            if let Some(chunk) = state.chunk.take() {
                drop(state);
                self.pipe.changed.notify_all();
                to.write_all(&chunk)?;
            } else if let Some(result) = state.result.take() {
                return result;
            }
        }
        Err("the replica is stopping".into())
    }
}

// The thread has a handle of the database, which somebody may want to open again.
impl Drop for ViewThread {
    fn drop(&mut self) {
        self.pipe.change(|state| state.is_cancelled = true);
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}
