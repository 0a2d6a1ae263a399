//! The gRPC client behind kv's commands, which fails over from one node to the next.
//!
//! Whether it is safe to try another node depends on how the attempt failed. If we could not
//! connect, or the node answered `Unavailable`, nothing was done and we move on. If the request
//! timed out or the connection broke, it may have taken effect, so we only retry it when the caller
//! says that repeating it is harmless ([`Repeat`]).

use crate::cli::failure::{Failure, Kind};
use clap::Args;
use kv::api::TIMED_OUT;
use kv::cause;
use little_raft_cluster::transport::is_loopback;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, ConnectError, Request, Response, Status};

/// How long we pause once every node has failed, so that we do not spin during an election.
const PAUSE: Duration = Duration::from_millis(200);
/// Long enough for TCP to resend a lost SYN, but a dead machine does not use up the whole timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often we ping a silent connection, and how long we wait for the reply. Without pings, a long
/// call such as `Campaign` would never notice that its node is gone.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// A repeatable request gets at least this long at each node, even if the deadline is closer.
/// Otherwise we would blame a healthy node for not answering.
const MIN_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// How long past the deadline we wait for a request that cannot be repeated. A late answer, even a
/// refusal, is more useful than "the outcome is unknown".
const RESPONSE_GRACE: Duration = Duration::from_secs(3);
/// How long a [patient](Client::patient) client waits for a node that is working on its request.
/// An hour is arbitrary, but should be ample for copying the whole store.
const PATIENT_WAIT: Duration = Duration::from_secs(3600);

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
    /// Use TLS, and trust node certificates signed by this CA
    #[arg(long, env = "KV_CA", global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Authenticate with this client certificate; its common name is the user name
    #[arg(long, env = "KV_CERT", global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// The private key for --cert
    #[arg(long, env = "KV_CERT_KEY", global = true, value_name = "FILE")]
    cert_key: Option<PathBuf>,
    /// Send the token to other machines even without TLS, although the network can then read it
    #[arg(long, env = "KV_ALLOW_PLAINTEXT", global = true)]
    allow_plaintext: bool,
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

