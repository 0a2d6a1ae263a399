//! Starts the threads of a node.

use little_raft_node_logic::logging::{label, with_label};
use std::cell::Cell;
use std::io;
use std::thread::{self, JoinHandle};

/// The stack size for threads that clone, write, load or drop states. In a debug build, each level
/// of a nested state takes up to about 5 KB, and we allow 10,000 levels. Only the part of a stack
/// that is actually used takes up memory, but all of it counts against `ulimit -v`.
pub(super) const STATE_STACK: usize = 64 << 20;
/// The stack size for the node's other threads. This is what a main thread usually gets, because a
/// transport may run a whole program's worth of code on the event loop.
pub(super) const PLAIN_STACK: usize = 8 << 20;

thread_local! {
    static IS_NODE_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Starts one of a node's threads, which inherits the current log label.
pub(super) fn spawn<R: Send + 'static>(
    name: &str, stack: usize, run: impl FnOnce() -> R + Send + 'static,
) -> io::Result<JoinHandle<R>> {
    let label = label();
    thread::Builder::new().name(name.to_string()).stack_size(stack).spawn(move || {
        IS_NODE_THREAD.set(true);
        with_label(label, run)
    })
}

/// Whether the current thread was started by [`spawn`].
pub(super) fn is_node_thread() -> bool {
    IS_NODE_THREAD.get()
}
