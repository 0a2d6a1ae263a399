//! Decides when to take a snapshot, and so when the log is compacted (§7).
//!
//! If a snapshot has to write out all data, the next one is due when the log has grown by the size
//! of the last, which keeps the cost of snapshots proportional to the cost of the log. If a
//! consistency check finds that the state has shrunk since, we go by its new size.
//!
//! The core keeps the entries between its last two snapshots, for followers that are a little behind.
//! If those take much memory, we make it drop them, because we can also send them from the disk. And if
//! the log is far longer than usual, as after a slow snapshot, a failed one or many restarts, another
//! snapshot is due at once.
//!
//! A small state is also saved once it is quiet, and a check has agreed with it. If all replicas crash
//! and come back with a new build, that build then has no commands to apply by its own rules.
//!
//! A store that keeps its own position only needs a checkpoint, which is cheap, so its log stays
//! short however large the store is. Its data is only written out when a follower needs it. The
//! core never sees such a snapshot, and checkpoints go on while it is being written.

use super::mode::ApplyMode;
use crate::api::error::Error;
use crate::api::snapshot_writer::Encoder;
use crate::consistency::replica::DigestVerifier;
use crate::protocol::snapshot::SnapshotData;
use crate::replica::lifecycle::ReplicaStage;
use crate::replica::shared::Shared;
use crate::snapshot::sender::Supply;
use crate::storage::deleter::Deleter;
use crate::util::subjects::SNAPSHOTS;
use little_raft::{Index, LogId, Snapshot};
use little_raft_system as system;
use little_raft_system::Limit;
use little_raft_system::simulator::Action;
use std::io::{self, ErrorKind};
use std::mem::take;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Instant;

/// The least interval between snapshots while a follower catches up. It has to reach the start of
/// the log before that moves on, so this covers a round trip of 100 ms at 40 MB/s.
const CATCH_UP_INTERVAL_BYTES: usize = 4 << 20;
/// For a member that is down, we keep at least this fraction of `catch_up_bytes`, however small a
/// snapshot would be. By default, that is 16 MiB.
const RETAINED_FRACTION: usize = 32;
/// Up to this size, a quiet state is worth a snapshot after each check. That takes a few milliseconds.
const SMALL_STATE_BYTES: usize = 1 << 20;
/// A log usually spans up to two intervals, and a little more. Beyond this many, it is oversized.
const MAX_INTERVALS: usize = 3;
/// After a failed snapshot, we try to shrink an oversized log again after this many election
/// timeouts.
const RETRY_IN_ELECTIONS: u32 = 30;
/// Freeing fewer bytes than this is not worth an extra entry. The value must exceed what that entry
/// takes itself.
const MIN_RECLAIMED_BYTES: Limit = Limit::new("bytes that are worth an entry", 1 << 20, 4096);
/// More of the log before the latest snapshot is not worth keeping in memory. The value is arbitrary.
const MAX_EARLIER_BYTES: Limit = Limit::new("bytes of log before a snapshot", 8 << 20, 256);
/// A log that is shorter than this is not worth a warning.
const LONG_LOG_BYTES: usize = 64 << 20;
/// Each attempt at a snapshot for a follower may fill the disk that the log needs too, so we double
/// the pause after a failure, up to this many times.
const MAX_DOUBLINGS: u32 = 6;

