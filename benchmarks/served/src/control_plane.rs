//! The load of a Kubernetes control plane: objects of 4 KB, writers that compare and swap, one
//! watcher at each server, and paged lists.

use crate::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::etcd::etcdserverpb::kv_client::KvClient;
use crate::etcd::etcdserverpb::request_op::Request;
use crate::etcd::etcdserverpb::{
    CompactRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use crate::etcd::{connect, connect_to, count_events, find_leader, leader, runtime};
use crate::load::{Result, Run, TIMEOUT, retry};
use crate::process::Process;
use crate::{cpu_time, milliseconds};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

/// The names of the figures that the chart shows.
pub const UPDATES: &str = "updates/s";
pub const RESTART: &str = "restart until a linearizable read, ms";

const PREFIX: &str = "/registry/pods/";
const PREFIX_END: &str = "/registry/pods0";
const OBJECT_BYTES: usize = 4096;
const WRITERS: usize = 64;
const PAGE: i64 = 500;
const UPDATE_TIME: Duration = Duration::from_secs(15);
const IDLE_TIME: Duration = Duration::from_secs(5);
/// How long a restart may take.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
/// How long small writes go on after a compaction or a deletion has returned.
const AFTERMATH: Duration = Duration::from_secs(5);
/// We leave threads out of the report if they take fewer microseconds per update than this.
const BUSY_THREAD_MICROS: f64 = 0.5;

type Client = KvClient<Channel>;
/// The latest revision of each object.
type Revisions = Arc<Vec<AtomicI64>>;
/// Takes the name of a figure, and its value.
type Figures<'a> = &'a mut dyn FnMut(&str, f64);

pub fn table_name(objects: usize) -> String {
    format!("{objects} objects")
}

pub fn measure(servers: &mut [Process], objects: usize, add: Figures) -> Result<()> {
    runtime()?.block_on(create_update_and_list(servers, objects, add))?;
    std::thread::sleep(IDLE_TIME);
    let largest = |field| -> Result<f64> {
        servers.iter().try_fold(0.0, |largest, server| Ok(server.megabytes(field)?.max(largest)))
    };
    add("peak RSS of a server, MB", largest("VmHWM")?);
    add("anonymous memory of a server afterwards, MB", largest("RssAnon")?);

    let follower = (retry(find_leader)? + 1) % servers.len();
    servers[follower].restart()?;
    runtime()?.block_on(async {
        add(RESTART, milliseconds(time_to_serve(follower).await?));
        compact_and_delete(add).await
    })
}

async fn clients() -> Result<Vec<Client>> {
    let client = |channel| KvClient::new(channel).max_decoding_message_size(usize::MAX);
    Ok(connect(3).await?.into_iter().map(client).collect())
}

async fn create_update_and_list(
    servers: &[Process], objects: usize, add: Figures<'_>,
) -> Result<()> {
    let clients = clients().await?;
    let revisions = Arc::new((0..objects).map(|_| AtomicI64::new(0)).collect());
    let creates = write(&clients, &revisions, None).await?;
    add("creates/s", creates.calls as f64 / creates.elapsed.as_secs_f64());
    let before_updates = revisions.iter().map(|it| it.load(Relaxed)).max().unwrap_or_default();
    add("list in pages of 500, ms", milliseconds(list(&clients[0], 0, objects).await?));

    let events = Arc::new(AtomicUsize::new(0));
    let watch = WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        prev_kv: true,
        ..Default::default()
    };
    let watchers = count_events(3, watch, &events).await?;
    let leader = &servers[leader().await?];
    let threads_before = leader.cpu_time_by_thread()?;
    let cpu_before = cpu_time(servers)?;
    let updates = write(&clients, &revisions, Some(Instant::now() + UPDATE_TIME)).await?;
    let all_events = async {
        while events.load(Relaxed) < 3 * updates.calls {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, all_events).await.map_err(|_| "the watchers have missed events")?;
    drop(watchers);
    let cpu = cpu_time(servers)? - cpu_before;
    add(UPDATES, updates.calls as f64 / updates.elapsed.as_secs_f64());
    add("update p99 latency, ms", milliseconds(updates.p99));
    let per_update = |cpu: Duration| cpu.as_secs_f64() * 1e6 / updates.calls as f64;
    add("CPU time per update, µs", per_update(cpu));
    for (name, cpu) in leader.cpu_time_by_thread()? {
        let micros =
            per_update(cpu.saturating_sub(threads_before.get(&name).copied().unwrap_or_default()));
        if micros >= BUSY_THREAD_MICROS {
            add(&format!("of that, in the leader's threads named `{name}`"), micros);
        }
    }
    let old_list = list(&clients[0], before_updates, objects).await?;
    add("list at the revision before the updates, ms", milliseconds(old_list));
    Ok(())
}

fn key(object: usize) -> String {
    format!("{PREFIX}namespace-{:03}/workload-{object:09}", object % 200)
}

/// Random letters from an alphabet of 16.
fn value(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut value = Vec::with_capacity(OBJECT_BYTES);
    while value.len() < OBJECT_BYTES {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        value.extend((0..16).map(|digit| b'a' + (state >> (4 * digit) & 15) as u8));
    }
    value
}

/// Writes an object if nobody else has, as the API server does. Returns its new revision.
async fn update(client: &mut Client, object: usize, revision: i64) -> Result<i64> {
    let key = key(object);
    let compare = Compare {
        key: key.clone().into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let value = value(object as u64 + ((revision as u64) << 32)).into();
    let put = PutRequest { key: key.clone().into(), value, ..Default::default() };
    let get = RangeRequest { key: key.into(), ..Default::default() };
    let txn = TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
    };
    let response = client.txn(txn).await?.into_inner();
    if !response.succeeded {
        return Err("an object has an unexpected revision".into());
    }
    Ok(response.header.ok_or("a response has no header")?.revision)
}

/// Each writer goes through its share of the objects, either once or repeatedly until `end`.
async fn write(clients: &[Client], revisions: &Revisions, end: Option<Instant>) -> Result<Run> {
    let started = Instant::now();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut client = clients[writer % clients.len()].clone();
        let revisions = revisions.clone();
        writers.spawn(async move {
            let share = (writer..revisions.len()).step_by(WRITERS);
            let count = if end.is_some() { usize::MAX } else { share.len() };
            let mut latencies = Vec::new();
            for object in share.cycle().take(count) {
                let began = Instant::now();
                if end.is_some_and(|end| began >= end) {
                    break;
                }
                let revision = &revisions[object];
                revision.store(update(&mut client, object, revision.load(Relaxed)).await?, Relaxed);
                latencies.push(began.elapsed());
            }
            Result::Ok(latencies)
        });
    }
    let mut latencies = Vec::new();
    while let Some(result) = writers.join_next().await {
        latencies.extend(result??);
    }
    Run::new(started.elapsed(), latencies)
}

