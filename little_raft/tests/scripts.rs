//! Runs the scripts in `tests/scripts`. Each one tests a rule of the protocol, by giving commands
//! to a few replicas and listing the expected output.
//!
//! A script consists of blocks that are separated by empty lines. A block has comments (`#`),
//! commands and, after a `---` line, their output. `runner/commands.rs` lists the commands. Every
//! event is also checked against `little_raft_simulator::invariants`.
//!
//! ```text
//! cargo test -p little_raft --test scripts               compares
//! SCRIPT=vote cargo test -p little_raft --test scripts   only scripts with this in their names
//! UPDATE=1 cargo test -p little_raft --test scripts      writes what happens into the scripts
//! ```
//!
//! After an update, read the diff and check that each script still demonstrates the rule that its
//! comment names.

mod runner;

use little_raft::raft::Raft;
use little_raft::{Body, Message, ReadState, Role, Snapshot};
use little_raft_simulator::ready;
use runner::Cluster;
use std::{collections::BTreeSet, env, fs, panic::*, path::Path, sync::Arc, time::Duration};

/// Runs the commands in a script. Returns the script with their actual output, or `None` if a
/// command panics.
fn run(cluster: &mut Cluster, script: &str) -> Option<String> {
    let mut blocks = Vec::new();
    for block in script.trim_end().split("\n\n") {
        let commands = block.split("\n---").next().unwrap_or_default();
        for command in commands.lines().filter(|line| !line.starts_with('#')) {
            let result = catch_unwind(AssertUnwindSafe(|| cluster.command(command)));
            if result.is_err() {
                eprintln!(
                    "This happened in `{command}`, after:\n{}",
                    cluster.take_output().join("\n")
                );
                return None;
            }
        }
        let mut lines = vec![commands.to_string()];
        let output = cluster.take_output();
        if !output.is_empty() {
            lines.push("---".to_string());
            lines.extend(output);
        }
        blocks.push(lines.join("\n"));
    }
    Some(blocks.join("\n\n") + "\n")
}

/// Compares a script with the actual output, or updates it. Returns true if it passes.
fn check(path: &Path) -> bool {
    let script = fs::read_to_string(path).expect("a script is readable");
    let Some(happened) = run(&mut Cluster::default(), &script) else {
        eprintln!("in {}\n", path.display());
        return false;
    };
    if env::var_os("UPDATE").is_some() {
        fs::write(path, happened).expect("a script is writable");
        return true;
    }
    if happened != script {
        eprintln!("{}: this happens instead:\n\n{happened}", path.display());
    }
    happened == script
}

#[test]
fn scripts() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let wanted = env::var("SCRIPT").unwrap_or_default();
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory).expect("the scripts are there") {
        let path = entry.expect("the directory is readable").path();
        if path.to_string_lossy().contains(&wanted) {
            paths.push(path);
        }
    }
    paths.sort();
    paths.retain(|path| !check(path));
    assert!(paths.is_empty(), "these scripts fail: {paths:#?}");
}

/// Replica 1 in a cluster of three. In a script, every command ends an iteration, but here the test
/// decides when that happens.
struct Iterations {
    raft: Raft<&'static str>,
    now: Duration,
}

impl Iterations {
    /// Creates a replica that has won its pre-vote and just asked for real votes.
    fn candidate() -> Iterations {
        let voters = BTreeSet::from([1, 2, 3]);
        let election = Duration::from_millis(100)..=Duration::from_millis(200);
        let raft = Raft::new(1, voters, "noop", Duration::from_millis(10), election, 7);
        let mut iterations = Iterations { raft, now: Duration::from_millis(500) };
        iterations.end();
        iterations.receive(0, Body::Vote { pre_vote: true });
        iterations.end();
        assert!(matches!(iterations.raft.role, Role::Candidate { pre_vote: false, .. }));
        iterations
    }

    /// Handles a message from replica 2.
    fn receive(&mut self, term: usize, body: Body<&'static str>) {
        self.raft.now = self.now;
        self.raft.step(Message::new(2, 1, term, body));
    }

    fn end(&mut self) {
        self.now += Duration::from_millis(1);
        ready(&mut self.raft, self.now);
        self.raft.persisted();
        while let Some((id, _)) = self.raft.next_to_apply() {
            self.raft.applied = id.index;
        }
    }
}

#[test]
fn a_read_from_before_the_election_waits_for_an_entry_of_the_new_term() {
    let mut iterations = Iterations::candidate();
    let read = iterations.raft.read_index();
    assert_eq!(iterations.raft.read_state(read), Some(ReadState::Abandoned));
    iterations.receive(1, Body::Vote { pre_vote: false });
    iterations.end();
    iterations.end();
    assert_eq!(iterations.raft.leader, Some(1));
    assert_eq!(iterations.raft.read_state(read), None);
    let last = iterations.raft.log.last();
    iterations.receive(
        1,
        Body::AppendResponse { success: true, last, commit: 0, sent_at: iterations.now },
    );
    iterations.end();
    assert_eq!(iterations.raft.read_state(read), Some(ReadState::Ready));
}

#[test]
fn only_responses_to_messages_that_were_sent_confirm_a_read() {
    let mut iterations = Iterations::candidate();
    iterations.receive(1, Body::Vote { pre_vote: false });
    iterations.end();
    let read = iterations.raft.read_index();
    iterations.end();
    let last = iterations.raft.log.last();
    let response = |sent_at| Body::AppendResponse { success: true, last, commit: 0, sent_at };
    iterations.receive(1, response(iterations.now + Duration::from_millis(1)));
    iterations.end();
    assert_eq!(iterations.raft.read_state(read), None);
    iterations.receive(1, response(iterations.now));
    iterations.end();
    assert_eq!(iterations.raft.read_state(read), Some(ReadState::Ready));
}

#[test]
fn only_a_snapshot_of_the_applied_log_is_accepted() {
    let mut iterations = Iterations::candidate();
    iterations.receive(1, Body::Vote { pre_vote: false });
    iterations.end();
    let last = iterations.raft.log.last();
    iterations.receive(
        1,
        Body::AppendResponse { success: true, last, commit: 0, sent_at: iterations.now },
    );
    iterations.end();
    assert_eq!(iterations.raft.applied, 1);
    iterations.raft.propose(Arc::new(vec!["not committed"]));
    let mut compact = |last_included_index, last_included_term| {
        iterations.raft.compact(Snapshot { last_included_index, last_included_term, data: vec![] });
        iterations.raft.log.snapshot_last().index
    };
    assert_eq!(compact(2, 1), 0, "the second entry is not applied");
    assert_eq!(compact(1, 2), 0, "the first entry has another term");
    assert_eq!(compact(1, 1), 1);
    assert_eq!(compact(0, 0), 1, "there is a newer one");
}

#[test]
fn a_term_that_is_very_far_ahead_is_ignored() {
    let mut iterations = Iterations::candidate();
    iterations.receive(usize::MAX / 2, Body::NewerTerm);
    assert_eq!(iterations.raft.term, 1);
    iterations.receive(2, Body::NewerTerm);
    assert_eq!(iterations.raft.term, 2);
}
