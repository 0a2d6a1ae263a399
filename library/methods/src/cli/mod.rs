//! A ready-made command line. `run` starts a node, and the other commands are for operators: the
//! commands of [`little_raft_admin`], and a few for versions, time and backups. Try it with
//! `--help`.
//!
//! This module needs the feature `cli`. The features `tls` and `prometheus` add the options `--tls`
//! and `--metrics`.
//!
//! ```no_run
//! # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! # struct Queue;
//! # #[little_raft_methods::replicated]
//! # impl Queue {}
//! fn main() -> std::process::ExitCode {
//!     little_raft_methods::cli::main::<Queue>(std::env::args(), |queue| {
//!         // Serve your own API here, with `queue.client()`.
//!         Ok(queue.wait_until_stopped()?)
//!     })
//! }
//! ```

mod sql;

use crate::header::{Header, Program};
use crate::health::{describe_version, migration_age};
use crate::offline::{pack, scratch_beside, try_migration, try_migration_in, unpack};
use crate::replicated::{Replicated, state_dir};
use crate::service::Service;
use crate::service_store::{DEFAULT_MAX_KEY_BYTES, ServiceStore};
use crate::shared::Shared;
use crate::state::Kind;
use crate::state_dir::SCRATCH_PREFIX;
use clap::{Args, FromArgMatches, Subcommand};
use little_raft_admin::{Admin, delete_scratch_on_signal, escape_lines, exit_on_signal_as_pid_1};
use little_raft_cluster::config::Consent;
use little_raft_cluster::store::create_dir;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Host, Stopped, StoreResult};
use little_raft_system::scratch::ScratchDir;
use little_raft_system::sync::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

/// The name of the only group.
const GROUP: &str = "main";
/// Each compaction costs a durable state a checkpoint. With the library's default of 1 MiB, a busy
/// node would make dozens a second.
const DURABLE_SNAPSHOT_BYTES: usize = 16 << 20;
/// How often a new node checks whether it has become a member. The value is arbitrary.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs a node
    Run(Options),
    #[command(flatten)]
    Online(Request),
    /// Runs this release's migrations on a backup, without changing the backup
    TryMigration { backup: PathBuf },
    /// Makes a backup from a file in the store's own format, such as a SQLite database
    Pack { file: PathBuf, backup: PathBuf },
    /// Writes the data of a backup to a file in the store's own format
    Unpack { backup: PathBuf, file: PathBuf },
}

/// The commands that the running node carries out.
#[derive(Debug, Subcommand, Serialize, Deserialize)]
enum Request {
    /// Shows the cluster version, and fails unless the running release is enabled
    Version,
    /// Retries a failed migration, and waits for the outcome
    Migrate,
    /// Sets the cluster time back to match the nodes' clocks
    ResetTime,
    /// Runs one SQL statement, and prints its rows
    Sql {
        statement: String,
        /// Lets the statement change data. It then runs on all nodes, and other writes wait for it
        #[arg(long)]
        write: bool,
        #[arg(from_global)]
        json: bool,
    },
}

/// The settings that a program can change with [`main_with`]. An option on the command line
/// overrides the matching setting.
#[derive(Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The library's settings, such as the timeouts.
    pub config: Config,
    /// See [`ServiceStore::with_max_key_bytes`].
    pub max_key_bytes: usize,
    /// Whether SIGTERM and Ctrl-C stop the node cleanly. To finish your requests first, switch this
    /// off, handle those signals in `serve`, and return from `serve`. With this off, a signal that
    /// arrives before we call `serve` ends the process at once, even if the process has PID 1.
    /// Default: true.
    pub stops_on_signal: bool,
}

