//! The client: finds the leader, and sends each call until there is an answer.

mod bootstrap;
mod call;
mod direct;
mod driver;
mod slot;

use crate::net::pipe::PipeDialer;
use crate::net::tls::Tls;
pub use bootstrap::Bootstrap;
pub use call::Call;
use driver::{Cluster, Handle};
use little_raft_logic::codec::values::{pack, pack_untyped, value_digest};
use little_raft_logic::config::NodeID;
use little_raft_logic::error::CallError;
use little_raft_logic::proto::frame::check_length;
use little_raft_logic::proto::log::check_key;
use little_raft_logic::proto::message::{AdminRequest, Consistency};
use little_raft_logic::proto::status::ClusterStatus;
use little_raft_logic::proto::status::NodeStatus;
use little_raft_logic::session::{Key, Request, Response, Routing};
use serde::Serialize;
use serde::de::DeserializeOwned;
use slot::Slot;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long a wait for a call lasts, unless [`Client::with_timeout`] says otherwise. It leaves
/// room for several elections.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a change of the members, which may have to copy the whole state.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

/// Calls methods of a replicated state by name. `#[replicated]` writes a client with typed methods
/// around this.
///
/// A client has a connection and a thread that does its I/O, and its clones share both. It can be
/// used by many threads and have any number of calls in flight, so prefer cloning a client to
/// connecting another one. A process that was forked needs clients of its own.
///
/// Calls that change the state are done in the order in which they were made, even if nobody waits
/// for one before making the next, and even if the leader changes in between. Clones share this
/// order, but two clients that were connected separately do not.
#[derive(Clone, Debug)]
pub struct Client {
    handle: Arc<Handle>,
    /// The connection for reads that need no leader. It is opened by the first one.
    nearby: Arc<Handle>,
    consistency: Consistency,
    /// How long a wait for a call lasts. `None` is the default for that kind of call.
    timeout: Option<Duration>,
    key: Option<Key>,
}

/// A client with typed methods, as `#[replicated]` writes it.
pub trait Connect: Sized {
    /// Puts typed methods around a client.
    fn with(client: Client) -> Self;

    /// The client without typed methods.
    fn client(&self) -> &Client;

    /// The same client, but waiting for a call lasts this long. See [`Client::with_timeout`].
    fn with_timeout(&self, timeout: Duration) -> Self {
        Self::with(self.client().with_timeout(timeout))
    }

    /// The same client, whose methods with `&self` are called there. See
    /// [`Client::with_consistency`].
    fn with_consistency(&self, consistency: Consistency) -> Self {
        Self::with(self.client().with_consistency(consistency))
    }

    /// The same client, for calls that happen once even if another client makes them again. See
    /// [`Client::with_key`].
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
    /// A client of the cluster to which these nodes belong. One address is enough; with more, the
    /// client works as long as one of them answers. It connects in the background.
    pub fn connect(addresses: impl IntoIterator<Item = impl Into<String>>) -> Client {
        Client::connect_to(None, None, addresses)
    }

