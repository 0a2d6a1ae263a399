//! Keeps a method that panics repeatedly from starving the other calls.
//!
//! Undoing a panic takes a few passes over the whole state, and all writes wait meanwhile. Once a
//! call is in the log, every node has to run it, so we can only slow such calls down at the node
//! that receives them. Each undo adds to a cooldown several times as much as it
//! took. Every node undoes every panic, so all nodes have about the same cooldown.
//!
//! We cannot tell which calls are going to panic, but we know which ones did. So we delay the
//! response to such a call until the cooldown is over. That only slows down the clients that keep
//! causing panics, whatever their arguments, and not the other callers of the same method.
//!
//! But we cannot delay a response beyond the call's timeout, and some clients don't wait for
//! responses. So once a method has panicked, we only admit as many of its calls as would keep the
//! cooldown within the timeout if they all panicked. Its other calls wait, and then fail with
//! `Busy`, including those that would have succeeded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Undoing a panic starts a *cooldown*, during which we slow down the calls that panic. The
/// cooldown is this many times as long as the undo, so undos take at most an eighth of the time.
/// That leaves room for the snapshots that they cause.
const COOLDOWN_FACTOR: u32 = 8;
/// We subtract this from the delay before we report a panic, so that a rare panic in a small state
/// is reported at once.
const MIN_COOLDOWN: Duration = Duration::from_millis(100);
/// Undoing a panic is slow if it takes this long. Only slow undos make us take a snapshot, because
/// a restart can replay thousands of quick ones.
const SLOW_UNDO: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(crate) struct Throttle {
    /// The timeout of a call. It is zero until the node starts to accept calls.
    call_timeout: Duration,
    cooldown_until: Option<Instant>,
    /// How much the undo of the latest panic has extended `cooldown_until`.
    latest_cooldown: Duration,
    /// The methods that have panicked during this cooldown, each with its number of calls in
    /// flight.
    suspects: BTreeMap<&'static str, Count>,
    slow_undos: u64,
}

/// A counter of live guards, so it stays correct if the call that holds a guard is cancelled.
#[derive(Default)]
pub(crate) struct Count {
    token: Arc<()>,
}

impl Count {
    /// Increments the count until the returned guard is dropped.
    pub(crate) fn enter(&self) -> Arc<()> {
        self.token.clone()
    }

    pub(crate) fn get(&self) -> usize {
        Arc::strong_count(&self.token) - 1
    }
}

/// A permit to submit one call. Hold it until the call has its outcome.
pub(crate) struct Ticket {
    _counted: Option<Arc<()>>,
}

impl Throttle {
    pub(crate) fn set_call_timeout(&mut self, call_timeout: Duration) {
        self.call_timeout = call_timeout;
    }

    /// How many panics were so slow to undo that replaying them would delay a restart.
    pub(crate) fn slow_undos(&self) -> u64 {
        self.slow_undos
    }

    pub(crate) fn on_undo(&mut self, method: &'static str, time: Duration, now: Instant) {
        self.slow_undos += u64::from(time >= SLOW_UNDO);
        let remaining = self.remaining_cooldown(now);
        if remaining.is_zero() {
            self.suspects.clear();
        }
        self.suspects.entry(method).or_default();
        self.latest_cooldown = time * COOLDOWN_FACTOR;
        // We cap the cooldown, or a node that replays many old panics would refuse calls of that
        // method for hours.
        let remaining = remaining.min(self.call_timeout.saturating_mul(2));
        self.cooldown_until = Some(now + remaining + self.latest_cooldown);
    }

    fn remaining_cooldown(&self, now: Instant) -> Duration {
        self.cooldown_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// How long a caller whose call has just panicked has to wait for that answer.
    pub(crate) fn delay(&self, now: Instant) -> Duration {
        self.remaining_cooldown(now).saturating_sub(MIN_COOLDOWN)
    }

    /// Returns a permit to submit a call of `method`, or `None` if the call has to wait because the
    /// method keeps panicking.
    pub(crate) fn admit(&self, method: &str, now: Instant) -> Option<Ticket> {
        let Some(calls) = self.suspects.get(method) else { return Some(Ticket { _counted: None }) };
        let remaining = self.remaining_cooldown(now);
        let at_worst = remaining + self.latest_cooldown.saturating_mul(calls.get() as u32);
        let has_room = remaining.is_zero() || at_worst <= self.call_timeout;
        has_room.then(|| Ticket { _counted: Some(calls.enter()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn throttle() -> Throttle {
        Throttle { call_timeout: TIMEOUT, ..Throttle::default() }
    }

    /// Simulates ten minutes of 32 clients whose calls all panic. Returns the percentage of the
    /// time that the store spends on undos, and whether a 33rd caller of their method ever had to
    /// wait.
    fn flood(undo: Duration, do_clients_wait: bool) -> (u128, bool) {
        let mut throttle = throttle();
        let start = Instant::now();
        let mut now = start;
        let mut back_at = [start; 32];
        let mut busy = Duration::ZERO;
        let mut was_held_up = false;
        while now - start < Duration::from_secs(600) {
            was_held_up |= throttle.admit("take", now).is_none();
            assert!(throttle.admit("put", now).is_some());
            let began = now;
            let mut admitted = Vec::new();
            for client in (0..32).filter(|client| back_at[*client] <= now) {
                admitted.extend(throttle.admit("take", now).map(|ticket| (client, ticket)));
            }
            for (client, _ticket) in admitted {
                now += undo;
                busy += undo;
                throttle.on_undo("take", undo, now);
                if do_clients_wait {
                    back_at[client] = (now + throttle.delay(now)).min(began + TIMEOUT);
                }
            }
            now += Duration::from_millis(50);
        }
        (100 * busy.as_millis() / (now - start).as_millis(), was_held_up)
    }

    #[test]
    fn clients_that_keep_panicking_get_a_small_share_of_the_time() {
        for millis in [2, 20, 200, 2000] {
            for do_clients_wait in [true, false] {
                let (percent, _) = flood(Duration::from_millis(millis), do_clients_wait);
                assert!((5..=25).contains(&percent), "{percent} % with undos of {millis} ms");
            }
        }
    }

    #[test]
    fn other_callers_of_the_method_only_wait_if_delaying_the_answers_is_not_enough() {
        let (_, was_held_up) = flood(Duration::from_millis(20), true);
        assert!(!was_held_up);
        let (_, was_held_up) = flood(Duration::from_millis(200), true);
        assert!(was_held_up);
    }

    #[test]
    fn many_old_panics_only_close_their_method_for_a_moment() {
        let mut throttle = throttle();
        let now = Instant::now();
        for _ in 0..1000 {
            throttle.on_undo("take", Duration::from_secs(1), now);
        }
        assert!(throttle.admit("take", now + 2 * TIMEOUT).is_some());
    }
}
