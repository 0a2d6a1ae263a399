//! A server and a client of hiqlite, which `served` starts and controls.
//!
//! Configuration:
//!
//! * The store `cache` is a disk-backed cache. Like the state of a node, it is in memory and is
//!   rebuilt from a snapshot and the WAL. The store `sqlite` has the table of `node-sqlite`. Each
//!   has a Raft group of its own, and the one that is not measured is idle.
//! * The allocator is jemalloc, as in hiqlite's own benchmarks.
//! * Apart from `log_sync`, all settings are the defaults.
//!
//! A server takes one request per control connection, and responds with one line:
//!
//! | request | response |
//! | --- | --- |
//! | `leader STORE` | the leader's ID once all three servers are voters, otherwise 0 |
//! | `OPERATION TASKS MILLISECONDS` | the elapsed time and the embedded client's latencies, in µs |
//! | `probe` | an empty line, as soon as a write to the cache has succeeded |
//!
//! The operations are `put` for the cache, and `insert` and `select` for SQLite.

use hiqlite::{CacheVariants, Client, LogSync, Node, NodeConfig, Param};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: hiqlite-peer serve ID LOG_SYNC DIR CONTROL_ADDRESS \
                     | OPERATION CLIENTS IN_FLIGHT MILLISECONDS";
const IDS: [u64; 3] = [1, 2, 3];
const SECRET: &str = "only for this benchmark";
/// The same value as in `served`.
const VALUE: [u8; 256] = [b'7'; 256];
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The same table as in `served`.
const SCHEMA: [&str; 2] = [
    "CREATE TABLE IF NOT EXISTS events \
     (id INTEGER PRIMARY KEY, account INTEGER NOT NULL, value BLOB NOT NULL)",
    "CREATE INDEX IF NOT EXISTS by_account ON events (account)",
];
const ACCOUNTS: u64 = 1000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    Put,
    Insert,
    Select,
}

impl Operation {
    fn parse(name: &str) -> Result<Operation> {
        match name {
            "put" => Ok(Operation::Put),
            "insert" => Ok(Operation::Insert),
            "select" => Ok(Operation::Select),
            _ => Err(USAGE.into()),
        }
    }

    /// Creates what the operation needs, and runs it once.
    async fn prepare(self, client: &Client) -> Result<()> {
        if self != Operation::Put {
            for sql in SCHEMA {
                client.execute(sql, Vec::new()).await?;
            }
            Operation::Insert.run(client).await?;
        }
        self.run(client).await
    }

    async fn run(self, client: &Client) -> Result<()> {
        static INSERTS: AtomicU64 = AtomicU64::new(0);
        match self {
            Operation::Put => put(client).await?,
            Operation::Insert => {
                let account = INSERTS.fetch_add(1, Ordering::Relaxed) % ACCOUNTS;
                let values = vec![Param::Integer(account as i64), Param::Blob(VALUE.to_vec())];
                client.execute("INSERT INTO events (account, value) VALUES (?, ?)", values).await?;
            }
            Operation::Select => {
                let query = "SELECT value FROM events WHERE id = ?";
                let rows = client.query_consistent(query, vec![Param::Integer(1)]).await?;
                rows.first().ok_or("the first row is missing")?;
            }
        }
        Ok(())
    }
}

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
        [operation, clients, in_flight, milliseconds] => {
            let operation = Operation::parse(operation)?;
            let duration = Duration::from_millis(milliseconds.parse()?);
            // One thread, like the clients of the other systems.
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let clients = runtime.block_on(connect(clients.parse()?))?;
            println!(
                "{}",
                runtime.block_on(measure(operation, clients, in_flight.parse()?, duration))?
            );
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
        ["leader", store] => {
            let metrics = match store {
                "cache" => client.metrics_cache().await?,
                _ => client.metrics_db().await?,
            };
            let membership = metrics.membership_config.membership();
            let is_joint = membership.get_joint_config().len() > 1;
            let is_complete = !is_joint && membership.voter_ids().count() == IDS.len();
            Ok(metrics.current_leader.filter(|_| is_complete).unwrap_or(0).to_string())
        }
        [operation, tasks, milliseconds] => {
            let duration = Duration::from_millis(milliseconds.parse()?);
            measure(Operation::parse(operation)?, vec![client.clone()], tasks.parse()?, duration)
                .await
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
        let client =
            Client::remote(addresses.clone(), false, true, SECRET.into(), false, None, None);
        clients.push(client.await?);
    }
    Ok(clients)
}

async fn put(client: &Client) -> Result<()> {
    Ok(client.put_bytes(Cache, "key", VALUE.to_vec(), None).await?)
}

/// Keeps `in_flight` operations in flight at each client. Returns the elapsed time and then the
/// latencies, in microseconds.
async fn measure(
    operation: Operation,
    clients: Vec<Client>,
    in_flight: usize,
    duration: Duration,
) -> Result<String> {
    for client in &clients {
        operation.prepare(client).await?;
    }
    let started = Instant::now();
    let end = started + duration;
    let mut tasks = JoinSet::new();
    for client in clients {
        for _ in 0..in_flight {
            tasks.spawn(repeat_until(operation, client.clone(), end));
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

async fn repeat_until(operation: Operation, client: Client, end: Instant) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    while Instant::now() < end {
        let started = Instant::now();
        operation.run(&client).await?;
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
