//! Carries the messages between nodes by gRPC, with TLS if the configuration has certificates.

use crate::cause;
use crate::config::{Config, NodeConfig, Tls};
use crate::proto::kv::node_client::NodeClient;
use crate::proto::kv::node_server::{Node, NodeServer};
use crate::proto::kv::{Closed, Envelope, StatusRequest, StatusResponse};
use little_raft_node::{Arrivals, ReplicaID, Transport};
use std::collections::HashMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::ServerTlsConfig;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity, Server};
use tonic::{Request, Response, Status, Streaming};

/// How many messages can wait to be sent to one node. With more, the stream ends, and a new one begins.
const QUEUE: usize = 4096;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after the first failed attempt to connect. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How often a silent connection is checked.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// Bytes that may be underway in a connection.
const WINDOW: u32 = 8 << 20;
/// How long another node may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the status of this node as JSON, with the history from the given second on.
pub(crate) type ReportStatus = Arc<dyn Fn(Option<u64>) -> String + Send + Sync>;

/// The connections to the other nodes. The thread of the node serves them between its turns, so that heartbeats do not
/// wait for clients, and no message waits for another thread.
pub(crate) struct GrpcTransport {
    own_id: ReplicaID,
    tls: Option<ClientTlsConfig>,
    grpc: Grpc,
    /// Becomes readable when the node has something to do.
    node: Option<AsyncFd<OwnedFd>>,
    /// None only while this is dropped.
    runtime: Option<Runtime>,
}

/// How other threads use the connections: the nodes ask each other for their status.
#[derive(Clone, Default)]
pub(crate) struct Grpc {
    peers: Arc<Mutex<HashMap<ReplicaID, Peer>>>,
    service: Service,
}

/// The connection to one node.
struct Peer {
    address: String,
    queue: Arc<Queue>,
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
        let service = NodeServer::new(grpc.service.clone()).max_decoding_message_size(usize::MAX);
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

    /// Prepares the connection to a node, which is opened in the background.
    fn connect(&self, to: ReplicaID, address: &str) -> Result<Peer, String> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
            .map_err(|error| format!("{address:?} is not an address: {error}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .tcp_nodelay(true);
        if let Some(tls) = &self.tls {
            endpoint = endpoint.tls_config(tls.clone()).map_err(|error| cause(&error))?;
        }
        let runtime = self.runtime.as_ref().ok_or("this node is being stopped")?;
        let _entered = runtime.enter();
        let channel = endpoint.connect_lazy();
        let client = NodeClient::new(channel.clone()).max_encoding_message_size(usize::MAX);
        let queue = Arc::new(Mutex::new(closed_queue()));
        let service = self.grpc.service.clone();
        runtime.spawn(exchange(client, Arc::downgrade(&queue), service, self.own_id, to));
        Ok(Peer { address: address.to_string(), queue, channel })
    }
}

impl Grpc {
    /// Sets the function that answers when another node asks for the status.
    pub(crate) fn report_status(&self, report: ReportStatus) {
        let _ = self.service.status.set(report);
    }

    /// Asks another node for its status.
    pub(crate) async fn status(&self, id: ReplicaID, since: Option<u64>) -> Result<String, String> {
        let channel = lock(&self.peers).get(&id).map(|peer| peer.channel.clone());
        let channel = channel.ok_or("There is no connection to it yet.")?;
        let mut client = NodeClient::new(channel);
        let asking = client.status(StatusRequest { since });
        match tokio::time::timeout(STATUS_TIMEOUT, asking).await {
            Ok(Ok(response)) => Ok(response.into_inner().json),
            Ok(Err(_)) => Err("There is no connection to it.".to_string()),
            Err(_) => Err(format!("It did not answer in {} s.", STATUS_TIMEOUT.as_secs())),
        }
    }
}

impl Transport for GrpcTransport {
    fn start(&mut self, arrivals: Arrivals) {
        let _ = self.grpc.service.arrivals.set(arrivals);
    }

