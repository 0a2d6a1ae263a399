//! The database in `kv`, and etcd. Both speak the API of etcd, so the same client measures them.

use crate::Process;
use crate::load::{Load, Result, Run, VALUE, retry};
use etcdserverpb::kv_client::KvClient;
use etcdserverpb::request_op::Request;
use etcdserverpb::watch_client::WatchClient;
use etcdserverpb::watch_request::RequestUnion;
use etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};

#[allow(clippy::all)]
mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// Where clients reach the three servers.
const CLIENT_ADDRESSES: [&str; 3] = ["127.0.0.1:7321", "127.0.0.1:7322", "127.0.0.1:7323"];
/// Where the servers reach each other.
const PEER_ADDRESSES: [&str; 3] = ["127.0.0.1:7331", "127.0.0.1:7332", "127.0.0.1:7333"];
const KEY: &str = "key";

/// How many clients watch the key when events are counted. Each has a connection.
const WATCHERS: usize = 1000;
/// The keys and their values when memory is measured.
const MANY_KEYS: usize = 1_000_000;
const KEYS_AT_ONCE: usize = 100;
const SMALL_VALUE: [u8; 100] = [b'7'; 100];

pub fn start_kv(folder: &Path) -> Result<Vec<Process>> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut build = Command::new("cargo");
    build.args(["build", "--profile", "production", "--package", "kv"]).current_dir(&repository);
    if !build.status()?.success() {
        return Err("kv could not be built".into());
    }
    let mut config = format!("cluster: benchmark\ndata_directory: {}\nnodes:\n", folder.display());
    for id in 1..=3 {
        let raft = PEER_ADDRESSES[id - 1];
        let http = CLIENT_ADDRESSES[id - 1];
        config +=
            &format!("  - {{ name: node{id}, id: {id}, raft: \"{raft}\", http: \"{http}\" }}\n");
    }
    let path = folder.join("kv.yaml");
    fs::write(&path, config)?;
    let mut commands = Vec::new();
    for id in 1..=3 {
        let mut command = Command::new(repository.join("target/production/kv"));
        command.args(["serve", "--name", &format!("node{id}"), "--config"]).arg(&path);
        commands.push(command);
    }
    start(commands)
}

pub fn start_etcd(folder: &Path) -> Result<Vec<Process>> {
    let peer = |number: usize| format!("http://{}", PEER_ADDRESSES[number]);
    let cluster = format!("0={},1={},2={}", peer(0), peer(1), peer(2));
    let mut commands = Vec::new();
    for (number, address) in CLIENT_ADDRESSES.iter().enumerate() {
        let client = format!("http://{address}");
        let mut command = Command::new("etcd");
        command.args(["--name", &number.to_string(), "--initial-cluster", &cluster]);
        command.args(["--listen-peer-urls", &peer(number)]);
        command.args(["--initial-advertise-peer-urls", &peer(number)]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.arg("--data-dir").arg(folder.join(number.to_string()));
        commands.push(command);
    }
    start(commands)
}

/// Starts the servers, and waits until they accept writes.
fn start(commands: Vec<Command>) -> Result<Vec<Process>> {
    let mut processes = Vec::new();
    for mut command in commands {
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let program = PathBuf::from(command.get_program());
        let child = command.spawn().map_err(|error| {
            let program = program.display();
            format!("cannot start {program}: {error}. Debian's package etcd-server has etcd")
        })?;
        processes.push(Process(child));
    }
    let load = Load { clients: 3, underway: 1, time: Duration::from_millis(100) };
    retry(|| write(&load))?;
    Ok(processes)
}

fn runtime() -> Result<Runtime> {
    // One thread takes little time from the servers.
    Ok(Builder::new_current_thread().enable_all().build()?)
}

/// Opens connections to the servers in turn.
async fn connect(count: usize) -> Result<Vec<Channel>> {
    let mut channels = Vec::new();
    for number in 0..count {
        let address = CLIENT_ADDRESSES[number % CLIENT_ADDRESSES.len()];
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        channels.push(endpoint.tcp_nodelay(true).connect().await?);
    }
    Ok(channels)
}

#[derive(Clone, Copy)]
enum Call {
    Put,
    Range,
}

pub fn write(load: &Load) -> Result<Run> {
    run(load, Call::Put)
}

pub fn read(load: &Load) -> Result<Run> {
    run(load, Call::Range)
}

fn run(load: &Load, call: Call) -> Result<Run> {
    let times = runtime()?.block_on(async {
        if load.clients == 1 && load.underway == 1 {
            return visit_each_server(call, load.time).await;
        }
        let channels = connect(load.clients).await?;
        let end = Instant::now() + load.time;
        let mut tasks = JoinSet::new();
        for channel in channels {
            for _ in 0..load.underway {
                tasks.spawn(keep_busy(KvClient::new(channel.clone()), call, end));
            }
        }
        let mut times = Vec::new();
        while let Some(result) = tasks.join_next().await {
            times.extend(result??);
        }
        Result::Ok(times)
    })?;
    Run::new(load, times)
}

/// The leader answers much sooner than the others, and any server may lead. So a single client spends the same time
/// at each.
async fn visit_each_server(call: Call, time: Duration) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    for channel in connect(CLIENT_ADDRESSES.len()).await? {
        let end = Instant::now() + time / CLIENT_ADDRESSES.len() as u32;
        times.extend(keep_busy(KvClient::new(channel), call, end).await?);
    }
    Ok(times)
}

