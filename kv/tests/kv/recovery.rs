//! Tests restoring and importing data into a new cluster, replacing a node's data, and numbered
//! replicas.

use crate::cli::{finish, program, run};
use crate::common::processes::Processes;
use crate::common::{Cluster, TIMEOUT, eventually, send, try_send};
use crate::formats::{apply, calls, put};
use kv::proto::kv::{BackupRequest, operator_client::OperatorClient};
use kv::store::DurableStore;
use little_raft_cluster::Store as _;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use test_support::free_address;

/// Starts a single-node cluster from a backup.
async fn restored(backup: &str) -> Processes {
    let mut cluster = Processes::prepare(1, "");
    cluster.spawn_all();
    let ran = run(&cluster.addresses(), &["bootstrap", "--from", backup]);
    assert_eq!(ran.code, 0, "{ran:?}");
    cluster.wait_until_writable(0).await;
    cluster
}

async fn post(cluster: &Processes, path: &str, body: Value) -> Value {
    send(&cluster.http[0], "POST", &format!("/v3/{path}"), &[], body.to_string()).await.ok().json()
}

#[tokio::test]
async fn an_import_keeps_leases_and_the_revisions_of_keys() {
    // kv speaks etcd's API, so it can stand in for etcd here.
    let source = Processes::start(1, "").await;
    post(&source, "lease/grant", json!({ "ID": 7, "TTL": 600 })).await;
    post(&source, "lease/grant", json!({ "ID": 8, "TTL": 700 })).await;
    post(&source, "kv/put", json!({ "key": "YQ==", "lease": 7 })).await;
    for number in 0..50 {
        send(&source.http[0], "PUT", &format!("/kv/b{}", number % 40), &[], "x").await.ok();
    }
    let backup = source.dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    run("", &["import", backup, "--from", &source.http[0]])
        .prints(&format!("{backup} contains 42 keys and 2 leases, as of revision 53\n"));

    let copy = restored(backup).await;
    let keys = json!({ "key": "YQ==", "range_end": "Yw==" });
    let copied = post(&copy, "kv/range", keys.clone()).await;
    assert_eq!(copied["kvs"], post(&source, "kv/range", keys).await["kvs"]);
    let lease = post(&copy, "lease/timetolive", json!({ "ID": 7, "keys": true })).await;
    assert_eq!((&lease["grantedTTL"], &lease["keys"]), (&json!("600"), &json!(["YQ=="])));
}

#[tokio::test]
async fn an_import_of_a_protected_store_needs_a_token_of_its_own_and_consent() {
    const TOKEN: &str = "secret";
    let hash = Some(kv::api::sha256(TOKEN));
    let source = Cluster::start_with(1, |config| config.root_token_sha256 = hash).await;
    let import_with_token_in = async |variable: &str, flags: &[&str]| {
        let mut command = program("");
        command.env(variable, TOKEN).args(["import", "--from", source.address(0)]);
        command.arg(source.dir.path().join("backup")).args(flags);
        // The source runs on this thread, so we must not block it.
        tokio::task::spawn_blocking(move || finish(&mut command, b"")).await.unwrap()
    };
    // The source would accept the token, so its refusal proves that it never got it.
    import_with_token_in("KV_TOKEN", &[]).await.fails(2, "--from-token");
    import_with_token_in("KV_IMPORT_TOKEN", &[]).await.fails(2, "--drop-access-control");
    assert!(!source.dir.path().join("backup").exists());
    let imported = import_with_token_in("KV_IMPORT_TOKEN", &["--drop-access-control"]).await;
    assert_eq!(imported.code, 0, "{imported:?}");
    source.end().await;
}

