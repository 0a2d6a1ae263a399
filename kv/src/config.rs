//! The configuration: one YAML file that describes the cluster, and that all nodes share.
//!
//! We validate everything up front, and report each error with its line, so that a typo stops a
//! node when it starts and not at some later request.

use crate::store::RELEASE;
use crate::yaml::{self, YamlError};
use little_raft_cluster::transport::is_loopback;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;
use std::collections::HashMap;
use std::fmt::{Display, Formatter};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The etcd release whose answers `conformance` expects, and so the one we claim to be.
pub const ETCD_VERSION: &str = "3.7.1";
/// Our part of a data directory that we share with etcd.
pub(crate) const SUBDIRECTORY: &str = "kv";
/// A sanity limit. Every voter adds work to each write, and few clusters need more than five.
const MAX_INITIAL_MEMBERS: usize = 9;
/// The longest name that a file can have.
pub(crate) const MAX_NAME_BYTES: usize = 255;
/// `little_raft_cluster`'s limits on the name of a cluster, and on an address.
const MAX_CLUSTER_NAME_BYTES: usize = 64;
const MAX_ADDRESS_BYTES: usize = 260;
/// The smallest `memory_bytes`. Incoming requests get an eighth of the budget, and a single one is
/// charged at most half of that (see `budget.rs`). At this size, that is just enough to account for
/// a request of [`MAX_TRANSACTION`] bytes in full.
const MIN_MEMORY: usize = 32 << 20;
/// The upper limit for `transaction_bytes`, and the largest gRPC request that a node reads.
pub const MAX_TRANSACTION: usize = 2 << 20;

/// The configuration of a cluster. Use [`Config::load`] or [`Config::parse`] to read and validate
/// one.
///
/// ```
/// let config = kv::config::Config::parse(
///     "cluster: shop\nnodes: [{ name: a, id: 1, raft: 'a:7101', http: 'a:2379' }]",
/// )?;
/// assert_eq!(config.node("a")?.http, "a:2379");
/// # Ok::<(), kv::config::ConfigError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default = "defaults")]
pub struct Config {
    /// The name of the cluster. A node refuses peers that have a different one.
    pub cluster: String,
    /// The nodes of the cluster. With `replicas`, parsing fills this with the initial members.
    pub nodes: Vec<NodeConfig>,
    /// Address patterns for numbered replicas, as an alternative to listing `nodes`.
    pub replicas: Option<Replicas>,
    /// Whether empty nodes create the cluster themselves, without `kv bootstrap`. This is for
    /// development only, so it comes from the command line and cannot be set in the file.
    #[serde(skip)]
    pub bootstraps: bool,
    /// Whether the node serves other machines even if it cannot authenticate clients. Only the
    /// command line can set this, and not the file.
    #[serde(skip)]
    pub allows_anonymous_clients: bool,
    /// etcd's `--initial-cluster-token`. Nodes only create an empty cluster together if they have the
    /// same one.
    #[serde(skip)]
    pub cluster_token: Option<String>,
    /// The newest version of the commands that the node claims to understand. Only tests change it.
    #[serde(skip)]
    pub release: u32,
    /// Where the data goes. Each node uses a subdirectory named after itself.
    pub data_directory: PathBuf,
    /// Whether this configuration was translated from etcd's flags, which changes three things. The
    /// flags have no IDs, so [`id_at`] derives a new member's ID from its address. A node may be
    /// renamed, so its subdirectory is always `kv`. And without `tls` we trust the network, because
    /// the user has chosen `http://` peer URLs.
    #[serde(skip)]
    pub replaces_etcd: bool,
    /// Turns off the JSON API, REST and the status page. Health checks and metrics stay.
    #[serde(default)]
    pub grpc_only: bool,
    /// The host to bind to, such as `0.0.0.0`. By default, a node binds to its own addresses.
    pub listen: Option<String>,
    /// The interval between the leader's heartbeats.
    #[serde(rename = "heartbeat_milliseconds", deserialize_with = "milliseconds")]
    pub heartbeat: Duration,
    /// How long a node goes without hearing from a leader before it starts an election. It picks a
    /// random time between these two.
    #[serde(rename = "election_timeout_milliseconds", deserialize_with = "millisecond_range")]
    pub election_timeout: (Duration, Duration),
    /// How long a request may take before the client is told that it timed out.
    #[serde(rename = "request_timeout_milliseconds", deserialize_with = "milliseconds")]
    pub request_timeout: Duration,
    /// How long a revision stays readable after it is superseded, unless a client compacts it or
    /// space runs short. With `None`, history is never compacted because of its age.
    #[serde(rename = "history_seconds", deserialize_with = "seconds")]
    pub history: Option<Duration>,
    /// If set, everything but this many of the latest revisions is compacted every five minutes.
    pub history_revisions: Option<u64>,
    /// How often a quiet watch gets a progress notification, if it asked for them.
    #[serde(rename = "watch_progress_milliseconds", deserialize_with = "milliseconds")]
    pub watch_progress: Duration,
    /// The etcd version that nodes report, as `major.minor.patch`. Clients use it to decide which
    /// features to use.
    pub etcd_version: String,
    /// Limits on requests, memory and the size of the store.
    pub limits: Limits,
    /// The TLS certificates. Without them, nodes that listen on other addresses than loopback need
    /// a shared secret in `RAFT_SECRET`.
    pub tls: Option<Tls>,
    /// Separate certificates for the client port. They work with or without `tls`.
    pub client_tls: Option<ClientTls>,
    /// The SHA-256 of the root token, in hexadecimal. If it is set, clients have to authenticate
    /// even before `auth enable`.
    pub root_token_sha256: Option<String>,
}

