//! Carries each connection between two processes as one bidirectional gRPC stream.
//!
//! The library reads and writes on threads of its own, so those can simply block on our runtime. We
//! never retry anything: when a stream fails, the library dials again.

use crate::proto::Chunk;
use crate::proto::peer_client::PeerClient;
use crate::proto::peer_server::Peer;
use futures_util::stream::{self, BoxStream, StreamExt};
use little_raft_cluster::Host;
use little_raft_cluster::transport::{Stream, Transport};
use std::collections::VecDeque;
use std::error::Error;
use std::io::{self, ErrorKind, Read};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, SetOnce, mpsc};
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status, Streaming};

/// The most bytes in one gRPC message. gRPC only hands over whole messages, and a replica that saw
/// nothing while a large entry was on its way would take its leader for dead.
const CHUNK_BYTES: usize = 16 << 10;
/// How many chunks may wait for tonic. Heartbeats queue up behind them, so we keep this small.
const QUEUE: usize = 8;
/// How long we wait for a connection, and how often both sides check an idle one. Without that,
/// tonic's task for a machine that has vanished would never end.
pub(crate) const PATIENCE: Duration = Duration::from_secs(3);

/// Returns the side that dials. It uses the current runtime.
pub(crate) fn transport() -> Transport {
    let runtime = Handle::current();
    Transport::custom(move |address| {
        runtime.block_on(async { timeout(PATIENCE, dial(address)).await? })
    })
}

async fn dial(address: &str) -> io::Result<GrpcStream> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(io::Error::other)?;
    let channel = endpoint.http2_keep_alive_interval(PATIENCE).connect().await;
    let mut peer = PeerClient::new(channel.map_err(|error| root_cause(&error))?);
    let (queue, outgoing) = queue();
    let incoming = peer.exchange(outgoing).await.map_err(io::Error::other)?;
    Ok(GrpcStream::new(incoming.into_inner(), queue))
}

/// Digs out the I/O error beneath tonic's. The library needs its kind: if a connection is refused,
/// it knows that the leader is down, and need not wait for an election timeout.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> io::Error {
    if let Some(source) = error.source() {
        return root_cause(source);
    }
    let kind = error.downcast_ref().map_or(ErrorKind::Other, io::Error::kind);
    io::Error::new(kind, error.to_string())
}

/// The side that accepts.
pub(crate) struct PeerService {
    pub(crate) host: Host,
}

#[tonic::async_trait]
impl Peer for PeerService {
    type ExchangeStream = BoxStream<'static, Result<Chunk, Status>>;

    async fn exchange(
        &self, request: Request<Streaming<Chunk>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (queue, outgoing) = queue();
        self.host.accept(GrpcStream::new(request.into_inner(), queue))?;
        Ok(Response::new(outgoing.map(Ok).boxed()))
    }
}

/// Dropping the sender ends the stream, once everything in the queue has been sent.
fn queue() -> (mpsc::Sender<Chunk>, BoxStream<'static, Chunk>) {
    let (sender, mut receiver) = mpsc::channel(QUEUE);
    (sender, stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
}

struct GrpcStream {
    runtime: Handle,
    reader: Mutex<Reader>,
    queue: mpsc::Sender<Chunk>,
    write_timeout: Mutex<Duration>,
    closed: SetOnce<()>,
}

struct Reader {
    incoming: Streaming<Chunk>,
    /// What is left of the last chunk.
    unread: VecDeque<u8>,
    timeout: Duration,
}

impl GrpcStream {
    fn new(incoming: Streaming<Chunk>, queue: mpsc::Sender<Chunk>) -> GrpcStream {
        GrpcStream {
            runtime: Handle::current(),
            reader: Mutex::new(Reader { incoming, unread: VecDeque::new(), timeout: PATIENCE }),
            queue,
            write_timeout: Mutex::new(PATIENCE),
            closed: SetOnce::new(),
        }
    }

    /// Blocks until the future is done, the time is up, or the stream is shut down.
    fn wait<F: Future>(&self, limit: Duration, future: F) -> io::Result<F::Output> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = self.closed.wait() => Err(ErrorKind::ConnectionAborted.into()),
                output = timeout(limit, future) => Ok(output?),
            }
        })
    }
}

impl Stream for GrpcStream {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let Reader { incoming, unread, timeout } = &mut *self.reader.blocking_lock();
        while unread.is_empty() {
            match self.wait(*timeout, incoming.message())?.map_err(io::Error::other)? {
                Some(chunk) => *unread = chunk.bytes.into(),
                None => return Ok(0),
            }
        }
        unread.read(buffer)
    }

    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES);
        let chunk = Chunk { bytes: bytes[..count].to_vec() };
        let sent = self.wait(*self.write_timeout.blocking_lock(), self.queue.send(chunk))?;
        sent.map(|()| count).map_err(|_| ErrorKind::BrokenPipe.into())
    }

    fn set_timeouts(&self, read: Duration, write: Duration) -> io::Result<()> {
        self.reader.blocking_lock().timeout = read;
        *self.write_timeout.blocking_lock() = write;
        Ok(())
    }

    fn shut_down(&self) {
        let _ = self.closed.set(());
    }
}
