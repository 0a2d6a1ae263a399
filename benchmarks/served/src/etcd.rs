//! The database in `kv`, and etcd. Both speak the API of etcd, so the same client measures them.

use crate::cloud_disks::{CALLERS, Callers, MAX_PAUSE};
use crate::load::{Load, Result, Run, TIMEOUT, VALUE, retry};
use crate::process::{Process, build};
use crate::program::addresses;
use crate::rolling_restart::{Outcome, Rollout, STATE_BYTES, Writer};
use crate::{Fault, System};
use etcdserverpb::kv_client::KvClient;
use etcdserverpb::maintenance_client::MaintenanceClient;

use etcdserverpb::watch_client::WatchClient;
use etcdserverpb::watch_request::RequestUnion;
use etcdserverpb::{Empty, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use std::error::Error;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use std::{fs, iter};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout_at};
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};
use tonic::{ConnectError, Status};

#[allow(clippy::all)]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

pub const KV: System = System {
    name: "kv",
    start: start_kv,
    start_for_writes_of: None,
    write,
    read,
    failover: Some(failover),
    independent_callers: Some(Callers { find_leader, run: run_independently }),
    rollout: Some(ROLLOUT_OF_KV),
    has_etcd_api: true,
};
pub const ETCD: System = System {
    name: "etcd",
    start: start_etcd,
    rollout: Some(Rollout { start: |dir| fill(start_etcd(dir)?), ..ROLLOUT_OF_KV }),
    ..KV
};
const ROLLOUT_OF_KV: Rollout =
    Rollout { start: |dir| fill(start_kv(dir)?), find_leader, connect: connect_writer };

/// Where clients reach the three servers.
static CLIENT_ADDRESSES: LazyLock<[String; 3]> = LazyLock::new(|| addresses(20));
/// Where the servers reach each other.
static PEER_ADDRESSES: LazyLock<[String; 3]> = LazyLock::new(|| addresses(30));
const KEY: &str = "key";
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// How many clients watch the key when events are counted. Each has a connection.
const WATCHERS: usize = 1000;
/// Writes cycle through this many keys.
const KEYS: usize = 100_000;
/// The quota of both systems, in bytes: enough for a million objects of a control plane.
const QUOTA: u64 = 8 << 30;
/// We build a large state from values of this size, and with this many writers. Both are arbitrary.
const FILLER_BYTES: usize = 10_000;
const FILLING_WRITERS: usize = 32;
/// Errors that begin like this mean that a write had no effect. "etcdserver: server stopped" is not
/// among them, because etcd also says that about a write that it has already proposed.
const REFUSALS: [&str; 3] =
    ["etcdserver: no leader", "etcdserver: too many requests", "nothing was done"];

fn start_kv(dir: &Path) -> Result<Vec<Process>> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let program = build(&repository, "kv")?;
    let mut config = format!("cluster: benchmark\ndata_directory: {}\nnodes:\n", dir.display());
    for id in 1..=3 {
        let raft = &PEER_ADDRESSES[id - 1];
        let http = &CLIENT_ADDRESSES[id - 1];
        config +=
            &format!("  - {{ name: node{id}, id: {id}, raft: \"{raft}\", http: \"{http}\" }}\n");
    }
    config += &format!("limits: {{ quota_bytes: {QUOTA} }}\n");
    let path = dir.join("kv.yaml");
    fs::write(&path, config)?;
    let mut commands = Vec::new();
    for id in 1..=3 {
        let mut command = Command::new(&program);
        command.args(["serve", "--bootstrap", "--name", &format!("node{id}")]);
        command.arg("--config").arg(&path);
        commands.push(command);
    }
    start(commands)
}

fn start_etcd(dir: &Path) -> Result<Vec<Process>> {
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
        // The snapshot count is what kubeadm sets.
        command.args(["--snapshot-count", "10000", "--quota-backend-bytes", &QUOTA.to_string()]);
        command.arg("--data-dir").arg(dir.join(number.to_string()));
        commands.push(command);
    }
    start(commands)
}

/// Starts the servers, and waits until they accept writes.
fn start(commands: Vec<Command>) -> Result<Vec<Process>> {
    let mut processes = Vec::new();
    for mut command in commands {
        command.stdout(Stdio::null()).stderr(Stdio::null());
        processes.push(Process::spawn(command)?);
    }
    let load = Load { clients: 3, in_flight: 1, duration: Duration::from_millis(100) };
    retry(|| write(&load))?;
    Ok(processes)
}

