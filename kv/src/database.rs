//! A running node with its store.
//!
//! Writes that arrive together are sent as one call. Reads that arrive together share one question to the
//! leader, and are then answered from the store of this node. `batches` decides what "together" means.

use crate::batches::{Batches, ENOUGH, LONGEST_WAIT, MANY};
use crate::config::{Config, NodeConfig};
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::{RequestOp, TxnRequest};
use crate::proto::kv::command::{Action, Caller};
use crate::proto::kv::outcome::Result as Answer;
use crate::proto::kv::{Command, NodeRecord, Outcome};
use crate::store::{Store, StoreClient};
use crate::transport::{Grpc, GrpcTransport, ReportStatus};
use aws_lc_rs::digest;
use bytes::Bytes;
use futures_util::FutureExt;
use little_raft_node::{
    Call, CallError, Client, Connect, Error, Node, NodeBuilder, NodeID, NodeStatus,
};
use prost::Message;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

/// A call gets no further writes when it has this many bytes. With the last one, it must have less than the 4 MB that a
/// node takes in.
const MAX_BATCH: usize = 1 << 20;
/// How often this node looks whether it must make a call of its own.
const TICK: Duration = Duration::from_millis(50);
/// While leases exist, the leader lets no more time pass without a call. The store counts a second at most.
const LONGEST_SILENCE: Duration = Duration::from_millis(300);
/// How many bytes the answer to a write may have that reads a range, for the size of a call.
const RANGE_BYTES: usize = 256 << 10;

/// A running node with its store.
pub struct Database {
    config: Config,
    own: NodeConfig,
    /// None when the node is stopped.
    node: RwLock<Option<Node<Store>>>,
    client: StoreClient,
    /// For changes of the cluster, which may take long.
    cluster: Client,
    grpc: Grpc,
    store: Stores,
    role: watch::Receiver<Role>,
    writes: mpsc::UnboundedSender<Write>,
    reads: mpsc::UnboundedSender<Reply<Arc<Store>>>,
}

/// Where a request waits for its answer.
type Reply<T> = oneshot::Sender<Result<T, Failure>>;

/// The latest store of this node. None until the state of the node is current.
type Stores = watch::Receiver<Option<Arc<Store>>>;

/// What requests need of the status of the node.
#[derive(Clone, Copy, Debug)]
struct Role {
    /// None if this node knows no leader.
    leader: Option<NodeID>,
    term: u64,
    /// When the leader has last changed.
    since: Instant,
    /// The node takes no part in a cluster, so its store must not be shown.
    is_fenced: bool,
}

/// Keeps the [`Role`] up to date. The node drops it when it stops.
struct RolePublisher {
    role: watch::Sender<Role>,
    store: watch::Sender<Option<Arc<Store>>>,
}

impl RolePublisher {
    fn publish(&self, status: &NodeStatus) {
        let is_fenced = !status.is_current && status.notice.is_some();
        self.role.send_if_modified(|role| {
            let has_new_leader = role.leader != status.leader;
            let since = if has_new_leader { Instant::now() } else { role.since };
            *role = Role { leader: status.leader, term: status.term as u64, since, is_fenced };
            has_new_leader
        });
        // Those who follow the store must learn that it is not valid any more.
        self.store.send_if_modified(|store| is_fenced && store.is_some());
    }
}

impl Drop for RolePublisher {
    fn drop(&mut self) {
        self.role.send_modify(|role| role.leader = None);
    }
}

/// Tells when the [store](Database::store) has changed.
pub struct Changes(Stores);

impl Changes {
    /// Waits for the next change.
    ///
    /// # Errors
    /// If the node has stopped.
    pub async fn changed(&mut self) -> Result<(), Failure> {
        self.0.changed().await.map_err(|_| Failure::Stopped)
    }
}

/// A command that waits for its outcome.
struct Write {
    command: Bytes,
    /// The bytes of the command and its answer.
    size: usize,
    outcome: Reply<Bytes>,
}

