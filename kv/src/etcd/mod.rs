//! Lets kv take etcd's place, with the same command line and the same data directory.
//!
//! `flags` collects etcd's settings, and this file translates them into a [`Config`], without any
//! I/O. From there on, the node runs like any other. `data` looks after the directory, and
//! `restored` recognizes one that comes from `etcdutl snapshot restore`.
//!
//! The flags lack two things that a node needs before it can talk to its peers: its ID and the name
//! of its cluster. An etcd member that joins asks a peer for them. We need no such request, because
//! we derive the ID from the peer address, which `member add` knows too, and give all clusters the
//! same name. That is safe because the library tells clusters and replicas apart by random IDs.

mod data;
mod flags;
mod restored;

pub use data::Identity;
pub(crate) use data::{EtcdData, check_data};
pub use flags::Flags;
pub use restored::take_over_restore;

use crate::config::{
    ClientTls, Config, Listen, MAX_NAME_BYTES, MAX_TRANSACTION, NodeConfig, Tls, Url, id_at,
};
use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

/// etcd's defaults.
const PEER_URL: &str = "http://localhost:2380";
const CLIENT_URL: &str = "http://localhost:2379";
const CLUSTER_TOKEN: &str = "etcd-cluster";
/// Stands in for "no quota". It is more than any disk holds, and far from overflowing.
const MAX_QUOTA: u64 = 1 << 50;

/// What etcd's flags mean for kv.
#[derive(Debug)]
pub struct Translation {
    /// The configuration. Its first node is the one to run.
    pub config: Config,
    /// What to pass to [`translate`] once the node has data.
    pub identity: Identity,
    /// One line for each setting that has no effect, or only part of it.
    pub warnings: Vec<String>,
}

/// Translates etcd's flags. `known` is the identity in the data directory, if that has data.
///
/// # Errors
/// Fails if the flags are invalid or cannot be honoured, with a message that says what to do.
pub fn translate(flags: &Flags, known: Option<&Identity>) -> Result<Translation, String> {
    let mut warnings = flags.check()?;
    let mut config = Config::new("etcd", Vec::new(), &flags.data_dir());
    config.replaces_etcd = true;
    // etcd listens on loopback by default, so a user who sets another URL wants to serve other
    // machines, even without authentication.
    config.allows_anonymous_clients = true;
    let token = flags.get("initial-cluster-token").filter(|token| *token != CLUSTER_TOKEN);
    config.cluster_token = token.map(String::from);
    config.grpc_only = flags.get("enable-grpc-gateway") == Some("false");
    config.bootstraps = match flags.get("initial-cluster-state") {
        None | Some("new") => known.is_none(),
        Some("existing") => false,
        Some(_) => return Err("--initial-cluster-state must be new or existing".into()),
    };
    config.tls = peer_tls(flags)?;
    let listed = initial_cluster(flags, config.tls.is_some());
    // A node with data has its members in its log, so a list that is wrong by now must not stop it.
    let listed = if known.is_some() { listed.unwrap_or_default() } else { listed? };
    let identity = identify(flags, &listed, known)?;
    config.nodes.push(own_node(flags, &identity)?);
    config.client_tls = client_tls(flags, &config.nodes[0].listen)?;
    let mut names = HashSet::from([config.nodes[0].name.clone()]);
    for node in listed {
        // A member with several peer URLs is listed once for each, and we use the first.
        if node.raft != identity.raft && node.id != identity.id && names.insert(node.name.clone()) {
            config.nodes.push(node);
        }
    }
    set_times(flags, &mut config)?;
    let limits = &mut config.limits;
    if let Some(quota) = flags.number::<i64>("quota-backend-bytes")? {
        limits.quota_bytes = u64::try_from(quota).unwrap_or(MAX_QUOTA).min(MAX_QUOTA);
    }
    limits.transaction_steps = flags.number("max-txn-ops")?.unwrap_or(limits.transaction_steps);
    let bytes = flags.number("max-request-bytes")?.unwrap_or(limits.transaction_bytes);
    limits.transaction_bytes = bytes.min(MAX_TRANSACTION);
    if bytes > MAX_TRANSACTION {
        warnings.push(format!("lowering --max-request-bytes to kv's limit, {MAX_TRANSACTION}"));
    }
    Ok(Translation { config, identity, warnings })
}