pub(crate) struct SnapshotPolicy {
    shared: Arc<Shared>,
    deleter: Deleter,
    /// When we began our latest snapshot, and the latest one for a follower.
    began_at: Instant,
    began_for_follower_at: Instant,
    /// The last entry and the size of the latest snapshot.
    latest: LogId,
    latest_size: usize,
    /// That snapshot, for as long as the core has the log before it.
    to_repeat: Option<Snapshot<SnapshotData>>,
    /// The size that we expect of the next snapshot.
    state_size: usize,
    /// How many bytes of the log we have applied since we last began a snapshot.
    log_bytes: usize,
    /// How many bytes of the log we have applied since we began the latest snapshot that has
    /// succeeded.
    uncompacted_bytes: usize,
    /// How many bytes of the log the core keeps before the latest snapshot.
    earlier_bytes: usize,
    /// The end of a pause after a failed snapshot. Until then, we do nothing about an oversized
    /// log.
    paused_until: Option<Instant>,
    /// When we next ask for the entry that another snapshot needs.
    ask_at: Option<Instant>,
    /// Each replica draws at how many percent of the interval it takes its next snapshot, so that
    /// they don't all pause at once.
    due_percent: usize,
    /// Whether the next snapshot is due at once, and when a lost one may make it so again.
    is_urgent: bool,
    urgent_again_at: Option<Instant>,
    /// Whether a snapshot has not made any progress for a long time.
    is_stalled: bool,
    /// Whether we have queued a digest since the latest one was done. We don't count them, because a
    /// store that lags by more than a round always has one in its queue, and would take no snapshots.
    is_digesting: bool,
    is_durable: bool,
    /// The index of the last snapshot that we have begun, whatever has become of it.
    begun_at: Index,
    /// The index of the last snapshot that a caller has asked for.
    requested_at: Index,
    /// The encoder for the next snapshot. It is `Streaming`, until that turns out to be unable to
    /// write this state.
    encoder: Encoder,
    is_taking: bool,
    for_follower: ForFollower,
    /// How many snapshots for a follower have failed in a row.
    failures: u32,
}

/// Where we stand with the snapshots that are only taken for a follower.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ForFollower {
    Idle,
    Taking,
    /// The latest attempt has failed, and the next has to wait until then.
    Failed {
        retry_at: Instant,
    },
}

impl ForFollower {
    fn is_pausing(self, now: Instant) -> bool {
        matches!(self, ForFollower::Failed { retry_at } if now < retry_at)
    }
}

/// The result of an attempt to take a snapshot.
pub(crate) enum Taken {
    Done(Snapshot<SnapshotData>),
    /// The replica is stopping, or no longer applies the log.
    Skipped,
    /// The follower that the snapshot was for is better off with the log.
    TooLarge,
    Failed(io::Error),
}

impl SnapshotPolicy {
    pub(crate) fn new(shared: Arc<Shared>, deleter: Deleter) -> Self {
        SnapshotPolicy {
            shared,
            deleter,
            began_at: system::now(),
            began_for_follower_at: system::now(),
            latest: LogId::default(),
            latest_size: 0,
            to_repeat: None,
            state_size: 0,
            earlier_bytes: 0,
            paused_until: None,
            ask_at: None,
            log_bytes: 0,
            uncompacted_bytes: 0,
            due_percent: draw(50..=100),
            is_urgent: false,
            urgent_again_at: None,
            is_stalled: false,
            is_digesting: false,
            is_durable: false,
            begun_at: 0,
            requested_at: 0,
            encoder: Encoder::Streaming,
            is_taking: false,
            for_follower: ForFollower::Idle,
            failures: 0,
        }
    }

    pub(crate) fn count_bytes(&mut self, bytes: usize) {
        self.log_bytes = self.log_bytes.saturating_add(bytes);
        self.uncompacted_bytes = self.uncompacted_bytes.saturating_add(bytes);
    }

    pub(crate) fn set_stalled(&mut self, is_stalled: bool) {
        self.is_stalled = is_stalled;
    }

    pub(crate) fn set_digesting(&mut self, is_digesting: bool) {
        self.is_digesting = is_digesting;
    }

    /// Whether a `State` may have a copy already. Digests and both kinds of snapshots take turns.
    fn has_copy(&self) -> bool {
        let is_taking = self.is_taking || self.for_follower == ForFollower::Taking;
        self.shared.apply_mode == ApplyMode::Inline && (is_taking || self.is_digesting)
    }

    pub(crate) fn set_durable(&mut self, is_durable: bool) {
        self.is_durable = is_durable;
        self.shared.status.edit(|status| status.space_estimate.is_durable = is_durable);
    }

    /// Counts the log from the snapshot that we start with, or from one that the leader has sent.
    pub(crate) fn on_restored(&mut self, snapshot: &Snapshot<SnapshotData>) {
        self.log_bytes = 0;
        self.set_latest(snapshot);
    }

