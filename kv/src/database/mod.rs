//! A running node with its store: the layer between etcd's services and the Raft library.
//!
//! The services need two things from it. They propose commands, which we batch into calls to the
//! library. And they read from a [`Store`], of which the apply thread publishes a fresh clone after
//! every change. For a linearizable read, we first ask the leader how far we have to catch up, and
//! reads that arrive together share that request.
//!
//! * `replica` starts and stops the library's replica, and `bootstrap` creates a cluster.
//! * `writes` makes the calls, and `batches` decides which requests go together.
//! * `status` translates what the library reports into kv's IDs and advice.
//! * `members` changes the membership, and `notes` keeps the nodes informed about each other.
//! * `tasks` has the remaining work that needs a clock or the network, and so cannot happen inside
//!   the state machine. `stall` is one of its decisions.

mod batches;
mod bootstrap;
mod members;
mod notes;
mod replica;
mod stall;
mod status;
mod tasks;
#[cfg(test)]
mod tests;
mod writes;

pub use status::{Member, NodeStatus};
pub(crate) use status::{NOT_CURRENT, OUT_OF_SPACE};

use crate::budget::{Charge, is_large_write};
use crate::config::{Config, NodeConfig};
use crate::directory::Directory;
use crate::etcd::EtcdData;
use crate::metrics::Metrics;
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{Call, Command};
use crate::store::{NEWER_RELEASE, Retention, Store, own_command};
use crate::tls::{self, ServerConfigs};
use batches::Batches;
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::health::{Phase, Update};
use little_raft_cluster::{Error, Handle};
use metrics::{Counter, Gauge, counter, gauge};
use prost::Message;
use replica::{Replica, Shared};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use writes::{Write, start_writer};

/// How often the background tasks check for work. This is also the precision of lease expiry.
const TICK: Duration = Duration::from_millis(100);
const BEHIND: &str =
    "this node is far behind the others, has a slow disk, or cannot reach the leader";

/// A running node with its store.
pub struct Database {
    config: Config,
    own: NodeConfig,
    replica: Arc<Replica>,
    metrics: Metrics,
    failed_proposals: Counter,
    pending_proposals: Gauge,
    /// `None` if clients do not use TLS.
    pub(crate) client_tls: Option<ServerConfigs>,
    /// What the node has found beside its own directory when it started.
    etcd_data: EtcdData,
    /// Set if the node started empty. See [`Directory::bootstrap_token`].
    pub(crate) bootstrap_token: Option<String>,
    /// The disk is nearly full, so backups have to give their space back.
    pub(crate) is_disk_short: AtomicBool,
    store: Stores,
    role: watch::Receiver<Role>,
    has_stalled: watch::Sender<bool>,
    has_stopped: watch::Sender<bool>,
    small_writes: mpsc::UnboundedSender<Write>,
    /// In one queue, a small write could wait behind many seconds' worth of large ones.
    large_writes: mpsc::UnboundedSender<Write>,
    /// Lease renewals and an operator's commands have their own queue, so that they do not wait
    /// behind other writes, and get through under overload.
    essential_writes: mpsc::UnboundedSender<Write>,
    reads: mpsc::UnboundedSender<Reply<Arc<Store>>>,
}

/// The channel on which a request gets its result.
type Reply<T> = oneshot::Sender<Result<T, Failure>>;

/// This node's latest store, or `None` while it loads a snapshot.
type Stores = watch::Receiver<Option<Arc<Store>>>;

/// The parts of the node's status that requests need, in a form that is cheap to read.
#[derive(Clone, Copy, Debug)]
struct Role {
    /// `None` if this node does not know of a leader.
    leader: Option<u64>,
    /// While a member moves, its ID alone does not say which of its two replicas is the leader.
    is_leader: bool,
    term: u64,
    /// The ID of the cluster, or 0 while the node is empty.
    cluster: u64,
    /// When `leader` last changed.
    since: Instant,
    /// The node is empty, was removed, or has a new address. We turn its clients away, but may
    /// still use its store to report its status.
    is_outsider: bool,
    /// The store is at least as new as any that this node has served before it restarted.
    is_current: bool,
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
    /// More writes have arrived than the cluster can take. Nothing was done.
    Overloaded,
    /// Nothing was done, for the given reason. A retry may succeed.
    NotDone(String),
    /// The cluster rejected the request, for the given reason. Nothing was done.
    Refused(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Timeout => Failure::NotDone(BEHIND.into()),
            Error::Busy => Failure::Overloaded,
            Error::Stopped => Failure::Stopped,
            Error::NotMember(_)
            | Error::Fenced(_)
            | Error::Obsolete
            | Error::Diverged { .. }
            | Error::Disputed { .. }
            | Error::ScanFailed
            | Error::NotCurrent => Failure::NotCurrent,
            error if error.is_definite() => Failure::NotDone(error.to_string()),
            _ => Failure::OutcomeUnknown,
        }
    }
}

