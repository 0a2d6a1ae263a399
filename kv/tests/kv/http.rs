//! Tests the REST and JSON interfaces over real connections.

use crate::common::processes::Processes;
use crate::common::{Cluster, HttpResponse, eventually, send};
use bytes::Bytes;
use serde_json::json;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

#[tokio::test]
async fn keys_are_written_and_read_at_any_node() {
    let cluster = Cluster::start(3).await;
    let written = cluster.put(0, "/kv/fruit", "apple").await.ok();
    assert_eq!((written.text().as_str(), written.header("etag")), ("{\"revision\":2}", "\"2\""));
    for index in 0..3 {
        let read = cluster.get(index, "/kv/fruit").await.ok();
        assert_eq!((read.text().as_str(), read.header("etag")), ("apple", "\"2\""));
    }
    cluster.delete(2, "/kv/fruit").await.ok();
    cluster.get(0, "/kv/fruit").await.is(404, "no such key");
    cluster.delete(1, "/kv/fruit").await.is(404, "no such key");
    cluster.put(1, "/kv/a/%ff/", "slashes and bytes").await.ok();
    assert_eq!(cluster.get(2, "/kv/a/%FF/").await.ok().text(), "slashes and bytes");
    cluster.post(0, "/command", "{\"key\":\"tea\",\"value\":\"green\"}").await.ok();
    assert_eq!(cluster.get(0, "/kv/tea").await.text(), "green");
    cluster.post(0, "/command", "{").await.is(400, "cannot parse the JSON");
    cluster.end().await;
}

