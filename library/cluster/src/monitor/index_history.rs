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
    /// Of the values that are older than `max_age`, this only keeps the latest.
    pub(crate) fn record(&mut self, index: Index, max_age: Duration, now: Instant) {
        if self.reached.back().is_none_or(|(_, latest)| *latest < index) {
            self.reached.push_back((now, index));
        }
        while self.reached.get(1).is_some_and(|(at, _)| now - *at > max_age) {
            self.reached.pop_front();
        }
    }

    /// When the index was first seen beyond this one, or `None` if it has not got there.
    pub(crate) fn passed_at(&self, index: Index) -> Option<Instant> {
        self.reached.iter().find(|(_, reached)| *reached > index).map(|(at, _)| *at)
    }

    /// Forgets the values up to this one.
    pub(crate) fn forget_up_to(&mut self, index: Index) {
        self.reached.retain(|(_, reached)| *reached > index);
    }
}
