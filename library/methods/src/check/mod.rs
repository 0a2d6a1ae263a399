//! Tests a struct with [`#[replicated]`](crate::replicated) methods, with one line.
//!
//! Every node of a cluster runs your methods on its own copy of the struct, so a method that reads
//! the clock, or iterates over a `HashMap`, makes the copies drift apart. [`check`] finds such
//! mistakes before you deploy. It calls the methods with random arguments on several copies, one
//! of which keeps loading snapshots, and compares the results and the states.
//! [`check_upgrade`] does the same for a rolling upgrade to a new version of
//! your program, and [`Check`] lets you supply arguments that a random generator would not find.
//!
//! This module needs the feature `check`, which `little_raft_testkit` switches on with its feature
//! `methods`.

mod any;
mod audit;
mod corpus;
mod coverage;
mod diagnosis;
mod generator;
mod instance;
mod methods;
mod panics;
mod report;
mod seed;
mod upgrade;

use crate::context::system_time;
use crate::service::Service;
use any::AnyService;
use coverage::MethodCoverage;
use methods::AllMethods;
use serde::Serialize;
use std::fmt;
use std::io::{self, Write};
use std::marker::PhantomData;
use std::num::NonZero;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread;
use upgrade::Upgrade;

type Random = rand::rngs::Xoshiro256PlusPlus;

/// When all runs begin, in microseconds since 1970: on 15 January 2027, at 8:00 UTC.
const BEGIN: u64 = 1_800_000_000_000_000;
/// With fewer seeds, a test of an upgrade may miss what is new by chance.
const ENOUGH_SEEDS: u64 = 100;

/// Tests a struct with [`#[replicated]`](crate::replicated) methods.
///
/// This needs the feature `check`, or the feature `methods` of `little_raft_testkit`.
///
/// For each seed, we make random calls and let time pass. Several copies of the struct get the same
/// calls, and must agree on every result. One copy goes through a snapshot every few calls. With
/// the first seed, a SQLite database is also killed. This is the audit of `TestCluster`, with
/// generated calls.
///
/// Arguments are small numbers, short strings, and values that other calls took or returned. Each
/// run starts on 15 January 2027, at 8:00 UTC, and generated dates are close to that day. At
/// the end, the test prints how often each method was called and how often it changed the state.
/// Run it with `--nocapture` to see this table.
///
/// ```
/// use little_raft_methods::replicated;
/// use serde::{Deserialize, Serialize};
/// use std::collections::VecDeque;
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// pub struct Queue {
///     jobs: VecDeque<String>,
/// }
///
/// #[replicated]
/// impl Queue {
///     pub fn push(&mut self, job: &str) -> usize {
///         self.jobs.push_back(job.to_string());
///         self.jobs.len()
///     }
///
///     pub fn take(&mut self) -> Option<String> {
///         self.jobs.pop_front()
///     }
/// }
///
/// little_raft_methods::check::check::<Queue>(0..20);
/// ```
///
/// # Panics
/// If something goes wrong. The message lists the shortest sequence of calls that shows the
/// problem, and says what to do.
///
/// Also panics if a `&mut self` method was called 2,000 times or more without ever changing the
/// state, because the test then says nothing about that method. Give examples of its arguments with
/// [`Check`].
#[track_caller]
pub fn check<S: Service>(seeds: Range<u64>) {
    Check::<S>::new().run(seeds);
}

/// Tests whether a cluster survives a rolling upgrade from one version of your program to the next.
///
/// This needs the feature `check`, or the feature `methods` of `little_raft_testkit`.
///
/// Two nodes make the same random calls. One node keeps the old program, while the other restarts
/// repeatedly with either the new or the old one. Both must return the same results until all nodes
/// have the new program. `Old` is a copy of the struct and its methods from the version that you
/// run today:
///
/// ```
/// mod old {
///     # use little_raft_methods::replicated;
///     # use serde::{Deserialize, Serialize};
///     # use std::collections::BTreeMap;
///     #[derive(Clone, Default, Serialize, Deserialize)]
///     pub struct Seats {
///         held: BTreeMap<String, u32>,
///     }
///
///     #[replicated]
///     impl Seats {
///         pub fn hold(&mut self, customer: &str) -> bool {
///             let held = self.held.entry(customer.to_string()).or_default();
///             *held = held.saturating_add(1);
///             *held <= 2
///         }
///     }
/// }
///
/// mod new {
///     # use little_raft_methods::{replicated, version};
///     # use serde::{Deserialize, Serialize};
///     # use std::collections::BTreeMap;
///     #[derive(Clone, Default, Serialize, Deserialize)]
///     pub struct Seats {
///         held: BTreeMap<String, u32>,
///     }
///
///     #[replicated(version = 2)]
///     impl Seats {
///         pub fn hold(&mut self, customer: &str) -> bool {
///             let held = self.held.entry(customer.to_string()).or_default();
///             *held = held.saturating_add(1);
///             // Without `version`, the test fails.
///             *held <= if version() >= 2 { 3 } else { 2 }
///         }
///     }
/// }
///
/// little_raft_methods::check::check_upgrade::<old::Seats, new::Seats>(0..100);
/// ```
///
/// The test prints the same table as [`check`].
///
/// # Panics
/// If the nodes diverge. The message lists the shortest sequence of calls that shows the problem,
/// and says what to do.
///
/// Also panics if the version changed, but no call in 100 or more seeds reached the new behavior.
/// In that case, give examples with [`Check`].
#[track_caller]
pub fn check_upgrade<Old: Service, New: Service>(seeds: Range<u64>) {
    Check::<New>::new().run_upgrade::<Old>(seeds);
}

