//! Accepts client connections, runs HTTP on them, and decides when to close them.
//!
//! Each connection takes a file descriptor, and if clients used them all up, the node could not
//! open its next log file. So we cap their number, and at the cap we close the connection that has
//! been idle the longest to make room for a new one. We also close a connection when the memory
//! budget evicts it, when its certificate expires, and when this node shuts down or leaves the
//! cluster.

use crate::api::{Client, Server};
use crate::budget::{Account, CONNECTION_WINDOW, REQUEST_WINDOW};
use crate::compaction::{self, compact_by_revisions};
use crate::config::{Listen, Url};
use crate::database::Database;
use crate::http::cork::{Corked, Socket};
use crate::http::metrics::GrpcCall;
use crate::http::silence::wait_for_request;
use crate::http::{Audience, Port};
use crate::space::report_space;
use crate::tls;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::Version;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};
use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

/// File descriptors that we leave to the node: 48 for its connections, and 64 for its files. Both
/// are rough allowances.
const OTHER_FILES: u64 = 48 + 64;
/// A cap for when file descriptors are plentiful, because each connection also has buffers outside
/// the memory budget. The number is arbitrary.
const MAX_CONNECTIONS: u64 = 20_000;
/// We close an HTTP/1 connection that has been idle for this long, which is a common default. gRPC
/// clients keep their connections open on purpose, so for HTTP/2 we use pings instead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often we probe a silent connection, to find out whether its client has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// When shutting down, we wait for the request timeout plus this long, so that even a request that
/// times out gets its response.
const LAST_REQUESTS: Duration = Duration::from_secs(2);
/// The polling interval for the waits in this file, short enough that clients hardly notice it.
/// [`check_regularly`] runs every ten ticks, because the budget expects two checks a second.
const TICK: Duration = Duration::from_millis(50);
/// We hand a response to the connection in pieces of this size. The connection counts as idle once
/// it has taken the last piece. If a large response were one piece, the connection would look idle
/// with most of that response still unsent.
const PIECE: usize = 64 << 10;
/// We warn of a refused certificate at most this often, so that a client that keeps retrying cannot
/// flood the log. The value is arbitrary.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// All open client connections.
struct Connections {
    started: Instant,
    connections: Mutex<HashMap<u64, Connection>>,
    next_number: AtomicU64,
    /// When we may next warn of a certificate, in milliseconds since the server started.
    next_warning: AtomicU64,
    limit: usize,
}

struct Connection {
    activity: Arc<Activity>,
    task: AbortHandle,
}

/// Tracks whether a connection is idle, and since when.
struct Activity {
    /// The number of requests whose responses have not been sent completely.
    requests: AtomicUsize,
    /// When the last request finished, in milliseconds since the server started.
    idle_since: AtomicU64,
    speaks_http2: AtomicBool,
    connections: Arc<Connections>,
}

/// Resets a connection's idle time, so that we do not close it. Returns false if it is already
/// closed.
fn keep_open(activity: &Weak<Activity>) -> bool {
    // Dropping the `Busy` right away is what resets the time.
    activity.upgrade().map(Busy::new).is_some()
}

/// Marks a connection as busy with a request for as long as it exists.
struct Busy {
    activity: Arc<Activity>,
}

