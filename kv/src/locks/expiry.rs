//! Decides when the leader expires leases.
//!
//! The obvious way would be for the store to expire them by the timestamp of each log entry. But a
//! leader that has lost its quorum keeps appending entries for a while. No renewal can succeed
//! during that time, yet those entries may be committed later, and would expire leases whose
//! holders never had a chance. So we use the time of a linearizable read, which proves that there
//! was a quorum at that moment.
//!
//! The cluster time follows the wall clocks, though. If NTP set them a minute ahead, every lease
//! would expire while its holder was still relying on it. So we keep track of the *offset* between
//! the cluster time and our own monotonic clock, and if that jumps, we renew all leases instead. We
//! do the same at the start of a term, when we have no offset to compare with.

use std::time::Duration;

/// If the offset grows by more than this many milliseconds, we conclude that the clocks were set
/// forward. It is twice the 100 ms that the library puts down to network jitter, and a tenth of the
/// shortest lease.
const MAX_CLOCK_GAIN: i64 = 200;
/// The longest that the leader sleeps between checks of the leases. It is below the shortest TTL,
/// so a lease granted in the meantime cannot be overdue when we wake up.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// The cluster time as the leader of `term` read it, at some point between asking and the answer.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) term: u64,
    /// In milliseconds since 1970.
    pub(crate) time: u64,
    pub(crate) asked_at: Duration,
    pub(crate) answered_at: Duration,
}

impl Reading {
    /// The offset in milliseconds, supposing that the time was read at `moment`.
    fn offset_at(&self, moment: Duration) -> i64 {
        self.time as i64 - moment.as_millis() as i64
    }
}

/// What the leader does before its next reading.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Renew all leases, and call [`Expiry::on_renewed`] if that is known to have worked.
    RenewAll,
    /// Expire the leases that are due at this cluster time.
    Expire(u64),
    Sleep(Duration),
}

#[derive(Default)]
pub(crate) struct Expiry {
    /// The term in which we last renewed all leases.
    term: Option<u64>,
    /// The offset that we trust, in milliseconds.
    offset: i64,
}

impl Expiry {
    /// `next_expiry` is the cluster time at which the first lease is due.
    pub(crate) fn on_reading(&mut self, reading: Reading, next_expiry: u64) -> Step {
        let lowest = reading.offset_at(reading.answered_at);
        let highest = reading.offset_at(reading.asked_at);
        if self.term != Some(reading.term) || lowest > self.offset + MAX_CLOCK_GAIN {
            return Step::RenewAll;
        }
        // Time that the cluster has lost would otherwise add up, and hide a later step.
        self.offset = self.offset.min(highest);
        // A small gain is drift, unless the reading was so slow that it may be part of a step.
        if highest - lowest <= MAX_CLOCK_GAIN {
            self.offset = self.offset.max(lowest);
        }
        let doubtful_gain = (lowest - self.offset).max(0);
        let now = reading.time.saturating_sub(doubtful_gain as u64);
        if next_expiry <= now {
            return Step::Expire(now);
        }
        Step::Sleep(Duration::from_millis(next_expiry - now).min(MAX_SLEEP))
    }

    /// All leases were renewed after `reading`. We trust the lowest offset that it allows, because any
    /// higher one would let a step as long as the reading's delay go unnoticed.
    pub(crate) fn on_renewed(&mut self, reading: Reading) {
        self.term = Some(reading.term);
        self.offset = reading.offset_at(reading.answered_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(time: u64, asked_at: u64, delay: u64) -> Reading {
        let [asked_at, answered_at] = [asked_at, asked_at + delay].map(Duration::from_millis);
        Reading { term: 1, time, asked_at, answered_at }
    }

    fn started() -> Expiry {
        Expiry { term: Some(1), offset: 0 }
    }

    #[test]
    fn a_step_of_the_clocks_or_a_new_term_breaks_the_trust_in_the_time() {
        let later = reading(1100, 1000, 0);
        assert_eq!(started().on_reading(later, 0), Step::Expire(1100));
        assert_eq!(started().on_reading(Reading { time: 61_000, ..later }, 0), Step::RenewAll);
        assert_eq!(started().on_reading(Reading { term: 2, ..later }, 0), Step::RenewAll);
    }

    #[test]
    fn a_slow_reading_does_not_hide_a_step_of_the_clocks() {
        let mut expiry = started();
        assert_eq!(expiry.on_reading(reading(1000, 0, 2000), 0), Step::Expire(1000));
        assert_eq!(expiry.on_reading(reading(3000, 2000, 0), 0), Step::RenewAll);
    }

    #[test]
    fn a_slow_first_reading_does_not_hide_a_later_step() {
        let mut expiry = Expiry::default();
        expiry.on_renewed(reading(2000, 0, 2000));
        assert_eq!(expiry.on_reading(reading(4500, 3000, 0), 0), Step::RenewAll);
    }

    #[test]
    fn drift_is_not_a_step_and_does_not_hide_one() {
        for (rate, delay) in [(990, 1000), (1010, 10)] {
            let mut expiry = started();
            for second in 0..200 {
                let next = reading(rate * second, 1000 * second, delay);
                assert_eq!(expiry.on_reading(next, 0), Step::Expire(next.time));
            }
            assert_eq!(expiry.on_reading(reading(rate * 201, 200_000, 0), 0), Step::RenewAll);
        }
    }
}
