//! The configuration: a file in YAML that describes the cluster, the same at all nodes.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;
use std::collections::HashMap;
use std::fmt::{Display, Formatter};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The release of etcd from which the responses in `conformance` were recorded.
const ETCD_VERSION: &str = "3.5.30";
const MAX_FOUNDERS: usize = 9;
/// The least `memory_bytes`. Each share of the budget must hold the largest request or response.
const MIN_MEMORY: usize = 32 << 20;
/// The greatest `transaction_bytes`. Larger messages are not read.
pub const MAX_TRANSACTION: usize = 2 << 20;

/// A cluster and its nodes. [`Config::parse`] reads and validates one.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default = "unnamed")]
pub struct Config {
    /// The name of the cluster. Nodes of other clusters are refused.
    pub cluster: String,
    /// The nodes.
    pub nodes: Vec<NodeConfig>,
    /// If the nodes are numbered replicas: what their addresses look like. `nodes` has the
    /// founders.
    pub replicas: Option<Replicas>,
    /// Empty nodes create the cluster themselves, without `kv bootstrap`. This comes from the command
    /// line, because it is for development only.
    #[serde(skip)]
    pub bootstraps: bool,
    /// Each node has a directory of its name in here.
    pub data_directory: PathBuf,
    /// The host at which nodes listen, if it is not that of their addresses.
    pub listen: Option<String>,
    /// The time between two heartbeats of the leader.
    #[serde(rename = "heartbeat_milliseconds", deserialize_with = "milliseconds")]
    pub heartbeat: Duration,
    /// The least and the greatest time without a leader before a node tries to become the leader.
    #[serde(rename = "election_timeout_milliseconds", deserialize_with = "millisecond_range")]
    pub election_timeout: (Duration, Duration),
    /// After this time a client is told that the outcome is unknown.
    #[serde(rename = "request_timeout_milliseconds", deserialize_with = "milliseconds")]
    pub request_timeout: Duration,
    /// How long a revision stays readable after the next one was written, unless a client compacts
    /// it or the quota is near. With `None`, history does not end because of its age.
    #[serde(rename = "history_seconds", deserialize_with = "seconds")]
    pub history: Option<Duration>,
    /// How often a watch that asks for it is told the current revision.
    #[serde(rename = "watch_progress_milliseconds", deserialize_with = "milliseconds")]
    pub watch_progress: Duration,
    /// The version of etcd that nodes report, as `major.minor.patch`. Clients choose features by
    /// it.
    pub etcd_version: String,
    /// Larger requests are refused.
    pub limits: Limits,
    /// The certificates. Without them, nothing is encrypted.
    pub tls: Option<Tls>,
    /// The SHA-256 of the token that permits everything. Without it, clients need no token.
    pub root_token_sha256: Option<String>,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Its id, unique in the cluster.
    pub id: usize,
    /// Where the other nodes reach it, as `host:port`.
    pub raft: String,
    /// Where clients reach it, as `host:port`.
    pub http: String,
    /// Where it serves health and metrics without TLS, as `host:port`.
    pub metrics: Option<String>,
    /// `kv bootstrap` leaves it out. It is added later.
    #[serde(default)]
    pub joining: bool,
}

/// Nodes that differ only in a number, such as those of a StatefulSet. In their addresses, `{}`
/// stands for it. Replica 0 of the cluster `shop` has the name `shop-0`, and the id 1.
///
/// An empty replica joins the cluster by itself, and takes the place of a lost one with its number.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replicas {
    /// How many replicas `kv bootstrap` begins with. Further ones join by themselves.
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
            // In etcd's API, the id 0 stands for no member.
            id: ordinal.saturating_add(1),
            raft: address(&self.raft),
            http: address(&self.http),
            metrics: self.metrics.as_deref().map(address),
            joining: ordinal >= self.founders,
        }
    }
}

/// How large requests and data may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Bytes of a transaction. Each write is one.
    pub transaction_bytes: usize,
    /// Bytes of a key that is put. Every node keeps all keys in memory, and searches them often.
    pub key_bytes: usize,
    /// Compares of a transaction, and operations in each of its branches.
    pub transaction_steps: usize,
    /// The memory budget: bytes that a node spends on requests, responses and replication.
    pub memory_bytes: usize,
    /// Bytes for keys, values, leases and history. History gives way. When the others
    /// have this many, puts and new leases are refused.
    pub quota_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            transaction_bytes: 3 << 19,
            key_bytes: 32 << 10,
            transaction_steps: 128,
            memory_bytes: 256 << 20,
            quota_bytes: 2 << 30,
        }
    }
}

