//! What the user's closures call in the place of the real clock, real randomness and real systems.

use crate::engine::os::{dice, machines, scheduler};
use crate::plan::plan;
use crate::{program, story};
use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

thread_local! {
    /// IDs have four digits or more, so that the story can tell them from other numbers.
    static NEXT_ID: Cell<u64> = const { Cell::new(1001) };
    static OUTSIDE: RefCell<BTreeMap<TypeId, Rc<dyn Any>>> = RefCell::default();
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

/// Whether the rollout of the new release is complete, so that clients may use what is new in it.
pub fn is_upgraded() -> bool {
    enter();
    program::IS_UPGRADED.get()
}

/// Adds a line to the story, such as what a client has read. Writes are in it anyway.
pub fn note(text: impl Display) {
    enter();
    story::add_note(text.to_string());
}

/// Uses something outside of the cluster, which survives all crashes: a payment provider, or the
/// list of what clients have been told. Each run has one value of each type, which begins as its
/// default. See the [front page](crate#the-world-outside) for an example.
///
/// # Panics
/// If the value is in use. So don't wait for a call or sleep in `use_it`.
pub fn outside<T: Default + 'static, R>(use_it: impl FnOnce(&mut T) -> R) -> R {
    enter();
    let new = || Rc::new(RefCell::<T>::default()) as Rc<dyn Any>;
    let value =
        OUTSIDE.with_borrow_mut(|all| all.entry(TypeId::of::<T>()).or_insert_with(new).clone());
    let value: Rc<RefCell<T>> = value.downcast().expect("its type is its key");
    let result = use_it(&mut value.try_borrow_mut().expect("don't use a replica within `outside`"));
    // The moment between an effect and the write that records it is the worst one for a crash.
    program::crash_now_and_then();
    result
}