/// etcd allows any name, so we only refuse what would garble a log or a table.
fn checked_name(name: &str) -> Result<String, String> {
    if name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
        let rule = format!("at most {MAX_NAME_BYTES} bytes, and no control characters");
        return Err(format!("a name in --name or --initial-cluster may have {rule}"));
    }
    Ok(name.into())
}

fn initial_cluster(flags: &Flags, has_tls: bool) -> Result<Vec<NodeConfig>, String> {
    let mut nodes = Vec::new();
    let mut ids = HashSet::new();
    for entry in flags::list(flags.get("initial-cluster").unwrap_or_default()) {
        let (name, url) = entry.split_once('=').ok_or("--initial-cluster needs NAME=URL,...")?;
        let url = Url::try_from(url.to_string())?;
        let id = id_at(&url.address);
        if url.has_tls != has_tls || !ids.insert(id) {
            let rule = "must be unique, and have the scheme of --listen-peer-urls";
            return Err(format!("{url} in --initial-cluster {rule}"));
        }
        let name = checked_name(name)?;
        nodes.push(NodeConfig { name, id, raft: url.address, ..Default::default() });
    }
    Ok(nodes)
}

/// A new member takes its address from the list, because that is how the others spell it. Later, it
/// only moves if its advertised address changes, and even then it keeps its ID.
fn identify(
    flags: &Flags, listed: &[NodeConfig], known: Option<&Identity>,
) -> Result<Identity, String> {
    let advertised = flags.urls("initial-advertise-peer-urls", PEER_URL)?.remove(0).address;
    let is_advertised = flags.get("initial-advertise-peer-urls").is_some();
    let raft = match (known, listed.iter().find(|node| node.name == flags.name())) {
        (Some(old), _) if !is_advertised || advertised == old.advertised => return Ok(old.clone()),
        (None, Some(own)) => own.raft.clone(),
        (None, None) if !listed.is_empty() => return Err("add --name to --initial-cluster".into()),
        _ => advertised.clone(),
    };
    Ok(Identity { id: known.map_or(id_at(&raft), |known| known.id), raft, advertised })
}

fn own_node(flags: &Flags, identity: &Identity) -> Result<NodeConfig, String> {
    let mut listen = Listen {
        raft: bound(flags, "listen-peer-urls", PEER_URL)?.map(|url| url.address).collect(),
        http: bound(flags, "listen-client-urls", CLIENT_URL)?.collect(),
        metrics: bound(flags, "listen-metrics-urls", "")?.collect(),
    };
    for url in bound(flags, "listen-client-http-urls", "")? {
        // Such a port must not open a way to the keys that the operator has closed.
        let is_weaker = !url.has_tls && listen.http.iter().any(|url| url.has_tls);
        match is_weaker || flags.get("enable-grpc-gateway") == Some("false") {
            true => listen.metrics.push(url),
            false => listen.http.push(url),
        }
    }
    let default = flags.get("listen-client-urls").unwrap_or(CLIENT_URL);
    let client_urls = flags.urls("advertise-client-urls", default)?;
    let http = client_urls[0].address.clone();
    let Identity { id, raft, .. } = identity.clone();
    let name = checked_name(flags.name())?;
    Ok(NodeConfig { name, id, raft, http, client_urls, listen, ..NodeConfig::default() })
}

/// The URLs to bind to. Go binds `localhost` to 127.0.0.1, while our resolver may prefer `::1`.
fn bound(flags: &Flags, flag: &str, default: &str) -> Result<impl Iterator<Item = Url>, String> {
    Ok(flags.urls(flag, default)?.into_iter().map(|url| match url.address.split_once(':') {
        Some(("localhost", port)) => Url { address: format!("127.0.0.1:{port}"), ..url },
        _ => url,
    }))
}

fn tls_file(flags: &Flags, flag: &str) -> Result<PathBuf, String> {
    flags.get(flag).map(PathBuf::from).ok_or_else(|| format!("these TLS settings need --{flag}"))
}

/// Refuses TLS flags for a port without TLS, which its operator would believe to be protected.
fn check_no_tls(flags: &Flags, prefix: &str, urls: &str) -> Result<(), String> {
    for flag in ["cert-file", "key-file", "trusted-ca-file", "client-cert-auth"] {
        if flags.get(&format!("{prefix}{flag}")).is_some_and(|value| value != "false") {
            return Err(format!("--{prefix}{flag} needs https in --{urls}; change either"));
        }
    }
    Ok(())
}

