//! Runs clusters of real processes whose nodes are cut off, replaced, moved or cloned, or run out
//! of disk. Each test sets up one such situation; `scripts/faults` injects faults at random.

use crate::cli::run;
use crate::common::processes::Processes;
use crate::common::proxy::Line;
use crate::common::{HttpResponse, TIMEOUT, eventually, send, try_send};
use little_raft_simulator::linearizability::{Call, Linearizability, Model, check};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use test_support::free_address;
use tokio::time::sleep;

const KEYS: usize = 6;
const CLIENTS: usize = 8;
/// How long a client waits for a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const SETTINGS: &str = "heartbeat_milliseconds: 50\nelection_timeout_milliseconds: [300, 600]\n\
                        request_timeout_milliseconds: 1500\n";

/// An operation on a key, together with its result.
#[derive(Clone, Debug, PartialEq)]
enum Operation {
    /// The value that was found.
    Get(Option<u64>),
    Put(u64),
    Delete {
        existed: Option<bool>,
    },
    /// Puts a value if the key does not exist, and reports whether it did so.
    Create(u64, Option<bool>),
}

/// The sequential model of one key.
struct Register;

impl Model for Register {
    type State = Option<u64>;
    type Operation = Operation;

    fn initial(&self) -> Option<u64> {
        None
    }

    fn apply(&self, state: &Option<u64>, operation: &Operation) -> Option<Option<u64>> {
        match operation {
            Operation::Get(found) => (found == state).then_some(*state),
            Operation::Put(value) => Some(Some(*value)),
            Operation::Delete { existed } => {
                existed.is_none_or(|existed| existed == state.is_some()).then_some(None)
            }
            Operation::Create(value, created) => match (created, state) {
                (Some(true) | None, None) => Some(Some(*value)),
                (Some(false) | None, Some(_)) => Some(*state),
                _ => None,
            },
        }
    }

    fn only_reads(&self, operation: &Operation) -> bool {
        matches!(operation, Operation::Get(_) | Operation::Create(_, Some(false)))
    }
}

/// The outcome of a request.
enum Outcome {
    Done(Operation),
    /// The request certainly had no effect.
    NotDone,
    Unknown,
}

/// What all clients share.
#[derive(Clone)]
struct Shared {
    started: Instant,
    /// The nodes that the clients talk to.
    http: Arc<Mutex<Vec<String>>>,
    /// The history of calls for each key.
    history: Arc<Mutex<BTreeMap<usize, Vec<Call<Operation>>>>>,
    is_over: Arc<AtomicBool>,
}

/// A client.
struct Client {
    shared: Shared,
    random: StdRng,
    number: u64,
}

impl Client {
    async fn run(mut self) -> usize {
        let mut answered = 0;
        for next in 1.. {
            if self.shared.is_over.load(Ordering::Relaxed) {
                break;
            }
            let key = self.random.random_range(0..KEYS);
            let value = self.number * 1_000_000 + next;
            let wanted = match self.random.random_range(0..10) {
                0..4 => Operation::Get(None),
                4..8 => Operation::Put(value),
                8 => Operation::Delete { existed: None },
                _ => Operation::Create(value, None),
            };
            let invoked = self.now();
            let call = match self.call(key, &wanted).await {
                Outcome::Done(operation) => {
                    answered += 1;
                    Call { operation, invoked, returned: Some(self.now()) }
                }
                Outcome::Unknown if !matches!(wanted, Operation::Get(_)) => {
                    Call { operation: wanted, invoked, returned: None }
                }
                Outcome::NotDone | Outcome::Unknown => {
                    sleep(Duration::from_millis(20)).await;
                    continue;
                }
            };
            self.shared.history.lock().unwrap().entry(key).or_default().push(call);
            sleep(Duration::from_millis(self.random.random_range(0..8))).await;
        }
        answered
    }

    fn now(&self) -> u64 {
        self.shared.started.elapsed().as_nanos() as u64
    }

    fn node(&mut self) -> String {
        let http = self.shared.http.lock().unwrap();
        http[self.random.random_range(0..http.len())].clone()
    }

    async fn call(&mut self, key: usize, wanted: &Operation) -> Outcome {
        let path = format!("/kv/key{key}");
        let mut headers = Vec::new();
        let (method, value) = match wanted {
            Operation::Get(_) => ("GET", String::new()),
            Operation::Put(value) => ("PUT", value.to_string()),
            Operation::Delete { .. } => ("DELETE", String::new()),
            Operation::Create(value, _) => {
                headers.push(("if-none-match", "*"));
                ("PUT", value.to_string())
            }
        };
        match try_send(&self.node(), method, &path, &headers, value, CALL_TIMEOUT).await {
            Ok(response) => understand(wanted, &response),
            Err(was_sent) if was_sent => Outcome::Unknown,
            Err(_) => Outcome::NotDone,
        }
    }
}

