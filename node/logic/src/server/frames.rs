//! Cuts the bytes of a connection into frames, and decides who may send what.
//!
//! Anybody can connect to a node and claim to be anything, so we only trust a connection as far as
//! we have to. Until its handshake arrives, it may send nothing else. A client is read only while
//! there is memory for its requests. A node to which we have no route (see `peers`) may only send
//! small frames, and we only tell it our status, or let it ask for a bootstrap in place. Only nodes
//! with a route are always read, because heartbeats must never wait behind backpressure.

use super::Server;
use super::calls::admission::{Need, Paused};
use super::io::Party;
use crate::config::NodeID;
use crate::proto::frame::{
    Code, ConnectionID, FREE_INPUT, Frame, HEADER, Header, Kind, Malformed, Origin, check_length,
    is_tls, write_value,
};
use crate::proto::handshake::{Handshake, VERSIONS};
use crate::proto::message::PeerMessage;
use crate::time::Now;
use little_raft::Hint;

/// What we allow a call on top of its arguments: the name of its method, its idempotency key (up to
/// 256 bytes) and a few numbers.
pub(super) const MAX_CALL_HEADER: usize = 1 << 10;

/// What [`Server::receive`] has done with the bytes of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Received {
    /// How many bytes of the input we have consumed. This exceeds the length of the input if we
    /// have rejected a frame that is still arriving. In that case, discard the difference as it
    /// arrives.
    pub used: usize,
    /// Stop reading from the connection once this many unconsumed bytes are buffered. If it is 0,
    /// the connection is paused until [`Action::Resume`](super::Action::Resume).
    pub limit: usize,
    /// The other side has sent its handshake.
    pub is_known: bool,
    /// The other side is a node of this cluster to which we have a route.
    pub is_routed: bool,
}

/// Why a frame was not handled.
pub(super) enum Unhandled {
    Paused,
    Malformed(Malformed),
}

impl From<Paused> for Unhandled {
    fn from(_: Paused) -> Unhandled {
        Unhandled::Paused
    }
}

impl From<Malformed> for Unhandled {
    fn from(malformed: Malformed) -> Unhandled {
        Unhandled::Malformed(malformed)
    }
}

pub(super) fn malformed<V>(what: impl Into<String>) -> Result<V, Unhandled> {
    Err(Malformed(what.into()).into())
}

impl Server {
    /// Handles the complete frames at the start of a connection's input. When more bytes arrive,
    /// call this again with the unconsumed rest followed by the new bytes.
    pub fn receive(&mut self, now: Now, connection: ConnectionID, input: &[u8]) -> Received {
        self.now = now;
        let mut used = 0;
        let result = self.handle_frames(connection, input, &mut used);
        let result = result.and_then(|()| self.handle_partial_frame(connection, input, &mut used));
        let party = self.io.party(connection);
        if party == Party::Peer {
            self.peers.heard(now.monotonic, connection);
        }
        if let Err(Unhandled::Malformed(Malformed(what))) = &result {
            let remote = self.io.get(connection).map_or("", |open| &open.remote);
            let text = format!("closed a connection with {remote} that sent {what}");
            self.schedule.malformed.warn(now.monotonic, &text);
            self.io.close(connection);
            self.peers.handle_closed(now.monotonic, connection, &format!("it sent {what}"));
        }
        let is_routed = party == Party::Peer && self.peers.is_routed(connection);
        // We always keep reading from a route. For anybody else, a paused or malformed frame stops
        // the input.
        let limit = if is_routed { usize::MAX } else { result.unwrap_or(0) };
        Received { used, limit, is_known: party != Party::Unknown, is_routed }
    }

    /// The node at the other end of a connection, if we have a route to it.
    pub fn routed_node(&self, connection: ConnectionID) -> Option<NodeID> {
        self.peers.routed_node(connection)
    }

    fn handle_frames(
        &mut self, connection: ConnectionID, input: &[u8], used: &mut usize,
    ) -> Result<(), Unhandled> {
        if !self.io.is_open(connection) {
            *used = input.len();
        } else if self.io.party(connection) == Party::Unknown && is_tls(input) {
            return malformed("TLS, but this node was started without certificates");
        }
        while let Some(frame) = Frame::read(&input[*used..])? {
            if !matches!(self.phase, super::Phase::Stopped) {
                self.handle_frame(connection, frame)?;
            }
            *used += frame.length();
            // Release the memory that we reserved while this frame was arriving.
            if frame.length() > self.config.large_request {
                self.admission.end_large_request(connection);
            }
        }
        Ok(())
    }

