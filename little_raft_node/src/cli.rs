//! A ready `main` for the program of a node, with commands to look after a cluster.

use crate::client::Call;
use crate::client::Client;
use crate::config::NodeID;
use crate::fsm::service::Service;
use crate::net::tls::Tls;
use crate::runtime::builder::NodeBuilder;
use crate::runtime::node::Node;
use crate::runtime::signals::tell_to_stop;
use log::{Level, LevelFilter, Log, Metadata, Record};
use serde::de::DeserializeOwned;
use std::error::Error;
use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

/// How often a program looks whether it is to stop.
const LOOK_AGAIN: Duration = Duration::from_millis(20);
/// How often the command `wait` asks the nodes.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// What runs beside a node may need this long to end.
const MAX_SHUTDOWN: Duration = Duration::from_secs(10);

const HELP: &str = "\
Runs one node of a replicated service:

  PROGRAM --id 1 --data data/1 --nodes 1=10.0.0.1:7000,2=10.0.0.2:7000,3=10.0.0.3:7000

  --id NUMBER           which of the nodes this is
  --data DIRECTORY      where it keeps its data; an empty directory is a new replica
  --nodes ID=ADDRESS,…  all nodes of the cluster, with the addresses at which they are reached
  --listen ADDRESS      where this node listens, if not at its address in the list
  --cluster NAME        nodes of clusters with different names do not talk to each other
  --join                this node is new in a cluster that runs already; then `add` it
  --restore FILE        begin a new cluster with a backup; each of its nodes needs this file
  --tls CA,CERT,KEY     encrypt all connections; these are PEM files: the certificate of the
                        authority, the one of this node that it has signed, and its private key
  --max-backlog MB      while calls that are not done yet take more memory, new ones have to wait;
                        without this, 64
  --max-keys MB         while the results for calls with a key take more memory, calls with new
                        keys are refused; without this, 64
  --no-check            in a debug build: do not let a second copy of the state do the same calls

It stops on Ctrl-C and SIGTERM, and hands the leadership over first.

Looks after a running cluster. Name at least one of its nodes, and add --tls if the nodes use it:

  PROGRAM status --nodes 10.0.0.1:7000

  status                shows the state of each node
  wait SECONDS          waits until all nodes run and have their data; fails after this time
  add ID=ADDRESS        adds a node, replaces a lost one with this id, or changes its address
  add-learner ID=ADDRESS  adds a node that never votes, as a copy to read from
  remove ID             removes a node for good
  make-leader ID        hands the leadership over to a node
  backup FILE           writes the state to a file on this machine";

/// Does what the command line says: runs a node until the process is told to stop, or a command for a running
/// cluster. `--help` lists the options and the commands.
///
/// ```no_run
/// # use little_raft_node::{Service, serve};
/// # fn example<Queue: Service>() -> Result<(), Box<dyn std::error::Error>> {
/// serve::<Queue>()
/// # }
/// ```
///
/// # Errors
/// If the command line is wrong, if the node cannot start or continue, or if the command fails.
pub fn serve<S: Service>() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    serve_with::<S>(&arguments)
}

/// Does what these arguments say. For programs with arguments of their own.
///
/// # Errors
/// Those of [`serve`].
pub fn serve_with<S: Service>(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    serve_beside::<S>(arguments, None)
}

/// Does what these arguments say. If they start a node, the function runs beside it in a thread of its own, such as a
/// web server. It gets a client of the cluster. When the function returns, the node stops, and when the node stops,
/// this returns. With [`told_to_stop`](crate::told_to_stop), the function can finish first what it has begun.
///
/// # Errors
/// Those of [`serve`], and that of the function.
pub fn serve_while<S: Service>(
    arguments: &[String],
    run: impl FnOnce(S::Client) -> Result<(), Box<dyn Error + Send + Sync>> + Send + 'static,
) -> Result<(), Box<dyn Error>>
where
    S::Client: Send + 'static,
{
    let start = |node: &Node<S>| {
        let client = node.client();
        thread::spawn(move || run(client).map_err(|error| error.to_string()))
    };
    serve_beside::<S>(arguments, Some(Box::new(start)))
}

/// Starts what runs beside a node.
type StartBeside<S> = Box<dyn FnOnce(&Node<S>) -> JoinHandle<Result<(), String>>>;

fn serve_beside<S: Service>(
    arguments: &[String], start_beside: Option<StartBeside<S>>,
) -> Result<(), Box<dyn Error>> {
    let result = match Options::<S>::parse(arguments) {
        Ok(options) if options.wants_help => {
            println!("{}", HELP.replace("PROGRAM", &program_name()));
            Ok(())
        }
        Ok(options) if options.command.is_empty() => run_node(options, start_beside),
        Ok(options) => look_after_cluster(&options),
        Err(error) => Err(error),
    };
    result.map_err(|error| Problem(error).into())
}

/// An error that `main` shows as it is, without quotation marks.
struct Problem(String);

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Problem {}