/// One node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// A name that is unique in the cluster.
    pub name: String,
    /// An ID that is unique in the cluster, and not 0.
    pub id: u64,
    /// Where the other nodes reach it, as `host:port`.
    pub raft: String,
    /// Where clients reach it, as `host:port`. Other nodes may leave this empty, and then go by
    /// what the node announces.
    #[serde(default)]
    pub http: String,
    /// What the member list shows in place of `http`, if clients reach the node in several ways.
    #[serde(default)]
    pub client_urls: Vec<Url>,
    /// Where it listens, if that is not where it is reached.
    #[serde(default)]
    pub listen: Listen,
    /// An extra address that serves only health checks and metrics, without TLS, as `host:port`.
    pub metrics: Option<String>,
    /// If true, `kv bootstrap` leaves this node out, and you add it later with `kv members add`.
    #[serde(default)]
    pub joining: bool,
}

/// The addresses that a node binds to. An empty list stands for the node's address of that name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Listen {
    /// For the other nodes, as `host:port`.
    pub raft: Vec<String>,
    /// For clients.
    pub http: Vec<Url>,
    /// For health checks and metrics.
    pub metrics: Vec<Url>,
}

/// `http://host:port` or `https://host:port`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Url {
    /// Whether the scheme is `https`.
    pub has_tls: bool,
    /// `host:port`.
    pub address: String,
}

impl TryFrom<String> for Url {
    type Error = String;

    fn try_from(text: String) -> Result<Url, String> {
        match text.trim_end_matches('/').split_once("://") {
            Some((scheme @ ("http" | "https"), address))
                if is_address(address) || is_any_port(address) =>
            {
                Ok(Url { has_tls: scheme == "https", address: address.into() })
            }
            _ => Err(format!("cannot use {text:?}; write http://host:port or https://host:port")),
        }
    }
}

impl Display for Url {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}://{}", if self.has_tls { "https" } else { "http" }, self.address)
    }
}

/// The ID of a member that joins at the address `raft`, under etcd's flags. It is never
/// 0, and small enough for JavaScript. All releases have to agree on it.
pub fn id_at(raft: &str) -> u64 {
    u64::from(crc32fast::hash(raft.to_ascii_lowercase().as_bytes())) + 1
}

/// Nodes that differ only in a number, such as the pods of a StatefulSet. In the addresses, `{}`
/// stands for that number. Replica 0 of the cluster `shop` has the name `shop-0` and the ID 1.
///
/// An empty replica joins the cluster by itself, replacing any lost one that had its number.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replicas {
    /// How many replicas `kv bootstrap` creates the cluster with. Any others join by themselves.
    pub founders: usize,
    /// See [`NodeConfig::raft`].
    pub raft: String,
    /// See [`NodeConfig::http`].
    pub http: String,
    /// See [`NodeConfig::metrics`].
    pub metrics: Option<String>,
}

