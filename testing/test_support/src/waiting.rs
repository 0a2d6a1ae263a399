//! Waits for a condition instead of for a fixed time.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Long enough for any condition, however busy the machine is.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// The pause between two attempts doubles up to this, because some attempts start a process.
const MAX_PAUSE: Duration = Duration::from_millis(8);

/// Repeats an attempt until it succeeds.
///
/// # Panics
/// With the last error, if that takes longer than [`DEADLINE`].
#[track_caller]
pub fn insist<V, E: Debug>(mut attempt: impl FnMut() -> Result<V, E>) -> V {
    let began = Instant::now();
    let mut pause = Duration::from_micros(250);
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(began.elapsed() < DEADLINE, "gave up waiting: {error:?}"),
        }
        thread::sleep(pause);
        pause = MAX_PAUSE.min(2 * pause);
    }
}

/// Returns the first value that `look` finds. It panics like [`insist`].
#[track_caller]
pub fn wait_for<V>(what: &str, mut look: impl FnMut() -> Option<V>) -> V {
    insist(|| look().ok_or(what))
}

/// Waits until a condition holds. It panics like [`insist`].
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

/// Waits until `observe` returns `expected`. It panics like [`insist`].
#[track_caller]
pub fn wait_until_eq<V: PartialEq + Debug>(mut observe: impl FnMut() -> V, expected: V) {
    insist(|| match observe() {
        observed if observed == expected => Ok(()),
        observed => Err(format!("expected {expected:?}, but still see {observed:?}")),
    });
}

/// Sets a flag when it is dropped. That lets the threads of a test end, even if the test fails.
#[derive(Debug)]
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
