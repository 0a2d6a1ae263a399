//! Sends Raft messages, holds back incoming Appends that we have no room for, and checks messages
//! for proof that a node has lost data.

use super::io::Outbox;
use crate::proto::frame::{ConnectionID, Kind, write_value};
use crate::proto::log::{ENTRY_OVERHEAD, NodeEntry, NodeRaft, RaftMessage};
use crate::proto::message::PeerMessage;
use little_raft::{Body, Index, LogId, Progress, Role};
use std::collections::VecDeque;
use std::iter::once;

/// Roughly what an entry adds to a message beside its commands: a term, a time and some lengths.
const ENTRY_HEADER: u64 = 32;

/// Sends a Raft message, preceded by a reading of this node's clock.
pub(super) fn send(
    message: RaftMessage, clock: &PeerMessage, connection: ConnectionID, io: &mut Outbox,
) {
    io.write(connection, |to| write_value(to, Kind::Peer, 0, clock));
    // The tag carries an Append's term, so that the follower can count a long Append as a sign of
    // life before it has enough of the frame to decode it.
    let tag = if let Body::Append { .. } = message.body { message.term as u64 } else { 0 };
    // If the connection is congested, we drop the message. Raft copes with lost messages.
    if !io.is_congested(connection) {
        io.write(connection, |to| write_value(to, Kind::Raft, tag, &message));
    }
}

fn command_bytes(entry: &NodeEntry) -> usize {
    entry.transitions.first().map_or(0, |batch| batch.commands.len())
}

/// The bytes of the commands in the entry at an index.
pub(super) fn bytes_at(raft: &NodeRaft, index: Index) -> usize {
    raft.log.entry(index).map_or(0, command_bytes)
}

/// Roughly the bytes that an entry takes in a message or a file.
pub(super) fn wire_size(entry: &NodeEntry) -> u64 {
    command_bytes(entry) as u64 + ENTRY_HEADER
}

/// Roughly the bytes that an entry takes in memory.
pub(super) fn memory_size(entry: &NodeEntry) -> u64 {
    command_bytes(entry) as u64 + ENTRY_OVERHEAD
}

/// The size of the commands in the entries that are not durable yet.
pub(super) fn unpersisted(raft: &NodeRaft) -> usize {
    (raft.log.durable + 1..=raft.log.last().index).map(|index| bytes_at(raft, index)).sum()
}

/// Backpressure at a follower: the Appends that it has no room for yet.
///
/// We cannot simply stop reading, because we have to keep answering heartbeats. And if we dropped
/// the entries, the leader would send its whole window again, which a thin link cannot afford. So
/// we let them wait here, unacknowledged. The leader stops when its window is full, and to our core
/// it just looks as if the network had delayed them.
#[derive(Debug, Default)]
pub(super) struct HeldAppends {
    messages: VecDeque<RaftMessage>,
    /// The size of their entries.
    bytes: u64,
}

impl HeldAppends {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Queues a copy of an Append for later, and turns `message` into a heartbeat that the core can
    /// answer now. If we already hold `limit` bytes, we drop the entries after all. The leader
    /// finds that out later, and resends them.
    pub(super) fn hold(&mut self, message: &mut RaftMessage, limit: usize, raft: &NodeRaft) {
        let original = message.clone();
        let Body::Append { prev, entries, .. } = &mut message.body else { return };
        if self.messages.front().is_some_and(|held| held.term < message.term) {
            *self = HeldAppends::default();
        }
        // Let an Append through if the core is going to reject it anyway. The sooner the leader
        // learns where our log ends, the better.
        if self.is_empty() && !raft.log.contains_or_compacted(*prev) {
            return;
        }
        let last = raft.log.last();
        let is_new_leader = last.term != message.term;
        // A new leader cannot even serve reads until its no-op is committed, so we let entries
        // without commands through.
        if is_new_leader && self.is_empty() && entries.iter().all(|it| command_bytes(it) == 0) {
            return;
        }
        if !entries.is_empty() && self.bytes < limit as u64 {
            self.bytes += entries.iter().map(wire_size).sum::<u64>();
            self.messages.push_back(original);
        }
        // The original `prev` may be an entry that we are still holding, and the core would reject
        // that. So we point the heartbeat at an entry that both logs are sure to have: our last one
        // if it is from this leader's term (§5.3), and otherwise our last committed one (§5.4.3).
        // The leader could have sent exactly this heartbeat itself.
        *prev = if is_new_leader { raft.log.id(raft.commit).unwrap_or(*prev) } else { last };
        entries.clear();
    }

    pub(super) fn pop(&mut self) -> Option<RaftMessage> {
        let message = self.messages.pop_front()?;
        if let Body::Append { entries, .. } = &message.body {
            self.bytes -= entries.iter().map(wire_size).sum::<u64>();
        }
        debug_assert!(self.bytes == 0 || !self.is_empty());
        Some(message)
    }
}

/// On the leader, checks whether `message` rejects an Append, and if so, returns where the
/// follower's log ends. We ignore it unless the Append was sent after we last updated that
/// follower's progress, because a delayed rejection would look like lost entries.
fn rejection(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
    let Body::AppendResponse { success: false, last, sent_at, .. } = message.body else {
        return None;
    };
    let is_current = message.term == raft.term && sent_at > progress(raft, message)?.updated_at;
    is_current.then_some(last.index)
}

/// On the leader, checks whether a response proves that the follower has lost entries. If so,
/// returns the index that it had acknowledged.
pub(super) fn lost_entries(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
    let last = rejection(raft, message)?;
    Some(progress(raft, message)?.matched).filter(|matched| last < *matched)
}

fn progress<'r>(raft: &'r NodeRaft, message: &RaftMessage) -> Option<&'r Progress> {
    let Role::Leader { peers, .. } = &raft.role else { return None };
    peers.get(&message.from_id)
}

/// Whether a message asks for a vote or an acknowledgement, rather than giving one.
pub(super) fn is_request(message: &RaftMessage) -> bool {
    matches!(
        message.body,
        Body::RequestVote { .. } | Body::Append { .. } | Body::InstallSnapshot { .. }
    )
}

/// If a message from the current leader conflicts with an entry that we know is committed, returns
/// that entry's index. A leader has all committed entries (§5.4.3), so this can only happen if
/// replicas have lost entries that they acknowledged.
pub(super) fn conflict(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
    let (first, entries) = match &message.body {
        Body::Append { prev, entries, .. } => (*prev, &entries[..]),
        Body::InstallSnapshot { snapshot, .. } => (snapshot.last(), &[][..]),
        _ => return None,
    };
    if message.term < raft.term || first.index > raft.commit {
        return None;
    }
    let entries = (first.index + 1..=raft.commit).zip(entries);
    let mut ids =
        once(first).chain(entries.map(|(index, entry)| LogId { term: entry.term, index }));
    ids.find(|id| !raft.log.contains_or_compacted(*id)).map(|id| id.index)
}
