//! Gives kv requests, names and files that are too large, or that are not what they should be.

use crate::api::{connect, put};
use crate::cli::{finish, program, run};
use crate::common::{Cluster, root_with_cheap_hash, send};
use crate::security::start_with_user;
use kv::config::Config;
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use kv::proto::kv::command::Action;
use kv::proto::kv::{Command, NodeRecord, UnstartedMember};
use serde_json::json;
use tempfile::TempDir;
use tonic::Code;

#[tokio::test]
async fn a_request_is_authenticated_before_it_is_parsed() {
    let (cluster, _) = start_with_user().await;
    for path in ["/v3/kv/txn", "/command"] {
        cluster.post(0, path, "no JSON").await.is(400, "user name is empty");
    }
    let large = " ".repeat(20_000);
    for path in ["/v3/auth/authenticate", "/v3/watch"] {
        cluster.post(0, path, &large).await.is(400, "larger than 16384");
    }
    let large = PutRequest { value: vec![0; 3 << 20].into(), ..put("a", 0) };
    let refusal = KvClient::new(connect(&cluster, 0).await).put(large).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: user name is empty");
    cluster.end().await;
}

#[tokio::test]
async fn a_request_with_too_many_elements_is_not_built() {
    let cluster = Cluster::start(1).await;
    let many = json!({ "compare": vec![json!({}); 40_000] }).to_string();
    cluster.post(0, "/v3/kv/txn", &many).await.is(400, "more than 32768 elements");
    let commas = json!({ "key": "YQ==", "unknown": "\",".repeat(100_000) }).to_string();
    cluster.post(0, "/v3/kv/put", &commas).await.ok();

    // The decoder would refuse this nesting, with another code.
    let mut txn = TxnRequest { compare: vec![Compare::default(); 40_000], ..Default::default() };
    for _ in 0..60 {
        let success = vec![RequestOp { request: Some(Op::RequestTxn(txn)) }];
        txn = TxnRequest { success, ..TxnRequest::default() };
    }
    let refusal = KvClient::new(connect(&cluster, 0).await).txn(txn).await.unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidArgument);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_told_to_send_an_oversized_request_again() {
    let cluster = Cluster::start(1).await;
    for bytes in [2 << 20, 20 << 20] {
        let mut command = program(cluster.address(0));
        finish(command.args(["put", "a", "-"]), &vec![0; bytes]).fails(2, "larger than");
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_is_checked_when_it_enters_and_stays_text_if_it_is_stored() {
    let cluster = Cluster::start(1).await;
    for host in ["a\nb", "\x1b[2J", "a b", "a\"", &"a".repeat(300)] {
        let body = json!({ "ID": 1, "peerURLs": [format!("http://{host}:1")] }).to_string();
        let add = json!({ "peerURLs": [format!("http://{host}:1")] }).to_string();
        cluster.post(0, "/v3/cluster/member/update", &body).await.is(400, "URLs are invalid");
        cluster.post(0, "/v3/cluster/member/add", &add).await.is(400, "URLs are invalid");
    }

    // The log of an earlier release may hold such a command, and it still has to apply.
    let plan = UnstartedMember { raft: "a\n\x1b[2J:1".into(), ..UnstartedMember::default() };
    let record = NodeRecord { id: 9, unstarted: Some(plan), ..NodeRecord::default() };
    let command = Command { action: Some(Action::AddMember(record)), ..Command::default() };
    cluster.database(0).submit(&command).await.unwrap();
    let members = run(cluster.address(0), &["members"]).out;
    assert!(members.contains(r"a\n\u{1b}[2J:1"), "{members}");
    cluster.end().await;
}

#[test]
fn a_configuration_has_limits() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("cluster.yaml");
    let path = file.to_str().unwrap();
    let valid = "cluster: shop\nnodes: [{ name: a, id: 1, raft: 'a:1' }]\n";
    std::fs::write(&file, format!("{valid}{}", "\n".repeat(1 << 20))).unwrap();
    run("", &["serve", "--config", path]).fails(2, "at most 1048576 bytes");
    run("", &["etcd", "--config-file", path]).fails(2, "at most 1048576 bytes");
    std::fs::write(&file, format!("name: {}{}", "[".repeat(20), "]".repeat(20))).unwrap();
    run("", &["etcd", "--config-file", path, "--name=a"]).fails(2, "epth");

    Config::parse(valid).unwrap();
    for text in [
        valid.replace("'a:1'", r#""a\nb:1""#),
        valid.replace("'a:1'", r#"'a:1', listen: { raft: ["\e:1"] }"#),
        valid.replace("shop", &"s".repeat(65)),
        format!("{valid}listen: \"\\e[2J\"\n"),
        format!("{valid}\"\\e[2J\": 1\n"),
    ] {
        let error = Config::parse(&text).unwrap_err().to_string();
        assert!(!error.contains(char::is_control), "{error:?}");
    }
}

#[test]
fn init_pastes_no_settings_and_hands_out_no_certificate_of_another() {
    let parent = TempDir::new().unwrap();
    let dir = parent.path().join("shop");
    let init = |options: &[&str]| finish(program("").arg("init").arg(&dir).args(options), b"");
    init(&["--cluster", "shop\nlisten: 0.0.0.0"]).fails(2, "not a valid cluster name");
    init(&["--hosts", "a:1\" } #"]).fails(2, "not a valid host");
    init(&["--replicas", "kv-{}.a.b\"\n"]).fails(2, "not a valid host");
    init(&["--replicas", "kv-{}.a.b", "--client", "replica"]).fails(2, "already taken");
    assert!(!dir.exists());
    assert_eq!(init(&[]).code, 0);
    for user in ["apiserver", "node1", "Node1", "ca"] {
        init(&["--client", user]).fails(2, "already taken");
    }
}

#[tokio::test]
async fn wrong_passwords_for_one_user_lock_out_no_other() {
    let (cluster, token) = start_with_user().await;
    let as_root = [("authorization", "root")];
    let root = root_with_cheap_hash("plum");
    send(cluster.address(0), "POST", "/v3/auth/user/add", &as_root, root).await.ok();
    let log_in = async |name: &str, password: &str| {
        let body = json!({ "name": name, "password": password }).to_string();
        cluster.post(0, "/v3/auth/authenticate", &body).await.status
    };
    let guesses = futures_util::future::join_all((0..12).map(|_| log_in("root", "guess"))).await;
    assert_eq!(guesses.iter().filter(|status| **status == 429).count(), 2, "{guesses:?}");
    assert_eq!(log_in("ann", "pear").await, 200);
    assert_eq!(log_in("root", "root").await, 200, "the root token always works");
    send(cluster.address(0), "PUT", "/kv/a", &[("authorization", &token)], "").await.ok();
    cluster.end().await;
}
