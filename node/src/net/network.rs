//! All the connections of a node, served by the event loop's thread without ever blocking.
//!
//! In each iteration, the event loop calls [`Network::wait`], which accepts new connections and
//! reads whatever has arrived. For each connection with new input, it lends the buffer to the
//! server with [`Network::take_input`], and returns it with [`Network::put_back`]. The server's
//! output is queued by [`Network::send`], and [`Network::flush`] writes all of it at the end of the
//! iteration.
//!
//! `put_back` also sets how far the input may grow, which is how backpressure works. We stop
//! reading from a connection that is at its limit, the socket's buffers fill up, and the sender has
//! to wait. Events are edge-triggered, so we won't be told about that data again. That is why we
//! track which connections still have something to read, in `readable` and `held`.

use crate::net::connection::{Connection, Dialed, READ_AT_ONCE, Stream};
use crate::net::pipe::{PipeDialer, PipeEvent};
use crate::net::tls::{Tls, TlsSession};
use crate::net::transport::{AcceptedIDs, Arrival, Transport};
use crossbeam_channel::{Receiver, unbounded};
use foldhash::{HashMap, HashSet};
use little_raft_node_logic::config::{NodeID, Timeouts};
use little_raft_node_logic::metrics::Traffic;
use little_raft_node_logic::proto::frame::{ConnectionID, FREE_INPUT, append};
use little_raft_node_logic::server::io::Allowed;
use little_raft_node_logic::time::Warning;
use mio::event::Event;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use std::io::{self, ErrorKind};
use std::mem::{replace, take};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A connection's token is its ID, which can never equal either of these.
const LISTENER: Token = Token(0);
const WAKER: Token = Token(usize::MAX);

fn token_of(ConnectionID(number): ConnectionID) -> Token {
    Token(number as usize)
}

/// The connection limit if the port is only for other nodes. The program probably has a port of its
/// own for clients, and strangers at ours must not be able to use up its file descriptors. Each
/// peer needs two connections, so this is enough for 24, far more than a typical cluster has.
const MAX_PEER_CONNECTIONS: usize = 48;

/// Our connections may use half of the process's limit on open files. The rest is for files on disk
/// and for the program, which may have a port of its own. We leave it to the program to raise that
/// limit. Some systems allow a billion files, so we cap the result at 100,000, and if there is no
/// limit at all, we use 10,000. Both numbers are arbitrary.
fn max_connections() -> usize {
    #[cfg(unix)]
    if let Some(files) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        return (files / 2).min(100_000) as usize;
    }
    10_000
}

/// Turns on TCP keepalive, so that an idle connection gets closed if the other machine disappears.
fn probe_when_idle(_stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    {
        use rustix::net::sockopt;
        /// Arbitrary, but Linux's default would let a dead client keep its slot for two hours.
        const IDLE_BEFORE_PROBES: Duration = Duration::from_secs(10);
        /// The shortest that Linux allows. It only repeats a probe that went unanswered.
        const PROBE_INTERVAL: Duration = Duration::from_secs(1);
        let _ = sockopt::set_socket_keepalive(_stream, true);
        let _ = sockopt::set_tcp_keepidle(_stream, IDLE_BEFORE_PROBES);
        let _ = sockopt::set_tcp_keepintvl(_stream, PROBE_INTERVAL);
    }
}

/// Something that has happened to a connection, and that the server needs to know about.
#[derive(Debug)]
pub(crate) enum Change {
    /// It is still being opened, or was until just now.
    Dialing,
    /// The number of bytes waiting to be sent has changed to this.
    Unsent(usize),
    Closed(io::Error),
}

