//! The story of the README, with real processes.

use std::fs;
use std::path::Path;
use std::process::Command;
use test_support::{Process, free_address, insist};

const PROGRAM: &str = env!("CARGO_BIN_EXE_grpc_store");

/// Starts the replica with this number, counting from 1. The first three are the initial members.
/// The first one creates the cluster, and is never started again.
fn start(dir: &Path, addresses: &[String], number: usize) -> Process {
    let mut command = Command::new(PROGRAM);
    command.arg("serve").arg(dir.join(number.to_string()));
    command.args((number == 1).then_some("--bootstrap"));
    command.arg(&addresses[number - 1]).args(&addresses[..3]);
    Process::spawn(command.env("RUST_LOG", "error"))
}

/// Repeats a command until it succeeds with output that `is_wanted`, and returns that output.
/// Replicas need a moment to start, and a busy machine may cause an election at any time.
fn until(address: &str, words: &[&str], is_wanted: impl Fn(&str) -> bool) -> String {
    insist(|| {
        let output = Command::new(PROGRAM).args(["ask", address]).args(words).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).trim().to_string();
        if output.status.success() && is_wanted(&text) {
            return Ok(text);
        }
        Err((words, output))
    })
}

fn run(address: &str, words: &[&str]) -> String {
    until(address, words, |_| true)
}

#[test]
fn the_data_survives_a_new_member_a_new_leader_a_lost_disk_and_a_crash_of_all_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let addresses: Vec<_> = (0..4).map(|_| free_address()).collect();
    let [one, two, three, four] = &addresses[..] else { unreachable!() };
    let start = |number| start(dir.path(), &addresses, number);
    let replicas = [1, 2, 3, 4].map(start);
    // This takes several gRPC messages between the replicas.
    let large = "0123456789".repeat(10_000);
    run(two, &["put", "large", &large]);
    run(two, &["put", "fruit", "apple"]);
    run(two, &["put", "tea", "green"]);
    assert_eq!(run(three, &["get", "fruit"]), "apple");

    run(one, &["add", four]);
    run(one, &["make-leader", four]);
    until(two, &["status"], |status| status.starts_with(&format!("leader {four},")));
    run(four, &["remove", one]);
    let mut voters = [two, three, four].map(String::as_str);
    voters.sort();
    until(four, &["status"], |status| status.contains(&format!("voters [{}]", voters.join(", "))));
    run(four, &["delete", "tea"]);

    drop(replicas);
    fs::remove_dir_all(dir.path().join("3")).unwrap();
    // Replicas 2 and 4 are only a quorum if they remember that replica 4 has replaced replica 1.
    let [second, _third, _fourth] = [2, 3, 4].map(start);
    run(four, &["add", three]);
    drop(second);
    assert_eq!(run(four, &["get", "fruit"]), "apple");
    assert_eq!(run(four, &["get", "tea"]), "");
    assert!(run(three, &["get", "large"]) == large);
}
