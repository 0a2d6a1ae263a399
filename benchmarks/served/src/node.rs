//! Two states that `little_raft_node` replicates, one in memory and one in SQLite, and their clients.

use crate::load::{Load, Result, Run, TIMEOUT, VALUE, retry};
use crate::process::Process;
use crate::{Fault, System};
use little_raft_node::cli::serve_with;
use little_raft_node::{Call, CallError, Client, Connect, Tls, replicated};
use little_raft_node_sqlite::Database;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub const PLAIN: System = System {
    name: "node",
    start,
    write,
    read: Some(read),
    failover: Some(failover),
    has_etcd_api: false,
};
pub const TLS: System = System { name: "node-tls", start: start_tls, ..PLAIN };
pub const SQLITE: System = System {
    name: "node-sqlite",
    start: start_sqlite,
    write: |load| run(load, insert),
    read: Some(|load| run(load, |events: &EventsClient| events.get(1))),
    failover: None,
    has_etcd_api: false,
};

/// The inserts of `node-sqlite` cycle through this many places in its index.
const ACCOUNTS: u64 = 1000;

const ADDRESSES: [&str; 3] = ["127.0.0.1:7311", "127.0.0.1:7312", "127.0.0.1:7313"];

/// The certificate of the clients, if the nodes have certificates.
static CLIENT_TLS: Mutex<Option<Tls>> = Mutex::new(None);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Register {
    value: Vec<u8>,
}

#[replicated]
impl Register {
    pub fn set(&mut self, value: &[u8]) {
        self.value.clear();
        self.value.extend(value);
    }

    pub fn get(&self) -> Vec<u8> {
        self.value.clone()
    }
}

const MIGRATIONS: &[&str] = &["
    CREATE TABLE events (id INTEGER PRIMARY KEY, account INTEGER NOT NULL, value BLOB NOT NULL);
    CREATE INDEX by_account ON events (account)"];

struct Events {
    db: Database,
}

#[replicated(sqlite = MIGRATIONS)]
impl Events {
    pub fn insert(&mut self, account: u64, value: &[u8]) -> little_raft_node_sqlite::Result<usize> {
        self.db.execute("INSERT INTO events (account, value) VALUES (?, ?)", (account, value))
    }

    pub fn get(&self, id: u64) -> little_raft_node_sqlite::Result<Vec<u8>> {
        self.db.query_row("SELECT value FROM events WHERE id = ?", [id], |row| row.get(0))
    }
}

fn insert(events: &EventsClient) -> Call<little_raft_node_sqlite::Result<usize>> {
    static INSERTS: AtomicU64 = AtomicU64::new(0);
    events.insert(INSERTS.fetch_add(1, Ordering::Relaxed) % ACCOUNTS, &VALUE)
}

fn start_sqlite(dir: &Path) -> Result<Vec<Process>> {
    *CLIENT_TLS.lock().expect("no thread has panicked") = None;
    let processes = spawn_nodes("serve-sqlite", dir, &[])?;
    let events = EventsClient::connect(ADDRESSES).with_timeout(TIMEOUT);
    insert(&events).wait()??;
    events.get(1).wait()??;
    Ok(processes)
}

fn start(dir: &Path) -> Result<Vec<Process>> {
    *CLIENT_TLS.lock().expect("no thread has panicked") = None;
    start_nodes(dir, &[])
}

/// Starts the same nodes with mutual TLS.
fn start_tls(dir: &Path) -> Result<Vec<Process>> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let params = CertificateParams::new(["little-raft-node".to_string()])?;
    let certificate = params.signed_by(&key, &issuer)?;
    let pems = [issuer.pem(), certificate.pem(), key.serialize_pem()];
    let files = ["ca.pem", "node.pem", "node.key"].map(|name| dir.join(name));
    for (path, pem) in files.iter().zip(pems) {
        std::fs::write(path, pem)?;
    }
    *CLIENT_TLS.lock().expect("no thread has panicked") =
        Some(Tls::open(&files[0], &files[1], &files[2])?);
    let files = files.map(|path| path.to_string_lossy().into_owned()).join(",");
    start_nodes(dir, &["--tls", &files])
}

