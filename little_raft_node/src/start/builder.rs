//! Starts a node with its settings and the data in its folder.

use crate::server::identity::{Disks, Identity};
use crate::server::inputs::{Input, Inputs};
use crate::server::loading::Loading;
use crate::server::log_writer::{LogWriter, NodeStorage};
use crate::server::settings::Settings;
use crate::server::starts::Starts;
use crate::server::{MAX_INFLIGHT, Server};
use crate::start::node::Node;
use crate::state::applier::Applier;
use crate::state::backup::Backup;
use crate::state::files::{explained, spawn};
use crate::state::limits::{Backlog, Limits, ResultSizes};
use crate::state::machine::Machine;
use crate::state::metrics::Metrics;
use crate::state::progress::Progress;
use crate::state::service::Service;
use crate::state::snapshots::Snapshots;
use crate::state::tasks::{Reporter, Task};
use crate::state::transition::{NodeRaft, SnapshotFile, Transition, abilities, committed_before};
use crate::wire::frames::{Beginning, MAX_ARGUMENTS};
use crate::wire::network::{MAX_UNREAD, Network};
use crate::wire::status::NodeStatus;
use crate::wire::tls::Tls;
use crate::wire::transport::{Arrivals, Transport};
use crossbeam_channel::unbounded;
use little_raft::{LogId, LogUpdate, Membership, ReplicaID, Term};
use little_raft_disk::DiskStorage;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::marker::PhantomData;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

/// A node that is not started yet.
#[derive(Debug)]
pub struct NodeBuilder<S> {
    pub(super) settings: Settings,
    transport: Option<Box<dyn Transport>>,
    /// The state of the new cluster.
    backup: Option<PathBuf>,
    service: PhantomData<fn() -> S>,
}

impl<S: Service> Node<S> {
    /// A node that keeps its data in this folder. An empty folder is that of a new node.
    pub fn open(folder: impl Into<PathBuf>) -> NodeBuilder<S> {
        NodeBuilder::new(folder.into())
    }
}

impl<S: Service> NodeBuilder<S> {
    pub(crate) fn new(folder: PathBuf) -> NodeBuilder<S> {
        NodeBuilder {
            settings: Settings {
                folder,
                cluster: "little-raft".into(),
                id: 1,
                nodes: BTreeMap::from([(1, "127.0.0.1:7000".to_string())]),
                listen: None,
                joins: false,
                tls: None,
                client_password: None,
                clock: SystemTime::now,
                before_save: || {},
                heartbeat_timeout: Duration::from_millis(50),
                election_timeout: (Duration::from_millis(300), Duration::from_millis(600)),
                max_backlog: 64 << 20,
                max_keys: 64 << 20,
                abilities: abilities::<S>().into_iter().collect(),
                has_second_copy: cfg!(debug_assertions),
                check: S::check,
                try_load: Machine::<S>::try_load,
            },
            transport: None,
            backup: None,
            service: PhantomData,
        }
    }

    /// This node is the one with this id, and these are all nodes of the cluster, with the addresses at
    /// which they are reached. Each node of a new cluster must be given the same list. The first start of three
    /// nodes needs all three; later, two are enough.
    pub fn member(
        mut self, id: ReplicaID, nodes: impl IntoIterator<Item = (ReplicaID, impl Into<String>)>,
    ) -> Self {
        self.settings.id = id;
        self.settings.nodes = BTreeMap::new();
        for (id, address) in nodes {
            self.settings.nodes.insert(id, address.into());
        }
        self
    }

