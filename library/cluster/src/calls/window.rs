//! Decides how many bytes of commands a replica may have on their way through the log.
//!
//! Usually that is [`MAX_BYTES`]. But a slow disk or a slow store may not get through that many bytes
//! before a call times out. Whenever a command is settled, we therefore count the bytes that were
//! settled while it was in flight, and size the window by that rate, much as TCP's BBR does.

use little_raft_system::Limit;
use std::time::{Duration, Instant};

/// Half of what a network queues, and about as much as TCP has in flight at most.
pub(super) const MAX_BYTES: Limit = Limit::new("unsettled bytes", 4 << 20, 128);
/// A few small commands, so that even a store that takes most of a second for each can settle them in
/// time. A larger command still gets out, by itself.
const MIN_BYTES: usize = 512;

pub(super) struct Window {
    bytes: usize,
    /// All that the stream has settled so far.
    settled_bytes: u64,
    /// The departure of the latest command that was settled since we last resized the window.
    sample: Option<Departure>,
}

/// When a command was sent, and how much the stream had settled by then.
#[derive(Clone, Copy)]
pub(super) struct Departure {
    at: Instant,
    settled_bytes: u64,
}

impl Window {
    pub(super) fn new() -> Window {
        Window { bytes: MAX_BYTES.get(), settled_bytes: 0, sample: None }
    }

    /// Whether another command, of any size, may follow this many unsettled bytes.
    pub(super) fn has_room(&self, unsettled_bytes: usize) -> bool {
        unsettled_bytes < self.bytes
    }

    pub(super) fn departure(&self, now: Instant) -> Departure {
        Departure { at: now, settled_bytes: self.settled_bytes }
    }

    pub(super) fn on_settled(&mut self, bytes: usize, departure: Option<Departure>) {
        self.settled_bytes += bytes as u64;
        self.sample = departure;
    }

    /// A full window should take half of the calls' timeout.
    pub(super) fn resize(&mut self, call_timeout: Duration, now: Instant) {
        let Some(sample) = self.sample.take() else { return };
        let time = now - sample.at;
        let settled = self.settled_bytes - sample.settled_bytes;
        let bytes = (u128::from(settled) * (call_timeout / 2).as_nanos()) / time.as_nanos().max(1);
        // If a command is quick, a low rate only means that the group has had little to do. We cannot
        // wait any longer: at three times the group's capacity, the backlog now takes a whole timeout.
        let floor = if time < call_timeout / 3 { self.bytes } else { MIN_BYTES };
        self.bytes = usize::try_from(bytes).unwrap_or(usize::MAX).max(floor).min(MAX_BYTES.get());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: Duration = Duration::from_secs(3);

    fn settle(window: &mut Window, bytes: usize, time: Duration) -> usize {
        let now = Instant::now();
        window.on_settled(bytes, Some(window.departure(now)));
        window.resize(2 * TARGET, now + time);
        window.bytes
    }

    #[test]
    fn a_window_shrinks_to_what_is_settled_in_time_and_recovers_at_once() {
        let mut window = Window::new();
        assert_eq!(settle(&mut window, 100, TARGET / 2), MAX_BYTES.get());
        assert_eq!(settle(&mut window, 200_000, 2 * TARGET), 100_000);
        assert_eq!(settle(&mut window, 100, 2 * TARGET), MIN_BYTES);
        assert_eq!(settle(&mut window, 10_000, Duration::from_millis(5)), MAX_BYTES.get());
    }
}
