//! Configures a node, opens its data directory, and starts its threads.

use super::apply_thread::ApplyQueue;
use super::event_loop::{
    Certificate, Disk, EventLoop, Host, Input, Inputs, Published, StatusObserver,
};
use super::node::{Inner, Node};
use super::observed::Observed;
use super::supervisor::supervise;
use super::threads::{PLAIN_STACK, spawn};
use crate::net::network::Network;
use crate::net::tls::Tls;
use crate::net::transport::{Arrivals, Transport};
use crate::storage::data_dir::{
    Wal, call_recorder, open_wal, read_call, read_commit, read_metadata, write_metadata,
};
use crate::storage::files::{explained, sync_tree};
use crate::storage::snapshots::Snapshots;
use crate::storage::state_dir::StateDirs;
use crossbeam_channel::unbounded;
use little_raft::Storage;
use little_raft_node_logic::config::{Config, NodeID, Timeouts};
use little_raft_node_logic::error::{Error, ErrorKind};
use little_raft_node_logic::fsm::applier::Applier;
use little_raft_node_logic::fsm::program::Program;
use little_raft_node_logic::fsm::service::Service;
use little_raft_node_logic::fsm::shared::Shared;
use little_raft_node_logic::logging::with_label;
use little_raft_node_logic::proto::status::CallSite;
use little_raft_node_logic::proto::status::NodeStatus;
use little_raft_node_logic::server::Server;
use little_raft_node_logic::server::io::Event;
use little_raft_node_logic::server::{Stored, check_usable};
use little_raft_node_logic::time::Warning;
use std::marker::PhantomData;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

/// How often a starting node checks whether its snapshot is loaded. The value is arbitrary, but
/// short enough not to delay the start noticeably.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Configures a node before it starts. You get one from [`Node::open`].
///
/// ```no_run
/// use little_raft_node::Node;
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { value: u64 }
/// # #[little_raft_node::replicated]
/// # impl Counter {
/// #     pub fn add(&mut self, amount: u64) -> u64 { self.value += amount; self.value }
/// #     pub fn value(&self) -> u64 { self.value }
/// # }
///
/// // Every node gets the same list, and its own ID.
/// let nodes = [(1, "10.0.0.1:7000"), (2, "10.0.0.2:7000"), (3, "10.0.0.3:7000")];
/// let node = Node::<Counter>::open("/var/lib/counter")
///     .member(2, nodes)
///     .cluster("counter")
///     .listen("0.0.0.0:7000")
///     .memory_budget(256 << 20)
///     .start()?;
/// # Ok::<(), little_raft_node::Error>(())
/// ```
///
/// At their first start, the nodes wait until you create the cluster; see
/// [`Bootstrap`](crate::Bootstrap).
#[derive(Debug)]
pub struct NodeBuilder<S> {
    setup: Setup,
    service: PhantomData<fn() -> S>,
}

/// Everything that the builder has collected. Starting a node takes a lot of code, and none of it
/// depends on the type of the state, so we keep it out of the generic builder.
#[derive(Debug)]
struct Setup {
    program: Program,
    config: Config,
    host: Host,
    transport: Option<Box<dyn Transport>>,
    observer: Option<StatusObserver>,
    accepts_clients: bool,
}

impl<S: Service> Node<S> {
    /// Starts configuring a node with this data directory. If the directory is empty or does not
    /// exist, the node becomes a new replica.
    ///
    /// Unless you call [`member`](NodeBuilder::member), the node is standalone. It is node 1 at
    /// `127.0.0.1:7000`, creates a cluster of its own if it is empty, and refuses to add other
    /// nodes.
    pub fn open(data_dir: impl Into<PathBuf>) -> NodeBuilder<S> {
        let setup = Setup {
            program: Program::of::<S>(),
            config: Config { data_dir: data_dir.into(), is_standalone: true, ..Config::default() },
            host: Host {
                listen: Vec::new(),
                tls: None,
                clock: SystemTime::now,
                before_fsync: || {},
            },
            transport: None,
            observer: None,
            accepts_clients: true,
        };
        NodeBuilder { setup, service: PhantomData }
    }
}