fn peer_tls(flags: &Flags) -> Result<Option<Tls>, String> {
    let mut urls = flags.urls("listen-peer-urls", PEER_URL)?;
    urls.extend(flags.urls("initial-advertise-peer-urls", "")?);
    if urls.iter().all(|url| !url.has_tls) {
        return check_no_tls(flags, "peer-", "listen-peer-urls").map(|()| None);
    }
    if let Some(url) = urls.iter().find(|url| !url.has_tls) {
        return Err(format!("peer URLs cannot mix http and https; change {url}"));
    }
    Ok(Some(Tls {
        certificate: tls_file(flags, "peer-cert-file")?,
        key: tls_file(flags, "peer-key-file")?,
        authority: tls_file(flags, "peer-trusted-ca-file")?,
        allow_missing_usage: true,
        ..Tls::default()
    }))
}

fn client_tls(flags: &Flags, listen: &Listen) -> Result<Option<ClientTls>, String> {
    let require_tls13 = match flags.get("tls-min-version") {
        None | Some("TLS1.2") => false,
        Some("TLS1.3") => true,
        Some(_) => return Err("--tls-min-version must be TLS1.2 or TLS1.3".into()),
    };
    if listen.http.iter().chain(&listen.metrics).all(|url| !url.has_tls) {
        return check_no_tls(flags, "", "listen-client-urls").map(|()| None);
    }
    // In etcd, a CA alone already makes certificates mandatory. The flag makes them name the user.
    let names_users = flags.is_on("client-cert-auth");
    let authority = tls_file(flags, "trusted-ca-file");
    Ok(Some(ClientTls {
        certificate: tls_file(flags, "cert-file")?,
        key: tls_file(flags, "key-file")?,
        authority: if names_users { Some(authority?) } else { authority.ok() },
        ignore_common_names: !names_users,
        require_tls13,
        cipher_suites: flags::list(flags.get("cipher-suites").unwrap_or_default()).collect(),
    }))
}

/// The defaults, the limits and the formula for the request timeout are etcd's.
fn set_times(flags: &Flags, config: &mut Config) -> Result<(), String> {
    config.heartbeat = Duration::from_millis(flags.number("heartbeat-interval")?.unwrap_or(100));
    let election = Duration::from_millis(flags.number("election-timeout")?.unwrap_or(1000));
    if !(5 * config.heartbeat..=Duration::from_secs(50)).contains(&election) {
        return Err("--election-timeout must be from 5 times --heartbeat-interval to 50000".into());
    }
    config.election_timeout = (election, 2 * election);
    config.request_timeout += 2 * election;
    if let Some(interval) = duration(flags, "watch-progress-notify-interval")? {
        config.watch_progress = interval.clamp(Duration::from_millis(100), Duration::from_hours(1));
    }
    match flags.get("auto-compaction-mode") {
        None | Some("periodic") => config.history = duration(flags, "auto-compaction-retention")?,
        Some("revision") => config.history_revisions = flags.number("auto-compaction-retention")?,
        Some(_) => return Err("--auto-compaction-mode must be periodic or revision".into()),
    }
    Ok(())
}

/// Parses a duration in Go's notation, or a bare number of hours. Returns `None` for zero.
fn duration(flags: &Flags, flag: &str) -> Result<Option<Duration>, String> {
    const HOUR: f64 = 3600.;
    const UNITS: [(&str, f64); 7] =
        [("ns", 1e-9), ("us", 1e-6), ("ms", 1e-3), ("s", 1.), ("m", 60.), ("h", HOUR), ("", HOUR)];
    let invalid = || format!("--{flag} must be a duration, such as 5s or 1h30m");
    let is_digit = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut rest = flags.get(flag).unwrap_or_default();
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|it| !is_digit(it)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(is_digit).unwrap_or(tail.len()));
        let (_, unit) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(invalid)?;
        seconds += unit * number.parse::<f64>().map_err(|_| invalid())?;
        rest = tail;
    }
    let duration = Duration::try_from_secs_f64(seconds).map_err(|_| invalid())?;
    Ok((!duration.is_zero()).then_some(duration))
}
