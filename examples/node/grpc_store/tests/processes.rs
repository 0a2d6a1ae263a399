//! The story of the README, with real processes.

use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use test_support::free_address;

const PROGRAM: &str = env!("CARGO_BIN_EXE_grpc_store");

/// A node, which is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts node `id`. The first three addresses are those of the founders.
fn start(dir: &Path, addresses: &[String], id: usize) -> Process {
    let mut command = Command::new(PROGRAM);
    command.args([&addresses[id - 1], "serve", &id.to_string()]).arg(dir.join(id.to_string()));
    for other in (1..=3).filter(|other| *other != id) {
        command.arg(format!("{other}={}", addresses[other - 1]));
    }
    Process(command.env("RUST_LOG", "error").spawn().unwrap())
}

/// Repeats a command until it succeeds with output that `is_wanted`, and returns that output. Nodes
/// need a moment to start, and a busy machine may cause an election at any time.
fn until(address: &str, words: &[&str], is_wanted: impl Fn(&str) -> bool) -> String {
    let began = Instant::now();
    loop {
        let output = Command::new(PROGRAM).arg(address).args(words).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).trim().to_string();
        if output.status.success() && is_wanted(&text) {
            return text;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "{words:?}: {output:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn run(address: &str, words: &[&str]) -> String {
    until(address, words, |_| true)
}

#[test]
fn the_data_survives_a_new_member_a_new_leader_and_a_crash_of_all_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let addresses: Vec<_> = (0..4).map(|_| free_address()).collect();
    let [one, two, three, four] = &addresses[..] else { unreachable!() };
    let start = |id| start(dir.path(), &addresses, id);
    let nodes = [1, 2, 3, 4].map(start);
    for address in [two, three] {
        run(address, &["status"]);
    }
    run(one, &["bootstrap"]);
    // This takes several gRPC messages between the nodes.
    let large = "0123456789".repeat(10_000);
    run(two, &["put", "large", &large]);
    run(two, &["put", "fruit", "apple"]);
    run(two, &["put", "tea", "green"]);
    assert_eq!(run(three, &["get", "fruit"]), "apple");

    run(one, &["add", "4", four]);
    run(one, &["make-leader", "4"]);
    let leads = |line: &str| line.starts_with('4') && line.ends_with("leader");
    until(two, &["status"], |table| table.lines().any(leads));
    run(four, &["remove", "1"]);
    until(four, &["status"], |table| !table.contains(one));
    run(four, &["delete", "tea"]);

    drop(nodes);
    // These two are only a quorum if the cluster remembers that node 4 has replaced node 1.
    let _nodes = [2, 4].map(start);
    assert_eq!(run(four, &["get", "fruit"]), "apple");
    assert_eq!(run(four, &["get", "tea"]), "");
    assert!(run(two, &["get", "large"]) == large);
}