/// Classifies a response.
fn understand(wanted: &Operation, response: &HttpResponse) -> Outcome {
    let operation = match (response.status.as_u16(), wanted) {
        (200, Operation::Get(_)) => Operation::Get(Some(response.text().parse().unwrap())),
        (404, Operation::Get(_)) => Operation::Get(None),
        (200, Operation::Put(value)) => Operation::Put(*value),
        (200, Operation::Delete { .. }) => Operation::Delete { existed: Some(true) },
        (404, Operation::Delete { .. }) => Operation::Delete { existed: Some(false) },
        (200, Operation::Create(value, _)) => Operation::Create(*value, Some(true)),
        (412, Operation::Create(value, _)) => Operation::Create(*value, Some(false)),
        (429 | 503, _) => return Outcome::NotDone,
        (504, _) => return Outcome::Unknown,
        _ => panic!("{wanted:?}: {} {}", response.status, response.text()),
    };
    Outcome::Done(operation)
}

/// A set of running clients.
struct Load {
    shared: Shared,
    clients: Vec<tokio::task::JoinHandle<usize>>,
}

impl Load {
    fn start(processes: &Processes) -> Load {
        let shared = Shared {
            started: Instant::now(),
            http: Arc::new(Mutex::new(processes.http.clone())),
            history: Arc::default(),
            is_over: Arc::default(),
        };
        let mut clients = Vec::new();
        for number in 0..CLIENTS as u64 {
            let random = StdRng::seed_from_u64(number);
            let client = Client { shared: shared.clone(), random, number };
            clients.push(tokio::spawn(client.run()));
        }
        Load { shared, clients }
    }

    /// Stops the clients, reads every key once more at every node, and checks the whole history.
    async fn finish(self, processes: &Processes) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let mut answered = 0;
        for client in self.clients {
            answered += client.await.unwrap();
        }
        let mut history = std::mem::take(&mut *self.shared.history.lock().unwrap());
        for (key, calls) in &mut history {
            for index in 0..processes.http.len() {
                if processes.children[index].is_none() {
                    continue;
                }
                let get = Operation::Get(None);
                let path = format!("/kv/key{key}");
                eventually("the last read", async || {
                    let invoked = self.shared.started.elapsed().as_nanos() as u64;
                    let response =
                        try_send(&processes.http[index], "GET", &path, &[], "", CALL_TIMEOUT).await;
                    let Ok(response) = response else { return false };
                    let Outcome::Done(operation) = understand(&get, &response) else {
                        return false;
                    };
                    let returned = Some(self.shared.started.elapsed().as_nanos() as u64);
                    calls.push(Call { operation, invoked, returned });
                    true
                })
                .await;
            }
        }
        for (key, calls) in &history {
            let verdict = check(&Register, calls, 50_000_000);
            assert_eq!(verdict, Linearizability::Linearizable, "key{key}: {calls:#?}");
        }
        eprintln!("{answered} calls were answered, and are linearizable");
        assert!(answered > 50, "{answered} calls are too few");
    }
}

#[tokio::test]
async fn a_partitioned_leader_never_serves_stale_reads() {
    let processes = Processes::start_with_proxies(3, SETTINGS).await;
    processes.make_first_lead().await;
    processes.cut(&[0], true);
    let write = async || send(&processes.http[1], "PUT", "/kv/a", &[], "new").await.status == 200;
    eventually("the others go on", write).await;
    let read = async |path| send(&processes.http[0], "GET", path, &[], "").await;
    assert_eq!(read("/kv/a?consistency=stale").await.status, 404, "nothing passes the cut");
    assert_eq!(read("/kv/a").await.status, 503);
    processes.cut(&[], true);
    eventually("it has the write", async || read("/kv/a").await.text() == "new").await;
}

#[tokio::test]
async fn a_lost_reply_from_the_leader_is_requested_again() {
    // Make sure that neither an election nor a timeout comes to the rescue.
    let settings =
        "election_timeout_milliseconds: [8000, 9000]\nrequest_timeout_milliseconds: 600000\n";
    let processes = Processes::start_with_proxies(3, settings).await;
    let [leader, follower, _] = &processes.http[..] else { unreachable!() };
    processes.make_first_lead().await;
    processes.wait_until_writable(1).await;
    let line = &processes.lines[&(0, 1)];
    line.send_replace(Line::Hangs);
    let repair = async {
        let is_done = async || send(leader, "GET", "/kv/a", &[], "").await.status == 200;
        eventually("the leader has done the write", is_done).await;
        // The reply is lost along with the stream.
        line.send_replace(Line::IsBroken);
        processes.wait_until_writable(0).await;
        line.send_replace(Line::Works);
    };
    let (response, ()) = tokio::join!(send(follower, "PUT", "/kv/a", &[], "1"), repair);
    response.ok();
}

