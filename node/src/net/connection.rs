//! A single connection and its buffers. It can be plain TCP, TLS, an in-process pipe, or a stream
//! of a user's transport. Both nodes and clients use this.

use crate::net::pipe::Pipe;
use crate::net::tls::{Tls, TlsSession};
use little_raft_node_logic::config::Timeouts;
use little_raft_node_logic::metrics::Traffic;
use little_raft_node_logic::proto::frame::{FREE_INPUT, is_tls};
use little_raft_node_logic::time::Warning;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use std::io::{self, ErrorKind, Read, Write};
use std::net::ToSocketAddrs;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// We read at most this much from one connection before giving the others a turn. The value is
/// arbitrary.
pub(crate) const READ_AT_ONCE: usize = 1 << 20;
/// A client's buffers may keep this much capacity while they are empty. The value is arbitrary.
const KEPT_BUFFER: usize = 8 << 10;

/// One connection, with its buffers.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    /// The TLS session, if the connection is encrypted.
    pub(crate) session: Option<Box<TlsSession>>,
    /// Set once we know that the other side is a member.
    pub(crate) traffic: Option<Traffic>,
    pub(crate) input: Vec<u8>,
    /// How many upcoming bytes of input to discard, because the server has skipped the rest of a
    /// frame.
    pub(crate) to_skip: usize,
    /// We stop reading once `input` holds this many bytes. This is how the server applies
    /// backpressure.
    pub(crate) input_limit: usize,
    pub(crate) output: Vec<u8>,
    /// How many bytes at the start of `output` have already been sent.
    sent: usize,
    /// The value of the last `Change::Unsent` that we reported, so that we only report changes.
    pub(crate) reported_unsent: usize,
    /// We have accepted the connection, but not told the server about it yet.
    pub(crate) is_new: bool,
    /// The other side has sent its handshake.
    pub(crate) is_known: bool,
    /// We treat the other side as a peer, because we dialed it, it came through a custom transport,
    /// or its handshake is from a member. Having the certificate of a node is not enough.
    pub(crate) is_peer: bool,
    /// The poller has reported that the other side closed its end.
    pub(crate) is_closing: bool,
    /// When bytes last arrived. Until the handshake is complete, this stays at the time of
    /// connecting, so that nobody can keep the connection open by trickling bytes.
    pub(crate) heard_at: Instant,
    /// If output is waiting and the other side is not accepting any of it, when that started.
    pub(crate) stalled_at: Option<Instant>,
}

/// How the other side is reached.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(TcpStream),
    /// Between a node and a client in the same process.
    Pipe(Pipe),
    /// A thread is still establishing the connection.
    Dialing,
    /// Through the user's transport. The string describes the other side, for messages.
    Transport(String),
}

/// A TCP stream that [`connect`] has opened. The TLS handshake has not begun yet.
#[derive(Debug)]
pub(crate) struct Dialed {
    pub(crate) stream: TcpStream,
    pub(crate) session: Option<Box<TlsSession>>,
    /// When we began to connect, after the lookup and after any IP addresses that did not respond.
    pub(crate) began: Instant,
}

/// Adapts a TLS session and its socket to `Read`.
struct Encrypted<'a> {
    session: &'a mut TlsSession,
    stream: &'a TcpStream,
}

impl Read for Encrypted<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.session.read(&mut self.stream, to)
    }
}

impl Connection {
    pub(crate) fn new(stream: Stream, session: Option<Box<TlsSession>>) -> Connection {
        Connection {
            // We only dial peers, and a transport is meant for peers too, so both count as nodes
            // from the start. A TCP stream could come from anybody. `Network` sets this flag later
            // if we dialed the stream ourselves, or once the server recognizes a member on it.
            is_peer: !matches!(stream, Stream::Tcp(_) | Stream::Pipe(_)),
            is_new: false,
            reported_unsent: 0,
            stream,
            session,
            traffic: None,
            input: Vec::new(),
            to_skip: 0,
            input_limit: FREE_INPUT,
            output: Vec::new(),
            sent: 0,
            is_known: false,
            is_closing: false,
            heard_at: Instant::now(),
            stalled_at: None,
        }
    }

    /// Wraps a stream that a client has dialed, and registers it for events under `token`.
    pub(crate) fn open(
        dialed: Dialed, registry: &Registry, token: Token,
    ) -> io::Result<Connection> {
        let Dialed { mut stream, session, .. } = dialed;
        stream.set_nodelay(true)?;
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        Ok(Connection::new(Stream::Tcp(stream), session))
    }

    /// On a client, reads what the node has sent. Returns true if there may be more.
    pub(crate) fn receive(&mut self) -> io::Result<bool> {
        let before = self.input.len();
        let result = self.read(READ_AT_ONCE);
        let has_news = self.input.len() > before;
        if has_news {
            self.heard_at = Instant::now();
        }
        if !self.is_known && is_tls(&self.input) {
            let error = "the node uses TLS, but this client has no certificate";
            return Err(io::Error::other(error));
        }
        match result {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            // Let the caller process what arrived before the connection closed. The next call
            // reports the error.
            _ if has_news => Ok(true),
            Ok(_) => Err(io::Error::other("it closed the connection")),
            Err(error) => Err(error),
        }
    }

