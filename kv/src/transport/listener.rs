//! The port for the other nodes. It keeps few connections, and only those that carry a stream.

use crate::proto::kv::node_server::NodeServer;
use crate::tls::{Certificates, Subject};
use crate::transport::{Grpc, MAX_ENVELOPE, WINDOW};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tonic::codegen::Service;

/// Each other node needs one connection, and a second one for a moment when it dials again.
pub(crate) const MAX_PEER_CONNECTIONS: usize = 48;
/// The calls that one connection may have open.
const MAX_CALLS: u32 = 32;
/// A connection is closed when it has had no stream for this long.
const MAX_IDLE: Duration = Duration::from_secs(5);
/// The pause after the system has refused to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The number of open streams of a connection. It is in the extensions of each request.
#[derive(Clone, Default)]
pub(super) struct Streams {
    count: watch::Sender<usize>,
}

/// While this exists, its connection stays open.
pub(super) struct OpenStream {
    streams: Streams,
}

struct Accepted {
    streams: Streams,
    task: AbortHandle,
}

impl Streams {
    pub(super) fn open(&self) -> OpenStream {
        self.count.send_modify(|count| *count += 1);
        OpenStream { streams: self.clone() }
    }

    /// Returns when there has been no stream for [`MAX_IDLE`].
    async fn idle(&self) {
        let mut count = self.count.subscribe();
        while timeout(MAX_IDLE, count.wait_for(|count| *count > 0)).await.is_ok() {
            let _ = count.wait_for(|count| *count == 0).await;
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.streams.count.send_modify(|count| *count -= 1);
    }
}

/// Serves the other nodes. Never returns.
pub(super) async fn accept(
    listener: TcpListener, certificates: Option<Arc<Certificates>>, grpc: Grpc,
) {
    let mut accepted: Vec<Accepted> = Vec::new();
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(connection) => connection,
            Err(error) => {
                log::warn!("cannot accept a connection from another node: {error}");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        accepted.retain(|connection| !connection.task.is_finished());
        if accepted.len() >= MAX_PEER_CONNECTIONS {
            let is_idle = |connection: &Accepted| *connection.streams.count.borrow() == 0;
            let Some(oldest) = accepted.iter().position(is_idle) else { continue };
            accepted.remove(oldest).task.abort();
            // Its file is closed before the next one is opened.
            tokio::task::yield_now().await;
        }
        let streams = Streams::default();
        let serving = serve(stream, certificates.clone(), grpc.clone(), streams.clone());
        let watched = streams.clone();
        let task = tokio::spawn(async move {
            let served = tokio::select! {
                served = serving => served,
                () = watched.idle() => Err(io::Error::other("it carries no stream")),
            };
            if let Err(error) = served {
                log::debug!("closed the connection from {address} to the port for nodes: {error}");
            }
        });
        accepted.push(Accepted { streams, task: task.abort_handle() });
    }
}

async fn serve(
    stream: TcpStream, certificates: Option<Arc<Certificates>>, grpc: Grpc, streams: Streams,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let Some(certificates) = certificates else { return serve_calls(stream, grpc, streams).await };
    let stream = certificates.for_peers().accept(stream).await?;
    if !Subject::of(&stream)?.is_some_and(|subject| subject.is_node) {
        return Err(io::Error::other("it has the certificate of a client"));
    }
    serve_calls(stream, grpc, streams).await
}

async fn serve_calls(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, grpc: Grpc, streams: Streams,
) -> io::Result<()> {
    let service = NodeServer::new(grpc).max_decoding_message_size(2 * MAX_ENVELOPE);
    let handler = move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(streams.clone());
        service.clone().call(request)
    };
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(MAX_CALLS);
    builder.initial_stream_window_size(WINDOW).initial_connection_window_size(WINDOW);
    let serving = builder.serve_connection(TokioIo::new(stream), service_fn(handler));
    serving.await.map_err(io::Error::other)
}
