//! Carries each connection between two nodes as one bidirectional gRPC stream, with TLS if the
//! configuration has certificates.
//!
//! Nothing here times out because a link is slow. The node sees its bytes arrive, and closes a
//! connection that is silent.

mod listener;

pub(crate) use listener::MAX_PEER_CONNECTIONS;

use crate::config::{Config, NodeConfig};
use crate::metrics::Metrics;
use crate::proto::etcdserverpb::Empty;
use crate::proto::kv::node_client::NodeClient;
use crate::proto::kv::node_server::Node;
use crate::proto::kv::{Envelope, StatusRequest, StatusResponse};
use crate::tls::Certificates;
use crate::{cause, lock};
use bytes::Bytes;
use futures_util::stream::{BoxStream, Stream, StreamExt};
use listener::Streams;
use little_raft_node::{Arrivals, ConnectionID, NodeID, Transport};
use metrics::{Counter, Histogram, counter, histogram};
use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::mem::take;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

/// Bytes in one message of a stream. gRPC hands over only whole messages, and the node must see
/// that a large entry is arriving.
const MAX_ENVELOPE: usize = 16 << 10;
/// The node is told of a backlog in steps of so many bytes, because each report wakes it.
const BACKLOG_STEP: usize = 512 << 10;
/// How many messages can wait in one connection. With more, it ends, and the node dials again.
const QUEUE: usize = 4096;
/// The metadata with the id of the node that opens a stream.
const FROM: &str = "kv-from";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a connection that the node has closed may take to send what is queued.
const LINGER: Duration = Duration::from_secs(5);
/// How often the round-trip time is measured.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes that may be in flight in a connection.
const WINDOW: u32 = 8 << 20;
/// How long another node may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the status of this node as JSON, with the history from the given second on.
pub(crate) type ReportStatus = Arc<dyn Fn(Option<u64>) -> String + Send + Sync>;

/// The connections to the other nodes. The thread of the node serves them between its iterations,
/// so that heartbeats do not wait for clients, and no message waits for another thread.
pub(crate) struct GrpcTransport {
    own_id: NodeID,
    certificates: Option<Arc<Certificates>>,
    metrics: Metrics,
    grpc: Grpc,
    /// Becomes readable when the node has something to do.
    node: Option<AsyncFd<OwnedFd>>,
    /// None only while this is dropped.
    runtime: Option<Runtime>,
}

/// The open connections, and the service that other nodes call.
///
/// Invariant: the node is told once of the end of each connection that it has not closed itself.
#[derive(Clone, Default)]
pub(crate) struct Grpc {
    connections: Arc<Mutex<BTreeMap<ConnectionID, Connection>>>,
    /// The nodes that this one has dialed. What others claim to be does not become a label.
    peers: Arc<Mutex<BTreeMap<NodeID, PeerMetrics>>>,
    arrivals: Arc<OnceLock<Arrivals>>,
    status: Arc<OnceLock<ReportStatus>>,
}

/// When this is dropped, its stream ends after what is queued.
struct Connection {
    queue: mpsc::Sender<Bytes>,
    backlog: Arc<Backlog>,
    metrics: Option<PeerMetrics>,
    _closed: oneshot::Sender<()>,
    /// None if the other node has opened the connection.
    dialed: Option<Dialed>,
}

/// The other ends of a [`Connection`].
struct Opened {
    outgoing: Envelopes,
    closed: oneshot::Receiver<()>,
}

/// What the node sends through a connection.
struct Envelopes {
    queue: mpsc::Receiver<Bytes>,
    /// What is left of the latest element of the queue.
    rest: Bytes,
    backlog: Arc<Backlog>,
}

/// The bytes that wait in a connection. The node sends no entries while they are many.
struct Backlog {
    bytes: AtomicUsize,
    connection: ConnectionID,
    arrivals: Option<Arrivals>,
}

impl Backlog {
    fn add(&self, bytes: usize) {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.report(before, before + bytes);
    }

