//! Streams the leader's entries to each follower, with a limit in bytes on what is in flight.
//!
//! The core can send entries by itself, but it does not know how large they are, so it limits their
//! number. No number suits everybody: 64 entries of 4 MB take too much memory, while 64 small ones
//! limit a follower with a 100 ms round trip to 640 writes a second, however fast its link is.
//!
//! So we have the core send only heartbeats, and build each Append here, from the log or from the
//! archive. The core still reads the responses: it decides what is committed, and when a follower
//! needs a snapshot. We read them too, because the core ignores those about archived entries.
//!
//! ```text
//!              matched                  next
//!   acknowledged  │  in flight (≤ limit)  │  waiting for room in the window
//! ```
//!
//! A heartbeat names the last entry that we have sent. If anything before it was lost, the follower
//! rejects the heartbeat, and we go back to the last entry that we know it has (§5.3).

use super::archive::Archive;
use super::replication::{MAX_ENTRY, wire_size};
use crate::proto::log::{NodeRaft, RaftMessage};
use little_raft::{Body, Index, Message, ReplicaID, Role, Term};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// However small the memory budget is, a window has room for a few dozen small entries.
const MIN_WINDOW: usize = 8 << 10;

#[derive(Debug, Default)]
pub(crate) struct Windows {
    /// How many bytes may be in flight to one follower. We exceed this by at most one entry.
    limit: usize,
    /// The term that the windows in `followers` belong to.
    term: Term,
    followers: BTreeMap<ReplicaID, Window>,
}

#[derive(Debug, Default)]
struct Window {
    /// The follower's log matches ours up to here. It is `None` until the follower responds.
    matched: Option<Index>,
    /// When we last updated `matched`. We ignore the rejection of anything that we sent before
    /// then.
    updated_at: Duration,
    /// The bytes that the follower has acknowledged in this term.
    acknowledged: u64,
    /// The next entry to send.
    next: Index,
    /// The last index and the size of each Append that is not acknowledged yet.
    in_flight: VecDeque<(Index, usize)>,
    /// The sum of those sizes.
    bytes: usize,
}

impl Windows {
    pub(crate) fn new(limit: usize) -> Windows {
        Windows { limit: limit.max(MIN_WINDOW), ..Windows::default() }
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// The index up to which a follower has our entries, once it has told us.
    pub(crate) fn matched(&self, follower: ReplicaID) -> Option<Index> {
        self.followers.get(&follower)?.matched
    }

    /// The bytes of entries that a follower has acknowledged in this term.
    pub(crate) fn acknowledged(&self, follower: ReplicaID) -> u64 {
        self.followers.get(&follower).map_or(0, |window| window.acknowledged)
    }

    /// The index of the next entry to send, for each follower whose next entry has been compacted.
    pub(crate) fn next_in_archive(&self, raft: &NodeRaft) -> BTreeSet<Index> {
        let next = self.followers.values().map(|window| window.next);
        next.filter(|next| *next <= raft.log.base.index).collect()
    }

    /// If a message is a follower's response, advances or rewinds that follower's window. Call this
    /// before the core sees the message.
    pub(crate) fn observe(&mut self, message: &RaftMessage, raft: &NodeRaft, archive: &Archive) {
        let Body::AppendResponse { success, last, commit, sent_at } = message.body else { return };
        let Some(window) = self.followers.get_mut(&message.from_id) else { return };
        if message.term != self.term || (!success && sent_at <= window.updated_at) {
            return;
        }
        window.updated_at = raft.now;
        // Every response names an entry that the follower has. If we have it too, the logs match up
        // to there (§5.3).
        let shared = archive.contains(last, raft).then_some(last.index);
        if success {
            window.acknowledge(shared.unwrap_or(0));
        } else {
            // The follower rejected an Append, so we resend from `shared`. If that is `None`, its
            // log ends in entries that we don't have, so we go back to the latest point that is
            // sure to match. That is its commit index, or whatever it has acknowledged to us in
            // this term.
            let committed = commit.min(raft.log.last().index);
            let acknowledged = window.matched.unwrap_or(0).min(last.index);
            window.rewind(shared.unwrap_or(committed.max(acknowledged)));
        }
    }

    /// Replaces the core's heartbeats among `messages` with our own Appends, which carry as many
    /// entries as fit into each follower's window.
    pub(crate) fn fill(
        &mut self, messages: &mut Vec<RaftMessage>, raft: &NodeRaft, archive: &Archive,
    ) {
        let Role::Leader { peers, .. } = &raft.role else { return };
        self.followers.retain(|id, _| self.term == raft.term && peers.contains_key(id));
        self.term = raft.term;
        for (&to_id, peer) in peers {
            // The core's Appends have no entries, and only tell us that a heartbeat is due. We
            // remove them, and if there was one, send at least one Append of our own below.
            let count = messages.len();
            messages.retain(|it| it.to_id != to_id || !matches!(it.body, Body::Append { .. }));
            let mut is_heartbeat_due = messages.len() < count;
            let opened = || Window { next: peer.next, ..Window::default() };
            let window = self.followers.entry(to_id).or_insert_with(opened);
            loop {
                // If even the archive does not go back far enough, we name the base of our log. The
                // follower rejects that, and the core then asks for a snapshot.
                let prev = archive.id(window.next - 1, raft).unwrap_or(raft.log.base);
                let sent = window.take(self.limit, raft, archive);
                if sent.is_empty() && !is_heartbeat_due {
                    break;
                }
                is_heartbeat_due = false;
                let entries =
                    sent.filter_map(|index| archive.entry(index, raft).cloned()).collect();
                let body = Body::Append { prev, entries, commit: raft.commit, sent_at: raft.now };
                messages.push(Message::new(raft.id, to_id, raft.term, body));
            }
        }
    }
}

impl Window {
    fn acknowledge(&mut self, matched: Index) {
        self.matched = self.matched.max(Some(matched));
        self.next = self.next.max(matched + 1);
        while let Some(&(last, bytes)) = self.in_flight.front()
            && last <= matched
        {
            self.in_flight.pop_front();
            self.bytes -= bytes;
            self.acknowledged += bytes as u64;
        }
        debug_assert!(self.bytes == 0 || !self.in_flight.is_empty());
    }

    /// Forgets what is in flight, and resumes sending after `matched`.
    fn rewind(&mut self, matched: Index) {
        self.matched = Some(matched);
        self.next = matched + 1;
        self.in_flight.clear();
        self.bytes = 0;
    }

    /// Picks the entries for the next Append, marks them as in flight, and returns their indices.
    fn take(&mut self, limit: usize, raft: &NodeRaft, archive: &Archive) -> Range<Index> {
        let first = self.next;
        let mut bytes = 0;
        while self.bytes + bytes < limit
            && let Some(entry) = archive.entry(self.next, raft)
        {
            let size = wire_size(entry) as usize;
            // A follower does nothing else while it decodes a message, so we cap the size. The
            // first entry always goes in, or an oversized one could never be sent.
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
