//! Notices when this node has stopped applying the log, for example because its disk hangs.
//!
//! Such a node still has a leader and still forwards writes, so it looks healthy to a client that
//! is waiting for a change. But that client would wait forever, and so would everybody behind it in
//! the queue for a lock. We only look at the symptom, so it does not matter which part is stuck.

use std::time::Duration;

/// This is well above a slow fsync. Sending clients away is costly, because Kubernetes reacts by
/// listing everything again.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct StallDetector {
    applied: usize,
    waited: Duration,
}

impl StallDetector {
    /// Takes a reading, `interval` after the previous one. Returns whether the node has stalled.
    pub(crate) fn check(&mut self, interval: Duration, applied: usize, is_behind: bool) -> bool {
        if is_behind && applied == self.applied {
            self.waited += interval;
        } else {
            *self = StallDetector { applied, waited: Duration::ZERO };
        }
        self.waited >= STALL_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_is_behind_and_applies_nothing_has_stalled() {
        let mut detector = StallDetector::default();
        let mut check = |applied, is_behind| detector.check(STALL_TIMEOUT / 2, applied, is_behind);
        assert_eq!([1, 1, 1].map(|applied| check(applied, false)), [false; 3], "it is idle");
        assert_eq!([2, 3, 4].map(|applied| check(applied, true)), [false; 3], "it is busy");
        assert_eq!([4, 4, 5].map(|applied| check(applied, true)), [false, true, false]);
    }
}