impl Busy {
    fn new(activity: Arc<Activity>) -> Busy {
        activity.requests.fetch_add(1, Ordering::Relaxed);
        Busy { activity }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.activity.idle_since.store(self.activity.connections.now(), Ordering::Relaxed);
        self.activity.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Serves clients until `stop` resolves or the node fails. It then finishes the requests in flight
/// and shuts the node down, handing over leadership first.
///
/// `listener` is bound to the first of the node's client addresses, and we bind the others.
///
/// # Errors
/// Fails if one of those is in use, or with the error that stopped the node.
pub async fn serve(
    database: Arc<Database>, listener: TcpListener, stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let server = Server::new(database.clone());
    let port = Arc::new(Port::new(server.clone()));
    let connections = Arc::new(Connections::new());
    let Listen { http, metrics, .. } = database.config().listeners(database.own());
    let mut loops = vec![accept(listener, &http[0], Audience::Clients, &port, &connections)];
    for (urls, audience) in [(&http[1..], Audience::Clients), (&metrics, Audience::Monitoring)] {
        for url in urls {
            loops.push(accept(bind(url)?, url, audience, &port, &connections));
        }
    }
    tokio::spawn(report_space(database.clone()));
    tokio::spawn(compact_by_revisions(database.clone(), compaction::PERIOD));
    tokio::spawn(log_when_ready(database.clone()));
    // These checks have to run on the threads that serve clients, so that they slow down with them.
    let checks = tokio::spawn(check_regularly(server.clone(), connections.clone()));
    tokio::select! {
        () = stop => {}
        _ = join_all(loops) => {}
        // The checks only end once the node has stopped, so this is how we notice that it failed.
        _ = checks => {}
    }
    // This ends all streams now, and closes each connection after its last response.
    server.is_stopping.send_replace(true);
    let max_wait = database.config().request_timeout + LAST_REQUESTS;
    let stopped = Instant::now();
    while stopped.elapsed() < max_wait && !connections.lock().is_empty() {
        tokio::time::sleep(TICK).await;
    }
    database.stop().await
}

/// Logs the line with which etcd says that it is ready, because some test fixtures wait for it.
async fn log_when_ready(database: Arc<Database>) {
    let mut changes = database.follow();
    while database.store().is_err() {
        if changes.changed().await.is_err() {
            return;
        }
    }
    while database.leader().is_none() && database.is_running() {
        tokio::time::sleep(TICK).await;
    }
    if database.is_running() {
        log::info!("ready to serve client requests");
    }
}

fn bind(url: &Url) -> io::Result<TcpListener> {
    let listener = little_raft_cluster::transport::bind(&url.address).map_err(|error| {
        let advice = "stop whatever is using that address, or choose another one";
        io::Error::new(error.kind(), format!("cannot listen on {url}: {error}; {advice}"))
    })?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Accepts connections in an endless loop.
async fn accept(
    listener: TcpListener, url: &Url, audience: Audience, port: &Arc<Port>,
    connections: &Arc<Connections>,
) {
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                log::warn!("cannot accept a connection: {error}");
                connections.evict_idle();
                tokio::time::sleep(TICK).await;
                continue;
            }
        };
        let _ = stream.set_nodelay(true);
        // HTTP/1 has no pings. Without these probes, a client whose machine has died would keep its
        // watches and its locks forever. We repeat them often, so that a few may get lost.
        let probes = TcpKeepalive::new().with_time(KEEP_ALIVE).with_interval(KEEP_ALIVE / 4);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&probes);
        // No probes are sent while a response is unacknowledged. This timeout covers both cases,
        // but also drops a client whose receive buffer stays full for that long.
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(3 * KEEP_ALIVE));
        if !connections.ensure_capacity() {
            log::debug!("refused a connection: all others are busy");
            continue;
        }
        let activity = Arc::new(Activity {
            requests: AtomicUsize::new(0),
            idle_since: AtomicU64::new(connections.now()),
            speaks_http2: AtomicBool::new(false),
            connections: connections.clone(),
        });
        let account = port.server.budget.open_account();
        let accepted = Accepted {
            port: port.clone(),
            audience,
            address: peer.ip().to_canonical(),
            has_tls: url.has_tls,
            activity: activity.clone(),
            account: account.clone(),
        };
        let number = connections.next_number.fetch_add(1, Ordering::Relaxed);
        let all = connections.clone();
        let serving = async move {
            tokio::select! {
                served = accepted.serve(stream) => {
                    if let Err(error) = served {
                        all.log_failure(peer, &error);
                    }
                }
                () = account.evicted() => {}
            }
            all.lock().remove(&number);
        };
        connections.spawn(number, activity, serving);
        // Let an evicted connection close its socket before we accept the next one.
        tokio::task::yield_now().await;
    }
}

/// Everything that we need to serve one connection.
struct Accepted {
    port: Arc<Port>,
    audience: Audience,
    /// The client's address.
    address: IpAddr,
    has_tls: bool,
    activity: Arc<Activity>,
    account: Arc<Account>,
}

/// A client's certificate, which we have verified.
struct Certificate {
    /// The user that it logs in as.
    user: Option<String>,
}

