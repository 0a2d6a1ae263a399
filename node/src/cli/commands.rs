//! Parses the command line, and either runs a node or carries out an administrative command.

use super::files::raise_file_limit;
use super::logger::init_logger;
use super::ordinal::ordinal;
use super::signals::{limit_shutdown, request_shutdown, shutdown_signal};
use crate::client::{Bootstrap, Call, Client};
use crate::net::tls::Tls;
use crate::runtime::builder::NodeBuilder;
use crate::runtime::node::Node;
use crate::runtime::offline::{
    Inspection, MigrationTrial, inspect, pack, recover, try_migration, unpack,
};
use clap::{Args, Parser, Subcommand};
use crossbeam_channel::{Receiver, bounded, never, select};
use little_raft_node_logic::config::NodeID;
use little_raft_node_logic::fsm::service::Service;
use signal_hook::consts::TERM_SIGNALS;
use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, fmt, thread};

/// When `--nodes` is a pattern, nodes and commands look for the cluster at these replicas. Three is
/// the usual size of a cluster, and a larger one includes these three as well.
const FIRST_REPLICAS: [NodeID; 3] = [NodeID(0), NodeID(1), NodeID(2)];
/// How often the `wait` command polls the nodes.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// How often `add` prints its progress.
const REPORT_PERIOD: Duration = Duration::from_secs(2);
/// How long we give the function that runs next to the node, such as a web server, to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// After the node has stopped, how long we wait for a method or a snapshot that is still running.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Both of those, and two seconds for handing over the leadership.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

type AnyError = Box<dyn Error + Send + Sync>;

/// Runs one node of a replicated service until Ctrl-C or SIGTERM, or carries out a command.
///
/// Set RUST_LOG to debug or warn to log more or less.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// All nodes, as 1=10.0.0.1:7000,2=…, or as a pattern such as queue-{}.queue:7000 in which {}
    /// stands for the ID. A command only needs one address
    #[arg(long, env = "RAFT_NODES", global = true, value_delimiter = ',')]
    nodes: Vec<String>,
    /// The name of the cluster. Nodes with different names do not talk to each other
    #[arg(long, env = "RAFT_CLUSTER", global = true, value_name = "NAME")]
    cluster: Option<String>,
    /// Encrypts all connections. Takes three PEM files: the CA's certificate, your own certificate,
    /// and its private key
    #[arg(long, env = "RAFT_TLS", global = true, value_name = "CA,CERT,KEY")]
    tls: Option<String>,
    #[command(flatten, next_help_heading = "Options of a node")]
    node: NodeOptions,
}

