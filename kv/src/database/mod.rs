//! A running node with its store: the layer between etcd's services and the Raft library.
//!
//! The services need two things from it. They propose commands, which we batch into calls to the
//! node. And they read from a [`Store`], of which the apply thread publishes a fresh clone after
//! every change. For a linearizable read, we first ask the leader how far we have to catch up, and
//! reads that arrive together share that request. `batches.rs` decides what "together" means.
//!
//! Some work needs a clock or the network, and so cannot happen inside the state machine. It runs
//! in the background tasks at the end of this file, which expire leases, announce this node's
//! address, and finish membership changes. Each of them polls for something to do, and acts by
//! proposing a command, so it does not matter if leadership changes halfway through.

use crate::batches::{Batches, MAX_EXPECTED, MAX_WAIT, MIN_EXPECTED};
use crate::budget::{Budget, Charge};
use crate::config::{Config, NodeConfig};
use crate::locks::expiry::{Expiry, Reading, Step};
use crate::metrics::Metrics;
use crate::proto::kv::caller::Credential;
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{Caller, Command, NodeRecord, Outcome, UnstartedMember};
use crate::stall::StallDetector;
use crate::store::{DurableStore, DurableStoreClient, Retention, Store};
use crate::tls::{self, ServerConfigs};
use bytes::Bytes;
use futures_util::FutureExt;
use little_raft_node::status::NodeStatus;
use little_raft_node::testing::NodeExt;
use little_raft_node::{Call, CallError, Client, Connect, Node, NodeBuilder, NodeID};
use little_raft_node::{Consistency, OrStop, Tls};
use metrics::{Counter, Gauge, counter, gauge};
use prost::Message;
use std::io;
use std::mem::{replace, take};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

/// We close a batch of writes at this many bytes. A larger write gets a batch of its own, so one
/// with several writes stays well below the 4 MB that a node accepts in a call.
const MAX_BATCH: usize = 1 << 20;
/// How often the background tasks check for work. This is also the precision of lease expiry.
const TICK: Duration = Duration::from_millis(100);
/// How long the leader waits for a member that has not started, before it tries the next one. The
/// number is arbitrary.
const ADD_ATTEMPT: Duration = Duration::from_secs(2);
const BEHIND: &str =
    "this node is far behind the others, has a slow disk, or cannot reach the leader";

/// A running node with its store.
pub struct Database {
    config: Config,
    own: NodeConfig,
    node: Node<DurableStore>,
    /// For the node's own calls, which have to get through even while writes are waiting for
    /// memory.
    client: DurableStoreClient,
    /// For membership changes, which can take a long time.
    cluster: Client,
    metrics: Metrics,
    failed_proposals: Counter,
    pending_proposals: Gauge,
    /// `None` if clients do not use TLS.
    pub(crate) client_tls: Option<ServerConfigs>,
    /// If the node started empty beside etcd's data, what the operator has to do.
    pub(crate) etcd_advice: Option<String>,
    /// The disk is nearly full, so backups have to give their space back.
    pub(crate) is_disk_short: AtomicBool,
    store: Stores,
    /// The log index of the latest write that this node has acknowledged to a client.
    /// [`own_store`](Self::own_store) waits for `applied` to reach it.
    answered: Arc<AtomicUsize>,
    /// A log index that `store` is known to include.
    applied: AtomicUsize,
    role: watch::Receiver<Role>,
    has_stalled: watch::Sender<bool>,
    writes: mpsc::UnboundedSender<Write>,
    /// Lease renewals have their own queue and client, so that they do not wait behind other
    /// writes.
    renewals: mpsc::UnboundedSender<Write>,
    reads: mpsc::UnboundedSender<Reply<Arc<Store>>>,
}

/// The channel on which a request gets its result.
type Reply<T> = oneshot::Sender<Result<T, Failure>>;

/// This node's latest store, or `None` until the node has caught up after starting.
type Stores = watch::Receiver<Option<Arc<Store>>>;

/// The parts of the node's status that requests need, in a form that is cheap to read.
#[derive(Clone, Copy, Debug)]
struct Role {
    /// `None` if this node does not know of a leader.
    leader: Option<NodeID>,
    term: u64,
    /// The ID of the cluster, or 0 while the node is empty.
    cluster: u64,
    /// When `leader` last changed.
    since: Instant,
    /// The node is empty, was removed, has a new address, or belongs to a cluster that was restored elsewhere. We turn
    /// its clients away, but may still use its store to report its status.
    is_outsider: bool,
    /// The node is an outsider and is not current, so we must not use the last published store at
    /// all, not even for its status. The only outsider whose store stays valid is a node that was
    /// current when it was removed: its data is merely getting old.
    is_store_invalid: bool,
}

