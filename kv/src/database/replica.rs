//! Runs the library's replica.

use crate::budget::Budget;
use crate::clock::Clock;
use crate::config::{Config, NodeConfig, dialable, is_any_port, is_same_address};
use crate::directory::{Directory, GROUP, remove_dir, sync_parent};
use crate::lock;
use crate::metrics::Metrics;
use crate::proto::kv::Call;
use crate::store::{DurableStore, Store};
use little_raft_cluster::config::{Bootstrap, Consent, Joining};
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::store::create_dir;
use little_raft_cluster::transport::{Tls, Traffic, Transport};
use little_raft_cluster::{self as raft, Error, Handle, Host, Pending};
use metrics::histogram;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// How much of its compacted log a node keeps for a member that is down or behind. It has to fit
/// into the reserve in `space.rs`.
const CATCH_UP_BYTES: usize = 32 << 20;
/// The most that the log grows between two checkpoints. It takes up to five times that on the disk,
/// which has to fit into the reserve too.
const MAX_SNAPSHOT_BYTES: usize = 24 << 20;
/// How soon after a change the nodes compare their digests, which costs one log entry.
const CONSISTENCY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REPLACE: &str = "start it with an empty data directory, and run `kv members add`";

pub(super) struct Replica {
    pub(super) directory: Directory,
    pub(super) tls: Option<Tls>,
    pub(super) clock: Arc<Mutex<Clock>>,
    /// The zero of the monotonic clock that we pass to `clock`.
    pub(super) started: Instant,
    heartbeat: Duration,
    /// `None` once the node has stopped.
    parts: RwLock<Option<Parts>>,
    failure: OnceLock<String>,
}

struct Parts {
    handle: Handle<DurableStore>,
    host: Host,
    readers: watch::Sender<Option<Arc<Store>>>,
    _directory_lock: File,
}

/// What a replica shares with the rest of its node.
pub(super) struct Shared {
    pub(super) tls: Option<Tls>,
    pub(super) metrics: Metrics,
    /// Gets a clone of the store after each change.
    pub(super) readers: watch::Sender<Option<Arc<Store>>>,
}

/// A plan to create the cluster that stands from the start, without `kv bootstrap`.
pub(super) struct Plan {
    /// Their Raft addresses.
    pub(super) initial_members: Vec<String>,
    /// The directory of a store with a backup in it, or `None` for an empty cluster.
    pub(super) restored: Option<TempDir>,
}

/// Translates our configuration into the library's.
fn settings(config: &Config) -> raft::Config {
    let mut settings = raft::Config::new(config.nodes.iter().map(|node| dialable(&node.raft)));
    if config.replicas.is_some() {
        settings.joining = Joining::Replacing;
    }
    settings.heartbeat_interval = config.heartbeat;
    settings.election_timeout_range = config.election_timeout;
    settings.call_timeout = config.request_timeout;
    let memory = Budget::replication_share(config.limits.memory_bytes);
    // The library keeps about twice this much of the log in memory, which leaves a quarter of the
    // share for what is on its way.
    settings.snapshot_bytes = (memory / 8 * 3).min(MAX_SNAPSHOT_BYTES);
    settings.max_pending_bytes = memory;
    settings.catch_up_bytes = CATCH_UP_BYTES;
    settings.consistency_check_interval = Some(CONSISTENCY_CHECK_INTERVAL);
    settings
}

fn transport(own: &NodeConfig, listening_address: &str) -> Transport {
    // The library would choose a free port, and so have a new address at every start. A node with
    // such an address can have no peers anyway.
    if is_any_port(&own.raft) {
        return Transport::custom(|_| Err::<TcpStream, _>(io::ErrorKind::Unsupported.into()));
    }
    Transport::tcp_at(listening_address)
}

/// Locks the directory and opens the library's Raft port.
pub(super) fn open_host(
    config: &Config, own: &NodeConfig, listening_address: &str, directory: &Directory,
    tls: Option<Tls>,
) -> io::Result<Host> {
    let mut transport = transport(own, listening_address);
    if let Some(tls) = tls {
        transport = transport.with_tls(tls);
    } else if config.replaces_etcd {
        transport = transport.with_secret("none")?;
    }
    create_dir(&directory.path)?;
    let host = Host::open_with(directory.raft(), &config.cluster, &dialable(&own.raft), transport)?;
    remove_dir(&directory.scratch())?;
    Ok(host)
}

/// Opens the node's store. If the node has no data, `restored` takes its place.
fn open_store(directory: &Directory, restored: Option<TempDir>) -> io::Result<DurableStore> {
    let path = directory.store();
    let open = || DurableStore::open(&path).map_err(io::Error::other);
    let store = open()?;
    if directory.has_data()? {
        return Ok(store);
    }
    // An interrupted bootstrap may have left its backup behind. Any other data is precious.
    if !store.store().is_restored() && store.has_served() {
        let text = format!("{} is missing; put it back, or {REPLACE}", directory.raft().display());
        return Err(io::Error::other(text));
    }
    drop(store);
    remove_dir(&path)?;
    if let Some(restored) = restored {
        std::fs::rename(restored.path(), &path)?;
        sync_parent(&path)?;
    }
    open()
}

