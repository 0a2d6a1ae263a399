//! Tests what somebody on another machine can do. A test that needs an address beyond loopback runs
//! in a network namespace of its own, which takes `unshare` and `ip`.

use crate::cli::{finish, program, run};
use crate::common::processes::Processes;
use crate::common::{
    Cluster, TIMEOUT, eventually, node_config, root_with_cheap_hash, send, try_send,
};
use kv::config::{Config, Replicas};
use kv::database::Database;
use serde_json::json;
use test_support::{free_address, is_alone};

/// The namespace's address beyond loopback. A connection to it also comes from it.
const OUTSIDE: &str = "10.77.0.1";

/// Whether the calling test is in a network namespace. If not, this runs it again in one.
fn is_in_a_namespace() -> bool {
    let script = format!("ip link set lo up; ip address add {OUTSIDE}/32 dev lo");
    is_alone(&["unshare", "--map-root-user", "--net"], &script)
}

fn outside(address: &str) -> String {
    format!("{OUTSIDE}:{}", address.rsplit_once(':').unwrap().1)
}

/// Starts a node that listens for clients on loopback, and at the address that we also return.
async fn start_exposed(change: impl FnOnce(&mut Config)) -> (Cluster, String) {
    let cluster = Cluster::start_with(1, |config| {
        let node = &mut config.nodes[0];
        let url = |address: &String| format!("http://{address}").try_into().unwrap();
        node.listen.http = vec![url(&node.http), url(&outside(&node.http))];
        change(config);
    })
    .await;
    let address = outside(cluster.address(0));
    (cluster, address)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_port_is_closed_until_it_can_authenticate() {
    if !is_in_a_namespace() {
        return;
    }
    let (cluster, remote) = start_exposed(|_| {}).await;
    cluster.put(0, "/kv/a", "apple").await.ok();
    for path in ["/livez", "/readyz", "/health", "/readyz/linearizable_read"] {
        send(&remote, "GET", path, &[], "").await.ok();
    }
    for path in ["/kv/a", "/", "/cluster/status", "/metrics"] {
        send(&remote, "GET", path, &[], "").await.is(403, "--allow-anonymous-clients");
    }
    send(&remote, "POST", "/v3/watch", &[], "{}").await.is(403, "only serves loopback");
    for command in [&["get", "a"][..], &["members"], &["bootstrap"]] {
        run(&remote, command).fails(2, "only serves loopback");
    }

    let root = json!({ "name": "root", "password": "pear" }).to_string();
    cluster.post(0, "/v3/auth/user/add", &root_with_cheap_hash("pear")).await.ok();
    cluster.post(0, "/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#).await.ok();
    cluster.post(0, "/v3/auth/enable", "{}").await.ok();
    let login = send(&remote, "POST", "/v3/auth/authenticate", &[], &root).await.ok().json();
    let headers = [("authorization", login["token"].as_str().unwrap())];
    send(&remote, "GET", "/kv/a", &headers, "").await.ok();

    // Guessing from one address does not lock the user out at another.
    let guess = root.replace("pear", "plum");
    for _ in 0..10 {
        send(&remote, "POST", "/v3/auth/authenticate", &[], &guess).await.is(400, "failed");
    }
    send(&remote, "POST", "/v3/auth/authenticate", &[], &root).await.is(429, "failed logins");
    cluster.post(0, "/v3/auth/authenticate", &root).await.ok();

    send(&remote, "POST", "/v3/auth/disable", &headers, "{}").await.ok();
    send(&remote, "GET", "/kv/a", &[], "").await.is(403, "only serves loopback");
    cluster.end().await;

    let (cluster, remote) = start_exposed(|config| config.allows_anonymous_clients = true).await;
    send(&remote, "PUT", "/kv/a", &[], "apple").await.ok();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_only_leaves_the_machine_in_clear_if_the_user_says_so() {
    if !is_in_a_namespace() {
        return;
    }
    let root = Some(kv::api::sha256("secret"));
    let (cluster, remote) = start_exposed(|config| config.root_token_sha256 = root).await;
    let put = |node: &str, options: &[&str]| {
        let mut command = program(node);
        command.args(["put", "a", "apple", "--token-file", "/dev/stdin"]).args(options);
        finish(&mut command, "\u{feff}secret\r\n".as_bytes())
    };
    put(&remote, &[]).fails(2, "--allow-plaintext");
    put(&remote, &["--allow-plaintext"]).prints("a is now at revision 2\n");
    put(cluster.address(0), &[]).prints("a is now at revision 3\n");
    cluster.end().await;
}

#[tokio::test]
async fn every_raft_port_beyond_loopback_needs_a_secret_except_under_etcds_flags() {
    if !is_in_a_namespace() {
        return;
    }
    let dir = test_support::dir_in_memory();
    let mut config = Config::new("test", vec![node_config(1)], dir.path());
    let local = config.nodes[0].raft.clone();
    let exposed = outside(&local);
    for ports in [vec![&exposed], vec![&local, &exposed], vec![&exposed, &local]] {
        config.nodes[0].listen.raft = ports.into_iter().cloned().collect();
        let error = Database::start(config.clone(), "node1").await.err().unwrap();
        assert!(error.to_string().contains("RAFT_SECRET"), "{error}");
    }

    let mut nodes = Processes::prepare(1, "");
    let remote = outside(&nodes.http[0]);
    let mut command = program("");
    command.arg("etcd").current_dir(nodes.dir.path());
    command.arg(format!("--listen-peer-urls=http://{local},http://{exposed}"));
    command.arg(format!("--listen-client-urls=http://{remote}"));
    nodes.spawn_as_is(0, command);
    run(&remote, &["get", "a"]).fails(1, "there is no key");
    for port in [local, exposed] {
        std::net::TcpStream::connect(port).unwrap();
    }
}

#[tokio::test]
async fn a_peer_without_the_secret_is_refused_and_named_in_the_status() {
    let mut nodes = Processes::prepare(2, "");
    nodes.write_config(0, 1);
    nodes.write_config(1, 1);
    nodes.spawn_after(0, &format!("export RAFT_SECRET={}", "a0".repeat(32)));
    run(&nodes.http[0], &["bootstrap"]).prints("the cluster is running\n");
    nodes.spawn(1);
    eventually("the status names the peer", async || {
        let status = run(&nodes.http[0], &["status"]).out;
        status.contains(&nodes.raft[1]) && status.contains("without a secret")
    })
    .await;
}

#[tokio::test]
async fn a_numbered_replica_cannot_join_nodes_that_are_listed() {
    let cluster = Cluster::start(1).await;
    let mut config = cluster.config.clone();
    let mut stranger = node_config(2);
    stranger.joining = true;
    config.nodes.push(stranger);
    config.bootstraps = false;
    let (raft, http) = (free_address(), free_address());
    config.replicas = Some(Replicas { founders: 1, raft, http, metrics: None });
    let stranger = Database::start(config, "node2").await.unwrap();
    eventually("the member reports the attempt", async || {
        let path = "/v3/maintenance/status";
        let status = try_send(cluster.address(0), "POST", path, &[], "{}", TIMEOUT).await;
        status.is_ok_and(|status| status.text().contains(&stranger.own().raft))
    })
    .await;
    assert_eq!(cluster.database(0).node_status().unwrap().replicas.len(), 1);
    stranger.halt().await.unwrap();
    cluster.end().await;
}
