//! How replicated methods talk to the node that is running them.
//!
//! A method can ask for the time, the term and the cluster version, which are the same on every
//! node. It can also tell the node that the machine has failed, or that a query is slow. All of
//! this goes through thread-locals, so that methods keep their ordinary signatures.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::panic::{Location, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::LocalKey;
use std::time::SystemTime;

thread_local! {
    static NOW: Cell<Option<SystemTime>> = const { Cell::new(None) };
    static LEADER_TIME: Cell<SystemTime> = const { Cell::new(SystemTime::UNIX_EPOCH) };
    static VERSION: Cell<u32> = const { Cell::new(u32::MAX) };
    static MIGRATION_TARGET: Cell<Option<u32>> = const { Cell::new(None) };
    static TERM: Cell<usize> = const { Cell::new(0) };
    static FAILURE: Cell<Option<String>> = const { Cell::new(None) };
    static WANTS_DIGEST: Cell<bool> = const { Cell::new(false) };
    static DIGEST: Cell<Option<u64>> = const { Cell::new(None) };
    static MUST_YIELD: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
    static HAS_YIELDED: Cell<bool> = const { Cell::new(false) };
}

/// The cluster time. In a write, it is the same on every node, so use this instead of
/// `SystemTime::now`.
///
/// - From one write to the next, it never goes backwards, even when the leader changes, unless an
///   operator resets it.
/// - A linearizable read sees a time between those of the writes before and after it. So its time
///   lags behind, or stands still, for as long as a write is waiting to be committed.
/// - The time of a read is not stored, though. If the quorum that confirmed it crashes, and the
///   clocks of the next one are behind, later calls can see an earlier time. So if an expiry has
///   to be final, decide it in a write or a timer.
/// - `Node::watch` and `Node::read_when` see the time of the latest log entry. A read that is not
///   linearizable sees that or any later time.
/// - It is the time that a quorum of the nodes' clocks has reached. One wrong clock out of three,
///   or two out of five, have no effect, whether they are set wrong or run too fast. It agrees
///   with the clocks to within a round trip between the nodes. A node that is down counts
///   as a clock that is behind.
/// - If the clocks of a quorum were ahead and get corrected, the time continues from where it was,
///   and runs 1% slower than the clocks until they catch up. If they were behind, it jumps ahead.
///
/// Outside a node, this returns the machine's clock, or the time that a test has set with [`at`].
#[allow(clippy::disallowed_methods)] // A node always sets the time before it calls a method.
pub fn now() -> SystemTime {
    NOW.get().unwrap_or_else(SystemTime::now)
}

/// Runs a function with [`now`] set to `time`, so that tests of your methods don't have to wait.
///
/// ```
/// use little_raft_node::testing::at;
/// use little_raft_node::now;
/// use std::time::{Duration, UNIX_EPOCH};
///
/// let noon = UNIX_EPOCH + Duration::from_secs(43_200);
/// assert_eq!(at(noon, now), noon);
/// ```
pub fn at<R>(time: SystemTime, run: impl FnOnce() -> R) -> R {
    with(&NOW, Some(time), run)
}

/// In a query on the apply thread, the latest cluster time that the node knew of when the query
/// arrived. On the leader, that is at most 20 ms old. Anywhere else, this is [`now`].
///
/// Unlike `now`, it does not lag while writes are in flight, so it can be compared with another
/// clock. But it must not be compared with the state, which lacks those writes.
pub fn leader_time() -> SystemTime {
    LEADER_TIME.get().max(now())
}

/// Runs a function with [`leader_time`] set to the given one.
pub fn at_leader_time<R>(time: SystemTime, run: impl FnOnce() -> R) -> R {
    with(&LEADER_TIME, time, run)
}

/// The cluster version. Check it wherever a method behaves differently than it did in an earlier
/// version of your program:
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
/// The cluster switches to version 2 once every node's program supports it, and all nodes switch at
/// the same log index. That way no node diverges, even when it replays its log.
///
/// Outside a node, this returns a number higher than any version, or the version that a test has
/// set with [`at_version`].
pub fn version() -> u32 {
    VERSION.get()
}

/// Runs a function with [`version`] set to the given one, so that you can test the older behaviour.
pub fn at_version<R>(version: u32, run: impl FnOnce() -> R) -> R {
    with(&VERSION, version, run)
}

/// While a node is migrating, the version at which it will stop. That is the same on every node,
/// and no method ever sees the versions on the way there.
pub fn migration_target() -> Option<u32> {
    MIGRATION_TARGET.get()
}

pub(crate) fn migrating_to<R>(target: u32, run: impl FnOnce() -> R) -> R {
    with(&MIGRATION_TARGET, Some(target), run)
}