/// Keeps the [`Role`] up to date. The node drops it when it stops.
struct RolePublisher {
    role: watch::Sender<Role>,
    store: watch::Sender<Option<Arc<Store>>>,
    leader_changes: Counter,
}

impl RolePublisher {
    fn publish(&self, status: &NodeStatus) {
        // A notice is the library's explanation of why the node is not part of a cluster.
        let is_outsider = status.notice.is_some();
        let is_store_invalid = is_outsider && !status.is_current;
        let mut has_new_leader = false;
        self.role.send_if_modified(|role| {
            has_new_leader = role.leader != status.leader;
            let is_news = has_new_leader || role.is_outsider != is_outsider;
            let since = if has_new_leader { Instant::now() } else { role.since };
            let term = status.term as u64;
            let cluster = status.lineage.cluster.unwrap_or_default();
            *role =
                Role { leader: status.leader, term, cluster, since, is_store_invalid, is_outsider };
            is_news
        });
        if has_new_leader && status.leader.is_some() {
            self.leader_changes.increment(1);
        }
        // Wake up everyone who follows the store, so that they notice that it is no longer valid.
        self.store.send_if_modified(|store| is_store_invalid && store.is_some());
    }
}

impl Drop for RolePublisher {
    fn drop(&mut self) {
        self.role.send_modify(|role| role.leader = None);
    }
}

/// Signals changes to the [store](Database::store). See [`Database::follow`].
pub struct Changes(Stores);

impl Changes {
    /// Waits for the next change.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub async fn changed(&mut self) -> Result<(), Failure> {
        self.0.changed().await.map_err(|_| Failure::Stopped)
    }
}

/// A command that is waiting for its outcome.
struct Write {
    command: Bytes,
    response_limit: usize,
    outcome: Reply<Bytes>,
    /// Held until the call completes, because the command takes memory even if its client is gone.
    _charge: Option<Charge>,
}

/// Updates the metrics when a write ends, even if that is because its client gave up.
struct Proposal<'a> {
    database: &'a Database,
    has_failed: bool,
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        self.database.pending_proposals.decrement(1);
        self.database.failed_proposals.increment(u64::from(self.has_failed));
    }
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// There is no leader. Nothing was done.
    NoLeader,
    /// The request may or may not have taken effect.
    OutcomeUnknown,
    /// The node is shutting down or has failed. Nothing was done.
    Stopped,
    /// This node's store may be older than one that it has served before, or may belong to another
    /// cluster. Nothing was done.
    NotCurrent,
    /// Nothing was done, for the given reason. A retry may succeed.
    NotDone(String),
    /// The cluster rejected the request, for the given reason. Nothing was done.
    Refused(String),
}