#[derive(Debug, Args)]
struct NodeOptions {
    /// This node's ID [default: the number at the end of the host name]
    #[arg(long, env = "RAFT_ID")]
    id: Option<NodeID>,
    /// The data directory. If it is empty, the node becomes a new replica
    #[arg(long, env = "RAFT_DATA", value_name = "DIRECTORY")]
    data: Option<PathBuf>,
    /// The address to listen on [default: this node's address in --nodes]
    #[arg(long, env = "RAFT_LISTEN", value_name = "ADDRESS")]
    listen: Option<String>,
    /// For development: creates the cluster without the `bootstrap` command. If all founders
    /// lose their disks, you silently get a new, empty cluster
    #[arg(long, env = "RAFT_BOOTSTRAP")]
    bootstrap: bool,
    /// Joins a running cluster by itself, replacing a lost replica if necessary. Requires --cluster
    #[arg(long, env = "RAFT_AUTO_JOIN")]
    auto_join: bool,
    /// Memory for requests, replies and unapplied entries [default: 128]
    #[arg(long, env = "RAFT_MEMORY_BUDGET", value_name = "MB", value_parser = parse_megabytes)]
    memory_budget: Option<usize>,
    /// Memory for the log [default: 48, or three times the size of an in-memory state]
    #[arg(long, env = "RAFT_MAX_LOG", value_name = "MB", value_parser = parse_megabytes)]
    max_log: Option<usize>,
    /// Memory for the results of calls with an idempotency key [default: 64]
    #[arg(long, env = "RAFT_IDEMPOTENCY_CACHE", value_name = "MB", value_parser = parse_megabytes)]
    idempotency_cache: Option<usize>,
    /// How long a call may run before it counts as stuck [default: 5]
    #[arg(long, env = "RAFT_STUCK_AFTER", value_name = "SECONDS")]
    stuck_after: Option<u64>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Creates the cluster. Run this once, when all its nodes are up and empty
    ///
    /// The members are the nodes in --nodes. If you only give one address, they are the nodes in
    /// the list that the node at that address was started with.
    Bootstrap {
        /// Only includes these nodes [default with a pattern: 0 1 2]
        #[arg(value_name = "ID")]
        ids: Vec<NodeID>,
        /// Starts from the state in this backup, which only has to exist on this machine. Use
        /// `pack` to make one from an existing database
        #[arg(long, value_name = "BACKUP")]
        from: Option<PathBuf>,
        /// Starts from the data that the nodes already have, after a quorum has got new addresses.
        /// The old machines must stay off
        #[arg(long, conflicts_with = "from")]
        in_place: bool,
    },
    /// Shows the state of each node
    Status,
    /// Waits until all nodes are ready, so that it is safe to take one down
    Wait {
        /// How long to wait before failing
        seconds: u64,
    },
    /// Fails unless the first node in --nodes is ready (a readiness probe)
    Health {
        /// Only fails if the node is stuck in a call or does not respond (a liveness probe)
        #[arg(long)]
        live: bool,
    },
    /// Adds a voter, replaces a lost one that had this ID, or changes a node's address
    Add {
        #[arg(value_name = "ID=ADDRESS", value_parser = parse_node)]
        node: (NodeID, String),
    },
    /// Adds a read replica that never votes
    AddLearner {
        #[arg(value_name = "ID=ADDRESS", value_parser = parse_node)]
        node: (NodeID, String),
    },
    /// Removes nodes for good, one after the other
    Remove {
        #[arg(value_name = "ID", required = true)]
        ids: Vec<NodeID>,
    },
    /// Transfers the leadership to a node
    MakeLeader { id: NodeID },
    /// Resets the cluster time to the nodes' clocks, if `status` says that it is ahead of them
    ResetTime,
    /// Retries a migration, if `status` says that it failed
    Migrate,
    /// Tests this program's migration on a backup, without changing the backup
    TryMigration { backup: PathBuf },
    /// Writes the state of the cluster to a file on this machine
    Backup { file: PathBuf },
    /// Turns a backup into a file that the database's own tools, such as sqlite3, can open
    Unpack { backup: PathBuf, database: PathBuf },
    /// Turns an existing database into a backup, for `bootstrap --from`
    Pack { database: PathBuf, backup: PathBuf },
    /// Verifies a backup or a stopped node's data directory, without changing it
    Inspect { path: PathBuf },
    /// Writes a backup from a single data directory, for when the quorum is lost for good
    Recover {
        /// The data directory of a stopped node. It is not changed
        directory: PathBuf,
        /// The backup to write. Start a new cluster from it with `bootstrap --from`
        file: PathBuf,
        /// Leaves out the entry with this log index, and all later ones
        #[arg(long, value_name = "INDEX")]
        before: Option<usize>,
    },
}

/// Reads the command line and the environment, and then either runs a node until the process is
/// told to stop, or carries out a command. `--help` lists the options and commands. This also
/// installs a [logger](init_logger) until it returns, unless the program already has one. Whatever
/// hangs, the process ends at most 15 seconds after it was told to stop. If the node fails while
/// nobody reads its log, the process exits with code 1, since it could not print the error.
///
/// ```no_run
/// # use little_raft_node::cli::serve;
/// # use little_raft_node::Service;
/// # fn example<Queue: Service>() -> Result<(), Box<dyn std::error::Error>> {
/// serve::<Queue>()
/// # }
/// ```
///
/// # Errors
/// If the command line is wrong, if the node cannot start or continue, or if the command fails.
pub fn serve<S: Service>() -> Result<(), Box<dyn Error>> {
    serve_with::<S>(&env::args().skip(1).collect::<Vec<_>>())
}

