//! The command line.

mod bootstrap;
mod client;
mod cluster;
mod demo;
mod failure;
mod guard;
mod import;
mod init;
mod keys;
mod lock;
mod output;
mod serve;

use clap::{Args, Parser, Subcommand};
use client::{Client, TlsFiles};
use failure::Failure;
use output::Output;
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// A replicated key-value database: run a node, or talk to a cluster.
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
  kv demo                         three nodes in one process; then, in another terminal:
  kv put fruit apple              write
  kv get fruit                    read, from any node, never old data
  kv lock deploy -- ./deploy.sh   run a program that must run only once at a time
For ranges, transactions, watches and users, use etcdctl.

A cluster:
  kv init --hosts 10.0.0.1,10.0.0.2,10.0.0.3      write a configuration with certificates
  kv serve --config cluster.yaml --name node1     on each machine, with the name of its node
  export KV_NODES=10.0.0.1:2379,10.0.0.2:2379     which nodes the commands ask
  kv bootstrap                                    once, when all nodes run

Exit codes:
  0  done
  1  there is no such key, or the cluster refuses; nothing was done
  2  the command is wrong, or not permitted
  3  no node could do it, and nothing was done; try again later
  4  the outcome is unknown: it may have been done or not; read to find out
  5  something else has failed, a disk for example";

#[derive(Args)]
struct Shared {
    /// The nodes to ask, as host:port, one after the other until one answers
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
    /// The token to send
    #[arg(long, env = "KV_TOKEN", global = true, hide_env_values = true)]
    token: Option<String>,
    /// The format of the output
    #[arg(long, global = true, value_enum, default_value_t)]
    output: Output,
    /// How long to try, in seconds
    #[arg(long, env = "KV_TIMEOUT", global = true, default_value_t = 15, value_name = "SECONDS")]
    timeout: u64,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node
    #[command(after_help = "\
            Ctrl-C, SIGTERM and SIGHUP stop the node. Before that, it answers the requests that \
            are in flight, and transfers the leadership.\n\
            RUST_LOG=debug logs more.")]
    Serve(serve::Serve),
    /// Write a configuration, certificates and a root token for a new cluster
    #[command(after_help = "\
            Examples:\n\
            \x20 kv init                      three nodes on this machine\n\
            \x20 kv init shop --hosts 10.0.0.1,10.0.0.2,10.0.0.3\n\n\
            If the configuration exists, only certificates that are missing are written: for \
            nodes that you have added to it, for --client, and for those that you have deleted \
            to renew them.")]
    Init(init::Init),
    /// Create the cluster, once, when all its nodes run and are empty
    #[command(after_help = "\
            Examples:\n\
            \x20 kv bootstrap\n\
            \x20 kv bootstrap --from monday.backup\n\n\
            The members are the nodes in the configuration of the node that is asked, except \
            those with `joining: true`.")]
    Bootstrap(bootstrap::Bootstrap),
    /// Run three nodes in this process, with data in a temporary directory
    Demo(demo::Demo),
    /// Print the value of a key
    #[command(after_help = "Examples:\n  kv get fruit\n  kv get picture > picture.png")]
    Get { key: String },
    /// Give a key a value; - reads it from standard input
    #[command(after_help = "Examples:\n  kv put fruit apple\n  kv put picture - < picture.png")]
    Put { key: String, value: String },
    /// Delete a key
    #[command(visible_alias = "delete")]
    Del { key: String },
    /// Run a program while holding a lock
    #[command(after_help = "\
            Example:\n\
            \x20 kv lock deploy -- ./deploy.sh\n\n\
            The program finds the key in KV_KEY, and in KV_REVISION a number that is greater \
            for each holder.\n\
            It ends before the lock does, with all that it has started: SIGTERM comes a quarter \
            of --ttl before the lease\n\
            may expire, and SIGKILL in time before that happens. If somebody deletes the key, \
            SIGKILL comes at once.")]
    Lock(lock::Lock),
    /// Run a program while being the elected leader
    #[command(after_help = "\
            Example:\n\
            \x20 kv elect scheduler 10.0.0.7:9000 -- ./scheduler\n\n\
            `etcdctl elect --listen scheduler` tells others who leads.")]
    Elect(lock::Elect),
    /// Print the status of all nodes
    #[command(after_help = "Exits with 3 if there is no leader.")]
    Status,
    /// Print the members of the cluster, or change them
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
    /// Write all data to a file
    Backup(cluster::Backup),
    /// Copy the keys and leases of a running etcd into a backup
    #[command(after_help = "\
            Example:\n\
            \x20 kv import etcd.backup --from 10.0.0.1:2379 --ca ca.crt --cert client.crt \
            --cert-key client.key\n\n\
            Stop the clients of etcd first: later writes are not copied. Neither are users and \
            roles.")]
    Import(import::Import),
    /// Verify a backup, or the data directory of a stopped node, and say what it holds
    Inspect(serve::Inspect),
    /// Write a backup from the data directory of a stopped node, when the quorum is lost for good
    #[command(after_help = "\
            Example:\n\
            \x20 kv recover data/node1 last.backup\n\n\
            Take the node for which `kv inspect` shows the greatest term, and then the greatest \
            index.")]
    Recover(serve::Recover),
    #[command(hide = true)]
    Guard(guard::Guard),
    #[command(hide = true)]
    Exec(guard::Exec),
}

