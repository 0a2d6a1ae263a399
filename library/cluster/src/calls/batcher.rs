//! Decides when a leader proposes its next entry.
//!
//! A disk does one write at a time. If the leader proposed whenever it had a command, its followers
//! would begin an fsync for the first command, and the commands just behind it would wait for two
//! fsyncs. So we hold new commands back until the entries in flight are committed, which also makes
//! for larger batches.
//!
//! That only pays if the quorum is about as fast as our own disk. A distant quorum must not limit
//! us to one entry per round trip, so we hold back for no longer than our own write took.
//!
//! Callers that get their results together tend to come back together, but the first of them wakes
//! us at once. Its command would get an entry to itself, which costs every replica an fsync, and
//! the others would have to wait for that fsync. So if we have fewer commands than last time, we
//! linger for a moment.

use std::mem::take;
use std::time::{Duration, Instant};

/// How long we linger for more commands. Measured with 16 callers of SQLite.
const LINGER: Duration = Duration::from_micros(150);
/// After a quicker write, lingering would cost more than the entry that it saves.
const MIN_WRITE_TIME: Duration = Duration::from_micros(200);
/// We don't linger if only this many commands are missing. One of them is the leader's stamp,
/// which is added to a batch later.
const NEGLIGIBLE: usize = 2;
/// With this many commands, each one's share of the fsync is small anyway.
const ENOUGH: usize = 100;
/// We hold new proposals back while an entry is in flight. If entries commit within this time, we
/// set no alarm for the end of that hold, because the commit wakes us soon enough. An alarm would
/// cost three wake-ups for each entry.
const QUICK_COMMIT: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(crate) struct Batcher {
    /// How many transitions we have proposed and not applied yet.
    in_flight: usize,
    /// When we proposed the entry that the core is writing, if a hold should follow that write.
    write_began_at: Option<Instant>,
    hold_until: Option<Instant>,
    /// The number of commands in the latest entry, which we expect again. 0 turns lingering off.
    expected: usize,
    /// When we proposed the oldest entry in flight, and whether the previous one was committed quickly.
    in_flight_since: Option<Instant>,
    commits_quickly: bool,
    /// The time for which we have last asked for an alarm.
    alarm: Option<Instant>,
}

impl Batcher {
    /// Whether proposals have to wait because the previous entry is not durable yet.
    pub(crate) fn is_writing(&self) -> bool {
        self.write_began_at.is_some()
    }

    /// If proposals are being held back, returns the time at which the hold expires.
    pub(crate) fn holds_until(&self, now: Instant) -> Option<Instant> {
        self.hold_until.filter(|until| now < *until)
    }

    /// Whether new proposals have to wait for the entries that are in flight.
    pub(crate) fn is_holding(&self, now: Instant) -> bool {
        self.is_writing() || self.holds_until(now).is_some()
    }

    /// Call this while proposals are being held back. Returns the time at which they may go out, if
    /// the caller has to set an alarm for that time. Returns `None` if the alarm is already set, or
    /// a commit will wake us first.
    pub(crate) fn take_alarm(&mut self, now: Instant) -> Option<Instant> {
        let end = self.holds_until(now)?;
        let is_commit_near = self.commits_quickly && self.in_flight > 0;
        (!is_commit_near && self.alarm.replace(end) != Some(end)).then_some(end)
    }

    /// Decides whether to wait for more commands than the `commands` that we have, and if so,
    /// begins a short hold. We linger at most once for each entry.
    pub(crate) fn lingers(&mut self, commands: usize, now: Instant) -> bool {
        let are_more_likely = commands + NEGLIGIBLE < take(&mut self.expected).min(ENOUGH);
        if are_more_likely {
            self.hold_until = Some(now + LINGER);
        }
        are_more_likely
    }

    /// Starts timing the write of a batch that we propose to the core. If more proposals are waiting
    /// than fit into it, a hold would only make that backlog longer.
    pub(crate) fn on_proposed(&mut self, now: Instant, has_backlog: bool) {
        self.in_flight_since.get_or_insert(now);
        self.write_began_at = if has_backlog { None } else { Some(now) };
    }

