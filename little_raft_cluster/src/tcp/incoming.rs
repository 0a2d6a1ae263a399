//! The port of a replica: a thread that accepts connections, and one that reads each of them.

use super::{ALIVE, MAGIC, MAX_MESSAGE, STREAMING, TIMEOUT};
use crate::Remote;
use little_raft::{Hint, Message, ReplicaID};
use serde::de::DeserializeOwned;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Further connections are closed at once, so that threads and file descriptors do not run out.
const MAX_CONNECTIONS: usize = 128;
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a message that arrives slowly is reported. Election timeouts are much longer.
const STREAMING_INTERVAL: Duration = Duration::from_millis(10);

/// An open port. Dropping it closes the port and its connections.
pub(super) struct Listener {
    address: SocketAddr,
    is_closing: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Listener {
    pub(super) fn start<T, D>(
        id: ReplicaID, socket: TcpListener, address: SocketAddr, remote: Remote<T, D>,
    ) -> Listener
    where
        T: DeserializeOwned + Send + Sync + 'static,
        D: DeserializeOwned + Send + 'static,
    {
        let is_closing = Arc::new(AtomicBool::new(false));
        let should_close = is_closing.clone();
        let thread = thread::spawn(move || {
            let mut streams: Vec<Weak<TcpStream>> = Vec::new();
            while !should_close.load(Ordering::Acquire) {
                let Ok((stream, peer)) = socket.accept() else {
                    // Probably there are no file descriptors left, which takes time to change.
                    thread::sleep(STREAMING_INTERVAL);
                    continue;
                };
                streams.retain(|stream| stream.strong_count() > 0);
                if streams.len() < MAX_CONNECTIONS {
                    let stream = Arc::new(stream);
                    streams.push(Arc::downgrade(&stream));
                    let remote = remote.clone();
                    let _ = thread::Builder::new().spawn(move || serve(id, &stream, peer, &remote));
                }
            }
            // The port first: a peer that notices the end of its connection must be refused.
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
        // Only a connection ends `accept`.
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

/// Delivers the messages of a connection until it ends.
fn serve<T: DeserializeOwned, D: DeserializeOwned>(
    id: ReplicaID, stream: &TcpStream, peer: SocketAddr, remote: &Remote<T, D>,
) {
    let mut connection = Connection {
        reader: BufReader::with_capacity(64 << 10, stream),
        remote,
        from: None,
        reported_at: Instant::now(),
    };
    if let Err(error) = connection.receive_all(id)
        && error.kind() == ErrorKind::InvalidData
    {
        log::warn!("replica {id} has closed the connection from {peer}: {error}");
    }
}

struct Connection<'a, T, D> {
    reader: BufReader<&'a TcpStream>,
    remote: &'a Remote<T, D>,
    /// The sender, after the handshake.
    from: Option<ReplicaID>,
    /// When the sender got its latest report, or when the connection was accepted.
    reported_at: Instant,
}

impl<T: DeserializeOwned, D: DeserializeOwned> Connection<'_, T, D> {
    fn receive_all(&mut self, id: ReplicaID) -> io::Result<()> {
        let stream = self.reader.get_ref();
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(ALIVE_INTERVAL))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let from = self.handshake(id)?;
        loop {
            let length = u32::from_le_bytes(self.read_array()?) as usize;
            if length > MAX_MESSAGE {
                return Err(invalid(format!("it announces a message of {length} bytes")));
            }
            let decoded = postcard::from_bytes::<Message<T, D>>(&self.read(length)?);
            let message = decoded.map_err(|error| {
                invalid(format!("a message cannot be decoded ({error}): is it the same program?"))
            })?;
            if message.from_id != from {
                return Err(invalid(format!("replica {from} sends as {}", message.from_id)));
            }
            self.remote.deliver(message);
        }
    }

    /// Returns the id of the sender.
    fn handshake(&mut self, id: ReplicaID) -> io::Result<ReplicaID> {
        if self.read_array()? != MAGIC {
            return Err(invalid(
                "it does not speak this protocol, or another version of it".into(),
            ));
        }
        let to = u64::from_le_bytes(self.read_array()?);
        let from = u64::from_le_bytes(self.read_array()?) as ReplicaID;
        if to != id as u64 {
            return Err(invalid(format!("replica {from} wants replica {to}: check its addresses")));
        }
        self.from = Some(from);
        self.report(ALIVE)?;
        Ok(from)
    }

    fn read_array<const LENGTH: usize>(&mut self) -> io::Result<[u8; LENGTH]> {
        let mut array = [0; LENGTH];
        array.copy_from_slice(&self.read(LENGTH)?);
        Ok(array)
    }

    /// Reads so many bytes. Memory is only taken for those that really come.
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
            self.report_if_due(count > 0 && bytes.len() < length)?;
        }
        Ok(bytes)
    }

    fn report_if_due(&mut self, is_streaming: bool) -> io::Result<()> {
        let silence = self.reported_at.elapsed();
        match self.from {
            None if silence > TIMEOUT => Err(invalid("its handshake takes too long".into())),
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
