//! All connections of a node, served by one thread: frames go in and out, nothing ever blocks.

use crate::wire::connection::{Connection, READ_AT_ONCE, Stream};
use crate::wire::frames::{Frame, HEADER, Malformed};
use crate::wire::reminder::Reminder;
use crate::wire::tls::{Tls, TlsSession};
use crate::wire::transport::Transport;
use foldhash::{HashMap, HashSet};
use little_raft::ReplicaID;
use mio::event::Event;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LISTENER: Token = Token(0);
const WAKER: Token = Token(1);
const FIRST_CONNECTION: u64 = 2;

/// This much is read from a new client even when the node is overloaded, so that it can ask for the status.
const ALWAYS_READ: usize = 64;
/// The input of a client has at most so many bytes, except while it has its turn to send a larger frame. No greeting is
/// larger.
const SMALL_INPUT: usize = 64 << 10;
/// While more bytes of answers than this wait for a client, its further queries wait too, and its commands with large
/// results.
pub(crate) const MAX_UNREAD: usize = 16 << 20;
/// A connection must say who it is within this time, and not pause for longer in the middle of a frame.
const PATIENCE: Duration = Duration::from_secs(10);

/// A machine that does not confirm what it was sent for this long is gone.
#[cfg(target_os = "linux")]
const SILENCE: Duration = Duration::from_secs(5);

/// The disk needs this many files beside the connections.
const OTHER_FILES: u64 = 64;

/// How many connections the system allows. Raises the limit of this process as far as it may.
fn max_connections() -> usize {
    let mut limit = 10_000;
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let raised = Rlimit { current: maximum, maximum };
        let allowed = if setrlimit(Resource::Nofile, raised).is_ok() { maximum } else { current };
        limit = allowed.unwrap_or(limit).saturating_sub(OTHER_FILES).min(100_000);
    }
    limit as usize
}

/// Closes a connection when the other machine has not answered for some seconds. Without this, the system
/// would try to reach it for many minutes, and this node would not connect again.
fn give_up_soon(_stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    {
        use rustix::net::sockopt;
        let _ = sockopt::set_socket_keepalive(_stream, true);
        let _ = sockopt::set_tcp_keepidle(_stream, SILENCE / 5);
        let _ = sockopt::set_tcp_keepintvl(_stream, SILENCE / 5);
        let _ = sockopt::set_tcp_user_timeout(_stream, SILENCE.as_millis() as u32);
    }
}

/// The connections of a node.
pub(crate) struct Network {
    poll: Poll,
    events: Events,
    listener: TcpListener,
    connections: HashMap<u64, Connection>,
    next_connection: u64,
    /// With more connections than this, those that have been idle for the longest time are closed.
    max_connections: usize,
    /// Connections from which more can be read.
    readable: HashSet<u64>,
    /// Connections of clients from which more can be read, when there is room for it.
    held: HashSet<u64>,
    /// At most this much is read from all clients together in the next [`wait`](Self::wait), or a little more.
    pub(crate) room: usize,
    /// Connections of clients that have begun a large frame, the earliest first.
    large: VecDeque<u64>,
    /// So many of them have their turn. The others wait.
    pub(crate) max_large: usize,
    /// Connections with output that was not sent yet.
    to_flush: HashSet<u64>,
    last_check: Instant,
    tls: Option<Tls>,
    /// Connections that could not be accepted or encrypted.
    refused: Reminder,
    /// Connections that were closed because there were too many.
    too_many: Reminder,
    /// Connects this node to the others, if they do not use TCP.
    pub(crate) transport: Option<Box<dyn Transport>>,
}

impl Network {
    /// Listens at an address.
    pub(crate) fn listen(address: SocketAddr, tls: Option<Tls>) -> io::Result<Network> {
        let poll = Poll::new()?;
        let mut listener = TcpListener::bind(address)?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        Ok(Network {
            poll,
            events: Events::with_capacity(1024),
            listener,
            connections: HashMap::default(),
            next_connection: FIRST_CONNECTION,
            max_connections: max_connections(),
            readable: HashSet::default(),
            held: HashSet::default(),
            room: usize::MAX,
            large: VecDeque::new(),
            max_large: 1,
            to_flush: HashSet::default(),
            last_check: Instant::now(),
            tls,
            refused: Reminder::default(),
            too_many: Reminder::default(),
            transport: None,
        })
    }

    /// Other threads end [`wait`](Self::wait) with this.
    pub(crate) fn waker(&self) -> io::Result<Arc<Waker>> {
        Ok(Arc::new(Waker::new(self.poll.registry(), WAKER)?))
    }

