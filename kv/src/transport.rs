//! Carries each connection between two nodes as one bidirectional gRPC stream, with TLS if the
//! configuration has certificates.

use crate::cause;
use crate::config::{Config, NodeConfig, Tls};
use crate::proto::etcdserverpb::{MemberChange, MembersResponse};
use crate::proto::kv::node_client::NodeClient;
use crate::proto::kv::node_server::{Node, NodeServer};
use crate::proto::kv::{Envelope, StatusRequest, StatusResponse};
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt};
use little_raft_node::{Arrivals, ConnectionID, NodeID, Transport};
use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::ServerTlsConfig;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity, Server};
use tonic::{Request, Response, Status, Streaming};

/// How many messages can wait in one connection. With more, it ends, and the node dials again.
const QUEUE: usize = 4096;
/// The metadata with the id of the node that opens a stream.
const FROM: &str = "kv-from";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a silent connection is checked.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// Bytes that may be underway in a connection.
const WINDOW: u32 = 8 << 20;
/// How long another node may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the status of this node as JSON, with the history from the given second on.
pub(crate) type ReportStatus = Arc<dyn Fn(Option<u64>) -> String + Send + Sync>;

/// Removes the member with this id, and returns the others.
pub(crate) type RemoveMember =
    Box<dyn Fn(u64) -> BoxFuture<'static, Result<MembersResponse, Status>> + Send + Sync>;

/// The connections to the other nodes. The thread of the node serves them between its turns, so that heartbeats do not
/// wait for clients, and no message waits for another thread.
pub(crate) struct GrpcTransport {
    own_id: NodeID,
    tls: Option<ClientTlsConfig>,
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
    arrivals: Arc<OnceLock<Arrivals>>,
    status: Arc<OnceLock<ReportStatus>>,
    remove: Arc<OnceLock<RemoveMember>>,
}

/// When this is dropped, its stream ends after what is queued.
struct Connection {
    queue: mpsc::Sender<Envelope>,
    /// None if the other node has opened the connection.
    dialed: Option<Dialed>,
}

/// The channel of a connection that this node has opened. It also carries the other calls.
struct Dialed {
    node: NodeID,
    channel: Channel,
}

