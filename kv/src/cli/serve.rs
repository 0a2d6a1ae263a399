//! `kv serve`, which runs a node.

use crate::cli::failure::Failure;
use crate::cli::process::{exit_after_signal, ordinal, raise_file_limit, resolve_own};
use clap::{Args, value_parser};
use futures_util::future::select_all;
use kv::config::{Config, is_any_port, without_port};
use kv::database::Database;
use kv::http;
use little_raft_admin::exit_on_signal_as_pid_1;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Args)]
pub(crate) struct Serve {
    /// This node's name in the configuration; with `replicas`, it defaults to the replica whose
    /// number ends the host name
    #[arg(long, env = "KV_NAME")]
    name: Option<String>,
    /// The cluster's configuration file
    #[arg(long, env = "KV_CONFIG", value_name = "FILE", default_value = "cluster.yaml")]
    config: PathBuf,
    /// Create the cluster without `kv bootstrap`. For development only: if all nodes lose
    /// their disks, you silently get a new, empty cluster
    #[arg(long, env = "KV_BOOTSTRAP")]
    bootstrap: bool,
    /// Serve other machines even without a root token, client certificates or `auth enable`.
    /// Anybody who can reach the node can then read and write everything
    #[arg(long, env = "KV_ALLOW_ANONYMOUS_CLIENTS")]
    allow_anonymous_clients: bool,
    #[command(flatten)]
    pub(crate) threads: Threads,
}

#[derive(Args)]
pub(crate) struct Threads {
    /// How many threads serve the connections of clients [default: half of the cores]
    #[arg(long, env = "KV_CLIENT_THREADS", value_name = "N", value_parser = value_parser!(u16).range(1..=1024))]
    client_threads: Option<u16>,
}

impl Threads {
    /// By default, we leave half of the cores to the node's own threads and to reads from the disk.
    pub(crate) fn client_threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        self.client_threads.map_or((cores / 2).max(1), usize::from)
    }
}

pub(crate) async fn serve(serve: Serve) -> Result<(), Failure> {
    let mut config = load(&serve.config)?;
    config.bootstraps = serve.bootstrap;
    config.allows_anonymous_clients = serve.allow_anonymous_clients;
    let name = choose_node(&mut config, serve.name)?;
    run_node(config, &name).await
}

/// Runs the node `name` until a signal stops it.
pub(crate) async fn run_node(mut config: Config, name: &str) -> Result<(), Failure> {
    let exits_on_signal = exit_on_signal_as_pid_1()?;
    let own = config.node(name).map_err(|error| Failure::usage(error.to_string()))?;
    let Some(mut url) = config.client_urls(own).into_iter().next() else {
        return Err(Failure::usage(format!("{name} needs `http` in its own configuration")));
    };
    let listeners = config.listeners(own);
    // Resolving may block until our name appears in DNS. That is fine: nothing else is running yet,
    // and a signal still ends the process.
    let resolve = |address: &str| {
        resolve_own(address).map_err(|error| {
            Failure::usage(format!(
                "cannot listen on {address}: {error}; correct the address, or set `listen`"
            ))
        })
    };
    resolve(&listeners.raft[0])?;
    let listener = listen(&resolve(&listeners.http[0].address)?.to_string()).await?;
    if is_any_port(&url.address) {
        url.address = format!("{}:{}", without_port(&url.address), listener.local_addr()?.port());
        for node in config.nodes.iter_mut().filter(|node| node.name == name) {
            node.http = url.address.clone();
            node.client_urls = vec![url.clone()];
        }
    }
    let stop = stop_signal()?;
    limit_shutdown(&config)?;
    exits_on_signal.store(false, SeqCst);
    raise_file_limit();
    let database = Database::start(config, name)
        .await
        .map_err(|error| Failure::other(format!("{name} cannot start: {error}")))?;
    // This goes to standard output rather than the log, so that scripts can wait for it. We don't wait
    // ourselves, because that may be a full pipe.
    let banner = format!("{name} serves clients at {url}/; press Ctrl-C to stop");
    std::thread::spawn(move || println!("{banner}"));
    if let Err(error) = notify_systemd() {
        log::warn!("cannot tell systemd that the node has started: {error}");
    }
    http::serve(database, listener, stop)
        .await
        .map_err(|error| Failure::other(format!("{name} has failed: {error}")))
}

/// Makes sure that SIGTERM ends the process, even if the node or its disk hangs.
pub(crate) fn limit_shutdown(config: &Config) -> io::Result<()> {
    /// After the last request has timed out, this is ample for a handover.
    const STOP_TIMEOUT: Duration = Duration::from_secs(10);
    exit_after_signal(config.request_timeout + STOP_TIMEOUT)
}

/// Tells systemd that the service has started, if it is of `Type=notify`. We do not wait for a leader,
/// or the first node of a cluster would time out while the operator starts the others.
fn notify_systemd() -> io::Result<()> {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let socket = UnixDatagram::unbound()?;
    #[cfg(target_os = "linux")]
    if let Some(name) = path.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        let address = std::os::unix::net::SocketAddr::from_abstract_name(name)?;
        return socket.send_to_addr(b"READY=1", &address).map(drop);
    }
    socket.send_to(b"READY=1", path).map(drop)
}

/// Works out which node to run. A replica that is not an initial member is added to `config`.
fn choose_node(config: &mut Config, name: Option<String>) -> Result<String, Failure> {
    let ordinal = match (&config.replicas, name) {
        (None, Some(name)) => return Ok(name),
        (None, None) => return Err(Failure::usage("use --name to say which node to run")),
        (Some(_), None) => ordinal()
            .map_err(|error| Failure::usage(format!("{error}; name the node with --name")))?,
        (Some(_), Some(name)) => {
            let number = name.strip_prefix(&format!("{}-", config.cluster));
            let Some(ordinal) = number.and_then(|number| number.parse().ok()) else {
                return Ok(name);
            };
            ordinal
        }
    };
    config.add_replica(ordinal).map_err(|error| Failure::usage(error.to_string()))
}

/// Resolves on Ctrl-C, SIGTERM or SIGHUP, unless SIGHUP is being ignored.
pub(crate) fn stop_signal() -> Result<impl Future<Output = ()> + Send + 'static, Failure> {
    let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate(), SignalKind::quit()];
    if !ignores_hangup() {
        kinds.push(SignalKind::hangup());
    }
    let mut signals = kinds.into_iter().map(signal).collect::<io::Result<Vec<_>>>()?;
    Ok(async move {
        select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    })
}

/// Whether we were started with `nohup`. Installing a handler for SIGHUP would undo that.
pub(super) fn ignores_hangup() -> bool {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else {
        // macOS has no such file. But a child inherits what we ignore, and then survives this.
        let shell = std::process::Command::new("sh").args(["-c", "kill -HUP $$"]).status();
        return shell.is_ok_and(|status| status.success());
    };
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let signals = ignored.and_then(|signals| u64::from_str_radix(signals.trim(), 16).ok());
    // The lowest bit stands for SIGHUP, which is signal 1.
    signals.is_some_and(|signals| signals & 1 == 1)
}

pub(crate) async fn listen(address: &str) -> Result<TcpListener, Failure> {
    TcpListener::bind(address).await.map_err(|error| {
        Failure::other(format!(
            "cannot listen for clients on {address}: {error}; stop whatever is using that \
             address, or choose another one"
        ))
    })
}

fn load(path: &Path) -> Result<Config, Failure> {
    Config::load(path).map_err(|error| Failure::usage(error.to_string()))
}
