//! Streams between nodes that can be interrupted.

use kv::proto::kv::node_client::NodeClient;
use kv::proto::kv::node_server::{Node, NodeServer};
use kv::proto::kv::{Closed, Envelope, StatusRequest, StatusResponse};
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

/// Stands in front of a node. A node tells the others its address, so they all use the same proxy.
pub(crate) struct Proxy {
    /// Where the node listens.
    pub(crate) node: String,
    /// By the id of the sender.
    pub(crate) lines: BTreeMap<String, watch::Receiver<Line>>,
}

impl Proxy {
    /// The address of the proxy of a node. In a configuration, the two can differ only in their hosts.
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
    async fn exchange(
        &self, request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Closed>, Status> {
        let from = request.metadata().get("kv-from").unwrap().to_str().unwrap();
        let line = self.lines[from].clone();
        if *line.borrow() == Line::IsBroken {
            return Err(Status::unavailable("the line is broken"));
        }
        let node = NodeClient::connect(format!("http://{}", self.node)).await;
        let mut node = node.map_err(|_| Status::unavailable("the node does not run"))?;
        let (metadata, extensions, messages) = request.into_parts();
        let (to, arriving) = mpsc::channel(1);
        tokio::spawn(pass_on(messages, to, line));
        node.exchange(Request::from_parts(metadata, extensions, ReceiverStream::new(arriving)))
            .await
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Err(Status::unimplemented("only messages pass this proxy"))
    }
}
