//! What replicated methods may ask for: the time, and the version of the rules. Both are the same on every node.
//! And what they have returned.

use std::cell::Cell;
use std::thread::LocalKey;
use std::time::SystemTime;

thread_local! {
    static NOW: Cell<Option<SystemTime>> = const { Cell::new(None) };
    static VERSION: Cell<u32> = const { Cell::new(u32::MAX) };
    static WANTS_DIGEST: Cell<bool> = const { Cell::new(false) };
    static DIGEST: Cell<Option<u64>> = const { Cell::new(None) };
}

/// The time of the cluster. In a call that changes the state, it is the same on every node.
///
/// - It never goes back, also not when the leader changes. Only in a method that has waited for something, it may be a
///   tenth of a second ahead. And if it is ahead of the clocks when all nodes stop, it goes on from the latest change,
///   although methods that only read may have seen a later time.
/// - It is the time that a majority of the clocks has reached. So one wrong clock of three, or two of five, change
///   nothing, whether they are set wrong or run too fast. It lags behind them by as long as a message takes from node to node.
/// - If the clocks of a majority were ahead and are set right, the time goes on from where it was, 1 % slower than
///   the clocks until they are there. If they were behind, it jumps ahead.
///
/// Outside of a node, it is the clock of the machine, or the time that a test has chosen with [`at`].
pub fn now() -> SystemTime {
    NOW.get().unwrap_or_else(SystemTime::now)
}

/// Runs a function for which [`now`] is this time. So a test of your methods does not have to wait.
///
/// ```
/// use little_raft_node::{at, now};
/// use std::time::{Duration, UNIX_EPOCH};
///
/// let noon = UNIX_EPOCH + Duration::from_secs(43_200);
/// assert_eq!(at(noon, now), noon);
/// ```
pub fn at<R>(time: SystemTime, run: impl FnOnce() -> R) -> R {
    with(&NOW, Some(time), run)
}

/// The version of the rules that the cluster follows. Ask for it where a method does something else than in an
/// earlier version of your program:
///
/// ```
/// # use little_raft_node::{replicated, version};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Seats;
/// #[replicated(version = 2)]
/// impl Seats {
///     pub fn minutes_to_pay(&self) -> u32 {
///         if version() >= 2 { 15 } else { 10 }
///     }
/// }
/// ```
///
/// The cluster changes to version 2 when the program of every node has it, at one log index. So all nodes
/// do the same, also when they repeat older calls after a restart.
///
/// Outside of a node, it is greater than every version, or the one that a test has chosen with [`at_version`].
pub fn version() -> u32 {
    VERSION.get()
}

/// Runs a function for which [`version`] is this one, to test earlier rules.
pub fn at_version<R>(version: u32, run: impl FnOnce() -> R) -> R {
    with(&VERSION, version, run)
}

/// Runs a method. Returns also the digest of its result, to compare it with the other nodes. There is none if the
/// author of the service writes results without [`answer`](crate::answer).
pub(crate) fn with_digest<R>(run: impl FnOnce() -> R) -> (R, Option<u64>) {
    let result = with(&WANTS_DIGEST, true, run);
    (result, DIGEST.take())
}

/// Tells the digest of a result. Results of methods that only read are not compared.
pub(crate) fn tell_digest(digest: impl FnOnce() -> u64) {
    if WANTS_DIGEST.get() {
        DIGEST.set(Some(digest()));
    }
}

/// Runs a function with another value, and restores the one before, even after a panic.
fn with<T: Copy + 'static, R>(
    place: &'static LocalKey<Cell<T>>, value: T, run: impl FnOnce() -> R,
) -> R {
    struct Before<T: Copy + 'static> {
        place: &'static LocalKey<Cell<T>>,
        value: T,
    }
    impl<T: Copy> Drop for Before<T> {
        fn drop(&mut self) {
            self.place.set(self.value);
        }
    }
    let _before = Before { place, value: place.replace(value) };
    run()
}
