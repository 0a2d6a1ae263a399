//! Decides who is *ready*, which is the same as `Phase::Serving` in the leader's health report.
//! Every planned step that relies on a member goes by readiness, but votes and elections never do.
//!
//! A member is ready if it is in touch with the leader, its store is in working order, and that
//! store keeps up. The member can check the first two conditions itself, and here the leader judges
//! the third:
//!
//! * However short a member's absence was, it has to apply all that it has missed.
//! * After that, it must not lag far behind the *fastest store*. Under full load, all stores lag
//!   behind the commit index, but no caller has seen the outcome of those entries yet.
//!
//! It is harder to become ready than to stay so, or a member near the limit would flap.
//!
//! On a slow link, the leader's report waits behind the very entries that a follower lacks. So a
//! follower does not take silence for good news, and keeps a [`Contact`].

use super::index_history::IndexHistory;
use little_raft::{Index, Term};
use std::time::{Duration, Instant};

/// How far a member may lag, in the longest election timeouts: to become ready, to stay so while
/// its store stands still, and to stay so at all. By default, `MAX_LAG` is half of a call's
/// timeout.
const LAG_TO_BECOME_READY: u32 = 1;
const LAG_AT_STANDSTILL: u32 = 2;
const MAX_LAG: u32 = 5;

/// When the fastest store has reached which index.
#[derive(Default)]
pub(super) struct ApplyHistory {
    fastest: IndexHistory,
    election_timeout: Duration,
}

/// What the leader remembers of one member's store.
pub(super) struct ApplyProgress {
    /// The commit index when we got in touch with the member.
    missed: Index,
    applied: Index,
    applied_at: Instant,
}

/// What a replica has heard from the leader of one term.
pub(crate) struct Contact {
    pub(crate) term: Term,
    /// The leader's commit index when we last got in touch with it. `None` while we are out of touch.
    pub(crate) missed: Option<Index>,
    /// When we first heard from the leader, or last got a report in which we kept up. Getting back
    /// in touch does not count, because on a slow link, every old packet puts us back in touch.
    pub(crate) confirmed_at: Instant,
}

impl ApplyHistory {
    pub(super) fn record(&mut self, fastest: Index, election_timeout: Duration, now: Instant) {
        self.election_timeout = election_timeout;
        self.fastest.record(fastest, election_timeout * MAX_LAG, now);
    }

    /// For how long the fastest store has had an entry after `applied`.
    fn lag(&self, applied: Index, now: Instant) -> Duration {
        self.fastest.passed_at(applied).map_or(Duration::ZERO, |at| now - at)
    }
}

impl ApplyProgress {
    pub(super) fn new(commit: Index, now: Instant) -> ApplyProgress {
        ApplyProgress { missed: commit, applied: 0, applied_at: now }
    }

    /// Takes note of how far the store has got, and returns whether it keeps up. `kept_up` says
    /// whether it did in the previous report.
    pub(super) fn update(
        &mut self, applied: Index, kept_up: bool, history: &ApplyHistory, now: Instant,
    ) -> bool {
        if applied != self.applied {
            self.applied = applied;
            self.applied_at = now;
        }
        let stands_still = now - self.applied_at > history.election_timeout * LAG_AT_STANDSTILL;
        let allowed = match (kept_up, stands_still) {
            (false, _) => LAG_TO_BECOME_READY,
            (true, true) => LAG_AT_STANDSTILL,
            (true, false) => MAX_LAG,
        };
        applied >= self.missed && history.lag(applied, now) <= history.election_timeout * allowed
    }
}

impl Contact {
    /// What our store must have applied to be ready. `None` if our news is too old to tell.
    pub(crate) fn required(&self, election_timeout: Duration, now: Instant) -> Option<Index> {
        let is_recent = now - self.confirmed_at <= election_timeout * MAX_LAG;
        is_recent.then_some(self.missed?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_whose_lag_comes_and_goes_does_not_flap() {
        let second = Duration::from_secs(1);
        let mut now = Instant::now();
        let mut history = ApplyHistory::default();
        let mut store = ApplyProgress::new(0, now);
        let mut results = vec![false];
        let lags = [0, 1, 2, 3, 1, 2, 3, 3, 4, 5, 5, 6, 7, 5, 3, 4, 3, 1, 2, 3];
        for (fastest, lag) in (1..).zip(lags) {
            now += second;
            history.record(10 * fastest, second, now);
            let keeps_up =
                store.update(10 * fastest - 9 * lag, results[fastest - 1], &history, now);
            results.push(keeps_up);
        }
        results.dedup();
        assert_eq!(results[1..], [true, false, true]);
    }
}
