//! Clusters that run inside the test's process, and an HTTP client that checks every response.

pub(crate) mod processes;
pub(crate) mod proxy;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use kv::config::{Config, NodeConfig};
use kv::database::Database;
use serde_json::{Value, json};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use test_support::{dir_in_memory, free_address};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A deadline that no step should come near, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn node_config(id: usize) -> NodeConfig {
    let raft = free_address();
    let http = free_address();
    NodeConfig { name: format!("node{id}"), id: id as u64, raft, http, ..NodeConfig::default() }
}

/// A cluster whose nodes serve clients.
pub(crate) struct Cluster {
    pub(crate) config: Config,
    pub(crate) dir: TempDir,
    nodes: Vec<Option<Running>>,
}

struct Running {
    database: Arc<Database>,
    stop: oneshot::Sender<()>,
    serving: JoinHandle<io::Result<()>>,
}

impl Cluster {
    /// Starts a cluster, and waits until all of its nodes are ready.
    pub(crate) async fn start(nodes: usize) -> Cluster {
        Cluster::start_with(nodes, |_| {}).await
    }

    pub(crate) async fn start_with(nodes: usize, change: impl FnOnce(&mut Config)) -> Cluster {
        let dir = dir_in_memory();
        let mut config = Config::new("test", (1..=nodes).map(node_config).collect(), dir.path());
        // Long enough that a busy machine does not cause an election during a test.
        config.election_timeout = (Duration::from_millis(1000), Duration::from_millis(1500));
        config.request_timeout = Duration::from_secs(30);
        config.bootstraps = true;
        change(&mut config);
        let nodes = config.nodes.iter().map(|_| None).collect();
        let mut cluster = Cluster { config, dir, nodes };
        for index in 0..cluster.nodes.len() {
            if !cluster.config.nodes[index].joining {
                cluster.run(index).await;
            }
        }
        for index in (0..cluster.nodes.len()).filter(|index| cluster.nodes[*index].is_some()) {
            eventually("a leader", async || {
                let address = cluster.monitoring(index);
                let response = try_send(address, "GET", "/readyz", &[], "", TIMEOUT).await;
                response.is_ok_and(|response| response.status == 200)
            })
            .await;
        }
        cluster
    }

    /// Starts a node that is not running.
    pub(crate) async fn run(&mut self, index: usize) {
        let node = self.config.nodes[index].clone();
        let database = Database::start(self.config.clone(), &node.name).await.unwrap();
        let listener = TcpListener::bind(&node.http).await.unwrap();
        let (stop, stopped) = oneshot::channel();
        let stopped = async move { drop(stopped.await) };
        let serving = tokio::spawn(kv::http::serve(database.clone(), listener, stopped));
        self.nodes[index] = Some(Running { database, stop, serving });
    }

    /// Stops a node gracefully, as a signal would.
    pub(crate) async fn stop(&mut self, index: usize) {
        let node = self.nodes[index].take().expect("the node runs");
        node.stop.send(()).unwrap();
        timeout(TIMEOUT, node.serving).await.expect("it stops in time").unwrap().unwrap();
    }

    /// Stops a node abruptly, as a crash would.
    pub(crate) async fn kill(&mut self, index: usize) {
        let node = self.nodes[index].take().expect("the node runs");
        node.serving.abort();
        let _ = node.serving.await;
        node.database.halt().await.unwrap();
    }

    /// Stops all nodes at once.
    pub(crate) async fn end(mut self) {
        for index in 0..self.nodes.len() {
            if self.nodes[index].is_some() {
                self.kill(index).await;
            }
        }
    }

    pub(crate) fn address(&self, index: usize) -> &str {
        &self.config.nodes[index].http
    }

    /// Where a node answers health checks without TLS.
    pub(crate) fn monitoring(&self, index: usize) -> &str {
        self.config.nodes[index].metrics.as_deref().unwrap_or(self.address(index))
    }

    pub(crate) fn database(&self, index: usize) -> &Database {
        &self.nodes[index].as_ref().expect("the node runs").database
    }

