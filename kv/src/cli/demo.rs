//! `kv demo`: three nodes in one process, to try things out.

use crate::cli::failure::{Failure, Kind};
use crate::cli::serve::{limit_shutdown, listen, stop_signal};
use clap::Args;
use kv::config::{Config, NodeConfig};
use kv::database::Database;
use kv::http;
use std::net::TcpListener as StdListener;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

/// The first node's client port, which is where `etcdctl` looks by default. The other nodes use the
/// ports after it.
const PORT: u16 = 2379;
const NODES: u16 = 3;
/// How long we wait for the first election. It normally takes about a second.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct Demo {
    /// Serve clients on this port and the next two; by default from 2379, or on any free ports if
    /// those are taken
    #[arg(long)]
    port: Option<u16>,
}

pub(crate) async fn demo(demo: Demo) -> Result<(), Failure> {
    let stop = stop_signal()?;
    tokio::pin!(stop);
    let dir = tempfile::Builder::new().prefix("kv-demo-").tempdir()?;
    let listeners = match demo.port {
        Some(port) => listeners(port).await?,
        None => match listeners(PORT).await {
            Ok(listeners) => listeners,
            Err(_) => listeners(0).await?,
        },
    };
    let config = config(&listeners, dir.path())?;
    limit_shutdown(&config)?;
    let mut nodes = Vec::new();
    let mut servers = Vec::new();
    for (node, listener) in config.nodes.iter().zip(listeners) {
        let node = Database::start(config.clone(), &node.name).await?;
        servers.push(tokio::spawn(http::serve(node.clone(), listener, std::future::pending())));
        nodes.push(node);
    }
    let started = Instant::now();
    while nodes[0].read().await.is_err() {
        if started.elapsed() > TIMEOUT {
            let message =
                "no leader was elected within 30 s; run again with RUST_LOG=info to see why";
            return Err(Failure::new(Kind::Unavailable, "no_leader", message));
        }
    }
    print!("{}", banner(&nodes[0], dir.path()));
    stop.await;
    for (node, server) in nodes.iter().zip(servers) {
        server.abort();
        node.halt().await?;
    }
    Ok(dir.close()?)
}

/// Binds one client port for each node, counting up from `first`. With 0, the system chooses them.
async fn listeners(first: u16) -> Result<Vec<TcpListener>, Failure> {
    let mut listeners = Vec::new();
    for number in 0..NODES {
        let port = if first == 0 { 0 } else { first.saturating_add(number) };
        listeners.push(listen(&format!("127.0.0.1:{port}")).await?);
    }
    Ok(listeners)
}

fn config(listeners: &[TcpListener], dir: &Path) -> Result<Config, Failure> {
    let mut nodes = Vec::new();
    // Hold each port until all are chosen, or the system could hand out the same one twice.
    let mut chosen = Vec::new();
    for (id, listener) in (1..).zip(listeners) {
        let raft = StdListener::bind("127.0.0.1:0")?;
        nodes.push(NodeConfig {
            name: format!("node{id}"),
            id,
            raft: raft.local_addr()?.to_string(),
            http: listener.local_addr()?.to_string(),
            ..NodeConfig::default()
        });
        chosen.push(raft);
    }
    Ok(Config { bootstraps: true, ..Config::new("demo", nodes, dir) })
}

/// The welcome text, with commands that are ready to paste.
fn banner(node: &Database, dir: &Path) -> String {
    let addresses: Vec<_> = node.config().nodes.iter().map(|node| node.http.as_str()).collect();
    let program = std::env::args().next().unwrap_or("kv".into());
    let one = addresses[0];
    let two = addresses[1];
    let three = addresses[2];
    let mut export = String::new();
    let mut endpoint = String::new();
    if !one.ends_with(&format!(":{PORT}")) {
        export = format!("  export KV_NODES={}\n", addresses.join(","));
        endpoint = format!("--endpoints {one} ");
    }
    format!(
        "three nodes are running; the status page is at http://{one}/\n\
         data is in {} and will be deleted on exit\n\
         \n\
         Try, in another terminal:\n\
         \n\
         {export}\
         \x20 etcdctl {endpoint}put fruit apple\n\
         \x20 {program} get fruit\n\
         \x20 {program} status\n\
         \x20 curl -i http://{two}/kv/fruit\n\
         \x20 curl -i -X PUT --data pear -H 'If-Match: \"2\"' http://{three}/kv/fruit\n\
         \x20 {program} lock deploy -- sleep 5\n\
         \n\
         Press Ctrl-C to stop.\n",
        dir.display()
    )
}