#[derive(Debug, Args)]
struct Options {
    /// The host:port at which the other nodes reach this node
    #[arg(long, env = "RAFT_ADDRESS")]
    address: String,
    /// The addresses of the first nodes, separated by commas [default: only this node]
    #[arg(long, env = "RAFT_SEEDS", value_delimiter = ',', value_name = "ADDRESSES")]
    seeds: Vec<String>,
    /// Listens here instead, for example at 0.0.0.0:7000. Beyond loopback, a node needs a secret in
    /// RAFT_SECRET or RAFT_SECRET_FILE, or TLS
    #[arg(long, env = "RAFT_LISTEN", value_name = "ADDRESS")]
    listen: Option<String>,
    /// Nodes only talk to each other if they have the same name here
    #[arg(long, env = "RAFT_CLUSTER", default_value = "default", value_name = "NAME")]
    cluster: String,
    /// Creates the cluster without `bootstrap`, as soon as all seeds run with this and have no data
    #[arg(long, env = "RAFT_BOOTSTRAP")]
    bootstrap: bool,
    /// Becomes a voter without `add-voter`, even in the place of a member that has lost its disk
    #[arg(long, env = "RAFT_AUTO_JOIN")]
    auto_join: bool,
    /// The healthy node with the highest priority leads [default: 0]
    #[arg(
        long,
        env = "RAFT_LEADER_PRIORITY",
        value_name = "NUMBER",
        allow_negative_numbers = true
    )]
    leader_priority: Option<i32>,
    /// The memory for idempotency keys. SQLite keeps them on disk instead [default: 64 MiB]
    #[arg(long, env = "RAFT_MAX_KEY_BYTES", value_name = "BYTES")]
    max_key_bytes: Option<usize>,
    /// Serves metrics for Prometheus here, for example at 0.0.0.0:9000
    #[cfg(feature = "prometheus")]
    #[arg(long, env = "RAFT_METRICS", value_name = "ADDRESS")]
    metrics: Option<String>,
    /// Uses mutual TLS, with these three PEM files
    #[cfg(feature = "tls")]
    #[arg(long, env = "RAFT_TLS", value_delimiter = ',', value_name = "CA,CERTIFICATE,KEY")]
    tls: Vec<PathBuf>,
}

/// Carries out a command, and prints its result. `arguments` begins with the program's name, as
/// [`std::env::args`] does. Return the exit code from `main`.
///
/// For `run`, we call `serve` on a thread of its own, once the node is a member of the cluster. The
/// node stops cleanly when `serve` returns, and on SIGTERM or Ctrl-C. This function returns when the
/// node stops. Install a logger first.
pub fn main<S: Service>(
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    serve: impl FnOnce(Replicated<S>) -> StoreResult<()> + Send + 'static,
) -> ExitCode {
    main_with(arguments, |_| {}, serve)
}

/// Like [`main`], but `configure` can change the [`Settings`] before the node starts.
///
/// ```no_run
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Queue;
/// # #[little_raft_methods::replicated]
/// # impl Queue {}
/// little_raft_methods::cli::main_with::<Queue>(
///     std::env::args(),
///     |settings| settings.config.call_timeout = std::time::Duration::from_secs(30),
///     |queue| Ok(queue.wait_until_stopped()?),
/// );
/// ```
pub fn main_with<S: Service>(
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    configure: impl FnOnce(&mut Settings),
    serve: impl FnOnce(Replicated<S>) -> StoreResult<()> + Send + 'static,
) -> ExitCode {
    dispatch::<S>(arguments, |dir, options| {
        run(dir, options, None, configure, |node, _| serve(node))
    })
}

/// Like [`main_with`], but the node's connections come from your `transport`, so that Raft can share a
/// port with your API. `docs/controllers.md` in the repository shows that with axum.
///
/// A node needs connections to become a member, so **we call `serve` before it is one.** Listen at
/// [`Host::address`], and pass the streams of the other nodes to [`Host::accept`]. Until the node
/// is a member, its calls fail or wait. `--tls` and `RAFT_SECRET` work as usual, and `--listen` is
/// refused.
///
/// ```no_run
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Queue;
/// # #[little_raft_methods::replicated]
/// # impl Queue {}
/// # use little_raft_methods::{Host, StoreResult};
/// # fn dial(address: &str) -> std::io::Result<std::net::TcpStream> { std::net::TcpStream::connect(address) }
/// # fn serve_http(_: QueueClient, _: Host) -> StoreResult<()> { Ok(()) }
/// little_raft_methods::cli::main_with_transport::<Queue>(
///     std::env::args(),
///     little_raft_cluster::transport::Transport::custom(dial),
///     |_settings| {},
///     |queue, host| serve_http(queue.client(), host),
/// );
/// ```
pub fn main_with_transport<S: Service>(
    arguments: impl IntoIterator<Item = impl Into<OsString>>, transport: Transport,
    configure: impl FnOnce(&mut Settings),
    serve: impl FnOnce(Replicated<S>, Host) -> StoreResult<()> + Send + 'static,
) -> ExitCode {
    dispatch::<S>(arguments, |dir, options| run(dir, options, Some(transport), configure, serve))
}