#[tokio::test]
async fn every_process_is_replaced_under_load() {
    let mut processes = Processes::start(3, SETTINGS).await;
    let load = Load::start(&processes);
    for round in 0..3 {
        let index = 3 + round;
        let id = 4 + round;
        processes.http.push(free_address());
        processes.raft.push(free_address());
        processes.children.push(None);
        processes.write_config(index, 3);
        processes.spawn(index);
        let add = json!({ "ID": id, "peerURLs": [processes.raft[index]] }).to_string();
        let remove = json!({ "ID": round + 1 }).to_string();
        for (path, change) in [("add", add), ("remove", remove)] {
            let path = format!("/v3/cluster/member/{path}");
            // Repeating an interrupted change resumes it.
            eventually("the change", async || {
                let http = &processes.http[round + 1];
                let response = try_send(http, "POST", &path, &[], &change, TIMEOUT / 6).await;
                let response = response.map(|response| (response.status.as_u16(), response.text()));
                eprintln!("{response:?}");
                // A 404 means that an earlier attempt removed the node, but its response was lost.
                response.is_ok_and(|(status, _)| [200, 404].contains(&status))
            })
            .await;
        }
        *load.shared.http.lock().unwrap() = processes.http[round + 1..].to_vec();
        processes.kill(round);
        processes.wait_until_writable(index).await;
    }
    load.finish(&processes).await;
}

#[tokio::test]
async fn a_full_disk_stops_one_process_and_loses_no_data() {
    let mut processes = Processes::start(3, SETTINGS).await;
    // The node's log will soon reach this file size limit, which is in kilobytes.
    processes.kill(0);
    // Without the trap, SIGXFSZ would kill the node before it could log the reason.
    processes.spawn_after(0, "trap '' XFSZ; ulimit -f 3000");
    processes.wait_until_writable(0).await;
    let value = "x".repeat(200_000);
    let mut written = Vec::new();
    let started = Instant::now();
    while processes.children[0].as_mut().unwrap().try_wait().unwrap().is_none() {
        assert!(started.elapsed() < TIMEOUT, "{} writes\n{}", written.len(), processes.logs());
        let path = format!("/kv/large{}", written.len());
        let response = try_send(&processes.http[1], "PUT", &path, &[], &value, CALL_TIMEOUT).await;
        if response.is_ok_and(|response| response.status == 200) {
            written.push(path);
        }
    }
    assert_eq!(processes.wait(0), Some(5), "it reports the failure\n{}", processes.logs());
    assert!(processes.logs().contains("has failed"), "{}", processes.logs());
    // Once there is space again, no data is missing.
    processes.spawn(0);
    processes.wait_until_writable(0).await;
    for path in written {
        let read = crate::common::send(&processes.http[0], "GET", &path, &[], "").await.ok();
        assert_eq!(read.body.len(), value.len());
    }
}

/// Copies the third node's data while it is paused, as a snapshot of its VM would.
fn copy_third_node(processes: &Processes, to: &Path) {
    processes.signal(2, "-STOP");
    let from = processes.dir.path().join("data/node3");
    assert!(Command::new("cp").arg("-R").arg(from).arg(to).status().unwrap().success());
    processes.signal(2, "-CONT");
}

#[tokio::test]
async fn a_node_restored_from_an_old_copy_stops() {
    let mut processes = Processes::start(3, SETTINGS).await;
    processes.wait_until_writable(2).await;
    let image = processes.dir.path().join("image");
    copy_third_node(&processes, &image);
    processes.kill(2);
    processes.spawn(2);
    processes.wait_until_writable(2).await;
    processes.kill(2);

    let dir = processes.dir.path().join("data/node3");
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(image, dir).unwrap();
    processes.spawn(2);
    assert_eq!(processes.wait(2), Some(5), "{}", processes.logs());
    assert!(processes.logs().contains("with an empty data directory"), "{}", processes.logs());
    processes.wait_until_writable(0).await;
}

#[tokio::test]
async fn a_cloned_machine_does_not_take_the_place_of_the_original() {
    let mut processes = Processes::start(3, SETTINGS).await;
    processes.wait_until_writable(2).await;
    // The clone has addresses of its own.
    let mut clone = Processes::prepare(3, SETTINGS);
    clone.raft[..2].clone_from_slice(&processes.raft[..2]);
    clone.write_config(2, 3);
    let data = clone.dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    copy_third_node(&processes, &data);
    clone.spawn(2);
    wait_for_notice(&clone.http[2], "is not a member").await;

    // Only the first node and the original have this write. Afterwards, only the original and the
    // second node are running.
    processes.kill(1);
    processes.wait_until_writable(0).await;
    crate::common::send(&processes.http[0], "PUT", "/kv/fruit", &[], "apple").await.ok();
    processes.kill(0);
    processes.spawn(1);
    processes.wait_until_writable(1).await;
    let read = crate::common::send(&processes.http[1], "GET", "/kv/fruit", &[], "").await.ok();
    assert_eq!(read.text(), "apple");
}