    /// The name of the cluster. Nodes of clusters with different names do not talk to each other.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.settings.cluster = name.into();
        self
    }

    /// Listens at this address, if it is not the one at which the others reach this node.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.settings.listen = Some(address.into());
        self
    }

    /// The node is new in a cluster that exists already. It waits until it is added.
    pub fn join(mut self) -> Self {
        self.settings.joins = true;
        self
    }

    /// Begins a new cluster with the state of a backup. Start each of its nodes with the same file and an
    /// empty folder. The addresses and ids need not be those of the old cluster.
    ///
    /// When the node is restarted later, this changes nothing.
    pub fn restore(mut self, backup: impl Into<PathBuf>) -> Self {
        self.backup = Some(backup.into());
        self
    }

    /// Encrypts all connections, and accepts only those with a certificate of the same authority.
    #[cfg(feature = "tls")]
    pub fn tls(self, tls: Tls) -> Self {
        self.encrypted(tls)
    }

    pub(crate) fn encrypted(mut self, tls: Tls) -> Self {
        self.settings.tls = Some(tls);
        self
    }

    /// Connects this node to the others by this instead of TCP. Clients still use TCP.
    pub fn transport(mut self, transport: impl Transport) -> Self {
        self.transport = Some(Box::new(transport));
        self
    }

    /// Accepts only the clients of [`Node::client`]. They stay connected to this node, which passes their
    /// calls on to the leader. This is for programs with an interface of their own, and with a
    /// [`transport`](Self::transport) whose addresses clients cannot use. Let such a node
    /// [`listen`](Self::listen) at `127.0.0.1:0`.
    pub fn only_own_clients(mut self) -> Self {
        self.settings.client_password = Some(format!("{:032x}", rand::random::<u128>()));
        self
    }

    /// Sets the time between two heartbeats of the leader, and the shortest and the longest time without one
    /// after which a node starts an election. The defaults are 50 ms, and 300 to 600 ms.
    pub fn timeouts(mut self, heartbeat: Duration, election: (Duration, Duration)) -> Self {
        self.settings.heartbeat_timeout = heartbeat;
        self.settings.election_timeout = election;
        self
    }

    /// Uses this clock instead of that of the machine, to test what happens when it is wrong.
    pub fn clock(mut self, clock: fn() -> SystemTime) -> Self {
        self.settings.clock = clock;
        self
    }

    /// Calls this function before each save of the log, to test what happens when the disk is slow or hangs.
    pub fn before_save(mut self, wait: fn()) -> Self {
        self.settings.before_save = wait;
        self
    }

    /// While the calls that are not done yet, with the results that are expected of them, take more memory than this,
    /// in bytes, the node takes in no more, and clients have to wait. The default is 64 MB. The limits for calls that
    /// are still arriving, and for results that are kept, follow from it: see `docs/large-state.md`.
    pub fn max_backlog(mut self, bytes: usize) -> Self {
        // With 0, the node would never take in anything.
        self.settings.max_backlog = bytes.max(1);
        self
    }

    /// While the results that are remembered for calls [with a key](crate::Connect::with_key) take more memory than
    /// this, in bytes, calls with new keys are refused. No key is forgotten before its time. The default is 64 MB. Give
    /// all nodes the same, because that of the leader counts.
    pub fn max_keys(mut self, bytes: usize) -> Self {
        self.settings.max_keys = bytes;
        self
    }

    /// In debug builds, a node has a second copy of its state, which does the same calls. If something differs, the
    /// node stops, and says which method would do something else on another node. This switches it off, for example
    /// if a method must not run twice.
    pub fn without_check(mut self) -> Self {
        self.settings.has_second_copy = false;
        self
    }

    /// Starts the node, and waits until its latest snapshot is loaded. Meanwhile, the node already takes part in the
    /// cluster, and its [status](crate::MemberState::LoadingState) says how far it is.
    ///
    /// # Errors
    /// If the folder belongs to another node or is damaged, if its state cannot be loaded, or if the address is in
    /// use.
    pub fn start(self) -> io::Result<Node<S>> {
        let settings = self.settings;
        let Some(address) = settings.nodes.get(&settings.id).cloned() else {
            let id = settings.id;
            let problem = format!("the list of nodes must contain this one: {id}=ADDRESS");
            return Err(misuse(problem));
        };
        if let Some(tls) = &settings.tls {
            tls.check_node()?;
        }
        let folder = Folder::open::<S>(&settings, self.backup.as_deref())?;
        let mut network = listen(&settings, address)?;
        let (sender, receiver) = unbounded();
        let inputs = Inputs::new(sender, network.waker()?);
        if let Some(mut transport) = self.transport {
            let arrivals = inputs.clone();
            let take = move |arrival| arrivals.send(Input::Transported(arrival));
            transport.start(Arrivals::new(take));
            network.transport = Some(transport);
        }
        let reports = inputs.clone();
        let report: Reporter = Arc::new(move |report| reports.send(Input::Report(report)));

        let mut raft = load_raft(&settings, folder.saved)?;
        let address = network.local_address()?.to_string();
        let status = Arc::new(Mutex::new(NodeStatus::default()));
        let metrics = Metrics::new(settings.id);
        let backlog = Backlog::default();
        let limits = Limits {
            result_sizes: ResultSizes::new(S::COMMANDS),
            // So many may be on their way to a client when its connection breaks.
            max_results: Some(settings.max_backlog.saturating_add(MAX_UNREAD)),
            max_keys: settings.max_keys as u64,
            ..Limits::default()
        };
        let progress = Progress::default();
        let loading = Loading::new(&raft, progress.clone());
        let snapshots = folder.snapshots;
        let apply_thread = Applier::<S>::start(
            snapshots.clone(),
            settings.has_second_copy,
            metrics.clone(),
            limits.clone(),
            progress,
            report,
        )?;
        let applier = apply_thread.tasks.clone();
        let (sender, first_event) = unbounded();
        let ended = sender.clone();
        if let Some(snapshot) = raft.take_restore() {
            let _ = applier.send(Task::Restore(snapshot));
        }
        let loaded = move |_: &dyn Any| _ = sender.send(FirstEvent::Loaded);
        let _ = applier.send(Task::Look(Box::new(loaded)));
        let log_writer = LogWriter::start(
            folder.storage,
            settings.before_save,
            metrics.clone(),
            inputs.clone(),
        )?;
        let mut server = Server {
            settings: settings.clone(),
            identity: folder.identity,
            disks: folder.disks,
            starts: folder.starts,
            committed_before: committed_before(&raft.log),
            raft,
            began: Instant::now(),
            log_writer,
            network,
            applier: applier.clone(),
            snapshots: snapshots.clone(),
            inputs: receiver,
            input_sender: inputs.clone(),
            status: status.clone(),
            metrics,
            backlog,
            limits,
            loading,
            may_have_lost_disk: folder.is_new && settings.nodes.len() > 1,
            memory: Default::default(),
        };
        let run = move || {
            let result = server.run();
            if let Err(error) = &result {
                log::error!("the node has stopped: {error}");
            }
            let _ = ended.send(FirstEvent::Ended);
            result
        };
        let thread = Some(thread::Builder::new().name("node".into()).spawn(run)?);
        let node = Node {
            settings,
            address,
            inputs,
            status,
            thread,
            apply_thread: Some(apply_thread),
            applier,
            snapshots,
            service: PhantomData,
        };
        // Meanwhile, the node already answers the others, and says how far it is.
        if first_event.recv() == Ok(FirstEvent::Loaded) {
            return Ok(node);
        }
        node.wait()?;
        Err(io::Error::other("the node has stopped before its state was loaded"))
    }
}

