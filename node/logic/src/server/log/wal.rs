//! Schedules the writes to the WAL. Only one is in flight at a time, and everything that arrives in
//! the meantime shares the next one (group commit).
//!
//! Invariant: we never send a message from `Ready::after_persist` before its update is durable.

use super::compaction::latest_file;
use super::replication::last_queued;
use crate::config::Timeouts;
use crate::proto::log::{NodeRaft, RaftMessage, SnapshotFile};
use crate::server::io::{Action, Outbox};
use crate::time::Interval;
use little_raft::{Body, Index};
use std::time::Duration;

/// We forget a slow write over this many times its duration. That is long enough for the elections
/// which wait for it, whose timeout is about six times that duration.
const DECAY: u32 = 10;

#[derive(Debug)]
pub(crate) struct Wal {
    in_flight: Option<Write>,
    /// The file of the snapshot with which the WAL on the disk begins.
    snapshot: Option<SnapshotFile>,
    /// How long the latest write took, and when it ended.
    latest_duration: Duration,
    idle_since: Duration,
    /// The commit position that was last recorded.
    recorded: Index,
    records: Interval,
    timeouts: Timeouts,
}

/// An update that is being persisted.
#[derive(Debug)]
struct Write {
    began: Duration,
    /// The messages to send once the update is durable.
    messages: Vec<RaftMessage>,
    /// The value that `Wal::snapshot` takes once the update is durable.
    snapshot: Option<SnapshotFile>,
}

impl Wal {
    pub(crate) fn new(timeouts: Timeouts, raft: &NodeRaft) -> Wal {
        Wal {
            in_flight: None,
            snapshot: latest_file(raft).cloned(),
            latest_duration: Duration::ZERO,
            idle_since: Duration::ZERO,
            recorded: last_queued(raft),
            records: Interval::default(),
            timeouts,
        }
    }

    /// The snapshots that a restart could need, depending on whether the write in flight survives.
    pub(crate) fn files(&self) -> impl Iterator<Item = &SnapshotFile> {
        let next = self.in_flight.as_ref().and_then(|write| write.snapshot.as_ref());
        self.snapshot.iter().chain(next)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Whether to propose new commands now. While a write is in flight, we let them accumulate into
    /// one entry instead, unless that write is taking longer than `slow_fsync`.
    pub(crate) fn admits_entries(&self, now: Duration) -> bool {
        self.in_flight.as_ref().is_none_or(|write| now - write.began > self.timeouts.slow_fsync)
    }

    /// Whether the write in flight has taken so long that our disk counts as down.
    pub(crate) fn is_stalled(&self, now: Duration) -> bool {
        self.in_flight.as_ref().is_some_and(|write| now - write.began >= self.timeouts.stalled_disk)
    }

    /// Whether the write in flight is slow, but is still worth waiting for.
    pub(crate) fn is_slow(&self, now: Duration) -> bool {
        let slow = self.timeouts.slow_fsync..self.timeouts.stalled_disk;
        self.in_flight.as_ref().is_some_and(|write| slow.contains(&(now - write.began)))
    }

    /// Whether we have cast a vote that cannot be sent until it is durable.
    pub(crate) fn holds_vote(&self, raft: &NodeRaft) -> bool {
        let mut waiting =
            self.in_flight.iter().flat_map(|it| &it.messages).chain(&raft.after_persist);
        waiting.any(|message| matches!(message.body, Body::Vote { pre_vote: false }))
    }

    /// Ends an iteration of the core, and begins the next write. Returns the messages to send now.
    pub(crate) fn poll(
        &mut self, now: Duration, raft: &mut NodeRaft, io: &mut Outbox,
    ) -> Vec<RaftMessage> {
        // The core stamps each heartbeat with the time, and only lets it confirm reads that started
        // strictly earlier. A read may have started in this very poll, so make sure that the core's
        // clock advances.
        let mut ready = raft.ready(now.max(raft.now + Duration::from_nanos(1)));
        if let Some(update) = ready.update {
            debug_assert!(self.in_flight.is_none(), "one write is in flight at a time");
            let snapshot = latest_file(raft).cloned();
            self.in_flight = Some(Write { began: now, messages: ready.after_persist, snapshot });
            io.push(Action::PersistLog(update));
        } else {
            debug_assert!(self.in_flight.is_none() || ready.after_persist.is_empty());
            // There is nothing to write, so these messages have nothing to wait for. While an
            // earlier write is in flight, the core holds on to them, and this list is empty.
            ready.before_persist.append(&mut ready.after_persist);
        }
        ready.before_persist
    }

    /// Called when the write in flight is durable. Returns the messages that were waiting for it.
    pub(crate) fn persisted(&mut self, now: Duration, raft: &mut NodeRaft) -> Vec<RaftMessage> {
        let Some(write) = self.in_flight.take() else { return Vec::new() };
        self.snapshot = write.snapshot;
        raft.persisted();
        self.latest_duration = now - write.began;
        self.idle_since = now;
        write.messages
    }

    /// An election waits for two fsyncs, the candidate's and then the voters', and the timeout has
    /// to be longer than that (§5.6). So we add twice the duration of a write to the minimum. We
    /// add six times its duration to the maximum, so that the range is wide enough for one election
    /// to finish before the next candidate starts.
    pub(crate) fn adapt_election_timeout(&self, now: Duration, raft: &mut NodeRaft) {
        let Timeouts { min_election, max_election, max_fsync, .. } = self.timeouts;
        let fsync = if raft.leader == Some(raft.id) {
            // A leader uses the timeout to notice that it is partitioned.
            Duration::ZERO
        } else {
            // An idle node cannot tell whether its disk is still slow. If it assumed so, one slow
            // write would delay a failover that comes days later.
            let idle_until = self.in_flight.as_ref().map_or(now, |write| write.began);
            let forgotten = (idle_until - self.idle_since) / DECAY;
            self.latest_duration.min(max_fsync).saturating_sub(forgotten)
        };
        raft.set_election_timeout(min_election + 2 * fsync..=max_election + 6 * fsync);
    }

    /// Records the commit position for the next restart. We use the last queued entry, which is
    /// both committed and durable on this node.
    ///
    /// The first advance after a start is recorded at once. Only committed entries count towards
    /// the log's limit, so a node that keeps crashing would otherwise accept more of them at each
    /// start.
    pub(crate) fn record_commit(&mut self, now: Duration, raft: &NodeRaft, io: &mut Outbox) {
        if last_queued(raft) > self.recorded
            && let Some(position) = raft.log.id(last_queued(raft))
            && self.records.fire_if_due(now, self.timeouts.record_commit)
        {
            debug_assert!(position.index <= raft.commit);
            self.recorded = position.index;
            io.push(Action::RecordCommit(position));
        }
    }
}
