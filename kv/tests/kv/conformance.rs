//! Checks that a cluster gives the responses that were recorded from etcd in `conformance`. The
//! test is skipped if Python or its gRPC packages are missing.

use crate::common::processes::Processes;
use std::process::Output;
use tokio::process::Command;

async fn run_script(arguments: &[&str]) -> Option<Output> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/conformance/run.sh");
    Command::new("bash").arg(script).args(arguments).output().await.ok()
}

/// Runs all scenarios against one node.
async fn play(address: &str) {
    let output = run_script(&["check", "--endpoint", address]).await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains(" passed, "), "{text}{errors}");
}

#[tokio::test]
async fn responses_match_those_recorded_from_etcd() {
    if !run_script(&["--help"]).await.is_some_and(|output| output.status.success()) {
        return test_support::skip("conformance/run.sh cannot install its packages");
    }
    let mut cluster = Processes::start(3, "").await;
    cluster.make_first_lead().await;
    play(&cluster.http[0]).await;
    // Run them again at a follower, and kill the leader along the way.
    let follower = cluster.http[1].clone();
    let revision = async || {
        let status =
            crate::common::send(&follower, "POST", "/v3/maintenance/status", &[], "{}").await;
        status.json()["header"]["revision"].as_str().unwrap().parse::<u64>().unwrap()
    };
    let before = revision().await;
    let kill = async {
        crate::common::eventually("the scenarios run", async || revision().await > before + 20)
            .await;
        cluster.kill(0);
    };
    tokio::join!(play(&follower), kill);
}
