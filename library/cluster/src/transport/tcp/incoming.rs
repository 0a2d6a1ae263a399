//! The receiving side: our listener or the program accepts connections, and each gets a thread that
//! reads from it. That thread never waits for a replica, so a stuck group holds up no other.

use super::frame::{ConnectionID, Frame, Hello, NEWEST_VERSION, OLDEST_VERSION, Piece};
use super::frame::{HEADER_BYTES, invalid};
use super::handshakes::{Connections, Stage};
use super::link::{Group, Link};
use super::noise::UNKNOWN_SECRET;
use super::outgoing::ensure_dialer;
use super::peers::{MAX_SILENCE, Peers};
use super::transport::{Credential, TIMEOUT, foreign_protocol};
use crate::api::address::Address;
use crate::protocol::packet::MAX_PACKET_BYTES;
use crate::transport::inbox::{PeerEventKind, Received};
use crate::util::subjects::NETWORK;
use little_raft_system as system;
use little_raft_system::streams::{Port, Stream};
use little_raft_system::sync::Mutex;
use little_raft_system::thread::{self, JoinHandle};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How often we report that a long packet is still arriving. Election timeouts are much longer.
const STREAMING_INTERVAL: Duration = Duration::from_millis(10);
/// How often a connection that waits for our own dialer checks whether it was closed. Arbitrary.
const DIAL_BACK_INTERVAL: Duration = Duration::from_millis(100);
/// How long we pause after `accept` fails. The value is arbitrary, and only keeps us from spinning.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Arbitrary, but large enough to fetch one of the sender's writes with one system call.
const READ_BUFFER_BYTES: usize = 128 << 10;

/// An open port. Dropping it closes the port.
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    is_closing: Arc<AtomicBool>,
    thread: Option<JoinHandle>,
}

/// Starts a thread for each connection that we have accepted.
pub(super) struct Acceptor {
    peers: Arc<Peers>,
    connections: Mutex<Connections>,
}

impl Listener {
    pub(super) fn start(socket: Box<dyn Port>, acceptor: Arc<Acceptor>) -> io::Result<Listener> {
        let address = socket.local_addr()?;
        let is_closing = Arc::new(AtomicBool::new(false));
        let should_close = is_closing.clone();
        let thread =
            thread::spawn("raft listener", move || listen(&*socket, &acceptor, &should_close))?;
        Ok(Listener { address, is_closing, thread: Some(thread) })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.is_closing.store(true, Ordering::Release);
        // The thread is blocked in `accept`, and the only way to wake it is to connect to it.
        let mut address = self.address;
        if address.ip().is_unspecified() && address.is_ipv4() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        } else if address.ip().is_unspecified() {
            address.set_ip(Ipv6Addr::LOCALHOST.into());
        }
        let woken = system::network().connect(address, TIMEOUT);
        if woken.is_ok()
            && let Some(thread) = self.thread.take()
        {
            thread.join();
        }
    }
}

fn listen(port: &dyn Port, acceptor: &Acceptor, should_close: &AtomicBool) {
    while !should_close.load(Ordering::Acquire) {
        let added = port.accept().and_then(|(socket, from)| acceptor.add(socket, Some(from.ip())));
        if let Err(error) = added {
            // We have probably run out of file descriptors or threads. The peer will dial again.
            let text = format!("cannot accept a connection at the moment: {error}");
            acceptor.peers.logger.warn(NETWORK, &text);
            thread::sleep(ACCEPT_RETRY_DELAY);
        }
    }
}

impl Acceptor {
    pub(super) fn new(peers: Arc<Peers>) -> Acceptor {
        Acceptor { peers, connections: Mutex::default() }
    }

    /// Starts the thread for a new connection.
    pub(super) fn add(&self, socket: Arc<dyn Stream>, sender: Option<IpAddr>) -> io::Result<()> {
        let stage = self.connections.lock().add(&socket, sender);
        let peers = self.peers.clone();
        thread::spawn("raft reader", move || {
            let Err(error) = serve(&peers, &socket, sender, &stage) else { return };
            let refusals = &peers.notices.refusals;
            match error.kind() {
                ErrorKind::InvalidData => refusals.warn(NETWORK, &closed(sender, &error)),
                // While a secret is being rotated, the peer retries at once with its next secret.
                // So we only warn if the refusals go on.
                ErrorKind::PermissionDenied => {
                    refusals.warn_if_lasting(NETWORK, &closed(sender, &error));
                }
                _ => {}
            }
        })?;
        Ok(())
    }

    pub(super) fn close_all(&self) {
        self.connections.lock().close_all();
    }
}

fn closed(sender: Option<IpAddr>, reason: &dyn Display) -> String {
    let from = sender.map(|ip| format!(" from {ip}")).unwrap_or_default();
    format!("closed a connection{from}: {reason}")
}

