//! The connections of the clients. One thread serves them all.

use crate::api::Server;
use crate::database::Database;
use crate::http::Port;
use crate::http::one_write::OneWrite;
use crate::transport::read_pem;
use bytes::Bytes;
use hyper::Version;
use hyper::body::{Frame, SizeHint};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustix::process::{Resource, getrlimit};
use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tonic::Status;
use tonic::body::Body;

/// Files that the node needs beside the connections of clients.
const OTHER_FILES: u64 = 100;
const MOST_CONNECTIONS: u64 = 20_000;
/// A connection that sends no whole request for this long is closed, unless it speaks HTTP/2.
const LONGEST_IDLE: Duration = Duration::from_secs(60);
/// How often a silent connection with HTTP/2 is checked.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// Bytes that a client may send before they are read: in a request, and in a connection.
const REQUEST_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;
/// When the server stops, it waits for the last answers this much longer than a request may take.
const LAST_REQUESTS: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(50);
/// A node needs the size of its store and this much more free space: for its next snapshot, which also has the
/// latest changes, and for the log meanwhile.
const FREE_SPACE: u64 = 192 << 20;

/// All connections of clients.
struct Connections {
    started: Instant,
    connections: Mutex<HashMap<u64, Connection>>,
    limit: usize,
}

struct Connection {
    activity: Arc<Activity>,
    task: AbortHandle,
}

/// What happens in a connection.
struct Activity {
    /// Requests whose answers were not sent as a whole.
    requests: AtomicUsize,
    /// When the latest of them ended, in milliseconds since the server was started.
    idle_since: AtomicU64,
    speaks_http2: AtomicBool,
    connections: Arc<Connections>,
}

/// The connection that a request came from.
#[derive(Clone)]
pub(crate) struct ClientConnection(Weak<Activity>);

impl ClientConnection {
    /// Counts this moment as a request, so that this node does not close the connection. Returns false if it is closed.
    pub(crate) fn keep_open(&self) -> bool {
        self.0.upgrade().map(Busy::new).is_some()
    }
}

/// While this exists, a request of the connection is being answered.
struct Busy(Arc<Activity>);

impl Busy {
    fn new(activity: Arc<Activity>) -> Busy {
        activity.requests.fetch_add(1, Ordering::Relaxed);
        Busy(activity)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.idle_since.store(self.0.connections.now(), Ordering::Relaxed);
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Serves clients until `stop`, or until the node fails. Then it answers what is underway, and stops the node,
/// which hands its leadership over first.
///
/// # Errors
/// What has stopped the node, or what is wrong with the certificates.
pub async fn serve(
    database: Arc<Database>, listener: TcpListener, stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let acceptor = acceptor(&database)?;
    let server = Server::new(database.clone());
    let port = Arc::new(Port::new(server.clone()));
    let connections = Arc::new(Connections::new());
    let status = server.status.clone();
    let recording = tokio::spawn(async move { status.record_requests().await });
    tokio::select! {
        () = stop => {}
        () = accept(&listener, &acceptor, &port, &connections) => {}
        () = check_regularly(&server, &connections) => {}
    }
    drop(listener);
    // Each connection ends after its last answer, and streams end now.
    server.is_stopping.send_replace(true);
    let patience = database.config().request_timeout + LAST_REQUESTS;
    let stopped = Instant::now();
    while stopped.elapsed() < patience && !connections.lock().is_empty() {
        tokio::time::sleep(TICK).await;
    }
    recording.abort();
    database.stop().await
}

async fn accept(
    listener: &TcpListener, acceptor: &Option<TlsAcceptor>, port: &Arc<Port>,
    connections: &Arc<Connections>,
) {
    for number in 0.. {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                log::warn!("cannot accept a connection: {error}");
                connections.close_longest_idle();
                tokio::time::sleep(TICK).await;
                continue;
            }
        };
        let _ = stream.set_nodelay(true);
        if !connections.make_room() {
            log::debug!("refused a connection: all others are busy");
            continue;
        }
        let activity = Arc::new(Activity {
            requests: AtomicUsize::new(0),
            idle_since: AtomicU64::new(connections.now()),
            speaks_http2: AtomicBool::new(false),
            connections: connections.clone(),
        });
        let serving = serve_stream(stream, acceptor.clone(), port.clone(), activity.clone());
        let all = connections.clone();
        let task = tokio::spawn(async move {
            serving.await;
            all.lock().remove(&number);
        });
        connections.lock().insert(number, Connection { activity, task: task.abort_handle() });
    }
}

async fn serve_stream(
    stream: TcpStream, acceptor: Option<TlsAcceptor>, port: Arc<Port>, activity: Arc<Activity>,
) {
    match acceptor {
        None => serve_connection(stream, port, activity).await,
        Some(acceptor) => match acceptor.accept(stream).await {
            Ok(stream) => serve_connection(stream, port, activity).await,
            Err(error) => log::debug!("the TLS handshake with a client failed: {error}"),
        },
    }
}