/// The command line.
struct Options<S> {
    /// The command and its arguments: all that belongs to no option.
    command: Vec<String>,
    id: Option<NodeID>,
    nodes: Option<String>,
    cluster: Option<String>,
    wants_help: bool,
    /// Has all other options.
    builder: NodeBuilder<S>,
}

impl<S: Service> Options<S> {
    fn parse(arguments: &[String]) -> Result<Options<S>, String> {
        let mut options = Options {
            command: Vec::new(),
            id: None,
            nodes: None,
            cluster: None,
            wants_help: false,
            builder: Node::open(""),
        };
        let mut rest = arguments.iter();
        while let Some(argument) = rest.next() {
            let mut value = || match rest.next() {
                Some(value) if !value.starts_with("--") => Ok(value.clone()),
                _ => Err(format!("{argument} needs a value; see --help")),
            };
            let mut builder = options.builder;
            match argument.as_str() {
                "--help" | "-h" => options.wants_help = true,
                "--id" => options.id = Some(parse_id(&value()?)?),
                "--data" => builder.config.data_dir = value()?.into(),
                "--nodes" => options.nodes = Some(value()?),
                "--listen" => builder = builder.listen(value()?),
                "--cluster" => options.cluster = Some(value()?),
                "--join" => builder = builder.join(),
                "--max-backlog" => builder = builder.max_backlog(parse_megabytes(&value()?)?),
                "--max-keys" => builder = builder.max_keys(parse_megabytes(&value()?)?),
                "--no-check" => builder = builder.without_check(),
                "--tls" => builder = builder.encrypted(parse_tls(&value()?)?),
                "--restore" => builder = builder.restore(value()?),
                _ if argument.starts_with('-') => {
                    return Err(format!("there is no option {argument}; see --help"));
                }
                _ => options.command.push(argument.clone()),
            }
            options.builder = builder;
        }
        Ok(options)
    }
}

fn run_node<S: Service>(
    options: Options<S>, start_beside: Option<StartBeside<S>>,
) -> Result<(), String> {
    let id = options.id.ok_or("--id is missing; see --help")?;
    if options.builder.config.data_dir.as_os_str().is_empty() {
        return Err("--data is missing; see --help".into());
    }
    let nodes = options.nodes.ok_or("--nodes is missing; see --help")?;
    let nodes = nodes.split(',').map(parse_node).collect::<Result<Vec<_>, _>>()?;
    let mut builder = options.builder.member(id, nodes);
    if let Some(cluster) = options.cluster {
        builder = builder.cluster(cluster);
    }
    log_to_stderr();
    let stop = Arc::new(AtomicBool::new(false));
    let is_starting = Arc::new(AtomicBool::new(true));
    for signal in signal_hook::consts::TERM_SIGNALS {
        // A large state takes long to load. Until then, nobody needs a farewell.
        signal_hook::flag::register_conditional_shutdown(*signal, 0, is_starting.clone())
            .and_then(|_| signal_hook::flag::register(*signal, stop.clone()))
            .map_err(|error| error.to_string())?;
    }
    let node = builder.start().map_err(|error| error.to_string())?;
    is_starting.store(false, Ordering::Relaxed);
    log::info!("node {id} listens at {}", node.address());
    let beside = start_beside.map(|start| start(&node));
    let has_ended = || beside.as_ref().is_some_and(JoinHandle::is_finished);
    while node.is_running() && !has_ended() && !stop.load(Ordering::Relaxed) {
        thread::sleep(LOOK_AGAIN);
    }
    if tell_to_stop() {
        let deadline = Instant::now() + MAX_SHUTDOWN;
        while !has_ended() && Instant::now() < deadline {
            thread::sleep(LOOK_AGAIN);
        }
    }
    let has_ended = has_ended();
    node.stop_before_exit().map_err(|error| error.to_string())?;
    match beside {
        Some(beside) if has_ended => {
            beside.join().unwrap_or_else(|_| Err("what runs beside the node has panicked".into()))
        }
        _ => Ok(()),
    }
}

