//! Decides how many bytes of commands a replica may have on their way through the log.
//!
//! Usually that is [`MAX_BYTES`]. But a slow disk or a slow store may need longer than a call's
//! timeout for so many. So we keep timing how long it takes to settle all that is in flight, and
//! size the window by that rate, much as TCP does.

use little_raft_system::Limit;
use std::time::{Duration, Instant};

/// Half of what a network queues, and about as much as TCP has in flight at most.
pub(super) const MAX_BYTES: Limit = Limit::new("unsettled bytes", 4 << 20, 128);
/// If each round trip is slow however little we send, a smaller window would only cost throughput.
/// The value is arbitrary.
const MIN_BYTES: usize = 16 << 10;
/// A sample that takes less than this fraction of the target never shrinks the window, because the
/// group has probably had little to do.
const QUICK_FRACTION: u32 = 3;

pub(super) struct Window {
    bytes: usize,
    sample: Option<Sample>,
}

/// The commands that were unsettled at one moment.
struct Sample {
    taken_at: Instant,
    /// The position in the stream after the last of them.
    end: u64,
    bytes: usize,
}

impl Window {
    pub(super) fn new() -> Window {
        Window { bytes: MAX_BYTES.get(), sample: None }
    }

    /// Whether another command, of any size, may follow this many unsettled bytes.
    pub(super) fn has_room(&self, unsettled_bytes: usize) -> bool {
        unsettled_bytes < self.bytes
    }

    /// We have sent the stream up to the position `end`, and this many `bytes` of it are unsettled.
    pub(super) fn on_sent(&mut self, end: u64, bytes: usize, now: Instant) {
        self.sample.get_or_insert(Sample { taken_at: now, end, bytes });
    }

    /// The stream is settled up to `position`. A full window should take the `target` time.
    pub(super) fn on_settled(&mut self, position: u64, target: Duration, now: Instant) {
        let Some(sample) = self.sample.take_if(|sample| sample.end <= position) else { return };
        let time = now - sample.taken_at;
        let bytes = (sample.bytes as u128 * target.as_nanos()) / time.as_nanos().max(1);
        let floor = if time < target / QUICK_FRACTION { self.bytes } else { MIN_BYTES };
        self.bytes = usize::try_from(bytes).unwrap_or(usize::MAX).max(floor).min(MAX_BYTES.get());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: Duration = Duration::from_secs(3);

    fn settle(window: &mut Window, bytes: usize, time: Duration) -> usize {
        let now = Instant::now();
        window.on_sent(1, bytes, now);
        window.on_settled(1, TARGET, now + time);
        window.bytes
    }

    #[test]
    fn a_window_shrinks_to_what_is_settled_in_time_and_recovers_at_once() {
        let mut window = Window::new();
        assert_eq!(settle(&mut window, 100, Duration::from_millis(300)), MAX_BYTES.get());
        assert_eq!(settle(&mut window, 200_000, 2 * TARGET), 100_000);
        assert_eq!(settle(&mut window, 100, 2 * TARGET), MIN_BYTES);
        assert_eq!(settle(&mut window, MIN_BYTES, Duration::from_millis(5)), MAX_BYTES.get());
    }
}