/// Runs the command.
pub(crate) fn run() -> ExitCode {
    let arguments = Arguments::parse();
    let level = match arguments.command {
        Command::Serve(_) => "info",
        _ => "error",
    };
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or(level)).init();
    let output = arguments.shared.output;
    let threads = match &arguments.command {
        Command::Serve(serve) => serve.client_threads(),
        _ => 1,
    };
    let runtime = match runtime(threads) {
        Ok(runtime) => runtime,
        Err(error) => return fail(output, &error.into()),
    };
    match runtime.block_on(execute(arguments)) {
        Ok(code) => code,
        Err(failure) if failure.is_harmless() => ExitCode::SUCCESS,
        Err(failure) => fail(output, &failure),
    }
}

fn runtime(threads: usize) -> io::Result<Runtime> {
    // With a single thread, no request is ever handed from one thread to another.
    if threads == 1 {
        return Builder::new_current_thread().enable_all().build();
    }
    Builder::new_multi_thread().worker_threads(threads).enable_all().build()
}

fn fail(output: Output, failure: &Failure) -> ExitCode {
    match output {
        Output::Text => eprintln!("kv: {failure}"),
        Output::Json => eprintln!("{}", failure.json()),
    }
    failure.exit_code()
}

async fn execute(arguments: Arguments) -> Result<ExitCode, Failure> {
    let Shared { nodes, tls, token, output, timeout } = arguments.shared;
    let client = Client::new(&nodes, Duration::from_secs(timeout), &tls, token)?;
    match arguments.command {
        Command::Serve(arguments) => serve::serve(arguments).await,
        Command::Init(arguments) => init::init(arguments),
        Command::Bootstrap(arguments) => bootstrap::bootstrap(&client, output, arguments).await,
        Command::Demo(arguments) => demo::demo(arguments).await,
        Command::Get { key } => keys::get(&client, output, key).await,
        Command::Put { key, value } => keys::put(&client, output, key, value).await,
        Command::Del { key } => keys::delete(&client, output, key).await,
        Command::Lock(arguments) => return lock::lock(&client, arguments).await,
        Command::Elect(arguments) => return lock::elect(&client, arguments).await,
        Command::Status => cluster::status(&client, output).await,
        Command::Members(arguments) => cluster::members(&client, output, arguments).await,
        Command::Transfer(arguments) => cluster::transfer(&client, output, arguments).await,
        Command::Backup(arguments) => cluster::backup(&client, output, arguments).await,
        Command::Import(arguments) => import::import(&client, output, arguments).await,
        Command::Inspect(arguments) => serve::inspect(output, &arguments),
        Command::Recover(arguments) => serve::recover(output, &arguments),
        Command::Guard(arguments) => return guard::guard(arguments),
        Command::Exec(arguments) => Err(guard::exec(arguments)),
    }?;
    Ok(ExitCode::SUCCESS)
}
