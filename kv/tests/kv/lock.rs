//! Checks that a program started by `kv lock` never outlives the lock.

use crate::cli::{program, run};
use crate::common::processes::Processes;
use crate::common::{eventually, send};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use test_support::Process;

/// A `kv lock` whose program is hard to kill: it ignores SIGTERM, and its child has left its
/// session. macOS has no `setsid`, so there the child exits at once.
struct Holder {
    lock: Process,
    guard: String,
    program: String,
    grandchild: String,
    key: String,
}

impl Holder {
    async fn start(cluster: &Processes, name: &str, ttl: &str) -> Holder {
        let file = cluster.dir.path().join(name);
        let script = r#"trap "" TERM; setsid sleep 1000 & echo $PPID $$ $! "$KV_KEY" > "$0.new"
                        mv "$0.new" "$0"; exec sleep 1000"#;
        let mut command = program(&cluster.addresses());
        command.args(["lock", name, "--ttl", ttl, "--", "sh", "-c", script]).arg(&file);
        let lock = Process::spawn(command.stdin(Stdio::null()));
        eventually("the program runs", async || file.exists()).await;
        let text = std::fs::read_to_string(file).unwrap();
        let mut words = text.split_whitespace().map(str::to_string);
        let mut word = || words.next().unwrap();
        Holder { lock, guard: word(), program: word(), grandchild: word(), key: word() }
    }

    fn has_ended(&self) -> bool {
        !exists(&self.program) && !exists(&self.grandchild)
    }
}

fn exists(id: &str) -> bool {
    Command::new("kill").args(["-0", id]).output().unwrap().status.success()
}

fn signal(signal: &str, id: &str) {
    assert!(Command::new("kill").args([signal, id]).status().unwrap().success());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "kv only finds descendants on Linux")]
async fn the_program_exits_before_the_next_holder_starts() {
    let cluster = Processes::start(1, "").await;
    let try_with = async |name: &str, is_for_guard: bool| {
        let holder = Holder::start(&cluster, &format!("{name}{is_for_guard}"), "3").await;
        let victim = if is_for_guard { holder.guard.clone() } else { holder.lock.id().to_string() };
        signal(&format!("-{name}"), &victim);
        let (lock, _) = holder.key.split_once('/').unwrap();
        let test =
            format!("[ ! -e /proc/{} ] && [ ! -e /proc/{} ]", holder.program, holder.grandchild);
        let mut next = tokio::process::Command::from(program(&cluster.addresses()));
        let status = next.args(["lock", lock, "--", "sh", "-c", &test]).status().await.unwrap();
        assert!(status.success(), "after {name} for the guard: {is_for_guard}");
    };
    tokio::join!(
        try_with("KILL", false),
        try_with("STOP", false),
        try_with("TERM", false),
        try_with("KILL", true)
    );
}

#[tokio::test]
async fn a_lock_is_freed_although_its_program_has_written_to_the_key() {
    let cluster = Processes::start(1, "").await;
    let nodes = &cluster.addresses();
    let is_gone = |key: &str| run(nodes, &["get", key]).code != 0;
    // The write is the last thing that this program does.
    let script = r#""$0" --nodes "$1" put "$KV_KEY" done > /dev/null; echo "$KV_KEY""#;
    let ran =
        run(nodes, &["lock", "job", "--", "sh", "-c", script, env!("CARGO_BIN_EXE_kv"), nodes]);
    assert!(ran.code == 0 && is_gone(ran.out.trim()), "{ran:?}");

    // Here, only the lease can free the key.
    let holder = Holder::start(&cluster, "deploy", "3").await;
    assert_eq!(run(nodes, &["put", &holder.key, "halfway"]).code, 0);
    let range = json!({ "key": BASE64_STANDARD.encode(&holder.key) }).to_string();
    let has_lease = async || {
        let found = send(&cluster.http[0], "POST", "/v3/kv/range", &[], range.clone()).await;
        found.text().contains("\"lease\"")
    };
    eventually("the lease is back", has_lease).await;
    assert!(!holder.has_ended() && run(nodes, &["get", &holder.key]).out.contains("halfway"));
    signal("-KILL", &holder.lock.id().to_string());
    eventually("the key is gone", async || is_gone(&holder.key)).await;
}

