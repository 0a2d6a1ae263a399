//! The messages of the protocol, as they leave and arrive.

use super::downloads::check_name;
use super::incoming::{FrameError, malformed};
use super::{MAX_ENTRY, RaftMessage, Server};

use crate::wire::frames::{Frame, Kind, MAX_FRAME, write_value};
use little_raft::{Body, LogId, Message, Role};
use std::io;
use std::iter::once;
use std::mem::take;
use std::time::Instant;

/// While more bytes than this wait to be sent to a node, it gets no more messages of the protocol.
const MAX_UNSENT: usize = MAX_FRAME / 2;

impl Server {
    pub(super) fn send(&mut self, messages: Vec<RaftMessage>) {
        for message in messages {
            let to = message.to_id;
            let Some(connection) = self.memory.known.connection(to) else { continue };
            self.tell_time(connection);
            // A node does nothing else while it takes in a message, so long ones are divided.
            for part in parts(message, MAX_ENTRY) {
                // If much is on its way already, this part is lost. The protocol sends it again later.
                if self.network.unsent(connection) < MAX_UNSENT
                    && let Some(output) = self.network.output(connection)
                {
                    write_value(output, Kind::Raft, self.starts.own.random, &part);
                }
            }
        }
    }

    pub(super) fn take_message(
        &mut self, connection: u64, frame: Frame<'_>,
    ) -> Result<(), FrameError> {
        let mut message: RaftMessage = frame.decode()?;
        let Some(sender) = self.memory.node_of.get(&connection) else {
            // This node does not work with the other one, see `problem_with`.
            return Ok(());
        };
        if *sender != message.from_id {
            return malformed(format!("a message in the name of node {}", message.from_id));
        }
        if message.to_id != self.identity.id {
            // The protocol would ignore it, and nothing below may draw conclusions from it.
            return Ok(());
        }
        if self.is_from_other_start(connection, message.from_id, frame.tag) {
            // Perhaps the greeting of a new start has got lost.
            self.greet(connection, Some(message.from_id));
            return Ok(());
        }
        self.memory.known.get_mut(message.from_id).heard_at = Some(Instant::now());
        if self.may_have_lost_disk {
            return Ok(());
        }
        if let Body::InstallSnapshot { snapshot, .. } = &message.body {
            check_name(snapshot)?;
        }
        if let Some(problem) = self.contradiction(&message) {
            self.starts.set_problem(&problem)?;
            return Err(io::Error::other(problem).into());
        }
        if self.shows_loss(&message)
            && let Some(hello) = self.memory.known.get(message.from_id).hello.clone()
        {
            self.refuse(connection, &hello, "knows that it had saved more than it has now");
            return Ok(());
        }
        if let Body::InstallSnapshot { snapshot, .. } = &message.body
            && !self.snapshots.contains(&snapshot.data)
        {
            let result = self.begin_download(message);
            self.warn_if_lost(result);
            return Ok(());
        }
        self.drop_entries_if_full(&mut message);
        self.raft.step(self.began.elapsed(), message);
        Ok(())
    }

    /// The state of this node may be slower than that of the leader. While too many entries wait for it, further ones
    /// count only as heartbeats. Later, the leader finds that they are missing, and sends them again.
    fn drop_entries_if_full(&mut self, message: &mut RaftMessage) {
        // As many as `max_backlog` wait at the leader, too. So this stops at twice as many, and goes on at
        // `max_backlog`.
        let waiting = self.memory.unapplied.bytes();
        if waiting / 2 > self.settings.max_backlog {
            self.memory.is_full = true;
        } else if waiting <= self.settings.max_backlog {
            self.memory.is_full = false;
        }
        // A leader has all entries of its own term (§5.3), so it could have sent this heartbeat.
        let last = self.raft.log.last();
        if self.memory.is_full
            && last.term == message.term
            && let Body::Append { prev, entries, .. } = &mut message.body
        {
            *prev = last;
            entries.clear();
        }
    }