/// Like [`serve`], but takes the arguments from you, without the program's name. Use this if your
/// program has arguments of its own.
///
/// # Errors
/// The same as for [`serve`].
pub fn serve_with<S: Service>(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    run::<S>(arguments, None).map_err(|error| Plain(error).into())
}

/// Like [`serve_with`], but if the arguments start a node, also runs `beside` on another thread
/// with the node's handle. Use this to run a web server next to the node, for example.
///
/// When `beside` returns, the node stops. When the process is told to stop or the node fails,
/// `beside` has ten seconds to notice [`shutdown_signal`] and return.
///
/// # Errors
/// The same as for [`serve`], plus any error that `beside` returns.
pub fn serve_while<S: Service>(
    arguments: &[String], beside: impl FnOnce(Node<S>) -> Result<(), AnyError> + Send + 'static,
) -> Result<(), Box<dyn Error>> {
    run::<S>(arguments, Some(Box::new(beside))).map_err(|error| Plain(error).into())
}

type Beside<S> = Box<dyn FnOnce(Node<S>) -> Result<(), AnyError> + Send>;

/// Wraps an error so that `main` prints its `Display` text rather than its `Debug` output.
struct Plain(AnyError);

impl fmt::Display for Plain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plain(error) = self;
        fmt::Display::fmt(error, f)
    }
}

impl fmt::Debug for Plain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error for Plain {}

fn run<S: Service>(arguments: &[String], beside: Option<Beside<S>>) -> Result<(), AnyError> {
    let program = env::args_os().take(1);
    let arguments = match Arguments::try_parse_from(program.chain(arguments.iter().map(Into::into)))
    {
        Ok(arguments) => arguments,
        Err(help) if !help.use_stderr() => return Ok(help.print()?),
        Err(error) => {
            return Err(error.to_string().trim_start_matches("error: ").trim_end().into());
        }
    };
    let logger = init_logger("info");
    match &arguments.command {
        Some(command) => println!("{}", administer::<S>(command, &arguments)?),
        None => {
            if let Err(error) = run_node(configure::<S>(arguments)?, beside) {
                logger.finish_or_exit();
                return Err(error);
            }
        }
    }
    Ok(())
}

impl Arguments {
    fn pattern(&self) -> Option<&str> {
        self.nodes.first().map(String::as_str).filter(|first| first.contains("{}"))
    }

    fn tls(&self) -> Result<Option<Tls>, AnyError> {
        let Some(files) = &self.tls else { return Ok(None) };
        let [ca, certificate, key] = files.split(',').collect::<Vec<_>>()[..] else {
            return Err("--tls needs three files, such as ca.pem,node.pem,node.key".into());
        };
        Ok(Some(Tls::open(ca, certificate, key)?))
    }

    fn client(&self) -> Result<Client, AnyError> {
        self.connect(self.addresses()?)
    }

    /// The addresses at which a command looks for the cluster. There is at least one.
    fn addresses(&self) -> Result<Vec<String>, AnyError> {
        let mut addresses = Vec::new();
        if let Some(pattern) = self.pattern() {
            addresses.extend(FIRST_REPLICAS.map(|id| fill(pattern, id)));
        } else {
            // We also accept a list with IDs, like the one that nodes are started with.
            let address = |node: &String| node.rsplit('=').next().unwrap_or_default().to_string();
            addresses.extend(self.nodes.iter().map(address));
        }
        if addresses.is_empty() {
            return Err("--nodes is missing: name at least one node, such as 10.0.0.1:7000".into());
        }
        Ok(addresses)
    }

    fn connect(&self, addresses: Vec<String>) -> Result<Client, AnyError> {
        Ok(Client::connect_to(self.cluster.clone(), self.tls()?, addresses))
    }

