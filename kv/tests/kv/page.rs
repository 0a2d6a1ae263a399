//! Loads the status page in a browser. The test is skipped if Chromium is missing.

use crate::common::{Cluster, eventually};
use std::process::Stdio;
use tokio::process::Command;

/// The page as the browser shows it after a few seconds.
async fn show(address: &str) -> Option<String> {
    let profile = tempfile::tempdir().unwrap();
    let mut command = Command::new("chromium");
    command.args(["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"]);
    command.args([
        "--no-first-run",
        "--disable-background-networking",
        "--virtual-time-budget=4000",
    ]);
    command.arg(format!("--user-data-dir={}", profile.path().display()));
    command.args(["--dump-dom", &format!("http://{address}/")]);
    let output = command.stderr(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(crate::common::TIMEOUT, output)
        .await
        .expect("it ends in time")
        .ok()?;
    Some(String::from_utf8(output.stdout).unwrap())
}

#[tokio::test]
async fn the_page_shows_nodes_and_keys_and_warns() {
    let mut cluster = Cluster::start(3).await;
    cluster.put(0, "/kv/fruit", "<b>apple</b>").await.ok();
    let Some(page) = show(cluster.address(0)).await else {
        return test_support::skip("there is no Chromium on the PATH");
    };
    for text in [
        "is the leader, and 3 of 3 voters are up.",
        "node1",
        "node2",
        "node3",
        "fruit",
        "&lt;b&gt;apple&lt;/b&gt;",
    ] {
        assert!(page.contains(text), "{text} is missing in {page}");
    }
    let leader = cluster.leader().await;
    cluster.kill((leader + 1) % 3).await;
    eventually("a warning", async || {
        let page = show(cluster.address(leader)).await.unwrap();
        page.contains("2 of 3 voters are up: one more failure stops writes.")
    })
    .await;
    cluster.end().await;
}
