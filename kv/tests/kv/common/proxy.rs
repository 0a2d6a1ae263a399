//! Streams between nodes that can be interrupted.

use futures_util::stream::{BoxStream, StreamExt};
use kv::proto::etcdserverpb::Empty;
use kv::proto::kv::node_client::NodeClient;
use kv::proto::kv::node_server::{Node, NodeServer};
use kv::proto::kv::{Envelope, StatusRequest, StatusResponse};
use std::collections::BTreeMap;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

/// What happens to the messages from one node to another.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Line {
    Works,
    /// Nothing arrives, but the stream stays open.
    Hangs,
    /// The stream ends, and there can be no new one.
    IsBroken,
}

/// Stands in front of a node. The log has one address for each node, so all use the same proxy.
pub(crate) struct Proxy {
    /// Where the node listens.
    pub(crate) node: String,
    /// By the id of the node that dials.
    pub(crate) lines: BTreeMap<String, Lines>,
}

/// Both directions between the node of a proxy and another one.
#[derive(Clone)]
pub(crate) struct Lines {
    pub(crate) inbound: watch::Receiver<Line>,
    pub(crate) outbound: watch::Receiver<Line>,
}

impl Proxy {
    /// The address of the proxy of a node. In a configuration, the two can differ only in their
    /// hosts.
    pub(crate) fn address(node: &str) -> String {
        node.replace("127.0.0.1", "127.0.0.2")
    }

    /// Passes streams on until the test ends.
    pub(crate) fn start(self) {
        let incoming = TcpIncoming::bind(Proxy::address(&self.node).parse().unwrap()).unwrap();
        let service = NodeServer::new(self).max_decoding_message_size(usize::MAX);
        let server = Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(incoming.with_nodelay(Some(true))));
    }
}

/// What arrives at the other end of a line.
fn through(from: Streaming<Envelope>, line: watch::Receiver<Line>) -> ReceiverStream<Envelope> {
    let (to, arriving) = mpsc::channel(1);
    tokio::spawn(pass_on(from, to, line));
    ReceiverStream::new(arriving)
}

/// Passes messages on until the line breaks.
async fn pass_on(
    mut from: Streaming<Envelope>, to: mpsc::Sender<Envelope>, mut line: watch::Receiver<Line>,
) {
    while let Ok(Some(message)) = from.message().await {
        let works =
            line.wait_for(|line| *line != Line::Hangs).await.is_ok_and(|line| *line == Line::Works);
        if !works || to.send(message).await.is_err() {
            return;
        }
    }
}

#[tonic::async_trait]
impl Node for Proxy {
    type ExchangeStream = BoxStream<'static, Result<Envelope, Status>>;

    async fn exchange(
        &self, request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let from = request.metadata().get("kv-from").unwrap().to_str().unwrap();
        let Lines { inbound, outbound } = self.lines[from].clone();
        if *inbound.borrow() == Line::IsBroken || *outbound.borrow() == Line::IsBroken {
            return Err(Status::unavailable("the line is broken"));
        }
        let node = NodeClient::connect(format!("http://{}", self.node)).await;
        let mut node = node.map_err(|_| Status::unavailable("the node does not run"))?;
        let (metadata, extensions, messages) = request.into_parts();
        let request = Request::from_parts(metadata, extensions, through(messages, inbound));
        let replies = node.exchange(request).await?.into_inner();
        Ok(Response::new(through(replies, outbound).map(Ok).boxed()))
    }

    async fn ping(&self, _: Request<Empty>) -> Result<Response<Empty>, Status> {
        Err(Status::unimplemented("only messages pass this proxy"))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Err(Status::unimplemented("only messages pass this proxy"))
    }
}
