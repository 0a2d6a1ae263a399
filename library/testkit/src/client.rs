//! What the user's closures call in the place of the real clock, real randomness and real systems.

use crate::engine::os::{dice, machines, scheduler};
use crate::engine::settings::is_stormy;
use crate::plan::plan;
use crate::program::{self, Values};
use crate::story;
use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::ops::Range;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, SystemTime};

/// How long a request to the world outside takes at most, each way.
const USUAL_DELAY: Duration = Duration::from_millis(20);
/// During the faults, this share of the requests takes up to `LONG_DELAY`, which outlasts a short
/// lease.
const SHARE_OF_LONG_DELAYS: f64 = 0.05;
const LONG_DELAY: Duration = Duration::from_secs(3);

thread_local! {
    /// IDs have four digits or more, so that the story can tell them from other numbers.
    static NEXT_ID: Cell<u64> = const { Cell::new(1001) };
    static OUTSIDE: RefCell<Values> = RefCell::default();
}

/// Panics outside of a simulation, and keeps a dead process from having any further effect.
fn enter() {
    plan();
    scheduler::unwind_if_killed();
}

/// A number that nobody else gets in this run, for an order or an idempotency key. If you name it
/// in the message of an assertion, the story of a failure shows the calls that had it.
pub fn unique_id() -> u64 {
    enter();
    NEXT_ID.replace(NEXT_ID.get() + 1)
}

/// A random number that follows from the seed.
///
/// # Panics
/// If the range is empty.
pub fn random(range: Range<u64>) -> u64 {
    enter();
    dice::within(range)
}

/// Blocks a client or a task for this much simulated time.
pub fn sleep(duration: Duration) {
    enter();
    scheduler::sleep(duration);
    scheduler::unwind_if_killed();
}

/// The simulated time since the run began. It is the same on all machines, and never wrong.
pub fn elapsed() -> Duration {
    enter();
    scheduler::now()
}

/// The time on this machine's clock, which [may be wrong](crate::Simulation::wrong_clocks). Each
/// run begins on 15 January 2027, at 8:00 UTC.
pub fn wall_clock() -> SystemTime {
    enter();
    SystemTime::UNIX_EPOCH + machines::wall_clock()
}

/// Whether the rollout of the new release is complete, so that clients may use its new features.
pub fn is_upgraded() -> bool {
    enter();
    program::IS_UPGRADED.get()
}

/// Adds a line to the story, such as what a client has read. Writes are in the story anyway.
pub fn note(text: impl Display) {
    enter();
    story::add_note(text.to_string());
}

/// What the caller's process keeps in memory, such as the heartbeats that a controller has heard. Each
/// process has one value of each type, which its clients and tasks share. The value begins as its
/// default, and **a crash or a restart erases it.**
///
/// To change the value, give it a `Mutex` or a `RefCell`. Release the lock or the borrow before you
/// wait for a call.
pub fn process_memory<T: Default + 'static>() -> Rc<T> {
    enter();
    let key = TypeId::of::<T>();
    // The user's `default` may ask for another type, so it must not run while we borrow the values.
    let value = program::with_memory(|values| values.get(&key).cloned()).unwrap_or_else(|| {
        let new: Rc<dyn Any> = Rc::new(T::default());
        program::with_memory(|values| values.entry(key).or_insert(new).clone())
    });
    value.downcast().expect("its type is its key")
}

/// Uses a system outside of the cluster, which survives all crashes, such as a payment provider.
/// Each run has one value of each type, which begins as its default. See the
/// [front page](crate#the-world-outside) for an example.
///
/// `use_it` is one request, and is atomic. But for a client or a task, the request and its answer
/// take time: up to 20 ms each, and now and then up to 3 s. So other requests can come between two
/// calls, and the process may be killed before or after its request has had its effect. A process
/// that is dead only gets a clone, in case one of its destructors calls this.
///
/// # Panics
/// If the value is in use. So don't wait for a call or sleep in `use_it`.
pub fn outside<T: Clone + Default + 'static, R>(use_it: impl FnOnce(&mut T) -> R) -> R {
    enter();
    travel();
    if !scheduler::is_alive() {
        return use_it(&mut bookkeeping(|value: &mut T| value.clone()));
    }
    let result = bookkeeping(use_it);
    // The moment between an effect and the write that records it is the worst one for a crash.
    program::crash_now_and_then();
    travel();
    result
}

/// Lets a client wait for a request to the world outside, or for its answer.
fn travel() {
    if scheduler::is_interruptible() && scheduler::is_alive() && !thread::panicking() {
        let is_slow = is_stormy() && dice::chance(SHARE_OF_LONG_DELAYS);
        sleep(dice::up_to(if is_slow { LONG_DELAY } else { USUAL_DELAY }));
    }
}

/// Uses your test's own records, such as the list of what clients have been told. This function has
/// the same values as [`outside`], but takes no time, and no fault comes with it. Don't use it for
/// anything that your real program would do.
///
/// # Panics
/// If the value is in use. So don't wait for a call or sleep in `use_it`.
pub fn bookkeeping<T: Default + 'static, R>(use_it: impl FnOnce(&mut T) -> R) -> R {
    enter();
    let new = || Rc::new(RefCell::<T>::default()) as Rc<dyn Any>;
    let value =
        OUTSIDE.with_borrow_mut(|all| all.entry(TypeId::of::<T>()).or_insert_with(new).clone());
    let value: Rc<RefCell<T>> = value.downcast().expect("its type is its key");
    let mut value = value.try_borrow_mut().expect("don't use a replica in this closure");
    use_it(&mut value)
}
