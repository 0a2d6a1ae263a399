//! The sending side: a dialer for each peer, which connects and writes what is in its link.

use super::frame::refused;
use super::frame::{ConnectionID, Frame, Hello, MAGIC, NEWEST_VERSION, OLDEST_VERSION, Piece};
use super::link::{IdleSocket, Link, LinkState, PIECE_BYTES, Sending, WRITE_BYTES};
use super::peers::{MAX_SILENCE, Peers};
use super::secret::Access;
use super::transport::{TIMEOUT, Wire};
use crate::api::address::Address;
use crate::transport::inbox::PeerEventKind;
use crate::util::logger::LASTING;
use crate::util::subjects::{NETWORK, SNAPSHOTS};
use little_raft_system as system;
use little_raft_system::streams::Stream;
use little_raft_system::thread;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::mem::{replace, take};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The first retry comes quickly, because a refused connection is how we learn that a leader is
/// down.
const MIN_BACKOFF: Duration = Duration::from_millis(2);
/// Shorter than an election timeout, so that a peer that comes back hears its leader in time.
const MAX_BACKOFF: Duration = Duration::from_millis(200);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// How long we wait for our connection to close, once the peer's connection has closed. A process
/// that ends closes both at nearly the same time.
const CLOSE_DELAY: Duration = Duration::from_millis(10);
/// How much of a peer's reason for refusing us we log. That is enough for our own reasons, which
/// name up to three addresses.
const MAX_REASON_CHARS: usize = 1000;

/// Makes sure that a thread is serving this link. If none can be started, the next packet for that
/// peer or the next report from it makes us try again.
pub(super) fn ensure_dialer(peers: &Arc<Peers>, to: &Address, link: &Arc<Link>) {
    let had_dialer = replace(&mut link.lock().has_dialer, true);
    if had_dialer {
        return;
    }
    let dialer = Dialer { to: to.clone(), peers: peers.clone(), link: link.clone() };
    if let Err(error) = thread::spawn(&format!("raft to {to}"), move || dialer.run()) {
        peers.logger.warn(
            NETWORK,
            &format!("cannot start a thread to reach {to}, and will try again: {error}"),
        );
    }
}

struct Dialer {
    to: Address,
    peers: Arc<Peers>,
    link: Arc<Link>,
}

// This runs however the thread ends, and also if it never starts.
impl Drop for Dialer {
    fn drop(&mut self) {
        self.link.lock().has_dialer = false;
    }
}

/// A time during which we have no connection to the peer.
struct Outage {
    since: Instant,
    /// When we last had something to send.
    needed_at: Instant,
    backoff: Duration,
    is_logged: bool,
}

impl Outage {
    fn begin() -> Outage {
        let now = system::now();
        Outage { since: now, needed_at: now, backoff: MIN_BACKOFF, is_logged: false }
    }
}

impl Dialer {
    fn run(&self) {
        let mut outage = Outage::begin();
        loop {
            match self.dial_and_serve() {
                Ok(()) => outage = Outage::begin(),
                Err(error) => self.on_failure(&error, &mut outage),
            }
            let retry_at = system::now() + outage.backoff;
            let mut state = self.link.wait(retry_at, |state| state.has_incoming_changed);
            if state.is_closed {
                return;
            }
            state.has_incoming_changed = false;
            if state.has_work() {
                outage.needed_at = system::now();
            }
            // Whatever has piled up is stale by now.
            state.clear();
        }
    }

    fn on_failure(&self, error: &io::Error, outage: &mut Outage) {
        let Dialer { to, peers, .. } = self;
        outage.backoff = MAX_BACKOFF.min(2 * outage.backoff);
        if system::now() - outage.since < LASTING {
            return;
        }
        // Forgetting a peer closes its link, which ends this thread.
        if system::now() - outage.needed_at > TIMEOUT && peers.forget_if_unused(to) {
            log::info!(
                target: NETWORK,
                "{} has stopped dialing {to}, which it no longer needs",
                peers.logger.name()
            );
        } else if peers.was_removed(to) {
            // Nobody needs to hear about a peer that is meant to be gone.
        } else if error.kind() == ErrorKind::PermissionDenied {
            peers.notices.refusals.warn(NETWORK, &format!("cannot reach {to}: {error}"));
        } else if !outage.is_logged {
            outage.is_logged = true;
            peers.logger.warn(NETWORK, &format!("cannot reach {to}: {error}"));
        }
    }