#[tokio::test]
async fn a_failed_bootstrap_says_why_and_changes_nothing() {
    let source = Processes::start(1, "").await;
    send(&source.http[0], "PUT", "/kv/fruit", &[], "apple").await.ok();
    let file = |name| source.dir.path().join(name).to_str().unwrap().to_string();
    assert_eq!(run(&source.addresses(), &["backup", &file("sound")]).code, 0);
    let mut bytes = std::fs::read(file("sound")).unwrap();
    bytes[60] ^= 1;
    std::fs::write(file("corrupt"), bytes).unwrap();
    std::fs::write(file("empty"), "").unwrap();

    let mut cluster = Processes::prepare(2, "");
    cluster.spawn_all();
    cluster.kill(1);
    let first = cluster.http[0].clone();
    let restore = |name| run(&first, &["bootstrap", "--from", &file(name)]);
    restore("corrupt").fails(1, "corrupt");
    restore("empty").fails(1, "not a backup");
    run(&first, &["bootstrap", "--from", "/dev/zero"]).fails(1, "not a backup");
    restore("missing").fails(2, "missing");
    restore("sound").fails(1, "node 2 cannot be reached");
    send(&first, "GET", "/readyz", &[], "").await.is(503, "run `kv bootstrap` once");
    send(&first, "GET", "/livez", &[], "").await.ok();
    run(&first, &["status", "--timeout", "1"]).fails(3, "is empty, and is waiting for a cluster");

    cluster.spawn(1);
    assert_eq!(restore("sound").code, 0);
    run(&cluster.http[1], &["get", "fruit"]).prints("apple");
}

#[tokio::test]
async fn an_upload_needs_the_token_from_the_data_directory_and_must_fit_the_quota() {
    let source = Processes::start(1, "").await;
    send(&source.http[0], "PUT", "/kv/fruit", &[], "apple".repeat(400)).await.ok();
    let backup = source.dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    assert_eq!(run(&source.addresses(), &["backup", backup]).code, 0);

    let mut small = Processes::prepare(1, "limits: { quota_bytes: 2000 }\n");
    small.spawn_all();
    run(&small.addresses(), &["bootstrap", "--from", backup]).fails(1, "Set `quota_bytes` to more");

    let mut cluster = Processes::prepare(1, "");
    cluster.spawn_all();
    let file = cluster.dir.path().join("data/node1/bootstrap-token");
    eventually("the node has started", async || file.exists()).await;
    let token = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(file).unwrap();
    let restore = |token| {
        run(&cluster.addresses(), &["bootstrap", "--from", backup, "--bootstrap-token", token])
    };
    restore("guess").fails(2, "--bootstrap-token");
    assert_eq!(restore(&token).code, 0);
    restore(&token).fails(1, "--initial-cluster-state=existing");
}

#[tokio::test]
async fn a_directory_without_its_log_is_left_alone() {
    let mut cluster = Processes::start(1, "").await;
    cluster.kill(0);
    let dir = cluster.dir.path().join("data/node1");
    std::fs::rename(dir.join("raft"), dir.join("elsewhere")).unwrap();
    cluster.spawn(0);
    assert_eq!(cluster.wait(0), Some(5));
    assert!(cluster.logs().contains("raft is missing"), "{}", cluster.logs());
    std::fs::remove_dir_all(dir.join("raft")).unwrap();

    std::fs::rename(dir.join("elsewhere"), dir.join("raft")).unwrap();
    cluster.spawn(0);
    run(&cluster.addresses(), &["get", "ready"]).prints("yes");
}

#[tokio::test]
async fn only_the_same_cluster_or_a_restored_one_replaces_a_backup_unasked() {
    let original = Processes::start(1, "").await;
    let file = original.dir.path().join("nightly");
    let file = file.to_str().unwrap();
    let back_up = |cluster: &Processes| run(&cluster.addresses(), &["backup", file]);
    for _ in 0..2 {
        assert_eq!(back_up(&original).code, 0);
    }
    let good = std::fs::read(file).unwrap();

    let other = Processes::start(1, "").await;
    back_up(&other).fails(5, "--overwrite");
    // The client of 0.4 sends an empty request, and can only protect a file with a header that it reads.
    let mut client = OperatorClient::connect(format!("http://{}", other.http[0])).await.unwrap();
    let mut pieces = client.backup(BackupRequest::default()).await.unwrap().into_inner();
    let whole = pieces.message().await.unwrap().unwrap().blob;
    assert!(whole.starts_with(b"little_raft_cluster backup 1\n"));
    let abridged = other.dir.path().join("abridged");
    std::fs::write(&abridged, whole).unwrap();
    little_raft_cluster::backup::verify(&abridged).unwrap();
    assert!(little_raft_cluster::backup::is_of_a_group(&abridged));
    run("", &["import", file, "--from", &other.http[0]]).fails(5, "the backup of a cluster");
    assert_eq!(std::fs::read(file).unwrap(), good);

    assert_eq!(back_up(&restored(file).await).code, 0);
    assert_eq!(run(&other.addresses(), &["backup", file, "--overwrite"]).code, 0);
}