    /// Our log has this many bytes before the snapshot that we start with.
    pub(crate) fn count_earlier_bytes(&mut self, bytes: usize) {
        self.earlier_bytes = bytes;
    }

    /// A segment that was sized for a larger state stays on the disk for the sake of its last entries,
    /// so its excess counts as a part of the log.
    pub(crate) fn count_segment_excess(&mut self, bytes: u64) {
        self.earlier_bytes = self.earlier_bytes.max(bytes.try_into().unwrap_or(usize::MAX));
    }

    fn set_latest(&mut self, snapshot: &Snapshot<SnapshotData>) {
        self.record_success(snapshot);
        self.latest = snapshot.last();
        self.shared.status.edit(|status| status.snapshot_index = self.latest.index);
        self.to_repeat = Some(snapshot.clone());
        self.earlier_bytes = self.uncompacted_bytes - self.log_bytes;
        self.uncompacted_bytes = self.log_bytes;
        self.paused_until = None;
        self.latest_size = snapshot.data.size.try_into().unwrap_or(usize::MAX);
        self.state_size = self.latest_size;
    }

    /// Takes note of the state's present size. Otherwise, a large state that is emptied would keep
    /// its large snapshot and its long log.
    pub(crate) fn on_measured(&mut self, state_bytes: usize) {
        self.state_size = self.latest_size.min(state_bytes);
        self.shared.status.edit(|status| status.space_estimate.measured = state_bytes as u64);
    }

    fn record_success(&self, snapshot: &Snapshot<SnapshotData>) {
        self.shared.status.edit(|status| status.snapshot_error = None);
        if snapshot.data.has_bytes() {
            self.shared.status.edit(|status| status.space_estimate.measured = snapshot.data.size);
        }
    }

    fn record_failure(&self, text: String) {
        log::error!(target: SNAPSHOTS, "{} {text}", self.shared.mailbox.logger.name());
        self.shared.status.edit(|status| status.snapshot_error = Some(text));
        self.shared.counters.snapshots_failed.add(1);
        Action::ReportsFailedSnapshot.observe();
    }

    /// Returns an encoder if a snapshot is due, or a caller is waiting for one. It has to be queued
    /// right after the entry `queued`.
    pub(crate) fn begin_snapshot(
        &mut self, queued: LogId, verifier: &DigestVerifier, is_catching_up: bool, now: Instant,
    ) -> Option<Encoder> {
        let stage = self.shared.status.stage();
        if self.is_taking || self.has_copy() || queued.index == 0 || !stage.is_applying() {
            return None;
        }
        let is_wanted = self.shared.update_calls(|calls, wakers| {
            // After a restart, a caller may have seen commands that we have yet to apply again.
            if stage == ReplicaStage::Current {
                calls.snapshots.set_goals(queued.index, wakers);
            }
            calls.snapshots.has_goal_after(self.latest.index)
        });
        let due_at = (self.interval(is_catching_up) / 100).saturating_mul(self.due_percent);
        let can_wait =
            verifier.awaits_first_round() && !self.is_durable && self.excess_bytes().is_none();
        let is_long = self.log_bytes >= due_at || self.is_oversized(is_catching_up, now);
        let has_room = !self.deleter.is_freeing_snapshot();
        let has_grown = is_long && queued > self.latest && !can_wait && has_room;
        let is_small = !self.is_durable && self.state_size <= SMALL_STATE_BYTES;
        let is_unsaved = |changed_at| changed_at > self.latest.index.max(self.begun_at);
        let is_quiet = is_small && verifier.quiet_since().is_some_and(is_unsaved);
        let is_urgent = take(&mut self.is_urgent);
        if !is_urgent && !has_grown && !is_wanted && !is_quiet {
            return None;
        }
        self.begun_at = queued.index;
        self.due_percent = draw(88..=112);
        if is_wanted {
            self.requested_at = queued.index;
        }
        self.log_bytes = 0;
        self.is_taking = true;
        self.began_at = now;
        Some(self.encoder)
    }

