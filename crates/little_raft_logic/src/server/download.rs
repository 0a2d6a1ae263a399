//! A snapshot that this node fetches from the leader, chunk by chunk (§7).
//!
//! Invariant: one chunk is in flight, on the network or to the disk. The core learns of the
//! snapshot only when all of it is durable and can be loaded.

use super::io::{Action, Outbox};
use super::peers::Peers;
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, write_value};
use crate::proto::log::{RaftMessage, SnapshotFile};
use crate::proto::message::Fetch;
use crate::time::Warning;
use little_raft::ReplicaID;
use std::time::Duration;

/// The tag of a request for a chunk is this bit, and a counter.
pub(super) const FETCH_TAG: u64 = 1 << 63;

#[derive(Debug, Default)]
pub(super) struct Download {
    transfer: Option<Transfer>,
    fetches: u64,
    failures: Warning,
}

#[derive(Debug)]
struct Transfer {
    /// The leader's InstallSnapshot.
    message: RaftMessage,
    file: SnapshotFile,
    /// The connection through which the next chunk was asked for. Nothing while one is stored.
    asked: Option<ConnectionID>,
}

impl Download {
    /// Begins a transfer, unless one is in progress. The leader repeats its InstallSnapshot, and
    /// may have a newer one by then. A node that began again each time might never get any.
    pub(super) fn begin(&mut self, message: RaftMessage, file: SnapshotFile, io: &mut Outbox) {
        if self.transfer.is_none() {
            self.transfer = Some(Transfer { message, file, asked: None });
            // The disk says how much of the file an earlier transfer has left.
            self.store(Vec::new(), io);
        }
    }

    fn store(&mut self, chunk: Vec<u8>, io: &mut Outbox) {
        let Some(transfer) = &mut self.transfer else { return };
        transfer.asked = None;
        io.push(Action::StoreChunk { file: transfer.file.clone(), chunk });
    }

    pub(super) fn handle_reply(&mut self, reply: Frame<'_>, io: &mut Outbox) {
        let is_expected = self.transfer.as_ref().is_some_and(|transfer| transfer.asked.is_some());
        if !is_expected || reply.tag != FETCH_TAG | self.fetches {
            return;
        }
        match reply.reply() {
            Some((_, Code::Done, chunk)) if !chunk.is_empty() => self.store(chunk.to_vec(), io),
            // The peer has deleted the file, and will announce a newer one.
            _ => self.transfer = None,
        }
    }

    /// The disk has so many bytes of the file. Returns the leader's message if that is all.
    pub(super) fn stored(
        &mut self, now: Duration, result: Result<u64, String>, peers: &Peers, io: &mut Outbox,
    ) -> Option<RaftMessage> {
        let mut transfer = self.transfer.take()?;
        let warn = |error| self.failures.warn(now, &format!("cannot store a snapshot: {error}"));
        let offset = result.map_err(warn).ok()?;
        if offset >= transfer.file.size {
            return Some(transfer.message);
        }
        let connection = peers.connection_to(transfer.message.from_id)?;
        self.fetches += 1;
        let fetch = Fetch { name: &transfer.file.name, offset };
        io.write(connection, |to| write_value(to, Kind::Fetch, FETCH_TAG | self.fetches, &fetch));
        transfer.asked = Some(connection);
        self.transfer = Some(transfer);
        None
    }

    /// Ends a transfer whose connection is gone, or that began under another leader: its source may
    /// never answer. The next announcement resumes it.
    pub(super) fn tick(&mut self, leader: Option<ReplicaID>, io: &Outbox) {
        self.transfer.take_if(|transfer| {
            let is_outdated = leader.is_some_and(|leader| leader != transfer.message.from_id);
            transfer.asked.is_some_and(|asked| is_outdated || !io.is_open(asked))
        });
    }
}