async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, port: Arc<Port>,
    activity: Arc<Activity>,
) {
    let stopping = port.server.stopping();
    let answer = |request: hyper::Request<hyper::body::Incoming>| {
        let busy = Busy::new(activity.clone());
        if request.version() == Version::HTTP_2 {
            activity.speaks_http2.store(true, Ordering::Relaxed);
        }
        let from = ClientConnection(Arc::downgrade(&activity));
        let port = port.clone();
        // The future is moved several times on its way to a task. In a box, that costs little.
        Box::pin(async move {
            let response = port.answer(request, from).await;
            Ok::<_, Infallible>(response.map(|body| Tracked { body, _busy: busy }))
        })
    };
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEP_ALIVE)
        .initial_stream_window_size(REQUEST_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        // One client may have thousands of watches.
        .max_concurrent_streams(u32::MAX);
    let stream = TokioIo::new(OneWrite { stream });
    let mut serving = pin!(builder.serve_connection(stream, service_fn(answer)));
    let served = tokio::select! {
        served = &mut serving => served,
        () = stopping => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        log::debug!("lost the connection to a client: {error}");
    }
}

/// An answer. The connection is not idle before it was sent.
struct Tracked {
    body: Body,
    _busy: Busy,
}

impl hyper::body::Body for Tracked {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>, context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Closes connections that are idle for too long, and checks the free space of the disk. Returns when the
/// node has stopped.
async fn check_regularly(server: &Server, connections: &Connections) {
    let database = &server.database;
    while database.is_running() {
        connections.close_idle();
        if let Ok(disk) = rustix::fs::statvfs(&database.config().data_directory) {
            let free = disk.f_bavail * disk.f_frsize;
            let is_full = free < FREE_SPACE + database.store().map_or(0, |store| store.bytes());
            server.is_disk_full.store(is_full, Ordering::Relaxed);
        }
        tokio::time::sleep(10 * TICK).await;
    }
}

impl Connections {
    fn new() -> Connections {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(MOST_CONNECTIONS);
        let limit = files.saturating_sub(OTHER_FILES).clamp(10, MOST_CONNECTIONS);
        let connections = Mutex::default();
        Connections { started: Instant::now(), connections, limit: limit as usize }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<u64, Connection>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Makes room for a new connection. Returns false if all others are busy.
    fn make_room(&self) -> bool {
        self.lock().len() < self.limit || self.close_longest_idle()
    }

    /// Closes the connection that was idle for the longest time. Returns false if all are busy.
    fn close_longest_idle(&self) -> bool {
        let mut connections = self.lock();
        let idle = connections.iter().filter(|(_, connection)| connection.activity.is_idle());
        let longest = idle
            .min_by_key(|(_, connection)| connection.activity.idle_since.load(Ordering::Relaxed));
        let Some(number) = longest.map(|(number, _)| *number) else { return false };
        if let Some(connection) = connections.remove(&number) {
            log::debug!("closed a connection to make room for others");
            connection.task.abort();
        }
        true
    }

    /// Closes connections that were idle for too long.
    fn close_idle(&self) {
        let latest = self.now().checked_sub(LONGEST_IDLE.as_millis() as u64);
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

/// Accepts connections with TLS. None if the configuration has no TLS for clients.
fn acceptor(database: &Database) -> io::Result<Option<TlsAcceptor>> {
    let Some(tls) = &database.config().tls else { return Ok(None) };
    if !tls.clients {
        return Ok(None);
    }
    let tls = tls.for_node(&database.own().name);
    let chain = CertificateDer::pem_slice_iter(&read_pem(&tls.certificate)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(io::Error::other)?;
    let key = PrivateKeyDer::from_pem_slice(&read_pem(&tls.key)?).map_err(io::Error::other)?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(io::Error::other)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Some(TlsAcceptor::from(Arc::new(config))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_holds_a_lock_is_not_idle() {
        let started = Instant::now() - LONGEST_IDLE;
        let connections = Arc::new(Connections { started, ..Connections::new() });
        let [silent, holder] = [0, 1].map(|number| {
            let activity = Arc::new(Activity {
                requests: AtomicUsize::new(0),
                idle_since: AtomicU64::new(0),
                speaks_http2: AtomicBool::new(false),
                connections: connections.clone(),
            });
            let client = ClientConnection(Arc::downgrade(&activity));
            let task = tokio::spawn(async {}).abort_handle();
            connections.lock().insert(number, Connection { activity, task });
            client
        });
        assert!(holder.keep_open());
        connections.close_idle();
        assert!(holder.keep_open() && !silent.keep_open());
    }
}