impl Database {
    /// Starts the node called `name` in `config`, along with its background tasks.
    ///
    /// # Errors
    /// Fails if there is no such node, its Raft address is in use, or its files cannot be read.
    pub async fn start(config: Config, name: &str) -> io::Result<Arc<Database>> {
        let own = config.node(name).map_err(io::Error::other)?.clone();
        let metrics = Metrics::new()?;
        let tls = config.tls.as_ref().map(|files| tls::open(&files.for_node(name))).transpose()?;
        let client_tls = tls::open_for_clients(&config, name, tls.clone())?;
        let etcd_advice = crate::etcd::check_data(&config, &own)?;
        let (publish, store) = watch::channel(None);
        let unknown = Role {
            leader: None,
            term: 0,
            cluster: 0,
            since: Instant::now(),
            is_store_invalid: false,
            is_outsider: false,
        };
        let (publish_role, role) = watch::channel(unknown);
        let leader_changes = metrics.scope(|| counter!("etcd_server_leader_changes_seen_total"));
        let publisher =
            RolePublisher { role: publish_role, store: publish.clone(), leader_changes };
        let builder = node_builder(&config, &own, tls);
        let builder = if etcd_advice.is_some() { builder.needs_backup() } else { builder };
        let builder = builder.on_status(move |status| publisher.publish(status));
        let registry = metrics.clone();
        let starting = tokio::task::spawn_blocking(move || registry.scope(|| builder.start()));
        let node = starting.await.map_err(io::Error::other)??;

        // This runs on the apply thread: once the node is current, and then after every change.
        node.watch(move |state: &DurableStore| {
            if !state.store().is_restored() {
                publish.send_replace(Some(Arc::new(state.store().clone())));
            }
            ControlFlow::Continue(())
        });
        let new_client = || node.client().with_timeout(config.request_timeout);
        let cluster = node.client().client().clone();
        let client = new_client();
        let answered = Arc::<AtomicUsize>::default();
        let writes = start_writer(new_client(), &config, &answered);
        let renewals = start_writer(new_client(), &config, &answered);
        let (reads, new_reads) = mpsc::unbounded_channel();
        let database = Arc::new(Database {
            config,
            own,
            node,
            client,
            cluster,
            failed_proposals: metrics.scope(|| counter!("etcd_server_proposals_failed_total")),
            pending_proposals: metrics.scope(|| gauge!("etcd_server_proposals_pending")),
            metrics,
            client_tls,
            etcd_advice,
            is_disk_short: AtomicBool::new(false),
            store,
            answered,
            applied: AtomicUsize::new(0),
            role,
            has_stalled: watch::Sender::new(false),
            writes,
            renewals,
            reads,
        });
        let _ = std::fs::remove_dir_all(database.scratch_dir());
        tokio::spawn(complete_reads(database.clone(), Batches::new(new_reads)));
        tokio::spawn(announce(database.clone()));
        tokio::spawn(stop_if_damaged(database.clone()));
        tokio::spawn(detect_stalls(database.clone()));
        tokio::spawn(expire_leases(database.clone()));
        tokio::spawn(forget_former_members(database.clone()));
        tokio::spawn(add_unstarted_members(database.clone()));
        Ok(database)
    }

    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// This node's entry in the configuration.
    pub fn own(&self) -> &NodeConfig {
        &self.own
    }

    /// A directory for backups that are being sent or received. It is wiped at every start.
    pub(crate) fn scratch_dir(&self) -> PathBuf {
        self.dir().join("scratch")
    }

    /// The data directory of this node.
    pub(crate) fn dir(&self) -> PathBuf {
        self.config.dir_of(&self.own)
    }

    /// The client for membership changes.
    pub(crate) fn cluster(&self) -> &Client {
        &self.cluster
    }

