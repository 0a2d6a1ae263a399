//! Stacks that are large enough for the user's values.

use little_raft_system::thread;
use std::io;

/// The stack size for threads that decode or apply the user's values, which may be nested 128
/// levels deep. In an unoptimized build, each level of a large enum can take tens of kilobytes.
/// Only the part of a stack that is actually used takes up memory.
pub const STACK_BYTES: usize = 16 << 20;

/// Runs a function on a new thread with a stack of [`STACK_BYTES`], and waits for it.
pub(crate) fn with_large_stack<R: Send>(run: impl FnOnce() -> R + Send) -> io::Result<R> {
    let mut run = Some(run);
    let mut result = None;
    run_erased(&mut || result = run.take().map(|run| run()))?;
    Ok(result.expect("the thread has run"))
}

/// Starting a thread takes a lot of generic code, which this way is compiled only once.
fn run_erased(run: &mut (dyn FnMut() + Send)) -> io::Result<()> {
    thread::run_with_stack(STACK_BYTES, run)
}
