//! Keeps a command that is interrupted from leaving a copy of the user's data behind.

use little_raft_cluster::backup::scratch;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use std::ffi::c_int;
use std::{fs, io, thread};

/// From now on, a signal that would end the process first deletes our scratch copies.
///
/// # Errors
/// If the handler cannot be installed, or no thread can be started.
pub fn delete_scratch_on_signal() -> io::Result<()> {
    let mut signals = Signals::new(fatal_signals().unwrap_or_else(|| vec![SIGINT, SIGTERM]))?;
    let wait = move || {
        if let Some(signal) = signals.forever().next() {
            scratch::delete_all(|| drop(emulate_default_handler(signal)));
        }
    };
    thread::Builder::new().name("raft signals".into()).spawn(wait).map(drop)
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
