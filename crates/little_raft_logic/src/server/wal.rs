//! Schedules the writes to the WAL. Only one is in flight at a time, and everything that arrives in
//! the meantime shares the next one (group commit).
//!
//! Invariant: we never send a message from `Ready::after_persist` before its update is durable.

use super::io::{Action, Outbox};
use crate::config::Timeouts;
use crate::proto::log::{NodeRaft, RaftMessage};
use crate::time::Interval;
use little_raft::{Body, Index, Term};
use std::time::Duration;

#[derive(Debug)]
pub(super) struct Wal {
    in_flight: Option<Write>,
    /// The last index of the latest snapshot that we know to be in the WAL.
    snapshot: Index,
    /// The last time at which all committed entries were durable on this node.
    kept_up_at: Duration,
    /// Set if we have gone silent as the leader, and no other node has led since.
    silence: Option<Silence>,
    /// The commit position that was last recorded.
    recorded: Index,
    records: Interval,
    timeouts: Timeouts,
}

/// When a leader went silent to make way for another node.
#[derive(Debug)]
struct Silence {
    term: Term,
    at: Duration,
}

/// An update that is being persisted.
#[derive(Debug)]
struct Write {
    began: Duration,
    /// The messages to send once the update is durable.
    messages: Vec<RaftMessage>,
    /// The value that `Wal::snapshot` takes once the update is durable.
    snapshot: Index,
}

impl Wal {
    pub(super) fn new(timeouts: Timeouts) -> Wal {
        let records = Interval::default();
        Wal {
            in_flight: None,
            snapshot: 0,
            kept_up_at: Duration::ZERO,
            silence: None,
            recorded: 0,
            records,
            timeouts,
        }
    }

    pub(super) fn snapshot(&self) -> Index {
        self.snapshot
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Whether to propose new commands now. While a write is in flight, we let them accumulate into
    /// one entry instead, unless that write is taking longer than `slow_fsync`.
    pub(super) fn admits_entries(&self, now: Duration) -> bool {
        self.in_flight.as_ref().is_none_or(|write| now - write.began > self.timeouts.slow_fsync)
    }

    /// Whether our disk is so far behind that we should go silent and let another node lead.
    ///
    /// We normally notice because the others commit entries that we have not persisted yet. But our
    /// disk can also keep them from committing anything. For example, we ignore a restarted
    /// follower until we have persisted its new incarnation, and that write is queued behind the
    /// one that hangs. So we also go silent if a single write takes longer than `stalled_disk`.
    ///
    /// If we have tried that recently and were elected again, it seems that nobody else can win. A slow
    /// leader is better than none, so then we only go silent for a stalled disk.
    fn is_lagging(&self, now: Duration, raft: &NodeRaft) -> bool {
        let must_stay_leader = self.silence.as_ref().is_some_and(|silence| {
            raft.term > silence.term && now - silence.at < self.timeouts.hand_over_backoff
        });
        self.in_flight.as_ref().is_some_and(|write| {
            (now - self.kept_up_at > self.timeouts.max_disk_lag && !must_stay_leader)
                || now - write.began > self.timeouts.stalled_disk
        })
    }

    /// Whether the write in flight is slow, but is still worth waiting for.
    pub(super) fn is_slow(&self, now: Duration) -> bool {
        let slow = self.timeouts.slow_fsync..self.timeouts.stalled_disk;
        self.in_flight.as_ref().is_some_and(|write| slow.contains(&(now - write.began)))
    }

    /// Whether we have cast a vote that cannot be sent until it is durable.
    pub(super) fn holds_vote(&self, raft: &NodeRaft) -> bool {
        let mut waiting =
            self.in_flight.iter().flat_map(|it| &it.messages).chain(&raft.after_persist);
        waiting.any(|message| matches!(message.body, Body::Vote { pre_vote: false }))
    }

    /// Ends an iteration of the core, and begins the next write. Returns the messages to send now,
    /// or `None` if this node must stay silent.
    pub(super) fn poll(
        &mut self, now: Duration, raft: &mut NodeRaft, io: &mut Outbox,
    ) -> Option<Vec<RaftMessage>> {
        if raft.commit <= raft.log.durable {
            self.kept_up_at = now;
        }
        if raft.leader.is_some_and(|leader| leader != raft.id) {
            self.silence = None;
        }
        // The core stamps each heartbeat with the time, and only lets it confirm reads that started
        // strictly earlier. A read may have started in this very poll, so make sure that the core's
        // clock advances.
        let mut ready = raft.ready(now.max(raft.now + Duration::from_nanos(1)));
        // We call `ready` even when we are going to stay silent, because it runs the core's timers.
        // That makes a silent leader step down for lack of a quorum, instead of holding on to its
        // clients until it hears of a successor. Dropping `ready` only loses messages: a write is
        // in flight, so the core has not handed us another update.
        if self.is_lagging(now, raft) {
            if raft.leader == Some(raft.id) {
                self.silence = Some(Silence { term: raft.term, at: now });
            }
            return None;
        }
        if let Some(update) = ready.update {
            debug_assert!(self.in_flight.is_none(), "one write is in flight at a time");
            let snapshot = raft.log.snapshot_last().index;
            self.in_flight = Some(Write { began: now, messages: ready.after_persist, snapshot });
            io.push(Action::PersistLog(update));
        } else {
            debug_assert!(self.in_flight.is_none() || ready.after_persist.is_empty());
            // There is nothing to write, so these messages have nothing to wait for. While an
            // earlier write is in flight, the core holds on to them, and this list is empty.
            ready.before_persist.append(&mut ready.after_persist);
        }
        Some(ready.before_persist)
    }

    /// Called when the write in flight is durable. Returns the messages that were waiting for it.
    pub(super) fn persisted(&mut self, now: Duration, raft: &mut NodeRaft) -> Vec<RaftMessage> {
        let Some(write) = self.in_flight.take() else { return Vec::new() };
        self.snapshot = write.snapshot;
        raft.persisted();
        // An election waits for two fsyncs, the candidate's and then the voters', and the timeout
        // has to be longer than that (§5.6). So we add twice the duration of this write to the
        // minimum. We add six times its duration to the maximum, so that the range is wide enough
        // for one election to finish before the next candidate starts. A leader adds nothing,
        // because it uses the timeout to notice that it is partitioned.
        let Timeouts { min_election, max_election, max_fsync, .. } = self.timeouts;
        let leads = raft.leader == Some(raft.id);
        let fsync = if leads { Duration::ZERO } else { max_fsync.min(now - write.began) };
        raft.set_election_timeout(min_election + 2 * fsync..=max_election + 6 * fsync);
        write.messages
    }

    /// Records the commit position for the next restart. We use the applied index, because it is
    /// both committed and durable on this node.
    pub(super) fn record_commit(&mut self, now: Duration, raft: &NodeRaft, io: &mut Outbox) {
        if raft.applied > self.recorded
            && let Some(position) = raft.log.id(raft.applied)
            && self.records.fire_if_due(now, self.timeouts.record_commit)
        {
            debug_assert!(position.index <= raft.commit);
            self.recorded = position.index;
            io.push(Action::RecordCommit(position));
        }
    }
}