    #[cfg(test)]
    pub(crate) fn node(&self) -> &Node<DurableStore> {
        &self.node
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// This node's latest store, which may lag behind the rest of the cluster.
    ///
    /// Drop it before any wait that has no timeout. While it exists, the file cannot reuse pages,
    /// and so grows with every write.
    ///
    /// # Errors
    /// Fails if the node's state is not [current](NodeStatus::is_current), or its file is damaged.
    pub fn store(&self) -> Result<Arc<Store>, Failure> {
        if self.role.borrow().is_store_invalid {
            return Err(Failure::NotCurrent);
        }
        let store = self.store.borrow().clone().ok_or(Failure::NotCurrent)?;
        store.check().map_err(|_| Failure::NotCurrent)?;
        Ok(store)
    }

    /// Like [`store`](Self::store), but gives a node that has just started time to catch up.
    ///
    /// # Errors
    /// Fails if the node does not catch up within the request timeout, or has no leader.
    pub async fn wait_for_store(&self) -> Result<Arc<Store>, Failure> {
        match self.store() {
            Ok(store) => Ok(store),
            // This path is rare. Boxing it keeps the future of every request small.
            Err(_) => Box::pin(self.catch_up()).await,
        }
    }

    async fn catch_up(&self) -> Result<Arc<Store>, Failure> {
        let mut store = self.store.clone();
        let is_loaded = store.wait_for(Option::is_some).map(drop);
        tokio::select! {
            _ = timeout(self.config.request_timeout, is_loaded) => self.store(),
            () = self.lost_leader() => self.store().or(Err(Failure::NoLeader)),
        }
    }

    /// This node's store, for a read that does not need a leader.
    ///
    /// A follower can acknowledge a write before it has applied that write itself, but a client
    /// that stays with one node expects to read its own writes. So we first wait for everything
    /// that we have acknowledged, as long as that is quick.
    pub(crate) async fn own_store(&self) -> Result<Arc<Store>, Failure> {
        let answered = self.answered.load(Ordering::Relaxed);
        if self.applied.load(Ordering::Relaxed) < answered {
            let (shortest_timeout, _) = self.config.election_timeout;
            let read = self.node.read_with(Consistency::AtLeast(answered), |_| ());
            if let Ok(Ok(())) = timeout(shortest_timeout, read).await {
                self.applied.fetch_max(answered, Ordering::Relaxed);
            }
        }
        self.store()
    }

    /// Subscribes to changes of the store from now on.
    pub fn follow(&self) -> Changes {
        let mut store = self.store.clone();
        store.mark_unchanged();
        Changes(store)
    }

    /// A linearizable read: returns a store with every write that was acknowledged before this
    /// call.
    ///
    /// # Errors
    /// Fails if there is no leader, or this node does not catch up within the request timeout.
    pub async fn read(&self) -> Result<Arc<Store>, Failure> {
        self.wait_for_leader().await?;
        let (reply, store) = oneshot::channel();
        let _ = self.reads.send(reply);
        store.await.unwrap_or(Err(Failure::Stopped))
    }

    /// The cluster time, in milliseconds since 1970.
    pub(crate) async fn cluster_time(&self) -> Result<u64, Failure> {
        self.wait_for_leader().await?;
        self.client.time().await.map_err(|_| Failure::NoLeader)
    }

    /// Proposes a command and waits for its result. `charge` is held until the call completes, even
    /// if this future is dropped.
    ///
    /// # Errors
    /// See [`Failure`].
    pub(crate) async fn write(
        &self, command: &Command, charge: Option<Charge>,
    ) -> Result<CommandResult, Failure> {
        self.pending_proposals.increment(1);
        let mut proposal = Proposal { database: self, has_failed: true };
        let outcome = self.propose(command, charge).await;
        proposal.has_failed = outcome.is_err();
        outcome
    }

    async fn propose(
        &self, command: &Command, charge: Option<Charge>,
    ) -> Result<CommandResult, Failure> {
        self.wait_for_leader().await?;
        let (reply, outcome) = oneshot::channel();
        let queue = match command.action {
            Some(Action::KeepAlive(_)) => &self.renewals,
            _ => &self.writes,
        };
        let response_limit = command.response_limit as usize;
        let command = command.encode_to_vec().into();
        let _ = queue.send(Write { command, response_limit, outcome: reply, _charge: charge });
        let outcome = match outcome.await.unwrap_or(Err(Failure::Stopped)) {
            // etcd's clients recognize "no leader" by its text, so prefer that error.
            Err(Failure::NotDone(_)) if self.leader().is_none() => return Err(Failure::NoLeader),
            outcome => outcome?,
        };
        let outcome = Outcome::decode(outcome).map_err(|_| Failure::OutcomeUnknown)?;
        outcome.result.ok_or(Failure::OutcomeUnknown)
    }

    /// Proposes a command on the node's own behalf, bypassing the queues. Returns true if the call
    /// is known to have been applied. We do not look at the outcome, so that includes a refusal.
    pub(crate) async fn make_own_call(&self, action: Action) -> bool {
        let command = own_command(action).encode_to_vec().into();
        self.client.apply(vec![command], retention(&self.config)).await.is_ok()
    }

    /// Waits for a leader, but only while an election could still be in progress. Once we have been
    /// without one for longer than that, we fail at once, so that clients can try another node.
    pub(crate) async fn wait_for_leader(&self) -> Result<(), Failure> {
        let Role { leader, since, .. } = *self.role.borrow();
        if leader.is_some() {
            return Ok(());
        }
        let mut role = self.role.clone();
        // One election timeout to start an election, and another in case the vote is split.
        let max_wait = (2 * self.config.election_timeout.1).saturating_sub(since.elapsed());
        match timeout(max_wait, role.wait_for(|role| role.leader.is_some())).await {
            Ok(Ok(_)) => Ok(()),
            Err(_) if self.is_running() => Err(Failure::NoLeader),
            _ => Err(Failure::Stopped),
        }
    }

    /// The node's status, or `None` if it has stopped.
    pub fn node_status(&self) -> Option<NodeStatus> {
        self.node.is_running().then(|| self.node.status())
    }

    /// The current leader, as far as this node knows.
    pub fn leader(&self) -> Option<u64> {
        self.role.borrow().leader.map(u64::from)
    }

    /// The latest term that this node knows of.
    pub(crate) fn term(&self) -> u64 {
        self.role.borrow().term
    }

    /// The cluster's ID and its latest term. Every bootstrap draws a new ID. If a new cluster reused
    /// its predecessor's ID, Patroni would mistake its lower term for that of a stale node.
    pub(crate) fn cluster_and_term(&self) -> (u64, u64) {
        let role = self.role.borrow();
        (role.cluster, role.term)
    }

    /// Whether this node has stopped applying the log. See [`crate::stall`].
    pub(crate) fn has_stalled(&self) -> bool {
        *self.has_stalled.borrow()
    }

    /// Resolves once this node's clients would no longer hear of any changes.
    pub(crate) async fn cut_off(&self) {
        let mut has_stalled = self.has_stalled.subscribe();
        tokio::select! {
            () = self.lost_leader() => {}
            _ = has_stalled.wait_for(|has_stalled| *has_stalled) => {}
        }
    }

    /// Resolves once this node has been without a leader for longer than an election takes.
    async fn lost_leader(&self) {
        let mut role = self.role.clone();
        while role.wait_for(|role| role.leader.is_none()).await.is_ok() {
            match self.wait_for_leader().await {
                Ok(()) => {}
                Err(Failure::NoLeader) => return,
                Err(_) => break,
            }
        }
        // The node has stopped, which callers find out in other ways.
        std::future::pending().await
    }

    /// Whether this node is outside the cluster: it is empty, was removed, or was superseded by a
    /// restore. That usually takes an operator to fix, so its clients should go elsewhere.
    pub(crate) fn is_outsider(&self) -> bool {
        self.role.borrow().is_outsider
    }

    /// Resolves once [`is_outsider`](Self::is_outsider) equals `wanted`.
    pub(crate) fn until_outsider(&self, wanted: bool) -> impl Future<Output = ()> + Send + use<> {
        let mut role = self.role.clone();
        async move {
            if role.wait_for(|role| role.is_outsider == wanted).await.is_err() {
                // The node has stopped, which callers find out in other ways.
                std::future::pending().await
            }
        }
    }

    /// Whether the node is still running.
    pub fn is_running(&self) -> bool {
        self.node.is_running()
    }

    /// Writes a backup of the current state to `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn backup(&self, path: PathBuf) -> io::Result<()> {
        let node = self.node.clone();
        let backup = tokio::task::spawn_blocking(move || node.backup(path));
        Ok(backup.await.map_err(io::Error::other)??)
    }

