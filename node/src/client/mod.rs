//! The client, which finds the leader and resends each call until it gets an answer.
//!
//! All the decisions are made by `little_raft_node_logic::session::Session`. This module adds the
//! public API, and `driver` adds the connection and the I/O thread. Status requests, backups and
//! bootstrapping have to talk to one particular node rather than to whoever leads, so `direct` and
//! `bootstrap` give them short-lived connections of their own.

mod bootstrap;
mod call;
mod direct;
mod driver;
mod slot;

use crate::net::pipe::PipeDialer;
use crate::net::tls::Tls;
use crate::storage::files::replace_shared_file;
pub use bootstrap::Bootstrap;
pub use call::Call;
use direct::{FoundCluster, Survey};
use driver::{Cluster, Handle};
use little_raft_node_logic::codec::values::{pack, pack_untyped, value_digest};
use little_raft_node_logic::config::NodeID;
use little_raft_node_logic::error::CallError;
use little_raft_node_logic::proto::frame::check_length;
use little_raft_node_logic::proto::log::check_key;
use little_raft_node_logic::proto::message::{AdminRequest, Consistency};
use little_raft_node_logic::proto::status::ClusterStatus;
use little_raft_node_logic::proto::status::NodeStatus;
use little_raft_node_logic::session::{Key, Request, Response, Routing};
use serde::Serialize;
use serde::de::DeserializeOwned;
use slot::Slot;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long we wait for a call, unless [`Client::with_timeout`] says otherwise. This leaves room
/// for several elections.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The default wait for membership changes, bootstrapping and migrations, which may have to copy or
/// rewrite the whole state. The value is arbitrary.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

/// Calls the methods of a replicated state by name. `#[replicated]` generates a wrapper around this
/// that has typed methods.
///
/// A client has a connection and a thread that does its I/O, and its clones share both. Many
/// threads can use it at once, with any number of calls in flight, so clone a client rather than
/// connecting another one. After a `fork`, the child process needs to create its own clients.
///
/// Writes are applied in the order in which you made them, even if you don't wait for one before
/// making the next, and even if the leader changes in between. Clones share this order, but two
/// clients that were connected separately do not.
///
/// ```
/// use little_raft_node::{Client, Node, NodeID};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { value: u64 }
/// # #[little_raft_node::replicated]
/// # impl Counter {
/// #     pub fn add(&mut self, amount: u64) -> u64 { self.value += amount; self.value }
/// #     pub fn value(&self) -> u64 { self.value }
/// # }
/// # let dir = tempfile::tempdir()?;
/// # let node = Node::<Counter>::open(dir.path()).member(1, [(1, "127.0.0.1:0")]).bootstrap().start()?;
///
/// let client = Client::connect([node.address()]);
///
/// // The arguments of a method are a tuple.
/// let sum: u64 = client.command("add", &(2,)).wait()?;
/// assert_eq!(sum, 2);
///
/// // A client also administers the cluster.
/// assert_eq!(client.status().wait()?.leader(), Some(NodeID(1)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    handle: Arc<Handle>,
    /// The connection for reads that don't need the leader. It is opened on first use.
    nearby: Arc<Handle>,
    consistency: Consistency,
    /// How long to wait for a call. `None` means the default for that kind of call.
    timeout: Option<Duration>,
    key: Option<Key>,
}

/// Connects a client to a cluster, and sets the options of its calls. The typed clients that
/// `#[replicated]` generates implement this.
///
/// These methods are in a trait so that they can never clash with yours. If your state has a method
/// with one of these names, call ours as `Connect::client(&queue)`, for example.
///
/// ```no_run
/// use little_raft_node::{Connect, Consistency};
/// use std::time::Duration;
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { value: u64 }
/// # #[little_raft_node::replicated]
/// # impl Counter {
/// #     pub fn add(&mut self, amount: u64) -> u64 { self.value += amount; self.value }
/// #     pub fn value(&self) -> u64 { self.value }
/// # }
///
/// let counter = CounterClient::connect(["10.0.0.1:7000", "10.0.0.2:7000"]);
/// let impatient = counter.with_timeout(Duration::from_millis(500));
/// let value = impatient.with_consistency(Consistency::Stale).value().wait()?;
/// # Ok::<(), little_raft_node::CallError>(())
/// ```
pub trait Connect: Sized {
    /// Creates a client for the cluster that these nodes belong to. See [`Client::connect`].
    fn connect(addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self::with(Client::connect(addresses))
    }