/// The connections of a node.
pub(crate) struct Network {
    poll: Poll,
    events: Events,
    /// Empty if neither peers nor clients use TCP. They all share one token.
    listeners: Vec<TcpListener>,
    /// Connections may be waiting to be accepted. The listener only signals new arrivals, so after
    /// an error such as running out of file descriptors, we have to remember to try again.
    must_accept: bool,
    /// Whether clients in other processes may connect.
    accepts_clients: bool,
    /// Connects the clients in this process.
    pub(crate) pipes: PipeDialer,
    pipe_events: Receiver<PipeEvent>,
    connections: HashMap<ConnectionID, Connection>,
    pub(crate) accepted_ids: AcceptedIDs,
    changes: Vec<(ConnectionID, Change)>,
    /// Beyond this many connections, we close the longest-idle client for each new one.
    max_connections: usize,
    /// Connections that may have more to read.
    readable: HashSet<ConnectionID>,
    /// Connections that may have more to read, but whose input is at its limit.
    held: HashSet<ConnectionID>,
    /// Connections with output to send at the next flush.
    to_flush: HashSet<ConnectionID>,
    began: Instant,
    last_check: Instant,
    tls: Option<Tls>,
    /// Rate-limits warnings about connections that could not be accepted or encrypted.
    refused: Warning,
    /// Rate-limits warnings about connections that we closed because there were too many.
    too_many: Warning,
    /// Connects this node to the others, if they do not use TCP.
    pub(crate) transport: Option<Box<dyn Transport>>,
}

impl Network {
    /// Creates the network, and starts listening on `addresses`.
    pub(crate) fn open(
        addresses: impl IntoIterator<Item = SocketAddr>, tls: Option<Tls>,
    ) -> io::Result<Network> {
        let poll = Poll::new()?;
        let listeners = addresses.into_iter().map(TcpListener::bind);
        let mut listeners = listeners.collect::<io::Result<Vec<_>>>()?;
        for listener in &mut listeners {
            poll.registry().register(listener, LISTENER, Interest::READABLE)?;
        }
        let accepted_ids = AcceptedIDs::default();
        let (events, pipe_events) = unbounded();
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        Ok(Network {
            poll,
            events: Events::with_capacity(1024),
            listeners,
            must_accept: false,
            accepts_clients: true,
            pipes: PipeDialer { ids: accepted_ids.clone(), events, waker },
            pipe_events,
            connections: HashMap::default(),
            accepted_ids,
            changes: Vec::new(),
            began: Instant::now(),
            max_connections: max_connections(),
            readable: HashSet::default(),
            held: HashSet::default(),

            to_flush: HashSet::default(),
            last_check: Instant::now(),
            tls,
            refused: Warning::default(),
            too_many: Warning::default(),
            transport: None,
        })
    }

    /// Returns a waker that other threads can use to interrupt [`wait`](Self::wait).
    pub(crate) fn waker(&self) -> Arc<Waker> {
        self.pipes.waker.clone()
    }

    pub(crate) fn local_address(&self) -> Option<SocketAddr> {
        self.listeners.first()?.local_addr().ok()
    }

    /// Starts a connection to a node. Returns true if the caller has to open a TCP stream for it
    /// and pass that to [`dialed`](Self::dialed), and false if the transport takes care of it.
    pub(crate) fn dial(&mut self, id: ConnectionID, node: NodeID, address: &str) -> bool {
        let mut stream = Stream::Dialing;
        if let Some(transport) = &mut self.transport {
            transport.connect(id, node, address);
            stream = Stream::Transport(address.into());
        }
        self.connections.insert(id, Connection::new(stream, None));
        self.transport.is_none()
    }

    /// Takes the result of opening a TCP stream, and sends any output that was queued in the
    /// meantime.
    pub(crate) fn dialed(&mut self, id: ConnectionID, dialed: io::Result<Dialed>) {
        let Some(Connection { output, .. }) = self.connections.remove(&id) else { return };
        let result = dialed.and_then(|Dialed { stream, session, .. }| {
            self.register(id, stream, session)?.is_peer = true;
            Ok(())
        });
        match result {
            Ok(()) => {
                self.changes.push((id, Change::Dialing));
                self.send(id, output);
            }
            Err(error) => self.changes.push((id, Change::Closed(error))),
        }
    }