#[tokio::test]
async fn a_node_can_move_to_another_address() {
    let mut processes = Processes::start(3, SETTINGS).await;
    processes.wait_until_writable(2).await;
    processes.kill(2);
    processes.raft[2] = free_address();
    processes.write_config(2, 3);
    processes.spawn(2);
    change_members(&processes, &["add", "node3", "--id", "3", "--raft", &processes.raft[2]]).await;
    // From here on, there is no quorum without this node.
    processes.kill(1);
    processes.wait_until_writable(2).await;
}

#[tokio::test]
async fn all_nodes_can_move_at_once_even_if_some_have_joined_later() {
    let mut processes = Processes::start(2, SETTINGS).await;
    let http = processes.http[1].clone();
    let revision = async || {
        let response = send(&http, "POST", "/v3/kv/range", &[], r#"{"key": "YQ=="}"#).await.ok();
        let body: serde_json::Value = serde_json::from_str(&response.text()).unwrap();
        assert_eq!(body["count"], "1");
        body["header"]["revision"].as_str().unwrap().parse::<u64>().unwrap()
    };
    send(&http, "PUT", "/kv/a", &[], "1").await.ok();
    let before = revision().await;
    for index in 0..2 {
        processes.kill(index);
        processes.raft[index] = free_address();
    }
    for index in 0..2 {
        processes.write_config(index, 1);
        processes.spawn(index);
    }
    wait_for_notice(&http, "what `kv recover` makes").await;
    let root = processes.dir.path().to_path_buf();
    let [first, second, backup] =
        ["old/node1", "old/node2", "backup"].map(|it| root.join(it).to_str().unwrap().to_string());
    processes.kill(0);
    processes.kill(1);
    std::fs::rename(root.join("data"), root.join("old")).unwrap();
    run("", &["recover", &first, &backup]).fails(5, "not a quorum");
    assert_eq!(run("", &["recover", &first, &second, &backup]).code, 0);
    processes.spawn_all();
    assert_eq!(run(&http, &["bootstrap", "--from", &backup]).code, 0, "{}", processes.logs());
    processes.wait_until_writable(1).await;
    assert!(revision().await > before + 1_000_000, "the revision jumps, as after a restore");
}

/// Runs `kv members` at the first node.
async fn change_members(processes: &Processes, arguments: &[&str]) {
    processes.wait_until_writable(0).await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv"));
    command.arg("members").args(arguments).env("KV_NODES", &processes.http[0]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}\n{}", processes.logs());
}

async fn wait_for_notice(http: &str, notice: &str) {
    eventually("the notice", async || {
        let response = try_send(http, "GET", "/readyz", &[], "", CALL_TIMEOUT).await;
        response.is_ok_and(|response| response.text().contains(notice))
    })
    .await;
}

/// Restarts a node with an empty disk, and waits until it tells the operator what to do.
async fn wipe(processes: &mut Processes, index: usize, notice: &str) {
    processes.kill(index);
    let name = format!("node{}", index + 1);
    std::fs::remove_dir_all(processes.dir.path().join("data").join(name)).unwrap();
    processes.spawn(index);
    let http = &processes.http[index];
    wait_for_notice(http, notice).await;
    assert_eq!(send(http, "GET", "/kv/ready?consistency=stale", &[], "").await.status, 503);
}

#[tokio::test]
async fn a_node_that_has_lost_its_disk_serves_nothing_until_it_is_added() {
    let mut processes = Processes::start(3, SETTINGS).await;
    for change in [&["add", "node3"][..], &["replace", "node3", "node3"]] {
        processes.wait_until_writable(2).await;
        wipe(&mut processes, 2, "run `kv members add node3").await;
        change_members(&processes, change).await;
    }
    // From here on, there is no quorum without this node.
    processes.kill(1);
    processes.wait_until_writable(2).await;
}

#[tokio::test]
async fn a_former_single_node_does_not_start_a_second_cluster() {
    let mut processes = Processes::prepare(2, SETTINGS);
    for index in 0..2 {
        processes.write_config(index, 1);
        processes.spawn(index);
    }
    run(&processes.http[0], &["bootstrap"]).prints("the cluster is running\n");
    change_members(&processes, &["add", "node2", "--id", "2", "--raft", &processes.raft[1]]).await;
    wipe(&mut processes, 0, "is empty").await;
}