    fn remove(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.report(before, before - bytes);
    }

    fn report(&self, before: usize, after: usize) {
        if before / BACKLOG_STEP != after / BACKLOG_STEP
            && let Some(arrivals) = &self.arrivals
        {
            arrivals.unsent(self.connection, after - after % BACKLOG_STEP);
        }
    }
}

impl Stream for Envelopes {
    type Item = Envelope;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Envelope>> {
        if self.rest.is_empty() {
            let Some(bytes) = ready!(self.queue.poll_recv(context)) else {
                return Poll::Ready(None);
            };
            self.rest = bytes;
        }
        let messages = match self.rest.len() > MAX_ENVELOPE {
            true => self.rest.split_to(MAX_ENVELOPE),
            false => take(&mut self.rest),
        };
        self.backlog.remove(messages.len());
        Poll::Ready(Some(Envelope { messages }))
    }
}

/// The metrics of the connections with one other node.
#[derive(Clone)]
struct PeerMetrics {
    sent_bytes: Counter,
    received_bytes: Counter,
    failures: Counter,
    round_trip: Histogram,
}

impl PeerMetrics {
    fn register(node: NodeID) -> PeerMetrics {
        // etcd writes the ids of members in hexadecimal.
        let id = || format!("{node:x}");
        PeerMetrics {
            sent_bytes: counter!("etcd_network_peer_sent_bytes_total", "To" => id()),
            received_bytes: counter!("etcd_network_peer_received_bytes_total", "From" => id()),
            failures: counter!("etcd_network_peer_sent_failures_total", "To" => id()),
            round_trip: histogram!("etcd_network_peer_round_trip_time_seconds", "To" => id()),
        }
    }
}

/// The channel of a connection that this node has opened. It also carries the other calls.
struct Dialed {
    node: NodeID,
    channel: Channel,
}