/// Why a request has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// There is no leader. Nothing was done.
    NoLeader,
    /// It may have been done or not.
    OutcomeUnknown,
    /// The node is being stopped, or has failed. Nothing was done.
    Stopped,
    /// The store of this node may be older than one that it has shown before, or belong to another
    /// cluster. Nothing was done.
    NotCurrent,
    /// Nothing was done for this reason. It may work later.
    NotDone(String),
    /// The cluster refuses it for this reason. Nothing was done.
    Refused(String),
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Failure {
        match error {
            CallError::NotDone(reason) | CallError::Invalid(reason) => Failure::Refused(reason),
            _ => Failure::OutcomeUnknown,
        }
    }
}

impl Database {
    /// Starts the node of this name.
    ///
    /// # Errors
    /// If an address is in use, or a file cannot be read.
    pub async fn start(config: Config, name: &str) -> io::Result<Arc<Database>> {
        let own = config.node(name).map_err(io::Error::other)?.clone();
        let transport = GrpcTransport::listen(&config, &own)?;
        let grpc = transport.grpc();
        let (publish, store) = watch::channel(None);
        let unknown = Role { leader: None, term: 0, since: Instant::now(), is_fenced: false };
        let (publish_role, role) = watch::channel(unknown);
        let publisher = RolePublisher { role: publish_role, store: publish.clone() };
        let builder = open(&config, &own).transport(transport);
        let builder = builder.on_status(move |status| publisher.publish(status));
        let starting = tokio::task::spawn_blocking(move || builder.start());
        let node = starting.await.map_err(io::Error::other)??;

        node.watch(move |state: &Store| {
            publish.send_replace(Some(Arc::new(state.clone())));
            ControlFlow::Continue(())
        });
        let cluster = node.client().client().clone();
        let client = StoreClient::with(cluster.with_timeout(config.request_timeout));
        let (writes, new_writes) = mpsc::unbounded_channel();
        let (reads, new_reads) = mpsc::unbounded_channel();
        tokio::spawn(carry_out_writes(Batches::new(new_writes), client.clone()));
        let patience = config.request_timeout;
        tokio::spawn(answer_reads(
            Batches::new(new_reads),
            client.clone(),
            store.clone(),
            patience,
        ));
        let database = Arc::new(Database {
            config,
            own,
            node: RwLock::new(Some(node)),
            client,
            cluster,
            grpc,
            store,
            role,
            writes,
            reads,
        });
        tokio::spawn(make_own_calls(database.clone()));
        Ok(database)
    }

    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// This node in the configuration.
    pub fn own(&self) -> &NodeConfig {
        &self.own
    }

    /// The client for changes of the cluster.
    pub(crate) fn cluster(&self) -> &Client {
        &self.cluster
    }

    pub(crate) fn grpc(&self) -> &Grpc {
        &self.grpc
    }

    /// Sets the function that answers when another node asks for the status.
    pub(crate) fn report_status(&self, report: ReportStatus) {
        self.grpc.report_status(report);
    }

    /// The latest store of this node. It may be a little older than that of the cluster.
    ///
    /// # Errors
    /// If the state of the node is not [current](NodeStatus::is_current).
    pub fn store(&self) -> Result<Arc<Store>, Failure> {
        if self.role.borrow().is_fenced {
            return Err(Failure::NotCurrent);
        }
        self.store.borrow().clone().ok_or(Failure::NotCurrent)
    }