fn look_after_cluster<S>(options: &Options<S>) -> Result<(), String> {
    log_to_stderr();
    let client = || {
        let nodes = options.nodes.as_ref();
        let nodes =
            nodes.ok_or("--nodes is missing: name at least one node, such as 10.0.0.1:7000")?;
        let mut addresses = Vec::new();
        for node in nodes.split(',') {
            // A list with ids, as nodes are started with, is fine as well.
            addresses.push(node.split_once('=').map_or(node, |(_, address)| address));
        }
        let cluster = options.cluster.clone();
        let tls = options.builder.host.tls.clone();
        Ok::<_, String>(Client::connect_to(cluster, tls, String::new(), addresses))
    };
    let command: Vec<&str> = options.command.iter().map(String::as_str).collect();
    let outcome = match command[..] {
        ["status"] => {
            let status = wait(client()?.status())?;
            let text = status.to_string().trim_end().to_string();
            if status.best().is_none() {
                return Err(text);
            }
            text
        }
        ["wait", seconds] => wait_until_ready(&client()?, seconds)?,
        ["add", node] => {
            let (id, address) = parse_node(node)?;
            wait(client()?.add_node(id, address))?;
            format!("node {id} has the data, and votes")
        }
        ["add-learner", node] => {
            let (id, address) = parse_node(node)?;
            wait(client()?.add_learner(id, address))?;
            format!("node {id} has the data, and does not vote")
        }
        ["remove", id] => {
            let id = parse_id(id)?;
            wait(client()?.remove_node(id))?;
            format!("node {id} is not a member")
        }
        ["make-leader", id] => {
            let id = parse_id(id)?;
            wait(client()?.make_leader(id))?;
            format!("node {id} leads")
        }
        ["backup", path] => {
            wait(client()?.backup(path))?;
            format!("wrote the backup {path}")
        }
        _ => return Err(explain_misuse(&command)),
    };
    println!("{outcome}");
    Ok(())
}

fn wait_until_ready(client: &Client, seconds: &str) -> Result<String, String> {
    let Ok(seconds) = seconds.parse() else {
        return Err(format!("{seconds:?} is not a number of seconds, such as 60"));
    };
    let began = Instant::now();
    loop {
        let status = wait(client.status())?;
        if status.is_ready() {
            return Ok("all nodes run and have their data".into());
        }
        if began.elapsed() >= Duration::from_secs(seconds) {
            return Err(format!("not all nodes are ready after {seconds} s:\n{status}"));
        }
        thread::sleep(ASK_AGAIN);
    }
}

fn wait<R: DeserializeOwned>(call: Call<R>) -> Result<R, String> {
    call.wait().map_err(|error| error.to_string())
}

/// The error for a command that does not exist, or that has the wrong arguments.
fn explain_misuse(command: &[&str]) -> String {
    let name = command.first().unwrap_or(&"");
    // The end of the help has a line for each command, with its arguments.
    for line in HELP.lines().skip_while(|line| !line.starts_with("  status")) {
        let usage = line.trim_start().split("  ").next().unwrap_or_default();
        if usage.split(' ').next() == Some(name) {
            return format!("this command needs other arguments: `{usage}`");
        }
    }
    format!("there is no command `{}`; see --help", command.join(" "))
}

fn parse_id(text: &str) -> Result<NodeID, String> {
    text.parse().map_err(|_| format!("{text:?} is not the id of a node, which is a number"))
}

/// Reads a number of megabytes. Returns bytes.
fn parse_megabytes(text: &str) -> Result<usize, String> {
    let megabytes = text.parse::<usize>().ok().filter(|megabytes| *megabytes > 0);
    let bytes = megabytes.and_then(|megabytes| megabytes.checked_mul(1 << 20));
    bytes.ok_or_else(|| format!("{text:?} is not a number of megabytes, such as 64"))
}

/// Reads `ID=ADDRESS`.
fn parse_node(text: &str) -> Result<(NodeID, String), String> {
    match text.split_once('=') {
        Some((id, address)) => Ok((parse_id(id)?, address.to_string())),
        None => Err(format!("{text:?} is not ID=ADDRESS, such as 1=10.0.0.1:7000")),
    }
}

/// Reads the files in `CA,CERT,KEY`.
fn parse_tls(text: &str) -> Result<Tls, String> {
    let files: Vec<&str> = text.split(',').collect();
    let [authority, certificate, key] = files[..] else {
        return Err("--tls needs three files, such as ca.pem,node.pem,node.key".into());
    };
    Tls::open(authority, certificate, key).map_err(|error| error.to_string())
}

fn program_name() -> String {
    let path = std::env::args_os().next().map(std::path::PathBuf::from);
    let name = path.as_ref().and_then(|path| path.file_name());
    name.map_or("PROGRAM".into(), |name| name.to_string_lossy().into_owned())
}

/// Logs to standard error, unless the program has a logger of its own.
fn log_to_stderr() {
    if log::set_logger(&Stderr).is_ok() {
        log::set_max_level(LevelFilter::Info);
    }
}

struct Stderr;

impl Log for Stderr {
    fn enabled(&self, metadata: &Metadata) -> bool {
        metadata.level() <= Level::Info
    }

    fn log(&self, record: &Record) {
        if self.enabled(record.metadata()) {
            let since =
                SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let seconds = since.as_secs() % 86_400;
            let hours = seconds / 3600;
            let minutes = seconds / 60 % 60;
            let seconds = seconds % 60;
            let level = record.level();
            let text = record.args();
            // In one piece, because other nodes may write to the same terminal.
            let line = format!("{hours:02}:{minutes:02}:{seconds:02} {level:5} {text}\n");
            // Standard error may be a file on a full disk. That must not end the node.
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }

    fn flush(&self) {}
}
