//! Sends Raft messages, holds back incoming Appends that we have no room for, and checks messages
//! for proof that a node has lost data.

use crate::proto::frame::{ConnectionID, Kind, write_value};
use crate::proto::log::{ENTRY_OVERHEAD, NodeEntry, NodeRaft, RaftMessage};
use crate::proto::message::PeerMessage;
use crate::server::io::Outbox;
use little_raft::{Body, Index, LogId, Message, Progress, Role, Term};
use std::collections::VecDeque;
use std::iter::once;

/// The maximum size of an entry, unless a single command is larger. It matches the limit for a
/// call's arguments, and for the same reason: heartbeats have to queue behind it.
pub(crate) const MAX_ENTRY: usize = 4 << 20;
/// Roughly what an entry adds to a message beside its commands: a term, a time and some lengths.
const ENTRY_HEADER: u64 = 32;

/// Sends a Raft message, preceded by a reading of this node's clock.
pub(crate) fn send(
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

/// The last entry that we have queued for the applier. The core calls that one applied. Everywhere
/// else, "applied" says how far the applier has really got, which is in `Shared::progress`.
pub(crate) fn last_queued(raft: &NodeRaft) -> Index {
    raft.applied
}

fn command_bytes(entry: &NodeEntry) -> usize {
    entry.transitions.first().map_or(0, |batch| batch.commands.len())
}

/// The bytes of the commands in the entry at an index.
pub(crate) fn bytes_at(raft: &NodeRaft, index: Index) -> usize {
    raft.log.entry(index).map_or(0, command_bytes)
}

/// Roughly the bytes that an entry takes in a message or a file.
pub(crate) fn wire_size(entry: &NodeEntry) -> u64 {
    command_bytes(entry) as u64 + ENTRY_HEADER
}

/// Roughly the bytes that an entry takes in memory.
pub(crate) fn memory_size(entry: &NodeEntry) -> u64 {
    command_bytes(entry) as u64 + ENTRY_OVERHEAD
}

/// The size of the commands in the entries that are not durable yet.
pub(crate) fn unpersisted(raft: &NodeRaft) -> usize {
    (raft.log.durable + 1..=raft.log.last().index).map(|index| bytes_at(raft, index)).sum()
}

/// Backpressure at a follower: the Appends that it has no room for yet.
///
/// We cannot simply stop reading, because we have to keep answering heartbeats. And if we dropped
/// the entries, the leader would send its whole window again, which a thin link cannot afford. So
/// we let them wait here, unacknowledged. The leader stops when its window is full, and to our core
/// it just looks as if the network had delayed them.
#[derive(Debug, Default)]
pub(crate) struct HeldAppends {
    messages: VecDeque<RaftMessage>,
    /// The size of their entries.
    bytes: u64,
}

impl HeldAppends {
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Drops the Appends of a leader that has been replaced.
    pub(crate) fn drop_terms_before(&mut self, term: Term) {
        if self.messages.front().is_some_and(|held| held.term < term) {
            *self = HeldAppends::default();
        }
    }

    /// Queues an Append that has entries. If we already hold `limit` bytes, we drop it after all.
    /// The leader finds that out later, and resends the entries.
    pub(crate) fn push(&mut self, append: RaftMessage, limit: usize) {
        let Body::Append { entries, .. } = &append.body else { return };
        if !entries.is_empty() && self.bytes < limit as u64 {
            self.bytes += entries.iter().map(wire_size).sum::<u64>();
            self.messages.push_back(append);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<RaftMessage> {
        let message = self.messages.pop_front()?;
        if let Body::Append { entries, .. } = &message.body {
            self.bytes -= entries.iter().map(wire_size).sum::<u64>();
        }
        debug_assert!(self.bytes == 0 || !self.is_empty());
        Some(message)
    }
}

/// The heartbeat that the sender of an Append could have sent instead.
pub(crate) fn heartbeat_for(append: &RaftMessage, raft: &NodeRaft) -> Option<RaftMessage> {
    let Body::Append { prev, commit, sent_at, .. } = append.body else { return None };
    // The core would reject the original `prev` if that is an entry which we are still holding.
    let prev = shared_entry(append.term, raft).unwrap_or(prev);
    let body = Body::Append { prev, entries: Vec::new(), commit, sent_at };
    Some(Message::new(append.from_id, append.to_id, append.term, body))
}

/// Whether an Append takes no room, and its leader needs the response to get on.
pub(crate) fn is_urgent(append: &RaftMessage, raft: &NodeRaft) -> bool {
    let Body::Append { prev, ref entries, .. } = append.body else { return false };
    // The sooner the leader learns where our log ends, the better.
    let will_be_rejected = !raft.log.contains_or_compacted(prev);
    // A new leader cannot even serve reads until its no-op is committed.
    let is_no_op =
        raft.log.last().term != append.term && entries.iter().all(|it| command_bytes(it) == 0);
    will_be_rejected || is_no_op
}

/// An entry that the leader of `term` is sure to have too: our last one if it is from that term
/// (§5.3), and otherwise our last committed one (§5.4.3).
fn shared_entry(term: Term, raft: &NodeRaft) -> Option<LogId> {
    let last = raft.log.last();
    if last.term == term { Some(last) } else { raft.log.id(raft.commit) }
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
pub(crate) fn lost_entries(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
    let last = rejection(raft, message)?;
    Some(progress(raft, message)?.matched).filter(|matched| last < *matched)
}

fn progress<'r>(raft: &'r NodeRaft, message: &RaftMessage) -> Option<&'r Progress> {
    let Role::Leader { peers, .. } = &raft.role else { return None };
    peers.get(&message.from_id)
}

/// Whether a message asks for a vote or an acknowledgement, rather than giving one.
pub(crate) fn is_request(message: &RaftMessage) -> bool {
    matches!(
        message.body,
        Body::RequestVote { .. } | Body::Append { .. } | Body::InstallSnapshot { .. }
    )
}

/// If a message from the current leader conflicts with an entry that we know is committed, returns
/// that entry's index. A leader has all committed entries (§5.4.3), so this can only happen if
/// replicas have lost entries that they acknowledged.
pub(crate) fn conflict(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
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