async fn keep_busy(
    mut client: KvClient<Channel>,
    call: Call,
    end: Instant,
) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    while Instant::now() < end {
        let called_at = Instant::now();
        match call {
            Call::Put => drop(client.put(put(KEY.into(), &VALUE)).await?),
            Call::Range => {
                let range = RangeRequest { key: KEY.into(), ..Default::default() };
                client.range(range).await?;
            }
        }
        times.push(called_at.elapsed());
    }
    Ok(times)
}

fn put(key: String, value: &'static [u8]) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// How many events a second all watchers of a key get together, while one client writes it.
pub fn events(time: Duration) -> Result<usize> {
    let events = Arc::new(AtomicUsize::new(0));
    runtime()?.block_on(async {
        let mut watchers = JoinSet::new();
        for channel in connect(WATCHERS).await? {
            let create = WatchCreateRequest { key: KEY.into(), ..Default::default() };
            let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            // The watch ends when there can be no further requests.
            let requests = tokio_stream::once(create).chain(tokio_stream::pending());
            let answer = WatchClient::new(channel).watch(requests).await?;
            let mut answers = answer.into_inner();
            answers.message().await?;
            let events = events.clone();
            watchers.spawn(async move {
                while let Ok(Some(answer)) = answers.message().await {
                    events.fetch_add(answer.events.len(), Ordering::Relaxed);
                }
            });
        }
        for channel in connect(1).await? {
            keep_busy(KvClient::new(channel), Call::Put, Instant::now() + time).await?;
        }
        Result::Ok(())
    })?;
    Ok((events.load(Ordering::Relaxed) as f64 / time.as_secs_f64()) as usize)
}

/// Writes a million keys.
pub fn fill() -> Result<()> {
    runtime()?.block_on(async {
        for channel in connect(1).await? {
            let mut client = KvClient::new(channel);
            for first in (0..MANY_KEYS).step_by(KEYS_AT_ONCE) {
                let mut success = Vec::new();
                for number in first..first + KEYS_AT_ONCE {
                    let put = put(format!("key/{number:012}"), &SMALL_VALUE);
                    success.push(RequestOp { request: Some(Request::RequestPut(put)) });
                }
                client.txn(TxnRequest { success, ..Default::default() }).await?;
            }
        }
        Ok(())
    })
}
