//! A struct that `little_raft_node` replicates, and its client.

use crate::load::{Load, Result, Run, TIMEOUT, VALUE, retry};
use crate::process::Process;
use crate::{Fault, System};
use little_raft_cli::serve_with;
use little_raft_node::{Call, CallError, Client, Connect, Tls, replicated};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Mutex;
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
    let nodes = format!("1={},2={},3={}", ADDRESSES[0], ADDRESSES[1], ADDRESSES[2]);
    let mut processes = Vec::new();
    for id in ["1", "2", "3"] {
        let data = dir.join(id);
        let data = data.to_string_lossy();
        let mut arguments = vec!["serve-node", "--bootstrap", "--id", id, "--nodes", &nodes, "--data", &data];
        arguments.extend(more);
        processes.push(Process::spawn_self(&arguments)?);
    }
    let client = connect(&ADDRESSES)?.client().with_timeout(TIMEOUT);
    RegisterClient::with(client).set(&VALUE).wait()?;
    Ok(processes)
}

fn connect(addresses: &[&str]) -> Result<RegisterClient> {
    let addresses = addresses.iter().copied();
    Ok(match CLIENT_TLS.lock().expect("no thread has panicked").clone() {
        Some(tls) => RegisterClient::with(Client::connect_encrypted(tls, addresses)),
        None => RegisterClient::connect(addresses),
    })
}

pub fn serve(arguments: &[String]) -> Result<()> {
    serve_with::<Register>(arguments).map_err(|error| error.to_string().into())
}

fn write(load: &Load) -> Result<Run> {
    run(load, |client| client.set(&VALUE))
}

fn read(load: &Load) -> Result<Run> {
    run(load, |client| client.get())
}

/// The client is given only a follower's address. It finds the leader and retries by itself.
fn failover(fault: Fault) -> Result<Duration> {
    let admin = connect(&ADDRESSES)?;
    let leader_id = retry(|| Ok(admin.client().status().wait()?.leader().ok_or("no leader")?))?;
    let leader = leader_id - 1;
    let follower = ADDRESSES[(leader + 1) % ADDRESSES.len()];
    let client = RegisterClient::with(connect(&[follower])?.client().with_timeout(TIMEOUT));
    client.set(&VALUE).wait()?;
    fault(leader)?;
    let started = Instant::now();
    client.set(&VALUE).wait()?;
    Ok(started.elapsed())
}

/// Runs all clients in one thread, so that they take little time from the servers.
fn run<R>(load: &Load, call: fn(&RegisterClient) -> Call<R>) -> Result<Run>
where
    R: DeserializeOwned + Send + 'static,
{
    let mut clients = Vec::new();
    for _ in 0..load.clients {
        let client = connect(&ADDRESSES)?;
        call(&client).wait()?;
        clients.push(client);
    }
    let end = Instant::now() + load.duration;
    let in_flight = load.in_flight;
    let keep_busy = move |client: RegisterClient| async move {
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
