//! The cluster time, by which leases expire and history ages. This file does no I/O.
//!
//! A lock is safe as long as that time never runs faster than real time. It does not have to be the
//! time of day, so we ignore the wall clocks, and no step of theirs can do any harm. The time
//! simply follows the leader's monotonic clock, and goes on from the last stamp in the log.
//!
//! That clock could run fast, though. So the nodes tell each other their readings, and each one
//! slows its time down to the rate that a quorum of the clocks reach. Time that is lost, to that or
//! to a pause of the process, is never made up for. That only makes leases last longer.

use std::collections::VecDeque;
use std::time::Duration;

/// We measure the rate of a peer's clock over this long. A longer window would react more slowly,
/// and in a shorter one, a delay on the network would look like a slow clock.
const WINDOW: Duration = Duration::from_secs(4);
/// A shorter span than this says nothing about a rate.
const MIN_SPAN: Duration = Duration::from_secs(1);
/// The time is advanced several times a second. If more than this has passed in between, either the
/// process was paused or the clock has jumped, and we cannot tell which.
const MAX_STEP: Duration = Duration::from_millis(500);

/// How fast a clock runs, in millionths of the speed of our own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rate {
    millionths: u32,
}

impl Rate {
    pub(crate) const OWN: Rate = Rate { millionths: 1_000_000 };
    /// This is lower than any rate that we measure.
    pub(crate) const UNKNOWN: Rate = Rate { millionths: 0 };
}

/// One node's count of the cluster time. Every `now` is a reading of its monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    time: Duration,
    advanced_at: Duration,
    quorum_rate: Rate,
}

impl Clock {
    /// Returns the cluster time, in milliseconds.
    pub(crate) fn advance(&mut self, now: Duration) -> u64 {
        let passed = now.saturating_sub(self.advanced_at).min(MAX_STEP);
        let rate = if self.quorum_rate == Rate::UNKNOWN { Rate::OWN } else { self.quorum_rate };
        self.time += passed * rate.min(Rate::OWN).millionths / Rate::OWN.millionths;
        self.advanced_at = now;
        self.time.as_millis() as u64
    }

    /// Makes sure that the time is at least that of a stamp in the log.
    pub(crate) fn see_stamp(&mut self, milliseconds: u64, now: Duration) {
        if self.advance(now) < milliseconds {
            self.time = Duration::from_millis(milliseconds);
        }
    }

    /// Sets the rate that the clocks of a quorum reach. If that is unknown, we keep the old one.
    pub(crate) fn set_quorum_rate(&mut self, rate: Rate) {
        if rate != Rate::UNKNOWN {
            self.quorum_rate = rate;
        }
    }
}

/// The recent readings of one peer's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct PeerClock {
    readings: VecDeque<Reading>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    /// What the peer's clock showed.
    pub(crate) theirs: Duration,
    /// What ours showed at that moment.
    pub(crate) ours: Duration,
}

impl PeerClock {
    /// Records a reading, and returns whether it is a new one.
    pub(crate) fn add(&mut self, reading: Reading) -> bool {
        match self.readings.back() {
            Some(last) if last.theirs == reading.theirs => return false,
            // The peer has restarted.
            Some(last) if last.theirs > reading.theirs => self.readings.clear(),
            _ => {}
        }
        self.readings.push_back(reading);
        // A gap means that the peer was away, and it may have restarted long ago.
        let is_old = |old: &Reading| reading.ours.saturating_sub(old.ours) > WINDOW;
        self.readings.retain(|old| !is_old(old));
        true
    }

    pub(crate) fn rate(&self, now: Duration) -> Rate {
        let (Some(first), Some(last)) = (self.readings.front(), self.readings.back()) else {
            return Rate::UNKNOWN;
        };
        let ours = last.ours.saturating_sub(first.ours);
        if ours < MIN_SPAN || now.saturating_sub(last.ours) > WINDOW {
            return Rate::UNKNOWN;
        }
        let ratio = (last.theirs - first.theirs).div_duration_f64(ours);
        Rate { millionths: ((ratio * f64::from(Rate::OWN.millionths)) as u32).max(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a node and two peers for 110 s of real time, with clocks at these percentages of the
    /// right speed. Returns how many seconds the node counts in the last 100.
    fn seconds_counted(own_speed: u64, peer_speeds: [u64; 2]) -> u64 {
        let mut clock = Clock::default();
        let mut peers = [PeerClock::default(), PeerClock::default()];
        let mut times = Vec::new();
        for real in (0..=110_000).step_by(100) {
            let at_speed = |percent: u64| Duration::from_millis(real * percent / 100);
            let now = at_speed(own_speed);
            let mut rates = vec![Rate::OWN];
            for (peer, speed) in peers.iter_mut().zip(peer_speeds) {
                peer.add(Reading { theirs: at_speed(speed), ours: now });
                rates.push(peer.rate(now));
            }
            rates.sort();
            clock.set_quorum_rate(rates[1]);
            times.push(clock.advance(now));
        }
        (times[1100] - times[100] + 500) / 1000
    }

    #[test]
    fn one_wrong_clock_never_makes_the_time_run_fast() {
        for wrong in [110, 200, 400] {
            assert_eq!(seconds_counted(wrong, [100, 100]), 100);
        }
        for wrong in [0, 50, 200] {
            assert_eq!(seconds_counted(100, [wrong, 100]), 100);
        }
        assert_eq!(seconds_counted(90, [100, 100]), 90);
    }

    #[test]
    fn a_jump_of_the_monotonic_clock_hardly_counts() {
        let mut clock = Clock::default();
        assert_eq!(clock.advance(Duration::from_millis(100)), 100);
        assert_eq!(clock.advance(Duration::from_secs(60)), 600);
    }

    #[test]
    fn the_time_goes_on_from_the_latest_stamp() {
        let mut clock = Clock::default();
        clock.see_stamp(9000, Duration::from_millis(100));
        clock.see_stamp(8000, Duration::from_millis(200));
        assert_eq!(clock.advance(Duration::from_millis(300)), 9200);
    }
}
