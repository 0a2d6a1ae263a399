//! Carries each connection between two nodes as one bidirectional gRPC stream.
//!
//! The node calls us on its own thread, where we must not block. So each connection has a queue,
//! which tonic drains into the stream, and a task that reports whatever comes back to the node's
//! [`Arrivals`]. We never retry anything: when a stream ends, we say so, and the node dials again.

use crate::proto::Chunk;
use crate::proto::peer_client::PeerClient;
use crate::proto::peer_server::Peer;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use little_raft_node::NodeID;
use little_raft_node::transport::{Arrivals, ConnectionID, Transport};
use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status, Streaming};

/// How many sends may be waiting in one connection. The node limits how much it has in flight, so a
/// queue only gets this long if the other side has stopped reading.
const QUEUE: usize = 4096;
/// The most bytes in one gRPC message. gRPC only hands over whole messages, and a node that saw
/// nothing while a large entry was on its way would take its leader for dead.
const CHUNK: usize = 16 << 10;
/// How long we wait for a connection, and how often both sides check an idle one. Without that, the
/// task for a machine that has vanished would never end.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// Both ends of the transport: the node dials through one clone, and the gRPC server has another.
#[derive(Clone)]
pub(crate) struct GrpcTransport {
    runtime: Handle,
    arrivals: Arc<OnceLock<Arrivals>>,
    /// Removing a queue ends its stream, once everything in it has been sent.
    queues: Arc<Mutex<HashMap<ConnectionID, mpsc::Sender<Vec<u8>>>>>,
}

impl GrpcTransport {
    /// Creates a transport whose tasks run on the current runtime.
    pub(crate) fn new() -> GrpcTransport {
        GrpcTransport {
            runtime: Handle::current(),
            arrivals: Arc::default(),
            queues: Arc::default(),
        }
    }

    fn arrivals(&self) -> &Arrivals {
        self.arrivals.get().expect("the node is started before the gRPC server")
    }

    fn queues(&self) -> MutexGuard<'_, HashMap<ConnectionID, mpsc::Sender<Vec<u8>>>> {
        self.queues.lock().expect("nothing panics while it holds the lock")
    }

    /// Creates the queue of a connection, and returns what comes out of it.
    fn open(&self, connection: ConnectionID) -> BoxStream<'static, Chunk> {
        let (queue, mut queued) = mpsc::channel::<Vec<u8>>(QUEUE);
        self.queues().insert(connection, queue);
        let split = |bytes: Vec<u8>| {
            let chunks = bytes.chunks(CHUNK).map(|bytes| Chunk { bytes: bytes.to_vec() });
            stream::iter(chunks.collect::<Vec<_>>())
        };
        stream::poll_fn(move |context| queued.poll_recv(context)).flat_map(split).boxed()
    }

    /// Tells the node that a connection is gone, unless the node has closed it itself.
    fn end(&self, connection: ConnectionID, reason: io::Error) {
        if self.queues().remove(&connection).is_some() {
            self.arrivals().closed(connection, reason);
        }
    }

    /// Gives the node whatever arrives, until the stream ends.
    async fn receive(self, connection: ConnectionID, mut incoming: Streaming<Chunk>) {
        let reason = loop {
            match incoming.message().await {
                Ok(Some(chunk)) => self.arrivals().receive(connection, chunk.bytes),
                Ok(None) => break io::Error::other("it has closed the connection"),
                Err(status) => break io::Error::other(status),
            }
        };
        self.end(connection, reason);
    }
}

/// Opens a stream to the node at `address`, and returns the half that comes back.
async fn dial(
    address: String, outgoing: BoxStream<'static, Chunk>, still_dialing: impl Fn(),
) -> io::Result<Streaming<Chunk>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(io::Error::other)?;
    let endpoint = endpoint.connect_timeout(PATIENCE).http2_keep_alive_interval(PATIENCE);
    let mut connecting = Box::pin(endpoint.connect());
    let channel = loop {
        match timeout(Duration::from_secs(1), &mut connecting).await {
            Ok(result) => break result.map_err(|error| root_cause(&error))?,
            // The node must not take a slow name server for a silent peer.
            Err(_) => still_dialing(),
        }
    };
    let mut peer = PeerClient::new(channel);
    let exchange: BoxFuture<'_, _> = Box::pin(peer.exchange(outgoing));
    Ok(exchange.await.map_err(io::Error::other)?.into_inner())
}

/// Digs out the I/O error beneath tonic's. The node needs its kind: if a connection is refused, it
/// knows that the leader is down, and need not wait for an election timeout.
fn root_cause(error: &(dyn Error + 'static)) -> io::Error {
    if let Some(source) = error.source() {
        return root_cause(source);
    }
    let kind = error.downcast_ref().map_or(io::ErrorKind::Other, io::Error::kind);
    io::Error::new(kind, error.to_string())
}

impl Transport for GrpcTransport {
    fn start(&mut self, arrivals: Arrivals) {
        self.arrivals.get_or_init(|| arrivals);
    }

    fn connect(&mut self, connection: ConnectionID, _node: NodeID, address: &str) {
        let arrivals = self.arrivals().clone();
        let still_dialing = move || arrivals.dialing(connection);
        let dialing = dial(address.to_string(), self.open(connection), still_dialing);
        let transport = self.clone();
        self.runtime.spawn(async move {
            match dialing.await {
                Ok(incoming) => transport.receive(connection, incoming).await,
                Err(error) => transport.end(connection, error),
            }
        });
    }

    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>) {
        let sent = self.queues().get(&connection).map(|queue| queue.try_send(bytes));
        // A stream must have no gaps, so we cannot drop these bytes and carry on.
        if let Some(Err(TrySendError::Full(_))) = sent {
            self.end(connection, io::Error::other("it does not read what we send"));
        }
    }

    fn close(&mut self, connection: ConnectionID) {
        self.queues().remove(&connection);
    }
}

#[tonic::async_trait]
impl Peer for GrpcTransport {
    type ExchangeStream = BoxStream<'static, Result<Chunk, Status>>;

    async fn exchange(
        &self, request: Request<Streaming<Chunk>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let remote = request.remote_addr().map(|address| address.to_string());
        let connection = self.arrivals().accept(remote.unwrap_or_default());
        // The side that dials speaks first, so the queue is there before the node sends anything.
        let outgoing = self.open(connection);
        tokio::spawn(self.clone().receive(connection, request.into_inner()));
        Ok(Response::new(outgoing.map(Ok).boxed()))
    }
}