impl<S: Service> NodeBuilder<S> {
    /// Sets this node's ID, and the IDs and addresses of all nodes in the cluster, including this
    /// one.
    ///
    /// An empty node waits until you [bootstrap](Node::bootstrap) a cluster or
    /// [add](crate::Client::add_node) it to one. From then on, the members and their addresses come
    /// from the log. Only this node's own address still matters: it must be the one at which the
    /// others reach it, and with any other one, the node is not a member until you add it again.
    pub fn member(
        mut self, id: impl Into<NodeID>,
        nodes: impl IntoIterator<Item = (impl Into<NodeID>, impl Into<String>)>,
    ) -> Self {
        self.setup.config.is_standalone = false;
        self.setup.config.node = id.into();
        self.setup.config.nodes =
            nodes.into_iter().map(|(id, address)| (id.into(), address.into())).collect();
        self
    }

    /// Makes an empty node join by itself. When it finds a cluster with the right
    /// [name](Self::cluster), it asks the leader to make it a voter. If a member already has its ID
    /// and its address, the node replaces that member, whose disk must have been lost. If it has
    /// a member's data directory at a new address, it takes that member's place once that has been
    /// unreachable for 5 s. A node that an operator has removed says that it was a member before,
    /// so the leader does not add it back.
    pub fn auto_join(mut self) -> Self {
        self.setup.config.auto_joins = true;
        self
    }

