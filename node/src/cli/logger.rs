//! A logger that never makes its caller wait.

use env_logger::{Builder, Env, Target};
use std::sync::mpsc::channel;
use std::time::Duration;
use std::{io, thread};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};

/// How many lines may wait to be written, which is about 2 MB. A node logs that many in days.
const MAX_WAITING_LINES: usize = 10_000;
/// The second that we give the remaining lines, and an arbitrary margin for a slow reader.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps the logger of [`init_logger`] running. Dropping it waits up to a second for the remaining
/// lines to be written. Any later ones are lost.
#[derive(Debug)]
#[must_use = "nothing is logged once this is dropped"]
pub struct LoggerGuard {
    _writer: WorkerGuard,
}

impl LoggerGuard {
    /// Drops the guard of a program that is about to print an error and exit. If the logger is
    /// stuck because nobody reads standard error, printing would block too, and no supervisor would
    /// restart the program. So in that case, this ends the process with exit code 1.
    pub fn finish_or_exit(self) {
        let (sender, is_finished) = channel();
        let finish = move || {
            drop(self);
            // The logger holds this lock for as long as a write blocks.
            drop(io::stderr().lock());
            let _ = sender.send(());
        };
        let thread = thread::Builder::new().spawn(finish);
        if thread.is_ok() && is_finished.recv_timeout(FINISH_TIMEOUT).is_err() {
            signal_hook::low_level::exit(1);
        }
    }
}

/// Logs to standard error, unless the program already has a logger. `default_level`, such as
/// `"info"`, applies if `RUST_LOG` is not set.
///
/// A node logs on its event loop, so with an ordinary logger it hangs when nobody reads its output
/// and the pipe fills up. This one writes on a thread of its own, and drops lines if it has to.
pub fn init_logger(default_level: &str) -> LoggerGuard {
    let queue = NonBlockingBuilder::default().buffered_lines_limit(MAX_WAITING_LINES);
    let (writer, guard) = queue.thread_name("logger").finish(io::stderr());
    let mut logger = Builder::from_env(Env::default().default_filter_or(default_level));
    let _ = logger.format_target(false).target(Target::Pipe(Box::new(writer))).try_init();
    LoggerGuard { _writer: guard }
}
