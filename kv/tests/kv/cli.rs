//! Runs the `kv` program as a user would, and checks its output and exit codes.

use crate::common::processes::Processes;
use crate::common::{eventually, send};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use test_support::{free_address, wait_until};
use tokio::net::TcpStream;

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

pub(crate) fn program(nodes: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv"));
    command.env("KV_NODES", nodes).env("KV_TIMEOUT", "60").env_remove("RUST_LOG");
    command
}

pub(crate) fn finish(command: &mut Command, input: &[u8]) -> Ran {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // The program may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input);
    let output = child.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let code = output.status.code().expect("an exit code");
    Ran { code, out: text(output.stdout), err: text(output.stderr) }
}

pub(crate) fn run(nodes: &str, arguments: &[&str]) -> Ran {
    finish(program(nodes).args(arguments), b"")
}

impl Ran {
    #[track_caller]
    pub(crate) fn prints(self, out: &str) {
        assert_eq!((self.code, self.out.as_str(), self.err.as_str()), (0, out, ""));
    }

    #[track_caller]
    pub(crate) fn fails(self, code: i32, reason: &str) {
        assert!(self.code == code && self.err.contains(reason), "{code}, {reason}: {self:?}");
    }
}

#[tokio::test]
async fn status_fails_if_the_endpoints_belong_to_different_clusters() {
    let (one, other) = tokio::join!(Processes::start(1, ""), Processes::start(1, ""));
    let both = format!("{},{}", one.addresses(), other.addresses());
    run(&both, &["status"]).fails(2, "different clusters");
    let with_a_dead_node = format!("{},{}", one.addresses(), free_address());
    assert_eq!(run(&with_a_dead_node, &["status"]).code, 0);
}