impl Replicas {
    fn node(&self, cluster: &str, ordinal: usize) -> NodeConfig {
        let address = |pattern: &str| pattern.replace("{}", &ordinal.to_string());
        NodeConfig {
            name: format!("{cluster}-{ordinal}"),
            // In etcd's API, the ID 0 means "no member".
            id: (ordinal as u64).saturating_add(1),
            raft: address(&self.raft),
            http: address(&self.http),
            metrics: self.metrics.as_deref().map(address),
            joining: ordinal >= self.founders,
            ..NodeConfig::default()
        }
    }
}

/// Limits on requests and data. The defaults for transactions and the quota are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// The maximum size of a transaction, in bytes. A single put or delete counts as one too.
    pub transaction_bytes: usize,
    /// The maximum length of a key in a put, in bytes. Every node keeps all keys in memory and
    /// compares them often, so they should be short.
    pub key_bytes: usize,
    /// The maximum number of compares in a transaction, and of operations in each of its branches.
    pub transaction_steps: usize,
    /// How many bytes of memory a node may spend on requests, responses and replication.
    pub memory_bytes: usize,
    /// How many bytes keys, values, leases and history may take. History is compacted to make room.
    /// Once the rest reaches the quota, puts and new leases are refused.
    pub quota_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            transaction_bytes: 1536 << 10,
            key_bytes: 32 << 10,
            transaction_steps: 128,
            memory_bytes: 256 << 20,
            quota_bytes: 2 << 30,
        }
    }
}

/// The paths of the PEM files for TLS. In each, `{name}` stands for the node's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// The certificate of the CA that signed the nodes' and clients' certificates.
    pub authority: PathBuf,
    /// The certificate of this node.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Whether the client port uses TLS too. Traffic between nodes always does.
    #[serde(default)]
    pub clients: bool,
    /// Whether clients must present a certificate signed by the CA. Otherwise that is optional.
    #[serde(default)]
    pub require_client_certificates: bool,
    /// Whether a certificate that names a host but has no extended key usage counts as a node's.
    #[serde(default)]
    pub allow_missing_usage: bool,
}

/// TLS for the client port alone. In each path, `{name}` stands for the node's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientTls {
    /// The certificate that the node shows to clients.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// If set, clients must present a certificate that this CA has signed.
    pub authority: Option<PathBuf>,
    /// If true, the common name in a client's certificate does not log it in as that user.
    pub ignore_common_names: bool,
    /// Whether to refuse TLS 1.2.
    pub require_tls13: bool,
    /// If not empty, TLS 1.2 may only use the cipher suites with these IANA names.
    pub cipher_suites: Vec<String>,
}

/// Replaces `{name}` in the path of a TLS file.
pub(crate) fn path_for_node(path: &Path, name: &str) -> PathBuf {
    path.to_string_lossy().replace("{name}", name).into()
}

impl Tls {
    /// Returns a copy with `{name}` replaced by `name` in each path.
    #[must_use]
    pub fn for_node(&self, name: &str) -> Tls {
        let path = |path: &Path| path_for_node(path, name);
        Tls {
            authority: path(&self.authority),
            certificate: path(&self.certificate),
            key: path(&self.key),
            ..*self
        }
    }
}

/// An error in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The line of the error, counting from 1, or `None` if no single line is to blame.
    pub line: Option<u64>,
    /// The file, if the configuration was loaded from one.
    pub file: Option<PathBuf>,
    /// What is wrong, and what to do.
    pub reason: String,
}

impl Display for ConfigError {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> std::fmt::Result {
        if let Some(file) = &self.file {
            write!(formatter, "{}: ", file.display())?;
        }
        if let Some(line) = self.line {
            write!(formatter, "line {line}: ")?;
        }
        formatter.write_str(&self.reason)
    }
}

impl std::error::Error for ConfigError {}

/// The text of a configuration, for finding the lines that errors are about.
struct Source<'a> {
    text: &'a str,
    /// The line of each element of `nodes`, from 1.
    node_lines: Vec<u64>,
}

/// A second view of the file, for what deserializing a [`Config`] cannot tell us: whether `cluster`
/// is present, and on which line each node is.
#[derive(Deserialize)]
struct Outline {
    /// [`Config`] has defaults for all its fields, so this is what makes `cluster` required.
    #[serde(rename = "cluster")]
    _cluster: IgnoredAny,
    #[serde(default)]
    nodes: Vec<Spanned<NodeConfig>>,
}

