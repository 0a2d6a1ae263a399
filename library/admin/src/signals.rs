//! Ends a process that is interrupted, without leaving a copy of the user's data behind.
//!
//! A container's main process has PID 1, for which Linux drops every signal that has no handler. So
//! that process has to exit by itself, and uses the code that a shell would report for the signal.

use little_raft_cluster::backup::scratch;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;
use signal_hook::low_level::{emulate_default_handler, exit};
use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::{io, process, thread};

/// SIGHUP is left alone, because a handler for it would undo `nohup`.
const FATAL_SIGNALS: [c_int; 2] = [SIGINT, SIGTERM];

/// Makes SIGINT and SIGTERM delete our temporary copies of the data before they end the process.
///
/// # Errors
/// If the handler cannot be installed, or no thread can be started.
pub fn delete_scratch_on_signal() -> io::Result<()> {
    let mut signals = Signals::new(FATAL_SIGNALS)?;
    let wait = move || {
        if let Some(signal) = signals.forever().next() {
            scratch::delete_all(|| match process::id() {
                1 => exit(128 + signal),
                _ => drop(emulate_default_handler(signal)),
            });
        }
    };
    thread::Builder::new().name("raft signals".into()).spawn(wait).map(drop)
}

/// Makes SIGINT and SIGTERM end this process even if it has PID 1, for which Linux drops unhandled
/// signals. Clear the returned flag once other code handles these signals.
///
/// # Errors
/// If the handler cannot be installed.
pub fn exit_on_signal_as_pid_1() -> io::Result<Arc<AtomicBool>> {
    let exits = Arc::new(AtomicBool::new(true));
    if process::id() == 1 {
        for signal in FATAL_SIGNALS {
            register_conditional_shutdown(signal, 128 + signal, exits.clone())?;
        }
    }
    Ok(exits)
}
