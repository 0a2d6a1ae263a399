//! Causes the failures of `docs/runbook.md`, and runs its commands.

use crate::program::{QueueClient, Shell, client, wait_for};
use little_raft_node::{CallError, Connect, NodeID};
use std::fs::{self, File};
use std::time::Duration;
use test_support::free_address;

const RUNBOOK: &str = include_str!("../../docs/runbook.md");
const JOBS: u64 = 50;

struct Cluster {
    shell: Shell,
    addresses: Vec<String>,
    queue: QueueClient,
}

impl Cluster {
    /// Three nodes that have all jobs.
    fn new() -> Cluster {
        let addresses: Vec<_> = (0..3).map(|_| free_address()).collect();
        let nodes: Vec<_> = (1..).zip(&addresses).map(|(id, at)| format!("{id}={at}")).collect();
        let mut shell = Shell::new();
        shell.set("nodes", nodes.join(","));
        shell.set("address3", &addresses[2]);
        shell.set("RAFT_STUCK_AFTER", 2);
        let cluster = Cluster { shell, queue: client(addresses.clone()), addresses };
        cluster.start(&[1, 2, 3]);
        cluster.shell.run("./queue bootstrap --nodes $nodes");
        for job in 0..JOBS {
            cluster.queue.push(job).wait().unwrap();
        }
        cluster.wait_until_applied();
        cluster
    }

    fn start(&self, ids: &[usize]) {
        for id in ids {
            self.shell.run(&format!("./queue --id {id} --data data/{id} --nodes $nodes &"));
        }
    }

    fn wait_until_applied(&self) {
        let status = || self.queue.client().status().wait().unwrap();
        let index = status().best().unwrap().committed;
        wait_for("all nodes have applied everything", || {
            status().nodes.values().filter(|node| node.applied >= index).count() == 3
        });
    }

    /// Runs the commands in a section, and returns their output.
    fn follow(&self, heading: &str) -> String {
        let mut sections = RUNBOOK.split("\n## ");
        let section = sections.find(|section| section.starts_with(heading)).unwrap();
        let commands: Vec<_> = section.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
        assert!(!commands.is_empty());
        commands.iter().map(|command| self.shell.run(command)).collect()
    }

    fn assert_has_jobs(&self, count: u64) {
        let queue = client(self.addresses.clone());
        assert_eq!(queue.jobs().wait(), Ok((0..count).collect()));
        self.shell.run("./queue wait 90 --nodes $nodes");
    }
}

#[test]
fn full_disks_under_a_method_stop_all_nodes_and_lose_nothing() {
    let cluster = Cluster::new();
    cluster.shell.run("touch full.1 full.2 full.3");
    let call = cluster.queue.push(JOBS);
    // The last node may not learn that the call is committed.
    wait_for("two nodes stop", || (1..=3).filter(|id| cluster.shell.is_running(*id)).count() < 2);
    let logs: String = (1..=3).map(|id| cluster.shell.log(id)).collect();
    assert!(logs.contains("this machine failed in `push` at log index"), "{logs}");
    for id in 1..=3 {
        cluster.shell.kill(id);
    }
    cluster.shell.run("rm full.*");
    cluster.start(&[1, 2]);
    cluster.follow("Restart a node");
    assert_eq!(call.wait(), Ok(JOBS as usize + 1));
    cluster.assert_has_jobs(JOBS + 1);
}

#[test]
fn a_node_whose_wal_was_cut_short_does_not_start_and_is_replaced() {
    let cluster = Cluster::new();
    cluster.shell.run("kill $(cat pid.3)");
    cluster.shell.wait_for_end(3, "");
    let segment = cluster.shell.path("data/3/log/000000000001.segment");
    File::options().write(true).open(segment).unwrap().set_len(4096 + 100).unwrap();
    let report = cluster.shell.try_run("./queue inspect data/3").unwrap_err();
    assert!(report.contains("its log was cut short"), "{report}");
    cluster.start(&[3]);
    cluster.shell.wait_for_end(3, "is missing entry");
    assert!(cluster.shell.log(3).contains("has a torn write at byte"));
    cluster.follow("Replace a replica");
    cluster.shell.run("./queue make-leader 3 --nodes $nodes");
    cluster.assert_has_jobs(JOBS);
    assert!(cluster.follow("Move the leadership").contains("node 2 is the leader"));
}

#[test]
fn one_directory_is_enough_when_two_are_lost() {
    let cluster = Cluster::new();
    let error = cluster.shell.try_run("./queue inspect data/1").unwrap_err();
    assert!(error.contains("is in use"), "{error}");
    for id in 1..=3 {
        cluster.shell.kill(id);
    }
    // As after a power loss, the node does not know how much of its log is committed.
    cluster.shell.run("rm -r data/2 data/3 data/1/commit");
    cluster.start(&[1]);
    wait_for("a backup is refused", || {
        let backup = cluster.shell.try_run("./queue backup old.backup --nodes $nodes");
        backup.unwrap_err().contains("run `recover`")
    });
    cluster.shell.kill(1);
    cluster.shell.run("rm -f data/1/commit; cp -r data/1 before");
    let output = cluster.follow("A new cluster from one directory");
    assert!(output.contains("may not have been committed"), "{output}");
    cluster.assert_has_jobs(JOBS);
    cluster.shell.run("diff -r before data.old/1");
    assert!(cluster.shell.run("./queue inspect rescue.backup").contains("an intact backup"));
    cluster.shell.run("printf X | dd of=rescue.backup bs=1 seek=60 conv=notrunc");
    let error = cluster.shell.try_run("./queue inspect rescue.backup").unwrap_err();
    assert!(error.contains("is corrupt or incomplete"), "{error}");
}