fn start_nodes(dir: &Path, more: &[&str]) -> Result<Vec<Process>> {
    let processes = spawn_nodes("serve-node", dir, more)?;
    connect::<RegisterClient>(&ADDRESSES).with_timeout(TIMEOUT).set(&VALUE).wait()?;
    Ok(processes)
}

fn spawn_nodes(command: &str, dir: &Path, more: &[&str]) -> Result<Vec<Process>> {
    let nodes = format!("1={},2={},3={}", ADDRESSES[0], ADDRESSES[1], ADDRESSES[2]);
    let mut processes = Vec::new();
    for id in ["1", "2", "3"] {
        let data = dir.join(id);
        let data = data.to_string_lossy();
        let mut arguments =
            vec![command, "--bootstrap", "--id", id, "--nodes", &nodes, "--data", &data];
        arguments.extend(more);
        processes.push(Process::spawn_self(&arguments)?);
    }
    Ok(processes)
}

fn connect<C: Connect>(addresses: &[&str]) -> C {
    let addresses = addresses.iter().copied();
    C::with(match CLIENT_TLS.lock().expect("no thread has panicked").clone() {
        Some(tls) => Client::connect_encrypted(tls, addresses),
        None => Client::connect(addresses),
    })
}

pub fn serve(arguments: &[String]) -> Result<()> {
    serve_with::<Register>(arguments).map_err(|error| error.to_string().into())
}

pub fn serve_sqlite(arguments: &[String]) -> Result<()> {
    serve_with::<Events>(arguments).map_err(|error| error.to_string().into())
}

fn write(load: &Load) -> Result<Run> {
    run(load, |client: &RegisterClient| client.set(&VALUE))
}

/// Makes one write per `period`, for `duration`. Returns the number of writes.
pub fn write_slowly(period: Duration, duration: Duration) -> Result<usize> {
    let client = connect::<RegisterClient>(&ADDRESSES).with_timeout(TIMEOUT);
    let writes = duration.div_duration_f64(period) as usize;
    for _ in 0..writes {
        let started = Instant::now();
        client.set(&VALUE).wait()?;
        std::thread::sleep(period.saturating_sub(started.elapsed()));
    }
    Ok(writes)
}

fn read(load: &Load) -> Result<Run> {
    run(load, |client: &RegisterClient| client.get())
}

/// The client is given only a follower's address. It finds the leader and retries by itself.
fn failover(fault: Fault) -> Result<Duration> {
    let admin: RegisterClient = connect(&ADDRESSES);
    let leader_id = retry(|| Ok(admin.client().status().wait()?.leader().ok_or("no leader")?))?;
    let leader = u64::from(leader_id) as usize - 1;
    let follower = ADDRESSES[(leader + 1) % ADDRESSES.len()];
    let client = connect::<RegisterClient>(&[follower]).with_timeout(TIMEOUT);
    client.set(&VALUE).wait()?;
    fault(leader)?;
    let started = Instant::now();
    client.set(&VALUE).wait()?;
    Ok(started.elapsed())
}

/// Runs all clients in one thread, so that they take little time from the servers.
fn run<C, R>(load: &Load, call: fn(&C) -> Call<R>) -> Result<Run>
where
    C: Connect + Send + Sync + 'static,
    R: DeserializeOwned + Send + 'static,
{
    let mut clients = Vec::new();
    for _ in 0..load.clients {
        let client = connect(&ADDRESSES);
        call(&client).wait()?;
        clients.push(client);
    }
    let end = Instant::now() + load.duration;
    let in_flight = load.in_flight;
    let keep_busy = move |client: C| async move {
        let mut calls = VecDeque::new();
        let mut latencies = Vec::new();
        while Instant::now() < end {
            while calls.len() < in_flight {
                calls.push_back((Instant::now(), call(&client)));
            }
            if let Some((started, call)) = calls.pop_front() {
                call.await?;
                latencies.push(started.elapsed());
            }
        }
        std::result::Result::<Vec<Duration>, CallError>::Ok(latencies)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let latencies = runtime.block_on(async {
        let mut tasks = tokio::task::JoinSet::new();
        for client in clients {
            tasks.spawn(keep_busy(client));
        }
        let mut latencies = Vec::new();
        while let Some(result) = tasks.join_next().await {
            latencies.extend(result??);
        }
        Result::Ok(latencies)
    })?;
    Run::new(load.duration, latencies)
}
