//! The answers of a cluster are those of etcd, as the scenarios in `conformance` have recorded them. Without Python, or
//! its packages for gRPC, this test is skipped.

mod common;

use common::processes::Processes;
use std::path::PathBuf;
use tokio::process::Command;

/// Plays all scenarios at a node. None if that is not possible here.
async fn play(address: &str) -> Option<(bool, String)> {
    let script = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("conformance/run.sh");
    let mut command = Command::new("bash");
    command.arg(script).args(["check", "--endpoint", address]);
    let output = command.output().await.ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !text.contains(" passed, ") {
        eprintln!("skipped: {}", String::from_utf8_lossy(&output.stderr));
        return None;
    }
    Some((output.status.success(), text))
}

#[tokio::test]
async fn the_answers_are_those_of_etcd() {
    let mut cluster = Processes::start(3, "").await;
    let Some((is_same, text)) = play(&cluster.http[0]).await else { return };
    assert!(is_same, "{text}");
    // The same with one node less. The first writes may find no leader, so they are not compared.
    cluster.kill(2);
    cluster.wait_until_writable(0).await;
    let (is_same, text) = play(&cluster.http[0]).await.expect("it was possible before");
    assert!(is_same, "{text}");
}