    pub(crate) fn local_address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Adds a connection to a node that the transport reaches.
    pub(crate) fn add_transported(&mut self, to: ReplicaID, address: String) -> u64 {
        self.insert(Stream::Transport(to, address), None)
    }

    /// The address to which the transport sends the output of a connection. Nothing if it is one by TCP.
    pub(crate) fn transport_address(&self, id: u64) -> Option<&String> {
        match &self.connections.get(&id)?.stream {
            Stream::Transport(_, address) => Some(address),
            Stream::Tcp(_) => None,
        }
    }

    /// Takes in what the transport has brought for a connection.
    pub(crate) fn arrive(&mut self, id: u64, bytes: &[u8]) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.input.extend(bytes);
        }
    }

    /// Adds a connection that this node has opened.
    pub(crate) fn add(&mut self, stream: std::net::TcpStream) -> io::Result<u64> {
        stream.set_nonblocking(true)?;
        let session = self.tls.as_ref().map(Tls::connect).transpose()?;
        let id = self.register(TcpStream::from_std(stream), session)?;
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.is_node = true;
        }
        Ok(id)
    }

    fn register(&mut self, mut stream: TcpStream, session: Option<TlsSession>) -> io::Result<u64> {
        let interest = Interest::READABLE | Interest::WRITABLE;
        let token = Token(self.next_connection as usize);
        stream.set_nodelay(true)?;
        give_up_soon(&stream);
        self.poll.registry().register(&mut stream, token, interest)?;
        Ok(self.insert(Stream::Tcp(stream), session))
    }

    fn insert(&mut self, stream: Stream, session: Option<TlsSession>) -> u64 {
        let id = self.next_connection;
        self.next_connection += 1;
        self.connections.insert(id, Connection::new(stream, session));
        id
    }

    /// The other side has said who it is.
    pub(crate) fn set_known(&mut self, id: u64, is_node: bool) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.is_known = true;
            connection.is_node |= is_node;
            connection.heard_at = Instant::now();
        }
    }

    pub(crate) fn is_known(&self, id: u64) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.is_known)
    }

    pub(crate) fn is_node(&self, id: u64) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.is_node)
    }

    /// Whether the other side may be a node. With encryption, it needs the certificate of one.
    pub(crate) fn may_be_node(&self, id: u64) -> bool {
        let session = self.connections.get(&id).and_then(|connection| connection.session.as_ref());
        session.is_none_or(|session| session.is_node())
    }

    /// The connections whose other side has said who it is.
    pub(crate) fn known(&self) -> Vec<u64> {
        let known = self.connections.iter().filter(|(_, connection)| connection.is_known);
        known.map(|(id, _)| *id).collect()
    }

    /// Where the other side of a connection is, for messages.
    pub(crate) fn describe(&self, id: u64) -> String {
        self.connections.get(&id).map_or("an unknown address".into(), Connection::describe)
    }

    /// The connections of clients whose requests have to wait.
    pub(crate) fn held(&self) -> Vec<u64> {
        self.held.iter().copied().filter(|id| self.is_known(*id)).collect()
    }

    /// How many connections there are.
    pub(crate) fn len(&self) -> usize {
        self.connections.len()
    }

    pub(crate) fn is_open(&self, id: u64) -> bool {
        self.connections.contains_key(&id)
    }

    /// How many bytes wait to be sent to a connection.
    pub(crate) fn unsent(&self, id: u64) -> usize {
        self.connections.get(&id).map_or(0, Connection::unsent)
    }

    /// The buffer for frames to a connection. [`flush`](Self::flush) sends it.
    pub(crate) fn output(&mut self, id: u64) -> Option<&mut Vec<u8>> {
        let connection = self.connections.get_mut(&id)?;
        self.to_flush.insert(id);
        Some(&mut connection.output)
    }

    pub(crate) fn close(&mut self, id: u64) {
        if let Some(mut connection) = self.connections.remove(&id)
            && let Stream::Tcp(stream) = &mut connection.stream
        {
            let _ = self.poll.registry().deregister(stream);
        }
        self.readable.remove(&id);
        self.held.remove(&id);
        self.large.retain(|other| *other != id);
        self.to_flush.remove(&id);
    }

    /// Waits until there is something to do, but no longer than this. Returns the connections from
    /// which something has arrived.
    pub(crate) fn wait(&mut self, timeout: Duration) -> io::Result<Vec<u64>> {
        if self.room > 0 {
            for id in take(&mut self.held) {
                if self.must_wait(id) {
                    self.held.insert(id);
                } else {
                    self.readable.insert(id);
                }
            }
        }
        let timeout = if self.readable.is_empty() { timeout } else { Duration::ZERO };
        #[cfg(unix)]
        let timeout = self.lend_thread(timeout);
        if let Err(error) = self.poll.poll(&mut self.events, Some(timeout))
            && error.kind() != ErrorKind::Interrupted
        {
            return Err(error);
        }
        let events = std::mem::replace(&mut self.events, Events::with_capacity(0));
        for event in &events {
            self.take_event(event);
        }
        self.events = events;
        if self.last_check.elapsed() > PATIENCE / 10 {
            self.close_silent();
            self.connections.values_mut().for_each(Connection::free_memory);
        }
        let mut arrived = Vec::new();
        for id in take(&mut self.readable) {
            if self.must_wait(id) {
                self.held.insert(id);
            } else if self.read(id) {
                arrived.push(id);
            }
        }
        Ok(arrived)
    }

    /// Lets the transport wait instead of this node, if it wants to. Returns how long there is still to wait.
    #[cfg(unix)]
    fn lend_thread(&mut self, timeout: Duration) -> Duration {
        let Some(transport) = &mut self.transport else { return timeout };
        let has_waited = transport.wait(std::os::fd::AsFd::as_fd(self.poll.registry()), timeout);
        if has_waited { Duration::ZERO } else { timeout }
    }

    fn take_event(&mut self, event: &Event) {
        match event.token() {
            LISTENER => self.accept(),
            WAKER => {}
            Token(id) => {
                let id = id as u64;
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    self.readable.insert(id);
                }
                let Some(connection) = self.connections.get_mut(&id) else { return };
                connection.is_closing |= event.is_read_closed();
                // An encrypted connection has output of its own.
                let has_output = connection.unsent() > 0 || connection.session.is_some();
                if event.is_writable() && has_output {
                    self.to_flush.insert(id);
                }
            }
        }
    }

    fn accept(&mut self) {
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => {
                    if self.connections.len() >= self.max_connections {
                        self.close_idlest();
                    }
                    let session = self.tls.as_ref().map(Tls::accept).transpose();
                    let result = session.and_then(|session| self.register(stream, session));
                    if let Err(error) = result {
                        self.refused.warn(&format!("cannot serve a connection: {error}"));
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => {
                    return self.refused.warn(&format!("cannot accept a connection: {error}"));
                }
            }
        }
    }

    /// Makes room for a new connection. Those of nodes stay.
    fn close_idlest(&mut self) {
        let clients = self.connections.iter().filter(|(_, connection)| !connection.is_node);
        let idlest = clients.min_by_key(|(_, connection)| connection.heard_at);
        if let Some(id) = idlest.map(|(id, _)| *id) {
            let limit = self.max_connections;
            self.too_many.warn(&format!(
                "closed an idle connection, because {limit} are open: raise the limit, see `ulimit -n`"
            ));
            self.close(id);
        }
    }

    /// Closes connections that do not say who they are, or that stop in the middle of a frame.
    fn close_silent(&mut self) {
        self.last_check = Instant::now();
        let mut silent = Vec::new();
        for (id, connection) in &self.connections {
            let is_tcp = matches!(connection.stream, Stream::Tcp(_));
            let is_waiting = is_tcp && (!connection.is_known || !connection.input.is_empty());
            // Perhaps the rest has arrived, but was not read yet.
            let is_held = connection.is_known && self.held.contains(id);
            let is_unread = is_held || self.readable.contains(id);
            if is_waiting && !is_unread && connection.heard_at.elapsed() > PATIENCE {
                silent.push(*id);
            }
        }
        for id in silent {
            self.close(id);
        }
    }

    /// Whether there is no room for requests of this connection.
    fn must_wait(&self, id: u64) -> bool {
        let Some(connection) = self.connections.get(&id) else { return false };
        if connection.is_paused {
            return self.room == 0 || connection.unsent() > MAX_UNREAD;
        }
        self.read_limit(id, connection) == 0
    }

    /// How many bytes may be read from a connection now. Greetings and messages of nodes never wait.
    fn read_limit(&self, id: u64, connection: &Connection) -> usize {
        if connection.is_node {
            return READ_AT_ONCE;
        }
        let has_turn = || self.large.iter().take(self.max_large).any(|other| *other == id);
        let most = match connection.large_frame {
            Some(length) if has_turn() => length,
            _ => SMALL_INPUT,
        };
        let limit = most.saturating_sub(connection.input.len()).min(READ_AT_ONCE);
        if self.room == 0 && connection.is_known {
            return limit.min(ALWAYS_READ.saturating_sub(connection.received));
        }
        limit
    }

    /// Reads what has arrived. Returns whether there is anything new, or frames that had to wait.
    fn read(&mut self, id: u64) -> bool {
        let Some(connection) = self.connections.get(&id) else { return false };
        let limit = self.read_limit(id, connection);
        let Some(connection) = self.connections.get_mut(&id) else { return false };
        if take(&mut connection.is_paused) {
            // More is read when those frames were taken in.
            self.readable.insert(id);
            return true;
        }
        let before = connection.input.len();
        let result = connection.read(limit);
        if connection.session.is_some() {
            // The other side may wait for an answer about the encryption.
            self.to_flush.insert(id);
        }
        if let Err(error) = &result
            && error.kind() == ErrorKind::InvalidData
        {
            let from = connection.describe();
            self.refused.warn(&format!("closed a connection from {from}: {error}"));
        }
        let has_news = connection.input.len() > before;
        if !connection.is_node {
            self.room = self.room.saturating_sub(connection.input.len() - before);
        }
        if has_news && connection.is_known {
            connection.received += connection.input.len() - before;
            connection.heard_at = Instant::now();
        }
        match result {
            // There may be more.
            Ok(read) if read == limit => {
                self.readable.insert(id);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // What has arrived before the end is still looked at.
            Ok(_) | Err(_) if has_news => {
                self.readable.insert(id);
            }
            Ok(_) | Err(_) => self.close(id),
        }
        has_news
    }

    /// What has arrived, to be looked through for [`frames`]. Give the buffer back with
    /// [`put_back`](Self::put_back).
    pub(crate) fn take_input(&mut self, id: u64) -> Vec<u8> {
        let Some(connection) = self.connections.get_mut(&id) else { return Vec::new() };
        let skipped = connection.to_skip.min(connection.input.len());
        connection.input.drain(..skipped);
        connection.to_skip -= skipped;
        take(&mut connection.input)
    }

    /// There is no room for a frame of this connection. [`wait`](Self::wait) returns it again when there is.
    pub(crate) fn pause(&mut self, id: u64) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.is_paused = true;
            self.readable.remove(&id);
            self.held.insert(id);
        }
    }

    /// Gives back the buffer of [`take_input`](Self::take_input), of which this much has been used. If that is more
    /// than it has, the rest is thrown away when it arrives.
    pub(crate) fn put_back(&mut self, id: u64, mut input: Vec<u8>, used: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.to_skip += used.saturating_sub(input.len());
        input.drain(..used.min(input.len()));
        if used > 0 && connection.large_frame.take().is_some() {
            self.large.retain(|other| *other != id);
            input.shrink_to(SMALL_INPUT);
        }
        if let Some((_, length)) = Frame::announced(&input)
            && HEADER + length > SMALL_INPUT
            && connection.is_known
            && !connection.is_node
            && connection.large_frame.is_none()
        {
            connection.large_frame = Some(HEADER + length);
            self.large.push_back(id);
        }
        connection.input = input;
    }

    /// Sends all output, as far as the connections take it.
    pub(crate) fn flush(&mut self) {
        let mut ids: Vec<u64> = self.to_flush.drain().collect();
        // Nodes come first. They can save while hundreds of clients get their replies.
        ids.sort_by_cached_key(|id| self.connections.get(id).is_none_or(|other| !other.is_node));
        for id in ids {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            if let Stream::Transport(to, address) = &connection.stream {
                let output = take(&mut connection.output);
                if let Some(transport) = &mut self.transport
                    && !output.is_empty()
                {
                    transport.send(*to, address, output);
                }
                continue;
            }
            if let Err(error) = connection.send() {
                log::debug!("lost a connection: {error}");
                self.close(id);
            }
        }
    }
}