impl Accepted {
    async fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let database = &self.port.server.database;
        let client_tls = if self.has_tls { database.client_tls.as_ref() } else { None };
        let Some(current) = client_tls else {
            return self.serve_requests(stream, None).await;
        };
        let (stream, subject) = tls::accept(current(), stream).await?;
        let Some(subject) = subject else { return self.serve_requests(stream, None).await };
        let validity = subject.expires_at.duration_since(SystemTime::now()).unwrap_or_default();
        let files = database.config().client_tls.as_ref();
        let ignores_name = files.is_some_and(|it| it.ignore_common_names);
        let user = if ignores_name { None } else { subject.common_name };
        let certificate = Certificate { user };
        let serving = self.serve_requests(stream, Some(&certificate));
        timeout(validity, serving)
            .await
            .map_err(|_| io::Error::other("its certificate has expired"))?
    }

    async fn serve_requests(
        &self, mut stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        certificate: Option<&Certificate>,
    ) -> io::Result<()> {
        let database = &self.port.server.database;
        let can_serve = || !database.is_outsider() && database.store().is_ok();
        if can_serve() || self.audience == Audience::Monitoring {
            return self.answer(Box::new(stream), certificate).await;
        }
        // We stay silent for now (see `silence.rs`). After a restart, catching up only takes a
        // moment, so keep checking, and spare the client from having to reconnect.
        let caught_up = async {
            while !can_serve() {
                tokio::time::sleep(TICK).await;
            }
        };
        let opening = wait_for_request(&mut stream, caught_up).await?;
        let (incoming, outgoing) = tokio::io::split(stream);
        let stream = tokio::io::join(io::Cursor::new(opening).chain(incoming), outgoing);
        self.answer(Box::new(stream), certificate).await
    }

    async fn answer(
        &self, stream: Box<dyn Socket>, certificate: Option<&Certificate>,
    ) -> io::Result<()> {
        let Accepted { port, activity, account, .. } = self;
        let audience = self.audience;
        let common_name = certificate.and_then(|certificate| certificate.user.as_deref());
        let needs_auth_enabled =
            certificate.is_none() && port.server.is_unprotected_from(self.address);
        let handler = |request: hyper::Request<hyper::body::Incoming>| {
            let busy = Busy::new(activity.clone());
            let is_http2 = request.version() == Version::HTTP_2;
            if is_http2 {
                activity.speaks_http2.store(true, Ordering::Relaxed);
            }
            let connection = Arc::downgrade(activity);
            let mut caller = port.server.caller(request.headers(), common_name);
            // We only admit this client because authentication is on. So its request must require a
            // user, or an `auth disable` that runs just before it would give it full access.
            caller.requires_user |= needs_auth_enabled;
            let client = Arc::new(Client {
                caller,
                address: self.address,
                needs_auth_enabled,
                has_certificate: certificate.is_some(),
                memory: account.begin_request(),
                keep_open: Box::new(move || keep_open(&connection)),
                requires_leader: requires_leader(request.headers()),
            });
            let port = port.clone();
            // This future is moved several times on its way into a task, which is cheaper in a box.
            Box::pin(async move {
                let (response, call) = port.handle(request, &client, audience).await;
                Ok::<_, Infallible>(response.map(|body| {
                    let is_chunked = !is_http2 && body.size_hint().exact().is_none();
                    Outgoing { body, rest: Bytes::new(), is_chunked, client, call, _busy: busy }
                }))
            })
        };
        let mut builder = auto::Builder::new(TokioExecutor::new());
        // An outsider closes the connection after each response, so that the client's next request
        // can reach another node.
        builder.http1().max_buf_size(PIECE).keep_alive(!port.server.database.is_outsider());
        // Without vectored writes, HTTP/1 would copy each piece into a buffer that our memory
        // budget does not count.
        builder.http1().writev(true);
        builder
            .http2()
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .keep_alive_interval(KEEP_ALIVE)
            .initial_stream_window_size(REQUEST_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buf_size(2 * PIECE)
            // One client may have thousands of watches. The memory budget is what limits them.
            .max_concurrent_streams(u32::MAX);
        let socket = Corked::new(stream);
        let serving = builder.serve_connection(TokioIo::new(socket.clone()), service_fn(handler));
        let mut serving = pin!(serving);
        let until_closed = async {
            let served = tokio::select! {
                served = &mut serving => served,
                () = must_close(&port.server) => {
                    serving.as_mut().graceful_shutdown();
                    serving.await
                }
            };
            served.map_err(io::Error::other)
        };
        socket.drive(until_closed).await
    }
}

/// A response body whose bytes stay charged to the budget until they have been sent.
struct Outgoing {
    body: Body,
    /// The part of the current frame that the connection has not taken yet.
    rest: Bytes,
    /// Whether each piece becomes a chunk of HTTP/1. We must not split a message then, because
    /// clients such as etcd3gw parse each chunk as one JSON document.
    is_chunked: bool,
    client: Arc<Client>,
    call: Option<GrpcCall>,
    _busy: Busy,
}

/// A part of a response. Whenever some of its bytes are sent, we tell the memory budget that the
/// client is still reading.
struct Piece {
    bytes: Bytes,
    client: Arc<Client>,
}

impl bytes::Buf for Piece {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.client.memory.note_progress();
        self.bytes.advance(count);
    }
}

