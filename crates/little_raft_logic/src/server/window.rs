//! Streams the leader's entries to each follower, with a limit in bytes on what is in flight.
//!
//! The core can send entries by itself, but it does not know how large they are, so it limits their
//! number. No number suits everybody: 64 entries of 4 MB are too much for the memory, while 64 small
//! ones let a follower that is 100 ms away take 640 writes a second, however fast its link is.
//!
//! So we have the core send only heartbeats, and build each Append here. The core still reads the
//! responses: it decides what is committed, where a follower's log ends after a rejection, and when
//! the follower needs a snapshot.
//!
//! ```text
//!              matched                  next
//!   acknowledged  │  in flight (≤ limit)  │  waiting for room in the window
//! ```
//!
//! A heartbeat names the last entry that we have sent. If anything before it was lost, the follower
//! rejects the heartbeat, and we go back to where the core says (§5.3).

use super::proposals::MAX_ENTRY;
use super::replication::{bytes_at, rejection};
use crate::proto::log::{NodeRaft, RaftMessage};
use crate::time::Interval;
use little_raft::{Body, Index, Message, Progress, ReplicaID, Role, Term};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// Roughly what an entry adds to a message beside its commands: a term, a time and some lengths.
const ENTRY_HEADER: usize = 32;
/// However small the memory budget is, a window has room for a few dozen small entries.
const MIN_WINDOW: usize = 8 << 10;
/// A follower that lacks no more entries than this is close enough, however idle the cluster is. The
/// number is arbitrary.
pub(super) const MIN_LAG: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Windows {
    /// The bytes in flight to one follower. They exceed this by one entry at most.
    limit: usize,
    /// The term in which we led when `followers` were opened.
    term: Term,
    followers: BTreeMap<ReplicaID, Window>,
    /// The commit index when we last measured the rate of entries.
    earlier_commit: Index,
    measurements: Interval,
}

#[derive(Debug, Default)]
struct Window {
    /// The next entry to send.
    next: Index,
    /// The last index and the size of each Append that is not acknowledged yet.
    in_flight: VecDeque<(Index, usize)>,
    /// The sum of those sizes.
    bytes: usize,
}

impl Windows {
    pub(super) fn new(limit: usize) -> Windows {
        Windows { limit: limit.max(MIN_WINDOW), ..Windows::default() }
    }

    /// The core refuses changes that depend on a follower which lacks too many entries. A healthy
    /// follower lacks whatever is in flight, so we allow what is committed in one `period`.
    pub(super) fn tick(&mut self, now: Duration, period: Duration, raft: &mut NodeRaft) {
        if self.measurements.is_due(now, period) {
            let recent = raft.commit.saturating_sub(self.earlier_commit);
            self.earlier_commit = raft.commit;
            raft.set_limits(0, recent.max(MIN_LAG));
        }
    }

    /// Sees a message before the core does. After a rejection, we go on from the core's position.
    pub(super) fn observe(&mut self, message: &RaftMessage, raft: &NodeRaft) {
        if rejection(raft, message).is_some() {
            self.followers.remove(&message.from_id);
        }
    }

    /// Replaces the core's heartbeats among `messages` by ours, and adds the entries for which
    /// there is room.
    pub(super) fn fill(&mut self, messages: &mut Vec<RaftMessage>, raft: &NodeRaft) {
        let Role::Leader { peers, .. } = &raft.role else { return };
        self.followers.retain(|id, _| self.term == raft.term && peers.contains_key(id));
        self.term = raft.term;
        for (&to_id, peer) in peers {
            let count = messages.len();
            messages.retain(|it| it.to_id != to_id || !matches!(it.body, Body::Append { .. }));
            let mut is_heartbeat_due = messages.len() < count;
            let opened = || Window { next: peer.next, ..Window::default() };
            let window = self.followers.entry(to_id).or_insert_with(opened);
            window.acknowledge(peer.matched);
            loop {
                // A follower that lacks the base rejects this, and gets a snapshot.
                let prev = raft.log.id(window.next - 1).unwrap_or(raft.log.base);
                let sent = window.take(self.limit, peer, raft);
                if sent.is_empty() && !is_heartbeat_due {
                    break;
                }
                is_heartbeat_due = false;
                let entries = sent.filter_map(|index| raft.log.entry(index).cloned()).collect();
                let body = Body::Append { prev, entries, commit: raft.commit, sent_at: raft.now };
                messages.push(Message::new(raft.id, to_id, raft.term, body));
            }
        }
    }
}

impl Window {
    fn acknowledge(&mut self, matched: Index) {
        self.next = self.next.max(matched + 1);
        while let Some(&(last, bytes)) = self.in_flight.front()
            && last <= matched
        {
            self.in_flight.pop_front();
            self.bytes -= bytes;
        }
        debug_assert!(self.bytes == 0 || !self.in_flight.is_empty());
    }

    /// The indices of the entries for the next Append, which count as in flight from now on.
    fn take(&mut self, limit: usize, peer: &Progress, raft: &NodeRaft) -> Range<Index> {
        let first = self.next;
        let mut bytes = 0;
        while peer.snapshot_sent_at.is_none()
            && self.bytes + bytes < limit
            && raft.log.entry(self.next).is_some()
        {
            let size = ENTRY_HEADER + bytes_at(raft, self.next);
            // A follower does nothing else while it decodes a message, so none may be too long.
            if bytes > 0 && bytes + size > MAX_ENTRY {
                break;
            }
            bytes += size;
            self.next += 1;
        }
        if bytes > 0 {
            self.in_flight.push_back((self.next - 1, bytes));
            self.bytes += bytes;
        }
        first..self.next
    }
}
