//! The receiving side: one thread accepts connections, and each connection gets a thread that reads
//! from it.

use super::peers::Peers;
use super::{ALIVE, Handshake, MAGIC, STREAMING, TIMEOUT};
use super::{NEWEST_VERSION, NO_COMMON_VERSION, OLDEST_VERSION};
use crate::encoding::{MAX_MESSAGE_BYTES, STACK_BYTES};
use crate::{Identity, Remote};
use little_raft::{Hint, Message, ReplicaID};
use little_raft_disk::encoding::{self, MAX_DEPTH};
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// We close any connections beyond this number right away, so that we don't run out of threads or
/// file descriptors.
const MAX_CONNECTIONS: usize = 128;
/// Ample for the addresses of a few hundred replicas.
const MAX_HANDSHAKE_BYTES: usize = 64 << 10;
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often we report that a slow message is still arriving. Election timeouts are much longer.
const STREAMING_INTERVAL: Duration = Duration::from_millis(10);
/// How long we pause after `accept` fails. The value is arbitrary, and only keeps us from spinning.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Arbitrary, but large enough to fetch many small messages with one system call.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// An open port. Dropping it closes the port and its connections.
pub(super) struct Listener {
    address: SocketAddr,
    is_closing: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Listener {
    pub(super) fn start<T, D>(
        socket: TcpListener, address: SocketAddr, peers: Arc<Peers<T, D>>, remote: Remote<T, D>,
    ) -> Listener
    where
        T: Serialize + DeserializeOwned + Send + Sync + 'static,
        D: Serialize + DeserializeOwned + Send + 'static,
    {
        let is_closing = Arc::new(AtomicBool::new(false));
        let should_close = is_closing.clone();
        let port = Arc::new(Port { peers, remote });
        let thread = thread::spawn(move || {
            let mut streams: Vec<Weak<TcpStream>> = Vec::new();
            while !should_close.load(Ordering::Acquire) {
                let Ok((stream, peer)) = socket.accept() else {
                    // We have probably run out of file descriptors, so retrying at once won't help.
                    thread::sleep(ACCEPT_RETRY_DELAY);
                    continue;
                };
                streams.retain(|stream| stream.strong_count() > 0);
                if streams.len() < MAX_CONNECTIONS {
                    let stream = Arc::new(stream);
                    streams.push(Arc::downgrade(&stream));
                    let port = port.clone();
                    let thread = thread::Builder::new().stack_size(STACK_BYTES);
                    let _ = thread.spawn(move || port.serve(&stream, peer));
                }
            }
            // Close the port first. A peer that sees its connection drop reconnects at once, and it
            // has to be refused in order to learn that we are down.
            drop(socket);
            for stream in streams.iter().filter_map(Weak::upgrade) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        });
        Listener { address, is_closing, thread: Some(thread) }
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
        let woken = TcpStream::connect_timeout(&address, TIMEOUT);
        if woken.is_ok()
            && let Some(thread) = self.thread.take()
        {
            let _ = thread.join();
        }
    }
}

/// What all incoming connections share.
struct Port<T, D> {
    peers: Arc<Peers<T, D>>,
    remote: Remote<T, D>,
}

impl<T, D> Port<T, D>
where
    T: Serialize + DeserializeOwned + Send + Sync + 'static,
    D: Serialize + DeserializeOwned + Send + 'static,
{
    /// Delivers the messages from a connection until it closes.
    fn serve(&self, stream: &TcpStream, sender: SocketAddr) {
        if let Err(error) = self.receive_all(stream, sender)
            && error.kind() == ErrorKind::InvalidData
        {
            let id = self.peers.identity.replica;
            let text = format!("replica {id} closed a connection from {}: {error}", sender.ip());
            self.peers.warnings.warn(text);
        }
    }

    fn receive_all(&self, stream: &TcpStream, sender: SocketAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        // A read that times out is not an error. It just wakes us up to send the next `ALIVE`.
        stream.set_read_timeout(Some(ALIVE_INTERVAL))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut connection = Connection {
            reader: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            remote: &self.remote,
            from: None,
            reported_at: Instant::now(),
        };
        let handshake = connection.handshake(self.peers.identity, &self.peers.founders)?;
        let from = handshake.from;
        // For as long as we hold this, the sender counts as connected, and we keep its address.
        let _connected_guard = self.peers.learn(handshake, sender.ip());
        loop {
            let message: Message<T, D> = connection.read_message()?;
            if message.from_id != from {
                return Err(invalid(format!(
                    "replica {from} sent a message that claims to be from replica {}",
                    message.from_id
                )));
            }
            self.remote.deliver(message);
        }
    }
}

struct Connection<'a, T, D> {
    reader: BufReader<&'a TcpStream>,
    remote: &'a Remote<T, D>,
    /// The sender's ID, once the handshake is complete.
    from: Option<ReplicaID>,
    /// When we last sent the sender a report. Starts out as the time at which we accepted the
    /// connection.
    reported_at: Instant,
}