    /// The nodes that `bootstrap` should include, or `None` to leave that to the node that we ask.
    fn founders(&self, ids: &[NodeID]) -> Result<Option<BTreeMap<NodeID, String>>, AnyError> {
        if let Some(pattern) = self.pattern() {
            let ids = if ids.is_empty() { &FIRST_REPLICAS } else { ids };
            return Ok(Some(ids.iter().map(|id| (*id, fill(pattern, *id))).collect()));
        }
        if self.nodes.len() <= 1 && !self.nodes.concat().contains('=') && ids.is_empty() {
            return Ok(None);
        }
        let mut listed = Vec::new();
        for node in &self.nodes {
            listed.push(match node.contains('=') {
                true => parse_node(node)?,
                false => (self.id_at(node)?, node.clone()),
            });
        }
        let mut nodes = by_id(listed)?;
        if let Some(id) = ids.iter().find(|id| !nodes.contains_key(id)) {
            return Err(format!("node {id} is not in --nodes").into());
        }
        nodes.retain(|id, _| ids.is_empty() || ids.contains(id));
        Ok(Some(nodes))
    }

    fn id_at(&self, address: &str) -> Result<NodeID, AnyError> {
        let status = self.connect(vec![address.into()])?.first_status();
        let is_down = |error| {
            format!("all nodes must be running, but nothing is responding at {address}: {error}")
        };
        Ok(status.map_err(is_down)?.id)
    }
}

fn configure<S: Service>(arguments: Arguments) -> Result<NodeBuilder<S>, AnyError> {
    let options = &arguments.node;
    let mut builder = Node::<S>::open(options.data.clone().ok_or("--data is missing; see --help")?);
    if arguments.nodes.is_empty() {
        return Err("--nodes is missing; see --help".into());
    }
    let id = match options.id {
        Some(id) => id,
        None => {
            let ordinal = ordinal().map_err(|error| format!("--id is missing, and {error}"))?;
            NodeID(ordinal as u64)
        }
    };
    builder = match arguments.pattern() {
        Some(pattern) => {
            let ids = FIRST_REPLICAS.into_iter().chain([id]);
            builder.member(id, ids.map(|id| (id, fill(pattern, id))))
        }
        None => {
            let nodes = arguments.nodes.iter().map(|node| parse_node(node));
            builder.member(id, by_id(nodes.collect::<Result<_, _>>()?)?)
        }
    };
    if let Some(bytes) = options.max_log {
        builder = builder.max_log(bytes);
    }
    if let Some(tls) = arguments.tls()? {
        builder = builder.tls(tls);
    }
    if let Some(address) = &options.listen {
        builder = builder.listen(address);
    }
    if options.bootstrap {
        builder = builder.bootstrap();
    }
    if options.auto_join {
        builder = builder.auto_join();
    }
    if let Some(bytes) = options.memory_budget {
        builder = builder.memory_budget(bytes);
    }
    if let Some(bytes) = options.idempotency_cache {
        builder = builder.idempotency_cache(bytes);
    }
    if let Some(seconds) = options.stuck_after {
        builder = builder.stuck_after(Duration::from_secs(seconds));
    }
    if let Some(cluster) = arguments.cluster {
        builder = builder.cluster(cluster);
    }
    Ok(builder)
}

/// Runs a function on a new thread. The channel receives its result, or is closed if it panics.
fn in_thread<R: Send + 'static>(run: impl FnOnce() -> R + Send + 'static) -> Receiver<R> {
    let (sender, receiver) = bounded(1);
    thread::spawn(move || sender.send(run()).is_ok());
    receiver
}