    /// Tries each spelling of the peer's address, and uses the first connection that the peer
    /// accepts for as long as it works. Fails if there is no such connection.
    fn dial_and_serve(&self) -> io::Result<()> {
        let mut last_error = io::Error::other("the peer has no address");
        for address in self.to.spellings() {
            match self.serve_at(&address) {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error,
            }
            // We don't wait for the next spelling, which may take seconds to fail. If
            // the peer is there after all, the hint costs an election at worst.
            if last_error.kind() == ErrorKind::ConnectionRefused {
                self.peers.tell_all_groups(&self.to, PeerEventKind::Down);
            }
        }
        Err(last_error)
    }

    /// Tries each of our secrets, until the peer accepts one.
    fn serve_at(&self, address: &str) -> io::Result<()> {
        let mut result = Ok(());
        for access in &self.peers.transport.access {
            result = self.serve(address, access);
            let may_be_refusal = |error: &io::Error| {
                matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ConnectionAborted)
            };
            if !result.as_ref().is_err_and(may_be_refusal) {
                break;
            }
        }
        result
    }

    /// Dials, and uses the connection until it closes. Returns an error only if the handshake fails.
    fn serve(&self, address: &str, access: &Access) -> io::Result<()> {
        let began = system::now();
        let socket = self.peers.transport.dial(address)?;
        let dial_time = system::now() - began;
        let id = ConnectionID(system::random());
        let (mut wire, keys) = self.peers.transport.prepare_dialed(&*socket, address, access)?;
        self.handshake(&mut wire, id)?;
        self.peers.tell_all_groups(&self.to, PeerEventKind::Reconnected);
        let now = system::now();
        let mut writer = Writer {
            id,
            link: &self.link,
            peers: &self.peers,
            sending: BTreeMap::new(),
            buffer: Vec::new(),
            piece: Vec::new(),
            report_at: now,
            // The peer's first report comes on its own connection, which may take as long to dial. If
            // each side were connected for less than half of the time, the two connections might
            // never be up together.
            confirm_by: now + TIMEOUT + 2 * dial_time,
        };
        if let Err(error) = writer.run(&IdleSocket { socket: socket.clone(), keys }, &mut wire)
            && matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock)
        {
            let to = &self.to;
            self.peers.logger.warn(
                NETWORK,
                &format!("has no sign that {to} is receiving its packets, and is reconnecting"),
            );
        }
        Ok(())
    }

    fn handshake(&self, wire: &mut impl Wire, connection: ConnectionID) -> io::Result<()> {
        let hello = Hello {
            oldest_version: OLDEST_VERSION,
            newest_version: NEWEST_VERSION,
            cluster: self.peers.cluster.clone(),
            from: self.peers.own.clone(),
            to: self.to.clone(),
            process: self.peers.process,
            connection,
        };
        let mut buffer = MAGIC.to_vec();
        Frame::Hello(hello).write(&mut buffer)?;
        wire.write_all(&buffer)?;
        wire.flush()?;
        let reason = match Frame::read(wire, &mut buffer) {
            Ok(Frame::Welcome { version: OLDEST_VERSION..=NEWEST_VERSION, process }) => {
                self.link.on_answered(process);
                return Ok(());
            }
            Ok(Frame::Refusal { reason }) => {
                // The peer is not trusted, so we shorten its text and strip control characters
                // before we log it.
                let reason = reason.chars().take(MAX_REASON_CHARS).filter(|it| !it.is_control());
                let reason = String::from_iter(reason);
                return Err(refused(format!("the peer refuses the connection: {reason}")));
            }
            Ok(_) => "the peer does not speak our protocol".to_string(),
            Err(error) => format!(
                "the peer does not answer the handshake ({error}): check that it is a replica, \
                 that either both sides use TLS or neither, and what the peer's log says"
            ),
        };
        Err(io::Error::other(reason))
    }
}

/// Writes to one connection.
struct Writer<'a> {
    id: ConnectionID,
    link: &'a Link,
    peers: &'a Peers,
    /// The packet that each group is in the middle of.
    sending: BTreeMap<Arc<str>, Sending>,
    /// The frames for the next write.
    buffer: Vec<u8>,
    /// The current piece. It is only here so that we can reuse its memory.
    piece: Vec<u8>,
    report_at: Instant,
    /// By when the peer has to report that this connection delivers something.
    confirm_by: Instant,
}

