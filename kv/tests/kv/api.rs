//! Tests etcd's API over real connections. These are the cases that the recorded scenarios cannot
//! cover, because they need several nodes, or because we differ from etcd on purpose.

use crate::common::{Cluster, TIMEOUT, eventually};
use futures_util::{StreamExt, stream};
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::lease_client::LeaseClient;
use kv::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::proto::etcdserverpb::watch_client::WatchClient;
use kv::proto::etcdserverpb::watch_request::RequestUnion;
use kv::proto::etcdserverpb::{
    Empty, LeaseGrantRequest, LeaseId, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv::proto::v3electionpb::election_client::ElectionClient;
use kv::proto::v3electionpb::{CampaignRequest, LeaderChange, LeaderRequest};
use kv::proto::v3lockpb::lock_client::LockClient;
use kv::proto::v3lockpb::{LockRequest, UnlockRequest};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

pub(crate) async fn connect(cluster: &Cluster, index: usize) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(index))).unwrap();
    endpoint.connect().await.unwrap()
}

pub(crate) fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.to_string().into(), lease, ..PutRequest::default() }
}

pub(crate) async fn watch(node: Channel, requests: Vec<RequestUnion>) -> Streaming<WatchResponse> {
    let request = |request| WatchRequest { request_union: Some(request) };
    let requests = stream::iter(requests).map(request).chain(stream::pending());
    WatchClient::new(node).watch(requests).await.unwrap().into_inner()
}

pub(crate) async fn next<T>(stream: &mut Streaming<T>) -> T {
    timeout(TIMEOUT, stream.message()).await.expect("a response in time").unwrap().unwrap()
}

async fn end_of<T>(mut stream: Streaming<T>) -> Code {
    let end = timeout(TIMEOUT, stream.message()).await.expect("it ends in time");
    end.err().map_or(Code::Ok, |status| status.code())
}

#[tokio::test]
async fn a_watch_header_never_runs_ahead_of_its_events() {
    let cluster = Cluster::start(1).await;
    for _ in 2..=6 {
        cluster.put(0, "/kv/a", &"x".repeat(600_000)).await.ok();
    }
    let create = WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() };
    let mut responses =
        watch(connect(&cluster, 0).await, vec![RequestUnion::CreateRequest(create)]).await;
    assert!(next(&mut responses).await.created);
    for expected in [3, 5, 6] {
        let mut response = next(&mut responses).await;
        assert_eq!(response.events.pop().unwrap().kv.unwrap().mod_revision, expected);
        assert_eq!(response.header.unwrap().revision, expected);
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_client_that_stays_at_a_follower_sees_its_own_writes() {
    // The timeout is long so that the follower keeps waiting even on a busy machine.
    let timeouts = (Duration::from_secs(2), Duration::from_secs(3));
    let cluster = Cluster::start_with(3, |config| config.election_timeout = timeouts).await;
    let follower = connect(&cluster, (cluster.leader().await + 1) % 3).await;
    let mut keys = KvClient::new(follower.clone());
    let mut maintenance = MaintenanceClient::new(follower);
    let stale = RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() };
    for _ in 0..10 {
        let written = keys.put(put("a", 0)).await.unwrap().into_inner().header.unwrap();
        let read = keys.range(stale.clone()).await.unwrap().into_inner().kvs.pop();
        assert_eq!(read.map(|kv| kv.mod_revision), Some(written.revision));
        let written = keys.put(put("a", 0)).await.unwrap().into_inner().header.unwrap();
        let status = maintenance.status(Empty {}).await.unwrap().into_inner().header.unwrap();
        assert!(status.revision >= written.revision);
    }
    cluster.end().await;
}