    fn is_oversized(&self, is_catching_up: bool, now: Instant) -> bool {
        let bytes = self.earlier_bytes.saturating_add(self.uncompacted_bytes);
        bytes / MAX_INTERVALS > self.interval(is_catching_up)
            && self.paused_until.is_none_or(|until| now >= until)
    }

    /// Whether to ask the leader for an entry. The core takes no second snapshot at the same index,
    /// so an idle group would keep an oversized log.
    pub(crate) fn needs_entry(&mut self, queued: LogId, now: Instant) -> bool {
        let is_worthwhile = self.earlier_bytes > MIN_RECLAIMED_BYTES.get();
        if queued > self.latest || !is_worthwhile || !self.is_oversized(false, now) {
            self.ask_at = None;
            return false;
        }
        self.ask_at.get_or_insert(now + self.shared.config.shortest_election_timeout());
        self.ask_at.take_if(|at| now >= *at).is_some()
    }

    /// Whether the core should drop the log before the latest snapshot.
    pub(crate) fn has_long_earlier_log(&self) -> bool {
        let has_disk = self.shared.dir.is_some();
        has_disk && self.to_repeat.is_some() && self.earlier_bytes > MAX_EARLIER_BYTES.get()
    }

    /// Returns the latest snapshot. If the core gets that a second time, it drops the log before it.
    pub(crate) fn repeat_snapshot(&mut self) -> Option<Snapshot<SnapshotData>> {
        self.earlier_bytes = 0;
        self.to_repeat.take()
    }

    /// Our snapshot has to be written again, even if nothing has changed since.
    pub(crate) fn on_lost(&mut self, now: Instant) {
        if !self.is_taking && self.urgent_again_at.is_none_or(|at| now >= at) {
            self.is_urgent = true;
            self.urgent_again_at = Some(now + self.shared.config.longest_election_timeout() * 4);
        }
    }

    pub(crate) fn latest(&self) -> LogId {
        self.latest
    }

    /// What we can offer to followers. `is_in_use` says whether a transfer may be under way.
    pub(crate) fn supply(&self, verifier: &DigestVerifier, is_in_use: bool) -> Supply {
        if !verifier.trusts_state() {
            return Supply { floor: Index::MAX, can_take_one: false, expected_bytes: 0 };
        }
        // A caller asks for a snapshot to be rid of the entries before it, so a new member should
        // not get an older one. But that is no reason to restart a transfer.
        let requested_at = if is_in_use { 0 } else { self.requested_at };
        let has_failed = self.for_follower.is_pausing(system::now());
        Supply {
            floor: verifier.started_at().max(requested_at),
            can_take_one: !has_failed
                && !self.is_stalled
                && self.shared.status.stage().is_applying(),
            expected_bytes: self.latest_size as u64,
        }
    }

    /// How much of the compacted log may be of use to a member that is down.
    pub(crate) fn bytes_for_absent_members(&self) -> usize {
        let bytes = self.shared.config.catch_up_bytes;
        if self.is_durable {
            return bytes;
        }
        self.latest_size.clamp(bytes / RETAINED_FRACTION, bytes)
    }

    /// The size of a log that is far too long, rounded down to a power of two.
    pub(crate) fn excess_bytes(&self) -> Option<usize> {
        let limit = self.interval(false).saturating_mul(4).max(LONG_LOG_BYTES);
        (self.uncompacted_bytes > limit).then(|| 1 << self.uncompacted_bytes.ilog2())
    }

    /// By how many bytes the log may grow between two snapshots.
    fn interval(&self, is_catching_up: bool) -> usize {
        let config = &self.shared.config;
        let mut interval = config.snapshot_bytes;
        if !self.is_durable {
            interval = interval.max(self.state_size);
        }
        // Without a disk, we cannot keep any entries that we compact.
        if is_catching_up && self.shared.dir.is_none() {
            interval = interval.max(LONG_LOG_BYTES);
        } else if is_catching_up {
            interval = interval.max(CATCH_UP_INTERVAL_BYTES.min(config.catch_up_bytes));
        }
        interval
    }