impl Writer<'_> {
    /// Writes until the connection fails or stops delivering, or the link is closed.
    ///
    /// Each pass adds one piece per group to the buffer. We write the buffer when it is full or
    /// there is nothing more to add, and only sleep once everything is written.
    fn run(&mut self, idle: &IdleSocket, wire: &mut impl Wire) -> io::Result<()> {
        let mut socket = &*idle.socket;
        loop {
            let is_busy = !self.sending.is_empty() || !self.buffer.is_empty();
            let is_ready =
                |state: &LinkState| is_busy || state.has_work() || state.has_incoming_changed;
            if !is_busy && self.peers.transport.allows_direct_writes() {
                self.link.lock().idle_socket = Some(idle.clone());
            }
            let mut state = self.link.wait(self.report_at, is_ready);
            let unsent = self.link.reclaim_socket(&mut state);
            if state.is_closed {
                return Ok(());
            }
            let has_incoming_changed = take(&mut state.has_incoming_changed);
            self.exchange_reports(&mut state)?;
            state.start_packets(&mut self.sending);
            let has_more = state.has_work();
            drop(state);
            if has_incoming_changed && has_closed(socket)? {
                return Ok(());
            }
            socket.write_all(&unsent)?;
            self.add_pieces()?;
            let is_all_buffered = !has_more && self.sending.is_empty();
            if is_all_buffered || self.buffer.len() >= WRITE_BYTES.get() {
                wire.write_all(&self.buffer)?;
                wire.flush()?;
                self.link.sent_bytes.fetch_add(self.buffer.len() as u64, Ordering::Relaxed);
                self.buffer.clear();
            }
        }
    }

    /// Adds the frames that are about the connections rather than for a replica. Fails if the
    /// peer's own reports show that this connection has stopped delivering.
    fn exchange_reports(&mut self, state: &mut LinkState) -> io::Result<()> {
        let now = system::now();
        if state.heard_by_peer.take() == Some(self.id) {
            self.confirm_by = now + TIMEOUT;
        }
        if now > self.confirm_by {
            return Err(ErrorKind::TimedOut.into());
        }
        if now >= self.report_at {
            let is_watched = self.peers.has_rare_heartbeats.load(Ordering::Relaxed);
            self.report_at = now + if is_watched { MAX_SILENCE / 4 } else { REPORT_INTERVAL };
            Frame::Report { heard: state.heard_by_us.take() }.write(&mut self.buffer)?;
        }
        for group in take(&mut state.streaming) {
            Frame::Streaming { group: &group }.write(&mut self.buffer)?;
        }
        for group in take(&mut state.not_running) {
            Frame::NotRunning { group: &group }.write(&mut self.buffer)?;
        }
        Ok(())
    }

    /// Gives each group one turn.
    fn add_pieces(&mut self) -> io::Result<()> {
        for (name, sending) in take(&mut self.sending) {
            if let Some(unfinished) = self.take_turn(sending)? {
                self.sending.insert(name, unfinished);
            }
        }
        Ok(())
    }

    /// A turn is counted in bytes. If it were counted in packets, a group with many small packets
    /// would starve beside groups that are sending snapshots.
    fn take_turn(&mut self, mut sending: Sending) -> io::Result<Option<Sending>> {
        let mut room = PIECE_BYTES.get();
        loop {
            let Sending { group, packet, has_begun } = &mut sending;
            let is_last = packet.remaining() <= room;
            let group_id = packet.group_id;
            let bytes = match packet.read_piece(room, &mut self.piece) {
                Ok(bytes) => bytes,
                Err(error) => {
                    let text = format!("cannot read its snapshot: {error}");
                    group.mailbox.logger.warn(SNAPSHOTS, &text);
                    return Ok(None);
                }
            };
            let is_first = !replace(has_begun, true);
            let piece = Piece { group: &group.name, group_id, is_first, is_last, bytes };
            Frame::Piece(piece).write(&mut self.buffer)?;
            if !is_last {
                return Ok(Some(sending));
            }
            room -= bytes.len();
            let Some(next) = self.link.lock().take_small_packet(&group.name, room) else {
                return Ok(None);
            };
            *packet = next;
            *has_begun = false;
        }
    }
}

/// Whether the peer has closed our connection. The peer sends nothing on this connection after the
/// handshake, so any sign of activity means that the connection is closed.
fn has_closed(socket: &dyn Stream) -> io::Result<bool> {
    socket.set_timeouts(CLOSE_DELAY, TIMEOUT)?;
    let is_quiet = |error: io::Error| {
        matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
    };
    Ok(!socket.receive(&mut [0]).is_err_and(is_quiet))
}