    /// Inspects the header of a frame that is still arriving, so that we can reject the frame or
    /// charge it to the budget before we buffer it. Returns the new [`Received::limit`].
    fn handle_partial_frame(
        &mut self, connection: ConnectionID, input: &[u8], used: &mut usize,
    ) -> Result<usize, Unhandled> {
        let now = self.now.monotonic;
        let Some(Header { kind, tag, body_length }) = Header::read(&input[*used..])? else {
            return Ok(FREE_INPUT);
        };
        let length = HEADER + body_length;
        if self.io.party(connection) == Party::Client {
            if let Err(error) = check_length(body_length.saturating_sub(MAX_CALL_HEADER)) {
                self.io.reply(Origin { connection, tag }, Code::Invalid, error);
                *used += length;
            } else if length > self.config.large_request {
                self.admission.admit_large_request(
                    now,
                    connection,
                    length,
                    input.len() - *used,
                    &self.io,
                )?;
                return Ok(length);
            }
        } else if length > FREE_INPUT && !self.peers.is_routed(connection) {
            return malformed(format!("a frame of {length} bytes, although it is not a member"));
        }
        if kind == Kind::Reply {
            self.download.heard(now, connection);
        }
        // Heartbeats queue up behind a long Append, so its bytes have to count as a sign of life,
        // both for us and for the leader. We cannot decode it yet, which is why the sender puts the
        // term into the frame's tag.
        if kind == Kind::Raft
            && tag == self.raft.term as u64
            && let Some(leader) = self.peers.sender(connection)
            && self.schedule.receiving.fire_if_due(now, self.config.timeouts.heartbeat)
        {
            self.raft.hint(now, Hint::Streaming(leader));
            self.peers.send(leader, &PeerMessage::Busy, &mut self.io);
        }
        Ok(FREE_INPUT)
    }

    pub(super) fn handle_handshake(
        &mut self, id: ConnectionID, frame: Frame<'_>,
    ) -> Result<(), Unhandled> {
        let is_dialed = self.peers.is_dialed(id);
        let handshake = Handshake::read(frame).inspect_err(|_| {
            // Send our protocol versions before we hang up, so that the other side can report the
            // mismatch too.
            self.io.write(id, |to| write_value(to, Kind::Handshake, 0, &VERSIONS));
        })?;
        let allowed = self.io.get(id).map(|connection| connection.allowed).unwrap_or_default();
        match (handshake, self.io.party(id)) {
            (Handshake::Client, Party::Unknown | Party::Client) if allowed.client => {
                self.io.set_party(id, Party::Client);
                self.publisher.send_handshake(id, &mut self.io);
            }
            (Handshake::Peer(peer), Party::Unknown | Party::Peer) if allowed.peer => {
                self.io.set_party(id, Party::Peer);
                self.handle_peer_info(id, is_dialed, *peer);
            }
            (Handshake::Client, _) => {
                return malformed(
                    "a client's handshake, but it is only allowed to connect as a node",
                );
            }
            _ => {
                return malformed(
                    "a node's handshake, but it is only allowed to connect as a client",
                );
            }
        }
        Ok(())
    }

    /// Checks that `party` may send this kind of frame right now. Returns false if we have already
    /// replied with a refusal, in which case the caller must skip the frame.
    pub(super) fn screen(
        &mut self, origin: Origin, party: Party, kind: Kind,
    ) -> Result<bool, Unhandled> {
        use Kind::{Backup, Command, Fetch, Query, Upload};
        let connection = origin.connection;
        match (party, kind) {
            (Party::Unknown, Kind::Handshake) => {}
            (Party::Unknown, _) => return malformed("something before its handshake"),
            (
                Party::Client,
                Kind::Raft | Kind::Peer | Kind::Reply | Kind::Result | Kind::ReadIndex,
            ) => {
                return malformed("something that only nodes may send");
            }
            // These two are admitted later, when we know how much memory they need.
            (Party::Client, Command | Query) => {}
            (Party::Client, _) => self.admission.admit(connection, Need::Nothing, &self.io)?,
            (Party::Peer, _) if self.peers.is_routed(connection) => {}
            (Party::Peer, _) if self.io.is_backlogged(connection) => {
                return malformed("requests without reading the replies");
            }
            (Party::Peer, Command | Query | Fetch | Backup | Upload) => {
                self.io.reply(origin, Code::NoLeader, "");
                return Ok(false);
            }
            (Party::Peer, _) => {}
        }
        Ok(true)
    }

    /// Handles a closed connection. If it was refused, nothing is listening at the peer's address,
    /// so we need not wait for an election timeout to know that it is down.
    pub(super) fn handle_closed(
        &mut self, connection: ConnectionID, reason: &str, is_refused: bool,
    ) {
        let now = self.now.monotonic;
        self.io.forget(connection);
        let replica = self.peers.handle_closed(now, connection, reason);
        if is_refused && let Some(replica) = replica {
            self.divergence.forget(replica, &self.raft);
            self.raft.hint(now, Hint::Down(replica));
            self.handle_leader_change();
        }
    }
}