    /// Appends up to `limit` bytes to `input`, and returns how many. Bytes may have been appended
    /// even if this fails, in particular with `WouldBlock`.
    pub(crate) fn read(&mut self, limit: usize) -> io::Result<usize> {
        let stream = match &mut self.stream {
            Stream::Tcp(stream) => &*stream,
            Stream::Pipe(pipe) => return pipe.take(limit as u64).read_to_end(&mut self.input),
            Stream::Dialing | Stream::Transport(_) => return Err(ErrorKind::WouldBlock.into()),
        };
        match &mut self.session {
            // `read_what_is_there` stops after a short read, so it would miss the end of the
            // stream. If the other side has already closed, no further event would tell us about
            // that.
            #[cfg(target_os = "linux")]
            None if !self.is_closing => read_what_is_there(stream, limit, &mut self.input),
            None => stream.take(limit as u64).read_to_end(&mut self.input),
            Some(session) => {
                let encrypted = Encrypted { session, stream };
                encrypted.take(limit as u64).read_to_end(&mut self.input)
            }
        }
    }

    /// How many bytes are waiting to be sent.
    pub(crate) fn unsent(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Whether it is worth calling [`send`](Self::send) when the socket has room again. TLS may
    /// have buffered output even if we have none.
    pub(crate) fn may_have_output(&self) -> bool {
        self.unsent() > 0 || self.session.is_some()
    }

    /// Frees a client's buffers if a large request or reply has made them grow and they are empty
    /// now.
    pub(crate) fn free_memory(&mut self) {
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.is_empty() && buffer.capacity() > KEPT_BUFFER && !self.is_peer {
                *buffer = Vec::new();
            }
        }
    }

    /// Describes the other side, for log messages.
    pub(crate) fn describe(&self) -> String {
        match &self.stream {
            Stream::Tcp(stream) => match stream.peer_addr() {
                Ok(address) => address.to_string(),
                Err(_) => "an unknown address".into(),
            },
            Stream::Pipe(_) => "a client in this process".into(),
            Stream::Dialing => "an unknown address".into(),
            Stream::Transport(remote) => remote.clone(),
        }
    }

    /// Writes as much of the output as the other side accepts.
    pub(crate) fn send(&mut self) -> io::Result<()> {
        if let (Stream::Tcp(stream), Some(session)) = (&mut self.stream, &mut self.session)
            && let Err(error) = session.flush(stream)
            && error.kind() != ErrorKind::WouldBlock
        {
            return Err(error);
        }
        while self.sent < self.output.len() {
            let output = &self.output[self.sent..];
            let result = match (&mut self.stream, &mut self.session) {
                (Stream::Tcp(stream), None) => stream.write(output),
                (Stream::Tcp(stream), Some(session)) => session.write(stream, output),
                (Stream::Pipe(pipe), _) => pipe.write(output),
                (Stream::Dialing | Stream::Transport(_), _) => return Ok(()),
            };
            match result {
                Ok(written) => {
                    self.sent += written;
                    self.stalled_at = None;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        // Removing the sent bytes moves all the others, so wait until they are more than half of
        // the buffer. That keeps the total cost linear.
        if self.sent > self.output.len() / 2 {
            self.output.drain(..self.sent);
            self.sent = 0;
        }
        if self.unsent() > 0 {
            self.stalled_at.get_or_insert_with(Instant::now);
        } else if !self.is_peer && self.output.capacity() > READ_AT_ONCE {
            self.output = Vec::new();
        }
        Ok(())
    }
}

/// Like `read_to_end`, but saves a system call when only a little has arrived. On Linux, a read
/// that does not fill its buffer has drained the socket (see epoll(7)), so we can return
/// `WouldBlock` right away instead of reading again to get it.
#[cfg(target_os = "linux")]
fn read_what_is_there(stream: &TcpStream, limit: usize, input: &mut Vec<u8>) -> io::Result<usize> {
    /// Even an entry with two hundred small commands fits, so one system call is usually enough.
    const FIRST_READ: usize = 64 << 10;
    let mut buffer = [std::mem::MaybeUninit::uninit(); FIRST_READ];
    let wanted = limit.min(FIRST_READ);
    let (arrived, _) = rustix::io::read(stream, &mut buffer[..wanted])?;
    let read = arrived.len();
    input.extend_from_slice(arrived);
    if read > 0 && read < wanted {
        return Err(ErrorKind::WouldBlock.into());
    }
    let more = stream.take((limit - read) as u64).read_to_end(input)?;
    Ok(read + more)
}

/// Resolves `address`, and connects to the first of its IP addresses that responds. This blocks.
pub(crate) fn connect(address: &str, tls: Option<&Tls>) -> io::Result<Dialed> {
    let mut result = Err(io::Error::other("the host name does not resolve to any address"));
    let mut began = Instant::now();
    let sockets = address.to_socket_addrs();
    warn_if_slow(address, began.elapsed());
    for socket in sockets? {
        began = Instant::now();
        result = std::net::TcpStream::connect_timeout(&socket, Timeouts::DEFAULT.connect);
        if result.is_ok() {
            break;
        }
    }
    let stream = result?;
    stream.set_nonblocking(true)?;
    let session = tls.map(|tls| tls.connect(address)).transpose()?;
    Ok(Dialed { stream: TcpStream::from_std(stream), session, began })
}

/// Without this warning, a slow lookup would look as if the other side were not responding.
fn warn_if_slow(address: &str, lookup: Duration) {
    static SLOW: LazyLock<(Instant, Mutex<Warning>)> =
        LazyLock::new(|| (Instant::now(), Mutex::default()));
    let (began, warning) = &*SLOW;
    if lookup > Timeouts::DEFAULT.connect
        && let Ok(mut warning) = warning.try_lock()
    {
        let text = format!("looking up {address} took {lookup:.1?}: check the name servers");
        warning.warn(began.elapsed(), &text);
    }
}