#[tokio::test]
async fn a_lease_renewal_that_fails_has_an_error_status() {
    let cluster = Processes::start_with_proxies(3, "").await;
    cluster.cut(&[0], true);
    let renewed = send(&cluster.http[0], "POST", "/v3/lease/keepalive", &[], r#"{"ID": 7}"#).await;
    assert!(matches!(renewed.status.as_u16(), 503 | 504), "{}", renewed.text());
}

#[tokio::test]
async fn a_write_can_have_a_condition() {
    let cluster = Cluster::start(1).await;
    let put = async |name: &str, value: &str| {
        send(cluster.address(0), "PUT", "/kv/a", &[(name, value)], "x").await
    };
    put("if-match", "*").await.is(412, "nothing was done");
    put("if-none-match", "*").await.ok();
    put("if-none-match", "*").await.is(412, "nothing was done");
    put("if-match", "\"7\"").await.is(412, "nothing was done");
    put("if-match", "\"2\"").await.ok();
    put("if-match", "3").await.ok();
    put("if-match", "\"2\", \"3\"").await.is(400, "one condition");
    cluster.end().await;
}

#[tokio::test]
async fn requests_that_are_too_large_are_refused() {
    let cluster = Cluster::start_with(1, |config| {
        config.limits.transaction_bytes = 1500;
        config.limits.transaction_steps = 3;
        config.limits.key_bytes = 10;
        config.limits.quota_bytes = 2500;
    });
    let cluster = cluster.await;
    let value = "x".repeat(1000);
    cluster.put(0, "/kv/", "").await.is(400, "key is not provided");
    cluster.put(0, "/kv/a", &"x".repeat(1500)).await.is(400, "request is too large");
    cluster.put(0, "/kv/a-long-name", "").await.is(400, "request is too large");
    cluster.put(0, "/kv/a", &"x".repeat(3 << 20)).await.is(400, "body is larger than");
    let steps = json!({ "success": vec![json!({ "request_range": { "key": "YQ==" } }); 4] });
    cluster.post(0, "/v3/kv/txn", &steps.to_string()).await.is(400, "too many operations");
    for key in ["a", "b", "c"] {
        cluster.put(0, &format!("/kv/{key}"), &value).await.ok();
    }
    cluster.put(0, "/kv/d", "").await.is(429, "database space exceeded");
    // Reading and deleting still work, and free space.
    cluster.get(0, "/kv/a").await.ok();
    cluster.delete(0, "/kv/a").await.ok();
    cluster.put(0, "/kv/d", "").await.ok();
    cluster.end().await;
}

#[tokio::test]
async fn wrong_paths_methods_and_hosts_are_refused() {
    let cluster = Cluster::start(1).await;
    cluster.get(0, "/nothing").await.is(404, "there is nothing at /nothing");
    let wrong = cluster.post(0, "/kv/a", "").await;
    wrong.is(405, "GET, PUT, DELETE");
    assert_eq!(wrong.header("allow"), "GET, PUT, DELETE");
    cluster.get(0, "/v3/kv/range").await.is(405, "POST");
    let put = async |headers: &[(&str, &str)]| -> HttpResponse {
        send(cluster.address(0), "PUT", "/kv/a", headers, "x").await
    };
    put(&[("origin", "http://evil.example")]).await.is(403, "may not write here");
    // With DNS rebinding, another site's name resolves to this node.
    let rebound = [("host", "evil.example:2379"), ("origin", "http://evil.example:2379")];
    put(&rebound).await.is(403, "is not known as");
    put(&rebound[..1]).await.is(403, "is not known as");
    let range = async |headers: &[(&str, &str)]| -> HttpResponse {
        send(cluster.address(0), "POST", "/v3/kv/range", headers, "{\"key\":\"YQ==\"}").await
    };
    range(&rebound).await.is(403, "is not known as");
    // Programs may use any name. Only browsers send an origin.
    range(&rebound[..1]).await.ok();
    let disguised = [rebound[0], rebound[1], ("content-type", "application/grpc")];
    let put_by_grpc = "/etcdserverpb.KV/Put";
    let refused = send(cluster.address(0), "POST", put_by_grpc, &disguised, "\0\0\0\0\0").await;
    refused.is(403, "is not known as");
    let own = format!("http://{}", cluster.address(0));
    put(&[("origin", own.as_str())]).await.ok();
    put(&[("host", "localhost:1")]).await.ok();
    cluster.end().await;
}

#[tokio::test]
async fn without_a_majority_clients_soon_learn_that_nothing_was_done() {
    let mut cluster = Cluster::start(3).await;
    cluster.put(0, "/kv/a", "x").await.ok();
    eventually("node 1 has it", async || {
        cluster.get(0, "/kv/a?consistency=stale").await.status == 200
    })
    .await;
    // Stop the leader last, or node 1 could be elected before it is alone.
    let last = if cluster.leader().await == 1 { 1 } else { 2 };
    cluster.kill(3 - last).await;
    cluster.kill(last).await;
    eventually("no leader", async || cluster.get(0, "/readyz").await.status == 503).await;
    cluster.put(0, "/kv/a", "y").await.is(503, "no leader");
    cluster.get(0, "/kv/a").await.is(503, "no leader");
    assert_eq!(cluster.get(0, "/kv/a?consistency=stale").await.ok().text(), "x");
    cluster.get(0, "/kv/a?t=1&consistency=stale&u").await.ok();
    cluster.get(0, "/kv/a?consistency=linearizable").await.is(503, "no leader");
    // A restart would not bring the leader back, so the node still counts as alive.
    cluster.get(0, "/livez").await.ok();
    cluster.get(0, "/readyz/serializable_read").await.ok();
    assert_eq!(cluster.get(0, "/readyz/linearizable_read").await.status, 503);
    cluster.end().await;
}

#[tokio::test]
async fn an_unknown_consistency_is_refused() {
    let cluster = Cluster::start(1).await;
    cluster.put(0, "/kv/a", "x").await.ok();
    for query in ["consistency=stael", "t=1&consistency=", "consistency"] {
        cluster.get(0, &format!("/kv/a?{query}")).await.is(400, "stale");
    }
    cluster.get(0, "/kv/a?inconsistency=1").await.ok();
    cluster.end().await;
}

#[tokio::test]
async fn a_token_permits_only_its_keys() {
    const ROOT: &str = "root";
    let cluster = Cluster::start_with(1, |config| {
        config.root_token_sha256 = Some(kv::api::sha256(ROOT));
    });
    let cluster = cluster.await;
    let ask = async |token: &str, method: &str, path: &str, body: &str| {
        let bearer = format!("Bearer {token}");
        let body = Bytes::from(body.to_string());
        send(cluster.address(0), method, path, &[("authorization", &bearer)], body).await
    };
    let manage = async |path: &str, body: serde_json::Value| {
        ask(ROOT, "POST", &format!("/v3/auth/{path}"), &body.to_string()).await.ok().json()
    };
    cluster.get(0, "/kv/a").await.is(400, "user name is empty");
    cluster.get(0, "/healthz").await.ok();
    // `etcdctl` asks for these without logging in.
    cluster.post(0, "/v3/cluster/member/list", "{}").await.ok();
    cluster.post(0, "/v3/maintenance/status", "{}").await.ok();
    ask("wrong", "GET", "/kv/a", "").await.is(401, "invalid auth token");
    manage("role/add", json!({ "name": "shop" })).await;
    // Grant `price/` to `price0` as one range, and `shop/` to `shop0` as two.
    for (kind, key, end) in [
        ("READ", "cHJpY2Uv", "cHJpY2Uw"),
        ("READWRITE", "c2hvcC8=", "c2hvcC9t"),
        ("READWRITE", "c2hvcC9t", "c2hvcDA="),
    ] {
        let perm = json!({ "permType": kind, "key": key, "range_end": end });
        manage("role/grant", json!({ "name": "shop", "perm": perm })).await;
    }
    let user = json!({ "name": "ann", "password": "pear" });
    manage("user/add", user.clone()).await;
    manage("user/grant", json!({ "user": "ann", "role": "shop" })).await;
    let ann = manage("authenticate", user).await;
    let ann = ann["token"].as_str().unwrap();
    ask(ROOT, "PUT", "/kv/price/tea", "3").await.ok();
    assert_eq!(ask(ann, "GET", "/kv/price/tea", "").await.ok().text(), "3");
    ask(ann, "PUT", "/kv/price/tea", "2").await.is(403, "permission denied");
    ask(ann, "PUT", "/kv/shop/tea", "x").await.ok();
    let range = async |key: &str, end: &str| {
        let body = json!({ "key": key, "range_end": end }).to_string();
        ask(ann, "POST", "/v3/kv/range", &body).await
    };
    range("c2hvcC8=", "c2hvcDA=").await.ok();
    range("c2hvcC8=", "c2hvcDE=").await.is(403, "permission denied");
    range("AA==", "AA==").await.is(403, "permission denied");
    let spy = json!({ "compare": [{ "key": "c2VjcmV0", "target": "VERSION" }] });
    ask(ann, "POST", "/v3/kv/txn", &spy.to_string()).await.is(403, "permission denied");
    for path in ["auth/user/list", "maintenance/snapshot", "cluster/member/remove", "kv/compaction"]
    {
        ask(ann, "POST", &format!("/v3/{path}"), "{}").await.is(403, "permission denied");
    }
    // Revoking a lease deletes its keys.
    ask(ROOT, "POST", "/v3/lease/grant", "{\"ID\":7,\"TTL\":100}").await.ok();
    ask(ROOT, "POST", "/v3/kv/put", "{\"key\":\"c2VjcmV0\",\"lease\":7}").await.ok();
    ask(ann, "POST", "/v3/lease/revoke", "{\"ID\":7}").await.is(403, "permission denied");
    manage("user/changepw", json!({ "name": "ann", "password": "plum" })).await;
    ask(ann, "GET", "/kv/price/tea", "").await.is(401, "invalid auth token");
    cluster.end().await;
}

#[tokio::test]
async fn invalid_requests_do_no_harm() {
    let cluster = Cluster::start(1).await;
    let http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let nested =
        format!("POST /v3/kv/txn HTTP/1.1\r\nhost: a\r\ncontent-length: 99999\r\n\r\n{}", {
            let mut text = r#"{"success":[{"request_txn":"#.repeat(3000);
            text.truncate(99999);
            text
        });
    let requests: [&[u8]; 10] = [
        b"\r\n\r\n\r\n",
        b"GET\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: -1\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\n{\"key\":7}",
        b"\x16\x03\x01\x02\x00\x01\x00",
        &[&http2[..], b"\x00\x00\x04\x08\x00\x00\x00\x00\x00\x00\x00\x00\x00"].concat(),
        &[&http2[..], b"\xff\xff\xff\x01\x25\x00\x00\x00\x01garbage"].concat(),
        &[
            &http2[..],
            b"\x00\x00\x00\x04\x00\x00\x00\x00\x00\x00\x00\x05\x00\x01\x00\x00\x00\x01zzzzz",
        ]
        .concat(),
        nested.as_bytes(),
    ];
    for request in requests {
        let mut stream = TcpStream::connect(cluster.address(0)).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut response = [0; 12];
        let read =
            tokio::time::timeout(Duration::from_millis(300), stream.read(&mut response)).await;
        if let Ok(Ok(12)) = read
            && response.starts_with(b"HTTP")
        {
            assert!(response.starts_with(b"HTTP/1.1 4"), "{}", String::from_utf8_lossy(&response));
        }
    }
    cluster.get(0, "/kv/a").await.is(404, "no such key");
    cluster.end().await;
}

#[tokio::test]
async fn json_may_have_unknown_fields_but_no_unknown_enum_values() {
    let cluster = Cluster::start(1).await;
    let put = json!({ "key": "YQ==\n", "value": "MQ==", "colour": "red" });
    cluster.post(0, "/v3/kv/put", &put.to_string()).await.ok();
    let compare =
        json!({ "key": "YQ==", "target": "VALUE", "result": "NOTEQUAL", "value": "MQ==" });
    let delete = json!({ "request_delete_range": { "key": "YQ==" } });
    let txn = json!({ "compare": [compare], "success": [delete] });
    cluster.post(0, "/v3/kv/txn", &txn.to_string()).await.is(400, "NOTEQUAL");
    assert_eq!(cluster.get(0, "/kv/a").await.ok().text(), "1");

    let renewed = cluster.post(0, "/v3/lease/keepalive", r#"{"ID": 1} {"ID": 2}"#).await.ok();
    assert_eq!(renewed.text().lines().count(), 2, "a stream may have several messages");
    cluster.end().await;
}

/// etcd3gw parses each chunk as one JSON document.
#[tokio::test]
async fn each_message_of_a_json_stream_is_one_chunk() {
    let cluster = Cluster::start(1).await;
    cluster.put(0, "/kv/a", &"x".repeat(300_000)).await.ok();
    let address = cluster.address(0);
    let body = json!({ "create_request": { "key": "YQ==", "start_revision": 1 } }).to_string();
    let length = body.len();
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    let mut stream = BufReader::new(TcpStream::connect(address).await.unwrap());
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut line = String::new();
    while !line.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut line).await.unwrap(), 0);
    }
    for pointer in ["/result/created", "/result/events/0/kv/value"] {
        line.clear();
        stream.read_line(&mut line).await.unwrap();
        let mut chunk = vec![0; usize::from_str_radix(line.trim(), 16).unwrap() + "\r\n".len()];
        stream.read_exact(&mut chunk).await.unwrap();
        let message: serde_json::Value = serde_json::from_slice(&chunk).unwrap();
        assert!(message.pointer(pointer).is_some(), "{pointer}");
    }
    drop(stream);
    cluster.end().await;
}