#[tokio::test]
async fn keys_locks_and_elections() {
    let cluster = Processes::start(1, "").await;
    let nodes = &cluster.addresses();
    run(nodes, &["del", "ready"]).prints("ready was deleted at revision 3\n");
    run(nodes, &["put", "fruit", "apple"]).prints("fruit is now at revision 4\n");
    run(nodes, &["get", "fruit"]).prints("apple");
    run(nodes, &["get", "nothing"]).fails(1, "there is no key \"nothing\"");
    run(nodes, &["del", "nothing"]).fails(1, "there is no key \"nothing\"");
    finish(program(nodes).args(["put", "bytes", "-"]), &[0, 255])
        .prints("bytes is now at revision 5\n");
    let got = run(nodes, &["get", "bytes", "--output", "json"]);
    let got: Value = serde_json::from_str(&got.out).unwrap();
    assert_eq!(got, json!({ "key": "bytes", "revision": 5, "value_base64": "AP8=" }));
    run(nodes, &["put", "a"]).fails(2, "required");

    // The program does not use a proxy.
    let proxied =
        finish(program(nodes).env("http_proxy", "http://127.0.0.1:9").args(["get", "fruit"]), b"");
    proxied.prints("apple");

    // Only one program may run at a time, so each records when it starts and finishes. The leases
    // are long because the default of ten seconds can run out on a busy machine, and the program
    // would then rightly be stopped.
    let notes = cluster.dir.path().join("notes");
    let script = format!(
        "echo begin >> {0}; sleep 0.2; echo end ${{KV_KEY%/*}} >> {0}; exit 7",
        notes.display()
    );
    let mut children = Vec::new();
    for _ in 0..3 {
        let mut command = program(nodes);
        command.args(["lock", "deploy", "--ttl", "600", "--", "sh", "-c", &script]);
        children.push(test_support::Process::spawn(&mut command));
    }
    for mut child in children {
        assert_eq!(child.wait().unwrap().code(), Some(7));
    }
    let expected = "begin\nend deploy\n".repeat(3);
    assert_eq!(std::fs::read_to_string(notes).unwrap(), expected);

    let key = cluster.dir.path().join("key");
    let script = format!(r#""$0" get "$KV_KEY"; printf %s "$KV_KEY" > {}"#, key.display());
    let elect = ["elect", "boss", "me", "--ttl", "600", "--", "sh", "-c", &script];
    finish(program(nodes).args(elect).arg(env!("CARGO_BIN_EXE_kv")), b"").prints("me");
    run(nodes, &["get", &std::fs::read_to_string(key).unwrap()]).fails(1, "there is no key");
}

#[tokio::test]
async fn without_a_majority_commands_say_that_nothing_was_done() {
    let mut cluster = Processes::start(3, "").await;
    // Stop the leader last, or node 1 could be elected before it is alone.
    let status = send(&cluster.http[0], "POST", "/v3/maintenance/status", &[], "{}").await.json();
    let last = if status["leader"] == "2" { 1 } else { 2 };
    cluster.kill(3 - last);
    cluster.kill(last);
    eventually("no leader", async || {
        send(&cluster.http[0], "GET", "/readyz", &[], "").await.status == 503
    })
    .await;
    let nodes = &cluster.addresses();
    for arguments in [&["put", "a", "x"][..], &["get", "a"]] {
        let ran = finish(program(nodes).env("KV_TIMEOUT", "4").args(arguments), b"");
        ran.fails(3, "no leader");
    }
    run(nodes, &["status"]).fails(3, "there is no leader");
    cluster.kill(0);
    finish(program(nodes).env("KV_TIMEOUT", "1").args(["put", "a", "x"]), b"")
        .fails(3, "nothing was done");
}

#[tokio::test]
async fn writes_survive_a_leader_that_is_paused() {
    // The timeout would let a request wait for a minute, but it should not have to, because another
    // node takes over within a second or two.
    let settings = "request_timeout_milliseconds: 60000\n";
    let cluster = Processes::start(3, settings).await;
    let status = send(&cluster.http[0], "POST", "/v3/maintenance/status", &[], "{}").await.json();
    let leader = status["leader"].as_str().unwrap();
    let leader = leader.parse::<usize>().unwrap() - 1;
    let follower = (leader + 1) % 3;
    cluster.signal(leader, "-STOP");
    let started = Instant::now();
    let written = send(&cluster.http[follower], "PUT", "/kv/a", &[], "x").await;
    let elapsed = started.elapsed();
    cluster.signal(leader, "-CONT");
    written.ok();
    assert!(elapsed < Duration::from_secs(30), "{elapsed:?}");
}

#[tokio::test]
async fn idle_connections_do_not_crash_a_node() {
    let mut cluster = Processes::start(1, "").await;
    cluster.kill(0);
    cluster.spawn_after(0, "ulimit -n 200");
    cluster.wait_until_writable(0).await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(TcpStream::connect(&cluster.http[0]).await.unwrap());
    }
    for number in 0..50 {
        send(&cluster.http[0], "PUT", &format!("/kv/{number}"), &[], "x").await.ok();
    }
    cluster.check_alive();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_raises_its_limit_of_open_files() {
    let mut cluster = Processes::start(1, "").await;
    cluster.kill(0);
    cluster.spawn_after(0, "ulimit -n 400; ulimit -S -n 200");
    cluster.wait_until_writable(0).await;
    let id = cluster.children[0].as_ref().unwrap().id();
    let limits = std::fs::read_to_string(format!("/proc/{id}/limits")).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    assert_eq!(files.split_whitespace().next(), Some("400"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_serves_stops_and_fails_although_nobody_reads_its_log() {
    let mut cluster = Processes::start(1, "").await;
    cluster.kill(0);
    let pipe = cluster.dir.path().join("pipe").display().to_string();
    let fill_pipe = format!(
        "mkfifo {pipe}; exec 3<>{pipe}; dd if=/dev/zero of={pipe} oflag=nonblock; exec >&3 2>&3"
    );
    cluster.spawn_after(0, &fill_pipe);
    cluster.wait_until_writable(0).await;
    cluster.signal(0, "-TERM");
    assert_eq!(cluster.wait(0), Some(0));

    // The node logs a line before it finds this damage.
    std::fs::write(cluster.dir.path().join("data/node1/raft/groups/kv/meta"), "damaged").unwrap();
    cluster.spawn_after(0, &fill_pipe);
    assert_eq!(cluster.wait(0), Some(1));
}

#[tokio::test]
async fn a_signal_ends_a_node_that_hangs_while_it_loads_its_data() {
    let mut cluster = Processes::start(1, "request_timeout_milliseconds: 1500\n").await;
    cluster.kill(0);
    let manifest = cluster.dir.path().join("data/node1/raft/manifest");
    std::fs::remove_file(&manifest).unwrap();
    assert!(Command::new("mkfifo").arg(&manifest).status().unwrap().success());
    cluster.spawn(0);
    // This returns when the node has opened the file. It then waits for bytes that never come.
    let _writer = std::fs::File::options().write(true).open(&manifest).unwrap();
    cluster.signal(0, "-TERM");
    assert_eq!(cluster.wait(0), Some(1));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn closing_the_terminal_stops_a_node_gracefully() {
    /// Whether a process ignores SIGHUP, which is signal 1.
    fn ignores_hangup(process: &str) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
        u64::from_str_radix(ignored.trim(), 16).unwrap() & 1 == 1
    }
    let mut cluster = Processes::start(1, "").await;
    // These tests may themselves be running under `nohup`.
    if !ignores_hangup("self") {
        cluster.signal(0, "-HUP");
        assert_eq!(cluster.wait(0), Some(0));
        cluster.spawn_after(0, "trap '' HUP");
        cluster.wait_until_writable(0).await;
    }
    let id = cluster.children[0].as_ref().unwrap().id();
    assert!(ignores_hangup(&id.to_string()), "with `nohup`, the signal must stay ignored");
}

#[tokio::test]
async fn two_members_that_are_demoted_at_once_both_become_learners() {
    let cluster = Processes::start(3, "").await;
    let nodes = &cluster.addresses();
    let count = |word: &str| run(nodes, &["members"]).out.matches(word).count();
    eventually("all have names", async || count("node2") == 1 && count("node3") == 1).await;
    let outcomes = std::thread::scope(|scope| {
        let demote = |name| scope.spawn(move || run(nodes, &["members", "demote", name]));
        ["node2", "node3"].map(demote).map(|call| call.join().unwrap())
    });
    assert!(outcomes.iter().all(|outcome| outcome.code == 0), "{outcomes:?}");
    eventually("one voter is left", async || (count("voter"), count("learner")) == (1, 2)).await;
    run(nodes, &["members", "demote", "node9"]).fails(2, "node9 is not a member");
}

#[tokio::test]
async fn members_come_and_go_and_a_backup_begins_a_new_cluster() {
    let mut cluster = Processes::start(2, "").await;
    let nodes = cluster.addresses();
    let raft = free_address();
    let http = free_address();
    cluster.raft.push(raft.clone());
    cluster.http.push(http);
    cluster.children.push(None);
    cluster.write_config(2, 2);
    cluster.spawn(2);
    let learner =
        run(&nodes, &["members", "add", "node3", "--id", "3", "--raft", &raft, "--learner"]);
    assert!(learner.code == 0 && learner.out.contains("learner"), "{learner:?}");
    eventually("it reports its status", async || run(&nodes, &["status"]).out.contains("learner"))
        .await;
    let voter = run(&nodes, &["members", "add", "node3"]);
    assert!(voter.code == 0 && !voter.out.contains("learner"), "{voter:?}");
    cluster.wait_until_writable(2).await;
    eventually("all know its name", async || run(&nodes, &["members"]).out.contains("node3")).await;
    run(&nodes, &["transfer", "node3"]).prints("node3 is now the leader\n");
    let backup = cluster.dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    let written = run(&nodes, &["backup", backup]);
    assert!(written.code == 0 && written.out.contains(" bytes"), "{written:?}");

    assert_eq!(run(&nodes, &["members", "remove", "node3"]).code, 0);
    let members = run(&nodes, &["members"]).out;
    assert!(!members.contains("node3"), "{members}");
    let status = run(&nodes, &["status"]).out;
    assert!(!status.contains("node3"), "it is forgotten: {status}");

    // Use other hosts, and a node that was not in the original configuration.
    let mut other = Processes::prepare(3, "");
    other.spawn_all();
    let restore = ["bootstrap", "--from", backup];
    run(&other.http[1], &restore)
        .prints(&format!("the cluster is running with the data from {backup}\n"));
    run(&other.http[2], &restore).fails(1, "already belongs to a cluster");
    run(&other.addresses(), &["get", "ready"]).prints("yes");
    let members = run(&other.addresses(), &["members"]).out;
    for raft in &other.raft {
        assert!(members.contains(raft), "{members}");
    }
}

#[tokio::test]
async fn the_configuration_from_init_works_unchanged() {
    let mut cluster = Processes::prepare(3, "");
    let dir = cluster.dir.path().join("shop");
    let dir = dir.to_str().unwrap();
    let written = run("", &["init", dir, "--cluster", "shop"]);
    assert!(
        written.code == 0 && written.out.contains("export KV_NODES=127.0.0.1:2379"),
        "{written:?}"
    );
    // Other tests may use these ports.
    let file = format!("{dir}/cluster.yaml");
    let mut text = std::fs::read_to_string(&file).unwrap();
    for index in 0..3 {
        text = text.replace(&format!("127.0.0.1:{}", 7201 + index), &free_address());
        text = text.replace(&format!("127.0.0.1:{}", 7101 + index), &cluster.raft[index]);
        text = text.replace(&format!("127.0.0.1:{}", 2379 + index), &cluster.http[index]);
    }
    std::fs::write(&file, text).unwrap();
    for (number, child) in (1..=3).zip(&mut cluster.children) {
        let name = format!("node{number}");
        let serve = ["serve", "--bootstrap", "--config", &file, "--name", &name];
        *child = Some(test_support::Process::spawn(program("").args(serve).stdout(Stdio::null())));
    }
    for address in &cluster.http {
        wait_until("the node listens", || std::net::TcpStream::connect(address).is_ok());
    }

    let token = std::fs::read_to_string(format!("{dir}/root.token")).unwrap();
    let nodes = cluster.addresses();
    let with = |token: &str, arguments: &[&str]| {
        let mut command = program(&nodes);
        command.env("KV_CA", format!("{dir}/ca.pem")).env("KV_TOKEN", token);
        finish(command.args(arguments), b"")
    };
    with(&token, &["put", "shop/tea", "green"]).prints("shop/tea is now at revision 2\n");
    with("wrong", &["get", "shop/tea"]).fails(2, "invalid auth token");
    run("", &["init", dir, "--client", "shop"])
        .prints(&format!("{dir}/cluster.yaml exists; new certificates: shop\n"));
    let with_certificate = |name: &str| {
        let mut command = program(&nodes);
        command.env("KV_CA", format!("{dir}/ca.pem"));
        command.env("KV_CERT", format!("{dir}/{name}.pem"));
        command.env("KV_CERT_KEY", format!("{dir}/{name}.key"));
        finish(command.args(["get", "shop/tea"]), b"")
    };
    with_certificate("apiserver").prints("green");
    with_certificate("shop").fails(2, "permission denied");
}

#[test]
fn init_writes_nothing_if_its_options_are_invalid() {
    let parent = tempfile::TempDir::new().unwrap();
    let dir = parent.path().join("shop");
    let init = |options: &[&str]| finish(program("").arg("init").arg(&dir).args(options), b"");
    for (options, reason) in [
        (["--cluster", "my shop"], "not a valid cluster name"),
        (["--replicas", "kv.kv.default.svc"], "must contain {}"),
        (["--replicas", "kv-{}"], "wildcard certificate"),
        (["--hosts", "münchen.example"], "münchen.example"),
    ] {
        let ran = init(&options);
        assert!(!dir.exists(), "{options:?}: {ran:?}");
        ran.fails(2, reason);
    }
    assert_eq!(init(&["--replicas", "kv-{}.kv.default.svc"]).code, 0);
    assert!(dir.join("replica.pem").exists());
}

#[tokio::test]
async fn an_address_in_use_is_explained() {
    let cluster = Processes::start(1, "").await;
    let config = cluster.config(0);
    let again = run("", &["serve", "--config", config.to_str().unwrap(), "--name", "node1"]);
    again.fails(5, "stop whatever is using that address");
    run("", &["serve", "--config", config.to_str().unwrap(), "--name", "node9"])
        .fails(2, "--name must be one of");
}

#[tokio::test]
async fn systemd_is_told_when_the_node_has_started() {
    let mut cluster = Processes::prepare(1, "");
    let path = cluster.dir.path().join("notify");
    let systemd = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(crate::common::TIMEOUT)).unwrap();
    cluster.write_config(0, 1);
    cluster.spawn_after(0, &format!("export NOTIFY_SOCKET={}", path.display()));
    let mut message = [0; 64];
    let length = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
}

/// Starts one node with the keys `a0000` to `a2099`, each with a 300-byte value.
async fn with_many_keys() -> Processes {
    let cluster = Processes::start(1, "").await;
    for first in (0..2100).step_by(100) {
        let put = |number| {
            let key = BASE64_STANDARD.encode(format!("a{number:04}"));
            json!({ "request_put": { "key": key, "value": "eHh4".repeat(100) } })
        };
        let txn = json!({ "success": (first..first + 100).map(put).collect::<Vec<_>>() });
        send(&cluster.http[0], "POST", "/v3/kv/txn", &[], txn.to_string()).await.ok();
    }
    cluster
}

#[tokio::test]
async fn a_transaction_that_only_reads_cannot_scan_all_keys_a_thousand_times() {
    let cluster = with_many_keys().await;
    let all = json!({ "key": "YQ==", "range_end": "Yg==", "max_create_revision": 1 });
    let scans = json!({ "request_txn": { "success": vec![json!({ "request_range": all }); 120] } });
    let post = async |count| {
        let txn = json!({ "success": vec![&scans; count] });
        send(&cluster.http[0], "POST", "/v3/kv/txn", &[], txn.to_string()).await.status
    };
    assert_eq!(post(1).await, 200);
    assert_eq!(post(10).await, 429);
}

#[test]
fn as_pid_1_a_node_obeys_sigterm_while_it_waits_for_its_name() {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--pid", "--net", "--kill-child"]);
        command
    };
    if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
        return test_support::skip("`unshare` cannot create namespaces");
    }
    let dir = tempfile::tempdir().unwrap();
    let node = "{ name: a, id: 1, raft: 'a.invalid:7101', http: 'a.invalid:2379' }";
    std::fs::write(dir.path().join("cluster.yaml"), format!("cluster: c\nnodes: [{node}]"))
        .unwrap();
    let script = r#"(until grep -qs "appear in the DNS" log; do sleep 0.1; done; kill -TERM 1) &
        exec "$0" serve --config cluster.yaml --name a 2> log"#;
    let mut command = unshare();
    command.args(["sh", "-c", script, env!("CARGO_BIN_EXE_kv")]).current_dir(&dir);
    assert_eq!(command.status().unwrap().code(), Some(143));
}