    /// Like [`connect`](Self::connect), but with encrypted connections. For typed methods, use
    /// [`Connect::with`].
    ///
    /// ```no_run
    /// # use little_raft_node::{Client, Connect, Tls, replicated};
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Queue;
    /// # #[replicated]
    /// # impl Queue {}
    /// let tls = Tls::open("ca.pem", "client.pem", "client.key")?;
    /// let queue = QueueClient::with(Client::connect_encrypted(tls, ["10.0.0.1:7000"]));
    /// # std::io::Result::Ok(())
    /// ```
    #[cfg(feature = "tls")]
    pub fn connect_encrypted(
        tls: Tls, addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Client {
        Client::connect_to(None, Some(tls), addresses)
    }

    /// A client that only talks to the cluster with this name. For `little_raft_cli`.
    #[doc(hidden)]
    pub fn connect_to(
        cluster: Option<String>, tls: Option<Tls>,
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Client {
        let addresses = addresses.into_iter().map(Into::into).collect();
        let cluster = Cluster { name: cluster, addresses, tls, own_node: None };
        Client::new(cluster, Routing::Leader, Routing::Nearest)
    }

    /// A client that makes all its calls through a node in this process.
    pub(crate) fn in_process(node: PipeDialer) -> Client {
        let addresses = vec!["the node in this process".into()];
        let cluster = Cluster { addresses, own_node: Some(node), ..Cluster::default() };
        Client::new(cluster, Routing::Pinned, Routing::Pinned)
    }

    fn new(cluster: Cluster, usual: Routing, nearby: Routing) -> Client {
        Client {
            handle: Handle::new(cluster.clone(), usual),
            nearby: Handle::new(cluster, nearby),
            consistency: Consistency::default(),
            timeout: None,
            key: None,
        }
    }

    /// The same client, whose methods that only read have this consistency. Without this, it is
    /// [`Consistency::Leader`]. All others go to the first address of this client, or to the next
    /// one while that cannot help. So give each client of a program another first address.
    pub fn with_consistency(&self, consistency: Consistency) -> Client {
        Client { consistency, ..self.clone() }
    }

    /// The same client, but each [wait](Call::wait) for one of its calls lasts this long, or up to a
    /// tenth of a second longer. The time counts from when you begin to wait, not from when the
    /// call was made. The default is 10 seconds, and 10 minutes for changes of the members. This
    /// has no effect on [`status`](Self::status) and [`backup`](Self::backup).
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout: Some(timeout), ..self.clone() }
    }

    /// The same client, whose calls carry a key that you choose, such as the number of an order.
    /// When a call of the same method had this key already, the method is not called: this call
    /// returns what the first one has returned, also if another client has made it. So a browser
    /// that asks another server after a crash books once.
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
    /// The cluster keeps the result in memory for the time `ttl`, which may be up to 30 days, and
    /// a key has 1 to 256 bytes. The call ends as [`Invalid`](CallError::Invalid) if that is not
    /// so, or if the first call with the key had other arguments. It ends as
    /// [`NotDone`](CallError::NotDone) if the cluster remembers too much already (see
    /// [`idempotency_cache`](crate::NodeBuilder::idempotency_cache)). A call that was not done does
    /// not use up its key. Calls that only read ignore it.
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

    /// Calls a method whose arguments have these types. `read_back` reads them as a node does, and
    /// `errors` tries each of them by itself. For the code that `#[replicated]` writes.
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
                slot.end(Err(CallError::Invalid(format!("in the call of `{method}`, {error}"))));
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

    /// Creates a cluster, through the node at the first address. Do this once, when all its nodes
    /// run and are empty. The call ends when they all have the data, and the cluster takes writes.
    ///
    /// It ends as `NotDone`, and has changed nothing, if a node is down, has data, or is a member of
    /// a cluster that runs, or if the backup cannot be used. See [`Bootstrap`] for an example.
    ///
    /// Unlike other calls, this one does not go on after `Unknown`: look at the status then.
    pub fn bootstrap(&self, bootstrap: Bootstrap) -> Call<()> {
        let timeout = self.timeout.unwrap_or(LONG_TIMEOUT);
        self.work(move |cluster| bootstrap.run(cluster, timeout))
    }

    /// Makes the node at this address a voter. It may be new, a learner, a member that has moved,
    /// or an empty replacement for a lost member with the same ID. It catches up as a learner, and
    /// the call ends when it votes. Until then, the client logs what it is waiting for. Once the node
    /// is a learner, the leader completes the change even if this call is given up.
    pub fn add_node(&self, id: NodeID, address: impl Into<String>) -> Call<()> {
        let address = address.into();
        self.call(
            Request::Admin(AdminRequest::Add { node: id, address, votes: true }),
            LONG_TIMEOUT,
        )
    }

    /// Like [`add_node`](Self::add_node), but the node never votes: it is a copy to read from, and
    /// the cluster does not need it. If the node votes, its vote is taken away.
    pub fn add_learner(&self, id: NodeID, address: impl Into<String>) -> Call<()> {
        let address = address.into();
        self.call(
            Request::Admin(AdminRequest::Add { node: id, address, votes: false }),
            LONG_TIMEOUT,
        )
    }

