//! The command line.

use crate::{shards, web};
use env_logger::{Builder, Env, Target};
use futures_util::future::try_join_all;
use little_raft_cluster::{Config, Host};
use std::env;
use std::error::Error;
use std::num::NonZero;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;

const USAGE: &str = "usage: flags [--bootstrap] DIR HTTP_ADDRESS RAFT_ADDRESS SEED...";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

pub(crate) fn main() -> ExitCode {
    // A replica logs on its own thread, so it must not have to wait for whoever reads our output.
    let (log, _guard) = tracing_appender::non_blocking(std::io::stderr());
    let mut logger = Builder::from_env(Env::new().default_filter_or("info"));
    logger.target(Target::Pipe(Box::new(log))).init();
    if let Err(error) = run(&Vec::from_iter(env::args().skip(1))) {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Serves until a shard fails, or the process is told to stop.
#[tokio::main]
async fn run(arguments: &[String]) -> Result<()> {
    let bootstraps = arguments.first().is_some_and(|first| first == "--bootstrap");
    let arguments = &arguments[usize::from(bootstraps)..];
    let [dir, http, address, seeds @ ..] = arguments else { return Err(USAGE.into()) };
    let mut config = Config::new(seeds).consenting();
    if bootstraps {
        config = config.bootstrapping();
    }
    config.call_timeout = Duration::from_secs(5);
    config.snapshot_bytes = setting("SNAPSHOT_BYTES", config.snapshot_bytes)?;
    config.catch_up_bytes = setting("CATCH_UP_BYTES", config.catch_up_bytes)?;
    let host = Host::open(dir, "flags", address)?;
    let shards = shards::start(&host, setting("GROUPS", 4)?, &config)?;
    let failure = try_join_all(shards.iter().cloned().map(shards::stopped));
    let server = axum::serve(TcpListener::bind(http).await?, web::routes(shards.clone()));
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = async { tokio::try_join!(server.into_future(), failure) } => drop(result?),
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    // A clean stop saves the flags, so that the next build has no commands to apply again. Each shard
    // logs how that went.
    try_join_all(shards.into_iter().map(|shard| spawn_blocking(move || shard.stop()))).await?;
    Ok(())
}

/// A number from the environment.
fn setting(name: &str, default: usize) -> Result<usize> {
    let Ok(text) = env::var(name) else { return Ok(default) };
    let number: NonZero<usize> = text.parse().map_err(|error| format!("{name}: {error}"))?;
    Ok(number.get())
}