    /// Like [`store`](Self::store), but gives a node that has just started time to catch up.
    ///
    /// # Errors
    /// If the state is not current in time, or cannot become so because there is no leader.
    pub async fn wait_for_store(&self) -> Result<Arc<Store>, Failure> {
        match self.store() {
            Ok(store) => Ok(store),
            // This is rare, and without the box it would enlarge the future of each request.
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

    /// Follows the changes of the store from now on.
    pub fn follow(&self) -> Changes {
        let mut store = self.store.clone();
        store.mark_unchanged();
        Changes(store)
    }

    /// A store that contains everything that was acknowledged before this call.
    ///
    /// # Errors
    /// If there is no leader.
    pub async fn read(&self) -> Result<Arc<Store>, Failure> {
        self.wait_for_leader().await?;
        let (reply, store) = oneshot::channel();
        let _ = self.reads.send(reply);
        store.await.unwrap_or(Err(Failure::Stopped))
    }

    /// Carries out a command.
    ///
    /// # Errors
    /// See [`Failure`].
    pub(crate) async fn write(&self, command: &Command) -> Result<Answer, Failure> {
        self.wait_for_leader().await?;
        let (reply, outcome) = oneshot::channel();
        let size = command.encoded_len() + answer_bytes(command, &*self.wait_for_store().await?);
        let command = command.encode_to_vec().into();
        let _ = self.writes.send(Write { command, size, outcome: reply });
        let outcome = outcome.await.unwrap_or(Err(Failure::Stopped))?;
        let outcome = Outcome::decode(outcome).ok().and_then(|outcome| outcome.result);
        outcome.ok_or(Failure::OutcomeUnknown)
    }

    /// Waits while an election may be underway. If there has been no leader for longer than that, clients learn
    /// at once that nothing was done, and can ask another node.
    async fn wait_for_leader(&self) -> Result<(), Failure> {
        let Role { leader, since, .. } = *self.role.borrow();
        if leader.is_some() {
            return Ok(());
        }
        let mut role = self.role.clone();
        let patience = (2 * self.config.election_timeout.1).saturating_sub(since.elapsed());
        match timeout(patience, role.wait_for(|role| role.leader.is_some())).await {
            Ok(Ok(_)) => Ok(()),
            Err(_) if self.is_running() => Err(Failure::NoLeader),
            _ => Err(Failure::Stopped),
        }
    }

    /// The status of the node, if it runs.
    pub fn node_status(&self) -> Option<NodeStatus> {
        let node = self.node.read().unwrap_or_else(PoisonError::into_inner);
        node.as_ref().filter(|node| node.is_running()).map(Node::status)
    }

    /// The leader. Without one, no requests are carried out.
    pub fn leader(&self) -> Option<NodeID> {
        self.role.borrow().leader
    }

    /// The term in which the leader was seen.
    pub(crate) fn term(&self) -> u64 {
        self.role.borrow().term
    }

    /// Returns when this node has known no leader for longer than an election takes.
    pub(crate) async fn lost_leader(&self) {
        while !matches!(self.wait_for_leader().await, Err(Failure::NoLeader)) {
            tokio::time::sleep(10 * TICK).await;
        }
    }

    /// Whether the node runs.
    pub fn is_running(&self) -> bool {
        self.node_status().is_some()
    }

    /// Writes a backup of the present state into a file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub async fn backup(self: &Arc<Self>, path: PathBuf) -> io::Result<()> {
        let database = self.clone();
        let write = move || {
            let node = database.node.read().unwrap_or_else(PoisonError::into_inner);
            let node = node.as_ref().ok_or(io::Error::other("the node is stopped"))?;
            node.backup(path)
        };
        tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?
    }

    /// Stops the node. If it leads, it hands the leadership over first.
    ///
    /// # Errors
    /// The reason, if the node had already failed.
    pub async fn stop(&self) -> io::Result<()> {
        self.stop_with(Node::stop).await
    }

    /// Stops the node like a crash, without handing the leadership over.
    ///
    /// # Errors
    /// The reason, if the node had already failed.
    pub async fn halt(&self) -> io::Result<()> {
        self.stop_with(Node::halt).await
    }

    async fn stop_with(&self, stop: fn(&Node<Store>) -> Result<(), Error>) -> io::Result<()> {
        let node = self.node.write().unwrap_or_else(PoisonError::into_inner).take();
        let Some(node) = node else { return Ok(()) };
        let stopped = tokio::task::spawn_blocking(move || stop(&node)).await;
        Ok(stopped.map_err(io::Error::other)??)
    }
}

/// Prepares the node whose data is in the folder of its name.
fn open(config: &Config, own: &NodeConfig) -> NodeBuilder<Store> {
    let nodes = config.nodes.iter().filter(|node| node.id == own.id || !node.joining);
    let nodes: Vec<_> = nodes.map(|node| (node.id, node.raft.clone())).collect();
    let builder = Node::open(config.data_directory.join(&own.name))
        .member(own.id, nodes)
        .cluster(&config.cluster)
        .timeouts(config.heartbeat, config.election_timeout)
        .listen("127.0.0.1:0")
        .only_own_clients();
    if own.joining { builder.join() } else { builder }
}

/// `etcdctl snapshot save` accepts only backups whose length is a multiple of this, before the checksum.
const BACKUP_BLOCK: u64 = 512;
const CHECKSUM: usize = 32;

/// What follows a backup when it is sent: zeros, and its length. A checksum of everything comes last.
pub(crate) fn backup_trailer(length: u64) -> Vec<u8> {
    let zeros = BACKUP_BLOCK - (length + 8) % BACKUP_BLOCK;
    let mut trailer = vec![0; zeros as usize];
    trailer.extend_from_slice(&length.to_le_bytes());
    trailer
}

/// The backup in a file that was sent. Files that a node has written itself have no trailer.
fn without_trailer(content: &[u8]) -> &[u8] {
    let Some((all, checksum)) = content.split_last_chunk::<CHECKSUM>() else { return content };
    let Some((_, length)) = all.split_last_chunk::<8>() else { return content };
    if digest::digest(&digest::SHA256, all).as_ref() != checksum {
        return content;
    }
    all.get(..u64::from_le_bytes(*length) as usize).unwrap_or(content)
}

/// Begins a new node with a backup, so that it can be started later.
///
/// # Errors
/// If the backup is damaged, or the node is not new.
pub fn restore_backup(config: &Config, name: &str, backup: &Path) -> io::Result<()> {
    let own = config.node(name).map_err(io::Error::other)?;
    if own.joining {
        let problem = "it has `joining: true` in the configuration, so it gets its data from the cluster; \
                       restore the other nodes";
        return Err(io::Error::other(problem));
    }
    let folder = config.data_directory.join(name);
    if folder.exists() {
        let problem = format!("it is not new; move {} away first", folder.display());
        return Err(io::Error::other(problem));
    }
    let content = std::fs::read(backup)?;
    std::fs::create_dir_all(&config.data_directory)?;
    let plain = tempfile::NamedTempFile::new_in(&config.data_directory)?;
    std::fs::write(plain.path(), without_trailer(&content))?;
    Ok(open(config, own).restore(plain.path()).init()?)
}

/// About how many bytes the answer to a command has. It travels between the nodes, so it counts for the size of a call.
fn answer_bytes(command: &Command, store: &Store) -> usize {
    let Some(Action::Txn(TxnRequest { success, failure, .. })) = &command.action else { return 0 };
    let value = |key: &Bytes| store.get(key).map_or(0, |entry| entry.value.len());
    let mut bytes = 0;
    for RequestOp { request } in success.iter().chain(failure) {
        bytes += match request {
            Some(Op::RequestPut(put)) if put.prev_kv => value(&put.key),
            Some(Op::RequestPut(_)) | None => 0,
            Some(Op::RequestRange(range)) if range.range_end.is_empty() => value(&range.key),
            Some(Op::RequestDeleteRange(delete)) if !delete.prev_kv => 0,
            Some(Op::RequestDeleteRange(delete)) if delete.range_end.is_empty() => {
                value(&delete.key)
            }
            Some(_) => RANGE_BYTES,
        };
    }
    bytes
}

/// Sends the writes that have arrived together as one call.
async fn carry_out_writes(mut writes: Batches<Write>, client: StoreClient) {
    while writes.gather().await {
        let mut size = 0;
        let mut commands = Vec::new();
        let mut waiting = Vec::new();
        while size < MAX_BATCH
            && let Some(next) = writes.gathered.pop_front()
        {
            size += next.size;
            commands.push(next.command);
            waiting.push(next.outcome);
        }
        let requests = commands.len();
        let began = Instant::now();
        let answering = tokio::spawn(answer_writes(client.apply(commands), waiting));
        // With many clients, what arrives meanwhile goes into the next call. Few clients are faster if their calls
        // overlap, and so are full calls.
        if (MANY..ENOUGH).contains(&requests) && size < MAX_BATCH {
            let _ = timeout(LONGEST_WAIT, answering).await;
        }
        writes.count_call(began, requests);
    }
}

/// Gives each write of a call its outcome.
async fn answer_writes(call: Call<Vec<Bytes>>, waiting: Vec<Reply<Bytes>>) {
    match call.await {
        Ok(outcomes) => {
            for (writer, outcome) in waiting.into_iter().zip(outcomes) {
                let _ = writer.send(Ok(outcome));
            }
        }
        Err(error) => {
            let failure = match error {
                CallError::NotDone(reason) => Failure::NotDone(reason),
                error => Failure::from(error),
            };
            for writer in waiting {
                let _ = writer.send(Err(failure.clone()));
            }
        }
    }
}

/// Asks the leader how far it is, waits until this node is there, and gives its store to all reads that had
/// arrived before the question.
async fn answer_reads(
    mut reads: Batches<Reply<Arc<Store>>>, client: StoreClient, mut store: Stores,
    patience: Duration,
) {
    while reads.gather().await {
        let began = Instant::now();
        let result = timeout(patience, latest_store(&client, &mut store)).await;
        let is_behind = || {
            Failure::NotDone(
                "this node is far behind the others, or does not reach the leader".into(),
            )
        };
        let result = result.unwrap_or_else(|_| Err(is_behind()));
        reads.count_call(began, reads.gathered.len());
        for reader in reads.gathered.drain(..) {
            let _ = reader.send(result.clone());
        }
    }
}

/// Waits until the store of this node has the position that the leader tells.
async fn latest_store(client: &StoreClient, store: &mut Stores) -> Result<Arc<Store>, Failure> {
    let position = client.position().await.map_err(|_| Failure::NoLeader)?;
    let has_position =
        |store: &Option<Arc<Store>>| store.as_ref().is_some_and(|it| it.position() >= position);
    let latest = store.wait_for(has_position).await.map_err(|_| Failure::Stopped)?;
    latest.clone().ok_or(Failure::NotCurrent)
}

/// Makes the calls that do not come from clients, while the node runs: it announces this node, and lets the clock of
/// the leases go on.
async fn make_own_calls(database: Arc<Database>) {
    let own = &database.own;
    let id = own.id as u64;
    let record = NodeRecord { id, name: own.name.clone(), http: own.http.clone() };
    let mut latest_call = 0;
    let mut latest_at = Instant::now();
    while let Some(status) = database.node_status() {
        tokio::time::sleep(TICK).await;
        let Some(leader) = status.leader else { continue };
        let Ok(store) = database.store() else { continue };
        if store.position() != latest_call {
            latest_call = store.position();
            latest_at = Instant::now();
        }
        let mut commands = Vec::new();
        if status.members.contains_key(&own.id) && store.nodes().get(&id) != Some(&record) {
            let action = Some(Action::Announce(record.clone()));
            let command = Command { caller: Some(Caller::Root(true)), action };
            commands.push(command.encode_to_vec().into());
        }
        let is_call_due =
            leader == own.id && store.needs_calls() && latest_at.elapsed() >= LONGEST_SILENCE;
        if is_call_due || !commands.is_empty() {
            let _ = database.client.apply(commands).await;
        }
    }
}