impl Replica {
    /// Starts the replica. This blocks.
    pub(super) fn start(
        config: &Config, host: Host, directory: Directory, consent: Consent, plan: Option<Plan>,
        shared: Shared,
    ) -> io::Result<Replica> {
        let Shared { tls, metrics, readers } = shared;
        let mut settings = settings(config);
        settings.consent = consent;
        settings.cluster_token = config.cluster_token.clone().unwrap_or_default();
        // A bootstrap makes all seeds initial members, so leave out the nodes that join later.
        let initial_members =
            Vec::from_iter(config.initial_members().map(|node| dialable(&node.raft)));
        let is_initial = initial_members.iter().any(|it| is_same_address(it, host.address()));
        if is_initial && !directory.has_data()? {
            settings.seeds = initial_members;
        }
        let mut restored = None;
        if let Some(plan) = plan {
            settings.seeds = plan.initial_members.iter().map(|address| dialable(address)).collect();
            restored = plan.restored;
            settings.bootstrap =
                if restored.is_some() { Bootstrap::Restore } else { Bootstrap::New };
        }
        let _directory_lock = directory.keep_cleaners_out()?;
        let mut store = open_store(&directory, restored)?;
        store.serve(config.release, readers.clone());
        let handle = host.start(GROUP, settings, store)?;
        let clock = Arc::<Mutex<Clock>>::default();
        let started = Instant::now();
        handle.stamp_entries({
            let clock = clock.clone();
            move || {
                let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                Call::stamp(lock(&clock).advance(started.elapsed()), wall.as_secs() as i64)
            }
        });
        let fsyncs = metrics.scope(|| histogram!("etcd_disk_wal_fsync_duration_seconds"));
        handle.observe_log_writes(move |duration| fsyncs.record(duration));
        Ok(Replica {
            directory,
            tls,
            clock,
            started,
            heartbeat: config.heartbeat,
            parts: RwLock::new(Some(Parts { handle, host, readers, _directory_lock })),
            failure: OnceLock::new(),
        })
    }

    fn read(&self) -> RwLockReadGuard<'_, Option<Parts>> {
        self.parts.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs something quick on the handle. Returns `None` if the node has stopped.
    pub(super) fn with<T>(&self, run: impl FnOnce(&Handle<DurableStore>) -> T) -> Option<T> {
        Some(run(&self.read().as_ref()?.handle))
    }

    /// The handle, for work that blocks. It keeps the store open.
    pub(super) fn handle(&self) -> Option<Handle<DurableStore>> {
        Some(self.read().as_ref()?.handle.clone())
    }

    /// Makes a call at once, and returns its result later.
    pub(super) fn call<T: 'static, F: FnOnce(&Handle<DurableStore>) -> Pending<T>>(
        &self, begin: F,
    ) -> impl Future<Output = Result<T, Error>> + use<T, F> {
        let pending = self.with(begin);
        async move { pending.ok_or(Error::Stopped)?.await }
    }

    /// Tells those who follow the store to look at it again.
    pub(super) fn wake_readers(&self) {
        if let Some(parts) = &*self.read() {
            parts.readers.send_modify(|_| {});
        }
    }

    pub(super) fn traffic(&self) -> BTreeMap<String, Traffic> {
        self.read().as_ref().map(|parts| parts.host.traffic()).unwrap_or_default()
    }

    /// Serves a further Raft port.
    pub(super) async fn accept_peers(self: Arc<Self>, listener: TcpListener) {
        loop {
            let accepted = listener.accept().await.and_then(|(stream, _)| {
                let stream = stream.into_std()?;
                stream.set_nonblocking(false)?;
                self.read().as_ref().map_or(Ok(()), |parts| parts.host.accept(stream))
            });
            if let Err(error) = accepted {
                log::warn!("cannot accept a connection from a peer: {error}");
                tokio::time::sleep(self.heartbeat).await;
            }
        }
    }

    pub(super) fn set_failure(&self, reason: String) {
        let _ = self.failure.set(reason);
    }

    /// Stops the replica, and releases its port and its files. This blocks.
    pub(super) fn stop(&self) -> io::Result<()> {
        let parts = self.parts.write().unwrap_or_else(PoisonError::into_inner).take();
        let result = parts.map_or(Ok(()), |parts| parts.handle.stop().map(drop));
        if let Some(reason) = self.failure.get() {
            return Err(io::Error::other(reason.clone()));
        }
        let Err(error) = result else { return Ok(()) };
        let reason = match error.downcast::<Error>()? {
            Error::Fenced(FenceReason::Removed) => return Ok(()),
            Error::Fenced(FenceReason::RolledBack) => "its data directory is an old copy",
            Error::Fenced(FenceReason::Superseded) => {
                "it has created a second cluster beside its old one"
            }
            other => return Err(io::Error::other(other)),
        };
        Err(io::Error::other(format!("{reason}; {REPLACE}")))
    }
}