#[tokio::test]
async fn one_data_directory_is_enough_for_a_new_cluster() {
    let mut old = Processes::start(2, "").await;
    send(&old.http[0], "PUT", "/kv/fruit", &[], "apple").await.ok();
    let dir = old.dir.path().join("data/node2");
    let dir = dir.to_str().unwrap();
    // A node only writes its name into the store a moment after its start.
    eventually("the node has its name", async || {
        old.kill(0);
        old.kill(1);
        let has_name = run("", &["inspect", dir]).out.contains("the data of node 2");
        if !has_name {
            old.spawn_all();
            old.wait_until_writable(1).await;
        }
        has_name
    })
    .await;
    let backup = old.dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    run("", &["recover", dir, backup]).fails(5, "--accept-loss");
    assert!(!Path::new(backup).exists());
    assert_eq!(run("", &["recover", "--accept-loss", dir, backup]).code, 0);
    assert!(run("", &["inspect", backup]).out.contains("an intact backup"));
    run(&restored(backup).await.addresses(), &["get", "fruit"]).prints("apple");
}

#[tokio::test]
async fn old_nodes_refuse_requests_beside_a_restored_cluster_until_they_are_kept() {
    let mut old = Processes::start(3, "").await;
    let backup = old.dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    assert_eq!(run(&old.addresses(), &["backup", backup]).code, 0);
    for index in [1, 2] {
        run(&old.http[index], &["get", "ready"]).prints("yes");
    }
    (0..3).for_each(|index| old.kill(index));
    let mut new = Processes::prepare(1, "");
    new.raft[0].clone_from(&old.raft[0]);
    new.spawn_all();
    assert_eq!(run(&new.addresses(), &["bootstrap", "--from", backup]).code, 0);

    old.spawn(1);
    old.spawn(2);
    for path in ["/readyz", "/kv/ready?consistency=stale"] {
        eventually("an old node refuses", async || {
            let response = try_send(&old.http[1], "GET", path, &[], "", TIMEOUT).await;
            response.is_ok_and(|it| it.status == 503 && it.text().contains("kv keep-cluster"))
        })
        .await;
    }
    new.kill(0);
    run(&old.http[1], &["keep-cluster"]).prints("the cluster goes on\n");
    old.wait_until_writable(2).await;
}

#[tokio::test]
async fn identical_replicas_bootstrap_grow_and_heal() {
    let mut cluster = Processes::prepare(4, "");
    let pattern = || free_address().replace("127.0.0.1", "127.0.0.1{}");
    let raft = pattern();
    let http = pattern();
    let config = cluster.dir.path().join("cluster.yaml");
    let text =
        format!("cluster: kv\nreplicas: {{ founders: 3, raft: '{raft}', http: '{http}' }}\n");
    std::fs::write(&config, text).unwrap();
    cluster.http = (0..4).map(|ordinal| http.replace("{}", &ordinal.to_string())).collect();
    let start = |cluster: &mut Processes, ordinal: usize| {
        let mut command = program("");
        command.arg("serve").env("KV_CONFIG", &config).env("HOSTNAME", format!("kv-{ordinal}"));
        cluster.children[ordinal] =
            Some(test_support::Process::spawn(command.stdout(Stdio::null())));
    };
    let votes = async |cluster: &Processes, ordinal: usize| {
        let response = try_send(&cluster.http[ordinal], "GET", "/cluster/status", &[], "", TIMEOUT);
        response.await.is_ok_and(|response| {
            let own = &response.json()["nodes"][ordinal];
            own["is_voter"] == true && own["status"]["is_current"] == true
        })
    };
    for ordinal in 0..4 {
        start(&mut cluster, ordinal);
    }
    assert_eq!(run(&cluster.http[0], &["bootstrap"]).code, 0);
    eventually("the fourth votes", async || votes(&cluster, 3).await).await;
    run(&cluster.addresses(), &["put", "fruit", "apple"]);

    cluster.kill(0);
    let dir = cluster.dir.path().join("data/kv-0");
    let volume = cluster.dir.path().join("volume");
    std::fs::rename(&dir, &volume).unwrap();
    start(&mut cluster, 0);
    eventually("the first votes again", async || votes(&cluster, 0).await).await;
    // A write only commits after the change of members that is under way.
    cluster.wait_until_writable(0).await;
    cluster.kill(0);
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(volume, dir).unwrap();
    start(&mut cluster, 0);
    cluster.wait_until_writable(0).await;
    eventually("its volume votes again", async || votes(&cluster, 0).await).await;
    cluster.wait_until_writable(0).await;
    // From here on, there is no quorum without this node.
    cluster.kill(1);
    run(&cluster.http[0], &["get", "fruit"]).prints("apple");
}