impl Database {
    /// Starts the node called `name` in `config`, along with its background tasks.
    ///
    /// # Errors
    /// Fails if there is no such node, its Raft address is in use, or its files cannot be read.
    pub async fn start(config: Config, name: &str) -> io::Result<Arc<Database>> {
        let own = config.node(name).map_err(io::Error::other)?.clone();
        let metrics = Metrics::new()?;
        let files = config.tls.as_ref().map(|files| files.for_node(name));
        let tls = files.as_ref().map(tls::open).transpose()?;
        let client_tls = tls::open_for_clients(&config, name, tls.as_ref())?;
        let (readers, store) = watch::channel(None);
        let starting = spawn_blocking({
            let config = config.clone();
            let own = own.clone();
            let metrics = metrics.clone();
            move || bootstrap::start_replica(&config, &own, Shared { tls, metrics, readers })
        });
        let started = starting.await.map_err(io::Error::other)??;
        let replica = Arc::new(started.replica);
        let (publish_role, role) = watch::channel(Role {
            leader: None,
            is_leader: false,
            term: 0,
            cluster: 0,
            since: Instant::now(),
            is_outsider: false,
            is_current: false,
        });
        let (reads, new_reads) = mpsc::unbounded_channel();
        let database = Arc::new(Database {
            small_writes: start_writer(&replica, Handle::submit, &config, &metrics),
            large_writes: start_writer(&replica, Handle::submit, &config, &metrics),
            essential_writes: start_writer(&replica, Handle::submit_essential, &config, &metrics),
            config,
            own,
            replica,
            failed_proposals: metrics.scope(|| counter!("etcd_server_proposals_failed_total")),
            pending_proposals: metrics.scope(|| gauge!("etcd_server_proposals_pending")),
            metrics,
            client_tls,
            etcd_data: started.etcd_data,
            bootstrap_token: started.bootstrap_token,
            is_disk_short: AtomicBool::new(false),
            store,
            role,
            has_stalled: watch::Sender::new(false),
            has_stopped: watch::Sender::new(false),
            reads,
        });
        database.spawn(follow_role(database.clone(), publish_role));
        database.spawn(complete_reads(database.clone(), Batches::new(new_reads)));
        database.spawn(notes::exchange_notes(database.clone()));
        database.spawn(members::announce(database.clone()));
        database.spawn(members::forget_former_members(database.clone()));
        database.spawn(members::carry_out_plans(database.clone()));
        database.spawn(tasks::stop_if_damaged(database.clone()));
        database.spawn(tasks::detect_stalls(database.clone()));
        database.spawn(tasks::log_lack_of_space(database.clone()));
        database.spawn(tasks::give_advice(database.clone()));
        database.spawn(tasks::expire_leases(database.clone()));
        database.spawn(tasks::maintain_store(database.clone()));
        for listener in started.further_listeners {
            database.spawn(database.replica.clone().accept_peers(listener.try_into()?));
        }
        Ok(database)
    }