#[test]
fn all_nodes_get_new_addresses_and_keep_their_data() {
    let mut cluster = Cluster::new();
    for id in 1..=3 {
        cluster.shell.kill(id);
    }
    cluster.addresses = (0..3).map(|_| free_address()).collect();
    let nodes: Vec<_> =
        (1..).zip(&cluster.addresses).map(|(id, at)| format!("{id}={at}")).collect();
    cluster.shell.set("nodes", nodes.join(","));
    cluster.follow("New addresses for a quorum");
    cluster.assert_has_jobs(JOBS);
}

#[test]
fn after_a_divergence_the_operator_goes_on_with_the_directory_that_is_trusted() {
    let cluster = Cluster::new();
    cluster.shell.run("touch wrong.2 wrong.3");
    cluster.queue.push(JOBS).wait().unwrap();
    cluster.shell.wait_for_end(1, "`push` returned a different result");
    cluster.shell.kill(2);
    cluster.shell.kill(3);
    cluster.shell.run("rm wrong.*");
    cluster.follow("A new cluster from one directory");
    cluster.assert_has_jobs(JOBS + 1);
}

#[test]
fn a_stuck_read_is_named_and_does_not_stop_the_cluster() {
    let mut cluster = Cluster::new();
    cluster.shell.run("./queue make-leader 3 --nodes $nodes");
    let Err(CallError::NotDone(reason)) = cluster.queue.endless().wait() else { panic!() };
    assert!(reason.contains("`endless` at log index"), "{reason}");
    cluster.queue.push(JOBS).wait().unwrap();
    for probe in ["health", "health --live", "wait 0"] {
        let error = cluster.shell.try_run(&format!("./queue {probe} --nodes $address3"));
        assert!(error.unwrap_err().contains("node 3 is stuck in `endless`"));
    }
    assert!(cluster.shell.log(3).contains("`endless` at log index"));
    cluster.shell.set("pid3", cluster.shell.pid(3).unwrap());
    cluster.follow("A call that is stuck");
    cluster.shell.wait_for_end(3, "");
    cluster.follow("Restart a node");
    cluster.assert_has_jobs(JOBS + 1);
}

#[test]
fn a_call_that_kills_every_node_is_named_and_left_out() {
    let mut cluster = Cluster::new();
    cluster.shell.run("./queue make-leader 1 --nodes $nodes");
    let call = cluster.queue.with_timeout(Duration::from_secs(2)).deadly();
    assert_eq!(call.wait(), Err(CallError::Unknown));
    // The runbook says to stop the client. Otherwise it would send the call to the new cluster too.
    drop(call);
    cluster.shell.wait_for_end(1, "");
    cluster.shell.kill(2);
    cluster.shell.kill(3);
    let report = cluster.shell.run("./queue inspect data/1");
    let (_, index) = report.split_once("died while running `deadly` at log index ").unwrap();
    cluster.shell.set("index", index.lines().next().unwrap());
    let error = cluster.shell.try_run("./queue recover data/1 less.backup --before 2").unwrap_err();
    assert!(error.contains("would lose acknowledged writes"), "{error}");
    cluster.follow("A call that kills every node");
    cluster.assert_has_jobs(JOBS);

    for id in 1..=3 {
        cluster.shell.kill(id);
    }
    cluster.shell.run("./queue --id 1 --data data.old/1 --nodes $nodes &");
    let warning = "the previous process died while running `deadly` at log index";
    wait_for("the next start names it", || cluster.shell.log(1).contains(warning));
}

#[test]
fn a_removal_that_would_cost_the_quorum_is_refused_and_never_happens() {
    let cluster = Cluster::new();
    cluster.shell.kill(3);
    cluster.queue.push(JOBS).wait().unwrap();
    let error = cluster.shell.try_run("./queue remove 2 --nodes $nodes").unwrap_err();
    assert!(
        error.contains("was not done") && error.contains("while {3} cannot be reached"),
        "{error}"
    );
    let error = cluster.shell.try_run("./queue make-leader 3 --nodes $nodes").unwrap_err();
    assert!(error.contains("node 3 cannot be reached"), "{error}");
    cluster.shell.run("./queue remove 3 --nodes $nodes");
    cluster.assert_has_jobs(JOBS + 1);
    assert_eq!(
        cluster.queue.client().status().wait().unwrap().best().unwrap().voters(),
        [1, 2].map(NodeID)
    );
}

#[test]
fn the_runbook_has_each_kind_of_error_and_each_of_its_commands_is_run() {
    let source = fs::read_to_string("logic/src/error.rs").unwrap();
    let (_, kinds) = source.split_once("pub enum ErrorKind {").unwrap();
    let lines = kinds.lines().take_while(|line| *line != "}").map(str::trim);
    for kind in lines.filter_map(|line| line.strip_suffix(',')).filter(|it| !it.starts_with('/')) {
        let kind = kind.split('(').next().unwrap();
        assert!(RUNBOOK.contains(&format!("`{kind}`")), "{kind}");
    }
    for section in RUNBOOK.split("\n## ").filter(|section| section.contains("\n$ ")) {
        let heading = section.lines().next().unwrap();
        assert!(include_str!("runbook.rs").contains(&format!("follow({heading:?})")), "{heading}");
    }
}