    /// The index of the leader.
    pub(crate) async fn leader(&self) -> usize {
        let mut leader = None;
        let index = self.nodes.iter().position(Option::is_some).expect("a node runs");
        eventually("a leader", async || {
            leader = self.database(index).leader();
            leader.is_some() && self.get(index, "/readyz").await.status == 200
        })
        .await;
        leader.unwrap() as usize - 1
    }

    pub(crate) async fn get(&self, index: usize, path: &str) -> HttpResponse {
        send(self.address(index), "GET", path, &[], "").await
    }

    pub(crate) async fn put(&self, index: usize, path: &str, value: &str) -> HttpResponse {
        send(self.address(index), "PUT", path, &[], value).await
    }

    pub(crate) async fn delete(&self, index: usize, path: &str) -> HttpResponse {
        send(self.address(index), "DELETE", path, &[], "").await
    }

    pub(crate) async fn post(&self, index: usize, path: &str, body: &str) -> HttpResponse {
        send(self.address(index), "POST", path, &[], body).await
    }
}

/// The request that adds root with the cheapest hash there is. With the usual one, a busy machine
/// may not get through ten guesses within the minute in which they count.
pub(crate) fn root_with_cheap_hash(password: &str) -> String {
    let hash = BASE64_STANDARD.encode(bcrypt::hash(password, 4).unwrap());
    json!({ "name": "root", "hashedPassword": hash }).to_string()
}

/// Waits until something is true.
pub(crate) async fn eventually(what: &str, mut is_true: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !is_true().await {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A response with its whole body.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// Sends a request. If the response is an error, checks that it is well formed.
pub(crate) async fn send(
    address: &str, method: &str, path: &str, headers: &[(&str, &str)], body: impl AsRef<[u8]>,
) -> HttpResponse {
    let response = try_send(address, method, path, headers, body, TIMEOUT).await;
    response
        .unwrap_or_else(|was_sent| panic!("no answer to {method} {path}; was it sent? {was_sent}"))
}

/// Sends a request to a node that may not answer. The error says whether the request was sent.
pub(crate) async fn try_send(
    address: &str, method: &str, path: &str, headers: &[(&str, &str)], body: impl AsRef<[u8]>,
    max_wait: Duration,
) -> Result<HttpResponse, bool> {
    let receive = async {
        let (parts, body) = try_open(address, method, path, headers, body).await?.into_parts();
        let body = body.collect().await.map_err(|_| true)?.to_bytes();
        Ok(HttpResponse { status: parts.status, headers: parts.headers, body })
    };
    let response = timeout(max_wait, receive).await.unwrap_or(Err(true))?;
    if response.status.as_u16() >= 400 && method != "HEAD" {
        response.check_refusal();
    }
    Ok(response)
}

async fn try_open(
    address: &str, method: &str, path: &str, headers: &[(&str, &str)], body: impl AsRef<[u8]>,
) -> Result<Response<Incoming>, bool> {
    let stream = TcpStream::connect(address).await.map_err(|_| false)?;
    let opening = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = opening.await.map_err(|_| false)?;
    tokio::spawn(connection);
    let mut request = hyper::Request::builder().method(method).uri(path);
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        request = request.header("host", address);
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Full::new(Bytes::copy_from_slice(body.as_ref()))).unwrap();
    sender.send_request(request).await.map_err(|_| true)
}

impl HttpResponse {
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        let text = String::from_utf8_lossy(&self.body);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error} in {text}"))
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Every error must have a gRPC code and a readable message.
    fn check_refusal(&self) {
        let body = self.json();
        assert!((1..17).contains(&body["code"].as_u64().unwrap()), "{body}");
        assert!(body["message"].as_str().unwrap().contains(' '), "{body}");
    }

    /// Asserts that the response is an error with this status, and that its message contains the
    /// text.
    #[track_caller]
    pub(crate) fn is(&self, status: u16, text: &str) {
        let body = self.json();
        let message = body["message"].as_str().unwrap_or_default();
        assert!(
            self.status == status && message.contains(text),
            "{}: {}",
            self.status,
            self.text()
        );
    }

    /// Asserts that the request succeeded.
    #[track_caller]
    pub(crate) fn ok(self) -> HttpResponse {
        assert!(self.status.is_success(), "{}: {}", self.status, self.text());
        self
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}
