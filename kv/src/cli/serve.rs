//! `kv serve` and `kv restore`.

use crate::cli::failure::Failure;
use crate::cli::output::Output;
use clap::Args;
use kv::config::Config;
use kv::database::{Database, restore_backup};
use kv::http;
use serde_json::json;
use std::path::{Path, PathBuf};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Args)]
pub(crate) struct Serve {
    /// The name of this node in the configuration
    #[arg(long)]
    name: String,
    /// The configuration of the cluster
    #[arg(long, value_name = "FILE", default_value = "cluster.yaml")]
    config: PathBuf,
}

pub(crate) async fn serve(serve: Serve) -> Result<(), Failure> {
    let config = load(&serve.config)?;
    let own = config.node(&serve.name).map_err(|error| Failure::usage(error.to_string()))?;
    let http = own.http.clone();
    let scheme = if config.tls.as_ref().is_some_and(|tls| tls.clients) { "https" } else { "http" };
    let listener = listen(&config.listen_address(&http)).await?;
    let stop = stop_signal()?;
    let database = Database::start(config, &serve.name)
        .await
        .map_err(|error| Failure::other(format!("{} cannot start: {error}", serve.name)))?;
    // On standard output, so that scripts can wait for it.
    println!("{} serves clients at {scheme}://{http}/; Ctrl-C ends it", serve.name);
    http::serve(database, listener, stop)
        .await
        .map_err(|error| Failure::other(format!("{} has failed: {error}", serve.name)))
}

/// A signal that asks this process to end. A terminal that is closed sends one, too.
pub(crate) fn stop_signal() -> Result<impl Future<Output = ()> + Send + 'static, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = match ignores_hangup() {
        true => None,
        false => Some(signal(SignalKind::hangup())?),
    };
    Ok(async move {
        let hangup = async {
            match &mut hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup => {}
        }
    })
}

/// Whether this process was started with `nohup`, so that it goes on when the terminal is closed.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let signals = ignored.and_then(|signals| u64::from_str_radix(signals.trim(), 16).ok());
    // The lowest bit stands for SIGHUP, which is signal 1.
    signals.is_some_and(|signals| signals & 1 == 1)
}

pub(crate) async fn listen(address: &str) -> Result<TcpListener, Failure> {
    TcpListener::bind(address).await.map_err(|error| {
        Failure::other(format!(
            "cannot listen at {address} for clients: {error}; stop the program that uses the address, or \
             choose another one"
        ))
    })
}

fn load(path: &Path) -> Result<Config, Failure> {
    Config::load(path).map_err(|error| Failure::usage(error.to_string()))
}

#[derive(Args)]
pub(crate) struct Restore {
    /// The file that `kv backup` has written
    file: PathBuf,
    /// The nodes to restore on this machine; they must be new
    #[arg(long = "name", value_name = "NAME", required = true)]
    names: Vec<String>,
    /// The configuration of the new cluster
    #[arg(long, value_name = "FILE", default_value = "cluster.yaml")]
    config: PathBuf,
}

pub(crate) fn restore(output: Output, restore: Restore) -> Result<(), Failure> {
    let config = load(&restore.config)?;
    for name in &restore.names {
        restore_backup(&config, name, &restore.file)
            .map_err(|error| Failure::other(format!("{name} was not restored: {error}")))?;
        let report = json!({ "name": name, "backup": restore.file });
        output.print(&report, || format!("{name} has the data of {}", restore.file.display()))?;
    }
    Ok(())
}
