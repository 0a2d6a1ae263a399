//! Tests what operators and Kubernetes need besides keys: health, metrics, alarms, members and
//! limits.

use crate::api::{connect, next, put, watch};
use crate::common::{Cluster, TIMEOUT, eventually, node_config, send};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::lease_client::LeaseClient;
use kv::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::watch_request::RequestUnion;
use kv::proto::etcdserverpb::{
    Empty, LeaseId, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use prost::Message;
use serde_json::{Value, json};
use std::time::Duration;
use test_support::free_address;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

#[tokio::test]
#[cfg(target_os = "linux")]
async fn systemd_tmpfiles_leaves_a_running_node_alone() {
    let cluster = Cluster::start(1).await;
    test_support::assert_tmpfiles_skips(&cluster.config.dir_of(&cluster.config.nodes[0]));
    cluster.end().await;
}

#[tokio::test]
async fn a_cluster_keeps_its_id_until_it_is_created_again() {
    let id_at = async |cluster: &Cluster, index| {
        eventually("a read", async || cluster.database(index).read().await.is_ok()).await;
        let status = cluster.post(index, "/v3/maintenance/status", "{}").await.ok().json();
        status["header"]["cluster_id"].as_str().unwrap().to_string()
    };
    let mut old = Cluster::start(2).await;
    let id = id_at(&old, 0).await;
    old.stop(1).await;
    old.run(1).await;
    assert_eq!(id_at(&old, 1).await, id);
    let nodes = old.config.nodes.clone();
    old.end().await;
    let new = Cluster::start_with(2, |config| config.nodes = nodes).await;
    assert_ne!(id_at(&new, 0).await, id);
    new.end().await;
}

#[tokio::test]
async fn the_monitoring_port_serves_etcd_metrics_but_no_keys() {
    let address = free_address();
    let cluster = Cluster::start_with(2, |config| {
        config.nodes[0].metrics = Some(address.clone());
        config.etcd_version = "3.6.5".into();
    });
    let cluster = cluster.await;
    let get = async |path: &str| send(&address, "GET", path, &[], "").await;
    for path in ["/livez", "/readyz", "/readyz/linearizable_read", "/readyz/non_learner"] {
        assert_eq!(get(path).await.text(), "ok\n");
    }
    assert_eq!(get("/readyz/other").await.status, 404);
    for path in ["/health", "/health?serializable=true"] {
        get(path).await.ok();
    }
    let versions = get("/version").await.json();
    assert_eq!(
        versions,
        json!({ "etcdserver": "3.6.5", "etcdcluster": "3.6.0", "storage": "3.6.0" })
    );
    get("/kv/a").await.is(404, "this port serves only");

    let mut keys = KvClient::new(connect(&cluster, 0).await);
    keys.put(put("a", 0)).await.unwrap();
    keys.put(put("", 0)).await.unwrap_err();
    let labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    let lines = [
        format!("grpc_server_started_total{{{labels} 2"),
        format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels} 1"),
        format!("grpc_server_handled_total{{grpc_code=\"InvalidArgument\",{labels} 1"),
        format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{labels} 0"),
        "etcd_server_has_leader 1".to_string(),
        "etcd_server_id{server_id=\"1\"} 1".to_string(),
        "etcd_mvcc_put_total 1".to_string(),
        "etcd_server_health_failures 0".to_string(),
        "etcd_server_proposals_pending 0".to_string(),
    ];
    let growing = [
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_network_peer_received_bytes_total",
        "etcd_network_peer_round_trip_time_seconds_count",
        "etcd_network_peer_sent_bytes_total",
        "etcd_server_leader_changes_seen_total",
        "little_raft_applied_index",
        "process_resident_memory_bytes",
    ];
    eventually("the metrics", async || {
        let text = get("/metrics").await.text();
        let has_grown = |name| text.lines().any(|it| it.starts_with(name) && !it.ends_with(" 0"));
        lines.iter().all(|line| text.contains(line)) && growing.into_iter().all(has_grown)
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn an_abandoned_write_counts_as_failed() {
    // Make sure that no election cuts the write's wait short.
    let timeouts = (Duration::from_secs(3), Duration::from_secs(4));
    let mut cluster = Cluster::start_with(2, |config| config.election_timeout = timeouts).await;
    cluster.put(0, "/kv/a", "").await.ok();
    let leader = cluster.database(0).leader().unwrap() as usize - 1;
    let mut keys = KvClient::new(connect(&cluster, leader).await);
    cluster.kill(1 - leader).await;
    let has = async |line: &str| cluster.get(leader, "/metrics").await.text().contains(line);
    tokio::select! {
        response = keys.put(put("a", 0)) => panic!("{response:?}"),
        () = eventually("it is pending", async || has("proposals_pending 1").await) => {}
    }
    let labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    let given_up = format!("\"DeadlineExceeded\",{labels} 1");
    eventually("it has failed", async || {
        has(&given_up).await && has("proposals_failed_total 1").await
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn a_full_node_has_an_alarm_until_there_is_space() {
    let cluster = Cluster::start_with(1, |config| config.limits.quota_bytes = 1000).await;
    let alarm =
        async |body: Value| cluster.post(0, "/v3/maintenance/alarm", &body.to_string()).await;
    cluster.put(0, "/kv/a", &"x".repeat(1000)).await.ok();
    let health = cluster.get(0, "/health").await;
    health.is(503, "NOSPACE");
    assert_eq!(health.json()["health"], "false");
    cluster.get(0, "/health?exclude=NOSPACE").await.ok();
    cluster.post(0, "/v3/lease/grant", r#"{"TTL": 60}"#).await.is(429, "space exceeded");
    assert_eq!(alarm(json!({})).await.json()["alarms"][0]["alarm"], "NOSPACE");
    let disarm = json!({ "action": "DEACTIVATE", "alarm": "NOSPACE", "memberID": 1 });
    alarm(disarm).await.is(412, "clears automatically");
    alarm(json!({ "action": "ACTIVATE", "alarm": "CORRUPT" })).await.is(501, "no CORRUPT alarm");
    cluster.delete(0, "/kv/a").await.ok();
    cluster.get(0, "/health").await.ok();
    cluster.end().await;
}

#[tokio::test]
async fn a_learner_is_added_before_it_runs() {
    let learner = kv::config::NodeConfig { joining: true, ..node_config(2) };
    let url = format!("http://{}", learner.raft);
    let mut cluster = Cluster::start_with(1, |config| config.nodes.push(learner)).await;
    let change = async |cluster: &Cluster, path: &str, body: Value| {
        cluster.post(0, &format!("/v3/cluster/member/{path}"), &body.to_string()).await
    };
    let add = json!({ "peerURLs": [url], "isLearner": true });
    let added = change(&cluster, "add", add.clone()).await.ok().json();
    assert_eq!(added["member"], json!({ "ID": "2", "peerURLs": [url], "isLearner": true }));
    change(&cluster, "add", add).await.is(412, "Peer URLs already exists");
    change(&cluster, "promote", json!({ "ID": 2 })).await.is(412, "in sync with leader");
    // A member that never starts can be removed again.
    change(&cluster, "add", json!({ "peerURLs": ["http://127.0.0.1:9"] })).await.ok();
    change(&cluster, "remove", json!({ "ID": 3 })).await.ok();

    cluster.run(1).await;
    let promote = async || change(&cluster, "promote", json!({ "ID": 2 })).await.status == 200;
    eventually("it can be promoted", promote).await;
    let list = change(&cluster, "list", json!({ "linearizable": true })).await.ok().json();
    assert_eq!(list["members"].as_array().unwrap().len(), 2);
    assert_eq!(list["members"][1]["isLearner"], Value::Null);
    cluster.end().await;
}

#[tokio::test]
async fn adding_a_voter_overrides_the_plan_to_add_it_as_a_learner() {
    let new = kv::config::NodeConfig { joining: true, ..node_config(2) };
    let url = format!("http://{}", new.raft);
    let mut cluster = Cluster::start_with(1, |config| config.nodes.push(new)).await;
    const ADD: &str = "/v3/cluster/member/add";
    cluster.post(0, ADD, &json!({ "peerURLs": [url], "isLearner": true }).to_string()).await.ok();

    let address = cluster.address(0).to_string();
    let voter = json!({ "peerURLs": [url], "ID": 2 }).to_string();
    let starting = async {
        let has_no_plan = async || !cluster.database(0).store().unwrap().nodes().contains_key(&2);
        eventually("the plan is dropped", has_no_plan).await;
        cluster.run(1).await;
    };
    let (added, ()) = tokio::join!(send(&address, "POST", ADD, &[], voter), starting);
    added.ok();
    let list = cluster.post(0, "/v3/cluster/member/list", r#"{"linearizable":true}"#).await.json();
    assert_eq!(list["members"][1]["ID"], "2");
    assert_eq!(list["members"][1]["isLearner"], Value::Null);
    cluster.end().await;
}

#[tokio::test]
async fn a_mistaken_addition_costs_no_member_its_place_or_its_vote() {
    let new = kv::config::NodeConfig { joining: true, ..node_config(4) };
    let url = format!("http://{}", new.raft);
    let mut cluster = Cluster::start_with(3, |config| config.nodes.push(new)).await;
    cluster.run(3).await;
    let add =
        async |body: Value| cluster.post(0, "/v3/cluster/member/add", &body.to_string()).await;
    add(json!({ "peerURLs": [url], "ID": 2, "isLearner": true })).await.is(412, "at its address");
    add(json!({ "peerURLs": [url], "ID": 2 })).await.is(412, "has the ID 4");
    eventually("the node is listed under its own ID", async || {
        let status = cluster.database(0).node_status().unwrap();
        let roles = status.replicas.iter().map(|member| (member.id, member.is_voter));
        roles.eq([(1, true), (2, true), (3, true), (4, false)])
    })
    .await;

    let second = &cluster.config.nodes[1].raft;
    let demoted =
        add(json!({ "peerURLs": [second], "ID": 2, "isLearner": true })).await.ok().json();
    assert_eq!(demoted["member"]["isLearner"], true);
    cluster.end().await;
}

#[tokio::test]
async fn adding_a_node_that_returns_empty_and_with_another_id_is_refused() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(2).await;
    std::fs::remove_dir_all(cluster.dir.path().join("node3")).unwrap();
    cluster.config.nodes[2].id = 9;
    cluster.run(2).await;
    let raft = &cluster.config.nodes[2].raft;
    let body = json!({ "peerURLs": [raft], "ID": 3 }).to_string();
    cluster.post(0, "/v3/cluster/member/add", &body).await.is(412, "has the ID 9");
    cluster.end().await;
}

#[tokio::test]
async fn a_removal_that_would_cost_the_quorum_is_refused_with_its_reason() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.kill((leader + 1) % 3).await;
    eventually("the leader misses it", async || {
        let text = cluster.get(leader, "/metrics").await.text();
        text.lines()
            .any(|it| it.starts_with("little_raft_unreachable_members") && it.ends_with(" 1"))
    })
    .await;
    let healthy = json!({ "ID": (leader + 2) % 3 + 1 }).to_string();
    cluster
        .post(leader, "/v3/cluster/member/remove", &healthy)
        .await
        .is(412, "too few of the remaining voters");
    cluster.end().await;
}

#[tokio::test]
async fn all_chunks_of_a_range_stream_come_from_one_revision() {
    let cluster = Cluster::start(1).await;
    let mut keys = KvClient::new(connect(&cluster, 0).await);
    for key in ["a", "b", "c", "d", "e"] {
        keys.put(PutRequest { value: vec![1; 600_000].into(), ..put(key, 0) }).await.unwrap();
    }
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    for (limit, expected_chunks) in [(3, 2), (4, 2), (0, 3)] {
        let range = RangeRequest { limit, ..all.clone() };
        let expected = keys.range(range.clone()).await.unwrap().into_inner();
        let mut chunks = keys.range_stream(range).await.unwrap().into_inner();
        keys.put(put("e", 0)).await.unwrap();
        let mut merged = RangeResponse::default();
        for _ in 0..expected_chunks {
            assert_eq!(merged.header, None);
            let chunk = next(&mut chunks).await.range_response.unwrap();
            merged.merge(chunk.encode_to_vec().as_slice()).unwrap();
        }
        assert!(merged == expected && chunks.message().await.unwrap().is_none());
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_write_gets_a_response_that_is_larger_than_expected() {
    let cluster = Cluster::start(1).await;
    let mut keys = KvClient::new(connect(&cluster, 0).await);
    keys.put(PutRequest { value: vec![1; 600_000].into(), ..put("a", 0) }).await.unwrap();
    let range = RangeRequest { key: "a".into(), range_end: "b".into(), ..RangeRequest::default() };
    let steps = [Op::RequestPut(put("c", 0)), Op::RequestRange(range)];
    let success = steps.map(|step| RequestOp { request: Some(step) }).into();
    let response = keys.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    assert!(response.get_ref().encoded_len() > 600_000);
    assert_eq!(response.get_ref().header.unwrap().revision, 3, "it is done once");
    cluster.end().await;
}

#[tokio::test]
async fn requests_that_never_end_cost_their_connections_and_nothing_else() {
    // The budget's share for requests has room for two of these.
    let cluster = Cluster::start_with(1, |config| config.limits.memory_bytes = 32 << 20).await;
    let start = "PUT /kv/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2000000\r\n\r\n";
    let mut unfinished = Vec::new();
    for _ in 0..3 {
        let mut stream = TcpStream::connect(cluster.address(0)).await.unwrap();
        stream.write_all(&[start.as_bytes(), &[0; 20_000]].concat()).await.unwrap();
        unfinished.push(stream);
    }
    cluster.get(0, "/readyz").await.ok();
    cluster.put(0, "/kv/small", "").await.ok();
    cluster.put(0, "/kv/large", &"x".repeat(1 << 20)).await.ok();
    let read = unfinished.iter_mut().map(|stream| Box::pin(stream.read_u8()));
    let (first_end, _, _) = timeout(TIMEOUT, futures_util::future::select_all(read)).await.unwrap();
    assert!(first_end.is_err(), "it is closed, and not answered after a timeout");
    cluster.end().await;
}

#[tokio::test]
async fn silent_connections_to_the_raft_port_are_limited() {
    let mut cluster = Cluster::start(2).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(&cluster.config.nodes[0].raft).await.unwrap());
    }
    // The other node joins regardless.
    cluster.kill(1).await;
    cluster.run(1).await;
    eventually("a write", async || cluster.put(0, "/kv/a", "").await.status == 200).await;
    for mut stream in silent {
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.expect("it is closed");
    }
    cluster.end().await;
}

#[tokio::test]
async fn members_that_are_added_at_once_get_different_ids() {
    let cluster = Cluster::start(1).await;
    let add = async |port: u16| {
        let member = json!({ "peerURLs": [format!("http://127.0.0.1:{port}")], "isLearner": true });
        let added = cluster.post(0, "/v3/cluster/member/add", &member.to_string()).await.ok();
        added.json()["member"]["ID"].to_string()
    };
    let ids = futures_util::future::join_all((1..=5).map(add)).await;
    assert_eq!(ids.iter().collect::<std::collections::BTreeSet<_>>().len(), 5, "{ids:?}");
    cluster.end().await;
}

#[tokio::test]
async fn a_member_is_given_its_new_address_before_it_moves_there() {
    let mut cluster = Cluster::start(3).await;
    eventually("it is ready", async || cluster.get(2, "/readyz").await.status == 200).await;
    let address = free_address();
    let update = json!({ "ID": 3, "peerURLs": [format!("http://{address}")] }).to_string();
    let updated = cluster.post(0, "/v3/cluster/member/update", &update).await.ok();
    assert!(updated.text().contains(&address));
    cluster.stop(2).await;
    cluster.config.nodes[2].raft = address.clone();
    cluster.run(2).await;
    eventually("it has moved", async || {
        let status = cluster.database(0).node_status().unwrap();
        status
            .replicas_of(3)
            .map(|member| (&member.address, member.is_voter))
            .eq([(&address, true)])
    })
    .await;
    // From here on, there is no quorum without this node.
    cluster.kill(1).await;
    eventually("a write", async || cluster.put(2, "/kv/a", "").await.status == 200).await;
    cluster.end().await;
}

#[tokio::test]
async fn a_removed_node_ends_its_streams_and_does_not_greet_new_clients() {
    let cluster = Cluster::start(3).await;
    let removed = (cluster.leader().await + 1) % 3;
    eventually("it is ready", async || cluster.get(removed, "/readyz").await.status == 200).await;
    // Like a gRPC client that waits for the server's settings before it sends anything else.
    let is_greeted = async || {
        let mut stream = TcpStream::connect(cluster.address(removed)).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        timeout(TIMEOUT, stream.read_u8()).await.unwrap().is_ok()
    };
    assert!(is_greeted().await);
    let create = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
    let node = connect(&cluster, removed).await;
    let mut watching = watch(node, vec![RequestUnion::CreateRequest(create)]).await;
    assert!(next(&mut watching).await.created);

    let change = json!({ "ID": removed + 1 }).to_string();
    cluster.post((removed + 1) % 3, "/v3/cluster/member/remove", &change).await.ok();
    let end = timeout(TIMEOUT, watching.message()).await.unwrap().unwrap_err();
    assert_eq!(end.code(), tonic::Code::Unavailable);
    assert!(!is_greeted().await);
    assert_eq!(cluster.get(removed, "/kv/a?consistency=stale").await.status, 503);
    assert_eq!(cluster.post(removed, "/v3/maintenance/status", "{}").await.status, 503);
    cluster.get(removed, "/livez").await.ok();
    cluster.end().await;
}

#[tokio::test]
async fn a_renewal_at_an_isolated_leader_fails_before_it_steps_down() {
    // The leader takes three maximum election timeouts to step down, but the renewal only waits for
    // one.
    let timeouts = (Duration::from_secs(1), Duration::from_secs(4));
    let mut cluster = Cluster::start_with(2, |config| config.election_timeout = timeouts).await;
    let leader = cluster.leader().await;
    cluster.put(leader, "/kv/a", "").await.ok();
    let mut renewal = tonic::Request::new(stream::iter([LeaseId { id: 1 }]));
    renewal.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut leases = LeaseClient::new(connect(&cluster, leader).await);
    cluster.kill(1 - leader).await;
    let mut renewing = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
    let end = timeout(TIMEOUT, renewing.message()).await.unwrap().unwrap_err();
    assert_eq!(end.message(), kv::api::TIMED_OUT);
    assert_eq!(cluster.database(leader).leader(), Some(leader as u64 + 1));
    cluster.end().await;
}

#[tokio::test]
async fn a_client_that_requires_a_leader_gets_nothing_without_one() {
    let mut cluster = Cluster::start(2).await;
    cluster.put(0, "/kv/a", "").await.ok();
    cluster.get(0, "/kv/a").await.ok();
    let renewal = stream::iter([LeaseId { id: 1 }]).chain(stream::pending());
    let mut renewal = tonic::Request::new(renewal);
    renewal.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut leases = LeaseClient::new(connect(&cluster, 0).await);
    let mut renewing = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
    next(&mut renewing).await;
    cluster.kill(1).await;
    let end = timeout(TIMEOUT, renewing.message()).await.unwrap().unwrap_err();
    assert_eq!(end.message(), kv::api::NO_LEADER);
    let stale = "/kv/a?consistency=stale";
    send(cluster.address(0), "GET", stale, &[("hasleader", "true")], "").await.is(503, "no leader");
    cluster.get(0, stale).await.ok();
    cluster.end().await;
}

#[tokio::test]
async fn a_backup_that_requires_a_leader_ends_without_one() {
    let mut cluster = Cluster::start(2).await;
    // More data than a connection can buffer.
    for number in 0..8 {
        cluster.put(0, &format!("/kv/{number}"), &"x".repeat(1_000_000)).await.ok();
    }
    let mut request = tonic::Request::new(Empty {});
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut node = MaintenanceClient::new(connect(&cluster, 0).await);
    let pieces = node.snapshot(request).await.unwrap().into_inner();
    cluster.kill(1).await;
    eventually("it has given up on a leader", async || {
        let stale = "/kv/a?consistency=stale";
        send(cluster.address(0), "GET", stale, &[("hasleader", "true")], "").await.status == 503
    })
    .await;
    let count = pieces.try_fold(0, async |count, _| Ok(count + 1)).await;
    assert_eq!(count.unwrap_err().message(), kv::api::NO_LEADER);
    cluster.end().await;
}

#[tokio::test]
async fn large_values_do_not_let_a_read_go_through_the_store_many_times() {
    let cluster = Cluster::start(1).await;
    for number in 0..10 {
        cluster.put(0, &format!("/kv/a{number}"), &"x".repeat(1_000_000)).await.ok();
    }
    // Scans the keys from "a" to "b", but only returns the one with the smallest value.
    let range = json!({ "key": "YQ==", "range_end": "Yg==", "sort_target": "VALUE", "limit": 1 });
    let sorts = |count| json!({ "success": vec![json!({ "request_range": range }); count] });
    cluster.post(0, "/v3/kv/txn", &sorts(2).to_string()).await.ok();
    cluster.post(0, "/v3/kv/txn", &sorts(10).to_string()).await.is(429, "would read too many");
    cluster.end().await;
}

#[tokio::test]
async fn a_node_that_stops_tells_a_quiet_watch_where_to_resume() {
    let mut cluster = Cluster::start(1).await;
    let create = WatchCreateRequest { key: "quiet".into(), ..WatchCreateRequest::default() };
    let node = connect(&cluster, 0).await;
    let mut watching = watch(node, vec![RequestUnion::CreateRequest(create)]).await;
    let created = next(&mut watching).await;
    for _ in 0..3 {
        cluster.put(0, "/kv/busy", "").await.ok();
    }
    cluster.post(0, "/v3/kv/compaction", r#"{"revision":4}"#).await.ok();
    cluster.get(0, "/kv/busy").await.ok();
    cluster.stop(0).await;
    let progress = next(&mut watching).await;
    assert_eq!(progress.watch_id, created.watch_id);
    assert_eq!(progress.header.unwrap().revision, 4);
    assert_eq!(watching.message().await.unwrap_err().code(), tonic::Code::Unavailable);
}