fn milliseconds<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    u64::deserialize(from).map(Duration::from_millis)
}

fn millisecond_range<'de, D: Deserializer<'de>>(from: D) -> Result<(Duration, Duration), D::Error> {
    Ok(<[u64; 2]>::deserialize(from)?.map(Duration::from_millis).into())
}

fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    Ok(Option::deserialize(from)?.map(Duration::from_secs))
}

/// The values for everything that a configuration file leaves out.
fn defaults() -> Config {
    Config::new("", Vec::new(), Path::new("data"))
}

impl Config {
    /// Creates a configuration for `nodes`, with defaults for everything else. It is not validated.
    pub fn new(cluster: &str, nodes: Vec<NodeConfig>, data_directory: &Path) -> Config {
        Config {
            cluster: cluster.to_string(),
            nodes,
            replicas: None,
            bootstraps: false,
            allows_anonymous_clients: false,
            cluster_token: None,
            release: RELEASE,
            data_directory: data_directory.to_path_buf(),
            replaces_etcd: false,
            grpc_only: false,
            listen: None,
            heartbeat: Duration::from_millis(100),
            election_timeout: (Duration::from_millis(500), Duration::from_millis(1000)),
            request_timeout: Duration::from_secs(5),
            history: None,
            history_revisions: None,
            watch_progress: Duration::from_secs(5),
            etcd_version: ETCD_VERSION.to_string(),
            limits: Limits::default(),
            tls: None,
            client_tls: None,
            root_token_sha256: None,
        }
    }

    /// Reads and validates a configuration file. Paths in it are relative to the file's directory.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is not a valid configuration.
    pub fn load(file: &Path) -> Result<Config, ConfigError> {
        let with_file = |error| ConfigError { file: Some(file.to_path_buf()), ..error };
        let text = yaml::read(file).map_err(|error| {
            let reason = format!("cannot be read: {error}; check the path given with --config");
            with_file(ConfigError { line: None, file: None, reason })
        })?;
        let mut config = Config::parse(&text).map_err(with_file)?;
        let dir = file.parent().unwrap_or(Path::new(""));
        config.data_directory = dir.join(&config.data_directory);
        if let Some(tls) = &mut config.tls {
            for path in [&mut tls.authority, &mut tls.certificate, &mut tls.key] {
                *path = dir.join(&*path);
            }
        }
        if let Some(tls) = &mut config.client_tls {
            for path in [&mut tls.certificate, &mut tls.key].into_iter().chain(&mut tls.authority) {
                *path = dir.join(&*path);
            }
        }
        Ok(config)
    }

    /// Parses and validates a configuration in YAML.
    ///
    /// # Errors
    /// Fails if `text` is not a valid configuration.
    pub fn parse(text: &str) -> Result<Config, ConfigError> {
        let unreadable = |YamlError { line, reason }| ConfigError { line, file: None, reason };
        let mut config: Config = yaml::parse(text).map_err(unreadable)?;
        let outline: Outline = yaml::parse(text).map_err(unreadable)?;
        let node_lines = outline.nodes.iter().map(|node| node.referenced.line()).collect();
        let source = Source { text, node_lines };
        config.list_initial_members(&source)?;
        config.check_names_and_keys(&source)?;
        config.check_nodes(&source)?;
        config.check_times(&source)?;
        config.check_limits(&source)?;
        config.root_token_sha256 = config.root_token_sha256.map(|hash| hash.to_lowercase());
        Ok(config)
    }

    /// Looks up a node by its name.
    ///
    /// # Errors
    /// Fails if there is no such node.
    pub fn node(&self, name: &str) -> Result<&NodeConfig, ConfigError> {
        let found = self.nodes.iter().find(|node| node.name == name);
        found.ok_or_else(|| {
            let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            let names = names.join(", ");
            let reason = format!("there is no node {name:?}; --name must be one of {names}");
            ConfigError { line: None, file: None, reason }
        })
    }

    /// The nodes that a bootstrap creates the cluster with.
    pub(crate) fn initial_members(&self) -> impl Iterator<Item = &NodeConfig> {
        self.nodes.iter().filter(|node| !node.joining)
    }

