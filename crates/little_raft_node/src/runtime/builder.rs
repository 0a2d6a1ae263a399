//! Starts a node with its configuration and its data directory.

use super::apply_thread::ApplyQueue;
use super::event_loop::{Disk, EventLoop, Host, Input, Inputs, Published, StatusObserver};
use super::node::{Inner, Node};
use super::observed::Observed;
use crate::net::network::Network;
use crate::net::tls::Tls;
use crate::net::transport::{Arrivals, Transport};
use little_raft_logic::config::{Config, NodeID};
use little_raft_logic::error::{Error, ErrorKind};
use little_raft_logic::fsm::applier::Applier;
use little_raft_logic::fsm::service::Service;
use little_raft_logic::fsm::shared::Shared;
use little_raft_logic::logging::with_label;

use crate::storage::data_dir::{
    Wal, call_recorder, open_wal, read_call, read_commit, read_metadata, write_metadata,
};
use crate::storage::files::{PLAIN_STACK, explained, spawn};
use crate::storage::snapshots::Snapshots;
use crate::storage::state_dir::StateDirs;
use crossbeam_channel::unbounded;
use little_raft::Storage;
use little_raft_logic::fsm::program::Program;
use little_raft_logic::proto::status::NodeStatus;
use little_raft_logic::server::Server;
use little_raft_logic::server::identity::{Stored, check_usable};
use little_raft_logic::server::io::Event;
use little_raft_logic::time::Warning;
use std::marker::PhantomData;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

/// A node that is not started yet.
#[derive(Debug)]
pub struct NodeBuilder<S> {
    setup: Setup,
    service: PhantomData<fn() -> S>,
}

/// All that the builder has collected. Starting a node takes a lot of code, and none of it depends
/// on the type of the state, so we keep it out of the generic builder.
#[derive(Debug)]
struct Setup {
    program: Program,
    config: Config,
    host: Host,
    transport: Option<Box<dyn Transport>>,
    observer: Option<StatusObserver>,
}

impl<S: Service> Node<S> {
    /// A node with this data directory. An empty one, or one that does not exist, is a new replica.
    ///
    /// Unless you call [`member`](NodeBuilder::member), the node is standalone: it is node 1 at
    /// `127.0.0.1:7000`, creates a cluster of its own if it is empty, and refuses to add others.
    pub fn open(data_dir: impl Into<PathBuf>) -> NodeBuilder<S> {
        let setup = Setup {
            program: Program::of::<S>(),
            config: Config { data_dir: data_dir.into(), is_standalone: true, ..Config::default() },
            host: Host { listen: None, tls: None, clock: SystemTime::now, before_fsync: || {} },
            transport: None,
            observer: None,
        };
        NodeBuilder { setup, service: PhantomData }
    }
}

impl<S: Service> NodeBuilder<S> {
    /// This node has this ID, and these are the nodes of the cluster, with their addresses.
    ///
    /// An empty node waits until you [bootstrap](Node::bootstrap) a cluster, or [add](crate::Client::add_node)
    /// it to one. From then on, the log says who the members are and where, and the list is only a
    /// fallback for addresses that fail.
    pub fn member(
        mut self, id: NodeID, nodes: impl IntoIterator<Item = (NodeID, impl Into<String>)>,
    ) -> Self {
        self.setup.config.is_standalone = false;
        self.setup.config.node = id;
        self.setup.config.seeds =
            nodes.into_iter().map(|(id, address)| (id, address.into())).collect();
        self
    }

    /// An empty node that finds a cluster of its [name](Self::cluster) asks the leader to make it a
    /// voter, so nobody has to add it. If a member has its ID and its address, it replaces that
    /// one, whose disk must be lost. A node that an operator has removed does not ask again.
    pub fn auto_join(mut self) -> Self {
        self.setup.config.auto_joins = true;
        self
    }

