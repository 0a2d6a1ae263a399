//! Timers only fire when an entry is applied, so the leader appends an empty one when the state's
//! next timer is due.

use super::proposals::Proposals;
use crate::config::Timeouts;
use crate::time::Interval;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct NextTimer {
    /// A cluster time, or `None` if the state has no timer.
    due_at: Option<u64>,
    /// Keeps us from proposing an entry on every tick until the first has been applied.
    entries: Interval,
}

impl NextTimer {
    pub(crate) fn new(due_at: Option<u64>) -> NextTimer {
        NextTimer { due_at, entries: Interval::default() }
    }

    pub(crate) fn tick(
        &mut self, now: Duration, cluster_time: u64, timeouts: &Timeouts, proposals: &mut Proposals,
    ) {
        let is_due = self.due_at.is_some_and(|due_at| due_at <= cluster_time);
        if is_due && self.entries.fire_if_due(now, timeouts.propose_again) {
            proposals.force();
        }
    }
}