    /// Like [`connect`](Self::connect), but with encrypted connections. See [`Tls`] for an example.
    #[cfg(feature = "tls")]
    fn connect_encrypted(tls: Tls, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self::with(Client::connect_encrypted(tls, addresses))
    }

    /// Wraps an untyped client.
    fn with(client: Client) -> Self;

    /// Returns the untyped client underneath.
    fn client(&self) -> &Client;

    /// Returns a clone of this client with a different timeout. See [`Client::with_timeout`].
    fn with_timeout(&self, timeout: Duration) -> Self {
        Self::with(self.client().with_timeout(timeout))
    }

    /// Returns a clone of this client whose `&self` methods use this consistency. See
    /// [`Client::with_consistency`].
    fn with_consistency(&self, consistency: Consistency) -> Self {
        Self::with(self.client().with_consistency(consistency))
    }

    /// Returns a clone of this client whose calls carry an idempotency key, so that they are
    /// applied only once even if another client repeats them. See [`Client::with_key`].
    fn with_key(&self, key: impl Into<String>, ttl: Duration) -> Self {
        Self::with(self.client().with_key(key, ttl))
    }
}

impl Connect for Client {
    fn with(client: Client) -> Client {
        client
    }

    fn client(&self) -> &Client {
        self
    }
}

impl Client {
    /// Creates a client for the cluster that these nodes belong to. One address is enough, but with
    /// more, the client can start as long as any of them responds. It connects at the first call,
    /// and from then on it learns the addresses of new members and forgets those of removed ones.
    pub fn connect(addresses: impl IntoIterator<Item = impl Into<String>>) -> Client {
        Client::connect_to(None, None, addresses)
    }