/// The frames in a buffer, each with the place where it ends.
pub(crate) fn frames(buffer: &[u8]) -> impl Iterator<Item = Result<(Frame<'_>, usize), Malformed>> {
    let mut start = 0;
    std::iter::from_fn(move || match Frame::read(&buffer[start..]) {
        Ok(Some((frame, length))) => {
            start += length;
            Some(Ok((frame, start)))
        }
        Ok(None) => None,
        Err(malformed) => Some(Err(malformed)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frames::{Kind, write_frame};
    use std::io::Write;

    /// Moves the time at which something last arrived into the past.
    fn pause(network: &mut Network, id: u64) {
        let connection = network.connections.get_mut(&id).expect("an open connection");
        connection.heard_at = Instant::now().checked_sub(2 * PATIENCE).expect("a time before");
    }

    #[test]
    fn the_end_of_a_connection_is_noticed_if_it_arrives_with_the_last_bytes() -> io::Result<()> {
        let mut network = Network::listen(([127, 0, 0, 1], 0).into(), None)?;
        std::net::TcpStream::connect(network.local_address()?)?.write_all(b"last")?;
        while network.wait(PATIENCE)?.is_empty() {}
        network.set_known(FIRST_CONNECTION, false);
        assert_eq!(network.take_input(FIRST_CONNECTION), b"last");
        network.wait(PATIENCE)?;
        assert!(!network.is_open(FIRST_CONNECTION));
        Ok(())
    }

    #[test]
    fn large_frames_arrive_in_turns() -> io::Result<()> {
        let mut network = Network::listen(([127, 0, 0, 1], 0).into(), None)?;
        let mut frame = Vec::new();
        write_frame(&mut frame, Kind::Query, 1, |to| to.extend([0; SMALL_INPUT]));
        let (last_byte, beginning) = frame.split_last().expect("a frame");
        // Serves the connections until one of them has so many bytes.
        let serve = |network: &mut Network, id, bytes| -> io::Result<()> {
            while network.connections.get(&id).is_none_or(|other| other.input.len() < bytes) {
                for id in network.wait(PATIENCE)? {
                    let input = network.take_input(id);
                    network.set_known(id, false);
                    network.put_back(id, input, 0);
                }
            }
            Ok(())
        };
        let mut first = std::net::TcpStream::connect(network.local_address()?)?;
        first.write_all(beginning)?;
        serve(&mut network, FIRST_CONNECTION, beginning.len())?;
        let mut second = std::net::TcpStream::connect(network.local_address()?)?;
        second.write_all(&frame)?;
        serve(&mut network, FIRST_CONNECTION + 1, SMALL_INPUT)?;

        first.write_all(&[*last_byte])?;
        serve(&mut network, FIRST_CONNECTION, frame.len())?;
        assert_eq!(network.connections[&(FIRST_CONNECTION + 1)].input.len(), SMALL_INPUT);
        let input = network.take_input(FIRST_CONNECTION);
        network.put_back(FIRST_CONNECTION, input, frame.len());
        assert!(network.connections[&FIRST_CONNECTION].input.capacity() <= SMALL_INPUT);
        serve(&mut network, FIRST_CONNECTION + 1, frame.len())
    }

    #[test]
    fn a_large_frame_without_a_greeting_gets_no_turn_and_its_connection_is_closed() -> io::Result<()>
    {
        let mut network = Network::listen(([127, 0, 0, 1], 0).into(), None)?;
        let mut frame = Vec::new();
        write_frame(&mut frame, Kind::Hello, 0, |to| to.extend([0; SMALL_INPUT]));
        let mut stranger = std::net::TcpStream::connect(network.local_address()?)?;
        stranger.write_all(&frame)?;
        while network.held.is_empty() {
            for id in network.wait(PATIENCE)? {
                let input = network.take_input(id);
                network.put_back(id, input, 0);
                assert!(network.large.is_empty());
            }
        }
        pause(&mut network, FIRST_CONNECTION);
        network.close_silent();
        assert!(!network.is_open(FIRST_CONNECTION));
        Ok(())
    }

    #[test]
    fn a_connection_may_pause_between_frames_but_not_within_one() -> io::Result<()> {
        let mut network = Network::listen(([127, 0, 0, 1], 0).into(), None)?;
        let mut client = std::net::TcpStream::connect(network.local_address()?)?;
        while network.connections.is_empty() {
            network.wait(PATIENCE)?;
        }
        network.set_known(FIRST_CONNECTION, false);
        pause(&mut network, FIRST_CONNECTION);
        network.close_silent();
        assert!(network.is_open(FIRST_CONNECTION), "it was idle");

        client.write_all(b"the beginning of a frame")?;
        while network.wait(PATIENCE)?.is_empty() {}
        network.close_silent();
        assert!(network.is_open(FIRST_CONNECTION), "the rest may be on its way");

        pause(&mut network, FIRST_CONNECTION);
        network.close_silent();
        assert!(!network.is_open(FIRST_CONNECTION), "the rest does not arrive");
        Ok(())
    }
}
