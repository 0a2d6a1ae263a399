//! The sending side. The connection to each peer has one thread that writes messages and
//! reconnects, and one that reads the peer's reports.

use super::peers::Peers;
use super::{ALIVE, MAGIC, NEWEST_VERSION, NO_COMMON_VERSION, OLDEST_VERSION, STREAMING, TIMEOUT};
use crate::Remote;
use crate::encoding::{BATCH_BYTES, MAX_MESSAGE_BYTES, encoded_size};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, select};
use little_raft::{Hint, Message, ReplicaID};
use little_raft_disk::encoding;
use little_raft_protocol::split_message;
use serde::Serialize;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// We drop messages while this many are waiting, and Raft sends their content again. The leader has
/// no more entries than this in flight, so it only happens if the peer has stopped reading.
const MAX_QUEUED: usize = 4096;
/// The first retry comes quickly, because a refused connection is how we learn that a leader is down.
const MIN_BACKOFF: Duration = Duration::from_millis(2);
/// Shorter than an election timeout, so that a peer that comes back hears its leader in time.
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// The queue of messages to one peer. Dropping it stops the threads that serve the queue.
pub(super) struct Link<T, D> {
    queue: Sender<Message<T, D>>,
}

struct Writer<T, D> {
    to: ReplicaID,
    peers: Arc<Peers<T, D>>,
    queue: Receiver<Message<T, D>>,
    remote: Remote<T, D>,
}

impl<T: Serialize + Send + Sync + 'static, D: Serialize + Send + 'static> Link<T, D> {
    pub(super) fn start(to: ReplicaID, peers: Arc<Peers<T, D>>, remote: Remote<T, D>) -> Self {
        let (sender, queue) = bounded(MAX_QUEUED);
        thread::spawn(move || Writer { to, peers, queue, remote }.run());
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
        let from = self.peers.identity.replica;
        let to = self.to;
        let mut backoff = MIN_BACKOFF;
        let mut has_warned = false;
        loop {
            match self.connect() {
                Ok(stream) => {
                    backoff = MIN_BACKOFF;
                    has_warned = false;
                    self.remote.hint(Hint::Reconnected(to));
                    self.serve(&stream);
                }
                Err(error) => {
                    if error.kind() == ErrorKind::ConnectionRefused {
                        self.remote.hint(Hint::Down(to));
                    }
                    backoff = MAX_BACKOFF.min(2 * backoff);
                    // A quick restart is not worth a warning, and an outage is worth only one.
                    let is_lasting = backoff == MAX_BACKOFF || error.kind() == ErrorKind::TimedOut;
                    if is_lasting && !self.may_be_member() && self.peers.forget_if_unused(to) {
                        return log::info!(
                            "replica {from} has stopped dialing {to}, which left the cluster"
                        );
                    }
                    if is_lasting && !has_warned {
                        has_warned = true;
                        let addresses = self.peers.addresses_of(to).join(" or ");
                        log::warn!("replica {from} cannot reach {to} at {addresses}: {error}");
                    }
                }
            }
            // Wait before we reconnect, and stop for good if the link is dropped in the meantime.
            if self.discard_for(backoff) == RecvTimeoutError::Disconnected {
                return;
            }
        }
    }

    /// Whether the peer might be a member. While we are still loading our log or waiting to be
    /// added, we don't know the members yet, and have to assume that it is.
    fn may_be_member(&self) -> bool {
        let Some(status) = self.remote.status() else { return true };
        let members = status.membership.members();
        members.is_empty() || members.contains(&self.to)
    }

    /// Waits for `time`, dropping all messages in the meantime. They would be stale by the time we
    /// have reconnected. Returns what ended the wait: `Timeout` normally, or `Disconnected` if the
    /// link was dropped.
    fn discard_for(&self, time: Duration) -> RecvTimeoutError {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            if let Err(end) = self.queue.recv_deadline(deadline) {
                return end;
            }
        }
        RecvTimeoutError::Timeout
    }

    /// Tries the peer's addresses in order, and returns the first connection whose handshake
    /// succeeds.
    fn connect(&self) -> io::Result<TcpStream> {
        let mut connected = Err(io::Error::other("it has no address"));
        for address in self.peers.addresses_of(self.to) {
            connected = connected.or_else(|_| self.connect_to(&address));
        }
        connected
    }

    fn connect_to(&self, address: &str) -> io::Result<TcpStream> {
        let mut connected = Err(io::Error::other("the host name does not resolve to any address"));
        for address in address.to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
        }
        let mut stream = connected?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let handshake = encode(&self.peers.handshake(self.to))?;
        stream.write_all(&[&MAGIC[..], &[OLDEST_VERSION, NEWEST_VERSION], &handshake].concat())?;
        let error = match read_report(&stream) {
            Some(OLDEST_VERSION..=NEWEST_VERSION) => return Ok(stream),
            Some(NO_COMMON_VERSION) => {
                "it has no protocol version in common with this release: upgrade the older side, \
                 one release at a time"
            }
            _ => {
                "the process at that address is not responding, or is not the expected replica of \
                 this cluster"
            }
        };
        Err(io::Error::other(error))
    }

    /// Writes messages until the connection fails, or the link is dropped.
    fn serve(&self, stream: &TcpStream) {
        // Nothing is ever sent on this channel. The thread that reads the reports drops the sender
        // when the connection fails, which wakes the loop below even if it has nothing to write.
        let (close_on_drop, closed) = bounded::<()>(0);
        thread::scope(|scope| {
            scope.spawn(|| {
                self.listen(stream);
                // This also interrupts a blocked write.
                let _ = stream.shutdown(Shutdown::Both);
                drop(close_on_drop);
            });
            loop {
                let next = select! {
                    recv(self.queue) -> message => message.ok(),
                    recv(closed) -> _ => None,
                };
                let Some(message) = next else { break };
                if self.write(stream, message).is_err() {
                    break;
                }
            }
            let _ = stream.shutdown(Shutdown::Both);
        });
    }

    fn write(&self, mut stream: &TcpStream, message: Message<T, D>) -> io::Result<()> {
        for part in split_message(message, BATCH_BYTES, encoded_size) {
            match encode(&part) {
                Ok(frame) => stream.write_all(&frame)?,
                Err(error) => log::error!("dropped a message to replica {}: {error}", self.to),
            }
        }
        Ok(())
    }

    /// Reads the peer's reports until it closes the connection, goes silent or sends garbage.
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

/// Reads one report from the peer. Returns `None` if the connection is closed or the read times
/// out.
fn read_report(mut stream: &TcpStream) -> Option<u8> {
    let mut report = [0];
    stream.read_exact(&mut report).ok()?;
    Some(report[0])
}

/// Encodes a value as a frame, with its length in front.
fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    // The four zeros leave room for the length.
    let mut frame = encoding::encode(&([0u8; 4], message)).map_err(io::Error::other)?;
    let length = frame.len() - 4;
    if length > MAX_MESSAGE_BYTES {
        let error = format!(
            "it is {length} bytes long, but the limit is 1 GiB for a snapshot, or for transitions \
             that are proposed together"
        );
        return Err(io::Error::other(error));
    }
    frame[..4].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(frame)
}
