//! Data directories and backups that this release and earlier ones have written.

use crate::support::start_for_fixtures;
use little_raft_methods::{Replicated, StoreResult, replicated};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use test_support::fixtures;

/// The program that wrote the fixtures, which is why it must never change.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Diary {
    lines: Vec<String>,
}

#[replicated(version = 2, migrate = Self::migrate)]
impl Diary {
    pub fn add(&mut self, line: &str) -> usize {
        self.lines.push(line.into());
        self.lines.len()
    }

    fn migrate(&mut self, _version: u32) -> StoreResult<()> {
        self.lines.push("migrated".into());
        Ok(())
    }
}

/// Adds a line with itself as the key, so a state that remembers the key does not add it again.
fn add_once(node: &Replicated<Diary>, line: &str) -> usize {
    node.client().with_key(line, Duration::from_secs(3600)).add(line).wait().unwrap()
}

fn write(dir: &Path) {
    let node = start_for_fixtures(&dir.join("data"), None);
    add_once(&node, "old");
    node.handle().write_backup(dir.join("backup")).unwrap();
    // A clean stop would take a snapshot, and then nobody would have to read the log.
    std::mem::forget(node);
}

#[test]
fn the_directory_and_the_backup_of_every_release_can_be_used() {
    for dir in fixtures("methods", write) {
        let path = |name| dir.path().join(name);
        let restarted = start_for_fixtures(&path("data"), None);
        let restored = start_for_fixtures(&path("restored"), Some(&path("backup")));
        for node in [restarted, restored] {
            assert_eq!(["new", "old"].map(|line| add_once(&node, line)), [3, 2]);
        }
    }
}