    fn send(&mut self, to: ReplicaID, address: &str, bytes: Vec<u8>) {
        let mut peers = lock(&self.grpc.peers);
        if peers.get(&to).is_none_or(|peer| peer.address != address) {
            match self.connect(to, address) {
                Ok(peer) => drop(peers.insert(to, peer)),
                Err(problem) => return log::warn!("cannot reach node {to}: {problem}"),
            }
        }
        if let Some(peer) = peers.get(&to)
            && lock(&peer.queue).try_send(Envelope { messages: bytes.into() }).is_err()
        {
            // The other node may wait for a reply in this message. It learns of the loss when the stream ends.
            *lock(&peer.queue) = closed_queue();
            self.grpc.service.tell_loss(to);
        }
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
        lock(&self.grpc.peers).clear();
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

/// Where messages to a node enter its stream. The sender is replaced when the stream breaks.
type Queue = Mutex<mpsc::Sender<Envelope>>;

/// A queue that takes no messages.
fn closed_queue() -> mpsc::Sender<Envelope> {
    mpsc::channel(1).0
}

/// Keeps a stream to a node open until the queue is dropped.
async fn exchange(
    mut client: NodeClient<Channel>, queue: Weak<Queue>, service: Service, own_id: ReplicaID,
    to: ReplicaID,
) {
    let mut pause = FIRST_PAUSE;
    let mut latest_problem = None;
    loop {
        let (sender, messages) = mpsc::channel(QUEUE);
        match queue.upgrade() {
            Some(queue) => *lock(&queue) = sender,
            None => return,
        }
        // What entered the previous stream may not have arrived.
        service.tell_loss(to);
        let mut request = Request::new(ReceiverStream::new(messages));
        request.metadata_mut().insert("kv-from", own_id.into());
        let started = Instant::now();
        let problem = match client.exchange(request).await {
            Ok(_) => "it has closed the connection".to_string(),
            Err(status) => cause(&status),
        };
        if started.elapsed() > 2 * LONGEST_PAUSE {
            pause = FIRST_PAUSE;
            latest_problem = None;
        }
        if latest_problem.as_ref() != Some(&problem) && queue.strong_count() > 0 {
            log::info!(
                "no connection to node {to}: {problem}; check that it runs, and that either both \
                 nodes have `tls` in their configuration or neither"
            );
            latest_problem = Some(problem);
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(LONGEST_PAUSE);
    }
}

/// The service that other nodes call.
#[derive(Clone, Default)]
struct Service {
    arrivals: Arc<OnceLock<Arrivals>>,
    status: Arc<OnceLock<ReportStatus>>,
}

impl Service {
    /// Messages from or to this node may have got lost. So requests that were passed on to it are sent again.
    fn tell_loss(&self, node: ReplicaID) {
        if let Some(arrivals) = self.arrivals.get() {
            arrivals.lost(node);
        }
    }
}

#[tonic::async_trait]
impl Node for Service {
    async fn exchange(
        &self, request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Closed>, Status> {
        let from =
            request.metadata().get("kv-from").and_then(|from| from.to_str().ok()?.parse().ok());
        let from = from.ok_or(Status::invalid_argument("kv-from must be the id of a node"))?;
        // What that node has sent since its previous stream has not arrived.
        self.tell_loss(from);
        let mut messages = request.into_inner();
        let result = loop {
            match messages.message().await {
                Ok(Some(envelope)) => {
                    if let Some(arrivals) = self.arrivals.get() {
                        arrivals.take(from, envelope.messages.into());
                    }
                }
                Ok(None) => break Ok(Response::new(Closed {})),
                Err(status) => break Err(status),
            }
        };
        self.tell_loss(from);
        result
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

    #[tokio::test]
    async fn a_stream_whose_queue_is_full_ends_instead_of_skipping_a_message() {
        let (sender, mut stream) = mpsc::channel(1);
        let queue = Arc::new(Mutex::new(sender));
        let channel = Endpoint::from_static("http://two:1").connect_lazy();
        let grpc = Grpc::default();
        lock(&grpc.peers).insert(2, Peer { address: "two:1".into(), queue, channel });
        let mut transport = GrpcTransport { own_id: 1, tls: None, grpc, node: None, runtime: None };
        transport.send(2, "two:1", b"fits".into());
        transport.send(2, "two:1", b"is lost".into());
        assert_eq!(stream.try_recv().unwrap().messages, "fits");
        transport.send(2, "two:1", b"must not follow".into());
        assert_eq!(stream.try_recv(), Err(mpsc::error::TryRecvError::Disconnected));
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