    /// Whether a follower lacks entries that it has confirmed to this leader. Then it may have lost its vote as well.
    fn shows_loss(&self, message: &RaftMessage) -> bool {
        let Role::Leader { peers, .. } = &self.raft.role else { return false };
        let Some(peer) = peers.get(&message.from_id) else { return false };
        let Body::AppendResponse { success: false, last, sent_at, .. } = message.body else {
            return false;
        };
        // The answer to an earlier message may be older than the confirmation.
        let is_current = message.term == self.raft.term && sent_at > peer.updated_at;
        is_current && last.index < peer.matched
    }

    /// What is wrong if the present leader has another entry where this node has a committed one. A leader has all
    /// committed entries (§5.4.3), unless nodes have lost what they had promised to keep.
    fn contradiction(&self, message: &RaftMessage) -> Option<String> {
        let leader = message.from_id;
        let (first, entries) = match &message.body {
            Body::Append { prev, entries, .. } => (*prev, &entries[..]),
            Body::InstallSnapshot { snapshot, .. } => (snapshot.last(), &[][..]),
            _ => return None,
        };
        let is_present = message.term > self.raft.term
            || (message.term == self.raft.term && self.raft.leader.is_none_or(|id| id == leader));
        if !is_present {
            return None;
        }
        let entries = (first.index + 1..).zip(entries);
        let ids = entries.map(|(index, entry)| LogId { term: entry.term, index });
        let commit = self.raft.commit.max(self.committed_before);
        let mut committed = once(first).chain(ids).take_while(|id| id.index <= commit);
        let index = committed.find(|id| !self.raft.log.contains_or_compacted(*id))?.index;
        let id = self.identity.id;
        let folder = self.settings.folder.display();
        Some(format!(
            "node {leader} leads, but has lost calls that were complete: from place {index} on, its log differs from \
             that in {folder}. Was the folder of another node put back from a copy? The lost calls are only here, so \
             keep this folder. To go on without them, remove node {id} from the cluster, and add a new one with \
             another id"
        ))
    }
}

/// Divides a message whose entries have more bytes than `limit` together. Several messages with some of the
/// entries have the same effect as one with all of them.
fn parts(message: RaftMessage, limit: usize) -> Vec<RaftMessage> {
    let Message { from_id, to_id, term, body } = message;
    let Body::Append { mut prev, entries, commit, sent_at } = body else {
        return vec![Message { from_id, to_id, term, body }];
    };
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut size = 0;
    let mut last = prev;
    for entry in entries {
        let items = entry.transitions.iter().map(|transition| transition.items.len());
        let length: usize = items.sum();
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
    use crate::state::transition::Transition;
    use little_raft::Entry;
    use std::sync::Arc;
    use std::time::Duration;

    #[test]
    fn a_long_message_is_divided_between_its_entries() {
        let entry = |length: usize| {
            let transition = Transition { id: 0, time: 0, items: vec![7; length].into() };
            Entry { term: 2, transitions: Arc::new(vec![transition]), membership: None }
        };
        let prev = LogId { term: 1, index: 5 };
        let entries = [3, 3, 3, 10, 1].map(entry).to_vec();
        let body = Body::Append { prev, entries, commit: 4, sent_at: Duration::ZERO };
        let mut seen = Vec::new();
        for part in parts(Message { from_id: 1, to_id: 2, term: 2, body }, 6) {
            let Body::Append { prev, entries, commit: 4, .. } = part.body else { panic!() };
            let lengths = entries.iter().map(|entry| entry.transitions[0].items.len());
            seen.push(((prev.term, prev.index), lengths.collect::<Vec<_>>()));
        }
        let expected =
            [((1, 5), vec![3, 3]), ((2, 7), vec![3]), ((2, 8), vec![10]), ((2, 9), vec![1])];
        assert_eq!(seen, expected);
    }
}