#[tokio::test]
async fn the_program_ends_when_somebody_deletes_the_key() {
    let cluster = Processes::start(1, "").await;
    // The next renewal is too far off to be what notices the loss.
    let mut holder = Holder::start(&cluster, "deploy", "86400").await;
    assert!(!holder.has_ended());
    assert_eq!(run(&cluster.addresses(), &["del", &holder.key]).code, 0);
    eventually("it ends", async || holder.has_ended()).await;
    assert_eq!(holder.lock.wait().unwrap().code(), Some(3));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "kv only finds descendants on Linux")]
async fn leftover_child_processes_are_stopped_with_the_program() {
    let cluster = Processes::start(1, "").await;
    let nodes = &cluster.addresses();
    let ran = run(nodes, &["lock", "deploy", "--", "sh", "-c", "sleep 1000 & echo $!"]);
    assert!(ran.code == 0 && !exists(ran.out.trim()), "{ran:?}");
    run(nodes, &["lock", "deploy", "--", "/no/such/program"]).fails(2, "cannot start");
}

#[test]
fn a_program_that_the_guard_has_stopped_never_counts_as_a_success() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("guard");
    let listener = UnixListener::bind(&path).unwrap();
    let script = "trap 'kill $! 2>/dev/null; exit 0' TERM; sleep 1000 & echo started; wait";
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv"));
    command.arg("guard").arg(&path).args(["10000", "--", "sh", "-c", script]);
    let mut guard = test_support::Process::spawn(command.stdout(Stdio::piped()));

    // We play `kv lock`: send a distant deadline, and go away once the program is running.
    let (mut socket, _) = listener.accept().unwrap();
    socket.write_all(&u64::MAX.to_le_bytes()).unwrap();
    guard.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    drop(socket);
    assert_eq!(guard.wait().unwrap().code(), Some(3));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "kv only finds descendants on Linux")]
async fn a_lost_lock_ends_the_grace_time_even_if_the_guard_is_frozen() {
    let cluster = Processes::start(1, "").await;
    let mut holder = Holder::start(&cluster, "deploy", "86400").await;
    signal("-TERM", &holder.lock.id().to_string());
    signal("-STOP", &holder.guard);
    assert_eq!(run(&cluster.addresses(), &["del", &holder.key]).code, 0);
    eventually("it ends", async || holder.has_ended()).await;
    holder.lock.wait().unwrap();
}

#[tokio::test]
async fn a_short_lock_is_held_although_the_first_node_hangs() {
    let cluster = Processes::start(1, "").await;
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let nodes = format!("{},{}", hanging.local_addr().unwrap(), cluster.addresses());
    let ran = run(&nodes, &["lock", "deploy", "--ttl", "3", "--", "sleep", "3"]);
    assert_eq!(ran.code, 0, "{ran:?}");
}

#[tokio::test]
async fn a_waiter_leaves_a_node_that_is_cut_off() {
    let cluster = Processes::start_with_proxies(3, "").await;
    let holder = Holder::start(&cluster, "deploy", "86400").await;
    // The waiter starts at the first node of its list.
    let mut waiter = tokio::process::Command::from(program(&cluster.addresses()));
    waiter.args(["lock", "deploy", "--ttl", "86400", "--", "true"]).kill_on_drop(true);
    let mut waiter = waiter.spawn().unwrap();
    let is_queued = async || {
        let all_keys = r#"{"key": "AA==", "range_end": "AA=="}"#;
        send(&cluster.http[0], "POST", "/v3/kv/range", &[], all_keys).await.json()["count"] == "2"
    };
    eventually("both are in the queue", is_queued).await;

    cluster.cut(&[0], true);
    cluster.wait_until_writable(1).await;
    send(&cluster.http[1], "DELETE", &format!("/kv/{}", holder.key), &[], "").await;
    eventually("the waiter gets its turn", async || waiter.try_wait().unwrap().is_some()).await;
    assert!(waiter.wait().await.unwrap().success());
}