    /// Returns the new snapshot, unless it has failed or one from the leader has overtaken it.
    pub(crate) fn on_taken(&mut self, taken: Taken) -> Option<Snapshot<SnapshotData>> {
        self.is_taking = false;
        let pause = self.shared.config.longest_election_timeout() * RETRY_IN_ELECTIONS;
        let now = system::now();
        self.paused_until = Some(now + pause);
        if let Taken::Done(_) = taken {
            self.shared.counters.snapshots_taken.add(now - self.began_at);
        }
        match taken {
            Taken::Done(snapshot) if snapshot.last() > self.latest => {
                self.set_latest(&snapshot);
                return Some(snapshot);
            }
            // The core has no use for a second snapshot at the same entry, but a start would find
            // its file.
            Taken::Done(snapshot)
                if snapshot.last() == self.latest && snapshot.data.has_bytes() =>
            {
                self.record_success(&snapshot);
                self.shared.log.lock().set_snapshot_file(self.latest);
                if let Some(to_repeat) = &mut self.to_repeat {
                    *to_repeat = snapshot;
                }
            }
            Taken::Done(_) | Taken::Skipped | Taken::TooLarge => {}
            Taken::Failed(error) if self.needs_buffered_encoder(&error) => {
                self.encoder = Encoder::Buffered;
                self.is_urgent = true;
            }
            // The log is intact, so all we lose is the space that it takes.
            Taken::Failed(error) => {
                let text = format!("keeps its whole log, because a snapshot has failed: {error}");
                self.record_failure(text);
                let error = Error::SnapshotFailed;
                self.shared.update_calls(|calls, wakers| calls.snapshots.fail_all(&error, wakers));
            }
        }
        None
    }

    /// Whether the streaming encoder has failed on the state itself. A full disk is no reason to
    /// use more memory for all later snapshots.
    fn needs_buffered_encoder(&self, error: &io::Error) -> bool {
        self.shared.apply_mode == ApplyMode::Inline
            && self.encoder == Encoder::Streaming
            && error.kind() == ErrorKind::Unsupported
    }

    /// Whether followers are unlikely to get a snapshot from us, because the last two failed.
    pub(crate) fn cannot_serve_followers(&self) -> bool {
        self.failures > 1
    }

    /// Returns an encoder if we may begin the snapshot that a follower is waiting for.
    pub(crate) fn begin_for_follower(&mut self, now: Instant) -> Option<Encoder> {
        let is_taking = self.for_follower == ForFollower::Taking;
        let is_pausing = self.for_follower.is_pausing(now);
        if is_taking || is_pausing || self.has_copy() || !self.shared.status.stage().is_applying() {
            return None;
        }
        self.for_follower = ForFollower::Taking;
        self.began_for_follower_at = now;
        Some(self.encoder)
    }

    pub(crate) fn on_taken_for_follower(
        &mut self, taken: Taken, now: Instant,
    ) -> Option<Snapshot<SnapshotData>> {
        self.for_follower = ForFollower::Idle;
        match taken {
            Taken::Done(snapshot) => {
                self.failures = 0;
                self.shared.counters.snapshots_taken.add(now - self.began_for_follower_at);
                self.record_success(&snapshot);
                return Some(snapshot);
            }
            Taken::Skipped | Taken::TooLarge => {}
            Taken::Failed(error) if self.needs_buffered_encoder(&error) => {
                self.encoder = Encoder::Buffered;
            }
            Taken::Failed(error) => {
                self.record_failure(format!("cannot take a snapshot for a follower: {error}"));
                let pause = self.shared.config.longest_election_timeout() * (1 << self.failures);
                if let Some(retry_at) = now.checked_add(pause) {
                    self.for_follower = ForFollower::Failed { retry_at };
                }
                self.failures = MAX_DOUBLINGS.min(self.failures + 1);
            }
        }
        None
    }
}

fn draw(range: RangeInclusive<usize>) -> usize {
    range.start() + system::random() as usize % (range.end() - range.start() + 1)
}