    /// Shuts the node down. If it is the leader, it hands over leadership first.
    ///
    /// # Errors
    /// If the node had already failed, returns the reason.
    pub async fn stop(&self) -> io::Result<()> {
        Ok(self.node.shutdown().await?)
    }

    /// Stops the node abruptly, as a crash would, without handing over leadership.
    ///
    /// # Errors
    /// If the node had already failed, returns the reason.
    pub async fn halt(&self) -> io::Result<()> {
        let node = self.node.clone();
        Ok(tokio::task::spawn_blocking(move || node.halt()).await.map_err(io::Error::other)??)
    }
}

/// Translates our configuration into a builder for the node.
fn node_builder(config: &Config, own: &NodeConfig, tls: Option<Tls>) -> NodeBuilder<DurableStore> {
    // If the node bootstraps by itself, it does so with everybody in its list, so then we have to
    // leave out those that join later.
    let bootstraps = config.bootstraps && !own.joining;
    let nodes = config.nodes.iter().filter(|node| !(bootstraps && node.joining));
    let nodes: Vec<_> = nodes.map(|node| (node.id, node.raft.clone())).collect();
    let builder = Node::open(config.dir_of(own))
        .member(own.id, nodes)
        .cluster(&config.cluster)
        .listen_all(config.listeners(own).raft)
        .only_own_clients()
        .timeouts(config.heartbeat, config.election_timeout)
        .memory_budget(Budget::replication_share(config.limits.memory_bytes));
    let builder = if let Some(tls) = tls { builder.tls(tls) } else { builder };
    let builder = if config.replicas.is_some() { builder.auto_join() } else { builder };
    if bootstraps { builder.bootstrap() } else { builder }
}

/// A command that the node issues on its own behalf, with root's permissions.
pub(crate) fn own_command(action: Action) -> Command {
    let caller = Caller { credential: Some(Credential::Root(true)), requires_user: false };
    Command { caller: Some(caller), action: Some(action), ..Command::default() }
}

