//! Tests snapshots in etcd's format, with a real etcd on the other side.

use crate::cli::{finish, run};
use crate::common::processes::Processes;
use crate::common::{Cluster, TIMEOUT, eventually, send, try_send};
use base64::prelude::{BASE64_STANDARD, Engine};
use kv::proto::etcdserverpb::Empty;
use kv::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::{Value, json};
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use test_support::{Process, free_address};

/// A running etcd, which is killed when it is dropped.
struct Etcd {
    _process: Process,
    address: String,
}

impl Etcd {
    async fn start(dir: &Path) -> Etcd {
        let address = free_address();
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(dir).stderr(Stdio::null());
        command.args(["--bcrypt-cost=4", "--heartbeat-interval=10", "--election-timeout=100"]);
        command.arg(format!("--listen-peer-urls=http://{}", free_address()));
        command.arg(format!("--listen-client-urls=http://{address}"));
        command.arg(format!("--advertise-client-urls=http://{address}"));
        let etcd = Etcd { _process: Process::spawn(&mut command), address };
        let answers = async || try_send(&etcd.address, "GET", "/version", &[], "", TIMEOUT).await;
        eventually("etcd answers", async || answers().await.is_ok()).await;
        etcd
    }
}

/// Runs `etcdutl snapshot`, which was still part of `etcdctl` in 3.4.
fn etcdutl(dir: &Path, arguments: &[&str]) -> String {
    let program = if Command::new("etcdutl").output().is_ok() { "etcdutl" } else { "etcdctl" };
    let ran = finish(Command::new(program).current_dir(dir).arg("snapshot").args(arguments), b"");
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.out
}

/// A client of etcd or kv.
struct Session {
    address: String,
    token: Option<String>,
}

impl Session {
    fn anonymous(address: &str) -> Session {
        Session { address: address.into(), token: None }
    }

    async fn log_in(address: &str, name: &str) -> Session {
        let login = json!({ "name": name, "password": "secret" });
        let response = Session::anonymous(address).call("auth/authenticate", login).await;
        Session { address: address.into(), token: response["token"].as_str().map(String::from) }
    }

    async fn try_call(&self, path: &str, body: Value) -> Value {
        let headers = Vec::from_iter(self.token.as_deref().map(|token| ("authorization", token)));
        send(&self.address, "POST", &format!("/v3/{path}"), &headers, body.to_string()).await.json()
    }

    async fn call(&self, path: &str, body: Value) -> Value {
        let response = self.try_call(path, body).await;
        assert!(response["code"].is_null(), "{path}: {response}");
        response
    }

    async fn put(&self, key: &str, bytes: usize, lease: i64) {
        let value = encode(&"x".repeat(bytes));
        self.call("kv/put", json!({ "key": encode(key), "value": value, "lease": lease })).await;
    }

    /// Deletes a key, and returns the new revision.
    async fn delete(&self, key: &str) -> Value {
        self.call("kv/deleterange", json!({ "key": encode(key) })).await["header"]["revision"]
            .take()
    }

    async fn can_read(&self, key: &str) -> bool {
        self.try_call("kv/range", json!({ "key": encode(key) })).await["code"].is_null()
    }

    /// Everything that a switch has to preserve.
    async fn contents(&self) -> Value {
        let keys = self.call("kv/range", json!({ "key": "AA==", "range_end": "AA==" })).await;
        let lease = self.call("lease/timetolive", json!({ "ID": 7, "keys": true })).await;
        let users = self.call("auth/user/list", json!({})).await;
        let role = self.call("auth/role/get", json!({ "role": "reader" })).await;
        json!([keys["kvs"], lease["grantedTTL"], lease["keys"], users["users"], role["perm"]])
    }

    /// Saves a snapshot, and returns the version that came with it.
    async fn save(&self, file: &Path) -> String {
        let url = format!("http://{}", self.address);
        let mut client = MaintenanceClient::connect(url).await.unwrap();
        let mut request = tonic::Request::new(Empty {});
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        let mut pieces = client.snapshot(request).await.unwrap().into_inner();
        let mut bytes = Vec::new();
        let mut version = String::new();
        while let Some(piece) = pieces.message().await.unwrap() {
            bytes.extend_from_slice(&piece.blob);
            version = piece.version;
        }
        std::fs::write(file, bytes).unwrap();
        version
    }
}