#[tokio::test]
async fn clients_that_do_not_read_hold_two_backups_at_most() {
    let cluster = Processes::start(1, "").await;
    // More data than a connection can buffer.
    for number in 0..24 {
        let path = format!("/kv/{number}");
        send(&cluster.http[0], "PUT", &path, &[], "x".repeat(1_000_000)).await.ok();
    }
    let request =
        "POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: kv\r\nContent-Length: 2\r\n\r\n{}";
    let mut stalled = Vec::new();
    for _ in 0..2 {
        let mut connection = std::net::TcpStream::connect(&cluster.http[0]).unwrap();
        connection.write_all(request.as_bytes()).unwrap();
        connection.read_exact(&mut [0; 1000]).unwrap();
        stalled.push(connection);
    }
    let backup = cluster.dir.path().join("backup");
    let arguments = ["backup", backup.to_str().unwrap()];
    let refused = run(&cluster.addresses(), &arguments);
    assert!(refused.err.contains("other backups are in progress"), "{refused:?}");
    stalled.pop();
    eventually("there is room again", async || run(&cluster.addresses(), &arguments).code == 0)
        .await;
}

#[tokio::test]
async fn inspect_finds_a_damaged_value_and_a_node_that_reads_it_stays_down() {
    let mut cluster = Processes::start(1, "").await;
    send(&cluster.http[0], "PUT", "/kv/a", &[], "The quick brown fox.").await.ok();
    let dir = cluster.dir.path().join("data/node1");
    let path = dir.join("state/current/store.redb");
    let value = regex::bytes::Regex::new("brown").unwrap();
    let write = async || send(&cluster.http[0], "PUT", "/kv/b", &[], "").await.ok();
    eventually("a checkpoint puts the value into the file", async || {
        write().await;
        value.is_match(&std::fs::read(&path).unwrap())
    })
    .await;
    // This write waits until that checkpoint is complete.
    write().await;
    cluster.kill(0);
    let inspect = ["inspect", dir.to_str().unwrap()];
    assert_eq!(run("", &inspect).code, 0);

    let content = std::fs::read(&path).unwrap();
    let damaged = value.replace_all(&content, b"crown");
    std::fs::write(&path, damaged).unwrap();

    // A start does not read the values, so the node only finds out when it is asked for this one.
    cluster.spawn(0);
    let has_stopped = async || {
        let response = try_send(&cluster.http[0], "GET", "/kv/a", &[], "", TIMEOUT).await;
        assert!(!response.is_ok_and(|response| response.status == 200));
        cluster.logs().contains("does not match its checksum")
    };
    eventually("the node notices the damage", has_stopped).await;
    assert_eq!(cluster.wait(0), Some(5), "{}", cluster.logs());
    cluster.spawn(0);
    assert_eq!(cluster.wait(0), Some(5), "it stays down: {}", cluster.logs());
    // Without the note that the node has left, `inspect` has to find the damage by itself.
    std::fs::remove_file(path.with_extension("suspect")).unwrap();
    run("", &inspect).fails(5, "is not usable");
}

#[tokio::test]
async fn an_import_says_which_limits_its_keys_need() {
    let source = Processes::start(1, "limits: { key_bytes: 50000 }\n").await;
    post(&source, "kv/put", json!({ "key": "YWFh".repeat(15_000) })).await;
    let backup = source.dir.path().join("backup");
    let imported = run("", &["import", backup.to_str().unwrap(), "--from", &source.http[0]]);
    assert!(imported.code == 0 && imported.err.contains("key_bytes: 45000"), "{imported:?}");
}