    /// Runs a task until it ends, or until the node stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut has_stopped = self.has_stopped.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                () = task => {}
                _ = has_stopped.wait_for(|has_stopped| *has_stopped) => {}
            }
        });
    }

    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// This node's entry in the configuration.
    pub fn own(&self) -> &NodeConfig {
        &self.own
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.replica.directory
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// This node's latest store, which may lag behind the rest of the cluster. It has every write
    /// that this node has acknowledged.
    ///
    /// Drop it before any wait that has no timeout. While it exists, the file cannot reuse pages,
    /// and so grows with every write.
    ///
    /// # Errors
    /// Fails if the node is not current, is loading a snapshot, or has a damaged file.
    pub fn store(&self) -> Result<Arc<Store>, Failure> {
        if !self.role.borrow().is_current {
            return Err(Failure::NotCurrent);
        }
        let is_usable = |store: &Arc<Store>| !store.is_restored() && store.check().is_ok();
        self.any_store().filter(is_usable).ok_or(Failure::NotCurrent)
    }

    /// The latest store, even if clients must not see it.
    pub(crate) fn any_store(&self) -> Option<Arc<Store>> {
        self.store.borrow().clone()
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
        let mut changes = self.follow();
        let is_loaded = async { while self.store().is_err() && changes.changed().await.is_ok() {} };
        tokio::select! {
            _ = timeout(self.config.request_timeout, is_loaded) => self.store(),
            () = self.lost_leader() => self.store().or(Err(Failure::NoLeader)),
        }
    }

    /// Decides for this cluster, although a restored one has the address of one of its members.
    pub(crate) async fn keep_cluster(&self) -> Result<(), Failure> {
        Ok(self.replica.call(Handle::keep_group).await?)
    }

    /// Whether this node has diverged from a quorum, or is in a dispute with other nodes.
    pub(crate) fn has_diverged(&self) -> bool {
        let Some(NodeStatus { health, .. }) = self.node_status() else { return false };
        health.phase == Phase::Diverged || health.is_disputed
    }

    /// Begins to replace this node's data with the leader's.
    pub(crate) async fn replace_data(&self) -> Result<(), Failure> {
        Ok(self.replica.call(Handle::replace_data).await?)
    }

    /// Subscribes to changes of the store from now on.
    pub fn follow(&self) -> Changes {
        let mut store = self.store.clone();
        store.mark_unchanged();
        Changes(store)
    }

    /// While the returned subscription is alive, the leader sends each write to this node without
    /// delay. An idle follower may otherwise get writes a few milliseconds late.
    pub(crate) fn stay_prompt(&self) -> Option<little_raft_cluster::Subscription> {
        self.replica.with(Handle::subscribe)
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
            Some(
                Action::Txn(_)
                | Action::Grant(_)
                | Action::Revoke(_)
                | Action::LogIn(_)
                | Action::Import(_),
            ) => {
                if is_large_write(command) {
                    &self.large_writes
                } else {
                    &self.small_writes
                }
            }
            _ => &self.essential_writes,
        };
        let _ = queue.send(Write::new(command, charge, reply));
        outcome.await.unwrap_or(Err(Failure::Stopped)).map_err(|failure| self.explain(failure))
    }

    /// etcd's clients recognize "no leader" by its text, so we prefer that error.
    fn explain(&self, failure: Failure) -> Failure {
        match failure {
            Failure::NotDone(_) | Failure::Overloaded if self.leader().is_none() => {
                Failure::NoLeader
            }
            failure => failure,
        }
    }

    /// Proposes a command by itself, bypassing the queues and the memory budget.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn submit(&self, command: &Command) -> Result<CommandResult, Failure> {
        let call = Call::batch(vec![command.encode_to_vec().into()], retention(&self.config));
        let mut results = self.replica.call(|handle| handle.submit_essential(call)).await?;
        results.pop().ok_or(Failure::OutcomeUnknown)
    }

    /// Proposes a command on the node's own behalf. Our tasks look at the store to see whether they
    /// have to repeat it.
    pub(crate) async fn make_own_call(&self, action: Action) {
        let _ = self.submit(&own_command(action)).await;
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
        let (_, election) = self.config.election_timeout;
        let max_wait = (2 * election).saturating_sub(since.elapsed());
        match timeout(max_wait, role.wait_for(|role| role.leader.is_some())).await {
            Ok(Ok(_)) => Ok(()),
            Err(_) if self.is_running() => Err(Failure::NoLeader),
            _ => Err(Failure::Stopped),
        }
    }

    /// The current leader, as far as this node knows.
    pub fn leader(&self) -> Option<u64> {
        if self.is_running() { self.role.borrow().leader } else { None }
    }

    /// The current term, if this node is its leader.
    pub(crate) fn own_term(&self) -> Option<u64> {
        let role = self.role.borrow();
        role.is_leader.then_some(role.term)
    }

    /// The latest term that this node knows of.
    pub(crate) fn term(&self) -> u64 {
        self.role.borrow().term
    }

    /// The cluster's ID and its latest term. Every bootstrap draws a new ID. If a new cluster
    /// reused its predecessor's ID, Patroni would mistake its lower term for that of a stale node.
    pub(crate) fn cluster_and_term(&self) -> (u64, u64) {
        let role = self.role.borrow();
        (role.cluster, role.term)
    }

    /// Whether this node has stopped applying the log. See [`stall`].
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

    /// Whether this node is outside the cluster: it is empty, was removed, or has a new address.
    /// That usually takes an operator to fix, so its clients should go elsewhere.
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
        !*self.has_stopped.borrow()
    }

    /// Writes a backup of the current state to `path`.
    ///
    /// # Errors
    /// Fails if there is no leader, or the file cannot be written.
    pub async fn backup(&self, path: PathBuf) -> io::Result<()> {
        let handle = self.replica.handle().ok_or_else(|| io::Error::other(Error::Stopped))?;
        spawn_blocking(move || handle.write_backup(path)).await.map_err(io::Error::other)?
    }

    /// Shuts the node down. If it is the leader, it hands over leadership first.
    ///
    /// # Errors
    /// If the node had already failed, returns the reason.
    pub async fn stop(&self) -> io::Result<()> {
        self.has_stopped.send_replace(true);
        let replica = self.replica.clone();
        spawn_blocking(move || replica.stop()).await.map_err(io::Error::other)?
    }

    /// Stops the node abruptly, as a crash would, without handing over leadership.
    ///
    /// # Errors
    /// If the node had already failed, returns the reason.
    pub async fn halt(&self) -> io::Result<()> {
        if let Some(handle) = self.replica.handle() {
            handle.halt();
        }
        self.stop().await
    }

    /// Marks the node as failed. Whoever runs it then calls [`stop`](Self::stop), which returns
    /// `reason`, or else the library's own.
    fn fail(&self, reason: Option<String>) {
        if let Some(reason) = reason {
            self.replica.set_failure(reason);
        }
        self.has_stopped.send_replace(true);
    }
}

