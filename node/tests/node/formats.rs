//! Data directories and backups that this release and earlier ones have written.

use crate::support::{restore, wait_for};
use little_raft_node::testing::NodeBuilderExt;
use little_raft_node::{Connect, Node, NodeBuilder, replicated};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use test_support::fixtures;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The program that wrote the fixtures, which is why it must never change.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Diary {
    lines: Vec<String>,
}

#[replicated]
impl Diary {
    pub fn add(&mut self, line: &str) -> usize {
        self.lines.push(line.into());
        self.lines.len()
    }

    pub fn text(&self) -> String {
        self.lines.join(" ")
    }
}

/// The clock stands still, or the idempotency keys in the fixtures would expire.
fn frozen_clock() -> SystemTime {
    UNIX_EPOCH + 20_000 * DAY
}

fn builder(dir: &Path) -> NodeBuilder<Diary> {
    Node::open(dir).member(1, [(1, "127.0.0.1:0")]).clock(frozen_clock)
}

/// Adds a line with itself as the key, so a state that remembers the key does not add it again.
fn add_once(node: &Node<Diary>, line: &str) -> usize {
    node.client().with_key(line, DAY).add(line).wait().unwrap()
}

/// Writes a backup, and the directory of a cluster that was restored from it. That directory has
/// both a snapshot and entries after it.
fn write(dir: &Path) {
    let scratch = tempfile::tempdir().unwrap();
    let first = builder(scratch.path()).bootstrap().start().unwrap();
    add_once(&first, "snapshot");
    first.backup(dir.join("backup")).unwrap();
    let second = builder(&dir.join("data")).start().unwrap();
    restore(&second, dir.join("backup")).unwrap();
    add_once(&second, "log");
    wait_for("the commit position", || fs::read(dir.join("data/commit")).ok());
    second.stop().unwrap();
}

#[test]
fn a_node_starts_with_the_directory_of_every_release() {
    for dir in fixtures("node", write) {
        let node = builder(&dir.path().join("data")).start().unwrap();
        assert_eq!(["snapshot", "log", "new"].map(|line| add_once(&node, line)), [1, 2, 3]);
        assert_eq!(node.client().text().wait().unwrap(), "snapshot log new");
    }
}

#[test]
fn a_cluster_is_restored_from_the_backup_of_every_release() {
    for dir in fixtures("node", write) {
        let node = builder(&dir.path().join("restored")).start().unwrap();
        restore(&node, dir.path().join("backup")).unwrap();
        assert_eq!(["snapshot", "new"].map(|line| add_once(&node, line)), [1, 2]);
        assert_eq!(node.client().text().wait().unwrap(), "snapshot new");
    }
}