/// The term of the log entry that this method is being called for. In a read, it is the term of the
/// latest entry. It never decreases, so you can use it as a fencing token; see the guide
/// (`guide::leader`).
///
/// Outside a node, this returns 0, or the term that a test has set with [`at_term`].
pub fn term() -> usize {
    TERM.get()
}

/// Runs a function with [`term`] set to the given one, for tests.
pub fn at_term<R>(term: usize, run: impl FnOnce() -> R) -> R {
    with(&TERM, term, run)
}

/// Handles errors that only concern this machine, such as a full disk under a database.
///
/// You must not panic on such an error, because a panic counts as the call's result, and has to
/// happen on every node. `or_stop` stops the node instead, with
/// [`MachineFailed`](crate::error::ErrorKind::MachineFailed), and records no result. The other
/// nodes answer the call, and this node runs it again after a restart.
///
/// Never use it for an error that the arguments or the data can cause, such as a duplicate key or a
/// value that is too large. Every node would stop at that call, and would stop again after each
/// restart.
///
/// ```
/// use little_raft_node::OrStop;
///
/// # let written: std::io::Result<usize> = Ok(3);
/// let bytes = written.or_stop();
/// ```
pub trait OrStop<T> {
    /// Returns the value. On an error, this ends the method by unwinding, as a panic would.
    fn or_stop(self) -> T;
}

impl<T, E: Display> OrStop<T> for Result<T, E> {
    #[track_caller]
    fn or_stop(self) -> T {
        let error = match self {
            Ok(value) => return value,
            Err(error) => format!("{error} (at {})", Location::caller()),
        };
        // Record the failure separately, so that the node finds out even if the method catches the
        // unwind.
        FAILURE.set(Some(error.clone()));
        resume_unwind(Box::new(error))
    }
}

/// Takes the error of any [`OrStop`] that has failed on this thread since the last call.
pub(crate) fn take_failure() -> Option<String> {
    FAILURE.take()
}

/// Tells the node that this query is slow, and asks whether it should stop. If this returns `true`,
/// return as soon as you can. The node will discard your result.
///
/// A query first runs on the thread that applies the writes, where this always returns `true`. The
/// node then restarts the query on a *view* of the state, in a separate thread. There, this returns
/// `false` until the query has run for a minute or the node stops. In any other code, such as a
/// `&mut self` method, it always returns `false`. See the guide (`guide::reads`).
///
/// This never unwinds, so you can call it from a C library's callback.
pub fn should_yield() -> bool {
    let must_yield =
        MUST_YIELD.with_borrow(|flag| flag.as_ref().is_some_and(|it| it.load(Ordering::Relaxed)));
    if must_yield {
        HAS_YIELDED.set(true);
    }
    must_yield
}

/// Ends this query by unwinding if it [should yield](should_yield). Call it at the top of a slow
/// query, and again now and then if the query could go on for a long time.
pub fn yield_to_writes() {
    if should_yield() {
        resume_unwind(Box::new("the query has yielded"));
    }
}

/// Runs a query, with [`should_yield`] returning the value of `must_yield`. Returns `None` if the
/// query yielded. `run` must not unwind.
pub(crate) fn unless_yielded<R>(
    must_yield: &Arc<AtomicBool>, run: impl FnOnce() -> R,
) -> Option<R> {
    MUST_YIELD.set(Some(must_yield.clone()));
    let result = run();
    MUST_YIELD.set(None);
    if HAS_YIELDED.take() { None } else { Some(result) }
}

/// Runs a method, and also returns the digest of its result for comparison with the other nodes.
/// There is no digest if a hand-written service produces its result without
/// [`answer`](crate::fsm::service::answer).
pub(crate) fn with_digest<R>(run: impl FnOnce() -> R) -> (R, Option<u64>) {
    let result = with(&WANTS_DIGEST, true, run);
    (result, DIGEST.take())
}

/// Records the digest of a result, if anybody wants it. We don't compare the results of reads.
pub(crate) fn record_digest(digest: impl FnOnce() -> u64) {
    if WANTS_DIGEST.get() {
        DIGEST.set(Some(digest()));
    }
}

/// Sets a thread-local while a function runs, and restores the old value even after a panic.
fn with<T: Copy + 'static, R>(
    variable: &'static LocalKey<Cell<T>>, value: T, run: impl FnOnce() -> R,
) -> R {
    struct Before<T: Copy + 'static> {
        variable: &'static LocalKey<Cell<T>>,
        value: T,
    }
    impl<T: Copy> Drop for Before<T> {
        fn drop(&mut self) {
            self.variable.set(self.value);
        }
    }
    let _before = Before { variable, value: variable.replace(value) };
    run()
}