/// Certificates, in PEM files. `{name}` stands for the name of the node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// The certificate of the CA that has signed those of the nodes.
    pub authority: PathBuf,
    /// The certificate of this node.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Whether clients are served with TLS, too.
    #[serde(default)]
    pub clients: bool,
    /// Whether a client must show a certificate of the CA. Otherwise it may.
    #[serde(default)]
    pub require_client_certificates: bool,
}

impl Tls {
    /// The paths for the node of this name.
    #[must_use]
    pub fn for_node(&self, name: &str) -> Tls {
        let path = |path: &Path| PathBuf::from(path.to_string_lossy().replace("{name}", name));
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
    /// The line, from 1. None if it is about the whole file.
    pub line: Option<u64>,
    /// The file, if there is one.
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

/// What we need from a file that [`Config`] cannot tell us.
#[derive(Deserialize)]
struct Outline {
    /// It has no default.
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

fn unnamed() -> Config {
    Config::new("", Vec::new(), Path::new("data"))
}

impl Config {
    /// A cluster of these nodes, with the defaults for everything else.
    pub fn new(cluster: &str, nodes: Vec<NodeConfig>, data_directory: &Path) -> Config {
        Config {
            cluster: cluster.to_string(),
            nodes,
            replicas: None,
            bootstraps: false,
            data_directory: data_directory.to_path_buf(),
            listen: None,
            heartbeat: Duration::from_millis(100),
            election_timeout: (Duration::from_millis(500), Duration::from_millis(1000)),
            request_timeout: Duration::from_secs(5),
            history: None,
            watch_progress: Duration::from_secs(5),
            etcd_version: ETCD_VERSION.to_string(),
            limits: Limits::default(),
            tls: None,
            root_token_sha256: None,
        }
    }

    /// Reads a file. Paths in it are relative to its directory.
    ///
    /// # Errors
    /// If it cannot be read, or is not a valid configuration.
    pub fn load(file: &Path) -> Result<Config, ConfigError> {
        let with_file = |error| ConfigError { file: Some(file.to_path_buf()), ..error };
        let text = std::fs::read_to_string(file).map_err(|error| {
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
        Ok(config)
    }

    /// Reads the content of a file.
    ///
    /// # Errors
    /// If it is not a valid configuration.
    pub fn parse(text: &str) -> Result<Config, ConfigError> {
        let unreadable = |error: serde_saphyr::Error| {
            let line = error.location().map(|location| location.line());
            let reason = without_location(error.without_snippet().to_string());
            ConfigError { line, file: None, reason }
        };
        let mut config: Config = serde_saphyr::from_str(text).map_err(unreadable)?;
        let outline: Outline = serde_saphyr::from_str(text).map_err(unreadable)?;
        let node_lines = outline.nodes.iter().map(|node| node.referenced.line()).collect();
        let source = Source { text, node_lines };
        config.list_founders(&source)?;
        config.check_names_and_keys(&source)?;
        config.check_nodes(&source)?;
        config.check_times(&source)?;
        config.check_limits(&source)?;
        config.root_token_sha256 = config.root_token_sha256.map(|hash| hash.to_lowercase());
        Ok(config)
    }

    /// The node of this name.
    ///
    /// # Errors
    /// If there is none.
    pub fn node(&self, name: &str) -> Result<&NodeConfig, ConfigError> {
        let found = self.nodes.iter().find(|node| node.name == name);
        found.ok_or_else(|| {
            let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            let names = names.join(", ");
            let reason = format!("there is no node {name:?}; give --name one of {names}");
            ConfigError { line: None, file: None, reason }
        })
    }

    /// Makes sure that `nodes` has the replica with this number. Returns its name.
    ///
    /// # Errors
    /// If the configuration has no `replicas`.
    pub fn add_replica(&mut self, ordinal: usize) -> Result<String, ConfigError> {
        let Some(replicas) = &self.replicas else {
            let reason = "the configuration lists `nodes`, and has no `replicas`".to_string();
            return Err(ConfigError { line: None, file: None, reason });
        };
        let node = replicas.node(&self.cluster, ordinal);
        if !self.nodes.contains(&node) {
            self.nodes.push(node.clone());
        }
        Ok(node.name)
    }

    /// The version of etcd without its patch level, as etcd reports it for a whole cluster.
    pub(crate) fn etcd_cluster_version(&self) -> String {
        let (minor_version, _) = self.etcd_version.rsplit_once('.').unwrap_or_default();
        format!("{minor_version}.0")
    }

    /// Where a node listens that others reach at this address.
    pub fn listen_address(&self, address: &str) -> String {
        match (&self.listen, address.rsplit_once(':')) {
            (Some(host), Some((_, port))) => format!("{host}:{port}"),
            _ => address.to_string(),
        }
    }

    /// Where a node listens whose `metrics` is this address. The port has neither TLS nor users, so
    /// if it is on the loopback interface, `listen` does not open it to the network.
    pub fn monitoring_address(&self, address: &str) -> String {
        let host = without_port(address).trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if is_loopback { address.to_string() } else { self.listen_address(address) }
    }
}

/// Removes the line number from the message of the parser, because [`ConfigError`] shows it in
/// front.
fn without_location(text: String) -> String {
    let text = text.strip_prefix("error: ").map(str::to_string).unwrap_or(text);
    let location = text.find("line ").filter(|at| text[*at..].contains("column"));
    match location {
        Some(0) => text.split_once(": ").map_or(text.clone(), |(_, rest)| rest.to_string()),
        Some(at) => text[..at].trim_end_matches([' ', '(']).trim_end_matches(" at").to_string(),
        None => text,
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

/// Whether a name can be part of a path.
pub fn is_plain(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_plain)
}

/// The host of an address.
pub fn without_port(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    }
}

/// Whether this is `host:port`.
pub(crate) fn is_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
}

fn check_node(node: &NodeConfig) -> Result<(), String> {
    let name = &node.name;
    if !is_plain(name) {
        return Err(format!("{name:?} cannot be the name of a node; use letters, digits, - and _"));
    }
    if node.id == 0 {
        return Err("in etcd's API, the id 0 means \"no member\"; begin with 1".into());
    }
    for address in [&node.raft, &node.http].into_iter().chain(&node.metrics) {
        if !is_address(address) {
            return Err(format!("{address:?} is not an address; write host:port"));
        }
    }
    Ok(())
}

impl Config {
    fn check_names_and_keys(&self, source: &Source) -> Result<(), ConfigError> {
        let name = &self.cluster;
        if !is_plain(name) {
            let reason = format!("{name:?} cannot name a cluster; use letters, digits, - and _");
            return source.refuse("cluster", reason);
        }
        let version: Vec<_> = self.etcd_version.split('.').map(str::parse::<u32>).collect();
        if !matches!(version[..], [Ok(3), Ok(_), Ok(_)]) {
            let reason = format!("etcd_version must be one of etcd 3, such as {ETCD_VERSION}");
            return source.refuse("etcd_version", reason);
        }
        if self.tls.as_ref().is_some_and(|tls| tls.require_client_certificates && !tls.clients) {
            return source.refuse("tls", "require_client_certificates needs `clients: true`");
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

    fn list_founders(&mut self, source: &Source) -> Result<(), ConfigError> {
        let Some(replicas) = &self.replicas else { return Ok(()) };
        if !self.nodes.is_empty() {
            return source.refuse("replicas", "write either `nodes` or `replicas`");
        }
        if !(1..=MAX_FOUNDERS).contains(&replicas.founders) {
            let reason = format!("founders must be from 1 to {MAX_FOUNDERS}, usually 3");
            return source.refuse("replicas", reason);
        }
        if !replicas.raft.contains("{}") || !replicas.http.contains("{}") {
            let reason = "`raft` and `http` need {} for the number of the replica";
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
            let line = source.node_lines.get(position).copied().or(source.line_of("replicas"));
            let error = |reason| ConfigError { line, file: None, reason };
            check_node(node).map_err(error)?;
            let unique = [
                format!("the name {}", node.name),
                format!("the id {}", node.id),
                format!("the address {}", node.raft),
                format!("the address {}", node.http),
            ];
            for value in unique {
                if let Some(other) = seen.insert(value.clone(), line.unwrap_or(1)) {
                    return Err(error(format!("{value} is used already, on line {other}")));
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
                "the election timeout must be a range that begins at two heartbeats or more, for \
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