/// Writes [`STATE_BYTES`] of random values to the servers, and returns them.
fn fill(servers: Vec<Process>) -> Result<Vec<Process>> {
    runtime()?.block_on(async {
        let mut tasks = JoinSet::new();
        for (writer, channel) in connect(FILLING_WRITERS).await?.into_iter().enumerate() {
            let mut client = KvClient::new(channel);
            tasks.spawn(async move {
                for number in (writer..STATE_BYTES / FILLER_BYTES).step_by(FILLING_WRITERS) {
                    let mut value = vec![0; FILLER_BYTES];
                    fastrand::fill(&mut value);
                    let key = format!("filler/{number}");
                    client.put(PutRequest { value: value.into(), ..put(key) }).await?;
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect::<Result<()>>()
    })?;
    Ok(servers)
}

pub fn runtime() -> Result<Runtime> {
    // A single thread leaves most of the CPU to the servers.
    Ok(Builder::new_current_thread().enable_all().build()?)
}

pub async fn connect_to(server: usize) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", CLIENT_ADDRESSES[server]))?;
    Ok(endpoint.tcp_nodelay(true).connect().await?)
}

/// Opens connections to the servers in turn.
pub async fn connect(count: usize) -> Result<Vec<Channel>> {
    let mut channels = Vec::new();
    for number in 0..count {
        channels.push(connect_to(number % CLIENT_ADDRESSES.len()).await?);
    }
    Ok(channels)
}

/// The keys follow each other in an order that looks random.
fn next_key() -> String {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    format!("key/{:06}", CALLS.fetch_add(1, Ordering::Relaxed) * 7919 % KEYS)
}

#[derive(Clone, Copy)]
enum Call {
    Put,
    Range,
    /// A put of the key that the watchers watch.
    PutWatched,
}

fn write(load: &Load) -> Result<Run> {
    run(load, Call::Put)
}

fn read(load: &Load) -> Result<Run> {
    run(load, Call::Range)
}

fn run(load: &Load, call: Call) -> Result<Run> {
    runtime()?.block_on(async {
        KvClient::new(connect_to(0).await?).put(put(KEY.into())).await?;
        if load.clients == 1 && load.in_flight == 1 {
            return Run::new(load.duration, visit_each_server(call, load.duration).await?);
        }
        let channels = connect(load.clients).await?;
        let started = Instant::now();
        let end = started + load.duration;
        let mut tasks = JoinSet::new();
        for channel in channels {
            for _ in 0..load.in_flight {
                tasks.spawn(keep_busy(KvClient::new(channel.clone()), call, end, None));
            }
        }
        collect(tasks, started).await
    })
}

fn run_independently(server: usize, operation: &str, duration: Duration) -> Result<Run> {
    let call = if operation == "write" { Call::Put } else { Call::Range };
    runtime()?.block_on(async {
        let client = KvClient::new(connect_to(server).await?);
        let started = Instant::now();
        let caller = |_| keep_busy(client.clone(), call, started + duration, Some(MAX_PAUSE));
        collect((0..CALLERS).map(caller).collect(), started).await
    })
}

async fn collect(mut tasks: JoinSet<Result<Vec<Duration>>>, started: Instant) -> Result<Run> {
    let mut latencies = Vec::new();
    while let Some(result) = tasks.join_next().await {
        latencies.extend(result??);
    }
    Run::new(started.elapsed(), latencies)
}

/// The leader responds much sooner than the others, and any server may lead. So a single client
/// spends the same time at each.
async fn visit_each_server(call: Call, duration: Duration) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for channel in connect(CLIENT_ADDRESSES.len()).await? {
        let end = Instant::now() + duration / CLIENT_ADDRESSES.len() as u32;
        latencies.extend(keep_busy(KvClient::new(channel), call, end, None).await?);
    }
    Ok(latencies)
}

async fn keep_busy(
    mut client: KvClient<Channel>, call: Call, end: Instant, max_pause: Option<Duration>,
) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    while Instant::now() < end {
        if let Some(max_pause) = max_pause {
            sleep(max_pause.mul_f64(fastrand::f64())).await;
        }
        let started = Instant::now();
        match call {
            Call::Put => drop(client.put(put(next_key())).await?),
            Call::PutWatched => drop(client.put(put(KEY.into())).await?),
            Call::Range => {
                let range = RangeRequest { key: KEY.into(), ..Default::default() };
                client.range(range).await?;
            }
        }
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}

fn failover(fault: Fault) -> Result<Duration> {
    let leader = retry(find_leader)?;
    runtime()?.block_on(async {
        let channels = connect(CLIENT_ADDRESSES.len()).await?;
        let follower = KvClient::new(channels[(leader + 1) % channels.len()].clone());
        probe(&follower).await?;
        fault(leader)?;
        probe(&follower).await
    })
}

fn connect_writer(server: usize) -> Result<Writer> {
    let runtime = runtime()?;
    let mut client = KvClient::new(runtime.block_on(connect_to(server))?);
    Ok(Box::new(move || match runtime.block_on(client.put(put(next_key()))) {
        Ok(_) => Outcome::Done,
        Err(status) if had_no_effect(&status) => Outcome::Refused,
        Err(status) => Outcome::Unknown(status.message().into()),
    }))
}

fn had_no_effect(status: &Status) -> bool {
    REFUSALS.iter().any(|refusal| status.message().starts_with(refusal))
        || iter::successors(status.source(), |&error| error.source()).any(was_not_delivered)
}

/// Whether the request was never sent, or HTTP/2 guarantees that the server ignored it (RFC 9113,
/// §8.7). gRPC's own clients retry these requests without telling their caller.
fn was_not_delivered(error: &(dyn Error + 'static)) -> bool {
    let was_ignored = |error: &h2::Error| {
        (error.is_go_away() && error.is_remote())
            || error.reason() == Some(h2::Reason::REFUSED_STREAM)
    };
    error.is::<ConnectError>()
        || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
        || error.downcast_ref().is_some_and(was_ignored)
}

pub fn find_leader() -> Result<usize> {
    runtime()?.block_on(leader())
}

/// The index of the leader, if exactly one server claims to be it.
pub async fn leader() -> Result<usize> {
    let mut leaders = Vec::new();
    for (index, channel) in connect(CLIENT_ADDRESSES.len()).await?.into_iter().enumerate() {
        let status = MaintenanceClient::new(channel).status(Empty {}).await?.into_inner();
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leaders.push(index);
        }
    }
    match leaders[..] {
        [leader] => Ok(leader),
        _ => Err("no leader".into()),
    }
}

/// Starts a write at every interval, because earlier ones may wait for the old leader. Returns the
/// time until one succeeds.
async fn probe(client: &KvClient<Channel>) -> Result<Duration> {
    let started = Instant::now();
    let mut attempts = JoinSet::new();
    while started.elapsed() < TIMEOUT {
        let mut client = client.clone();
        attempts.spawn(async move { client.put(put(KEY.into())).await });
        let deadline = tokio::time::Instant::now() + PROBE_INTERVAL;
        while let Ok(Some(result)) = timeout_at(deadline, attempts.join_next()).await {
            if result?.is_ok() {
                return Ok(started.elapsed());
            }
        }
        sleep_until(deadline).await;
    }
    Err(format!("no write has succeeded within {TIMEOUT:?}").into())
}

fn put(key: String) -> PutRequest {
    PutRequest { key: key.into(), value: VALUE.as_slice().into(), ..Default::default() }
}

/// Starts watchers, each with a connection. They count their events until the result is dropped.
pub async fn count_events(
    watchers: usize, watch: WatchCreateRequest, events: &Arc<AtomicUsize>,
) -> Result<JoinSet<()>> {
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) };
    let mut tasks = JoinSet::new();
    for channel in connect(watchers).await? {
        // Keep the request stream open, or the watch would end.
        let requests = tokio_stream::once(create.clone()).chain(tokio_stream::pending());
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(requests).await?.into_inner();
        responses.message().await?;
        let events = events.clone();
        tasks.spawn(async move {
            while let Ok(Some(response)) = responses.message().await {
                events.fetch_add(response.events.len(), Ordering::Relaxed);
            }
        });
    }
    Ok(tasks)
}

/// How many events per second all watchers of a key get together, while one client writes it.
pub fn events(duration: Duration) -> Result<f64> {
    let events = Arc::new(AtomicUsize::new(0));
    runtime()?.block_on(async {
        let watch = WatchCreateRequest { key: KEY.into(), ..Default::default() };
        let _watchers = count_events(WATCHERS, watch, &events).await?;
        let writer = KvClient::new(connect_to(0).await?);
        keep_busy(writer, Call::PutWatched, Instant::now() + duration, None).await
    })?;
    Ok(events.load(Ordering::Relaxed) as f64 / duration.as_secs_f64())
}