impl GrpcTransport {
    /// Reads the certificates, and listens for the other nodes.
    pub(crate) fn listen(config: &Config, own: &NodeConfig) -> io::Result<GrpcTransport> {
        let address = config.listen_address(&own.raft);
        let listener = std::net::TcpListener::bind(&address).map_err(|error| {
            let problem = format!(
                "cannot listen at {address} for the other nodes: {error}; stop the program that uses the \
                 address, or change `raft` or `listen` in the configuration"
            );
            io::Error::new(error.kind(), problem)
        })?;
        listener.set_nonblocking(true)?;
        let mut server = Server::builder()
            .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW);
        let mut client_tls = None;
        if let Some(tls) = &config.tls {
            let (client, server_tls) = certificates(&tls.for_node(&own.name))?;
            client_tls = Some(client);
            server = server.tls_config(server_tls).map_err(io::Error::other)?;
        }
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let grpc = Grpc::default();
        let service = NodeServer::new(grpc.clone()).max_decoding_message_size(usize::MAX);
        let serve = async move {
            let incoming = TcpIncoming::from(TcpListener::from_std(listener)?);
            let incoming = incoming.with_nodelay(Some(true));
            let served = server.add_service(service).serve_with_incoming(incoming).await;
            served.map_err(io::Error::other)
        };
        runtime.spawn(async {
            if let Err(error) = serve.await {
                let cause = cause(&error);
                log::error!("stopped serving the other nodes: {cause}; restart this node");
            }
        });
        let runtime = Some(runtime);
        Ok(GrpcTransport { own_id: own.id, tls: client_tls, grpc, node: None, runtime })
    }

    pub(crate) fn grpc(&self) -> Grpc {
        self.grpc.clone()
    }

    /// A channel that connects with its first call.
    fn channel(&self, address: &str) -> io::Result<Channel> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
            .map_err(|error| io::Error::other(format!("{address:?} is not an address: {error}")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .tcp_nodelay(true);
        if let Some(tls) = &self.tls {
            endpoint = endpoint.tls_config(tls.clone()).map_err(|error| io_error(&error))?;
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

    /// Sets the function that answers when another node asks to be removed.
    pub(crate) fn remove_members(&self, remove: RemoveMember) {
        let _ = self.remove.set(remove);
    }

    /// Asks another node to remove this one from the cluster.
    pub(crate) async fn leave(&self, own: u64, helper: NodeID) -> Result<MembersResponse, Status> {
        let no_connection = || Status::unavailable(format!("node {helper} cannot be reached"));
        let mut client = NodeClient::new(self.channel_to(helper).ok_or_else(no_connection)?);
        let change = MemberChange { id: own, peer_ur_ls: Vec::new() };
        Ok(client.leave(change).await?.into_inner())
    }

    fn channel_to(&self, node: NodeID) -> Option<Channel> {
        let connections = lock(&self.connections);
        let mut dialed = connections.values().filter_map(|connection| connection.dialed.as_ref());
        dialed.find(|dialed| dialed.node == node).map(|dialed| dialed.channel.clone())
    }

    /// Registers a connection. Returns what the node sends through it.
    fn open(&self, connection: ConnectionID, dialed: Option<Dialed>) -> ReceiverStream<Envelope> {
        let (queue, outgoing) = mpsc::channel(QUEUE);
        lock(&self.connections).insert(connection, Connection { queue, dialed });
        ReceiverStream::new(outgoing)
    }

    /// Ends a connection, and tells the node.
    fn end(&self, connection: ConnectionID, reason: io::Error) {
        let was_open = lock(&self.connections).remove(&connection).is_some();
        if was_open && let Some(arrivals) = self.arrivals.get() {
            arrivals.closed(connection, reason);
        }
    }

    /// Opens the stream of a connection, and receives from it until it ends.
    async fn dial(
        self, connection: ConnectionID, channel: Channel,
        request: Request<ReceiverStream<Envelope>>,
    ) {
        let mut client = NodeClient::new(channel).max_decoding_message_size(usize::MAX);
        let error = match client.exchange(request).await {
            Ok(response) => return self.receive(connection, response.into_inner()).await,
            Err(status) => io_error(&status),
        };
        let reason = format!(
            "{error}; check that it runs, and that either both nodes have `tls` in their \
             configuration or neither"
        );
        self.end(connection, io::Error::new(error.kind(), reason));
    }

    /// Gives the node what arrives, until the stream ends.
    async fn receive(self, connection: ConnectionID, mut incoming: Streaming<Envelope>) {
        let Some(arrivals) = self.arrivals.get() else { return };
        let reason = loop {
            match incoming.message().await {
                Ok(Some(envelope)) => arrivals.receive(connection, envelope.messages.into()),
                Ok(None) => break io::Error::other("it has closed the connection"),
                Err(status) => break io_error(&status),
            }
        };
        self.end(connection, reason);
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
        let outgoing = self.grpc.open(connection, Some(Dialed { node, channel: channel.clone() }));
        let mut request = Request::new(outgoing);
        request.metadata_mut().insert(FROM, self.own_id.into());
        runtime.spawn(self.grpc.clone().dial(connection, channel, request));
    }

    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>) {
        let sent = match lock(&self.grpc.connections).get(&connection) {
            Some(open) => open.queue.try_send(Envelope { messages: bytes.into() }),
            None => return,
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
                // If too many files are open, the node waits by itself, and the next turn tries again.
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
#[allow(deprecated)] // `with_interest` is unsound for a file that others can close. This one is a copy of its own.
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
        // This runs on the thread of the node, which cannot send before the connection is open.
        let connection = arrivals.accept(format!("node {}", from.unwrap_or("?")));
        let outgoing = self.open(connection, None);
        tokio::spawn(self.clone().receive(connection, request.into_inner()));
        Ok(Response::new(outgoing.map(Ok).boxed()))
    }

    async fn leave(
        &self, request: Request<MemberChange>,
    ) -> Result<Response<MembersResponse>, Status> {
        let remove = self.remove.get().ok_or(Status::unavailable("the node is starting"))?;
        remove(request.into_inner().id).await.map(Response::new)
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The certificates for the connections to other nodes, and for those from them.
fn certificates(tls: &Tls) -> io::Result<(ClientTlsConfig, ServerTlsConfig)> {
    let authority = Certificate::from_pem(read_pem(&tls.authority)?);
    let identity = Identity::from_pem(read_pem(&tls.certificate)?, read_pem(&tls.key)?);
    let client = ClientTlsConfig::new()
        .ca_certificate(authority.clone())
        .identity(identity.clone())
        .assume_http2(true);
    let server = ServerTlsConfig::new().identity(identity).client_ca_root(authority);
    Ok((client, server))
}

/// Reads a file that the configuration names under `tls`.
pub(crate) fn read_pem(path: &std::path::Path) -> io::Result<Vec<u8>> {
    std::fs::read(path).map_err(|error| {
        let path = path.display();
        io::Error::other(format!("{path}: {error}; check the paths under `tls`, or run `kv init`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;
    use std::time::Instant;

    #[tokio::test]
    async fn a_stream_whose_queue_is_full_ends_instead_of_skipping_a_message() {
        let grpc = Grpc::default();
        let mut stream = grpc.open(1, None);
        let mut transport = GrpcTransport { own_id: 1, tls: None, grpc, node: None, runtime: None };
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
        let transport = GrpcTransport {
            own_id: 1,
            tls: None,
            grpc: Grpc::default(),
            node: None,
            runtime: None,
        };
        let mut client = NodeClient::new(transport.channel(&unused.to_string())?);
        let status = client.exchange(transport.grpc.open(1, None)).await.unwrap_err();
        assert_eq!(io_error(&status).kind(), io::ErrorKind::ConnectionRefused);
        Ok(())
    }

    #[test]
    fn waiting_runs_the_tasks_and_ends_when_the_node_has_work() -> io::Result<()> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let tasks = runtime.handle().clone();
        let grpc = Grpc::default();
        let runtime = Some(runtime);
        let mut transport = GrpcTransport { own_id: 1, tls: None, grpc, node: None, runtime };
        let (node, arrivals) = UnixStream::pair()?;

        let task = tasks.spawn(async {});
        transport.wait(node.as_fd(), Duration::ZERO);
        assert!(task.is_finished(), "a busy node must still send");

        let patience = Duration::from_secs(60);
        let began = Instant::now();
        for _ in 0..3 {
            let mut arrivals = arrivals.try_clone()?;
            let task = tasks.spawn(async move { arrivals.write_all(b"news") });
            assert!(transport.wait(node.as_fd(), patience));
            assert!(task.is_finished(), "earlier news must not end the wait");
        }
        assert!(began.elapsed() < patience, "news must end the wait");
        Ok(())
    }
}