fn retention(config: &Config) -> Retention {
    let age = config.history.and_then(|age| u64::try_from(age.as_millis()).ok());
    let milliseconds = age.unwrap_or(Retention::ANY_AGE);
    Retention { milliseconds, quota_bytes: config.limits.quota_bytes }
}

/// Keeps the [`Role`] up to date, and notices when the replica has failed.
async fn follow_role(database: Arc<Database>, role: watch::Sender<Role>) {
    let changes = database.metrics.scope(|| counter!("etcd_server_leader_changes_seen_total"));
    let essence = |update: Update| (update.leader, update.term, update.applied > 0);
    loop {
        // A new subscription begins with the current update, so this does not wait.
        let mut subscription = database.replica.with(Handle::subscribe_idly);
        let mut next_update = async || subscription.as_mut()?.changed().await.ok();
        let seen = next_update().await;
        let Some(status) = database.node_status() else { return };
        let is_removed = status.health.fenced == Some(FenceReason::Removed);
        match status.health.phase {
            Phase::Stopped if !is_removed => return database.fail(None),
            Phase::Outdated => return database.fail(Some(NEWER_RELEASE.into())),
            _ => {}
        }
        let old = *role.borrow();
        let has_new_leader = old.leader != status.leader;
        let new = Role {
            leader: status.leader,
            is_leader: status.is_leader,
            term: status.health.term as u64,
            cluster: database.replica.with(Handle::group_id).flatten().unwrap_or_default(),
            since: if has_new_leader { Instant::now() } else { old.since },
            is_outsider: is_removed
                || matches!(status.health.phase, Phase::Waiting | Phase::Diverged),
            is_current: status.health.phase != Phase::Diverged
                && !status.health.is_disputed
                && (old.is_current || seen.is_some_and(|update| update.applied > 0)),
        };
        role.send_if_modified(|role| {
            *role = new;
            has_new_leader || old.is_outsider != new.is_outsider
        });
        changes.increment(u64::from(has_new_leader && new.leader.is_some()));
        if old.is_current != new.is_current {
            database.replica.wake_readers();
        }
        let news = async {
            while let Some(update) = next_update().await {
                if Some(essence(update)) != seen.map(essence) {
                    return;
                }
                // Each write is an update, and waking up for all of them would slow them down.
                tokio::time::sleep(TICK / 5).await;
            }
            std::future::pending().await
        };
        let _ = timeout(TICK, news).await;
    }
}

/// Serves linearizable reads in batches. We do one ReadIndex (thesis §6.4), and give the resulting
/// store to all reads that arrived before it started.
async fn complete_reads(database: Arc<Database>, mut reads: Batches<Reply<Arc<Store>>>) {
    while reads.gather().await {
        let began = Instant::now();
        // The store publishes its changes before the library lets a read see them.
        let result = match database.replica.call(Handle::read_barrier).await {
            Ok(()) => database.wait_for_store().await,
            Err(error) => Err(database.explain(error.into())),
        };
        reads.count_call(began, reads.gathered.len());
        for reader in reads.gathered.drain(..) {
            let _ = reader.send(result.clone());
        }
    }
}