/// The term of a node that has just restored a backup. Elections begin with the next one.
const RESTORED_TERM: Term = 1;

/// What a node has in its folder.
struct Folder {
    identity: Identity,
    disks: Disks,
    starts: Starts,
    snapshots: Snapshots,
    storage: NodeStorage,
    saved: Option<LogUpdate<Transition, SnapshotFile>>,
    /// The node has never taken part in a cluster with this folder.
    is_new: bool,
}

impl Folder {
    fn open<S: Service>(settings: &Settings, backup: Option<&Path>) -> io::Result<Folder> {
        let path = &settings.folder;
        // A file that cannot be restored must leave no data directory behind.
        if let Some(backup) = backup
            && !path.exists()
        {
            Backup::number(backup)?;
        }
        std::fs::create_dir_all(path)
            .map_err(|error| explained(&error, format!("cannot create {}", path.display())))?;
        let mut identity = Identity::open(path, settings.id, &settings.cluster)?;
        // This fails if the node runs already. So it comes before anything that changes existing files.
        let mut storage: NodeStorage = Box::new(DiskStorage::open(path.join("log"))?);
        let disks = Disks::open(path)?;
        let snapshots = Snapshots::open(path.join("snapshots"))?;
        let mut saved = storage.load()?;
        let starts = Starts::open(path, saved.is_some())?;
        if saved.is_none() {
            let backup = backup.map(Backup::open).transpose()?;
            saved = begin::<S>(settings, &mut identity, &snapshots, &mut storage, backup)?;
        } else {
            check_beginning(settings, &identity, backup)?;
        }
        let has_restored = identity.beginning.as_ref().is_some_and(|first| first.backup.is_some());
        let is_new = saved.as_ref().is_none_or(|saved| has_restored && saved.term == RESTORED_TERM);
        Ok(Folder { identity, disks, starts, snapshots, storage, saved, is_new })
    }
}

/// Listens where the settings say, or else at the address at which the others reach this node.
fn listen(settings: &Settings, address: String) -> io::Result<Network> {
    let listen = settings.listen.clone().unwrap_or(address);
    let cannot_listen = |error| explained(&error, format!("cannot listen at {listen}"));
    let socket = listen.to_socket_addrs().map_err(cannot_listen)?.next();
    let socket = socket.ok_or_else(|| cannot_listen(ErrorKind::AddrNotAvailable.into()))?;
    let mut network = Network::listen(socket, settings.tls.clone()).map_err(cannot_listen)?;
    network.max_large = (settings.max_backlog / MAX_ARGUMENTS).max(1);
    Ok(network)
}

