//! Raft messages on their way out and in, and what they can prove about lost data.

use super::io::Outbox;
use super::proposals::MAX_ENTRY;
use crate::proto::frame::{ConnectionID, Kind, write_value};
use crate::proto::log::{NodeRaft, RaftMessage};
use crate::proto::message::PeerMessage;
use little_raft::{Body, Index, LogId, Message, Role};
use std::iter::once;
use std::mem::take;

/// Sends a message, after the clock of this node.
pub(super) fn send(
    message: RaftMessage, clock: &PeerMessage, connection: ConnectionID, io: &mut Outbox,
) {
    io.write(connection, |to| write_value(to, Kind::Peer, 0, clock));
    let tag = if let Body::Append { .. } = message.body { message.term as u64 } else { 0 };
    // A node does nothing else while it decodes a message, so long ones are split.
    for part in split(message, MAX_ENTRY) {
        // Otherwise Raft sends it again.
        if !io.is_congested(connection) {
            io.write(connection, |to| write_value(to, Kind::Raft, tag, &part));
        }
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

/// At the leader: what a follower has acknowledged, if this response proves that it has lost it.
pub(super) fn lost_entries(raft: &NodeRaft, message: &RaftMessage) -> Option<Index> {
    let Role::Leader { peers, .. } = &raft.role else { return None };
    let Body::AppendResponse { success: false, last, sent_at, .. } = message.body else {
        return None;
    };
    let peer = peers.get(&message.from_id)?;
    // The response to an earlier message may be older than the acknowledgement.
    let is_current = message.term == raft.term && sent_at > peer.updated_at;
    (is_current && last.index < peer.matched).then_some(peer.matched)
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

/// Divides a message whose entries have more bytes than `limit` together. Several messages with
/// some of the entries have the same effect as one with all of them.
fn split(message: RaftMessage, limit: usize) -> Vec<RaftMessage> {
    let Message { from_id, to_id, term, body } = message;
    let Body::Append { mut prev, entries, commit, sent_at } = body else {
        return vec![Message { from_id, to_id, term, body }];
    };
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut size = 0;
    let mut last = prev;
    for entry in entries {
        let length: usize = entry.transitions.iter().map(|batch| batch.commands.len()).sum();
        if size + length > limit && !part.is_empty() {
            let body = Body::Append { prev, entries: take(&mut part), commit, sent_at };
            parts.push(Message { from_id, to_id, term, body });
            prev = last;
            size = 0;
        }
        size += length;
        last = LogId { term: entry.term, index: last.index + 1 };
        part.push(entry);
    }
    let body = Body::Append { prev, entries: part, commit, sent_at };
    parts.push(Message { from_id, to_id, term, body });
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::log::Batch;
    use little_raft::Entry;
    use std::sync::Arc;
    use std::time::Duration;

    #[test]
    fn a_long_message_is_divided_between_its_entries() {
        let entry = |length: usize| {
            let transition = Batch { commands: vec![7; length].into(), ..Batch::default() };
            Entry { term: 2, transitions: Arc::new(vec![transition]), membership: None }
        };
        let prev = LogId { term: 1, index: 5 };
        let entries = [3, 3, 3, 10, 1].map(entry).to_vec();
        let body = Body::Append { prev, entries, commit: 4, sent_at: Duration::ZERO };
        let mut seen = Vec::new();
        for part in split(Message { from_id: 1, to_id: 2, term: 2, body }, 6) {
            let Body::Append { prev, entries, commit: 4, .. } = part.body else { panic!() };
            let lengths = entries.iter().map(|entry| entry.transitions[0].commands.len());
            seen.push(((prev.term, prev.index), lengths.collect::<Vec<_>>()));
        }
        let expected =
            [((1, 5), vec![3, 3]), ((2, 7), vec![3]), ((2, 8), vec![10]), ((2, 9), vec![1])];
        assert_eq!(seen, expected);
    }
}