fn retention(config: &Config) -> Retention {
    let age = config.history.and_then(|age| u64::try_from(age.as_millis()).ok());
    let milliseconds = age.unwrap_or(Retention::ANY_AGE);
    Retention { milliseconds, quota_bytes: config.limits.quota_bytes }
}

/// Starts a task that proposes writes, and returns the queue that feeds it.
fn start_writer(
    client: DurableStoreClient, config: &Config, answered: &Arc<AtomicUsize>,
) -> mpsc::UnboundedSender<Write> {
    let (queue, new) = mpsc::unbounded_channel();
    // The node remembers each client's results in case a reply gets lost, up to an eighth of its
    // budget. If we had more than that in flight, a retry could find its result gone.
    let max_results = Budget::replication_share(config.limits.memory_bytes) / 8;
    let max_results = u32::try_from(max_results).unwrap_or(u32::MAX);
    let writes = Batches::new(new);
    tokio::spawn(carry_out_writes(
        writes,
        client,
        retention(config),
        max_results,
        answered.clone(),
    ));
    queue
}

/// Sends the writes that arrive together as one call. We keep the results of the calls in flight
/// within `max_results` bytes, except that a single call may exceed that on its own.
async fn carry_out_writes(
    mut writes: Batches<Write>, client: DurableStoreClient, retention: Retention, max_results: u32,
    answered: Arc<AtomicUsize>,
) {
    let results = Arc::new(Semaphore::new(max_results as usize));
    while writes.gather().await {
        let mut size = 0;
        let mut result_bytes = 0;
        let mut commands = Vec::new();
        let mut waiting = Vec::new();
        while size < MAX_BATCH
            && let Some(mut next) = writes.gathered.pop_front()
        {
            // The node may refuse a command of this size, and must not refuse others along with it.
            if next.command.len() > MAX_BATCH && !commands.is_empty() {
                writes.gathered.push_front(next);
                break;
            }
            // The outcomes travel between the nodes too, so they count towards the batch.
            size += next.command.len() + next.response_limit;
            result_bytes += next.response_limit;
            commands.push(take(&mut next.command));
            waiting.push(next);
        }
        let result_bytes = result_bytes.min(max_results as usize) as u32;
        let Ok(permit) = results.clone().acquire_many_owned(result_bytes).await else { return };
        let requests = commands.len();
        let began = Instant::now();
        let call = client.apply(commands, retention);
        let completing = tokio::spawn(complete_writes(call, waiting, answered.clone(), permit));
        // Two waits help the next batch to fill. Here we wait for this call to finish, while new
        // writes pile up. Then `gather` waits for this call's clients to send their next writes.
        // We skip the first wait after a small call, because a few clients are served faster if
        // their calls overlap, and after a full one, because batches are large enough already.
        if (MIN_EXPECTED..MAX_EXPECTED).contains(&requests) && size < MAX_BATCH {
            let _ = timeout(MAX_WAIT, completing).await;
        }
        writes.count_call(began, requests);
    }
}

/// Waits for a call, and hands each of its writes its outcome.
async fn complete_writes(
    mut call: Call<Vec<Bytes>>, waiting: Vec<Write>, answered: Arc<AtomicUsize>,
    _permit: OwnedSemaphorePermit,
) {
    match (&mut call).await {
        Ok(outcomes) => {
            answered.fetch_max(call.index().unwrap_or_default(), Ordering::Relaxed);
            for (writer, outcome) in waiting.into_iter().zip(outcomes) {
                let _ = writer.outcome.send(Ok(outcome));
            }
        }
        Err(error) => {
            let failure = match error {
                CallError::NotDone(reason) => Failure::NotDone(reason),
                CallError::Invalid(reason) => Failure::Refused(reason),
                _ => Failure::OutcomeUnknown,
            };
            for writer in waiting {
                let _ = writer.outcome.send(Err(failure.clone()));
            }
        }
    }
}

/// Serves linearizable reads in batches. We do one ReadIndex (thesis §6.4), and give the resulting
/// store to all reads that arrived before it started. The node would share a ReadIndex among them
/// too, but it would send each read to the apply thread and back.
async fn complete_reads(database: Arc<Database>, mut reads: Batches<Reply<Arc<Store>>>) {
    let has_stopped = database.node.stopped();
    let serving = async {
        while reads.gather().await {
            let began = Instant::now();
            let result = timeout(database.config.request_timeout, latest_store(&database)).await;
            let result = result.unwrap_or_else(|_| match database.leader() {
                Some(_) => Err(Failure::NotDone(BEHIND.into())),
                None => Err(Failure::NoLeader),
            });
            reads.count_call(began, reads.gathered.len());
            for reader in reads.gathered.drain(..) {
                let _ = reader.send(result.clone());
            }
        }
    };
    tokio::select! {
        () = serving => {}
        _ = has_stopped => {}
    }
}