    /// The name of the cluster, also in metrics and log lines. Nodes of clusters with different
    /// names do not talk to each other.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.setup.config.cluster = name.into();
        self
    }

    /// Listens at this address, if it is not the one at which the others reach this node. A node
    /// with a [`transport`](Self::transport) accepts only clients there.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.setup.host.listen = Some(address.into());
        self
    }

    /// For development and tests: while this node is empty, it tries to
    /// [bootstrap](Node::bootstrap) a cluster of the nodes in its list. All of them may do so.
    ///
    /// Do not use this in production. If all those nodes lose their disks, they come back as a new,
    /// empty cluster, and nothing warns you.
    pub fn bootstrap(mut self) -> Self {
        self.setup.config.bootstraps = true;
        self
    }

    /// Encrypts all connections, and accepts only those with a certificate of the same CA.
    #[cfg_attr(not(feature = "tls"), doc(hidden))]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.setup.host.tls = Some(tls);
        self
    }

    /// Connects this node to the others through `transport` instead of TCP. The node then opens no
    /// port, so only [`Node::client`] can call it, unless you also tell it to [`listen`](Self::listen).
    pub fn transport(mut self, transport: impl Transport) -> Self {
        self.setup.transport = Some(Box::new(transport));
        self
    }

    /// Calls a function with each new [status](Node::status): at once if the leader changes. It
    /// runs on the event loop, so it must not block. It is dropped when the node stops.
    pub fn on_status(mut self, observe: impl FnMut(&NodeStatus) + Send + 'static) -> Self {
        self.setup.observer = Some(StatusObserver(Box::new(observe)));
        self
    }

    /// Sets the time between two heartbeats of the leader, and the shortest and the longest time
    /// without one after which a node starts an election. The defaults are 50 ms, and 300 to 600
    /// ms.
    pub fn timeouts(mut self, heartbeat: Duration, election: (Duration, Duration)) -> Self {
        self.setup.config.timeouts.heartbeat = heartbeat;
        (self.setup.config.timeouts.min_election, self.setup.config.timeouts.max_election) =
            election;
        self
    }

    /// Uses this clock instead of that of the machine, to test what happens when it is wrong.
    pub fn clock(mut self, clock: fn() -> SystemTime) -> Self {
        self.setup.host.clock = clock;
        self
    }

    /// Calls this function before each write of the WAL, to test what happens when the disk is slow
    /// or hangs.
    pub fn before_fsync(mut self, wait: fn()) -> Self {
        self.setup.host.before_fsync = wait;
        self
    }

    /// The bytes for requests, replies, and entries that are not applied. When they are used up,
    /// writes wait. The default is 128 MB. See the [guide](crate::guide::limits).
    pub fn memory_budget(mut self, bytes: usize) -> Self {
        self.setup.config.memory_budget = bytes;
        self
    }

    /// How many bytes of log the node aims to keep in memory. At twice as many, writes wait for the
    /// next snapshot. A follower that is down for more than a third of them may need a snapshot.
    /// The default is 48 MB, or three times the size of a state in memory if that is more. See the
    /// [guide](crate::guide::limits).
    pub fn max_log(mut self, bytes: usize) -> Self {
        // The log spans two snapshot intervals, each of up to 1.5 times `snapshot_growth`.
        self.setup.config.snapshot_growth = bytes as u64 / 3;
        self.setup.config.is_log_bounded = true;
        self
    }

    /// A call that runs for longer is [stuck](NodeStatus::stuck_in): the node is not healthy, and
    /// transfers its leadership. If it only reads, its client gets an error. The default is 5 s.
    pub fn stuck_after(mut self, limit: Duration) -> Self {
        self.setup.config.timeouts.stuck = limit;
        self
    }

    /// While the results that are remembered for calls [with a key](crate::Connect::with_key) take
    /// more memory than this, in bytes, calls with new keys are refused. No key is forgotten before
    /// its time. The default is 64 MB. Give all nodes the same, because that of the leader counts.
    pub fn idempotency_cache(mut self, bytes: usize) -> Self {
        self.setup.config.idempotency_cache = bytes;
        self
    }

    /// Starts the node, and waits until its latest snapshot is loaded. Meanwhile, the node already
    /// takes part in the cluster, and its [status](crate::MemberState::LoadingState) says how far
    /// it is.
    ///
    /// # Errors
    /// If the configuration is invalid, if the data directory belongs to another node or is
    /// corrupt, if its state cannot be loaded, or if the address is in use. Also if the name in
    /// that address does not lead to this machine within two minutes.
    pub fn start(self) -> Result<Node<S>, Error> {
        let inner = with_label(self.setup.config.label(), || self.setup.start_threads())?;
        Ok(Node { inner, service: PhantomData })
    }
}