impl GrpcTransport {
    /// Listens for the other nodes.
    pub(crate) fn listen(
        config: &Config, own: &NodeConfig, certificates: Option<Arc<Certificates>>,
        metrics: Metrics,
    ) -> io::Result<GrpcTransport> {
        let address = config.listen_address(&own.raft);
        let listener = std::net::TcpListener::bind(&address).map_err(|error| {
            let message = format!(
                "cannot listen at {address} for the other nodes: {error}; stop the program that \
                 uses the address, or change `raft` or `listen` in the configuration"
            );
            io::Error::new(error.kind(), message)
        })?;
        listener.set_nonblocking(true)?;
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _entered = runtime.enter();
            TcpListener::from_std(listener)?
        };
        let grpc = Grpc::default();
        runtime.spawn(listener::accept(listener, certificates.clone(), grpc.clone()));
        let runtime = Some(runtime);
        Ok(GrpcTransport { own_id: own.id, certificates, metrics, grpc, node: None, runtime })
    }

    pub(crate) fn grpc(&self) -> Grpc {
        self.grpc.clone()
    }

    /// A channel that connects with its first call.
    fn channel(&self, address: &str) -> io::Result<Channel> {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
            .map_err(|error| io::Error::other(format!("{address:?} is not an address: {error}")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .tcp_nodelay(true);
        if let Some(certificates) = &self.certificates {
            endpoint = endpoint
                .tls_config(certificates.for_dialing())
                .map_err(|error| io_error(&error))?;
        }
        Ok(endpoint.connect_lazy())
    }
}

impl Grpc {
    /// Sets the function that answers when another node asks for the status.
    pub(crate) fn report_status(&self, report: ReportStatus) {
        let _ = self.status.set(report);
    }

    /// Asks another node for its status.
    pub(crate) async fn status(&self, id: NodeID, since: Option<u64>) -> Result<String, String> {
        let channel = self.channel_to(id).ok_or("There is no connection to it.")?;
        let mut client = NodeClient::new(channel);
        let asking = client.status(StatusRequest { since });
        match tokio::time::timeout(STATUS_TIMEOUT, asking).await {
            Ok(Ok(response)) => Ok(response.into_inner().json),
            Ok(Err(_)) => Err("There is no connection to it.".to_string()),
            Err(_) => Err(format!("It did not answer in {} s.", STATUS_TIMEOUT.as_secs())),
        }
    }

    fn channel_to(&self, node: NodeID) -> Option<Channel> {
        let connections = lock(&self.connections);
        let mut dialed = connections.values().filter_map(|connection| connection.dialed.as_ref());
        dialed.find(|dialed| dialed.node == node).map(|dialed| dialed.channel.clone())
    }

    /// Registers a connection with a node.
    fn open(
        &self, connection: ConnectionID, node: Option<NodeID>, dialed: Option<Dialed>,
    ) -> Opened {
        let (queue, outgoing) = mpsc::channel(QUEUE);
        let (close, closed) = oneshot::channel();
        let metrics = node.and_then(|node| lock(&self.peers).get(&node).cloned());
        let arrivals = self.arrivals.get().cloned();
        let backlog = Arc::new(Backlog { bytes: AtomicUsize::new(0), connection, arrivals });
        let open = Connection { queue, backlog: backlog.clone(), metrics, _closed: close, dialed };
        lock(&self.connections).insert(connection, open);
        Opened { outgoing: Envelopes { queue: outgoing, rest: Bytes::new(), backlog }, closed }
    }

    /// Ends a connection, and tells the node.
    fn end(&self, connection: ConnectionID, reason: io::Error) {
        let Some(ended) = lock(&self.connections).remove(&connection) else { return };
        if let Some(metrics) = ended.metrics
            && ended.dialed.is_some()
        {
            metrics.failures.increment(1);
        }
        if let Some(arrivals) = self.arrivals.get() {
            arrivals.closed(connection, reason);
        }
    }

    /// Opens the stream of a connection, and receives from it until it ends.
    async fn dial(
        self, connection: ConnectionID, channel: Channel, request: Request<Envelopes>,
        round_trip: Histogram,
    ) {
        let mut client = NodeClient::new(channel);
        match client.exchange(request).await {
            Ok(response) => tokio::select! {
                () = self.receive(connection, response.into_inner()) => {}
                () = measure_round_trips(client, round_trip) => {}
            },
            Err(status) => {
                let error = io_error(&status);
                let reason = format!(
                    "{error}; check that it runs, and that either both nodes have `tls` in their \
                     configuration or neither"
                );
                self.end(connection, io::Error::new(error.kind(), reason));
            }
        }
    }

    /// Gives the node what arrives, until the stream ends.
    async fn receive(self, connection: ConnectionID, mut incoming: Streaming<Envelope>) {
        let Some(arrivals) = self.arrivals.get() else { return };
        let metrics =
            lock(&self.connections).get(&connection).and_then(|open| open.metrics.clone());
        let received_bytes = metrics.map_or(Counter::noop(), |metrics| metrics.received_bytes);
        let reason = loop {
            match incoming.message().await {
                Ok(Some(envelope)) => {
                    received_bytes.increment(envelope.messages.len() as u64);
                    arrivals.receive(connection, envelope.messages.into());
                }
                Ok(None) => break io::Error::other("it has closed the connection"),
                Err(status) => break io_error(&status),
            }
        };
        self.end(connection, reason);
    }
}

/// Runs the task of a connection, but not for long after the node has closed it: the other side may
/// never answer again.
async fn until_closed(closed: oneshot::Receiver<()>, task: impl Future<Output = ()>) {
    let lingered = async {
        let _ = closed.await;
        sleep(LINGER).await;
    };
    tokio::select! {
        () = task => {}
        () = lingered => {}
    }
}

/// Never returns.
async fn measure_round_trips(mut client: NodeClient<Channel>, round_trip: Histogram) {
    loop {
        let began = Instant::now();
        if client.ping(Empty {}).await.is_ok() {
            round_trip.record(began.elapsed());
        }
        sleep(PING_INTERVAL).await;
    }
}

impl Transport for GrpcTransport {
    fn start(&mut self, arrivals: Arrivals) {
        let _ = self.grpc.arrivals.set(arrivals);
    }

    fn connect(&mut self, connection: ConnectionID, node: NodeID, address: &str) {
        let Some(runtime) = &self.runtime else { return };
        let Some(arrivals) = self.grpc.arrivals.get() else { return };
        let _entered = runtime.enter();
        let channel = match self.channel(address) {
            Ok(channel) => channel,
            Err(error) => return arrivals.closed(connection, error),
        };
        let metrics = self.metrics.scope(|| PeerMetrics::register(node));
        lock(&self.grpc.peers).insert(node, metrics.clone());
        let dialed = Dialed { node, channel: channel.clone() };
        let Opened { outgoing, closed } = self.grpc.open(connection, Some(node), Some(dialed));
        let mut request = Request::new(outgoing);
        request.metadata_mut().insert(FROM, self.own_id.into());
        let dialing = self.grpc.clone().dial(connection, channel, request, metrics.round_trip);
        runtime.spawn(until_closed(closed, dialing));
    }

    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>) {
        let sent = {
            let connections = lock(&self.grpc.connections);
            let Some(open) = connections.get(&connection) else { return };
            if let Some(metrics) = &open.metrics {
                metrics.sent_bytes.increment(bytes.len() as u64);
            }
            open.backlog.add(bytes.len());
            open.queue.try_send(bytes.into())
        };
        // If the queue is closed, the stream has ended, and the task that receives knows why.
        if let Err(TrySendError::Full(_)) = sent {
            self.grpc.end(connection, io::Error::other("it does not read what is sent"));
        }
    }

    fn close(&mut self, connection: ConnectionID) {
        lock(&self.grpc.connections).remove(&connection);
    }

    fn wait(&mut self, node: BorrowedFd<'_>, timeout: Duration) -> bool {
        let Some(runtime) = &self.runtime else { return false };
        runtime.block_on(async {
            if self.node.is_none() {
                // If too many files are open, the node waits by itself, and the next iteration
                // tries again.
                self.node = register(node).ok();
            }
            match &self.node {
                Some(node) if !timeout.is_zero() => {
                    let ready = tokio::time::timeout(timeout, node.readable()).await;
                    if let Ok(Ok(mut ready)) = ready {
                        ready.clear_ready();
                    }
                    true
                }
                // A timer would take a millisecond. This only runs the tasks that are ready.
                _ => {
                    tokio::task::yield_now().await;
                    false
                }
            }
        })
    }
}

