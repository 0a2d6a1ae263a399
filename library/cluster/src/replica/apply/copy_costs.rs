//! Decides whether the consistency check hashes a `State` in place, or clones it first.
//!
//! Nothing can be applied during either. Most large states take about as long to clone as to hash, so
//! a clone would double the memory and the work, and not even shorten the pause. But a persistent
//! collection is cloned at once, and some types are slow to serialize. We can only tell by measuring.

use std::time::Duration;

/// A quicker clone has copied a few megabytes at most, so the state is small or shares its data.
const CHEAP_CLONE: Duration = Duration::from_millis(2);
/// To save the copy, we accept a pause that is this many times as long.
const MAX_SLOWDOWN: u32 = 3;
/// Like `MAX_SLOWDOWN`, but for when another copy of the state exists already. If hashing is slower
/// than a clone by more than this factor, the clone most likely shares its data.
const MAX_SLOWDOWN_BESIDE_COPY: u32 = 10;

/// How long the state has last taken to be cloned, and to be hashed in one pass.
#[derive(Clone, Copy, Default)]
pub(super) struct CopyCosts {
    clone_time: Duration,
    hash_time: Option<Duration>,
}

impl CopyCosts {
    /// The state was cloned for a snapshot. If the clone took much longer than the last one, the
    /// state has grown, and `hash_time` is out of date.
    pub(super) fn on_clone(&mut self, time: Duration) {
        if time > 2 * self.clone_time {
            self.hash_time = None;
        }
        self.clone_time = time;
    }

    /// Records a scan that took `time` in total, and kept the state locked for the initial `pause`.
    pub(super) fn on_scan(&mut self, was_in_place: bool, pause: Duration, time: Duration) {
        if was_in_place {
            self.hash_time = Some(pause);
        } else {
            *self = CopyCosts { clone_time: pause, hash_time: Some(time - pause) };
        }
    }

    /// `has_copy` says that a snapshot or a backup is being written. We avoid a second large copy.
    pub(super) fn should_hash_in_place(self, has_copy: bool) -> bool {
        let slowdown = if has_copy { MAX_SLOWDOWN_BESIDE_COPY } else { MAX_SLOWDOWN };
        let is_quick = self.hash_time.map_or(has_copy, |time| time <= self.clone_time * slowdown);
        self.clone_time >= CHEAP_CLONE && is_quick
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn costs(clone_ms: u64, hash_ms: u64) -> CopyCosts {
        let hash_time = Some(Duration::from_millis(hash_ms));
        CopyCosts { clone_time: Duration::from_millis(clone_ms), hash_time }
    }

    #[test]
    fn a_state_is_only_cloned_if_that_is_cheap_or_shortens_the_pause() {
        assert!(costs(50, 40).should_hash_in_place(false));
        assert!(!costs(10, 300).should_hash_in_place(false));
        assert!(costs(50, 300).should_hash_in_place(true));
        assert!(!costs(10, 300).should_hash_in_place(true));
        assert!(!costs(0, 0).should_hash_in_place(true));
    }

    #[test]
    fn a_state_that_has_grown_is_measured_again() {
        let mut costs = costs(1, 2);
        costs.on_clone(Duration::from_millis(10));
        assert!(!costs.should_hash_in_place(false));
    }
}