/// Waits until this node's store has everything that is committed right now.
async fn latest_store(database: &Database) -> Result<Arc<Store>, Failure> {
    // `Consistency::Local` does a ReadIndex, and then runs the closure on this node. We only need
    // the wait, so the closure is empty. The library gives up after three seconds, but our own
    // timeout may be longer, so we keep trying.
    while database.node.read_with(Consistency::Local, |_| ()).await.is_err() {
        tokio::time::sleep(TICK).await;
    }
    // The closure that `Database::start` passes to `Node::watch` runs after every change, so it has
    // already published the store that the read saw. The exception is a store restored from a
    // backup, which we only publish after its first call.
    let _ = database.store.clone().wait_for(Option::is_some).await;
    database.store()
}

/// Stops the node when a reader finds that its file is damaged. The next write would do that too,
/// but an idle cluster has none, and the node would keep leading and passing its liveness probe.
async fn stop_if_damaged(database: Arc<Database>) {
    while database.is_running() {
        tokio::time::sleep(TICK).await;
        let has_failed = database.store.borrow().as_ref().is_some_and(|it| it.check().is_err());
        if has_failed {
            // Our clone also fails if the node merely closed its file to load a snapshot, so we let
            // the store on the apply thread decide.
            let check = |state: &DurableStore| state.store().check().or_stop();
            let _ = database.node.read_with(Consistency::Stale, check).await;
        }
    }
}

/// Keeps this node's name and client address up to date in the store, so that the other nodes can
/// list them.
async fn announce(database: Arc<Database>) {
    let own = &database.own;
    let id = own.id;
    loop {
        tokio::time::sleep(TICK).await;
        let Some(status) = database.node_status() else { return };
        let Some(member) = status.members.get(&NodeID(own.id)) else { continue };
        let Ok(known) = database.store().map(|store| store.nodes().get(&id).cloned()) else {
            continue;
        };
        // An operator may have added or moved this node before it was running. Our record then
        // holds that plan in `unstarted`, for `add_unstarted_members` to carry out. Announcing
        // ends the plan, so we wait until our address and our vote match the plan.
        let unstarted = known.as_ref().and_then(|known| known.unstarted.as_ref());
        let is_added = unstarted.is_none_or(|planned| {
            planned.raft == member.address
                && (planned.is_move || planned.is_learner || member.is_voter)
        });
        let record = NodeRecord {
            id,
            name: own.name.clone(),
            http: own.http.clone(),
            client_urls: own.client_urls.iter().map(ToString::to_string).collect(),
            raft: member.address.clone(),
            unstarted: None,
        };
        if status.leader.is_some() && is_added && known.as_ref() != Some(&record) {
            database.make_own_call(Action::Announce(record)).await;
        }
    }
}