    /// Adds replica number `ordinal` to `nodes`, unless it is already there, and returns its name.
    ///
    /// # Errors
    /// Fails if the configuration has no `replicas`.
    pub fn add_replica(&mut self, ordinal: usize) -> Result<String, ConfigError> {
        let Some(replicas) = &self.replicas else {
            let reason = "the configuration uses `nodes` rather than `replicas`".to_string();
            return Err(ConfigError { line: None, file: None, reason });
        };
        let node = replicas.node(&self.cluster, ordinal);
        if !self.nodes.contains(&node) {
            self.nodes.push(node.clone());
        }
        Ok(node.name)
    }

    /// `etcd_version` with its patch level set to 0, which is how etcd reports a cluster's version.
    pub(crate) fn etcd_cluster_version(&self) -> String {
        let (minor_version, _) = self.etcd_version.rsplit_once('.').unwrap_or_default();
        format!("{minor_version}.0")
    }

    /// The directory that holds the data of `node`.
    pub fn dir_of(&self, node: &NodeConfig) -> PathBuf {
        self.data_directory.join(if self.replaces_etcd { SUBDIRECTORY } else { &node.name })
    }

    fn has_client_tls(&self) -> bool {
        self.client_tls.is_some() || self.tls.as_ref().is_some_and(|tls| tls.clients)
    }

    /// Where clients reach `node`. The list is empty if we do not know.
    pub fn client_urls(&self, node: &NodeConfig) -> Vec<Url> {
        if node.client_urls.is_empty() && !node.http.is_empty() {
            return vec![Url { has_tls: self.has_client_tls(), address: node.http.clone() }];
        }
        node.client_urls.clone()
    }

    /// Everything that `node` binds to. Only the list `metrics` can be empty.
    pub fn listeners(&self, node: &NodeConfig) -> Listen {
        let mut listen = node.listen.clone();
        if listen.raft.is_empty() {
            listen.raft.push(self.listen_address(&node.raft));
        }
        if listen.http.is_empty() {
            let address = self.listen_address(&node.http);
            listen.http.push(Url { has_tls: self.has_client_tls(), address });
        }
        if listen.metrics.is_empty()
            && let Some(metrics) = &node.metrics
        {
            listen.metrics.push(Url { has_tls: false, address: self.monitoring_address(metrics) });
        }
        listen
    }

    /// The address to bind to in order to be reachable at `address`, taking `listen` into account.
    pub fn listen_address(&self, address: &str) -> String {
        match (&self.listen, address.rsplit_once(':')) {
            (Some(host), Some((_, port))) => format!("{host}:{port}"),
            _ => address.to_string(),
        }
    }

    /// Like [`listen_address`](Self::listen_address), for the `metrics` address. That port has
    /// neither TLS nor authentication, so if it is on loopback, `listen` does not expose it to the
    /// network.
    pub fn monitoring_address(&self, address: &str) -> String {
        if is_loopback(address) { address.to_string() } else { self.listen_address(address) }
    }
}

impl Source<'_> {
    /// The line on which a top-level key is set, from 1.
    fn line_of(&self, key: &str) -> Option<u64> {
        let position = self.text.lines().position(|line| line.starts_with(key));
        position.map(|position| position as u64 + 1)
    }

    fn refuse(&self, key: &str, reason: impl Into<String>) -> Result<(), ConfigError> {
        Err(ConfigError { line: self.line_of(key), file: None, reason: reason.into() })
    }
}

/// Whether `name` is safe to use as a file name: it consists of up to 255 letters, digits, `-`, `_`
/// and `.`, and does not start with a dot.
pub fn is_plain(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(is_plain)
}

/// Returns the host part of `host:port`, or all of `address` if it has no port.
pub fn without_port(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    }
}

/// Whether `host` only has characters that occur in host names and IP addresses. Such a host is
/// safe to print to a terminal, or to paste into a quoted string.
pub fn is_host(host: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:[]%".contains(&byte);
    !host.is_empty() && host.bytes().all(is_allowed)
}

/// Whether `address` has the form `host:port`.
pub(crate) fn is_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_port = port.parse::<u16>().is_ok_and(|port| port > 0);
    address.len() <= MAX_ADDRESS_BYTES && is_host(host) && is_port
}

/// Whether `address` has the form `host:0`, which leaves the port to the operating system.
pub fn is_any_port(address: &str) -> bool {
    address.len() <= MAX_ADDRESS_BYTES && address.strip_suffix(":0").is_some_and(is_host)
}