/// A client for a whole cluster.
#[derive(Clone)]
pub(crate) struct Client {
    nodes: Vec<Node>,
    /// The index of the node that answered last, which we try first next time.
    preferred: Arc<AtomicUsize>,
    /// How long a call keeps trying, over all nodes.
    pub(crate) timeout: Duration,
    /// See [`Client::patient`].
    is_patient: bool,
    token: Option<MetadataValue<Ascii>>,
    tls: Option<ClientTlsConfig>,
    allows_plaintext: bool,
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
        let client = Client {
            nodes: Vec::new(),
            preferred: Arc::default(),
            timeout,
            is_patient: false,
            token: None,
            tls: tls.read()?,
            allows_plaintext: tls.allow_plaintext,
        };
        match token {
            Some(token) => client.with_token(&token)?.only(nodes),
            None => client.only(nodes),
        }
    }

    pub(crate) fn with_token(self, token: &str) -> Result<Client, Failure> {
        let token =
            token.parse().map_err(|_| Failure::usage("the token contains invalid characters"))?;
        Ok(Client { token: Some(token), ..self })
    }

    /// A client with the same settings that talks to `nodes` instead. It sends the same token, so
    /// they must belong to the same cluster.
    pub(crate) fn only(&self, nodes: &[String]) -> Result<Client, Failure> {
        let mut client = Client { nodes: Vec::new(), preferred: Arc::default(), ..self.clone() };
        for node in nodes.iter().filter(|node| !node.is_empty()) {
            if node.starts_with("https://") && self.tls.is_none() {
                return Err(Failure::usage(format!("{node} needs TLS, so pass its CA with --ca")));
            }
            let address = node.split_once("://").map_or(node.as_str(), |(_, address)| address);
            let address = address.trim_end_matches('/').to_string();
            let channel = connect(&address, self.tls.as_ref())
                .map_err(|error| Failure::usage(format!("{address}: {}", cause(&error))))?;
            client.nodes.push(Node { address, channel });
        }
        Ok(client)
    }

    /// Fails if a token or a password would cross the network in clear, and the user has not allowed
    /// that.
    pub(crate) fn check_can_send_secrets(&self) -> Result<(), Failure> {
        if self.tls.is_some() || self.allows_plaintext {
            return Ok(());
        }
        let Some(node) = self.nodes.iter().find(|node| !is_loopback(&node.address)) else {
            return Ok(());
        };
        Err(Failure::usage(format!(
            "your credentials would reach {} in clear, so they were not sent; pass the cluster's CA \
             with --ca or KV_CA, or if you trust the network, add --allow-plaintext",
            node.address
        )))
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// One client for each of the nodes.
    pub(crate) fn each(&self) -> impl Iterator<Item = Client> {
        let only = |node| Client { nodes: vec![node], preferred: Arc::default(), ..self.clone() };
        self.nodes.iter().cloned().map(only)
    }

    /// A client for requests that copy the whole store, such as adding a member or writing a
    /// backup. It waits a long time for each answer, but starts no new attempt once `timeout` has
    /// passed.
    ///
    /// It cannot tell a busy node from a silent one, so make a quick request with `self` first.
    /// Both clients then prefer the node that answered.
    pub(crate) fn patient(&self) -> Client {
        Client { is_patient: true, ..self.clone() }
    }

    /// Pauses, and makes the next node the preferred one. Call this after a stream fails, because
    /// its node may well accept another stream and then fail that one too.
    pub(crate) async fn move_on(&self) {
        self.preferred.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(PAUSE).await;
    }

    /// Calls `method` on one node after another, until one answers or the timeout passes.
    pub(crate) async fn call<Q: Clone, A, S>(
        &self, repeat: Repeat, message: Q, service: fn(Channel) -> S,
        method: impl AsyncFn(&mut S, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        if self.token.is_some() {
            self.check_can_send_secrets()?;
        }
        let deadline = Instant::now() + self.timeout;
        let no_nodes =
            || Failure::usage("no nodes to connect to; list them with --nodes or KV_NODES");
        // The best explanation so far of why nothing was done.
        let mut not_done = None;
        // The failure of the latest attempt that got no answer.
        let mut unanswered = None;
        let mut may_come_back = self.nodes.len() > 1;
        while !self.nodes.is_empty() {
            let first = self.preferred.load(Ordering::Relaxed);
            for asked in 0..self.nodes.len() {
                let position = (first + asked) % self.nodes.len();
                let node = &self.nodes[position];
                let mut left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    // A node that was reached but did not answer is the likeliest culprit.
                    return Err(unanswered.or(not_done).unwrap_or_else(no_nodes));
                }
                // The first node may only be slow to look up, which goes on while we ask the others.
                // So we keep a share of the time for coming back to it.
                let shares = self.nodes.len() - asked + usize::from(may_come_back);
                left = match repeat {
                    // Split the remaining time, so that a silent node cannot use it all up.
                    Repeat::Yes => MIN_READ_TIMEOUT.max(left / shares as u32),
                    Repeat::No => left + RESPONSE_GRACE,
                };
                if self.is_patient {
                    left = left.max(PATIENT_WAIT);
                }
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
                // Only a status that tonic made from a transport error has a source. One that the
                // node sent has none.
                let transport_error = status.source();
                if transport_error.is_some_and(is_refused) {
                    // This says less than an answer from another node, so it does not replace one.
                    not_done.get_or_insert_with(|| unreachable(address, &status));
                } else if transport_error.is_some() || status.message() == TIMED_OUT {
                    let failure = no_response(address, &status, repeat);
                    if repeat == Repeat::No {
                        return Err(failure);
                    }
                    unanswered = Some(failure);
                } else if status.code() == Code::Unavailable {
                    not_done = Some(status.into());
                } else {
                    return Err(status.into());
                }
            }
            may_come_back = false;
            tokio::time::sleep(PAUSE).await;
        }
        Err(no_nodes())
    }
}

/// Creates a channel that connects on first use.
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
        // Neither of the timeouts above covers the TLS handshake, which a frozen node never answers.
        endpoint = endpoint.tls_config(tls.clone().timeout(KEEP_ALIVE))?;
    }
    Ok(endpoint.connect_lazy())
}

/// Whether we failed to connect, in which case the request was certainly not sent.
fn is_refused(error: &(dyn Error + 'static)) -> bool {
    error.is::<ConnectError>() || error.source().is_some_and(is_refused)
}

fn unreachable(node: &str, status: &Status) -> Failure {
    let message = format!(
        "no node can be reached ({node}: {}), so nothing was done; start one, or list others \
         with --nodes or KV_NODES. If the cluster uses TLS, pass its CA with --ca or KV_CA",
        cause(status)
    );
    Failure::new(Kind::Unavailable, "unreachable", message)
}

fn no_response(node: &str, status: &Status, repeat: Repeat) -> Failure {
    let reason = if status.source().is_some() { cause(status) } else { "timed out".into() };
    if repeat == Repeat::Yes {
        let message = format!("{node} did not answer ({reason}); it is safe to try again");
        return Failure::new(Kind::Unavailable, "unavailable", message);
    }
    let message = format!(
        "{node} did not answer ({reason}), so a change may or may not have been made; read to \
         find out"
    );
    Failure::new(Kind::OutcomeUnknown, "outcome_unknown", message)
}