impl<T, D> Connection<'_, T, D> {
    fn handshake(
        &mut self, own: Identity, founders: &BTreeSet<ReplicaID>,
    ) -> io::Result<Handshake> {
        if self.read_array()? != MAGIC {
            return Err(invalid("it does not speak our protocol".into()));
        }
        let [oldest, newest] = self.read_array()?;
        let frame = self.read_frame(MAX_HANDSHAKE_BYTES)?;
        let version = newest.min(NEWEST_VERSION);
        if version < oldest.max(OLDEST_VERSION) {
            self.report(NO_COMMON_VERSION)?;
            return Err(invalid(format!(
                "it speaks protocol versions {oldest} to {newest}, but this release speaks \
                 {OLDEST_VERSION} to {NEWEST_VERSION}: upgrade the older side, one release at a \
                 time"
            )));
        }
        // Unlike `encoding::decode`, this skips any fields that a newer release has appended.
        let handshake: Handshake = postcard::from_bytes(&frame)
            .map_err(|_| invalid("its handshake cannot be decoded".into()))?;
        let Handshake { from, to, .. } = handshake;
        let sender = Identity { cluster: handshake.cluster.into(), replica: from };
        if sender.cluster != own.cluster {
            return Err(invalid(format!(
                "it is {sender}, but this is cluster {}: check its addresses, and whether one of \
                 the two has a data directory that is left over from another cluster",
                own.cluster
            )));
        }
        let theirs = &handshake.founders;
        if !theirs.is_empty() && !founders.is_empty() && theirs != founders {
            return Err(invalid(format!(
                "replica {from} was started with the founders {theirs:?}, but this one was \
                 started with {founders:?}: replace the one that is wrong"
            )));
        }
        if to != own.replica {
            return Err(invalid(format!(
                "replica {from} was trying to reach replica {to}: check its addresses"
            )));
        }
        self.from = Some(from);
        self.report(version)?;
        Ok(handshake)
    }

    fn read_frame(&mut self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let length = u32::from_le_bytes(self.read_array()?) as usize;
        if length > max_bytes {
            return Err(invalid(format!(
                "it announced a message of {length} bytes, which is too large"
            )));
        }
        self.read(length)
    }

    /// A message must fill its frame exactly. Bytes that are left over are the only sign that the
    /// sender's program has other types than ours.
    fn read_message<V: DeserializeOwned>(&mut self) -> io::Result<V> {
        let frame = self.read_frame(MAX_MESSAGE_BYTES)?;
        encoding::decode(&frame, MAX_DEPTH).map_err(|error| match error {
            encoding::Error::TooDeep => invalid(format!("a message was refused: {error}")),
            _ => invalid(
                "a message cannot be decoded: are both replicas running the same program?".into(),
            ),
        })
    }

    fn read_array<const LENGTH: usize>(&mut self) -> io::Result<[u8; LENGTH]> {
        let mut array = [0; LENGTH];
        array.copy_from_slice(&self.read(LENGTH)?);
        Ok(array)
    }

    /// Reads `length` bytes. The length comes from the peer, so we only allocate as bytes arrive.
    /// This is where the thread spends its time waiting, so it also sends the reports from here.
    fn read(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            let available = match self.reader.fill_buf() {
                Ok([]) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(available) => available,
                Err(error) if is_timeout(&error) => &[],
                Err(error) => return Err(error),
            };
            let count = available.len().min(length - bytes.len());
            bytes.extend_from_slice(&available[..count]);
            self.reader.consume(count);
            let is_streaming = count > 0 && bytes.len() < length;
            self.report_if_due(is_streaming)?;
        }
        Ok(bytes)
    }

    fn report_if_due(&mut self, is_streaming: bool) -> io::Result<()> {
        let silence = self.reported_at.elapsed();
        match self.from {
            None if silence > TIMEOUT => Err(invalid("its handshake timed out".into())),
            Some(from) if is_streaming && silence >= STREAMING_INTERVAL => {
                self.remote.hint(Hint::Streaming(from));
                self.report(STREAMING)
            }
            Some(_) if silence >= ALIVE_INTERVAL => self.report(ALIVE),
            _ => Ok(()),
        }
    }

    fn report(&mut self, report: u8) -> io::Result<()> {
        self.reported_at = Instant::now();
        self.reader.get_mut().write_all(&[report])
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}