impl HttpBody for Outgoing {
    type Data = Piece;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>, context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, Status>>> {
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            if let Some(call) = &mut self.call {
                call.observe(&frame);
            }
            match frame.into_data() {
                Ok(data) => self.rest = self.client.memory.charge_frame(data),
                Err(frame) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
            }
        }
        let bytes = match self.rest.len() > PIECE && !self.is_chunked {
            true => self.rest.split_to(PIECE),
            false => std::mem::take(&mut self.rest),
        };
        Poll::Ready(Some(Ok(Frame::data(Piece { bytes, client: self.client.clone() }))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.body.size_hint().exact() {
            Some(length) => SizeHint::with_exact(length + self.rest.len() as u64),
            None => SizeHint::new(),
        }
    }
}

/// Whether the client wants an error if this node has no leader. JSON clients send gRPC metadata
/// with a prefix.
fn requires_leader(headers: &hyper::HeaderMap) -> bool {
    let mark = headers.get("hasleader").or_else(|| headers.get("grpc-metadata-hasleader"));
    mark.is_some_and(|value| value == "true")
}

/// Resolves when the node shuts down, or goes from being a member to not being one.
async fn must_close(server: &Server) {
    let left_cluster = async {
        server.database.until_outsider(false).await;
        server.database.until_outsider(true).await;
    };
    tokio::select! {
        () = server.stopping() => {}
        () = left_cluster => {}
    }
}

/// Twice a second, closes connections that are idle or too slow, and updates the metrics. Returns
/// when the node has stopped.
async fn check_regularly(server: Arc<Server>, connections: Arc<Connections>) {
    while server.database.is_running() {
        connections.close_idle();
        server.budget.evict_slow_connections();
        let database = server.database.clone();
        tokio::task::spawn_blocking(move || database.metrics().run_upkeep());
        tokio::time::sleep(10 * TICK).await;
    }
}

impl Connections {
    fn new() -> Connections {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(MAX_CONNECTIONS);
        // However low the limit on files is, we admit a few clients, so that an operator can get
        // in.
        let limit = files.saturating_sub(OTHER_FILES).clamp(10, MAX_CONNECTIONS);
        Connections {
            started: Instant::now(),
            connections: Mutex::default(),
            next_number: AtomicU64::new(0),
            next_warning: AtomicU64::new(0),
            limit: limit as usize,
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Connection>> {
        crate::lock(&self.connections)
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn log_failure(&self, client: SocketAddr, error: &io::Error) {
        let now = self.now();
        if let Some(reason) = tls::explain_refusal(error)
            && now >= self.next_warning.load(Ordering::Relaxed)
        {
            self.next_warning.store(now + WARNING_INTERVAL.as_millis() as u64, Ordering::Relaxed);
            log::warn!("refused the client at {client}: {reason}");
        } else {
            log::debug!("lost the connection to the client at {client}: {error}");
        }
    }

    fn spawn(
        &self, number: u64, activity: Arc<Activity>,
        serving: impl Future<Output = ()> + Send + 'static,
    ) {
        // We take the lock first, or a short connection could remove itself before it was added.
        let mut connections = self.lock();
        let task = tokio::spawn(serving).abort_handle();
        connections.insert(number, Connection { activity, task });
    }

    /// Makes room for a new connection if we are at the limit. Returns false if all are busy.
    fn ensure_capacity(&self) -> bool {
        self.lock().len() < self.limit || self.evict_idle()
    }

    /// Closes the connection that has been idle the longest. Returns false if all are busy.
    fn evict_idle(&self) -> bool {
        let mut connections = self.lock();
        let idle = connections.iter().filter(|(_, connection)| connection.activity.is_idle());
        let oldest = idle
            .min_by_key(|(_, connection)| connection.activity.idle_since.load(Ordering::Relaxed));
        let Some(number) = oldest.map(|(number, _)| *number) else { return false };
        if let Some(connection) = connections.remove(&number) {
            log::debug!("evicted an idle connection for a new one");
            connection.task.abort();
        }
        true
    }

    /// Closes HTTP/1 connections that have been idle for too long.
    fn close_idle(&self) {
        let latest = self.now().checked_sub(IDLE_TIMEOUT.as_millis() as u64);
        self.lock().retain(|_, Connection { activity, task }| {
            let idle_since = activity.idle_since.load(Ordering::Relaxed);
            let is_over = activity.is_idle()
                && !activity.speaks_http2.load(Ordering::Relaxed)
                && latest.is_some_and(|latest| idle_since <= latest);
            if is_over {
                task.abort();
            }
            !is_over
        });
    }
}

impl Activity {
    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_holds_a_lock_is_not_idle() {
        let started = Instant::now() - IDLE_TIMEOUT;
        let connections = Arc::new(Connections { started, ..Connections::new() });
        let [silent, holder] = [0, 1].map(|number| {
            let activity = Arc::new(Activity {
                requests: AtomicUsize::new(0),
                idle_since: AtomicU64::new(0),
                speaks_http2: AtomicBool::new(false),
                connections: connections.clone(),
            });
            let client = Arc::downgrade(&activity);
            let task = tokio::spawn(async {}).abort_handle();
            connections.lock().insert(number, Connection { activity, task });
            client
        });
        assert!(keep_open(&holder));
        connections.close_idle();
        assert!(keep_open(&holder) && !keep_open(&silent));
    }
}
