//! Records the panics of simulated threads, including those that the library catches.

use little_raft_system::simulator::simulator;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

thread_local! {
    static LATEST: Cell<Option<String>> = const { Cell::new(None) };
}

/// From now on, a panic in a simulation is only printed with `RUST_BACKTRACE=full`.
pub(super) fn record() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = take_hook();
        let wants_backtrace = std::env::var("RUST_BACKTRACE").is_ok_and(|value| value == "full");
        set_hook(Box::new(move |panic| {
            if simulator().is_some() {
                let text = panic.payload_as_str().unwrap_or("a panic without a message");
                let place = panic.location().map(|it| format!("\n(at {it})")).unwrap_or_default();
                LATEST.set(Some(format!("{text}{place}")));
            }
            if simulator().is_none() || wants_backtrace {
                print(panic);
            }
        }));
    });
}

/// The message and the location of a panic that nobody has dealt with yet.
pub fn take() -> Option<String> {
    LATEST.take()
}

/// Runs code that is allowed to panic, such as a user's assertions.
pub fn caught(run: impl FnOnce()) -> Result<(), String> {
    let earlier = take();
    let _ = catch_unwind(AssertUnwindSafe(run));
    LATEST.replace(earlier).map_or(Ok(()), Err)
}
