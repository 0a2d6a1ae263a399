//! A server and a client of hiqlite, which `served` starts and controls.
//!
//! Configuration:
//!
//! * The state is a disk-backed cache, not SQLite. Like the state of a node, it is in memory and is
//!   rebuilt from a snapshot and the WAL. It is the faster of the two in hiqlite's README.
//! * The allocator is jemalloc, as in hiqlite's own benchmarks.
//! * Apart from `log_sync`, all settings are the defaults.
//!
//! A server takes one request per control connection, and responds with one line:
//!
//! | request | response |
//! | --- | --- |
//! | `leader` | the leader's ID once all three servers are voters, otherwise 0 |
//! | `write TASKS MILLISECONDS` | the elapsed time and the embedded client's latencies, in µs |
//! | `probe` | an empty line, as soon as a write has succeeded |

use hiqlite::{CacheVariants, Client, LogSync, Node, NodeConfig};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: hiqlite-peer serve ID LOG_SYNC DIR CONTROL_ADDRESS \
                     | write CLIENTS IN_FLIGHT MILLISECONDS";
const IDS: [u64; 3] = [1, 2, 3];
const SECRET: &str = "only for this benchmark";
/// The same as in `served`.
const VALUE: [u8; 256] = [b'7'; 256];
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
struct Cache;

impl CacheVariants for Cache {
    fn hiqlite_cache_index(&self) -> usize {
        0
    }

    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "Cache")]
    }
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["serve", id, log_sync, dir, control] => serve(id.parse()?, log_sync, dir, control),
        ["write", clients, in_flight, milliseconds] => {
            let duration = Duration::from_millis(milliseconds.parse()?);
            // One thread, like the clients of the other systems.
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let clients = runtime.block_on(connect(clients.parse()?))?;
            println!("{}", runtime.block_on(write(clients, in_flight.parse()?, duration))?);
            Ok(())
        }
        _ => Err(USAGE.into()),
    }
}

fn node(id: u64) -> Node {
    let addr_raft = format!("127.0.0.1:{}", 7340 + id);
    let addr_api = format!("127.0.0.1:{}", 7350 + id);
    Node { id, addr_raft, addr_api }
}

fn serve(id: u64, log_sync: &str, dir: &str, control_address: &str) -> Result<()> {
    let config = NodeConfig {
        node_id: id,
        nodes: IDS.map(node).to_vec(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: dir.to_string().into(),
        wal_sync: LogSync::try_from(log_sync)?,
        secret_raft: SECRET.into(),
        secret_api: SECRET.into(),
        ..NodeConfig::default()
    };
    let runtime = Runtime::new()?;
    let client = runtime.block_on(hiqlite::start_node_with_cache::<Cache>(config))?;
    for connection in TcpListener::bind(control_address)?.incoming() {
        let mut connection = connection?;
        let mut request = String::new();
        BufReader::new(&connection).read_line(&mut request)?;
        let response = runtime.block_on(handle_request(&client, &request))?;
        connection.write_all(format!("{response}\n").as_bytes())?;
    }
    Ok(())
}

async fn handle_request(client: &Client, request: &str) -> Result<String> {
    let words: Vec<&str> = request.split_whitespace().collect();
    match words[..] {
        ["leader"] => {
            let metrics = client.metrics_cache().await?;
            let membership = metrics.membership_config.membership();
            let is_joint = membership.get_joint_config().len() > 1;
            let is_complete = !is_joint && membership.voter_ids().count() == IDS.len();
            Ok(metrics.current_leader.filter(|_| is_complete).unwrap_or(0).to_string())
        }
        ["write", tasks, milliseconds] => {
            let duration = Duration::from_millis(milliseconds.parse()?);
            write(vec![client.clone()], tasks.parse()?, duration).await
        }
        ["probe"] => {
            probe(client).await;
            Ok(String::new())
        }
        _ => Err(format!("unknown request: {request}").into()),
    }
}

async fn connect(count: usize) -> Result<Vec<Client>> {
    let addresses = IDS.map(|id| node(id).addr_api).to_vec();
    let mut clients = Vec::new();
    for _ in 0..count {
        // No TLS, no proxy and no rate limit. Without verification, the client does not load the
        // system's root certificates.
        let client = Client::remote(addresses.clone(), false, true, SECRET.into(), false, None);
        let client = client.await?;
        put(&client).await?;
        clients.push(client);
    }
    Ok(clients)
}

async fn put(client: &Client) -> Result<()> {
    Ok(client.put_bytes(Cache, "key", VALUE.to_vec(), None).await?)
}

/// Keeps `in_flight` writes in flight at each client. Returns the elapsed time and then the
/// latencies, in microseconds.
async fn write(clients: Vec<Client>, in_flight: usize, duration: Duration) -> Result<String> {
    let started = Instant::now();
    let end = started + duration;
    let mut tasks = JoinSet::new();
    for client in clients {
        for _ in 0..in_flight {
            tasks.spawn(write_until(client.clone(), end));
        }
    }
    let mut latencies = Vec::new();
    while let Some(result) = tasks.join_next().await {
        latencies.extend(result??);
    }
    let durations = std::iter::once(started.elapsed()).chain(latencies);
    let microseconds = durations.map(|duration| duration.as_micros().to_string());
    Ok(microseconds.collect::<Vec<_>>().join(" "))
}

async fn write_until(client: Client, end: Instant) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    while Instant::now() < end {
        let started = Instant::now();
        put(&client).await?;
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}

/// Starts a write at every interval until one succeeds. Earlier ones may wait for the old leader.
async fn probe(client: &Client) {
    let mut attempts = JoinSet::new();
    loop {
        let client = client.clone();
        attempts.spawn(async move { put(&client).await });
        let deadline = tokio::time::Instant::now() + PROBE_INTERVAL;
        while let Ok(Some(result)) = tokio::time::timeout_at(deadline, attempts.join_next()).await {
            if matches!(result, Ok(Ok(()))) {
                return;
            }
        }
        tokio::time::sleep_until(deadline).await;
    }
}
