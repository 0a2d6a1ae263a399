//! The `kv` command line: its arguments, its help, and the dispatch to each command.

mod bootstrap;
mod client;
mod cluster;
mod demo;
mod etcd;
mod failure;
mod guard;
mod import;
mod init;
mod keys;
mod lock;
mod offline;
mod output;
mod process;
mod serve;

use clap::{Args, Parser, Subcommand, value_parser};
use client::{Client, TlsFiles};
use failure::Failure;
use output::Output;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// A replicated key-value database that speaks etcd's API. Run a node, or talk to a cluster.
#[derive(Parser)]
#[command(version, max_term_width = 100, after_help = AFTER_HELP, subcommand_required = true,
          arg_required_else_help = true)]
pub(crate) struct Arguments {
    #[command(flatten)]
    shared: Shared,
    #[command(subcommand)]
    command: Command,
}

const AFTER_HELP: &str = "\
To try it:
  kv demo                         start three nodes in one process; then, in another terminal:
  kv put fruit apple              write a key
  kv get fruit                    read it from any node, always up to date
  kv lock deploy -- ./deploy.sh   run a program while holding a lock
For ranges, transactions, watches and users, use etcdctl.

To set up a cluster:
  kv init --hosts 10.0.0.1,10.0.0.2,10.0.0.3      write a configuration with certificates
  kv serve --config cluster.yaml --name node1     on each machine, with the name of its node
  export KV_NODES=10.0.0.1:2379,10.0.0.2:2379     tell the other commands where the nodes are
  kv bootstrap                                    create the cluster once all nodes are running

Exit codes:
  0  success
  1  the key does not exist, or the cluster refused the request; nothing was done
  2  the command is invalid, or you lack permission
  3  no node could serve the request, and nothing was done; try again later
  4  the request may or may not have taken effect; read to find out
  5  any other failure, such as a full disk

`lock` and `elect` pass on the exit code of their program. They exit with 3 if they lose the lock,
in which case the program may have done part of its work.";