/// Parses the command line, carries out its command, and prints the result.
fn dispatch<S: Service>(
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    run: impl FnOnce(&Path, &Options) -> StoreResult<Stopped>,
) -> ExitCode {
    let mut arguments = Vec::from_iter(arguments.into_iter().map(Into::into));
    let parser = Command::augment_subcommands(little_raft_admin::command());
    let parser = parser.about("Runs a node, or gives a command to a node").long_about(None);
    let parser = parser.mut_subcommand("sql", |it| it.hide(S::Kind::CONSOLE.is_none()));
    let matches = match parser.mut_arg("group", |it| it.hide(true)).try_get_matches_from(&arguments)
    {
        Ok(matches) => matches,
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { 2.into() } else { ExitCode::SUCCESS };
        }
    };
    let Ok(command) = Command::from_arg_matches(&matches) else {
        if !matches.contains_id("group") {
            arguments.insert(1, format!("--group={GROUP}").into());
        }
        let mut scratch = None;
        return little_raft_admin::run(arguments, |dir| open_copy::<S>(dir, &mut scratch));
    };
    let dir = matches.get_one::<PathBuf>("data").map(PathBuf::as_path);
    let is_json = matches.get_flag("json");
    let result = if is_json && !matches!(command, Command::Online(Request::Sql { .. })) {
        Err("this command has no JSON output: try `status --json`".into())
    } else {
        carry_out::<S>(command, dir, run)
    };
    // A reader that has seen enough, such as `head`, does not make the command fail.
    let _ = match &result {
        Ok(text) => writeln!(io::stdout(), "{text}"),
        Err(error) if is_json => {
            writeln!(io::stdout(), "{}", json!({ "error": error.to_string() }))
        }
        Err(error) => writeln!(io::stderr(), "error: {}", escape_lines(error.to_string().lines())),
    };
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn carry_out<S: Service>(
    command: Command, dir: Option<&Path>, run: impl FnOnce(&Path, &Options) -> StoreResult<Stopped>,
) -> StoreResult<String> {
    let dir = dir.ok_or("name the node's directory with --data");
    if !matches!(command, Command::Run(_)) {
        delete_scratch_on_signal()?;
    }
    match command {
        Command::Run(options) => Ok(match run(dir?, &options)?.has_saved {
            true => "the node has saved its state, and has stopped".into(),
            false => "the node has stopped without saving its state".into(),
        }),
        Command::Online(request) => little_raft_admin::ask(dir?, &request),
        Command::TryMigration { backup } => {
            let trial = try_migration::<S>(backup)?;
            let from = trial.from_version;
            let to = S::VERSION;
            Ok(format!("migrating from version {from} to {to} takes {:.1?}", trial.duration))
        }
        Command::Pack { file, backup } => {
            pack::<S>(file, &backup).map(|()| format!("wrote {}", backup.display()))
        }
        Command::Unpack { backup, file } => {
            unpack::<S>(backup, &file).map(|()| format!("wrote {}", file.display()))
        }
    }
}