/// Answers the handshake, and then delivers packets until the connection ends.
fn serve(
    peers: &Arc<Peers>, socket: &Arc<dyn Stream>, sender: Option<IpAddr>, stage: &Mutex<Stage>,
) -> io::Result<()> {
    let (mut wire, credential) = peers.transport.prepare_accepted(&**socket)?;
    if credential != Credential::Missing {
        peers.notices.refusals.forget(&closed(sender, &UNKNOWN_SECRET));
    }
    if credential == Credential::Valid
        && let stage @ Stage::Anonymous = &mut *stage.lock()
    {
        *stage = Stage::Authenticated;
    }
    let Frame::Hello(hello) = Frame::read(&mut wire, &mut Vec::new())? else {
        return Err(foreign_protocol());
    };
    let link = match check(peers, &hello, credential) {
        Ok(link) => link,
        Err(reason) => {
            answer(&mut wire, &Frame::Refusal { reason: &reason })?;
            return Err(invalid(reason));
        }
    };
    let from = hello.from.clone();
    let connection = hello.connection;
    let version = hello.newest_version.min(NEWEST_VERSION);
    answer(&mut wire, &Frame::Welcome { version, process: peers.process })?;
    dial_back(peers, &hello, &link, stage)?;
    if !peers.admit(&from, &link, socket) {
        return Ok(());
    }
    *stage.lock() = Stage::Over;
    link.update(|state| state.has_incoming_changed = true);
    let wire = Watched { wire, socket: &**socket, peers, from: from.clone(), timeout: TIMEOUT };
    let mut reader = Reader { peers, from, connection, link: &link, partial: BTreeMap::new() };
    let result = reader.run(BufReader::with_capacity(READ_BUFFER_BYTES, wire));
    link.update(|state| state.has_incoming_changed = true);
    result
}

/// Waits until the sender of `hello` is the process that answers at the address that it claims.
///
/// Somebody may start a copy of a whole machine in another network, from which it can still reach
/// us. The copy has the original's name and replica IDs, and only dialing back gives it away.
fn dial_back(
    peers: &Arc<Peers>, hello: &Hello, link: &Arc<Link>, stage: &Mutex<Stage>,
) -> io::Result<()> {
    let Hello { from, process, .. } = hello;
    if link.wait_for_answer(*process, system::now()) {
        return Ok(());
    }
    link.update(|state| state.has_incoming_changed = true);
    let deadline = system::now() + TIMEOUT;
    while system::now() < deadline {
        // The deadline comes first. If nobody answers, our dialer gives up and closes the link at
        // about the same time, which must not cost us the warning.
        let is_displaced = *stage.lock() == Stage::Over;
        if is_displaced || link.lock().is_closed {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        ensure_dialer(peers, from, link);
        if link.wait_for_answer(*process, system::now() + DIAL_BACK_INTERVAL) {
            return Ok(());
        }
    }
    Err(invalid(format!(
        "the peer claims to be {from}, but does not answer when we dial that address: check that \
         the address leads to the peer, and that the peer is not a copy of another machine"
    )))
}

fn answer(wire: &mut impl Write, frame: &Frame<'_>) -> io::Result<()> {
    let mut buffer = Vec::new();
    frame.write(&mut buffer)?;
    wire.write_all(&buffer)?;
    wire.flush()
}

/// Returns the link to a peer, or why we refuse it, in words that suit the logs of both sides.
fn check(peers: &Peers, hello: &Hello, credential: Credential) -> Result<Arc<Link>, String> {
    let Hello { oldest_version, newest_version, cluster, from, to, .. } = hello;
    if credential == Credential::Missing {
        return Err(format!(
            "{from} has dialed without a secret: give it that of its peers in RAFT_SECRET. While \
             a cluster gets its first secret, append `,none` until all hosts have it"
        ));
    }
    let own = &peers.own;
    if *newest_version < OLDEST_VERSION || *oldest_version > NEWEST_VERSION {
        return Err(format!(
            "{from} speaks protocol versions {oldest_version} to {newest_version}, but {own} \
             speaks {OLDEST_VERSION} to {NEWEST_VERSION}: upgrade the older side, one release at a \
             time"
        ));
    }
    if *cluster != peers.cluster {
        // A peer's text has to fit into our answer.
        let cluster = String::from_iter(cluster.chars().take(64));
        return Err(format!(
            "{from} of the cluster {cluster:?} has dialed a process of another cluster: check its \
             addresses"
        ));
    }
    if to != own || from == own {
        return Err(format!(
            "{from} wants {to}, but has dialed {own}: check its addresses, and use only one name \
             for each process"
        ));
    }
    peers.link_back(from).ok_or("the host cannot accept any more peers".into())
}

/// A connection whose silence we report, if our groups have rare heartbeats.
struct Watched<'a, W> {
    wire: W,
    socket: &'a dyn Stream,
    peers: &'a Peers,
    from: Address,
    /// The socket's read timeout.
    timeout: Duration,
}