impl Setup {
    fn start_threads(self) -> Result<Arc<Inner>, Error> {
        self.validate()?;
        let listen = self.host.listen.as_deref().unwrap_or(self.config.address());
        let cannot_listen = |error| explained(&error, format!("cannot listen at {listen}"));
        let uses_tcp = self.host.listen.is_some() || self.transport.is_none();
        let socket = uses_tcp.then(|| resolve(listen, &self.config));
        let socket = socket.transpose().map_err(cannot_listen)?;
        // A new data directory would belong to this node ID, even if that is the mistake.
        if read_metadata(&self.config.data_dir)?.is_none() {
            socket.map(TcpListener::bind).transpose().map_err(cannot_listen)?;
        }
        let mut shared = Shared::new(&self.config, self.program.commands);
        let (mut stored, wal, snapshots) = self.open_data_dir(&shared)?;
        let mut network = Network::open(socket, self.host.tls.clone()).map_err(cannot_listen)?;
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
        shared.activity.journal = Some(Arc::new(call_recorder(&config.data_dir)?));
        let snapshot = stored.log.as_ref().and_then(|log| log.snapshot.as_ref());
        let must_load = snapshot.map_or(0, |snapshot| snapshot.last_included_index);
        let began = Instant::now();

        let counters = shared.clone();
        let reports = inputs.clone();
        let failures = inputs.clone();
        let timeouts = config.timeouts;
        let applied = program.clone();
        let open = move |dir: &Path| {
            let report = Box::new(move |report| reports.report(report));
            Applier::open(&applied, dir, counters, timeouts, report)
        };
        let fail = move |error| failures.event(Event::Failed(error));
        let dirs = StateDirs::new(&config.data_dir, program.is_durable);
        let (apply, apply_thread, checkpoint) =
            ApplyQueue::start(open, dirs, snapshots.clone(), began, timeouts, fail)?;
        stored.checkpoint = checkpoint;
        let server =
            match Server::new(config.clone(), program, stored, shared.clone(), rand::random()) {
                Ok(server) => server,
                Err(error) => {
                    // The state must be closed before anybody opens it again.
                    apply.stop();
                    let _ = apply_thread.join();
                    return Err(error);
                }
            };

        let published = Arc::new(Observed::default());
        published.update(|it: &mut Published| it.status = server.status().clone());
        let event_loop = EventLoop {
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
        spawn("node", PLAIN_STACK, || event_loop.run(apply_thread))?;
        if uses_tcp {
            info!("listening at {address}");
        }
        let inner = Inner { address, pipes, inputs, published, apply, disk: shared.disk.clone() };
        let node = Node::<()> { inner: Arc::new(inner), service: PhantomData };

        while node.is_running() {
            if shared.progress.applied() >= must_load {
                return Ok(node.inner);
            }
            thread::sleep(timeouts.min_backoff);
        }
        node.stop()?;
        Err(Error::new(ErrorKind::Stopped, "the node has stopped before its state was loaded"))
    }

    fn validate(&self) -> Result<(), Error> {
        self.config.validate()?;
        if let Some(tls) = &self.host.tls {
            tls.check_node()?;
        }
        Ok(())
    }

    /// Opens the data directory, and makes the next incarnation durable.
    fn open_data_dir(&self, shared: &Shared) -> Result<(Stored, Wal, Snapshots), Error> {
        let config = &self.config;
        let dir = &config.data_dir;
        little_raft_disk::create_dir(dir)?;
        // A directory of another format or node must stay as it is.
        if let Some(metadata) = read_metadata(dir)? {
            check_usable(&metadata, config)?;
        }
        // This fails if the node runs already, so it comes before all that changes existing files.
        let mut wal = open_wal(config)?;
        let snapshots =
            Snapshots::open(dir.join("snapshots"), self.program.clone(), shared.disk.clone())?;
        let mut stored = Stored {
            metadata: read_metadata(dir)?,
            log: wal.load()?,
            commit: read_commit(dir)?,
            files: snapshots.list()?,
            crashed_in: read_call(dir)?,
            ..Stored::default()
        };
        if let Some(first_update) = stored.next_incarnation(config, &mut rand::rng())? {
            wal.persist(first_update)?;
        }
        if let Some(metadata) = &stored.metadata {
            write_metadata(dir, metadata)?;
        }
        Ok((stored, wal, snapshots))
    }
}

/// Waits until the name in an address leads to this machine. The DNS may learn of a new container
/// later than it starts.
fn resolve(address: &str, config: &Config) -> io::Result<SocketAddr> {
    if let Ok(socket) = address.parse() {
        return Ok(socket);
    }
    let began = Instant::now();
    let mut warning = Warning::default();
    loop {
        let is_own = |socket: &SocketAddr| TcpListener::bind((socket.ip(), 0)).is_ok();
        let error = match address.to_socket_addrs().map(|mut sockets| sockets.find(is_own)) {
            Ok(Some(socket)) => return Ok(socket),
            Ok(None) => io::Error::other("the name leads to another machine"),
            Err(error) => error,
        };
        if error.kind() == io::ErrorKind::InvalidInput || began.elapsed() > config.timeouts.resolve
        {
            return Err(error);
        }
        warning.remind(began.elapsed(), &format!("waiting for the DNS to know {address}: {error}"));
        thread::sleep(config.timeouts.max_backoff);
    }
}