/// Opens a copy of a node's state, which lasts as long as `scratch`. `recover` applies entries that
/// may not be committed, so the node could not start again if we used the original.
fn open_copy<S: Service>(
    dir: &Path, scratch: &mut Option<ScratchDir>,
) -> StoreResult<ServiceStore<S>> {
    let original = state_dir(dir, GROUP);
    if !original.try_exists()? {
        // The node's data disk is more likely to have room for a whole state, but it may be
        // read-only.
        let empty = ScratchDir::new(dir, SCRATCH_PREFIX)
            .or_else(|_| ScratchDir::new(std::env::temp_dir(), "little-raft-"))?;
        return Ok(ServiceStore::open(scratch.insert(empty).path())?);
    }
    let copy = scratch.insert(scratch_beside(&original)?).path();
    copy_files(&original, copy)
        .map_err(|error| format!("cannot make a copy of {}: {error}", original.display()))?;
    Ok(ServiceStore::open(copy)?)
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.path().is_dir() {
            create_dir(&copy)?;
            copy_files(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}

fn run<S: Service>(
    dir: &Path, options: &Options, own_transport: Option<Transport>,
    configure: impl FnOnce(&mut Settings),
    serve: impl FnOnce(Replicated<S>, Host) -> StoreResult<()> + Send + 'static,
) -> StoreResult<Stopped> {
    let exits_on_signal = exit_on_signal_as_pid_1()?;
    let serves_at_once = own_transport.is_some();
    let transport = options.transport(own_transport)?;
    let host = Host::open_with(dir, &options.cluster, &options.address, transport)?;
    let Settings { config, max_key_bytes, stops_on_signal } =
        options.settings::<S>(host.address(), configure);
    let admin = Admin::open(host)?;
    if stops_on_signal {
        admin.stop_on_signal()?;
        exits_on_signal.store(false, SeqCst);
    }
    #[cfg(feature = "prometheus")]
    if let Some(address) = &options.metrics {
        admin.serve_metrics(address)?;
    }
    let dir = admin.host().dir().to_path_buf();
    let store = ServiceStore::open(state_dir(&dir, GROUP))?.with_max_key_bytes(max_key_bytes);
    let shared = store.shared.clone();
    admin.before_bootstrap({
        let shared = shared.clone();
        move |_, backup| check_bootstrap::<S>(&dir, &shared, backup)
    });
    let replica =
        Replicated::start_with(config, store, |config, store| admin.start(GROUP, config, store))?;
    admin.on_request({
        let replica = replica.clone();
        move |request| answer(&replica, &shared, &request)
    });
    while !serves_at_once && replica.handle().group_id().is_none() {
        if replica.handle().status().is_none() {
            return Ok(replica.stop()?);
        }
        thread::sleep(POLL_INTERVAL);
    }
    let served = Arc::new(Mutex::new(Ok(())));
    let serve_and_stop = {
        let replica = replica.clone();
        let served = served.clone();
        let host = admin.host().clone();
        move || {
            exits_on_signal.store(false, SeqCst);
            let result = catch_unwind(AssertUnwindSafe(|| serve(replica.clone(), host)));
            *served.lock() = result.unwrap_or_else(|_| Err("the program has panicked".into()));
            replica.stop()
        }
    };
    thread::Builder::new().name("serve".into()).spawn(serve_and_stop)?;
    replica.wait_until_stopped()?;
    std::mem::replace(&mut *served.lock(), Ok(()))?;
    Ok(replica.stop()?)
}

impl Options {
    fn transport(&self, own_transport: Option<Transport>) -> StoreResult<Transport> {
        let transport = match (own_transport, &self.listen) {
            (Some(_), Some(_)) => {
                return Err("this program opens its own port: drop --listen".into());
            }
            (Some(transport), None) => transport,
            (None, Some(address)) => Transport::tcp_at(address),
            (None, None) => Transport::tcp(),
        };
        #[cfg(feature = "tls")]
        match &self.tls[..] {
            [] => {}
            [ca, certificate, key] => {
                return Ok(transport.with_tls(little_raft_cluster::transport::Tls::open(
                    ca,
                    certificate,
                    key,
                )?));
            }
            _ => return Err("--tls needs three files: CA,CERTIFICATE,KEY".into()),
        }
        Ok(transport)
    }

    fn settings<S: Service>(
        &self, own_address: &str, configure: impl FnOnce(&mut Settings),
    ) -> Settings {
        let mut config = Config::new([own_address]);
        config.consent = Consent::ToAny;
        if S::Kind::IS_DURABLE {
            config.snapshot_bytes = DURABLE_SNAPSHOT_BYTES;
        }
        let mut settings =
            Settings { config, max_key_bytes: DEFAULT_MAX_KEY_BYTES, stops_on_signal: true };
        configure(&mut settings);
        let Settings { mut config, max_key_bytes, stops_on_signal } = settings;
        if !self.seeds.is_empty() {
            config.seeds.clone_from(&self.seeds);
        }
        if self.bootstrap {
            config = config.bootstrapping();
        }
        if self.auto_join {
            config = config.replacing();
        }
        config.leader_priority = self.leader_priority.unwrap_or(config.leader_priority);
        Settings {
            config,
            max_key_bytes: self.max_key_bytes.unwrap_or(max_key_bytes),
            stops_on_signal,
        }
    }
}

/// The library would accept a backup whose migration fails. It also takes whatever the store has
/// as the initial state, even the data of a `restore` that the operator has called off.
fn check_bootstrap<S: Service>(
    dir: &Path, shared: &Shared, backup: Option<&Path>,
) -> StoreResult<()> {
    if let Some(backup) = backup {
        // If the node crashes during this trial, its next start deletes the scratch directory.
        let parent = if S::Kind::IS_DURABLE { state_dir(dir, GROUP) } else { dir.into() };
        try_migration_in::<S>(ScratchDir::new(parent, SCRATCH_PREFIX)?.path(), backup).map_err(
            |error| format!("this program cannot use the backup {}: {error}", backup.display()),
        )?;
    } else if shared.header() != Header::new(1) {
        let advice = "repeat the restore with --from, or empty the node's directory";
        return Err(format!("this node has data, for example from a restore: {advice}").into());
    }
    Ok(())
}

fn answer<S: Service>(
    replica: &Replicated<S>, shared: &Shared, request: &Request,
) -> StoreResult<String> {
    match request {
        Request::Version => {
            // A read would have to wait for the migration.
            if migration_age(shared, &shared.header()).is_none() {
                replica.handle().read_barrier().wait()?;
            }
            Ok(describe_version(shared, &Program::of::<S>())?)
        }
        Request::Sql { statement, write, json } => {
            let call = if *write { replica.execute(statement) } else { replica.query(statement) };
            let table = call.wait()?;
            Ok(if *json { sql::to_json(&table) } else { sql::to_text(&table, *write) })
        }
        Request::Migrate => {
            replica.migrate().wait()?;
            Ok(format!("the cluster version is {}", S::VERSION))
        }
        Request::ResetTime => {
            replica.reset_time().wait()?;
            Ok("the cluster time matches the nodes' clocks".into())
        }
    }
}