impl<W: Read> Read for Watched<'_, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.timeout != MAX_SILENCE && self.peers.has_rare_heartbeats.load(Ordering::Relaxed) {
            self.timeout = MAX_SILENCE;
            self.socket.set_timeouts(MAX_SILENCE, TIMEOUT)?;
        }
        let is_timeout =
            |it: &io::Error| matches!(it.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
        let mut silence = Duration::ZERO;
        loop {
            let result = self.wire.read(buffer);
            silence += self.timeout;
            if silence >= TIMEOUT || !result.as_ref().is_err_and(is_timeout) {
                return result;
            }
            self.peers.tell_all_groups(&self.from, PeerEventKind::Silent);
        }
    }
}

/// Reads from one peer's connection.
struct Reader<'a> {
    peers: &'a Arc<Peers>,
    from: Address,
    connection: ConnectionID,
    link: &'a Arc<Link>,
    /// The packet that each group is in the middle of.
    partial: BTreeMap<Arc<str>, Partial>,
}

struct Partial {
    bytes: Vec<u8>,
    /// When the packet began, or when we last told both replicas that it is still arriving.
    reported_at: Instant,
}

impl Partial {
    fn new(first: &Piece<'_>) -> Partial {
        // We are not told the length, so if more pieces follow, we make room for a few of them.
        let capacity = if first.is_last { 0 } else { READ_BUFFER_BYTES / 2 };
        Partial { bytes: Vec::with_capacity(capacity), reported_at: system::now() }
    }
}

impl Reader<'_> {
    fn run(&mut self, mut wire: impl Read) -> io::Result<()> {
        let from = &self.from.clone();
        let mut body = Vec::new();
        loop {
            let frame = Frame::read(&mut wire, &mut body)?;
            self.link.lock().heard_by_us = Some(self.connection);
            match frame {
                Frame::Piece(piece) => self.handle_piece(piece)?,
                Frame::Report { heard } => {
                    if heard.is_some() {
                        self.link.lock().heard_by_peer = heard;
                    }
                    ensure_dialer(self.peers, from, self.link);
                }
                Frame::Streaming { group } => {
                    if let Some(group) = self.peers.group(group) {
                        group.mailbox.tell(from, PeerEventKind::Streaming);
                    }
                }
                Frame::NotRunning { group } => {
                    if let Some(group) = self.peers.group(group) {
                        group.mailbox.tell(from, PeerEventKind::Down);
                        let text =
                            format!("cannot reach {from}, whose process is not running that group");
                        group.mailbox.logger.warn_if_lasting(NETWORK, &text);
                    }
                }
                _ => return Err(invalid("the peer sent a second handshake")),
            }
            let length = HEADER_BYTES + body.len();
            self.link.received_bytes.fetch_add(length as u64, Ordering::Relaxed);
        }
    }

    fn handle_piece(&mut self, piece: Piece<'_>) -> io::Result<()> {
        let group_id = piece.group_id;
        let Some(group) = self.peers.group(piece.group) else {
            self.partial.remove(piece.group);
            self.link.update(|state| state.report_not_running(piece.group));
            return Ok(());
        };
        let unfinished = self.partial.remove(piece.group);
        let partial = if piece.is_first { Some(Partial::new(&piece)) } else { unfinished };
        // If our replica has only just started, we have missed the beginning of this packet.
        let Some(mut partial) = partial else { return Ok(()) };
        partial.bytes.extend_from_slice(piece.bytes);
        if partial.bytes.len() > MAX_PACKET_BYTES {
            return Err(invalid("the peer sent a packet of more than 1 GiB"));
        }
        if piece.is_last {
            group.mailbox.deliver(Received {
                from: self.from.clone(),
                group_id,
                bytes: partial.bytes,
            });
            return Ok(());
        }
        if system::now() - partial.reported_at >= STREAMING_INTERVAL {
            partial.reported_at = system::now();
            self.report_streaming(&group);
        }
        self.partial.insert(group.name.clone(), partial);
        Ok(())
    }

    /// Tells the replicas on both sides why their heartbeats are held up. The sender gets its hint
    /// over the connection that carries our responses. So if our responses don't reach the sender,
    /// neither does the hint.
    fn report_streaming(&self, group: &Group) {
        group.mailbox.tell(&self.from, PeerEventKind::Streaming);
        self.link.update(|state| state.streaming.insert(group.name.clone()));
    }
}
