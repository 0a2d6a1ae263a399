//! How replicated methods talk to the node that is running them.
//!
//! A method can ask for the time, the term and the cluster version, which are the same on every
//! node. It can also tell the node that the machine has failed, or that a query is slow. All of
//! this goes through thread-locals, so that methods keep their ordinary signatures.

use little_raft_cluster::feed::Origin;
use little_raft_cluster::{StoreError, Term};
use little_raft_system as system;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::thread::{self, LocalKey};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

thread_local! {
    static NOW: Cell<Option<SystemTime>> = const { Cell::new(None) };
    static HAS_ASKED_FOR_TIME: Cell<bool> = const { Cell::new(false) };
    static VERSION: Cell<u32> = const { Cell::new(u32::MAX) };
    static MIGRATION_TARGET: Cell<Option<u32>> = const { Cell::new(None) };
    static TERM: Cell<usize> = const { Cell::new(0) };
    static RANDOMNESS: Cell<Randomness> = const { Cell::new(Randomness::Local) };
    static FAILURE: Cell<Option<String>> = const { Cell::new(None) };
    static MUST_YIELD: RefCell<Option<Rc<dyn Fn() -> bool>>> = const { RefCell::new(None) };
    static HAS_YIELDED: Cell<bool> = const { Cell::new(false) };
}

/// What a method sees when it calls [`now`], [`term`] and [`version`].
#[derive(Clone, Copy)]
pub(crate) struct Context {
    /// In microseconds since 1970.
    pub(crate) time: u64,
    pub(crate) term: Term,
    pub(crate) version: u32,
    pub(crate) randomness: Randomness,
    /// The call's position in the log. Feeds record it with each event that the call pushes, so a
    /// call that is replayed after a panic must keep it.
    pub(crate) origin: Origin,
}

/// What the random numbers of one call are generated from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    /// Random bytes that no client knows.
    pub key: [u8; 32],
    /// How many calls have already used this key. This count gives each call different random
    /// numbers. Otherwise a call that fails could reveal its numbers in its error, and the next
    /// call would draw them again.
    pub calls: u32,
}

/// Where SQL's random numbers come from.
#[derive(Clone, Copy)]
pub(crate) enum Randomness {
    /// There is no seed, as under version 1 of the rules (release 0.3), so the numbers only depend
    /// on the time.
    Unseeded,
    /// The leader has put this seed into the log, so all nodes draw the same numbers.
    FromLog(Seed),
    /// Code that only runs on this node, such as a query, gets a fresh seed, because with the log's
    /// seed a client could predict the random numbers of the next write.
    Local,
}

pub(crate) fn new_seed() -> Seed {
    let mut key = [0; 32];
    system::fill_randomly(&mut key);
    Seed { key, calls: 0 }
}

/// The seed for the random numbers of a call that begins now.
pub fn seed() -> Option<Seed> {
    match RANDOMNESS.get() {
        Randomness::Unseeded => None,
        Randomness::FromLog(seed) => Some(seed),
        Randomness::Local => Some(new_seed()),
    }
}

/// Runs a function whose random numbers follow from `seed`, or else from the time, so that a test
/// can compare several copies of a state without a cluster.
pub fn with_seed<R>(seed: Option<Seed>, run: impl FnOnce() -> R) -> R {
    with(&RANDOMNESS, seed.map_or(Randomness::Unseeded, Randomness::FromLog), run)
}

/// The error that a method has given to [`OrStop::or_stop`].
pub(crate) struct MachineFailure(pub(crate) String);

pub(crate) fn failed_in(method: &str, MachineFailure(error): MachineFailure) -> StoreError {
    format!(
        "this machine has failed in `{method}`: {error}. Nothing is lost: remove the cause, and \
         restart this node"
    )
    .into()
}

pub(crate) fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let message = owned.or_else(|| panic.downcast_ref().copied());
    format!("it panicked: {}", message.unwrap_or("see the log"))
}

impl Context {
    /// Runs the user's code in this context. If the code panics, the inner `Result` has the panic.
    pub(crate) fn run<R>(
        self, method: impl FnOnce() -> R,
    ) -> Result<thread::Result<R>, MachineFailure> {
        // The user may have called a method on a plain value before.
        take_failure();
        let method = || self.origin.enter(method);
        let method =
            || with(&RANDOMNESS, self.randomness, || catch_unwind(AssertUnwindSafe(method)));
        let result =
            at(system_time(self.time), || at_term(self.term, || at_version(self.version, method)));
        take_failure().map_or(Ok(result), |error| Err(MachineFailure(error)))
    }
}

/// Converts a time to microseconds since 1970. It rounds up and saturates, so that no timer fires
/// early.
pub(crate) fn microseconds(time: SystemTime) -> u64 {
    let nanoseconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    nanoseconds.div_ceil(1000).try_into().unwrap_or(u64::MAX)
}

pub(crate) fn system_time(microseconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(microseconds)
}

