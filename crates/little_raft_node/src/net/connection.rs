//! One connection of a node: plain, encrypted, within the process, or through a transport.

use crate::net::pipe::Pipe;
use crate::net::tls::{Tls, TlsSession};
use little_raft_logic::config::Timeouts;
use little_raft_logic::proto::frame::{FREE_INPUT, is_tls};
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use std::io::{self, ErrorKind, Read, Write};
use std::net::ToSocketAddrs;
use std::time::Instant;

/// At most this much is read from one connection before the others have their turn.
pub(crate) const READ_AT_ONCE: usize = 1 << 20;
/// Most requests and replies that arrive together have fewer bytes.
const FIRST_READ: usize = 8 << 10;

/// One connection, with its buffers.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    /// The encryption, if there is one.
    pub(crate) session: Option<Box<TlsSession>>,
    pub(crate) input: Vec<u8>,
    /// So many of the next bytes of the input are thrown away.
    pub(crate) to_skip: usize,
    /// More is read only while the input has fewer bytes.
    pub(crate) input_limit: usize,
    pub(crate) output: Vec<u8>,
    /// How much of the output has been sent.
    sent: usize,
    /// The latest `Change::Unsent`.
    pub(crate) reported_unsent: usize,
    /// It was accepted, and the server does not know that yet.
    pub(crate) is_new: bool,
    /// The other side has said who it is.
    pub(crate) is_known: bool,
    /// The other side is a node of the cluster.
    pub(crate) is_node: bool,
    /// An event has said that the other side sends no more.
    pub(crate) is_closing: bool,
    /// When something last arrived. Before the other side has said who it is, this is when it
    /// connected.
    pub(crate) heard_at: Instant,
    /// Since when output has waited, and none of it has left.
    pub(crate) stalled_at: Option<Instant>,
}

/// How the other side is reached.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(TcpStream),
    /// Between a node and a client in the same process.
    Pipe(Pipe),
    /// A thread dials it.
    Dialing,
    /// By the transport. The text says where it is.
    Transport(String),
}

/// Reads from an encrypted connection.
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
    pub(crate) fn new(stream: Stream, session: Option<TlsSession>) -> Connection {
        Connection {
            is_node: !matches!(stream, Stream::Tcp(_) | Stream::Pipe(_)),
            is_new: false,
            reported_unsent: 0,
            stream,
            session: session.map(Box::new),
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

    /// Takes over a stream that a client has dialed. Its events have this token.
    pub(crate) fn open(
        stream: std::net::TcpStream, tls: Option<&Tls>, registry: &Registry, token: Token,
    ) -> io::Result<Connection> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let mut stream = TcpStream::from_std(stream);
        let session = tls.map(Tls::connect).transpose()?;
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        Ok(Connection::new(Stream::Tcp(stream), session))
    }

    /// Reads what a node has sent to a client. Returns whether there may be more.
    pub(crate) fn receive(&mut self) -> io::Result<bool> {
        let before = self.input.len();
        let result = self.read(READ_AT_ONCE);
        let has_news = self.input.len() > before;
        if has_news {
            self.heard_at = Instant::now();
        }
        if !self.is_known && is_tls(&self.input) {
            let error = "the node uses TLS, and this client has no certificate";
            return Err(io::Error::other(error));
        }
        match result {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            // What has arrived before the end is looked at first.
            _ if has_news => Ok(true),
            Ok(_) => Err(io::Error::other("it has closed the connection")),
            Err(error) => Err(error),
        }
    }

    /// Reads what has arrived, up to a limit. Returns how much that is.
    pub(crate) fn read(&mut self, limit: usize) -> io::Result<usize> {
        let stream = match &mut self.stream {
            Stream::Tcp(stream) => &*stream,
            Stream::Pipe(pipe) => return pipe.take(limit as u64).read_to_end(&mut self.input),
            Stream::Dialing | Stream::Transport(_) => return Err(ErrorKind::WouldBlock.into()),
        };
        match &mut self.session {
            None if self.is_closing || !cfg!(target_os = "linux") => {
                stream.take(limit as u64).read_to_end(&mut self.input)
            }
            None => read_what_is_there(stream, limit, &mut self.input),
            Some(session) => {
                let encrypted = Encrypted { session, stream };
                encrypted.take(limit as u64).read_to_end(&mut self.input)
            }
        }
    }

    /// How many bytes wait to be sent.
    pub(crate) fn unsent(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Gives back the memory that a large call or answer of a client has needed.
    pub(crate) fn free_memory(&mut self) {
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.is_empty() && buffer.capacity() > FIRST_READ && !self.is_node {
                *buffer = Vec::new();
            }
        }
    }

    /// Where the other side is, for messages.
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

    /// Sends the output, as far as the other side takes it.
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
        if self.sent > self.output.len() / 2 {
            self.output.drain(..self.sent);
            self.sent = 0;
        }
        if self.unsent() > 0 {
            self.stalled_at.get_or_insert_with(Instant::now);
        } else if !self.is_node && self.output.capacity() > READ_AT_ONCE {
            self.output = Vec::new();
        }
        Ok(())
    }
}

/// Like `read_to_end`, but with one system call if little has arrived. On Linux, a read that
/// does not fill its buffer has taken everything, see epoll(7). Then this ends with `WouldBlock`,
/// as the next read would.
fn read_what_is_there(
    mut stream: &TcpStream, limit: usize, input: &mut Vec<u8>,
) -> io::Result<usize> {
    let mut buffer = [0; FIRST_READ];
    let wanted = limit.min(FIRST_READ);
    let read = stream.read(&mut buffer[..wanted])?;
    input.extend(&buffer[..read]);
    if read > 0 && read < wanted {
        return Err(ErrorKind::WouldBlock.into());
    }
    let more = stream.take((limit - read) as u64).read_to_end(input)?;
    Ok(read + more)
}

/// Connects to the first address of a name that answers.
pub(crate) fn connect(address: &str) -> io::Result<std::net::TcpStream> {
    let mut result = Err(io::Error::other("the name has no address"));
    for address in address.to_socket_addrs()? {
        result = std::net::TcpStream::connect_timeout(&address, Timeouts::DEFAULT.connect);
        if result.is_ok() {
            break;
        }
    }
    result
}