    /// Sets the name of the cluster, which also appears in metrics and log lines. Nodes with
    /// different cluster names do not talk to each other.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.setup.config.cluster = name.into();
        self
    }

    /// Sets the address to listen on, if it differs from the one at which the others reach this
    /// node. A node with a [`transport`](Self::transport) only accepts clients there.
    pub fn listen(self, address: impl Into<String>) -> Self {
        self.listen_all([address])
    }

    /// Like [`listen`](Self::listen), for several addresses.
    pub fn listen_all(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.setup.host.listen = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// For development and tests: as long as this node is empty, it tries to
    /// [bootstrap](Node::bootstrap) a cluster from the nodes in its list. It is fine to set this on
    /// all of them.
    ///
    /// Do not use this in production. If all those nodes lose their disks, they come back as a new,
    /// empty cluster, and nothing warns you.
    pub fn bootstrap(mut self) -> Self {
        self.setup.config.bootstraps = true;
        self
    }

    /// Keeps every node from creating an empty cluster that includes this one. It can still be
    /// part of a [restore](crate::Bootstrap::from_backup), or be added to an existing cluster. Use
    /// this if you find the data of a program that yours replaces.
    pub fn needs_backup(mut self) -> Self {
        self.setup.config.needs_backup = true;
        self
    }

    /// Encrypts all connections, and only accepts peers and clients with a certificate from the
    /// same CA.
    #[cfg_attr(not(feature = "tls"), doc(hidden))]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.setup.host.tls = Some(tls);
        self
    }

    /// Accepts only other nodes at this node's port, so that only [`Node::client`] can call it. Use
    /// this if your program serves its clients in a protocol of its own and checks their rights
    /// there, or they could go around those checks. Without [`tls`](Self::tls), a stranger can
    /// still pose as a node.
    pub fn only_own_clients(mut self) -> Self {
        self.setup.accepts_clients = false;
        self
    }

    /// Connects this node to the others through `transport` instead of TCP. The node then opens no
    /// port, so only [`Node::client`] can call it, unless you also tell it to
    /// [`listen`](Self::listen).
    pub fn transport(mut self, transport: impl Transport) -> Self {
        self.setup.transport = Some(Box::new(transport));
        self
    }

    /// Calls `observe` with each new [status](Node::status), and immediately when the leader
    /// changes. It runs on the event loop, so it must not block. It is dropped when the node stops.
    pub fn on_status(mut self, observe: impl FnMut(&NodeStatus) + Send + 'static) -> Self {
        self.setup.observer = Some(StatusObserver(Box::new(observe)));
        self
    }

    /// Sets the interval between the leader's heartbeats, and the shortest and longest time that a
    /// node goes without one before it starts an election. The defaults are 50 ms for heartbeats,
    /// and 300 to 600 ms for elections.
    pub fn timeouts(mut self, heartbeat: Duration, election: (Duration, Duration)) -> Self {
        self.setup.config.timeouts.heartbeat = heartbeat;
        (self.setup.config.timeouts.min_election, self.setup.config.timeouts.max_election) =
            election;
        self
    }

    /// Sets how many bytes the node may use for requests, replies and unapplied entries. When the
    /// budget is used up, writes have to wait. The default is 128 MB. See the
    /// [guide](crate::guide::limits).
    pub fn memory_budget(mut self, bytes: usize) -> Self {
        self.setup.config.memory_budget = bytes;
        self
    }

    /// Sets how many bytes of log the node aims to keep in memory. At twice that size, writes wait
    /// for the next snapshot. A follower that misses more than a third of it may need a snapshot to
    /// catch up. The default is 48 MB, or three times the size of an in-memory state if that is
    /// more. See the [guide](crate::guide::limits).
    pub fn max_log(mut self, bytes: usize) -> Self {
        // The log spans two snapshot intervals, each of up to 1.5 times `snapshot_growth`.
        self.setup.config.snapshot_growth = bytes as u64 / 3;
        self.setup.config.is_log_bounded = true;
        self
    }

    /// Sets how long a call may run before it counts as [stuck](NodeStatus::stuck_in). A node with
    /// a stuck call reports itself as unhealthy. A leader also resigns if it finishes nothing for
    /// this long, whatever the reason. If the call is a
    /// read, its client gets an error. The default is 5 s.
    pub fn stuck_after(mut self, limit: Duration) -> Self {
        self.setup.config.timeouts.stuck = limit;
        self
    }

    /// Sets how many bytes the node may use to remember the results of calls
    /// [with a key](crate::Connect::with_key). Beyond that, calls with new keys are refused,
    /// because we never forget a key early. The default is 64 MB. Only the leader's setting counts,
    /// so use the same value on all nodes.
    pub fn idempotency_cache(mut self, bytes: usize) -> Self {
        self.setup.config.idempotency_cache = bytes;
        self
    }

    /// Starts the node, and waits until it has loaded its latest snapshot. The node already takes
    /// part in the cluster while it is loading, and its
    /// [status](crate::status::MemberState::LoadingState) shows the progress.
    ///
    /// # Errors
    /// If the configuration is invalid, the data directory belongs to another node or is corrupt,
    /// the state cannot be loaded, or the address is in use. Also if the host name in that address
    /// does not resolve to this machine within two minutes.
    pub fn start(self) -> Result<Node<S>, Error> {
        let inner = with_label(self.setup.config.label(), || self.setup.start_threads())?;
        Ok(Node { inner, service: PhantomData })
    }
}

impl<S> NodeBuilder<S> {
    /// Gives the `testing` module access to the node's clock and disk.
    pub(crate) fn host(&mut self) -> &mut Host {
        &mut self.setup.host
    }
}