/// The same test as [`check`], with arguments of your choice.
///
/// This needs the feature `check`, or the feature `methods` of `little_raft_testkit`.
///
/// Use it for methods that refuse most values, such as one that needs a string in a certain
/// format:
///
/// ```
/// # use little_raft_methods::replicated;
/// # use serde::{Deserialize, Serialize};
/// # use std::collections::BTreeMap;
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # pub struct Shop { orders: BTreeMap<String, u32> }
/// # #[replicated]
/// # impl Shop {
/// #     pub fn order(&mut self, article: &str, pieces: u32) {
/// #         self.orders.insert(article.to_string(), pieces);
/// #     }
/// # }
/// use little_raft_methods::check::Check;
///
/// Check::<Shop>::new()
///     .example("order", ("table-4711", 1))
///     .example("order", ("chair-4712", 6))
///     .run(0..20);
/// ```
pub struct Check<S> {
    methods: AllMethods,
    service: PhantomData<fn() -> S>,
}

impl<S: Service> Check<S> {
    /// A test with random arguments.
    pub fn new() -> Check<S> {
        let mut methods = AllMethods::default();
        for minutes in [10, 24 * 60] {
            methods.corpus.add(&system_time(BEGIN + minutes * 60_000_000));
        }
        S::list_methods(&mut methods);
        methods.timers.retain(|timer| !S::RETIRED_TIMERS.contains(timer));
        Check { methods, service: PhantomData }
    }

    /// Calls a method with these arguments, a tuple, instead of random ones. With several examples
    /// for a method, one is chosen for each call. Other methods may get the same values.
    ///
    /// In one of four calls, one value in the example becomes a random one, such as a field that is
    /// `None`. So the test also reaches code that the example alone does not.
    ///
    /// If a call needs a certain state, give examples for the calls before it too.
    ///
    /// # Panics
    /// If there is no such method, or it takes other arguments.
    #[track_caller]
    pub fn example(mut self, method: &str, arguments: impl Serialize) -> Check<S> {
        self.methods.add_example(method, &arguments);
        self
    }

    /// Declares that a `&mut self` method never changes the state, which would otherwise fail the
    /// test.
    ///
    /// # Panics
    /// If there is no such method.
    #[track_caller]
    pub fn changes_nothing(mut self, method: &str) -> Check<S> {
        self.methods.changes_nothing(method);
        self
    }

    /// Runs the test with each of these seeds.
    ///
    /// # Panics
    /// See [`check`].
    #[track_caller]
    pub fn run(&self, seeds: Range<u64>) {
        if let Some(error) = find_error(self, seeds) {
            panic!("{error}");
        }
    }

    /// The same test as [`check_upgrade`], with these examples.
    ///
    /// # Panics
    /// See [`check_upgrade`].
    #[track_caller]
    pub fn run_upgrade<Old: Service>(&self, seeds: Range<u64>) {
        let mut old = Check::<Old>::new();
        old.methods.take_examples(&self.methods);
        let upgrade = Upgrade { old: &old, new: self, has_covered_change: AtomicBool::new(false) };
        let is_long = seeds.end.saturating_sub(seeds.start) >= ENOUGH_SEEDS;
        let error = match run_seeds(self, seeds, |seed| upgrade.run_seed(seed)) {
            Ok(_) if is_long => upgrade.blind_spot(),
            Ok(_) => None,
            Err(error) => Some(error),
        };
        if let Some(error) = error {
            panic!("{error}");
        }
    }
}

impl<S: Service> Default for Check<S> {
    fn default() -> Check<S> {
        Check::new()
    }
}

impl<S> fmt::Debug for Check<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check").finish_non_exhaustive()
    }
}

/// Runs all seeds, on all cores. Returns the first error that is found.
fn find_error(service: &dyn AnyService, seeds: Range<u64>) -> Option<String> {
    if let Some(error) = service.methods().error() {
        return Some(error);
    }
    let first = seeds.start;
    match run_seeds(service, seeds, |seed| seed::run(service, seed, seed == first)) {
        Ok(coverage) => coverage.error(service),
        Err(error) => Some(error),
    }
}

/// Runs a test with each seed, on all cores, and prints the combined coverage.
///
/// # Errors
/// The first error that is found. The test ends with it.
fn run_seeds(
    service: &dyn AnyService, seeds: Range<u64>,
    run: impl Fn(u64) -> Result<MethodCoverage, String> + Sync,
) -> Result<MethodCoverage, String> {
    let next = AtomicU64::new(seeds.start);
    let total = Mutex::new(MethodCoverage::default());
    let found = OnceLock::new();
    let run_some = || {
        while found.get().is_none() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                break;
            }
            match run(seed) {
                Ok(coverage) => total.lock().unwrap_or_else(PoisonError::into_inner).add(coverage),
                Err(error) => drop(found.set(error)),
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(run_some);
        }
    });
    if let Some(error) = found.into_inner() {
        return Err(error);
    }
    let total = total.into_inner().unwrap_or_else(PoisonError::into_inner);
    // Tests show this with `--nocapture`, or if they fail.
    println!("{}", total.table(service));
    // Tests hide what `eprintln` writes, but not direct writes to `stderr`.
    let _ = io::stderr().write_all(total.warnings(service).as_bytes());
    Ok(total)
}
