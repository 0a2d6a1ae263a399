//! Talks to a cluster by gRPC: to one node, and to the next one if that cannot help.

use crate::cli::failure::{Failure, Kind};
use clap::Args;
use kv::api::TIMED_OUT;
use kv::cause;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, ConnectError, Request, Response, Status};

/// The pause after all nodes were asked in vain.
const PAUSE: Duration = Duration::from_millis(200);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a silent connection is checked.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// A node gets this long for a read, even if less time is left: else it would seem not to answer.
const MIN_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// A write may take this much longer, because a response that nothing was done is better than none.
const RESPONSE_GRACE: Duration = Duration::from_secs(3);

/// Whether a request may be sent again when its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Doing it twice is harmless, or impossible.
    Yes,
    /// Doing it twice may be wrong.
    No,
}

#[derive(Args)]
pub(crate) struct TlsFiles {
    /// Use TLS, and trust the nodes that this CA has certified
    #[arg(long, env = "KV_CA", global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Show this client certificate; its common name is the user
    #[arg(long, env = "KV_CERT", global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, env = "KV_CERT_KEY", global = true, value_name = "FILE")]
    cert_key: Option<PathBuf>,
}

impl TlsFiles {
    fn read(&self) -> Result<Option<ClientTlsConfig>, Failure> {
        let read = |path: &Path| {
            let unreadable = |error| Failure::usage(format!("{}: {error}", path.display()));
            std::fs::read(path).map_err(unreadable)
        };
        let identity = match (&self.ca, &self.cert, &self.cert_key) {
            (_, None, None) => None,
            (Some(_), Some(cert), Some(key)) => Some(Identity::from_pem(read(cert)?, read(key)?)),
            _ => {
                return Err(Failure::usage(
                    "a client certificate needs --ca, --cert and --cert-key",
                ));
            }
        };
        let Some(ca) = &self.ca else { return Ok(None) };
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca)?));
        Ok(Some(match identity {
            Some(identity) => tls.identity(identity),
            None => tls,
        }))
    }
}

/// A client of a cluster.
#[derive(Clone)]
pub(crate) struct Client {
    nodes: Vec<Node>,
    /// The position of the node that has answered last. It is asked first.
    preferred: Arc<AtomicUsize>,
    /// How long to try.
    pub(crate) timeout: Duration,
    token: Option<MetadataValue<Ascii>>,
    tls: Option<ClientTlsConfig>,
}

#[derive(Clone)]
struct Node {
    address: String,
    channel: Channel,
}

impl Client {
    pub(crate) fn new(
        nodes: &[String], timeout: Duration, tls: &TlsFiles, token: Option<String>,
    ) -> Result<Client, Failure> {
        let preferred = Arc::default();
        let client =
            Client { nodes: Vec::new(), preferred, timeout, token: None, tls: tls.read()? };
        match token {
            Some(token) => client.with_token(&token)?.only(nodes),
            None => client.only(nodes),
        }
    }

    pub(crate) fn with_token(self, token: &str) -> Result<Client, Failure> {
        let token = token.parse().map_err(|_| Failure::usage("the token is not plain text"))?;
        Ok(Client { token: Some(token), ..self })
    }

    /// The same client for other nodes.
    pub(crate) fn only(&self, nodes: &[String]) -> Result<Client, Failure> {
        let mut client = Client { nodes: Vec::new(), preferred: Arc::default(), ..self.clone() };
        for node in nodes.iter().filter(|node| !node.is_empty()) {
            let address = node.split_once("://").map_or(node.as_str(), |(_, address)| address);
            let address = address.trim_end_matches('/').to_string();
            let channel = connect(&address, self.tls.as_ref())
                .map_err(|error| Failure::usage(format!("{address}: {}", cause(&error))))?;
            client.nodes.push(Node { address, channel });
        }
        Ok(client)
    }

    /// Prefers the next node from now on, after a pause. That is for a stream that has failed: its
    /// node may well accept the next one too, and fail it again.
    pub(crate) async fn move_on(&self) {
        self.preferred.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(PAUSE).await;
    }

    /// Calls a method of a service at one node after the other until one has answered, or time is
    /// up.
    pub(crate) async fn call<Q: Clone, A, S>(
        &self, repeat: Repeat, message: Q, service: fn(Channel) -> S,
        method: impl AsyncFn(&mut S, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let deadline = Instant::now() + self.timeout;
        let mut latest =
            Failure::usage("there is no node to ask; name some with --nodes or KV_NODES");
        let mut unknown = None;
        while !self.nodes.is_empty() {
            let first = self.preferred.load(Ordering::Relaxed);
            for asked in 0..self.nodes.len() {
                let position = (first + asked) % self.nodes.len();
                let node = &self.nodes[position];
                let mut left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    // An attempt that may have succeeded matters most.
                    return Err(unknown.unwrap_or(latest));
                }
                left = match repeat {
                    // Time remains to ask the other nodes, if this one does not answer.
                    Repeat::Yes => MIN_READ_TIMEOUT.max(left / (self.nodes.len() - asked) as u32),
                    Repeat::No => left + RESPONSE_GRACE,
                };
                let mut request = Request::new(message.clone());
                if let Some(token) = &self.token {
                    request.metadata_mut().insert("token", token.clone());
                }
                let mut service = service(node.channel.clone());
                let response = timeout(left, method(&mut service, request)).await;
                let status = match response {
                    Ok(Ok(response)) => {
                        self.preferred.store(position, Ordering::Relaxed);
                        return Ok(response.into_inner());
                    }
                    Ok(Err(status)) => status,
                    Err(_) => Status::unavailable(TIMED_OUT),
                };
                let address = &node.address;
                if status.source().is_some_and(is_refused) {
                    if latest.kind == Kind::Usage {
                        latest = unreachable(address, &status);
                    }
                } else if status.source().is_some() || status.message() == TIMED_OUT {
                    let failure = no_response(address, &status);
                    if repeat == Repeat::No {
                        return Err(failure);
                    }
                    unknown = Some(failure);
                } else if status.code() == Code::Unavailable {
                    latest = status.into();
                } else {
                    return Err(status.into());
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(latest)
    }
}

/// Prepares a connection, which is opened when it is needed.
fn connect(
    address: &str, tls: Option<&ClientTlsConfig>,
) -> Result<Channel, tonic::transport::Error> {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .tcp_nodelay(true);
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls.clone())?;
    }
    Ok(endpoint.connect_lazy())
}

/// Whether the node was not reached at all.
fn is_refused(error: &(dyn Error + 'static)) -> bool {
    error.is::<ConnectError>() || error.source().is_some_and(is_refused)
}

fn unreachable(node: &str, status: &Status) -> Failure {
    let message = format!(
        "no node can be reached ({node}: {}), and nothing was done; start one, or name others with \
         --nodes or KV_NODES. If the cluster uses TLS, name its CA with --ca or KV_CA",
        cause(status)
    );
    Failure::new(Kind::Unavailable, "unreachable", message)
}

fn no_response(node: &str, status: &Status) -> Failure {
    let reason = if status.source().is_some() { cause(status) } else { "it took too long".into() };
    let message = format!(
        "{node} did not answer ({reason}): a change may have been made or not; read to find out"
    );
    Failure::new(Kind::OutcomeUnknown, "outcome_unknown", message)
}