/// The protocol, as it was when the node stopped.
fn load_raft(
    settings: &Settings, saved: Option<LogUpdate<Transition, SnapshotFile>>,
) -> io::Result<NodeRaft> {
    let mut voters = BTreeSet::new();
    if !settings.joins {
        voters.extend(settings.nodes.keys().copied());
    }
    let noop = Transition::default();
    let heartbeat = settings.heartbeat_timeout;
    let (least, greatest) = settings.election_timeout;
    let seed = rand::random();
    let mut raft = NodeRaft::new(settings.id, voters, noop, heartbeat, least..=greatest, seed);
    raft.max_inflight = MAX_INFLIGHT;
    raft.max_batch = MAX_INFLIGHT;
    // The state is loaded from the snapshot, and contains no later entries.
    let applied = 0;
    raft.load(saved, applied)?;
    Ok(raft)
}

/// What happens first after the start of a node.
#[derive(PartialEq, Eq)]
enum FirstEvent {
    /// Its state is loaded.
    Loaded,
    /// It has stopped.
    Ended,
}

/// Starts with an empty folder: as a node of a new cluster, perhaps with the state of a backup, or as one
/// that joins a cluster. Returns what it has saved.
fn begin<S: Service>(
    settings: &Settings, identity: &mut Identity, snapshots: &Snapshots, storage: &mut NodeStorage,
    backup: Option<Backup>,
) -> io::Result<Option<LogUpdate<Transition, SnapshotFile>>> {
    if settings.joins && backup.is_some() {
        let problem =
            "a node that joins a cluster gets its data from there: do not restore a backup";
        return Err(misuse(problem));
    }
    let nodes: BTreeSet<ReplicaID> = settings.nodes.keys().copied().collect();
    let mut beginning = None;
    if !settings.joins {
        let number = backup.as_ref().map(|backup| backup.number);
        beginning = Some(Beginning { nodes: nodes.clone(), backup: number });
    }
    identity.set_beginning(beginning)?;
    let Some(backup) = backup else { return Ok(None) };
    log::info!("the cluster begins with the backup {}", backup.path.display());
    let snapshots = snapshots.clone();
    let restored = spawn("restore", move || restore::<S>(&backup, &snapshots, nodes))?.join();
    let change =
        restored.map_err(|_| io::Error::other("the state panicked while it was loaded"))??;
    storage.persist(change.clone())?;
    Ok(Some(change))
}

/// The first save of a node in a new cluster with these voters. It has the state of the backup, without the
/// nodes of the old cluster.
fn restore<S: Service>(
    backup: &Backup, snapshots: &Snapshots, voters: BTreeSet<ReplicaID>,
) -> io::Result<LogUpdate<Transition, SnapshotFile>> {
    let mut machine = backup.read(|from| Machine::<S>::load(0, from)).map_err(|error| {
        let name = backup.path.display();
        explained(&error, format!("this program cannot read the state in {name}"))
    })?;
    machine.restored();
    let last = LogId { term: RESTORED_TERM, index: 1 };
    let write = |as_text| snapshots.write(last, machine.capture(as_text), Machine::<S>::try_load);
    // Some states can be loaded only from text.
    let snapshot = write(false).or_else(|_| write(true))?;
    Ok(LogUpdate {
        term: last.term,
        voted_for: None,
        base: last,
        membership: Arc::new(Membership { voters, ..Membership::default() }),
        first: last.index + 1,
        entries: Vec::new(),
        snapshot: Some(snapshot),
    })
}

/// The error of settings that cannot be used.
fn misuse(problem: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, problem.into())
}

/// Checks that the settings fit the data that the node already has.
fn check_beginning(
    settings: &Settings, identity: &Identity, backup: Option<&Path>,
) -> io::Result<()> {
    let Some(beginning) = &identity.beginning else { return Ok(()) };
    let folder = settings.folder.display();
    if settings.joins && beginning.nodes.contains(&identity.id) {
        return Err(misuse(format!(
            "{folder} has the data of a cluster that began with {beginning}. To join another \
                 cluster, delete the folder. To stay in this one, start the node without joining (--join)"
        )));
    }
    // The backup is not needed any more, so its file may be gone.
    if let Some(path) = backup
        && let Ok(number) = Backup::number(path)
        && beginning.backup != Some(number)
    {
        return Err(misuse(format!(
            "{folder} has other data than the backup {}: restore it into an empty folder",
            path.display()
        )));
    }
    Ok(())
}