fn run_node<S: Service>(
    builder: NodeBuilder<S>, beside: Option<Beside<S>>,
) -> Result<(), AnyError> {
    // A large state takes a long time to load. Until then there is no leadership to hand over, so a
    // signal can end the process immediately.
    let is_starting = Arc::new(AtomicBool::new(true));
    for signal in TERM_SIGNALS {
        signal_hook::flag::register_conditional_shutdown(*signal, 0, is_starting.clone())?;
    }
    let signal = shutdown_signal();
    limit_shutdown(EXIT_TIMEOUT)?;
    raise_file_limit();
    let node = builder.start()?;
    is_starting.store(false, Ordering::Relaxed);

    let is_told = in_thread(|| signal.wait());
    let stopped = node.stopped();
    let has_stopped = in_thread(|| stopped.wait());
    let has_beside = beside.is_some();
    let handle = node.clone();
    let beside = beside.map_or_else(never, |beside| in_thread(|| beside(handle)));
    let panicked = |_| Err("the function that runs alongside the node panicked".into());
    let mut outcome = select! {
        recv(beside) -> outcome => Some(outcome.unwrap_or_else(panicked)),
        recv(is_told) -> _ => None,
        recv(has_stopped) -> _ => None,
    };
    request_shutdown();
    if outcome.is_none() && has_beside {
        outcome = beside.recv_timeout(SHUTDOWN_TIMEOUT).ok();
    }
    let threads = node.shutdown();
    let result = node.stopped().wait();
    // Don't let a hanging method keep the process alive.
    let _ = in_thread(|| drop((threads.wait(), node))).recv_timeout(JOIN_TIMEOUT);
    result?;
    outcome.unwrap_or(Ok(()))
}

/// Carries out a command, and returns the text to print.
fn administer<S: Service>(command: &Command, arguments: &Arguments) -> Result<String, AnyError> {
    Ok(match command {
        Command::Bootstrap { ids, from, in_place } => {
            let mut bootstrap = Bootstrap::new();
            let mut client = arguments.client()?;
            if let Some(nodes) = arguments.founders(ids)? {
                client = arguments.connect(nodes.values().cloned().collect())?;
                bootstrap = bootstrap.nodes(nodes);
            }
            if let Some(backup) = from {
                bootstrap = bootstrap.from_backup(backup);
            }
            if *in_place {
                bootstrap = bootstrap.in_place();
            }
            client.bootstrap(bootstrap).wait()?;
            "the cluster is running".into()
        }
        Command::Status => {
            let status = arguments.client()?.status().wait()?;
            let text = status.to_string().trim_end().to_string();
            if status.best().is_none() {
                return Err(text.into());
            }
            text
        }
        Command::Wait { seconds } => wait_until_ready(&arguments.client()?, *seconds)?,
        Command::Health { live } => {
            let address = &arguments.addresses()?[0];
            let status = arguments.client()?.first_status();
            let status = status.map_err(|error| format!("no status from {address}: {error}"))?;
            match status.health() {
                Ok(()) => format!("node {} is healthy", status.id),
                Err(why) if *live && (status.stuck_in.is_none() || status.is_migrating) => {
                    format!("node {} {why}", status.id)
                }
                Err(why) => return Err(format!("node {} {why}", status.id).into()),
            }
        }
        Command::Add { node: (id, address) } => {
            let client = arguments.client()?;
            wait_for_member(&client, *id, client.add_node(*id, address))?;
            format!("node {id} has caught up and is a voter")
        }
        Command::AddLearner { node: (id, address) } => {
            let client = arguments.client()?;
            wait_for_member(&client, *id, client.add_learner(*id, address))?;
            format!("node {id} has caught up and is a learner")
        }
        Command::Remove { ids } => {
            let client = arguments.client()?;
            for id in ids {
                client.remove_node(*id).wait().map_err(|error| format!("node {id}: {error}"))?;
            }
            let lines: Vec<_> =
                ids.iter().map(|id| format!("node {id} is no longer a member")).collect();
            lines.join("\n")
        }
        Command::MakeLeader { id } => {
            arguments.client()?.transfer_leadership(*id).wait()?;
            format!("node {id} is the leader")
        }
        Command::ResetTime => {
            arguments.client()?.reset_time().wait()?;
            "the cluster time agrees with the clocks".into()
        }
        Command::Migrate => {
            arguments.client()?.migrate().wait()?;
            "the cluster version matches the nodes' program".into()
        }
        Command::TryMigration { backup } => {
            let MigrationTrial { from_version, duration, .. } = try_migration::<S>(backup)?;
            if from_version == S::VERSION {
                format!("the backup is already at version {from_version}")
            } else {
                format!(
                    "the migration from version {from_version} to {} succeeded in {duration:.1?}",
                    S::VERSION
                )
            }
        }
        Command::Backup { file } => {
            arguments.client()?.backup(file).wait()?;
            format!("wrote the backup {}", file.display())
        }
        Command::Unpack { backup, database } => {
            unpack::<S>(backup, database)?;
            format!("wrote the database {}", database.display())
        }
        Command::Pack { database, backup } => {
            pack::<S>(database, backup)?;
            format!("wrote the backup {}", backup.display())
        }
        Command::Inspect { path } => match inspect::<S>(path)? {
            Inspection::DataDir(summary) if summary.defect.is_some() => {
                return Err(summary.to_string().into());
            }
            sound => sound.to_string(),
        },
        Command::Recover { directory, file, before } => {
            let summary = recover::<S>(directory, file, *before)?;
            format!("wrote the backup {} from {summary}", file.display())
        }
    })
}

