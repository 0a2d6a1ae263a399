//! The connection to one peer: a thread that writes, and one that hears what comes back.

use super::{ALIVE, MAX_MESSAGE, STREAMING, TIMEOUT, handshake};
use crate::Remote;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, select};
use little_raft::{Hint, Message, ReplicaID};
use serde::Serialize;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::thread;
use std::time::{Duration, Instant};

/// Further messages are dropped while so many wait. Raft sends their content again.
const MAX_QUEUED: usize = 4096;
const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// The way to one peer. Dropping it ends its threads.
pub(super) struct Link<T, D> {
    queue: Sender<Message<T, D>>,
}

struct Writer<T, D> {
    from: ReplicaID,
    to: ReplicaID,
    address: String,
    queue: Receiver<Message<T, D>>,
    remote: Remote<T, D>,
}

impl<T: Serialize + Send + Sync + 'static, D: Serialize + Send + 'static> Link<T, D> {
    pub(super) fn start(
        from: ReplicaID, to: ReplicaID, address: String, remote: Remote<T, D>,
    ) -> Self {
        let (sender, queue) = bounded(MAX_QUEUED);
        thread::spawn(move || Writer { from, to, address, queue, remote }.run());
        Link { queue: sender }
    }
}

impl<T, D> Link<T, D> {
    pub(super) fn send(&self, message: Message<T, D>) {
        let _ = self.queue.try_send(message);
    }
}

impl<T: Serialize + Send + Sync, D: Serialize + Send> Writer<T, D> {
    fn run(&self) {
        let Writer { from, to, address, .. } = self;
        let mut backoff = MIN_BACKOFF;
        loop {
            match self.connect() {
                Ok(stream) => {
                    backoff = MIN_BACKOFF;
                    self.serve(&stream);
                }
                Err(error) => {
                    if error.kind() == ErrorKind::ConnectionRefused {
                        self.remote.hint(Hint::Down(*to));
                    }
                    // Once for each outage, and only if it lasts.
                    if backoff < MAX_BACKOFF && 2 * backoff >= MAX_BACKOFF {
                        log::warn!("replica {from} cannot reach {to} at {address}: {error}");
                    }
                    backoff = MAX_BACKOFF.min(2 * backoff);
                }
            }
            if self.discard_for(backoff) == RecvTimeoutError::Disconnected {
                return;
            }
        }
    }

    /// Drops the messages of this time: they would be stale when there is a connection again.
    fn discard_for(&self, time: Duration) -> RecvTimeoutError {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            if let Err(end) = self.queue.recv_deadline(deadline) {
                return end;
            }
        }
        RecvTimeoutError::Timeout
    }

    /// Opens a connection that the peer has accepted, at the first of its addresses that works.
    fn connect(&self) -> io::Result<TcpStream> {
        let mut connected = Err(io::Error::other("the name has no address"));
        for address in self.address.to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
        }
        let mut stream = connected?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&handshake(self.from, self.to))?;
        if read_report(&stream) != Some(ALIVE) {
            return Err(io::Error::other("what listens there is not that replica"));
        }
        Ok(stream)
    }

    /// Writes messages until the connection fails, or the link is dropped.
    fn serve(&self, stream: &TcpStream) {
        let (is_open, closed) = bounded::<()>(0);
        thread::scope(|scope| {
            scope.spawn(|| {
                self.listen(stream);
                // This also ends a write that is blocked.
                let _ = stream.shutdown(Shutdown::Both);
                drop(is_open);
            });
            loop {
                let next = select! {
                    recv(self.queue) -> message => message.ok(),
                    recv(closed) -> _ => None,
                };
                let Some(message) = next else { break };
                if self.write(stream, &message).is_err() {
                    break;
                }
            }
            let _ = stream.shutdown(Shutdown::Both);
        });
    }

    fn write(&self, mut stream: &TcpStream, message: &Message<T, D>) -> io::Result<()> {
        match encode(message) {
            Ok(frame) => stream.write_all(&frame),
            Err(error) => {
                log::error!("dropped a message to replica {}: {error}", self.to);
                Ok(())
            }
        }
    }

    /// Takes in the peer's reports, until it closes the connection, falls silent or sends nonsense.
    fn listen(&self, stream: &TcpStream) {
        loop {
            match read_report(stream) {
                Some(ALIVE) => {}
                Some(STREAMING) => self.remote.hint(Hint::Streaming(self.to)),
                _ => return,
            }
        }
    }
}

/// The next byte from the peer. `None` if the connection has ended, or is silent.
fn read_report(mut stream: &TcpStream) -> Option<u8> {
    let mut report = [0];
    stream.read_exact(&mut report).ok()?;
    Some(report[0])
}

/// A message with its length in front.
fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut frame = postcard::to_extend(message, vec![0; 4]).map_err(io::Error::other)?;
    let length = frame.len() - 4;
    if length > MAX_MESSAGE {
        let error =
            format!("it has {length} bytes, and the limit is 1 GiB: make the state smaller");
        return Err(io::Error::other(error));
    }
    frame[..4].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(frame)
}
