//! All choices of a run, which follow from its seed.

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::Xoshiro256PlusPlus as Random;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::time::Duration;

thread_local! {
    static RANDOM: RefCell<Random> = RefCell::new(Random::seed_from_u64(0));
}

pub fn seed(seed: u64) {
    RANDOM.set(Random::seed_from_u64(seed));
}

pub fn number() -> u64 {
    RANDOM.with_borrow_mut(|random| random.random())
}

pub fn within<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    RANDOM.with_borrow_mut(|random| random.random_range(range))
}

pub fn chance(probability: f64) -> bool {
    probability > 0.0 && RANDOM.with_borrow_mut(|random| random.random_bool(probability))
}

/// Keeps each item with this probability.
pub fn sample<T>(items: impl IntoIterator<Item = T>, probability: f64) -> Vec<T> {
    let mut kept = Vec::new();
    for item in items {
        if chance(probability) {
            kept.push(item);
        }
    }
    kept
}

/// Keeps the item with this probability.
pub fn maybe<T>(item: Option<T>, probability: f64) -> Option<T> {
    sample(item, probability).pop()
}

/// `None` if there are no choices.
pub fn any<T>(choices: impl IntoIterator<Item = T>) -> Option<T> {
    let mut choices = Vec::from_iter(choices);
    if choices.is_empty() { None } else { Some(choices.swap_remove(within(0..choices.len()))) }
}

pub fn one_of<T: Copy, const COUNT: usize>(choices: [T; COUNT]) -> T {
    choices[within(0..COUNT)]
}

/// A random time of at most `max`, on a roughly logarithmic scale that goes down to `max / 256`.
/// That way we see both delays that are over in a moment and delays that outlast a timeout.
pub fn up_to(max: Duration) -> Duration {
    let nanos = max.as_nanos() as u64 >> within(0..8);
    Duration::from_nanos(within(nanos / 2..=nanos))
}

/// Between half and one and a half times `usual`.
pub fn around(usual: Duration) -> Duration {
    let nanos = usual.as_nanos() as u64;
    Duration::from_nanos(nanos / 2 + within(0..=nanos))
}
