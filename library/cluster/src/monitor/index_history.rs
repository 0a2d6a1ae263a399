//! Turns a lag in entries into a lag in time.

use little_raft::Index;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// When a growing index has reached which value, oldest first.
#[derive(Default)]
pub(crate) struct IndexHistory {
    reached: VecDeque<(Instant, Index)>,
}

impl IndexHistory {
    /// Records that the index has reached `index`. Of the values that are older than `max_age`, we
    /// only keep the latest.
    pub(crate) fn record(&mut self, index: Index, max_age: Duration, now: Instant) {
        if self.reached.back().is_none_or(|(_, latest)| *latest < index) {
            self.reached.push_back((now, index));
        }
        while self.reached.get(1).is_some_and(|(at, _)| now - *at > max_age) {
            self.reached.pop_front();
        }
    }

    /// When we first recorded a value greater than `index`, or `None` if there is no such value
    /// yet.
    pub(crate) fn passed_at(&self, index: Index) -> Option<Instant> {
        self.reached.iter().find(|(_, reached)| *reached > index).map(|(at, _)| *at)
    }

    /// Forgets the values up to and including `index`.
    pub(crate) fn forget_up_to(&mut self, index: Index) {
        self.reached.retain(|(_, reached)| *reached > index);
    }
}