    /// Counts a transition that the core has taken.
    pub(crate) fn on_appended(&mut self, commands: usize) {
        self.in_flight += 1;
        self.expected += commands;
    }

    /// Holds back proposals that the core has turned down, so that we don't repeat them in a busy
    /// loop.
    pub(crate) fn on_turned_down(&mut self, retry_at: Instant) {
        self.write_began_at = None;
        self.commits_quickly = false;
        self.hold_until = Some(retry_at);
    }

    /// Counts an applied transition, and ends the hold after the last one. Early in a term, some
    /// applied transitions are not our proposals, which at worst ends a hold too soon.
    pub(crate) fn on_applied(&mut self, now: Instant) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if self.in_flight == 0 {
            self.hold_until = None;
            self.commits_quickly =
                self.in_flight_since.take().is_some_and(|at| now - at < QUICK_COMMIT);
        }
    }

    /// Begins a hold now that the entry is durable, for as long as its write took.
    pub(crate) fn on_persisted(&mut self, now: Instant) {
        let Some(write_began_at) = self.write_began_at.take() else { return };
        let write_time = now - write_began_at;
        if self.in_flight > 0 {
            self.hold_until = Some(now + write_time);
            self.commits_quickly &= self.in_flight_since.is_some_and(|at| now - at < QUICK_COMMIT);
        }
        if write_time < MIN_WRITE_TIME {
            self.expected = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FSYNC: Duration = Duration::from_millis(50);

    fn after_an_entry(has_backlog: bool) -> (Batcher, Instant) {
        let began = Instant::now();
        let mut batcher = Batcher::default();
        batcher.on_proposed(began, has_backlog);
        batcher.on_appended(1);
        batcher.on_appended(1);
        batcher.on_persisted(began + FSYNC);
        (batcher, began + FSYNC)
    }

    #[test]
    fn the_next_entry_waits_until_all_of_the_previous_one_is_applied() {
        let (mut batcher, now) = after_an_entry(false);
        batcher.on_applied(now);
        assert!(batcher.holds_until(now).is_some());
        batcher.on_applied(now);
        assert_eq!(batcher.holds_until(now), None);
    }

    #[test]
    fn a_distant_quorum_holds_it_up_for_one_fsync_at_most() {
        let (batcher, now) = after_an_entry(false);
        assert_eq!(batcher.holds_until(now), Some(now + FSYNC));
        assert_eq!(batcher.holds_until(now + FSYNC), None);
    }

    fn after_sixteen_callers(write_time: Duration) -> (Batcher, Instant) {
        let began = Instant::now();
        let mut batcher = Batcher::default();
        batcher.on_proposed(began, false);
        (0..16).for_each(|_| batcher.on_appended(1));
        batcher.on_persisted(began + write_time);
        (0..16).for_each(|_| batcher.on_applied(began + write_time));
        (batcher, began + write_time)
    }

    #[test]
    fn the_first_caller_to_come_back_waits_for_the_others_once() {
        let (mut batcher, now) = after_sixteen_callers(FSYNC);
        assert!(batcher.lingers(1, now));
        assert_eq!(batcher.holds_until(now), Some(now + LINGER));
        assert!(!batcher.lingers(1, now + LINGER));
    }

    #[test]
    fn nobody_waits_if_all_are_back_or_if_writes_are_cheap() {
        let (mut batcher, now) = after_sixteen_callers(FSYNC);
        assert!(!batcher.lingers(15, now));
        let (mut batcher, now) = after_sixteen_callers(MIN_WRITE_TIME / 2);
        assert!(!batcher.lingers(1, now));
    }

    #[test]
    fn a_backlog_is_not_held_up() {
        let (batcher, now) = after_an_entry(true);
        assert_eq!(batcher.holds_until(now), None);
    }
}