impl Drop for GrpcTransport {
    fn drop(&mut self) {
        lock(&self.grpc.connections).clear();
        // A name that is being looked up must not keep the node from stopping.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Lets the present runtime notice when a file becomes readable.
// `with_interest` is unsound for a file that others can close. This one is a copy of its own.
#[allow(deprecated)]
fn register(file: BorrowedFd<'_>) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(file.try_clone_to_owned()?, Interest::READABLE)
}

/// The root cause of an error, with the kind of the I/O error among its sources. The node needs the
/// kind: a refused connection shows that a leader is down.
fn io_error(error: &(dyn Error + 'static)) -> io::Error {
    let sources = std::iter::successors(Some(error), |&error| error.source());
    let innermost = sources.filter_map(|error| error.downcast_ref::<io::Error>()).last();
    io::Error::new(innermost.map_or(io::ErrorKind::Other, io::Error::kind), cause(error))
}

#[tonic::async_trait]
impl Node for Grpc {
    type ExchangeStream = BoxStream<'static, Result<Envelope, Status>>;

    async fn exchange(
        &self, request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let arrivals = self.arrivals.get().ok_or(Status::unavailable("the node is starting"))?;
        let from = request.metadata().get(FROM).and_then(|from| from.to_str().ok());
        let from: Option<NodeID> = from.and_then(|from| from.parse().ok());
        let remote = from.map_or("an unknown node".to_string(), |id| format!("node {id}"));
        // This runs on the thread of the node, which cannot send before the connection is open.
        let connection = arrivals.accept(remote);
        let Opened { outgoing, closed } = self.open(connection, from, None);
        let stream = request.extensions().get::<Streams>().map(Streams::open);
        let receiving = self.clone().receive(connection, request.into_inner());
        tokio::spawn(async move {
            until_closed(closed, receiving).await;
            drop(stream);
        });
        Ok(Response::new(outgoing.map(Ok).boxed()))
    }

    async fn ping(&self, _: Request<Empty>) -> Result<Response<Empty>, Status> {
        Ok(Response::new(Empty {}))
    }

    async fn status(
        &self, request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let report = self.status.get().ok_or(Status::unavailable("the node is starting"))?;
        let report = report.clone();
        // This reads files and takes locks, for which the node must not wait.
        let json = tokio::task::spawn_blocking(move || report(request.into_inner().since)).await;
        let json = json.map_err(|_| Status::unavailable("the node is being stopped"))?;
        Ok(Response::new(StatusResponse { json }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    fn transport(grpc: Grpc, runtime: Option<Runtime>) -> GrpcTransport {
        let metrics = Metrics::new().unwrap();
        GrpcTransport { own_id: 1, certificates: None, metrics, grpc, node: None, runtime }
    }

    #[tokio::test]
    async fn a_large_message_arrives_piece_by_piece() {
        let bytes: Vec<u8> = (0..2 * MAX_ENVELOPE + 1).map(|index| (index % 251) as u8).collect();
        let grpc = Grpc::default();
        let stream = grpc.open(1, None, None).outgoing;
        let mut transport = transport(grpc, None);
        transport.send(1, bytes.clone());
        transport.close(1);
        let pieces: Vec<Bytes> = stream.map(|envelope| envelope.messages).collect().await;
        assert_eq!(pieces.len(), 3);
        assert_eq!(pieces.concat(), bytes);
    }

    #[tokio::test]
    async fn a_stream_whose_queue_is_full_ends_instead_of_skipping_a_message() {
        let grpc = Grpc::default();
        let mut stream = grpc.open(1, None, None).outgoing;
        let mut transport = transport(grpc, None);
        for _ in 0..QUEUE {
            transport.send(1, b"fits".into());
        }
        transport.send(1, b"is lost".into());
        assert_eq!(stream.next().await.unwrap().messages, "fits");
        transport.send(1, b"must not follow".into());
        assert_eq!(stream.count().await, QUEUE - 1);
    }

    #[tokio::test]
    async fn a_refused_connection_is_reported_as_such() -> io::Result<()> {
        let unused = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let transport = transport(Grpc::default(), None);
        let mut client = NodeClient::new(transport.channel(&unused.to_string())?);
        let status =
            client.exchange(transport.grpc.open(1, None, None).outgoing).await.unwrap_err();
        assert_eq!(io_error(&status).kind(), io::ErrorKind::ConnectionRefused);
        Ok(())
    }

    #[test]
    fn waiting_runs_the_tasks_and_ends_when_the_node_has_work() -> io::Result<()> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let tasks = runtime.handle().clone();
        let mut transport = transport(Grpc::default(), Some(runtime));
        let (node, arrivals) = UnixStream::pair()?;

        let task = tasks.spawn(async {});
        transport.wait(node.as_fd(), Duration::ZERO);
        assert!(task.is_finished(), "a busy node must still send");

        let max_wait = Duration::from_secs(60);
        let began = Instant::now();
        for _ in 0..3 {
            let mut arrivals = arrivals.try_clone()?;
            let task = tasks.spawn(async move { arrivals.write_all(b"news") });
            assert!(transport.wait(node.as_fd(), max_wait));
            assert!(task.is_finished(), "earlier news must not end the wait");
        }
        assert!(began.elapsed() < max_wait, "news must end the wait");
        Ok(())
    }
}