impl Setup {
    /// Opens the data directory and the network, starts the apply thread and the event loop, and
    /// waits until the latest snapshot is loaded.
    fn start_threads(self) -> Result<Arc<Inner>, Error> {
        self.validate()?;
        let mut listen = self.host.listen.clone();
        if listen.is_empty() && self.transport.is_none() {
            listen.push(self.config.address().into());
        }
        let cannot_listen =
            |error| explained(&error, format!("cannot listen on {}", listen.join(", ")));
        let uses_tcp = !listen.is_empty();
        let sockets = listen.iter().map(|address| resolve_own(address).map_err(io::Error::from));
        let sockets = sockets.collect::<io::Result<Vec<_>>>().map_err(cannot_listen)?;
        // Try the port before we create a data directory. If the user gave the wrong node ID, the
        // port is probably taken, and the directory would be tied to that ID for good.
        if read_metadata(&self.config.data_dir)?.is_none() {
            for socket in &sockets {
                TcpListener::bind(socket).map_err(cannot_listen)?;
            }
        }

        let mut shared = Shared::new(&self.config, self.program.commands);
        let (mut stored, mut wal, snapshots) = self.open_data_dir(&shared)?;
        let mut network = Network::open(sockets, self.host.tls.clone()).map_err(cannot_listen)?;
        self.begin_incarnation(&mut stored, &mut wal)?;
        if !self.accepts_clients {
            network.refuse_clients();
        }
        let Setup { program, config, host, transport, observer, .. } = self;
        let address = network.local_address().map_or(config.address().into(), |at| at.to_string());
        let pipes = network.pipes.clone();
        let (sender, receiver) = unbounded();
        let inputs = Inputs { sender, waker: network.waker() };
        if let Some(mut transport) = transport {
            let inputs = inputs.clone();
            let take = Arc::new(move |id, arrival| inputs.send(Input::Transport(id, arrival)));
            transport.start(Arrivals { ids: network.accepted_ids.clone(), take });
            network.transport = Some(transport);
        }

        // Start the apply thread before the server, which has to know where a durable state ends in
        // order to replay the rest of the log.
        let record_call = Arc::new(call_recorder(&config.data_dir)?);
        shared.activity.journal = Some(record_call.clone());
        let snapshot = stored.log.as_ref().and_then(|log| log.snapshot.as_ref());
        let snapshot_index = snapshot.map_or(0, |snapshot| snapshot.last_included_index);
        let began = Instant::now();

        let timeouts = config.timeouts;
        let open = {
            let program = program.clone();
            let shared = shared.clone();
            let inputs = inputs.clone();
            move |dir: &Path| {
                let report = Box::new(move |report| inputs.report(report));
                Applier::open(&program, dir, shared, timeouts, report)
            }
        };
        let fail = {
            let inputs = inputs.clone();
            move |error| inputs.event(Event::Failed(error))
        };
        let dirs = StateDirs::new(&config.data_dir, program.is_durable);
        let (apply, apply_thread, checkpoint) =
            ApplyQueue::start(open, dirs, snapshots.clone(), began, timeouts, fail)?;
        stored.checkpoint = checkpoint;
        let server =
            match Server::new(config.clone(), program, stored, shared.clone(), rand::random()) {
                Ok(server) => server,
                Err(error) => {
                    // Wait for the apply thread to close the state, or a caller that retries could
                    // open the same store twice.
                    apply.stop();
                    let _ = apply_thread.join();
                    return Err(error);
                }
            };
        // Only forget the previous crash now. If the start had failed, `recover` would still need
        // it.
        record_call(&CallSite::default());

        let published = Arc::new(Observed::default());
        published.update(|it: &mut Published| it.status = server.status().clone());
        // The program's metrics recorder may be local to this thread, so register as many metrics
        // as we can here rather than on the event loop.
        let others = config.nodes.keys().filter(|id| **id != config.node);
        let event_loop = EventLoop {
            traffic: others.map(|id| (*id, shared.metrics.traffic(*id))).collect(),
            certificate: host.tls.clone().map(|tls| Certificate::new(tls, &shared.metrics)),
            server,
            config,
            host,
            began,
            network,
            apply: apply.clone(),
            inputs: inputs.clone(),
            receiver,
            published: published.clone(),
            observer,
            metrics: shared.metrics.clone(),
            disk: Disk::start(wal, &snapshots)?,
        };
        let is_running = supervise(inputs.clone(), published.clone(), shared.metrics.clone())?;
        spawn("node", PLAIN_STACK, || event_loop.run(apply_thread, is_running))?;
        if uses_tcp {
            info!("listening on {address}");
        }
        let inner = Inner { address, pipes, inputs, published, apply, disk: shared.disk.clone() };
        let node = Node::<()> { inner: Arc::new(inner), service: PhantomData };

        // The node is now taking part in its cluster. Wait until it has loaded its snapshot, or has
        // failed to.
        while node.is_running() {
            if shared.progress.applied() >= snapshot_index {
                return Ok(node.inner);
            }
            thread::sleep(LOAD_POLL_INTERVAL);
        }
        node.stop()?;
        Err(Error::new(ErrorKind::Stopped, "the node stopped before its state was loaded"))
    }

