//! Raft messages on their way out and in, and what they can prove about lost data.

use super::io::Outbox;
use crate::proto::frame::{ConnectionID, Kind, write_value};
use crate::proto::log::{NodeRaft, RaftMessage};
use crate::proto::message::PeerMessage;
use little_raft::{Body, Index, LogId, Progress, Role};
use std::iter::once;

/// Sends a message, after the clock of this node.
pub(super) fn send(
    message: RaftMessage, clock: &PeerMessage, connection: ConnectionID, io: &mut Outbox,
) {
    io.write(connection, |to| write_value(to, Kind::Peer, 0, clock));
    let tag = if let Body::Append { .. } = message.body { message.term as u64 } else { 0 };
    // Otherwise Raft sends it again.
    if !io.is_congested(connection) {
        io.write(connection, |to| write_value(to, Kind::Raft, tag, &message));
    }
}

/// The bytes of the commands in an entry.
pub(super) fn bytes_at(raft: &NodeRaft, index: Index) -> usize {
    let batch = raft.log.entry(index).and_then(|entry| entry.transitions.first());
    batch.map_or(0, |batch| batch.commands.len())
}

/// The bytes of the entries that wait for the disk.
pub(super) fn unpersisted(raft: &NodeRaft) -> usize {
    (raft.log.durable + 1..=raft.log.last().index).map(|index| bytes_at(raft, index)).sum()
}

/// Backpressure: makes a heartbeat of an Append. The leader later finds that the entries are
/// missing, and sends them again.
pub(super) fn drop_entries(raft: &NodeRaft, message: &mut RaftMessage) {
    // A leader has all entries of its own term (§5.3), so it could have sent this heartbeat.
    let last = raft.log.last();
    if let Body::Append { prev, entries, .. } = &mut message.body
        && last.term == message.term
    {
        *prev = last;
        entries.clear();
    }
}

/// At the leader: if this is a follower's rejection of an Append, returns where its log ends.
/// Ignores a rejection that may be older than what we have learned about that follower since.
pub(super) fn rejection(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
    let Body::AppendResponse { success: false, last, sent_at, .. } = message.body else {
        return None;
    };
    let is_current = message.term == raft.term && sent_at > progress(raft, message)?.updated_at;
    is_current.then_some(last.index)
}

/// At the leader: what a follower has acknowledged, if this response proves that it has lost it.
pub(super) fn lost_entries(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
    let last = rejection(raft, message)?;
    Some(progress(raft, message)?.matched).filter(|matched| last < *matched)
}

fn progress<'r>(raft: &'r NodeRaft, message: &RaftMessage) -> Option<&'r Progress> {
    let Role::Leader { peers, .. } = &raft.role else { return None };
    peers.get(&message.from_id)
}

/// The index of a committed entry with which the present leader's log conflicts. A leader has all
/// committed entries (§5.4.3), unless replicas have lost what they had acknowledged.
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