/// The cluster time. In a write, it is the same on every node, so use this instead of
/// `SystemTime::now`.
///
/// - From one write to the next, the time never goes backwards, even when the leader changes,
///   unless an operator resets it.
/// - A read sees the time of the latest log entry. If a linearizable read asks for the time, and
///   that entry is more than 100 ms old, we append an empty entry and run the read again.
/// - The cluster time is the time that a quorum of the nodes' clocks has reached, so one wrong
///   clock out of three has no effect. A node that is down counts as a clock that is behind.
/// - If the clocks of a quorum were ahead and get corrected, the time continues from where it was,
///   and runs 1% slower than the clocks until they catch up. If the clocks were behind, the time
///   jumps ahead.
///
/// Outside a node, this returns the machine's clock, or the time that a test has set with [`at`].
pub fn now() -> SystemTime {
    HAS_ASKED_FOR_TIME.set(true);
    peek_at_time()
}

/// Runs a function, and also returns whether it has called [`now`].
pub(crate) fn noting_time<R>(run: impl FnOnce() -> R) -> (R, bool) {
    HAS_ASKED_FOR_TIME.set(false);
    let result = run();
    (result, HAS_ASKED_FOR_TIME.get())
}

/// Like [`now`], but for code that may turn out not to need the time. If the code does need the
/// time, it must call `now` too, or a read could get an old time.
pub fn peek_at_time() -> SystemTime {
    NOW.get().unwrap_or_else(SystemTime::now)
}

/// Runs a function with [`now`] set to `time`, so that tests of your methods don't have to wait.
///
/// ```
/// use little_raft_methods::testing::at;
/// use little_raft_methods::now;
/// use std::time::{Duration, UNIX_EPOCH};
///
/// let noon = UNIX_EPOCH + Duration::from_secs(43_200);
/// assert_eq!(at(noon, now), noon);
/// ```
pub fn at<R>(time: SystemTime, run: impl FnOnce() -> R) -> R {
    with(&NOW, Some(time), run)
}

/// The cluster version. Check it wherever a method behaves differently than it did in an earlier
/// version of your program:
///
/// ```
/// # use little_raft_methods::{replicated, version};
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

/// Runs a function with [`version`] set to the given version, so that you can test the older
/// behaviour.
pub fn at_version<R>(version: u32, run: impl FnOnce() -> R) -> R {
    with(&VERSION, version, run)
}

/// While a node is migrating, the version at which it will stop. The target is the same on every
/// node, and no method ever sees the intermediate versions.
pub fn migration_target() -> Option<u32> {
    MIGRATION_TARGET.get()
}

pub(crate) fn migrating_to<R>(target: u32, run: impl FnOnce() -> R) -> R {
    with(&MIGRATION_TARGET, Some(target), run)
}

/// The term of the log entry that this method is being called for. In a read, it is the term of the
/// latest entry. The term never decreases, so you can use it as a
/// [fencing token](crate#work-at-the-leader). Terms are counted from the time at which the cluster
/// was created or restored, in milliseconds, so they also grow in a restore if the clocks are
/// right.
///
/// Outside a node, this returns 0, or the term that a test has set with [`at_term`].
pub fn term() -> usize {
    TERM.get()
}

/// Runs a function with [`term`] set to the given term, for tests.
pub fn at_term<R>(term: usize, run: impl FnOnce() -> R) -> R {
    with(&TERM, term, run)
}

/// Handles errors that only concern this machine, such as a full disk under a database.
///
/// You must not panic on such an error, because a panic counts as the call's result, and has to
/// happen on every node. `or_stop` stops the node instead, and records no result. The other nodes
/// carry on, and this node runs the call again after a restart.
///
/// Never use `or_stop` for an error that the arguments or the data can cause, such as a duplicate
/// key or a value that is too large. Every node would stop at that call, and would stop again after
/// each restart.
///
/// ```
/// use little_raft_methods::OrStop;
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
/// A query first runs on the state itself, where it holds up the writes, and this always returns
/// `true`. We then restart the query on a *view* of the state, in a thread of its own. There, this
/// returns `false` until the query has run for a minute, its call is dropped or the node stops. In
/// any other code, such as a `&mut self` method, it always returns `false`.
///
/// This never unwinds, so you can call it from a C library's callback.
pub fn should_yield() -> bool {
    let must_yield = MUST_YIELD.with_borrow(|ask| ask.as_ref().is_some_and(|ask| ask()));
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

/// What a query has told us while it ran.
pub(crate) struct Signs {
    pub(crate) has_yielded: bool,
    pub(crate) has_asked_for_time: bool,
}

/// Runs a query, with `must_yield` behind [`should_yield`]. `run` must not unwind.
pub(crate) fn as_query<R>(
    must_yield: impl Fn() -> bool + 'static, run: impl FnOnce() -> R,
) -> (R, Signs) {
    MUST_YIELD.set(Some(Rc::new(must_yield)));
    let (result, has_asked_for_time) = noting_time(run);
    MUST_YIELD.set(None);
    (result, Signs { has_yielded: HAS_YIELDED.take(), has_asked_for_time })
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