    fn validate(&self) -> Result<(), Error> {
        self.config.validate()?;
        if let Some(tls) = &self.host.tls {
            tls.check_node()?;
        }
        Ok(())
    }

    /// Locks the data directory, and reads what it holds.
    fn open_data_dir(&self, shared: &Shared) -> Result<(Stored, Wal, Snapshots), Error> {
        let config = &self.config;
        let dir = &config.data_dir;
        little_raft_disk::create_dir(dir)?;
        // Check this first, because we must not touch a directory of another format or node.
        if let Some(metadata) = read_metadata(dir)? {
            check_usable(&metadata, config)?;
        }
        // This fails if the node is already running, so do it before changing any existing files.
        let mut wal = open_wal(config)?;
        // After a move, the operator's copy may still be in the page cache only.
        for part in ["log", "snapshots", "state"].map(|name| dir.join(name)) {
            if part.is_dir() {
                sync_tree(&part).map_err(|error| {
                    explained(&error, format!("cannot fsync {}", part.display()))
                })?;
            }
        }
        // The parent is not ours, and may be unreadable or on a read-only file system.
        let _ = little_raft_disk::sync_dir(&dir.join(".."));
        let snapshots =
            Snapshots::open(dir.join("snapshots"), self.program.clone(), shared.disk.clone())?;
        let stored = Stored {
            metadata: read_metadata(dir)?,
            log: wal.load()?,
            commit: read_commit(dir)?,
            files: snapshots.list()?,
            crashed_in: read_call(dir)?,
            ..Stored::default()
        };
        Ok((stored, wal, snapshots))
    }

    /// Records this start of the replica, its *incarnation*, on disk. Peers remember the latest one
    /// that they have met, which lets them notice if the directory is rolled back.
    fn begin_incarnation(&self, stored: &mut Stored, wal: &mut Wal) -> Result<(), Error> {
        if let Some(first_update) = stored.next_incarnation(&self.config, &mut rand::rng())? {
            wal.persist(first_update)?;
        }
        if let Some(metadata) = &stored.metadata {
            write_metadata(&self.config.data_dir, metadata)?;
        }
        Ok(())
    }
}

/// Resolves an address at which this process is going to listen, given as `host:port`. This blocks
/// until the host name points to this machine, because a new container may start before the DNS
/// knows about it. A node does that for its own port; use this for the other ports of your program.
///
/// # Errors
/// [`ErrorKind::Io`] if the address is malformed, or does not lead to this machine within two
/// minutes.
pub fn resolve_own(address: &str) -> Result<SocketAddr, Error> {
    if let Ok(socket) = address.parse() {
        return Ok(socket);
    }
    let began = Instant::now();
    let mut warning = Warning::default();
    loop {
        let is_own = |socket: &SocketAddr| TcpListener::bind((socket.ip(), 0)).is_ok();
        let error = match address.to_socket_addrs().map(|mut sockets| sockets.find(is_own)) {
            Ok(Some(socket)) => return Ok(socket),
            Ok(None) => io::Error::other("the name resolves to another machine"),
            Err(error) => error,
        };
        if error.kind() == io::ErrorKind::InvalidInput
            || began.elapsed() > Timeouts::DEFAULT.resolve
        {
            return Err(error.into());
        }
        warning.remind(
            began.elapsed(),
            &format!("waiting for {address} to appear in the DNS: {error}"),
        );
        thread::sleep(Timeouts::DEFAULT.max_backoff);
    }
}
