//! Tests two promises of watches: one that keeps up never misses an event, and starting one does
//! not need a leader.

use crate::api::{connect, next, put, watch};
use crate::common::{Cluster, eventually};
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::watch_request::RequestUnion;
use kv::proto::etcdserverpb::{
    CompactRequest, DeleteRangeRequest, Empty, PutRequest, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use std::time::Duration;

fn create(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_string().into(), ..WatchCreateRequest::default() }
}

#[tokio::test]
async fn an_up_to_date_watch_survives_any_compaction() {
    // With this quota, each write compacts the ones before it.
    let cluster = Cluster::start_with(1, |config| config.limits.quota_bytes = 30_000).await;
    let node = connect(&cluster, 0).await;
    let busy = WatchCreateRequest { prev_kv: true, ..create("busy") };
    let requests = [create("quiet"), busy].map(RequestUnion::CreateRequest);
    let mut responses = watch(node.clone(), requests.into()).await;
    assert!(next(&mut responses).await.created && next(&mut responses).await.created);

    let mut keys = KvClient::new(node);
    let write = PutRequest { value: vec![0; 20_000].into(), ..put("busy", 0) };
    let writes = (0..20).map(async |_| keys.clone().put(write.clone()).await.unwrap());
    futures_util::future::join_all(writes).await;
    let delete = DeleteRangeRequest { key: "busy".into(), ..DeleteRangeRequest::default() };
    keys.delete_range(delete).await.unwrap();
    keys.put(put("other", 0)).await.unwrap();
    keys.put(put("quiet", 0)).await.unwrap();
    // The quota may have forced a compaction first.
    let _ = keys.compact(CompactRequest { revision: 24, physical: false }).await;

    let mut revisions = Vec::new();
    while revisions.len() < 22 {
        let response = next(&mut responses).await;
        assert!(!response.canceled, "{response:?}");
        for event in response.events {
            let revision = event.kv.unwrap().mod_revision;
            assert_eq!(event.prev_kv.is_some(), (3..=22).contains(&revision));
            revisions.push(revision);
        }
    }
    revisions.sort_unstable();
    assert_eq!(revisions, (2..=22).chain([24]).collect::<Vec<_>>());
    cluster.end().await;
}

#[tokio::test]
async fn a_watch_begins_and_reports_progress_without_a_leader() {
    let progress = Duration::from_millis(50);
    let mut cluster = Cluster::start_with(2, |config| config.watch_progress = progress).await;
    cluster.put(0, "/kv/a", "").await.ok();
    cluster.get(0, "/kv/a").await.ok();
    cluster.kill(1).await;
    eventually("no leader", async || cluster.get(0, "/readyz").await.status == 503).await;
    let quiet = WatchCreateRequest { progress_notify: true, ..create("b") };
    let mut responses =
        watch(connect(&cluster, 0).await, vec![RequestUnion::CreateRequest(quiet)]).await;
    assert!(next(&mut responses).await.created);
    let progress = next(&mut responses).await;
    assert_eq!((progress.header.unwrap().revision, progress.canceled), (2, false));
    cluster.end().await;
}

#[tokio::test]
async fn a_watch_from_a_later_revision_is_not_set_back_by_progress() {
    let cluster = Cluster::start(1).await;
    let ahead = WatchCreateRequest { start_revision: 10, ..create("a") };
    let requests = vec![
        RequestUnion::CreateRequest(ahead),
        RequestUnion::ProgressRequest(Empty {}),
        RequestUnion::CreateRequest(create("b")),
    ];
    let mut responses = watch(connect(&cluster, 0).await, requests).await;
    assert!(next(&mut responses).await.created && next(&mut responses).await.created);
    cluster.end().await;
}

#[tokio::test]
async fn old_history_is_compacted_even_in_an_idle_cluster() {
    let cluster = Cluster::start_with(1, |config| config.history = Some(Duration::ZERO)).await;
    for _ in 0..2 {
        cluster.put(0, "/kv/a", "").await.ok();
    }
    let old = r#"{"key": "YQ==", "revision": 2}"#;
    eventually("it is compacted", async || {
        cluster.post(0, "/v3/kv/range", old).await.text().contains("has been compacted")
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn a_watch_finds_its_event_behind_a_long_history_of_other_keys() {
    let cluster = Cluster::start_with(1, |config| config.limits.transaction_steps = 500).await;
    let node = connect(&cluster, 0).await;
    let mut keys = KvClient::new(node.clone());
    let step = |key| RequestOp { request: Some(Op::RequestPut(put(&format!("b{key}"), 0))) };
    for _ in 0..22 {
        let success = (0..500).map(step).collect();
        keys.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    }
    keys.put(put("a", 0)).await.unwrap();
    let old = WatchCreateRequest { start_revision: 1, ..create("a") };
    let mut responses = watch(node, vec![RequestUnion::CreateRequest(old)]).await;
    assert!(next(&mut responses).await.created);
    assert_eq!(next(&mut responses).await.events[0].kv.as_ref().unwrap().mod_revision, 24);
    cluster.end().await;
}
