//! Ends a process that is interrupted, without leaving a copy of the user's data behind.
//!
//! A container's main process has PID 1, for which Linux drops every signal that has no handler. So
//! that process has to exit by itself, and uses the code that a shell would report for the signal.

use little_raft_cluster::backup::scratch;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;
use signal_hook::low_level::{emulate_default_handler, exit};
use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::{fs, io, process, thread};

/// From now on, a signal that would end the process first deletes our scratch copies.
///
/// # Errors
/// If the handler cannot be installed, or no thread can be started.
pub fn delete_scratch_on_signal() -> io::Result<()> {
    let mut signals = Signals::new(fatal_signals().unwrap_or_else(|| vec![SIGINT, SIGTERM]))?;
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

/// Lets signals end PID 1 as they end any other process. Clear the returned flag once somebody else
/// handles them.
///
/// # Errors
/// If the handler cannot be installed.
pub fn exit_on_signal_as_pid_1() -> io::Result<Arc<AtomicBool>> {
    let exits = Arc::new(AtomicBool::new(true));
    if process::id() == 1 {
        for signal in fatal_signals().unwrap_or_else(|| vec![SIGINT, SIGTERM]) {
            register_conditional_shutdown(signal, 128 + signal, exits.clone())?;
        }
    }
    Ok(exits)
}

/// Leaves out the signals that the process ignores, as under `nohup`, or handles by itself. Only
/// Linux tells us which those are.
fn fatal_signals() -> Option<Vec<c_int>> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = |name| {
        let digits = status.lines().find_map(|line| line.strip_prefix(name))?;
        u128::from_str_radix(digits.trim(), 16).ok()
    };
    let survived = mask("SigIgn:")? | mask("SigCgt:")?;
    let is_fatal = |signal: &c_int| survived & (1 << (signal - 1)) == 0;
    Some([SIGHUP, SIGINT, SIGTERM].into_iter().filter(is_fatal).collect())
}
