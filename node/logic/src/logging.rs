//! Prefixes log lines with their cluster and node, because one process may run several nodes. The
//! prefix is a thread-local label, so the logic does not have to pass it around.

use std::cell::RefCell;

thread_local! {
    static LABEL: RefCell<String> = const { RefCell::new(String::new()) };
}

/// The prefix for this thread's log lines.
pub fn label() -> String {
    LABEL.with_borrow(String::clone)
}

/// Runs a function with `label` as the prefix for its log lines.
pub fn with_label<R>(label: String, run: impl FnOnce() -> R) -> R {
    let previous = LABEL.replace(label);
    let result = run();
    LABEL.set(previous);
    result
}

/// Logs where the caller is, under the target `rules`. Whatever stops a node, refuses a change or
/// gives up the leadership ends up here, so that `simulate_nodes` can name the rules that no seed
/// has reached.
#[track_caller]
pub(crate) fn trace_rule() {
    log::trace!(target: "rules", "{}", std::panic::Location::caller());
}

/// Like `log::info`, with the label of this thread in front.
#[macro_export]
macro_rules! info {
    ($($text:tt)*) => { ::log::info!("{}{}", $crate::logging::label(), format_args!($($text)*)) };
}

/// Like `log::warn`, with the label of this thread in front.
#[macro_export]
macro_rules! warn {
    ($($text:tt)*) => { ::log::warn!("{}{}", $crate::logging::label(), format_args!($($text)*)) };
}

/// Like `log::error`, with the label of this thread in front.
#[macro_export]
macro_rules! error {
    ($($text:tt)*) => { ::log::error!("{}{}", $crate::logging::label(), format_args!($($text)*)) };
}