/// The time to read all objects page by page, at one revision. 0 is the latest.
async fn list(client: &Client, revision: i64, objects: usize) -> Result<Duration> {
    let started = Instant::now();
    let mut request = RangeRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        limit: PAGE,
        revision,
        ..Default::default()
    };
    let mut seen = 0;
    loop {
        let page = client.clone().range(request.clone()).await?.into_inner();
        if request.revision == 0 {
            request.revision = page.header.ok_or("a response has no header")?.revision;
        }
        seen += page.kvs.len();
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], &[0]].concat().into(),
            _ if seen == objects => return Ok(started.elapsed()),
            _ => return Err(format!("a list has {seen} of {objects} objects").into()),
        }
    }
}

async fn time_to_serve(server: usize) -> Result<Duration> {
    let started = Instant::now();
    let read = async || {
        let probe = RangeRequest { key: "probe".into(), ..Default::default() };
        Result::Ok(KvClient::new(connect_to(server).await?).range(probe).await?)
    };
    while started.elapsed() < RESTART_TIMEOUT {
        if let Ok(Ok(_)) = timeout(Duration::from_millis(500), read()).await {
            return Ok(started.elapsed());
        }
        sleep(Duration::from_millis(10)).await;
    }
    Err("a restarted server does not serve".into())
}

async fn compact_and_delete(add: Figures<'_>) -> Result<()> {
    let clients = clients().await?;
    let mut client = clients[0].clone();
    let probe = RangeRequest { key: "probe".into(), ..Default::default() };
    let header = client.range(probe).await?.into_inner().header;
    let revision = header.ok_or("a response has no header")?.revision;
    let compaction = client.compact(CompactRequest { revision, physical: false });
    add(
        "max write latency beside a compaction, ms",
        max_write_latency(&clients[1], compaction).await,
    );
    let all =
        DeleteRangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), prev_kv: false };
    let deletion = client.delete_range(all);
    add(
        "max write latency beside a delete of all, ms",
        max_write_latency(&clients[1], deletion).await,
    );
    Ok(())
}

/// The max latency of one writer, in milliseconds, during an operation and shortly after it.
/// The operation may time out: it is carried out all the same.
async fn max_write_latency(client: &Client, operation: impl Future) -> f64 {
    let mut client = client.clone();
    let mut max_latency = Duration::ZERO;
    let put = PutRequest { key: "other".into(), value: value(0).into(), ..Default::default() };
    let mut began = Instant::now();
    let writes = async {
        loop {
            if client.put(put.clone()).await.is_ok() {
                max_latency = max_latency.max(began.elapsed());
                began = Instant::now();
            }
        }
    };
    let operation = async {
        operation.await;
        sleep(AFTERMATH).await;
    };
    tokio::select! {
        () = writes => {}
        () = operation => {}
    }
    milliseconds(max_latency.max(began.elapsed()))
}