#[tokio::test]
async fn an_observer_sees_all_that_a_leader_proclaims() {
    let cluster = Cluster::start(1).await;
    let mut client = ElectionClient::new(connect(&cluster, 0).await);
    let campaign = CampaignRequest { name: "e".into(), ..Default::default() };
    let mut leader = client.campaign(campaign).await.unwrap().into_inner().leader.unwrap();
    let mut values = client.observe(LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
    next(&mut values).await;
    // The key keeps its lease even though these requests do not name it.
    let lease = std::mem::take(&mut leader.lease);
    let change = LeaderChange { leader: Some(leader), value: "news".into() };
    let proclaim = async |_| client.clone().proclaim(change.clone()).await.unwrap();
    futures_util::future::join_all((2..=20).map(proclaim)).await;
    for version in 2..=20 {
        let kv = next(&mut values).await.kv.unwrap();
        assert_eq!((kv.version, kv.lease), (version, lease));
    }
    cluster.end().await;
}

#[tokio::test]
async fn progress_comes_after_everything_that_it_promises() {
    let cluster = Cluster::start(3).await;
    let writer = KvClient::new(connect(&cluster, 0).await);
    for _ in 0..40 {
        let puts = (0..50).map(|_| async { writer.clone().put(put("a", 0)).await.unwrap() });
        futures_util::future::join_all(puts).await;
    }
    for index in 0..3 {
        // A linearizable read makes the node catch up.
        cluster.get(index, "/kv/a").await.ok();
        let create = WatchCreateRequest {
            key: "a".into(),
            start_revision: 2,
            ..WatchCreateRequest::default()
        };
        let requests =
            vec![RequestUnion::CreateRequest(create), RequestUnion::ProgressRequest(Empty {})];
        let mut responses = watch(connect(&cluster, index).await, requests).await;
        let mut seen = 1;
        loop {
            let response = next(&mut responses).await;
            for event in response.events {
                seen += 1;
                assert_eq!(event.kv.unwrap().mod_revision, seen);
            }
            if response.watch_id == -1 {
                assert_eq!(response.header.unwrap().revision, 2001);
                break;
            }
        }
        assert_eq!(seen, 2001);
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_lease_outlasts_an_outage_that_is_longer_than_itself() {
    let mut cluster = Cluster::start(3).await;
    let node = connect(&cluster, 0).await;
    let lease = LeaseGrantRequest { ttl: 3, id: 0 };
    let lease = LeaseClient::new(node.clone()).lease_grant(lease).await.unwrap().into_inner().id;
    let granted = Instant::now();
    KvClient::new(node.clone()).put(put("a", lease)).await.unwrap();
    for index in 0..3 {
        cluster.kill(index).await;
    }
    tokio::time::sleep_until(granted + Duration::from_millis(3100)).await;
    for index in 0..3 {
        cluster.run(index).await;
    }
    eventually("a write", async || cluster.put(0, "/kv/b", "").await.status == 200).await;
    // The order of the changes shows that the lease was still there after the outage.
    let create =
        WatchCreateRequest { key: "a".into(), start_revision: 3, ..WatchCreateRequest::default() };
    let mut responses =
        watch(connect(&cluster, 0).await, vec![RequestUnion::CreateRequest(create)]).await;
    assert!(next(&mut responses).await.created);
    let deletion = next(&mut responses).await.events.remove(0);
    assert!(deletion.kv.unwrap().mod_revision > 3);
    cluster.end().await;
}

#[tokio::test]
async fn a_lock_without_a_lease_is_held_while_its_client_is_connected() {
    let cluster = Cluster::start(1).await;
    let holder = connect(&cluster, 0).await;
    let lock = LockRequest { name: "deploy".into(), lease: 0 };
    let mut locks = LockClient::new(holder.clone());
    let key = locks.lock(lock.clone()).await.unwrap().into_inner().key;
    locks.unlock(UnlockRequest { key }).await.unwrap();
    let mut leases = LeaseClient::new(holder.clone());
    let unused = leases.lease_leases(Empty {}).await.unwrap().into_inner().leases[0].id;
    let key = locks.lock(lock.clone()).await.unwrap().into_inner().key;
    let other = connect(&cluster, 0).await;
    let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let found = KvClient::new(other.clone()).range(read.clone()).await.unwrap().into_inner();
    let id = found.kvs[0].lease;
    let mut least = i64::MAX;
    eventually("the node renews the lease", async || {
        let query = LeaseTimeToLiveRequest { id, keys: false };
        let response = LeaseClient::new(other.clone()).lease_time_to_live(query).await.unwrap();
        let left = response.into_inner().ttl;
        least = least.min(left);
        left > least
    })
    .await;
    let query = LeaseTimeToLiveRequest { id: unused, keys: false };
    let left = leases.lease_time_to_live(query).await.unwrap().into_inner().ttl;
    assert!(left <= least + 1, "the lease of a lock that was given back was renewed: {left} s");

    // A client that stops waiting leaves the queue.
    let waiting = connect(&cluster, 0).await;
    let lock_again = async || LockClient::new(waiting.clone()).lock(lock.clone()).await;
    assert!(timeout(Duration::from_millis(300), lock_again()).await.is_err());
    let prefix =
        RangeRequest { key: "deploy/".into(), range_end: "deploy0".into(), ..read.clone() };
    eventually("its key is deleted", async || {
        KvClient::new(other.clone()).range(prefix.clone()).await.unwrap().into_inner().count == 1
    })
    .await;
    LockClient::new(holder).unlock(UnlockRequest { key }).await.unwrap();
    timeout(TIMEOUT, lock_again()).await.expect("the lock is free").unwrap();
    cluster.end().await;
}

async fn grant(node: &Channel) -> i64 {
    let lease = LeaseGrantRequest { ttl: 600, id: 0 };
    LeaseClient::new(node.clone()).lease_grant(lease).await.unwrap().into_inner().id
}

/// Requests the lock `door`, with a timeout in milliseconds. Returns the lock's key if the call
/// succeeded in time.
async fn try_lock(node: &Channel, lease: i64, milliseconds: u64) -> Option<bytes::Bytes> {
    let mut client = LockClient::new(node.clone());
    let asking = client.lock(LockRequest { name: "door".into(), lease });
    let response = timeout(Duration::from_millis(milliseconds), asking).await.ok()?;
    Some(response.unwrap().into_inner().key)
}

/// The leases of the clients that hold the lock `door` or are waiting for it.
async fn queue(node: &Channel) -> Vec<i64> {
    let keys =
        RangeRequest { key: "door/".into(), range_end: "door0".into(), ..Default::default() };
    let found = KvClient::new(node.clone()).range(keys).await.unwrap().into_inner();
    found.kvs.iter().map(|kv| kv.lease).collect()
}

#[tokio::test]
async fn a_candidate_whose_lease_ends_while_it_waits_does_not_win() {
    let cluster = Cluster::start(1).await;
    let node = connect(&cluster, 0).await;
    try_lock(&node, grant(&node).await, 60_000).await.unwrap();
    let lease = grant(&node).await;
    let mut election = ElectionClient::new(node.clone());
    let campaign = CampaignRequest { name: "door".into(), lease, ..Default::default() };
    let revoke = async {
        eventually("it waits", async || queue(&node).await.contains(&lease)).await;
        LeaseClient::new(node.clone()).lease_revoke(LeaseId { id: lease }).await.unwrap();
    };
    let (response, ()) = tokio::join!(timeout(TIMEOUT, election.campaign(campaign)), revoke);
    let error = response.expect("it ends at once").unwrap_err();
    assert!(error.message().contains("lease not found"), "{error}");
    cluster.end().await;
}

#[tokio::test]
async fn a_client_that_gives_up_at_any_moment_leaves_the_queue_of_a_lock() {
    let cluster = Cluster::start(3).await;
    let node = connect(&cluster, 0).await;
    let holder = grant(&node).await;
    try_lock(&node, holder, 60_000).await.unwrap();
    for milliseconds in 0..30 {
        assert_eq!(try_lock(&node, 0, milliseconds).await, None);
        assert_eq!(try_lock(&node, grant(&node).await, milliseconds).await, None);
    }
    eventually("only the holder is left", async || queue(&node).await == [holder]).await;
    cluster.end().await;
}

#[tokio::test]
async fn a_retry_keeps_waiting_when_the_call_before_it_leaves_the_queue() {
    let cluster = Cluster::start(1).await;
    let node = connect(&cluster, 0).await;
    let held = try_lock(&node, grant(&node).await, 60_000).await.unwrap();
    let lease = grant(&node).await;
    let campaign = |value: &'static str| {
        let mut election = ElectionClient::new(node.clone());
        let request = CampaignRequest { name: "door".into(), lease, value: value.into() };
        tokio::spawn(async move { election.campaign(request).await })
    };
    let key = RangeRequest { key: format!("door/{lease:x}").into(), ..RangeRequest::default() };
    let has_version = async |version: i64| {
        let found = KvClient::new(node.clone()).range(key.clone()).await.unwrap().into_inner();
        found.kvs.first().is_some_and(|kv| kv.version == version)
    };
    let first = campaign("first");
    eventually("the first call waits", async || has_version(1).await).await;
    let retry = campaign("retry");
    eventually("both calls share the key", async || has_version(2).await).await;

    first.abort();
    eventually("there is a new key", async || retry.is_finished() || has_version(1).await).await;
    LockClient::new(node.clone()).unlock(UnlockRequest { key: held }).await.unwrap();
    timeout(TIMEOUT, retry).await.unwrap().unwrap().expect("the retry wins");
    assert_eq!(queue(&node).await, [lease]);
    cluster.end().await;
}

#[tokio::test]
async fn an_abandoned_call_does_not_take_a_lock_from_its_holder() {
    let cluster = Cluster::start(3).await;
    let node = connect(&cluster, 0).await;
    let holder = grant(&node).await;
    try_lock(&node, holder, 60_000).await.unwrap();
    let revision = async || KvClient::new(node.clone()).put(put("a", 0)).await.unwrap();
    let before = revision().await.into_inner().header.unwrap().revision;
    for attempt in 0..200 {
        try_lock(&node, holder, attempt % 20).await;
    }
    let after = revision().await.into_inner().header.unwrap().revision;
    assert_eq!(after, before + 1, "the key of the holder was deleted");
    cluster.end().await;
}

#[tokio::test]
async fn renewals_of_one_stream_do_not_wait_for_each_other() {
    let cluster = Cluster::start(1).await;
    let node = connect(&cluster, 0).await;
    let ids = futures_util::future::join_all((0..500).map(|_| grant(&node))).await;
    let entries = async || {
        let status = MaintenanceClient::new(node.clone()).status(Empty {}).await.unwrap();
        status.into_inner().raft_index
    };
    let before = entries().await;
    let requests = stream::iter(ids.clone()).map(|id| LeaseId { id });
    let mut client = LeaseClient::new(node.clone());
    let mut responses = client.lease_keep_alive(requests).await.unwrap().into_inner();
    for id in ids {
        let response = next(&mut responses).await;
        assert_eq!((response.id, response.ttl), (id, 600));
    }
    assert_eq!(end_of(responses).await, Code::Ok);
    let written = entries().await - before;
    assert!(written < 250, "500 renewals took {written} entries of the log");
    cluster.end().await;
}

#[tokio::test]
async fn a_node_that_may_be_behind_does_not_decide_who_is_root() {
    let mut cluster = Cluster::start(3).await;
    // The other nodes may have enabled authentication in the meantime.
    cluster.kill(1).await;
    cluster.kill(2).await;
    let response = cluster.post(0, "/v3/cluster/member/promote", r#"{"ID": 9}"#).await;
    assert_eq!(response.status, 503, "{}", response.text());
    cluster.end().await;
}

#[tokio::test]
async fn a_node_can_be_asked_to_remove_itself() {
    let cluster = Cluster::start(4).await;
    let leader = cluster.leader().await;
    for (index, left) in [((leader + 1) % 4, 3), (leader, 2)] {
        let change = json!({ "ID": index + 1 }).to_string();
        let response = cluster.post(index, "/v3/cluster/member/remove", &change).await.ok().json();
        assert_eq!(response["members"].as_array().unwrap().len(), left, "{response}");
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_method_that_does_not_exist_is_named() {
    let cluster = Cluster::start(1).await;
    let mut client = tonic::client::Grpc::new(connect(&cluster, 0).await);
    for path in ["/etcdserverpb.Maintenance/Downgrade", "/other.Service/Method"] {
        client.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<Empty, Empty>::default();
        let asking = client.unary(tonic::Request::new(Empty {}), path.parse().unwrap(), codec);
        let status = asking.await.unwrap_err();
        assert!(
            status.code() == Code::Unimplemented && status.message().contains(path),
            "{status}"
        );
    }
    cluster.end().await;
}

#[tokio::test]
async fn streams_end_when_a_node_stops_and_when_it_has_lost_the_others() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let create = || {
        vec![RequestUnion::CreateRequest(WatchCreateRequest {
            key: "a".into(),
            ..Default::default()
        })]
    };
    let mut watching = watch(connect(&cluster, leader).await, create()).await;
    assert!(next(&mut watching).await.created);
    let ids = stream::iter([LeaseId { id: 1 }]).chain(stream::pending());
    let mut client = LeaseClient::new(connect(&cluster, leader).await);
    let mut renewing = client.lease_keep_alive(ids).await.unwrap().into_inner();
    assert_eq!(next(&mut renewing).await.ttl, 0, "there is no such lease");
    let mut client = ElectionClient::new(connect(&cluster, leader).await);
    let observing = client.observe(LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
    cluster.stop(leader).await;
    // This is the only code that makes etcd's clients try another node.
    assert_eq!(end_of(watching).await, Code::Unavailable);
    assert_eq!(end_of(renewing).await, Code::Unavailable);
    assert_eq!(end_of(observing).await, Code::Unavailable);

    // Leadership is handed over, so the cluster is hardly ever without a leader.
    let other = (leader + 1) % 3;
    let node = connect(&cluster, other).await;
    KvClient::new(node.clone()).put(put("a", 0)).await.unwrap();
    let request = |create| WatchRequest { request_union: Some(create) };
    let requests = stream::iter(create()).map(request).chain(stream::pending());
    let mut requests = tonic::Request::new(requests);
    requests.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut watching = WatchClient::new(node).watch(requests).await.unwrap().into_inner();
    assert!(next(&mut watching).await.created);
    cluster.kill((leader + 2) % 3).await;
    let ended = timeout(TIMEOUT, watching.message()).await.expect("it ends").unwrap_err();
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    cluster.end().await;
}

#[tokio::test]
async fn a_watch_ends_when_read_permission_is_revoked() {
    let cluster = Cluster::start_with(1, |config| {
        config.root_token_sha256 = Some(kv::api::sha256("root"));
    });
    let cluster = cluster.await;
    let manage = async |path: &str, body: serde_json::Value| {
        let path = format!("/v3/{path}");
        let headers = [("authorization", "root")];
        crate::common::send(cluster.address(0), "POST", &path, &headers, body.to_string())
            .await
            .ok()
            .json()
    };
    let user = json!({ "name": "ann", "password": "pear" });
    manage("auth/user/add", user.clone()).await;
    manage("auth/role/add", json!({ "name": "reader" })).await;
    let permission = json!({ "permType": "READ", "key": "YQ==" });
    manage("auth/role/grant", json!({ "name": "reader", "perm": permission })).await;
    manage("auth/user/grant", json!({ "user": "ann", "role": "reader" })).await;
    let token = manage("auth/authenticate", user).await["token"].as_str().unwrap().to_string();
    let create = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut requests = tonic::Request::new(stream::iter([create]).chain(stream::pending()));
    requests.metadata_mut().insert("token", token.parse().unwrap());
    let mut client = WatchClient::new(connect(&cluster, 0).await);
    let mut watching = client.watch(requests).await.unwrap().into_inner();
    assert!(next(&mut watching).await.created);
    manage("kv/put", json!({ "key": "YQ==" })).await;
    assert_eq!(next(&mut watching).await.events.len(), 1);
    manage("auth/role/delete", json!({ "role": "reader" })).await;
    manage("kv/put", json!({ "key": "YQ==" })).await;
    let end = next(&mut watching).await;
    assert_eq!((end.canceled, end.events.len()), (true, 0), "{end:?}");
    assert_eq!(end.cancel_reason, "etcdserver: permission denied");
    cluster.end().await;
}

#[tokio::test]
async fn concurrent_large_writes_succeed() {
    let cluster = Cluster::start(1).await;
    let node = connect(&cluster, 0).await;
    let value = bytes::Bytes::from(vec![b'x'; 1 << 20]);
    let writes = (0..12).map(|number| {
        let mut client = KvClient::new(node.clone());
        let write = PutRequest { value: value.clone(), ..put(&number.to_string(), 0) };
        async move { client.put(write).await }
    });
    // Together, these writes are too large for a single call to the node.
    for response in futures_util::future::join_all(writes).await {
        response.unwrap();
    }
    cluster.end().await;
}
