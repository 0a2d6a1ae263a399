//! A forked process inherits its parent's memory, but none of its threads.

use crate::support::{Cluster, TicketsClient};
use fork::{Fork, fork};
use std::env;
use std::process::{self, Command};

#[test]
fn a_process_that_was_forked_has_a_thread_of_its_own() {
    let cluster = Cluster::new(1, None);
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", "forking::draw_before_and_after_a_fork", "--ignored", "--nocapture"])
        .env("NODE_ADDRESS", &cluster.addresses[&1])
        .output()
        .unwrap();
    // The output only ends once the child has exited too.
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("the child drew Ok(2)"), "{output:?}");
}

/// Forking is only safe where no other tests are running.
#[test]
#[ignore = "runs in a process of its own"]
fn draw_before_and_after_a_fork() {
    let address = env::var("NODE_ADDRESS").expect("only another test runs this one");
    let parent = TicketsClient::connect([&address]);
    assert_eq!(parent.draw("parent").wait(), Ok(1));
    if let Fork::Child = fork().unwrap() {
        println!("the child drew {:?}", TicketsClient::connect([&address]).draw("child").wait());
        process::exit(0);
    }
}