/// Keeps [`Database::has_stalled`] up to date.
async fn detect_stalls(database: Arc<Database>) {
    let mut detector = StallDetector::default();
    while let Some(status) = database.node_status() {
        let lacks_entries = status.applied < status.committed || !status.is_caught_up;
        let is_behind = status.stuck_in.is_some() || (status.leader.is_some() && lacks_entries);
        let has_stalled = detector.check(TICK, status.applied, is_behind);
        if has_stalled != database.has_stalled() {
            if has_stalled {
                log::warn!(
                    "this node is behind and is applying nothing, so clients that require a leader \
                     have to use another one; unless it is loading a snapshot, check its disk"
                );
            }
            database.has_stalled.send_replace(has_stalled);
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Expires leases while this node is the leader.
async fn expire_leases(database: Arc<Database>) {
    let mut pause = TICK;
    let mut expiry = Expiry::default();
    let started = Instant::now();
    while database.is_running() {
        tokio::time::sleep(replace(&mut pause, TICK)).await;
        let next_expiry = || database.store().ok()?.next_expiry();
        if database.leader() != Some(database.own.id) || next_expiry().is_none() {
            expiry = Expiry::default();
            continue;
        }
        let term = database.term();
        let asked_at = started.elapsed();
        let Ok(time) = database.cluster_time().await else { continue };
        let reading = Reading { term, time, asked_at, answered_at: started.elapsed() };
        let Some(next) = next_expiry() else { continue };
        match expiry.on_reading(reading, next) {
            Step::RenewAll => {
                if database.make_own_call(Action::RenewLeases(true)).await {
                    expiry.on_renewed(reading);
                }
            }
            Step::Expire(time) => _ = database.make_own_call(Action::ExpireLeases(time)).await,
            Step::Sleep(duration) => pause = duration.max(TICK),
        }
    }
}

/// While this node is the leader, deletes the store's records of former members. The node that
/// removes a member normally does that, but it may have crashed, or have removed itself.
async fn forget_former_members(database: Arc<Database>) {
    while let Some(status) = database.node_status() {
        if status.leader == Some(status.id)
            && let Ok(store) = database.store()
        {
            let is_former = |id: &u64| !status.members.contains_key(&NodeID(*id));
            let former = store.members_heard_from().find(is_former);
            drop(store);
            if let Some(id) = former {
                database.make_own_call(Action::ForgetFormer(id)).await;
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

/// While this node is the leader, carries out the membership changes that were planned before their
/// node was running (see `api/cluster.rs`), as soon as it answers at its address.
///
/// Repeating a plan that has already been carried out could undo a later promotion or removal. So we
/// confirm each plan with a linearizable read, and tie our request to the term in which we did that.
async fn add_unstarted_members(database: Arc<Database>) {
    let cluster = database.cluster.with_timeout(ADD_ATTEMPT);
    while database.is_running() {
        tokio::time::sleep(TICK).await;
        let Role { leader, term, .. } = *database.role.borrow();
        if leader != Some(NodeID(database.own.id)) {
            continue;
        }
        let unstarted = |id: u64| database.store().ok()?.nodes().get(&id)?.unstarted.clone();
        let Ok(nodes) = database.store().map(|store| store.nodes().clone()) else { continue };
        for &id in nodes.keys() {
            if unstarted(id).is_none() || database.read().await.is_err() {
                continue;
            }
            let Some(member) = unstarted(id) else { continue };
            let UnstartedMember { raft, is_learner, is_move } = &member;
            // A move replaces a member with one that has the same role, unless it has been removed.
            let members = database.node_status().unwrap_or_default().members;
            let votes = match members.get(&NodeID(id)) {
                _ if !is_move => !is_learner,
                Some(moving) => moving.is_voter || moving.awaits_vote,
                None => continue,
            };
            let mut changes = database.follow();
            // The plan goes away when the new member announces itself, or if an operator changes or
            // cancels it.
            let plan_is_gone = async {
                while unstarted(id).as_ref() == Some(&member) && changes.changed().await.is_ok() {}
            };
            let adding = cluster.add_in_term(id, raft, votes, term as usize);
            // If the call succeeds, we still wait for the plan to go away, or we would repeat the
            // call at every tick. That wait is longer than the call's own timeout, so that we get
            // to see its error.
            tokio::select! {
                Err(error) = adding => {
                    log::info!("member {id} at {raft} has not started: {error}");
                    tokio::time::sleep(ADD_ATTEMPT).await;
                }
                _ = timeout(2 * ADD_ATTEMPT, plan_is_gone) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use little_raft_node::ErrorKind;
    use test_support::free_address;

    #[tokio::test]
    async fn an_idle_node_stops_when_a_reader_finds_its_file_damaged() {
        let dir = tempfile::TempDir::new().unwrap();
        let own = NodeConfig {
            name: "node1".into(),
            id: 1,
            raft: free_address(),
            http: free_address(),
            ..NodeConfig::default()
        };
        let config = Config { bootstraps: true, ..Config::new("test", vec![own], dir.path()) };
        let database = Database::start(config, "node1").await.unwrap();
        // The announcement is the last write of an idle node.
        let mut changes = database.follow();
        while !database.store().is_ok_and(|store| store.nodes().contains_key(&1)) {
            changes.changed().await.unwrap();
        }
        let store = database.store().unwrap();
        store.inject_panic();
        assert!(store.used_file_bytes().is_err());
        assert!(database.store().is_err());
        let stopped = timeout(Duration::from_secs(60), database.node.stopped()).await.unwrap();
        assert_eq!(stopped.unwrap_err().kind(), ErrorKind::MachineFailed);
    }
}