/// Whether the library takes two Raft addresses for the same. Like DNS, it ignores case and a final
/// dot.
pub(crate) fn is_same_address(one: &str, other: &str) -> bool {
    let canonical = |address| dialable(address).to_ascii_lowercase().replace(".:", ":");
    canonical(one) == canonical(other)
}

/// The Raft address that we give to the library. Many recipes for a single etcd advertise
/// `0.0.0.0`, which the library refuses. Whoever dials that reaches their own machine, so we say
/// that instead.
pub(crate) fn dialable(address: &str) -> String {
    let Ok(mut socket) = address.parse::<SocketAddr>() else { return address.into() };
    match socket.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => socket.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => socket.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    socket.to_string()
}

/// Generates a token with 256 random bits.
pub fn new_token() -> String {
    let bits: [u128; 2] = rand::random();
    format!("kv_{:032x}{:032x}", bits[0], bits[1])
}

/// The IP address in `host:port`, or `None` if the host is a name.
fn ip_of(address: &str) -> Option<IpAddr> {
    without_port(address).trim_matches(['[', ']']).parse().ok()
}

/// Describes a node's `metrics` address so that two descriptions are equal if the addresses clash.
///
/// Every machine has a `127.0.0.1` and a `0.0.0.0` of its own, so for those we add which machine is
/// meant, going by the host of the node's Raft address. If that is a loopback address too, the
/// whole cluster is on one machine.
fn describe_metrics_address(node: &NodeConfig, metrics: &str) -> String {
    let is_local = is_loopback(metrics) || ip_of(metrics).is_some_and(|ip| ip.is_unspecified());
    // If it equals the node's own client address, we keep the plain form, so that those two clash.
    if is_local && !is_loopback(&node.raft) && metrics != node.http {
        return format!("the address {metrics} on {}", without_port(&node.raft));
    }
    format!("the address {metrics}")
}

/// Checks the name of a cluster.
///
/// # Errors
/// Says which names are allowed.
pub fn check_cluster_name(name: &str) -> Result<(), String> {
    if is_plain(name) && name.len() <= MAX_CLUSTER_NAME_BYTES {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a valid cluster name; use letters, digits, - and _, and at most \
         {MAX_CLUSTER_NAME_BYTES} of them"
    ))
}

fn check_node(node: &NodeConfig) -> Result<(), String> {
    let name = &node.name;
    if !is_plain(name) {
        return Err(format!("{name:?} is not a valid node name; use letters, digits, - and _"));
    }
    if node.id == 0 {
        return Err("in etcd's API, the id 0 means \"no member\"; use 1 or higher".into());
    }
    let http = Some(&node.http).filter(|http| !http.is_empty());
    let listeners = node.listen.raft.iter().filter(|address| !is_any_port(address));
    for address in [&node.raft].into_iter().chain(http).chain(&node.metrics).chain(listeners) {
        if !is_address(address) {
            return Err(format!("{address:?} is not a valid address; use host:port"));
        }
    }
    Ok(())
}