fn encode(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Writes enough keys for several pages, along with history, a lease and users.
async fn fill(open: &Session) {
    open.call("lease/grant", json!({ "ID": 7, "TTL": 600 })).await;
    for number in 0..30 {
        open.put(&format!("key{}", number % 20), number * 300, 0).await;
    }
    open.put("leased", 0, 7).await;
    open.delete("key1").await;
    open.delete("key2").await;
    open.put("key2", 1, 0).await;
    open.call("kv/compaction", json!({ "revision": 25, "physical": true })).await;
    open.call("auth/role/add", json!({ "name": "reader" })).await;
    let keys = json!({ "key": encode("k"), "range_end": encode("l") });
    open.call("auth/role/grant", json!({ "name": "reader", "perm": keys })).await;
    for name in ["root", "reader"] {
        open.call("auth/user/add", json!({ "name": name, "password": "secret" })).await;
        open.call("auth/user/grant", json!({ "user": name, "role": name })).await;
    }
    open.call("auth/enable", json!({})).await;
}

async fn check_protection(address: &str, reader: &str) {
    assert!(!Session::anonymous(address).can_read("key0").await);
    let reader = Session::log_in(address, reader).await;
    assert!(reader.can_read("key0").await && !reader.can_read("leased").await);
}

async fn restore(cluster: &Processes, file: &Path) {
    let ran = run(&cluster.addresses(), &["bootstrap", "--from", file.to_str().unwrap()]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let is_ready = async || send(&cluster.http[0], "GET", "/readyz", &[], "").await.status == 200;
    eventually("the node is ready", is_ready).await;
}

#[tokio::test]
async fn keys_leases_and_users_move_from_etcd_to_kv_and_back() {
    if Command::new("etcd").arg("--version").output().is_err() {
        return test_support::skip("etcd is missing");
    }
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    let file = dir.join("snapshot");
    let etcd = Etcd::start(&dir.join("old")).await;
    fill(&Session::anonymous(&etcd.address)).await;
    let import = ["import", file.to_str().unwrap(), "--from", &etcd.address, "--user=root:secret"];
    run("", &import).fails(2, "--drop-access-control");
    let old = Session::log_in(&etcd.address, "root").await;
    old.save(&file).await;

    let mut cluster = Processes::prepare(1, "");
    cluster.spawn_all();
    restore(&cluster, &file).await;
    let kv = Session::log_in(&cluster.http[0], "root").await;
    assert_eq!(kv.contents().await, old.contents().await);
    check_protection(&kv.address, "reader").await;

    // The revision has jumped, and no key has it.
    let revision = kv.delete("missing").await;
    kv.save(&file).await;
    assert!(etcdutl(dir, &["status", "snapshot"]).contains(revision.as_str().unwrap()));

    kv.call("auth/user/add", json!({ "name": "ann", "password": "secret" })).await;
    kv.call("auth/user/grant", json!({ "user": "ann", "role": "reader" })).await;
    kv.put("key3", 1, 0).await;
    let revision = kv.delete("key4").await;
    kv.save(&file).await;
    assert!(etcdutl(dir, &["status", "snapshot"]).contains(revision.as_str().unwrap()));
    etcdutl(dir, &["restore", "snapshot", "--data-dir=new"]);
    let etcd = Etcd::start(&dir.join("new")).await;
    let new = Session::log_in(&etcd.address, "root").await;
    assert_eq!(new.contents().await, kv.contents().await);
    assert_eq!(new.delete("missing").await, revision);
    check_protection(&new.address, "ann").await;

    // This makes etcd rewrite and merge the pages that we wrote.
    for number in 0..19 {
        kv.delete(&format!("key{number}")).await;
        new.delete(&format!("key{number}")).await;
    }
    let revision = new.delete("missing").await;
    new.call("kv/compaction", json!({ "revision": revision, "physical": true })).await;
    kv.put("last", 1, 0).await;
    new.put("last", 1, 0).await;
    assert_eq!(new.contents().await, kv.contents().await);
}

#[tokio::test]
async fn a_damaged_snapshot_changes_nothing_and_a_sound_one_stays_protected() {
    let hash = Some(kv::api::sha256("secret"));
    let source = Cluster::start_with(1, |config| config.root_token_sha256 = hash).await;
    let root = Session::log_in(source.address(0), "root").await;
    root.put("fruit", 3, 0).await;
    root.call("auth/user/add", json!({ "name": "ann", "password": "secret" })).await;
    root.call("auth/user/grant", json!({ "user": "ann", "role": "root" })).await;
    let mut cluster = Processes::prepare(1, "");
    let file = cluster.dir.path().join("snapshot");
    assert_eq!(
        root.save(&file).await,
        root.call("maintenance/status", json!({})).await["storageVersion"]
    );
    source.end().await;

    cluster.spawn_all();
    let path = file.to_str().unwrap();
    let sound = std::fs::read(&file).unwrap();
    let changed = regex::bytes::Regex::new("xxx").unwrap().replace(&sound, b"xyx");
    for (bytes, reason) in [
        (&changed[..], "SHA-256 is wrong"),
        (&sound[..20], "truncated"),
        (&sound[..sound.len() - 4096], "truncated"),
        (&sound[..sound.len() - 32], "member/snap/db"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        run("", &["inspect", path]).fails(5, reason);
        run(&cluster.addresses(), &["bootstrap", "--from", path]).fails(5, reason);
    }
    std::fs::write(&file, &sound).unwrap();
    assert!(run("", &["inspect", path]).out.contains("as of revision 2"));
    restore(&cluster, &file).await;
    // Only a root token protected the source, and this cluster has none.
    assert!(!Session::anonymous(&cluster.http[0]).can_read("fruit").await);
    let ann = Session::log_in(&cluster.http[0], "ann").await;
    let found = ann.call("kv/range", json!({ "key": encode("fruit") })).await;
    assert_eq!(found["kvs"][0]["value"], encode("xxx"));
    ann.call("auth/user/get", json!({ "name": "root" })).await;
}
