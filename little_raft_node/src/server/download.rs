//! A snapshot that this node fetches from a peer, chunk by chunk (§7).
//!
//! Invariant: one chunk is in flight, on the network or to the disk. The core learns of the
//! snapshot only when all of it is durable and can be loaded.

use super::io::{Action, Outbox};
use super::peers::Peers;
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, write_value};
use crate::proto::log::{NodeSnapshot, RaftMessage, SnapshotFile};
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

/// Why a snapshot is fetched.
#[derive(Debug)]
pub(super) enum Purpose {
    /// The leader has sent this InstallSnapshot. It replaces the log and the state.
    Install(RaftMessage),
    /// A follower has offered it. It only replaces the beginning of the log.
    Compact(NodeSnapshot),
}

#[derive(Debug)]
struct Transfer {
    from: ReplicaID,
    file: SnapshotFile,
    purpose: Purpose,
    /// The connection through which the next chunk was asked for. Nothing while one is stored.
    asked: Option<ConnectionID>,
}

impl Download {
    /// Begins a transfer, unless one is in progress. The leader repeats its InstallSnapshot, and
    /// may have a newer one by then. A node that began again each time might never get any.
    pub(super) fn begin(
        &mut self, from: ReplicaID, file: SnapshotFile, purpose: Purpose, io: &mut Outbox,
    ) {
        if self.transfer.is_none() {
            self.transfer = Some(Transfer { from, file, purpose, asked: None });
            // The disk says how much of the file an earlier transfer has left.
            self.store(Vec::new(), io);
        }
    }

    fn store(&mut self, chunk: Vec<u8>, io: &mut Outbox) {
        let Some(transfer) = &mut self.transfer else { return };
        transfer.asked = None;
        // A leader can write its own snapshot, so it need not accept one that comes back changed.
        let must_be_same = matches!(transfer.purpose, Purpose::Compact(_));
        io.push(Action::StoreChunk { file: transfer.file.clone(), chunk, must_be_same });
    }

    pub(super) fn handle_reply(&mut self, reply: Frame<'_>, io: &mut Outbox) {
        let is_expected = self.transfer.as_ref().is_some_and(|transfer| transfer.asked.is_some());
        if !is_expected || reply.tag != FETCH_TAG | self.fetches {
            return;
        }
        match Code::read(reply.body) {
            Some((Code::Done, chunk)) if !chunk.is_empty() => self.store(chunk.to_vec(), io),
            // The peer has deleted the file, and will announce a newer one.
            _ => self.transfer = None,
        }
    }

    /// The disk has so many bytes of the file. Returns the purpose if that is all.
    pub(super) fn stored(
        &mut self, now: Duration, result: Result<u64, String>, peers: &Peers, io: &mut Outbox,
    ) -> Option<Purpose> {
        let mut transfer = self.transfer.take()?;
        let warn = |error| self.failures.warn(now, &format!("cannot store a snapshot: {error}"));
        let offset = result.map_err(warn).ok()?;
        if offset >= transfer.file.size {
            return Some(transfer.purpose);
        }
        let connection = peers.connection_to(transfer.from)?;
        self.fetches += 1;
        let fetch = Fetch { name: &transfer.file.name, offset };
        io.write(connection, |to| write_value(to, Kind::Fetch, FETCH_TAG | self.fetches, &fetch));
        transfer.asked = Some(connection);
        self.transfer = Some(transfer);
        None
    }

    /// Ends a transfer whose connection is gone, or that began under another leader: its source may
    /// never answer. The next announcement resumes it.
    pub(super) fn tick(&mut self, leader: Option<ReplicaID>, own: ReplicaID, io: &Outbox) {
        self.transfer.take_if(|transfer| {
            let began_under =
                if let Purpose::Install(_) = transfer.purpose { transfer.from } else { own };
            let is_outdated = leader.is_some_and(|leader| leader != began_under);
            transfer.asked.is_some_and(|asked| is_outdated || !io.is_open(asked))
        });
    }
}