    /// Removes a node from the cluster for good. The call ends when the cluster has forgotten it.
    /// If the rest would have no quorum, it ends as `NotDone` within a second or two.
    pub fn remove_node(&self, id: NodeID) -> Call<()> {
        self.call(Request::Admin(AdminRequest::Remove { node: id }), LONG_TIMEOUT)
    }

    /// Makes a node the leader.
    pub fn make_leader(&self, id: NodeID) -> Call<()> {
        self.call(Request::Admin(AdminRequest::Transfer { to: id }), TIMEOUT)
    }

    /// Sets the cluster time back to the clocks of a quorum, if it is
    /// [far ahead](crate::NodeStatus::time_ahead) of them. This is the only way in which
    /// [`now`](crate::now) ever goes back: read
    /// [what that means](crate::guide::runbook#cluster-time-is-ahead) for your state first.
    pub fn reset_time(&self) -> Call<()> {
        self.call(Request::Admin(AdminRequest::ResetTime), TIMEOUT)
    }

    /// Tries a migration again that [has failed](crate::NodeStatus::migration_error). The call ends
    /// when the cluster has the version of its nodes' program, or as `Invalid` with the error if the
    /// migration fails again. The first attempt needs no call: see the
    /// [guide](crate::guide::upgrading#migrations).
    pub fn migrate(&self) -> Call<()> {
        self.call(Request::Admin(AdminRequest::Migrate { id: rand::random() }), LONG_TIMEOUT)
    }

    /// The status of the cluster, as each node that can be reached sees it. This works without a
    /// leader, too.
    pub fn status(&self) -> Call<ClusterStatus> {
        let driver = self.handle.driver.clone();
        self.work(move |cluster| {
            let (status, _) = cluster.status();
            // The nodes whose addresses the client has may be gone the next time.
            if let Some(best) = status.best() {
                let members = best.members.iter().map(|(id, member)| (*id, member.address.clone()));
                driver.lock().session.learn(members.collect(), best.leader == Some(best.id));
            }
            Ok(status)
        })
    }

    /// The status of the node at the first address, for a probe of `little_raft_cli`. This blocks.
    #[doc(hidden)]
    pub fn first_status(&self) -> std::io::Result<NodeStatus> {
        let cluster = &self.handle.driver.cluster;
        cluster.node_status(cluster.addresses.first().map_or("", String::as_str))
    }

    /// Writes a backup of the state to a file on this machine. It has all changes that were
    /// complete before. If no node leads, it may lack some, and the log has a warning. If the node
    /// has not even caught up with its own log, this fails: use [`recover`](crate::recover). A new
    /// cluster can begin with it, see [`Bootstrap::from_backup`].
    pub fn backup(&self, path: impl Into<PathBuf>) -> Call<()> {
        let path = path.into();
        self.work(move |cluster| {
            let (status, reached_at) = cluster.status();
            let mut reached = status.clone();
            reached.nodes.retain(|id, _| reached_at.contains_key(id));
            let Some(best) = reached.best() else {
                return Err(CallError::NotDone(status.to_string()));
            };
            if !best.members.contains_key(&best.id) {
                return Err(CallError::NotDone(format!("node {} has no data yet", best.id)));
            }
            if status.leader().is_none() {
                warn!("no node leads, so the backup may lack the latest changes");
            }
            cluster
                .fetch_backup(&reached_at[&best.id], &path)
                .map_err(|error| CallError::NotDone(error.to_string()))
        })
    }

    /// Does something in a thread of its own.
    fn work<R: Serialize + DeserializeOwned>(
        &self, work: impl FnOnce(&Cluster) -> Result<R, CallError> + Send + 'static,
    ) -> Call<R> {
        let slot = Arc::new(Slot::default());
        let call = Call::from_slot(slot.clone());
        let cluster = self.handle.driver.cluster();
        std::thread::spawn(move || {
            let result =
                work(&cluster).and_then(|it| pack_untyped(&it).map_err(CallError::NotDone));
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