#[tokio::test]
async fn a_node_that_has_diverged_stays_up_and_serves_again_once_its_data_is_replaced() {
    let mut cluster = Processes::start(3, "").await;
    send(&cluster.http[0], "PUT", "/kv/fruit", &[], "apple").await.ok();
    cluster.signal(0, "-TERM");
    assert_eq!(cluster.wait(0), Some(0));
    let path = cluster.dir.path().join("data/node1/state/current");
    let mut store = DurableStore::open(&path).unwrap();
    apply(&mut store, &calls(0, put("fruit", "lemon", 0)));
    store.commit(store.committed().unwrap().unwrap()).unwrap();
    store.sync().unwrap();
    drop(store);
    cluster.spawn(0);

    let address = cluster.http[0].clone();
    let get = async |path| try_send(&address, "GET", path, &[], "", TIMEOUT).await;
    let has_diverged = async || get("/readyz").await.is_ok_and(|it| it.text().contains("diverged"));
    eventually("it has diverged", has_diverged).await;
    // It closes the connections that are open at that moment.
    for (path, status) in [("/kv/fruit", 503), ("/livez", 200)] {
        eventually(path, async || get(path).await.map(|it| assert_eq!(it.status, status)).is_ok())
            .await;
    }
    run(&cluster.http[1], &["replace-data"]).fails(1, "has not diverged");

    // Its directory only yields a backup on request.
    cluster.signal(0, "-TERM");
    cluster.wait(0);
    let [dir, backup] =
        ["data/node1", "backup"].map(|it| cluster.dir.path().join(it).display().to_string());
    run("", &["recover", "--accept-loss", &dir, &backup]).fails(5, "has diverged");
    let chosen = ["recover", "--accept-loss", &dir, &backup, "--use-state-of", &dir];
    assert_eq!(run("", &chosen).code, 0);
    let copy = restored(&backup).await;
    assert!(send(&copy.http[0], "GET", "/kv/fruit", &[], "").await.text().starts_with("lemon"));
    cluster.spawn(0);
    eventually("it is still diverged", has_diverged).await;

    assert_eq!(run(&cluster.http[0], &["replace-data"]).code, 0);
    eventually("it is repaired", async || {
        get("/kv/fruit").await.is_ok_and(|it| it.text() == "apple")
    })
    .await;
}

#[tokio::test]
async fn a_node_at_its_quota_logs_that_once_and_has_a_warning_in_its_metrics() {
    let cluster = Processes::start(1, "limits: { quota_bytes: 2000 }\n").await;
    let node = &cluster.http[0];
    let has_warning = async || {
        let metrics = send(node, "GET", "/metrics", &[], "").await.text();
        metrics
            .lines()
            .any(|line| line.starts_with("little_raft_warnings") && !line.ends_with(" 0"))
    };
    eventually("a start without warnings", async || !has_warning().await).await;
    send(node, "PUT", "/kv/large", &[], "x".repeat(3000)).await.ok();
    eventually("the log", async || cluster.logs().contains("refuses puts")).await;
    assert_ne!(send(node, "PUT", "/kv/small", &[], "x").await.status, 200);
    assert!(has_warning().await);
    send(node, "DELETE", "/kv/large", &[], "").await.ok();
    eventually("the end of the warning", async || !has_warning().await).await;
    assert_eq!(cluster.logs().matches("refuses puts").count(), 1);
}

/// Starts `kv inspect` on a pipe, which has these first bytes and stays open.
fn inspect_pipe(temporary: &Path, beginning: &[u8]) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", r#"umask 0; exec "$0" inspect /dev/stdin"#, env!("CARGO_BIN_EXE_kv")]);
    let mut child = command.env("TMPDIR", temporary).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(beginning).unwrap();
    child
}

#[test]
fn a_scratch_copy_is_private_and_gone_after_a_signal() {
    let temporary = tempfile::tempdir().unwrap();
    let mut child = inspect_pipe(temporary.path(), b"little_raft_cluster backup 1\n");
    let first_in = |dir: &Path| Some(dir.read_dir().unwrap().next()?.unwrap().path());
    let copy = || first_in(&first_in(temporary.path())?);
    test_support::wait_until("the copy", || copy().is_some());
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    let copy = copy().unwrap();
    assert_eq!([mode(copy.parent().unwrap()), mode(&copy)], [0o700, 0o600]);

    let _pipe = child.stdin.take();
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
    assert_eq!(first_in(temporary.path()), None);
}

#[test]
fn a_wrong_file_is_refused_by_its_first_bytes() {
    let temporary = tempfile::tempdir().unwrap();
    let mut child = inspect_pipe(temporary.path(), &[b'x'; 100]);
    test_support::wait_until("the refusal", || child.try_wait().unwrap().is_some());
    assert_eq!(child.wait().unwrap().code(), Some(5));
}
