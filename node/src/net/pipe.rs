//! Connections between a node and the clients in its own process.
//!
//! A [`Pipe`] behaves like a nonblocking socket, so the node and the client treat it like any other
//! connection. In particular it has a bounded buffer: when the node stops reading, the client
//! cannot write, and backpressure works as it does over TCP. Unlike a port on the loopback
//! interface, no other process can connect to it.

use crate::net::transport::AcceptedIDs;
use crossbeam_channel::Sender;
use little_raft_node_logic::proto::frame::ConnectionID;
use mio::Waker;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How many bytes can be buffered in each direction, which is roughly what a socket buffers.
const CAPACITY: usize = 256 << 10;

/// What a pipe tells the node.
#[derive(Debug)]
pub(crate) enum PipeEvent {
    /// A client has connected, and this is the node's end.
    Accepted(ConnectionID, Pipe),
    /// The node's end may have become readable or writable.
    Ready(ConnectionID),
}

/// Opens pipes to one node.
#[derive(Clone, Debug)]
pub(crate) struct PipeDialer {
    pub(super) ids: AcceptedIDs,
    pub(super) events: Sender<PipeEvent>,
    pub(super) waker: Arc<Waker>,
}

impl PipeDialer {
    /// Connects a client. The pipe uses `waker` to wake the client's I/O thread.
    pub(crate) fn dial(&self, waker: Arc<Waker>) -> io::Result<Pipe> {
        let id = self.ids.next();
        let requests = Arc::<Buffer>::default();
        let replies = Arc::<Buffer>::default();
        let other_end = OtherEnd::Client(waker);
        let at_node = Pipe { input: requests.clone(), output: replies.clone(), other_end };
        self.tell(PipeEvent::Accepted(id, at_node))?;
        Ok(Pipe { input: replies, output: requests, other_end: OtherEnd::Node(self.clone(), id) })
    }

    fn tell(&self, event: PipeEvent) -> io::Result<()> {
        self.events.send(event).map_err(|_| io::Error::other("it has stopped"))?;
        self.waker.wake()
    }
}

/// One end of a two-way byte stream.
#[derive(Debug)]
pub(crate) struct Pipe {
    input: Arc<Buffer>,
    output: Arc<Buffer>,
    other_end: OtherEnd,
}

#[derive(Debug)]
enum OtherEnd {
    Client(Arc<Waker>),
    Node(PipeDialer, ConnectionID),
}

#[derive(Debug, Default)]
struct Buffer(Mutex<Contents>);

#[derive(Debug, Default)]
struct Contents {
    bytes: VecDeque<u8>,
    /// The end that writes these bytes was dropped.
    is_closed: bool,
}

impl Buffer {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OtherEnd {
    /// Waking only fails if the other end is gone, which our next read will notice anyway.
    fn wake(&self) {
        let _ = match self {
            OtherEnd::Client(waker) => waker.wake(),
            OtherEnd::Node(node, id) => node.tell(PipeEvent::Ready(*id)),
        };
    }
}

// Like epoll's, our events are edge-triggered: the other end is woken when a buffer stops being
// empty or full, and must then go on until it gets `WouldBlock`.
impl Read for Pipe {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let mut input = self.input.lock();
        if input.bytes.is_empty() && !input.is_closed {
            return Err(ErrorKind::WouldBlock.into());
        }
        let was_full = input.bytes.len() == CAPACITY;
        let read = input.bytes.read(to)?;
        drop(input);
        if was_full {
            self.other_end.wake();
        }
        Ok(read)
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut output = self.output.lock();
        let room = CAPACITY - output.bytes.len();
        if room == 0 {
            return Err(ErrorKind::WouldBlock.into());
        }
        let written = output.bytes.write(&bytes[..room.min(bytes.len())])?;
        drop(output);
        if room == CAPACITY {
            self.other_end.wake();
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.output.lock().is_closed = true;
        self.other_end.wake();
    }
}
