//! What a server needs from its process: a logger, signals, file descriptors and a host name.

use env_logger::{Builder, Env, Target};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::TERM_SIGNALS;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use std::{io, thread};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};

/// How many lines may wait to be written, which is about 2 MB. A node logs that many in days.
const MAX_WAITING_LINES: usize = 10_000;
/// The second that the logger gives its remaining lines, and an arbitrary margin for a slow reader.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new container may take to appear in the DNS.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Logs to standard error for as long as the result exists. `default_level` applies if `RUST_LOG`
/// is not set.
///
/// With an ordinary logger, a node would hang when nobody reads its output and the pipe fills up.
/// This one writes on a thread of its own, and drops lines if it has to.
pub(super) fn start_logger(default_level: &str) -> WorkerGuard {
    let queue = NonBlockingBuilder::default().buffered_lines_limit(MAX_WAITING_LINES);
    let (writer, guard) = queue.thread_name("logger").finish(io::stderr());
    let mut logger = Builder::from_env(Env::default().default_filter_or(default_level));
    // We explain such a wait ourselves, in terms of our own commands.
    logger.filter_module("little_raft_cluster::waiting", log::LevelFilter::Off);
    let _ = logger.format_target(false).target(Target::Pipe(Box::new(writer))).try_init();
    guard
}

/// Stops the logger of a node that is about to print an error and exit. If nobody reads standard
/// error, printing would block, and no supervisor would restart the node. So in that case, this
/// ends the process with exit code 1.
pub(super) fn finish_logger_or_exit(logger: WorkerGuard) {
    let (sender, is_finished) = channel();
    let finish = move || {
        drop(logger);
        // The logger holds this lock for as long as a write blocks.
        drop(io::stderr().lock());
        let _ = sender.send(());
    };
    let thread = thread::Builder::new().spawn(finish);
    if thread.is_ok() && is_finished.recv_timeout(FINISH_TIMEOUT).is_err() {
        signal_hook::low_level::exit(1);
    }
}

/// Ends this process with exit code 1 if it is still running `timeout` after Ctrl-C or SIGTERM. A
/// graceful shutdown needs many threads to cooperate, and any of them may be stuck.
pub(super) fn exit_after_signal(timeout: Duration) -> io::Result<()> {
    let mut signals = signal_hook::iterator::Signals::new(TERM_SIGNALS)?;
    let wait = move || {
        signals.forever().next();
        thread::sleep(timeout);
        // Neither logging nor `process::exit`, which flushes standard output, is sure to return.
        signal_hook::low_level::exit(1);
    };
    thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}

/// The usual limit of 1,024 open files would only allow about that many connections.
pub(super) fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// The number at the end of the host name, such as 2 for `kv-2.example.com`. That is how the pods
/// of a StatefulSet tell themselves apart.
pub(super) fn ordinal() -> Result<usize, String> {
    let system = || rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name = std::env::var("HOSTNAME").unwrap_or_else(|_| system());
    let host = name.split('.').next().unwrap_or_default();
    let number = host.rsplit_once('-').and_then(|(_, number)| number.parse().ok());
    number.ok_or(format!("the host name {name:?} does not end with a number, as \"kv-2\" does"))
}

/// Resolves a `host:port` at which we are going to listen. This blocks until the name points to
/// this machine, because a new container may start before the DNS knows about it.
pub(super) fn resolve_own(address: &str) -> io::Result<SocketAddr> {
    if let Ok(socket) = address.parse() {
        return Ok(socket);
    }
    let began = Instant::now();
    loop {
        let is_own = |socket: &SocketAddr| TcpListener::bind((socket.ip(), 0)).is_ok();
        let error = match address.to_socket_addrs().map(|mut sockets| sockets.find(is_own)) {
            Ok(Some(socket)) => return Ok(socket),
            Ok(None) => io::Error::other("the name resolves to another machine"),
            Err(error) => error,
        };
        if error.kind() == io::ErrorKind::InvalidInput || began.elapsed() > RESOLVE_TIMEOUT {
            return Err(error);
        }
        log::warn!("waiting for {address} to appear in the DNS: {error}");
        thread::sleep(Duration::from_secs(1));
    }
}
