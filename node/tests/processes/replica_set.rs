//! Replicas that all have the same environment and no arguments, as in a StatefulSet.

use crate::program::{Shell, client, wait_for};
use little_raft_node::Connect;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use test_support::free_address;

/// Stops the writer even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        let StopOnDrop(stop) = self;
        stop.store(true, Ordering::Relaxed);
    }
}

#[test]
fn one_command_line_founds_grows_heals_and_shrinks_a_cluster_while_a_client_writes() {
    let port = free_address().rsplit(':').next().unwrap().to_string();
    let pattern = format!("127.0.1{{}}.1:{port}");
    let mut shell = Shell::new();
    shell.set("RAFT_NODES", &pattern);
    shell.set("RAFT_CLUSTER", "jobs");
    shell.set("RAFT_AUTO_JOIN", true);
    let start = |id| shell.run(&format!("HOSTNAME=queue-{id} RAFT_DATA=data/{id} ./queue &"));
    let queue = client((0..3).map(|id| pattern.replace("{}", &id.to_string())));
    let written = AtomicU64::new(0);
    let wait_for_voters = |voters: &[u64]| {
        let goal = written.load(Ordering::Relaxed) + 20;
        wait_for(&format!("the voters {voters:?}"), || {
            let status = queue.client().status().wait().unwrap();
            let is_complete = status.best().is_some_and(|best| {
                best.voters().into_iter().map(u64::from).eq(voters.iter().copied())
            });
            is_complete && status.is_ready() && written.load(Ordering::Relaxed) > goal
        });
    };
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                queue.push(written.load(Ordering::Relaxed)).wait().unwrap();
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        for id in 0..3 {
            start(id);
        }
        shell.run("./queue bootstrap");
        wait_for_voters(&[0, 1, 2]);
        start(3);
        start(4);
        wait_for_voters(&[0, 1, 2, 3, 4]);
        // The first founder, and one that has joined, lose their volumes at once.
        for id in [0, 4] {
            shell.kill(id);
            shell.run(&format!("rm -r data/{id}"));
        }
        start(0);
        start(4);
        wait_for_voters(&[0, 1, 2, 3, 4]);
        shell.run("./queue remove 4 3");
        // A node that was removed does not come back, not even after a restart.
        shell.kill(4);
        start(4);
        wait_for("node 4 runs again", || shell.log(4).matches("listening on").count() == 3);
        wait_for_voters(&[0, 1, 2]);
    });
    assert_eq!(queue.jobs().wait(), Ok((0..written.load(Ordering::Relaxed)).collect()));
}

#[test]
fn a_set_that_loses_all_its_volumes_is_not_ready_until_it_is_restored() {
    let port = free_address().rsplit(':').next().unwrap().to_string();
    let address = |id: usize| format!("127.0.1{id}.1:{port}");
    let mut shell = Shell::new();
    shell.set("RAFT_NODES", format!("127.0.1{{}}.1:{port}"));
    shell.set("RAFT_CLUSTER", "jobs");
    shell.set("RAFT_AUTO_JOIN", true);
    let start = |id| shell.run(&format!("HOSTNAME=queue-{id} RAFT_DATA=data/{id} ./queue &"));
    let queue = client((0..3).map(address));
    start(0);
    shell.run("./queue bootstrap 0");
    queue.push(7).wait().unwrap();
    shell.run("./queue backup latest.backup");
    shell.kill(0);
    shell.run("rm -r data; head -c 60 latest.backup > cut.backup");

    start(0);
    start(1);
    wait_for("node 0 is live", || shell.try_run("./queue health --live").is_ok());
    let refusal = |line: &str| shell.try_run(line).unwrap_err();
    assert!(refusal("./queue health").contains("run `bootstrap` once"));
    assert!(refusal("./queue bootstrap --from latest.backup").contains("node 2 cannot be reached"));
    assert!(refusal("./queue bootstrap --from cut.backup").contains("corrupt or incomplete"));
    start(2);
    // The file is needed in one place only, and any node will do.
    shell.run(&format!("./queue bootstrap --from latest.backup --nodes {}", address(1)));
    assert_eq!(queue.jobs().wait(), Ok(vec![7]));
    queue.push(8).wait().unwrap();
    assert!(refusal("./queue bootstrap --from latest.backup").contains("already belongs"));

    shell.run("./queue backup latest.backup");
    for id in 0..3 {
        shell.kill(id);
        start(id);
    }
    shell.run("./queue wait 90");
    assert_eq!(queue.jobs().wait(), Ok(vec![7, 8]));
}

#[test]
fn wrong_arguments_get_a_clear_error_and_leave_nothing() {
    let shell = Shell::new();
    let set = "--data data --nodes 127.0.0.1:700{}";
    for (line, expected) in [
        (format!("HOSTNAME=queue ./queue {set}"), "\"queue\" does not end with a number"),
        (format!("HOSTNAME=queue-1 ./queue {set} --auto-join"), "needs the name of the cluster"),
        (format!("./queue {set} --memory-budget lots"), "expected a number of megabytes"),
        ("./queue --data data --id 1 --nodes 1=no-port".into(), "cannot listen on no-port"),
    ] {
        let error = shell.try_run(&line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
        assert!(!shell.path("data").exists());
    }
    assert!(shell.run("./queue recover --help").contains("--before <INDEX>"));
}