impl Config {
    fn check_names_and_keys(&self, source: &Source) -> Result<(), ConfigError> {
        if let Err(reason) = check_cluster_name(&self.cluster) {
            return source.refuse("cluster", reason);
        }
        if let Some(host) = self.listen.as_ref().filter(|host| !is_host(host)) {
            return source.refuse("listen", format!("{host:?} is not a valid host to listen on"));
        }
        let version: Vec<_> = self.etcd_version.split('.').map(str::parse::<u32>).collect();
        if !matches!(version[..], [Ok(3), Ok(_), Ok(_)]) {
            let reason = format!("etcd_version must be a 3.x.y version, such as {ETCD_VERSION}");
            return source.refuse("etcd_version", reason);
        }
        if self.tls.as_ref().is_some_and(|tls| tls.require_client_certificates && !tls.clients) {
            return source.refuse("tls", "require_client_certificates needs `clients: true`");
        }
        if self.client_tls.is_some() && self.tls.as_ref().is_some_and(|tls| tls.clients) {
            return source.refuse("client_tls", "use either `client_tls` or `clients: true`");
        }
        if let Some(hash) = &self.root_token_sha256
            && (hash.len() != 64 || !hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
        {
            let reason = "root_token_sha256 must have 64 hexadecimal digits; `kv init` writes it, \
                          and `printf %s TOKEN | sha256sum` prints it";
            return source.refuse("root_token_sha256", reason);
        }
        Ok(())
    }

    fn list_initial_members(&mut self, source: &Source) -> Result<(), ConfigError> {
        let Some(replicas) = &self.replicas else { return Ok(()) };
        if !self.nodes.is_empty() {
            return source.refuse("replicas", "use either `nodes` or `replicas`, not both");
        }
        if !(1..=MAX_INITIAL_MEMBERS).contains(&replicas.founders) {
            let reason = format!("founders must be from 1 to {MAX_INITIAL_MEMBERS}, usually 3");
            return source.refuse("replicas", reason);
        }
        if !replicas.raft.contains("{}") || !replicas.http.contains("{}") {
            let reason = "`raft` and `http` must contain {} for the replica's number";
            return source.refuse("replicas", reason);
        }
        self.nodes = (0..replicas.founders).map(|it| replicas.node(&self.cluster, it)).collect();
        Ok(())
    }

    fn check_nodes(&self, source: &Source) -> Result<(), ConfigError> {
        if self.nodes.iter().all(|node| node.joining) {
            let reason = "at least one node without `joining: true` is required, or `replicas`";
            return source.refuse("nodes", reason);
        }
        let mut seen: HashMap<String, u64> = HashMap::new();
        for (position, node) in self.nodes.iter().enumerate() {
            let line =
                source.node_lines.get(position).copied().or_else(|| source.line_of("replicas"));
            let error = |reason| ConfigError { line, file: None, reason };
            check_node(node).map_err(error)?;
            let mut urls = node.listen.http.iter().chain(&node.listen.metrics);
            if urls.any(|url| url.has_tls) && !self.has_client_tls() {
                return Err(error("https needs `client_tls`, or `clients: true` in `tls`".into()));
            }
            let unique = [
                format!("the name {}", node.name),
                format!("the id {}", node.id),
                format!("the address {}", node.raft),
            ];
            let http = (!node.http.is_empty()).then(|| format!("the address {}", node.http));
            let metrics = node.metrics.as_deref().map(|it| describe_metrics_address(node, it));
            for value in unique.into_iter().chain(http).chain(metrics) {
                if let Some(other) = seen.insert(value.clone(), line.unwrap_or(1)) {
                    return Err(error(format!("{value} is already used on line {other}")));
                }
            }
        }
        Ok(())
    }

    fn check_times(&self, source: &Source) -> Result<(), ConfigError> {
        let (least, greatest) = self.election_timeout;
        if self.heartbeat.is_zero() {
            let reason = "heartbeat_milliseconds must be greater than 0, for example 100";
            return source.refuse("heartbeat_milliseconds", reason);
        }
        if !(1..=3_600_000).contains(&self.watch_progress.as_millis()) {
            let reason = "watch_progress_milliseconds must be from 1 to 3600000, for example 5000";
            return source.refuse("watch_progress_milliseconds", reason);
        }
        if self.heartbeat * 2 > least || least > greatest {
            let example = [5, 10].map(|factor| factor * self.heartbeat.as_millis());
            let reason = format!(
                "the election timeout must be a range that starts at two heartbeats or more, for \
                 example {example:?}"
            );
            return source.refuse("election_timeout_milliseconds", reason);
        }
        if self.request_timeout <= greatest {
            let reason = format!(
                "request_timeout_milliseconds must be more than {}, the maximum election timeout",
                greatest.as_millis()
            );
            return source.refuse("request_timeout_milliseconds", reason);
        }
        Ok(())
    }

    fn check_limits(&self, source: &Source) -> Result<(), ConfigError> {
        let limits = &self.limits;
        let sizes = [limits.transaction_bytes, limits.transaction_steps, limits.key_bytes];
        if sizes.contains(&0) || limits.quota_bytes == 0 {
            return source.refuse("limits", "a limit of 0 would refuse everything");
        }
        if limits.memory_bytes < MIN_MEMORY {
            return source.refuse("limits", format!("memory_bytes must be at least {MIN_MEMORY}"));
        }
        if limits.transaction_bytes > MAX_TRANSACTION {
            let reason = format!("transaction_bytes must be at most {MAX_TRANSACTION}");
            return source.refuse("limits", reason);
        }
        Ok(())
    }
}