    /// Like [`connect`](Self::connect), but with encrypted connections. See [`Tls`] for an example.
    #[cfg(feature = "tls")]
    pub fn connect_encrypted(
        tls: Tls, addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Client {
        Client::connect_to(None, Some(tls), addresses)
    }

    /// Like [`connect`](Self::connect), but only talks to the `cluster` with this name, if you give
    /// one. Other clients stay with the first name that they see. For a typed client, pass the
    /// result to [`Connect::with`].
    ///
    /// ```
    /// # use little_raft_node::Client;
    /// let client = Client::connect_to(Some("production".into()), None, ["10.0.0.1:7000"]);
    /// ```
    pub fn connect_to(
        cluster: Option<String>, tls: Option<Tls>,
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Client {
        let addresses = addresses.into_iter().map(Into::into).collect();
        let cluster = Cluster { name: cluster, addresses, tls, own_node: None };
        Client::new(cluster, Routing::Leader, Routing::Nearest)
    }

    /// Creates a client that makes all its calls through a node in this process.
    pub(crate) fn in_process(node: PipeDialer) -> Client {
        let addresses = vec!["the node in this process".into()];
        let cluster = Cluster { addresses, own_node: Some(node), ..Cluster::default() };
        Client::new(cluster, Routing::Pinned, Routing::Pinned)
    }

    fn new(cluster: Cluster, usual: Routing, nearby: Routing) -> Client {
        let handle = Handle::new(cluster, usual);
        Client {
            nearby: handle.sibling(nearby),
            handle,
            consistency: Consistency::default(),
            timeout: None,
            key: None,
        }
    }

    /// Returns a clone of this client whose reads use this consistency. The default is
    /// [`Consistency::Leader`].
    ///
    /// Reads with any other consistency go to the client's first address, and move on to the next
    /// one if that node cannot serve them. To spread the load, give your clients different first
    /// addresses.
    pub fn with_consistency(&self, consistency: Consistency) -> Client {
        Client { consistency, ..self.clone() }
    }

    /// Returns a clone of this client for which each [wait](Call::wait) lasts for `timeout`, or up
    /// to a tenth of a second longer. The time counts from when you start waiting, not from when
    /// you made the call.
    ///
    /// The default is 10 seconds, or 10 minutes for membership changes,
    /// [`bootstrap`](Self::bootstrap) and [`migrate`](Self::migrate). The timeout has no effect on
    /// [`status`](Self::status) and [`backup`](Self::backup).
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns a clone of this client whose calls carry an idempotency key of your choice, such as
    /// an order number. If the same method has already been called with this key, by any client, it
    /// is not run again, and you get the result of the first call. That way, a browser that retries
    /// on another server after a crash only books once.
    ///
    /// ```no_run
    /// # use little_raft_node::{CallError, Connect, replicated};
    /// # use std::time::Duration;
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Bookings;
    /// # #[replicated]
    /// # impl Bookings { pub fn hold(&mut self, seat: u32) -> bool { seat > 0 } }
    /// # fn example(bookings: &BookingsClient, order: &str, seat: u32) -> Result<bool, CallError> {
    /// const HOUR: Duration = Duration::from_secs(3600);
    /// bookings.with_key(order, HOUR).hold(seat).wait()
    /// # }
    /// ```
    ///
    /// The cluster keeps the result in memory for `ttl`, which can be up to 30 days, and the key
    /// must be 1 to 256 bytes long. The call fails with [`Invalid`](CallError::Invalid) if you
    /// exceed these limits, or if the first call with this key had different arguments. It fails
    /// with [`NotDone`](CallError::NotDone) if the
    /// [`idempotency_cache`](crate::NodeBuilder::idempotency_cache) is full. A call that was not
    /// done does not use up its key, and reads ignore the key.
    pub fn with_key(&self, key: impl Into<String>, ttl: Duration) -> Client {
        Client { key: Some(Key { text: key.into(), ttl, arguments: 0 }), ..self.clone() }
    }

    /// Calls a method that changes the state.
    pub fn command<R: DeserializeOwned>(
        &self, method: &str, arguments: &impl Serialize,
    ) -> Call<R> {
        self.call_method(method, true, arguments, pack_untyped(arguments))
    }

    /// Calls a method that reads the state. It is linearizable, unless the client has another
    /// [consistency](Self::with_consistency).
    pub fn query<R: DeserializeOwned>(&self, method: &str, arguments: &impl Serialize) -> Call<R> {
        self.call_method(method, false, arguments, pack_untyped(arguments))
    }

    /// Calls a method whose argument types are known. Used by the code that `#[replicated]`
    /// generates.
    ///
    /// `read_back` decodes the arguments the way a node would. If that fails, `errors` tries each
    /// argument on its own, so that the error can name the one at fault.
    #[doc(hidden)]
    pub fn call_typed<R: DeserializeOwned, const ARGUMENTS: usize>(
        &self, method: &str, changes_state: bool, arguments: &impl Serialize,
        read_back: impl Fn(&[u8]) -> Result<u64, String>,
        errors: impl FnOnce() -> [(&'static str, Result<(), String>); ARGUMENTS],
    ) -> Call<R> {
        let packed = pack(arguments, read_back).map_err(|error| {
            let mut errors = errors().into_iter();
            let found = errors.find_map(|(name, result)| Some((name, result.err()?)));
            match found {
                Some((name, error)) => format!("`{name}` cannot be serialized: {error}"),
                None => format!("the arguments cannot be serialized: {error}"),
            }
        });
        self.call_method(method, changes_state, arguments, packed)
    }

    fn call_method<R: DeserializeOwned>(
        &self, method: &str, changes_state: bool, arguments: &impl Serialize,
        packed: Result<Vec<u8>, String>,
    ) -> Call<R> {
        let key = if changes_state { self.key.clone() } else { None };
        let checked_key = key.as_ref().map_or(Ok(()), |key| check_key(&key.text, key.ttl));
        let packed = checked_key.and(packed);
        let packed = packed.and_then(|packed| check_length(packed.len()).map(|()| packed));
        let packed = match packed {
            Ok(packed) => packed,
            Err(error) => {
                let slot = Arc::new(Slot::default());
                slot.end(Err(CallError::Invalid(format!("in the call to `{method}`, {error}"))));
                return Call::from_slot(slot);
            }
        };
        let method = method.to_string();
        let key = key.map(|key| Key { arguments: value_digest(arguments), ..key });
        if changes_state {
            self.call(Request::Command { method, arguments: packed, key }, TIMEOUT)
        } else {
            let consistency = self.consistency;
            self.call(Request::Query { method, arguments: packed, consistency }, TIMEOUT)
        }
    }

    /// Creates a cluster through the node at the first address. Call this once, when all the nodes
    /// are running and empty. The call completes when they all have the data and the cluster
    /// accepts writes. See [`Bootstrap`] for an example.
    ///
    /// It fails with `NotDone`, having changed nothing, if a node is down, already has data or is a
    /// member of a running cluster, or if the backup cannot be used. [`Bootstrap::in_place`] is for
    /// nodes that do have data.
    ///
    /// Unlike other calls, this one does not continue after `Unknown`. Check the status to see what
    /// happened.
    pub fn bootstrap(&self, bootstrap: Bootstrap) -> Call<()> {
        let timeout = self.timeout.unwrap_or(LONG_TIMEOUT);
        let driver = self.handle.driver.clone();
        Client::work(move || {
            bootstrap.run(&driver.cluster, timeout)?;
            // After a restore, this tells our other connections to leave the old cluster. The new
            // one exists even if we cannot get its status.
            driver.lock().session.reset_given(driver.cluster.addresses.clone());
            driver.lock().session.known().expect_restore();
            let _ = driver.survey(FoundCluster::is_foreign_to);
            Ok(())
        })
    }

    /// Makes the node at this address a voter. It can be a new node, a learner, a member that has
    /// moved, or an empty replacement for a lost member with the same ID.
    ///
    /// The node first catches up as a learner, and the call completes once it votes. In the
    /// meantime, the client logs what it is waiting for. Once the node is a learner, the leader
    /// finishes the change even if you give up on this call.
    pub fn add_node(&self, id: impl Into<NodeID>, address: impl Into<String>) -> Call<()> {
        let address = address.into();
        self.call(
            Request::Admin(AdminRequest::Add { node: id.into(), address, votes: true }),
            LONG_TIMEOUT,
        )
    }

    /// Like [`add_node`](Self::add_node), but the node never votes. It is a read replica that the
    /// cluster does not depend on. If the node is currently a voter, it is demoted.
    pub fn add_learner(&self, id: impl Into<NodeID>, address: impl Into<String>) -> Call<()> {
        let address = address.into();
        self.call(
            Request::Admin(AdminRequest::Add { node: id.into(), address, votes: false }),
            LONG_TIMEOUT,
        )
    }

    /// Like [`add_node`](Self::add_node) if `votes` is true, and otherwise like
    /// [`add_learner`](Self::add_learner), but the leader of any other term refuses it.
    ///
    /// This is for a task that manages the members while its own node leads. If that process is
    /// paused or cut off, its request could otherwise reach the next leader, and undo a later
    /// change.
    pub fn add_in_term(
        &self, id: impl Into<NodeID>, address: impl Into<String>, votes: bool, term: usize,
    ) -> Call<()> {
        let request =
            AdminRequest::AddInTerm { node: id.into(), address: address.into(), votes, term };
        self.call(Request::Admin(request), LONG_TIMEOUT)
    }

    /// Removes a node from the cluster for good. The call completes once the cluster has forgotten
    /// the node. If the remaining nodes could not form a quorum, it fails with `NotDone` within a
    /// second or two.
    pub fn remove_node(&self, id: impl Into<NodeID>) -> Call<()> {
        self.call(Request::Admin(AdminRequest::Remove { node: id.into() }), LONG_TIMEOUT)
    }

    /// Transfers the leadership to this node.
    pub fn transfer_leadership(&self, id: impl Into<NodeID>) -> Call<()> {
        self.call(Request::Admin(AdminRequest::Transfer { to: id.into() }), TIMEOUT)
    }

    /// Sets the cluster time back to the clocks of a quorum, if it is [far
    /// ahead](crate::status::NodeStatus::time_ahead) of them. This is the only thing that ever
    /// makes [`now`](crate::now) go backwards, so first read [what that
    /// means](crate::guide::runbook#cluster-time-is-ahead) for your state.
    pub fn reset_time(&self) -> Call<()> {
        self.call(Request::Admin(AdminRequest::ResetTime), TIMEOUT)
    }

    /// Retries a [failed migration](crate::status::NodeStatus::migration_error). The call completes
    /// once the cluster has reached the version of its nodes' program. If the migration fails
    /// again, you get `Invalid` with the error. You don't need this for the first attempt, which is
    /// automatic; see the [guide](crate::guide::upgrading#migrations).
    pub fn migrate(&self) -> Call<()> {
        self.call(Request::Admin(AdminRequest::Migrate { id: rand::random() }), LONG_TIMEOUT)
    }

    /// Asks every reachable node for its view of the cluster. This works even without a leader,
    /// but fails if two unrelated clusters answer before the client knows which one is its own.
    pub fn status(&self) -> Call<ClusterStatus> {
        let driver = self.handle.driver.clone();
        Client::work(move || Ok(driver.survey(FoundCluster::is_foreign_to)?.status))
    }

    /// Asks one member for its status, through the node at the first address. This fails if that
    /// node does not reach the member within the client's [timeout](Self::with_timeout).
    pub fn status_of(&self, id: impl Into<NodeID>) -> Call<NodeStatus> {
        let id = id.into();
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let given = self.handle.driver.cluster.clone();
        Client::work(move || given.status_of(id, timeout))
    }

    /// Blocks until it has the status of the node at the first address. Used by the probes of
    /// `cli`.
    #[doc(hidden)]
    pub fn first_status(&self) -> std::io::Result<NodeStatus> {
        let cluster = &self.handle.driver.cluster;
        cluster.node_status(cluster.addresses.first().map_or("", String::as_str))
    }

    /// Writes a backup of the state to a file on this machine. To restore it, see
    /// [`Bootstrap::from_backup`].
    ///
    /// The backup contains every write that completed before this call. If there is no leader, it
    /// may be missing some, and we log a warning. If the node has not even caught up with its own
    /// log, the call fails, and you need [`recover`](crate::offline::recover) instead.
    pub fn backup(&self, path: impl Into<PathBuf>) -> Call<()> {
        let path = path.into();
        let driver = self.handle.driver.clone();
        Client::work(move || {
            let Survey { status, reached_at, .. } = driver.survey(|one, other| {
                one.is_foreign_to(other) || (one.is_serving && other.is_serving)
            })?;
            let mut reached = status.clone();
            reached.nodes.retain(|id, _| reached_at.contains_key(id));
            let Some(best) = reached.best() else {
                return Err(CallError::NotDone(status.to_string()));
            };
            if !best.members.contains_key(&best.id) {
                return Err(CallError::NotDone(format!("node {} has no data yet", best.id)));
            }
            // Unless we warn now, the node must still have a leader when it gets our request.
            let has_leader = status.leader().is_some() && best.leader.is_some();
            if !has_leader {
                warn!("there is no leader, so the backup may be missing the latest changes");
            }
            replace_shared_file(&path, |own| {
                driver.fetch_backup(&reached_at[&best.id], has_leader, own)
            })
            .map_err(|error| CallError::NotDone(error.to_string()))
        })
    }

    /// Runs blocking work on a new thread, and returns a call that completes with its result.
    fn work<R: Serialize + DeserializeOwned>(
        work: impl FnOnce() -> Result<R, CallError> + Send + 'static,
    ) -> Call<R> {
        let slot = Arc::new(Slot::default());
        let call = Call::from_slot(slot.clone());
        std::thread::spawn(move || {
            let result = work().and_then(|it| pack_untyped(&it).map_err(CallError::NotDone));
            slot.end(result.map(|result| Response { result, index: 0 }));
        });
        call
    }

    fn call<R: DeserializeOwned>(&self, request: Request, usual_timeout: Duration) -> Call<R> {
        let timeout = self.timeout.unwrap_or(usual_timeout);
        let is_read = matches!(request, Request::Query { .. });
        let needs_leader = !is_read || self.consistency == Consistency::Leader;
        let handle = if needs_leader { &self.handle } else { &self.nearby };
        Call::begin(handle, request, timeout)
    }
}