#[derive(Args)]
struct Shared {
    /// The nodes to connect to, as host:port; they are tried in turn until one answers
    #[arg(
        long,
        env = "KV_NODES",
        global = true,
        value_delimiter = ',',
        value_name = "NODE,NODE",
        default_value = "127.0.0.1:2379,127.0.0.1:2380,127.0.0.1:2381"
    )]
    nodes: Vec<String>,
    #[command(flatten)]
    tls: TlsFiles,
    /// The token to authenticate with. Other users can see your command line, so prefer the
    /// variable or --token-file
    #[arg(long, env = "KV_TOKEN", global = true, hide_env_values = true)]
    token: Option<String>,
    /// Read the token from this file instead; /dev/stdin works too
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The output format
    #[arg(long, global = true, value_enum, default_value_t)]
    output: Output,
    /// How long to keep trying, in seconds
    #[arg(long, env = "KV_TIMEOUT", global = true, default_value_t = 15, value_name = "SECONDS")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    timeout: u32,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node
    #[command(after_help = "\
            Ctrl-C, SIGTERM and SIGHUP stop the node gracefully: it first answers the requests \
            in flight and hands over leadership.\n\
            Set RUST_LOG=debug for more detailed logs.")]
    Serve(serve::Serve),
    /// Run a node with etcd's flags and ETCD_* variables, as kv also does under the name etcd
    Etcd(etcd::Etcd),
    /// Write a configuration, certificates and a root token for a new cluster
    #[command(after_help = "\
            Examples:\n\
            \x20 kv init                      three nodes on this machine\n\
            \x20 kv init shop --hosts 10.0.0.1,10.0.0.2,10.0.0.3\n\n\
            If the configuration already exists, only missing certificates are written: for \
            nodes that you have added to it, for --client, and for any that you have deleted \
            in order to renew them.")]
    Init(init::Init),
    /// Create the cluster; run this once, when all nodes are up and still empty
    #[command(after_help = "\
            Examples:\n\
            \x20 kv bootstrap\n\
            \x20 kv bootstrap --from monday.backup\n\n\
            The members are taken from the configuration of one of --nodes, leaving out those \
            with `joining: true`. If their lists differ, name all nodes.")]
    Bootstrap(bootstrap::Bootstrap),
    /// Run three nodes in this process, with their data in a temporary directory
    Demo(demo::Demo),
    /// Print the value of a key
    #[command(after_help = "Examples:\n  kv get fruit\n  kv get picture > picture.png")]
    Get { key: String },
    /// Set the value of a key; a value of - is read from standard input
    #[command(after_help = "Examples:\n  kv put fruit apple\n  kv put picture - < picture.png")]
    Put { key: String, value: String },
    /// Delete a key
    #[command(visible_alias = "delete")]
    Del { key: String },
    /// Run a program while holding a lock
    #[command(after_help = "\
            Example:\n\
            \x20 kv lock deploy -- ./deploy.sh\n\n\
            The program gets the lock's key in KV_KEY, and a fencing token in KV_REVISION: \
            a number that is higher for each new holder.\n\n\
            If the lease cannot be renewed, the program and its descendants get SIGTERM a \
            quarter of --ttl before the lease can expire, and SIGKILL shortly before it does. \
            If someone deletes the key, they get SIGKILL at once.")]
    Lock(lock::Lock),
    /// Wait to be elected, and run a program while leading
    #[command(after_help = "\
            Example:\n\
            \x20 kv elect scheduler 10.0.0.7:9000 -- ./scheduler\n\n\
            `etcdctl elect --listen scheduler` shows who the current leader is.")]
    Elect(lock::Elect),
    /// Print the status of all nodes
    #[command(after_help = "Exits with code 3 if there is no leader.")]
    Status,
    /// List the members of the cluster, or change them
    #[command(after_help = "\
            Examples:\n\
            \x20 kv members\n\
            \x20 kv members add node4 --id 4 --raft 10.0.0.4:7101\n\
            \x20 kv members remove node2\n\n\
            Start a new node first, with an empty data directory.\n\
            Once an addition has begun, it finishes by itself, even if you interrupt the command.")]
    Members(cluster::Members),
    /// Make another node the leader
    Transfer(cluster::Transfer),
    /// Let old nodes serve again that have found a restored cluster; stop that one first
    KeepCluster,
    /// Replace the data of a node that has diverged with that of the leader
    ReplaceData,
    /// Save a backup of the cluster to a file
    Backup(cluster::Backup),
    /// Copy the keys and leases of a running etcd into a backup
    #[command(after_help = "\
            Example:\n\
            \x20 kv import etcd.backup --from 10.0.0.1:2379 --ca ca.crt --cert client.crt \
            --cert-key client.key\n\n\
            Stop etcd's clients first, because later writes are not copied. Nor are users and \
            roles.\n\n\
            --token and KV_TOKEN belong to your kv cluster, so they are never sent to the source. \
            If the source requires a login, use --user, or --from-token for another kv cluster.")]
    Import(import::Import),
    /// Verify a backup, a snapshot or the data directory of a stopped node, and say what it holds
    Inspect(offline::Inspect),
    /// Make a backup from the data directories of stopped nodes, for a cluster that cannot run
    #[command(after_help = "\
            Examples:\n\
            \x20 kv recover --accept-loss data/node1 last.backup   the quorum is lost\n\
            \x20 kv recover data/node1 data/node2 last.backup      it has new addresses\n\n\
            Name all directories that you still have, and the most up-to-date one is used. Then \
            start empty nodes, and run `kv bootstrap --from`.")]
    Recover(offline::Recover),
    #[command(hide = true)]
    Guard(guard::Guard),
    #[command(hide = true)]
    Exec(guard::Exec),
}

/// Parses the arguments, runs the command, and returns its exit code.
pub(crate) fn run() -> ExitCode {
    let arguments = Arguments::parse_from(etcd::arguments());
    let level = match &arguments.command {
        Command::Etcd(etcd) => etcd.log_level(),
        Command::Serve(_) => "info",
        _ => "error",
    };
    let logger = process::start_logger(level);
    let output = arguments.shared.output;
    let threads = match &arguments.command {
        Command::Serve(serve) => serve.threads.client_threads(),
        Command::Etcd(etcd) => etcd.threads.client_threads(),
        _ => 1,
    };
    let runtime = match runtime(threads) {
        Ok(runtime) => runtime,
        Err(error) => return fail(output, &error.into()),
    };
    let is_server = matches!(arguments.command, Command::Serve(_) | Command::Etcd(_));
    let result = runtime.block_on(execute(arguments));
    // The log comes before the error.
    match result {
        Err(_) if is_server => process::finish_logger_or_exit(logger),
        _ => drop(logger),
    }
    match result {
        Ok(code) => code,
        Err(failure) if failure.is_harmless() => ExitCode::SUCCESS,
        Err(failure) => fail(output, &failure),
    }
}