    fn register(
        &mut self, id: ConnectionID, mut stream: TcpStream, session: Option<Box<TlsSession>>,
    ) -> io::Result<&mut Connection> {
        stream.set_nodelay(true)?;
        probe_when_idle(&stream);
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut stream, token_of(id), interest)?;
        Ok(self.connections.entry(id).or_insert(Connection::new(Stream::Tcp(stream), session)))
    }

    /// Handles an event from the user's transport.
    pub(crate) fn arrive(&mut self, id: ConnectionID, arrival: Arrival) {
        match (arrival, self.connections.get_mut(&id)) {
            (Arrival::Accepted { remote }, _) => {
                let connection = Connection::new(Stream::Transport(remote), None);
                self.connections.entry(id).or_insert(connection).is_new = true;
            }
            (Arrival::Bytes(bytes), Some(connection)) => append(&mut connection.input, bytes),
            (Arrival::Dialing, Some(_)) => self.changes.push((id, Change::Dialing)),
            (Arrival::Unsent(bytes), Some(_)) => self.changes.push((id, Change::Unsent(bytes))),
            (Arrival::Closed(error), Some(_)) => self.lose(id, error),
            (_, None) => {}
        }
    }

    /// From now on, accepts only other nodes over TCP.
    pub(crate) fn refuse_clients(&mut self) {
        self.accepts_clients = false;
        self.max_connections = self.max_connections.min(MAX_PEER_CONNECTIONS);
    }

    /// The first time this is called for an accepted connection, returns where it comes from and
    /// what the other side is allowed to be. With TLS, a peer needs a node's certificate, and we
    /// know its certificate by the time the first bytes arrive.
    pub(crate) fn introduce(&mut self, id: ConnectionID) -> Option<(String, Allowed)> {
        let connection = self.connections.get_mut(&id).filter(|connection| connection.is_new)?;
        connection.is_new = false;
        let allowed = match &connection.stream {
            Stream::Transport(_) => Allowed { peer: true, client: self.accepts_clients },
            Stream::Tcp(_) => {
                let is_node = connection.session.as_ref().is_none_or(|tls| tls.is_node());
                // If peers use a transport, refuse them over TCP. Otherwise, anybody could bypass
                // the transport's authentication by posing as a peer on the clients' port.
                Allowed { peer: is_node && self.transport.is_none(), client: self.accepts_clients }
            }
            Stream::Pipe(_) | Stream::Dialing => Allowed::CLIENT,
        };
        Some((connection.describe(), allowed))
    }

    /// Starts counting the bytes of a connection with a member, unless we already do.
    pub(crate) fn count(&mut self, id: ConnectionID, traffic: impl FnOnce() -> Option<Traffic>) {
        if let Some(connection) = self.connections.get_mut(&id)
            && connection.traffic.is_none()
        {
            connection.traffic = traffic();
        }
    }

    /// Records that the other side has sent its handshake. We never evict the connections of
    /// members.
    pub(crate) fn set_known(&mut self, id: ConnectionID, is_routed: bool) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.is_peer |= is_routed;
        if !replace(&mut connection.is_known, true) {
            connection.heard_at = Instant::now();
        }
    }

    pub(crate) fn take_changes(&mut self) -> Vec<(ConnectionID, Change)> {
        take(&mut self.changes)
    }

    /// Queues bytes for the next [`flush`](Self::flush).
    pub(crate) fn send(&mut self, id: ConnectionID, bytes: Vec<u8>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if let Some(traffic) = &connection.traffic {
            traffic.sent.increment(bytes.len() as u64);
        }
        if let (Stream::Transport(_), Some(transport)) = (&connection.stream, &mut self.transport) {
            return transport.send(id, bytes);
        }
        append(&mut connection.output, bytes);
        self.to_flush.insert(id);
    }

    /// Closes a connection, after one last attempt to send any remaining output.
    pub(crate) fn close(&mut self, id: ConnectionID) {
        let Some(mut connection) = self.connections.remove(&id) else { return };
        let _ = connection.send();
        match (&mut connection.stream, &mut self.transport) {
            (Stream::Tcp(stream), _) => drop(self.poll.registry().deregister(stream)),
            (Stream::Transport(_), Some(transport)) => transport.close(id),
            _ => {}
        }
        self.readable.remove(&id);
        self.held.remove(&id);
        self.to_flush.remove(&id);
    }

    /// Closes a connection on our own initiative, and tells the server why.
    fn lose(&mut self, id: ConnectionID, reason: io::Error) {
        self.close(id);
        self.changes.push((id, Change::Closed(reason)));
    }

    /// Waits up to `timeout` for something to happen. Returns the connections that have new input.
    pub(crate) fn wait(&mut self, timeout: Duration) -> io::Result<Vec<ConnectionID>> {
        let timeout = if self.readable.is_empty() && self.changes.is_empty() {
            timeout
        } else {
            Duration::ZERO
        };
        if let Err(error) = self.poll.poll(&mut self.events, Some(timeout))
            && error.kind() != ErrorKind::Interrupted
        {
            return Err(error);
        }
        let events = replace(&mut self.events, Events::with_capacity(0));
        for event in &events {
            self.handle_event(event);
        }
        self.events = events;
        self.handle_pipe_events();
        if take(&mut self.must_accept) {
            for position in 0..self.listeners.len() {
                self.accept(position);
            }
        }
        // These checks visit every connection, so we only run them ten times per timeout. A silent
        // connection is then closed about 10% late at worst.
        if self.last_check.elapsed() > Timeouts::DEFAULT.frame / 10 {
            self.close_silent();
            self.connections.values_mut().for_each(Connection::free_memory);
        }
        let mut arrived = Vec::new();
        for id in take(&mut self.readable) {
            if self.read(id) {
                arrived.push(id);
            }
        }
        Ok(arrived)
    }

    fn handle_event(&mut self, event: &Event) {
        match event.token() {
            LISTENER => self.must_accept = true,
            WAKER => {}
            Token(id) => {
                let id = ConnectionID(id as u64);
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    self.readable.insert(id);
                }
                let Some(connection) = self.connections.get_mut(&id) else { return };
                connection.is_closing |= event.is_read_closed();
                if event.is_writable() && connection.may_have_output() {
                    self.to_flush.insert(id);
                }
            }
        }
    }

    fn handle_pipe_events(&mut self) {
        for event in self.pipe_events.try_iter() {
            let id = match event {
                PipeEvent::Accepted(id, pipe) => {
                    let connection = Connection::new(Stream::Pipe(pipe), None);
                    self.connections.entry(id).or_insert(connection).is_new = true;
                    id
                }
                PipeEvent::Ready(id) => id,
            };
            self.readable.insert(id);
            self.to_flush.insert(id);
        }
    }

    fn accept(&mut self, position: usize) {
        loop {
            match self.listeners[position].accept() {
                Ok((stream, _)) => {
                    if self.connections.len() >= self.max_connections {
                        self.close_idlest();
                    }
                    let session = self.tls.as_ref().map(Tls::accept).transpose();
                    let id = self.accepted_ids.next();
                    let result = session.and_then(|session| self.register(id, stream, session));
                    let result = result.map(|connection| connection.is_new = true);
                    if let Err(error) = result {
                        self.refused.warn(
                            self.began.elapsed(),
                            &format!("cannot serve a connection: {error}"),
                        );
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => {
                    self.must_accept = true;
                    return self.refused.warn(
                        self.began.elapsed(),
                        &format!("cannot accept a connection: {error}"),
                    );
                }
            }
        }
    }

    /// Evicts the longest-idle client to make room for a new connection. We never evict nodes, and
    /// pipes don't use a file descriptor.
    fn close_idlest(&mut self) {
        let is_client = |it: &Connection| !it.is_peer && matches!(it.stream, Stream::Tcp(_));
        let clients = self.connections.iter().filter(|(_, connection)| is_client(connection));
        let idlest = clients.min_by_key(|(_, connection)| connection.heard_at);
        if let Some(id) = idlest.map(|(id, _)| *id) {
            let limit = self.max_connections;
            let advice = if self.accepts_clients {
                "raise the limit on open files (`ulimit -n`)"
            } else {
                "this port is only for nodes, so find out who else is connecting to it"
            };
            let text = format!("closed an idle connection, because {limit} are open: {advice}");
            self.too_many.warn(self.began.elapsed(), &text);
            self.lose(id, ErrorKind::ConnectionAborted.into());
        }
    }

    /// Closes connections that never send a handshake, stall in the middle of a frame, or stop
    /// reading our output. Those that are still being opened have timeouts of their own.
    fn close_silent(&mut self) {
        self.last_check = Instant::now();
        let is_overdue = |since: Instant| since.elapsed() > Timeouts::DEFAULT.frame;
        let mut silent = Vec::new();
        for (id, connection) in &self.connections {
            if let Stream::Dialing = connection.stream {
                self.changes.push((*id, Change::Dialing));
            }
            let is_tcp = matches!(connection.stream, Stream::Tcp(_));
            let is_within_frame = !connection.input.is_empty() || connection.to_skip > 0;
            // An idle connection is fine. Silence only counts if the other side owes us a
            // handshake, or the rest of a frame that we are willing to read.
            let is_awaited =
                !connection.is_known || (is_within_frame && connection.input_limit > 0);
            // If the connection is readable, the rest may have arrived and be waiting for us.
            let is_silent =
                is_awaited && !self.readable.contains(id) && is_overdue(connection.heard_at);
            if is_tcp && (is_silent || connection.stalled_at.is_some_and(is_overdue)) {
                silent.push(*id);
            }
        }
        for id in silent {
            self.lose(id, ErrorKind::TimedOut.into());
        }
    }

    /// Reads from a connection, up to its limit. Returns true if anything arrived.
    fn read(&mut self, id: ConnectionID) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else { return false };
        let limit = connection.input_limit.saturating_sub(connection.input.len()).min(READ_AT_ONCE);
        if limit == 0 {
            self.held.insert(id);
            return false;
        }
        let before = connection.input.len();
        let result = connection.read(limit);
        if connection.session.is_some() {
            // The other side may be waiting for our part of the TLS handshake.
            self.to_flush.insert(id);
        }
        if let Err(error) = &result
            && error.kind() == ErrorKind::InvalidData
        {
            let from = connection.describe();
            self.refused
                .warn(self.began.elapsed(), &format!("closed a connection from {from}: {error}"));
        }
        let has_news = connection.input.len() > before;
        if has_news && connection.is_known {
            connection.heard_at = Instant::now();
        }
        match result {
            // There may be more.
            Ok(read) if read == limit => {
                self.readable.insert(id);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // Let the server process what arrived first. The next read will find the end again.
            Ok(_) | Err(_) if has_news => {
                self.readable.insert(id);
            }
            Ok(_) => self.lose(id, io::Error::other("it closed the connection")),
            Err(error) => self.lose(id, error),
        }
        has_news
    }

    /// Takes a connection's input buffer, so that the server can parse it. Return it with
    /// [`put_back`](Self::put_back).
    pub(crate) fn take_input(&mut self, id: ConnectionID) -> Vec<u8> {
        let Some(connection) = self.connections.get_mut(&id) else { return Vec::new() };
        let skipped = connection.to_skip.min(connection.input.len());
        connection.input.drain(..skipped);
        connection.to_skip -= skipped;
        take(&mut connection.input)
    }

    /// Returns the buffer from [`take_input`](Self::take_input), of which the server has consumed
    /// `used` bytes. If `used` exceeds the buffer's length, we discard the difference as it
    /// arrives. From now on, the buffer may grow to `limit` bytes.
    pub(crate) fn put_back(
        &mut self, id: ConnectionID, mut input: Vec<u8>, used: usize, limit: usize,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if let Some(traffic) = &connection.traffic {
            traffic.received.increment(used as u64);
        }
        connection.to_skip += used.saturating_sub(input.len());
        input.drain(..used.min(input.len()));
        // For a client, a limit above `FREE_INPUT` is the size of a large request that the server
        // has charged to the budget. Allocate exactly that, since a growing `Vec` could take twice
        // as much, and give the memory back afterwards. Nodes are few, and keep their buffers.
        if !connection.is_peer && limit > FREE_INPUT {
            input.reserve_exact(limit.saturating_sub(input.len()));
        } else if !connection.is_peer && input.capacity() > 2 * FREE_INPUT {
            // A `Vec` grows by doubling, so small requests alone can take it to `2 * FREE_INPUT`.
            // Anything larger is left over from a large request, so copy the rest to a new buffer.
            // Shrinking this one in place would leave the allocator with a hole that is just too
            // small for the next large request.
            input = input.to_vec();
        }
        // A limit of 0 means that we were not reading. Restart the timeout, or `close_silent` would
        // blame the other side for that pause.
        if replace(&mut connection.input_limit, limit) == 0 {
            connection.heard_at = Instant::now();
        }
        if input.len() < limit && self.held.remove(&id) {
            self.readable.insert(id);
        }
        connection.input = input;
    }

    /// Writes all queued output, as far as the connections accept it.
    pub(crate) fn flush(&mut self) {
        let mut ids: Vec<ConnectionID> = self.to_flush.drain().collect();
        // Write to nodes first, so that they can fsync while we reply to hundreds of clients.
        ids.sort_by_cached_key(|id| self.connections.get(id).is_none_or(|other| !other.is_peer));
        for id in ids {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            if let Err(error) = connection.send() {
                self.lose(id, error);
                continue;
            }
            let unsent = connection.unsent();
            if replace(&mut connection.reported_unsent, unsent) != unsent {
                self.changes.push((id, Change::Unsent(unsent)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::io::Write;

    const FIRST: ConnectionID = ConnectionID(2);

    /// Pretends that nothing has arrived on the connection for a long time.
    fn pause(network: &mut Network, id: ConnectionID) {
        let connection = network.connections.get_mut(&id).expect("an open connection");
        connection.heard_at =
            Instant::now().checked_sub(2 * Timeouts::DEFAULT.frame).expect("a time before");
    }

    #[test]
    fn the_end_of_a_connection_is_noticed_if_it_arrives_with_the_last_bytes() -> io::Result<()> {
        let mut network = Network::open(Some(([127, 0, 0, 1], 0).into()), None)?;
        std::net::TcpStream::connect(network.local_address().unwrap())?.write_all(b"last")?;
        while network.wait(Timeouts::DEFAULT.frame)?.is_empty() {}
        network.set_known(FIRST, false);
        assert_eq!(network.take_input(FIRST), b"last");
        network.wait(Timeouts::DEFAULT.frame)?;
        assert!(!network.connections.contains_key(&FIRST));
        Ok(())
    }

    #[test]
    fn a_connection_may_pause_between_frames_but_not_within_one() -> io::Result<()> {
        let mut network = Network::open(Some(([127, 0, 0, 1], 0).into()), None)?;
        let mut client = std::net::TcpStream::connect(network.local_address().unwrap())?;
        while network.connections.is_empty() {
            network.wait(Timeouts::DEFAULT.frame)?;
        }
        network.set_known(FIRST, false);
        pause(&mut network, FIRST);
        network.close_silent();
        assert!(network.connections.contains_key(&FIRST), "it was idle");

        client.write_all(b"the beginning of a frame")?;
        while network.wait(Timeouts::DEFAULT.frame)?.is_empty() {}
        network.close_silent();
        assert!(network.connections.contains_key(&FIRST), "the rest may be on its way");

        pause(&mut network, FIRST);
        network.close_silent();
        assert!(!network.connections.contains_key(&FIRST), "the rest does not arrive");
        Ok(())
    }
}