/// Waits for a call that adds a member, printing that member's progress in the meantime. Gives up
/// if the member cannot get any further without the operator's help.
fn wait_for_member(client: &Client, id: NodeID, add: Call<()>) -> Result<(), AnyError> {
    let result = in_thread(move || add.wait());
    loop {
        match result.recv_timeout(REPORT_PERIOD) {
            Err(error) if error.is_timeout() => {}
            result => return Ok(result??),
        }
        let status = client.status().wait().unwrap_or_default();
        if let Some(member) = status.best().and_then(|best| best.members.get(&id)) {
            eprintln!("node {id}: {}", member.state);
        }
        if let Some(error) = status.best().and_then(|best| best.stopped.get(&id)) {
            return Err(format!("node {id} is a member, but has stopped: {error}").into());
        }
        for (other, node) in &status.nodes {
            if let Some(error) = &node.transfer_error
                && (*other == id || status.leader() == Some(*other))
            {
                let outlook = "remains a member, and will catch up by itself once that is fixed";
                return Err(format!("node {other} {error}. Node {id} {outlook}").into());
            }
        }
    }
}

fn wait_until_ready(client: &Client, seconds: u64) -> Result<String, AnyError> {
    let began = Instant::now();
    loop {
        let status = client.status().wait()?;
        if status.is_ready() {
            return Ok(match status.best().map_or(0, |best| best.voters().len()) {
                ..3 => {
                    "all nodes are ready, but with fewer than three voters it is not safe to take \
                     one down"
                        .into()
                }
                _ => "all nodes are ready".into(),
            });
        }
        if began.elapsed() >= Duration::from_secs(seconds) {
            return Err(format!("not all nodes are ready after {seconds} s:\n{status}").into());
        }
        thread::sleep(ASK_AGAIN);
    }
}

/// Parses a number of megabytes, and returns it in bytes.
fn parse_megabytes(text: &str) -> Result<usize, String> {
    let megabytes = text.parse::<usize>().ok().filter(|megabytes| *megabytes > 0);
    let bytes = megabytes.and_then(|megabytes| megabytes.checked_mul(1 << 20));
    bytes.ok_or_else(|| "expected a number of megabytes, such as 64".into())
}

/// Fills in a pattern such as `queue-{}:7000` to get the address of a replica.
fn fill(pattern: &str, id: NodeID) -> String {
    pattern.replace("{}", &id.to_string())
}

/// Turns the list from `--nodes` into a map, and fails if an ID occurs twice.
fn by_id(listed: Vec<(NodeID, String)>) -> Result<BTreeMap<NodeID, String>, String> {
    let mut nodes = BTreeMap::new();
    for (id, address) in listed {
        if nodes.insert(id, address).is_some() {
            return Err(format!("--nodes lists node {id} twice: give each node its own ID"));
        }
    }
    Ok(nodes)
}

/// Parses `ID=ADDRESS`.
fn parse_node(text: &str) -> Result<(NodeID, String), String> {
    let node = text.split_once('=').and_then(|(id, at)| Some((id.parse().ok()?, at.to_string())));
    node.ok_or_else(|| format!("{text:?} is not ID=ADDRESS, such as 1=10.0.0.1:7000"))
}
