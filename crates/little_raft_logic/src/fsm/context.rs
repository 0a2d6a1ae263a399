//! What replicated methods may ask for: the time, the term and the cluster version, which are the
//! same on every node. And what they tell the node: their result, that the machine has failed, or
//! that a query is slow.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::panic::{Location, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::LocalKey;
use std::time::SystemTime;

thread_local! {
    static NOW: Cell<Option<SystemTime>> = const { Cell::new(None) };
    static VERSION: Cell<u32> = const { Cell::new(u32::MAX) };
    static TERM: Cell<usize> = const { Cell::new(0) };
    static FAILURE: Cell<Option<String>> = const { Cell::new(None) };
    static WANTS_DIGEST: Cell<bool> = const { Cell::new(false) };
    static DIGEST: Cell<Option<u64>> = const { Cell::new(None) };
    static MUST_YIELD: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
    static HAS_YIELDED: Cell<bool> = const { Cell::new(false) };
}

/// The time of the cluster. In a call that changes the state, it is the same on every node.
///
/// - It never goes back, also not when the leader changes. Only in a method that has waited for
///   something, it may be a tenth of a second ahead. And if it is ahead of the clocks when all
///   nodes stop, it goes on from the latest change, although methods that only read may have seen a
///   later time.
/// - It is the time that a quorum of the clocks has reached. So one wrong clock of three, or two of
///   five, change nothing, whether they are set wrong or run too fast. It lags behind them by as
///   long as a message takes from node to node.
/// - If the clocks of a quorum were ahead and are set right, the time goes on from where it was, 1
///   % slower than the clocks until they are there. If they were behind, it jumps ahead.
///
/// Outside of a node, it is the clock of the machine, or the time that a test has chosen with
/// [`at`].
#[allow(clippy::disallowed_methods)] // A node always sets the time before it calls a method.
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

/// The cluster version. Ask for it where a method behaves differently from an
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
/// The cluster changes to version 2 when the program of every node has it, at one log index. So no
/// node diverges, also not when it replays its log.
///
/// Outside of a node, it is greater than every version, or the one that a test has chosen with
/// [`at_version`].
pub fn version() -> u32 {
    VERSION.get()
}

/// Runs a function for which [`version`] is this one, to test earlier rules.
pub fn at_version<R>(version: u32, run: impl FnOnce() -> R) -> R {
    with(&VERSION, version, run)
}

/// The term of the log entry that this method is called for. In a method that only reads, it is
/// that of the latest entry. It never goes back, so it is a fencing token: see the
/// guide (`guide::leader`). Outside of a node it is 0, or what a test has chosen with
/// [`at_term`].
pub fn term() -> usize {
    TERM.get()
}

/// Runs a function for which [`term`] is this one, for tests.
pub fn at_term<R>(term: usize, run: impl FnOnce() -> R) -> R {
    with(&TERM, term, run)
}

/// For errors that are this machine's own, such as a full disk under a database.
///
/// A panic is a result: it is recorded, and must happen on every node. With `or_stop`, the node
/// stops instead, with [`MachineFailed`](crate::error::ErrorKind::MachineFailed), and records nothing. The
/// other nodes answer the call. After a restart, this node does it again.
///
/// Never use it for an error that the arguments or the data can cause, such as a duplicate key or a
/// value that is too large. Every node would stop at that call, and again after each restart.
///
/// ```
/// use little_raft_node::OrStop;
///
/// # let written: std::io::Result<usize> = Ok(3);
/// let bytes = written.or_stop();
/// ```
pub trait OrStop<T> {
    /// The value. With an error, the method ends by unwinding, like at a panic.
    fn or_stop(self) -> T;
}

impl<T, E: Display> OrStop<T> for Result<T, E> {
    #[track_caller]
    fn or_stop(self) -> T {
        let error = match self {
            Ok(value) => return value,
            Err(error) => format!("{error} (at {})", Location::caller()),
        };
        // The node learns it even if the method catches the unwinding.
        FAILURE.set(Some(error.clone()));
        resume_unwind(Box::new(error))
    }
}

/// The error of an [`OrStop`] on this thread since the last call.
pub(crate) fn take_failure() -> Option<String> {
    FAILURE.take()
}

/// Tells the node that this query is slow, and asks whether it should stop. If the answer is `true`,
/// return as soon as you can: the node discards the result.
///
/// A query begins on the thread that applies the writes, where the answer is always `true`. The
/// node then starts it again on a *view* of the state, in a thread of its own. There the answer is
/// `false`, until the query has run for a minute or the node stops. In any other code, such as a
/// method with `&mut self`, it is always `false`. See the guide (`guide::reads`).
///
/// This never unwinds, so it can be called from a callback of a C library.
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

/// Runs a query, which must not unwind, with this answer for [`should_yield`]. Returns `None` if
/// it has yielded.
pub(crate) fn unless_yielded<R>(
    must_yield: &Arc<AtomicBool>, run: impl FnOnce() -> R,
) -> Option<R> {
    MUST_YIELD.set(Some(must_yield.clone()));
    let result = run();
    MUST_YIELD.set(None);
    if HAS_YIELDED.take() { None } else { Some(result) }
}

/// Runs a method. Returns also the digest of its result, to compare it with the other nodes. There
/// is none if the author of the service writes results without [`answer`](crate::fsm::service::answer).
pub(crate) fn with_digest<R>(run: impl FnOnce() -> R) -> (R, Option<u64>) {
    let result = with(&WANTS_DIGEST, true, run);
    (result, DIGEST.take())
}

/// Tells the digest of a result. Results of methods that only read are not compared.
pub(crate) fn record_digest(digest: impl FnOnce() -> u64) {
    if WANTS_DIGEST.get() {
        DIGEST.set(Some(digest()));
    }
}

/// Runs a function with another value, and restores the one before, even after a panic.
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