fn runtime(threads: usize) -> io::Result<Runtime> {
    // With a single thread, no request is ever handed from one thread to another.
    if threads == 1 {
        return Builder::new_current_thread().thread_name("blocking").enable_all().build();
    }
    // The names tell an operator in `top -H` whether more client threads would help. tokio starts
    // its workers first, and adds threads for blocking work later.
    let started = AtomicUsize::new(0);
    let name = move || match started.fetch_add(1, Ordering::Relaxed) {
        number if number < threads => format!("clients-{number}"),
        _ => "blocking".to_string(),
    };
    Builder::new_multi_thread().worker_threads(threads).thread_name_fn(name).enable_all().build()
}

fn fail(output: Output, failure: &Failure) -> ExitCode {
    match output {
        Output::Text => eprintln!("kv: {failure}"),
        Output::Json => eprintln!("{}", failure.json()),
    }
    failure.exit_code()
}

fn read_token(path: &Path) -> Result<String, Failure> {
    /// We read at most this much, because the path may name the wrong file, of any size. Real
    /// tokens are far shorter.
    const MAX_BYTES: usize = 4096;
    const BYTE_ORDER_MARK: char = '\u{feff}';
    let mut text = String::new();
    File::open(path)
        .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_string(&mut text))
        .map_err(|error| Failure::usage(format!("cannot read --token-file: {error}")))?;
    let token = text.trim_start_matches(BYTE_ORDER_MARK).trim();
    if text.len() > MAX_BYTES || token.is_empty() {
        return Err(Failure::usage(format!("--token-file must have 1 to {MAX_BYTES} bytes")));
    }
    Ok(token.into())
}

async fn execute(arguments: Arguments) -> Result<ExitCode, Failure> {
    let Shared { nodes, tls, token, token_file, output, timeout } = arguments.shared;
    let timeout = Duration::from_secs(timeout.into());
    // Commands that connect to no node must not fail over the settings for that.
    let client = || {
        let token = token_file.as_deref().map(read_token).transpose()?.or(token);
        Client::new(&nodes, timeout, &tls, token)
    };
    match arguments.command {
        Command::Serve(arguments) => serve::serve(arguments).await,
        Command::Etcd(arguments) => etcd::etcd(arguments).await,
        Command::Init(arguments) => init::init(arguments),
        Command::Bootstrap(arguments) => bootstrap::bootstrap(&client()?, output, arguments).await,
        Command::Demo(arguments) => demo::demo(arguments).await,
        Command::Get { key } => keys::get(&client()?, output, key).await,
        Command::Put { key, value } => keys::put(&client()?, output, key, value).await,
        Command::Del { key } => keys::delete(&client()?, output, key).await,
        Command::Lock(arguments) => return lock::lock(&client()?, arguments).await,
        Command::Elect(arguments) => return lock::elect(&client()?, arguments).await,
        Command::Status => cluster::status(&client()?, output).await,
        Command::Members(arguments) => cluster::members(&client()?, output, arguments).await,
        Command::Transfer(arguments) => cluster::transfer(&client()?, output, arguments).await,
        Command::KeepCluster => cluster::keep(&client()?, output).await,
        Command::ReplaceData => cluster::replace_data(&client()?, output).await,
        Command::Backup(arguments) => cluster::backup(&client()?, output, arguments).await,
        Command::Import(arguments) => import::import(timeout, &tls, output, arguments).await,
        Command::Inspect(arguments) => offline::inspect(output, &arguments),
        Command::Recover(arguments) => offline::recover(output, &arguments),
        Command::Guard(arguments) => return guard::guard(arguments),
        Command::Exec(arguments) => Err(guard::exec(arguments)),
    }?;
    Ok(ExitCode::SUCCESS)
}
