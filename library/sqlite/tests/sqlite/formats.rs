//! Data directories and backups that this release and earlier ones have written.

use crate::support::start_for_fixtures;
use little_raft_methods::macros::Durable;
use little_raft_methods::{Replicated, replicated};
use little_raft_sqlite::rusqlite::Connection;
use little_raft_sqlite::{Database, Result};
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use test_support::fixtures;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The program that wrote the fixtures, which is why it must never change.
pub struct Diary {
    db: Database,
}

#[replicated(sqlite = ["CREATE TABLE lines (id INTEGER PRIMARY KEY, line TEXT)"])]
impl Diary {
    pub fn add(&mut self, line: &str) -> Result<i64> {
        self.db.execute("INSERT INTO lines (line) VALUES (?)", [line])?;
        Ok(self.db.last_insert_rowid())
    }
}

/// Adds a line with itself as the key, so a state that remembers the key does not add it again.
fn add_once(node: &Replicated<Diary>, line: &str) -> i64 {
    node.client().with_key(line, DAY).add(line).wait().unwrap().unwrap()
}

/// Taking the backup makes a checkpoint, so the database has the node's records too.
fn write(dir: &Path) {
    let node = start_for_fixtures(&dir.join("data"), None);
    add_once(&node, "old");
    node.handle().write_backup(dir.join("backup")).unwrap();
}

#[test]
fn the_directory_and_the_backup_of_every_release_can_be_used() {
    for dir in fixtures("sqlite", write) {
        let path = |name| dir.path().join(name);
        let restarted = start_for_fixtures(&path("data"), None);
        let restored = start_for_fixtures(&path("restored"), Some(&path("backup")));
        for node in [restarted, restored] {
            assert_eq!(["new", "old"].map(|line| add_once(&node, line)), [2, 1]);
        }
    }
}

#[test]
fn tables_of_a_newer_format_are_refused() {
    let dir = TempDir::new().unwrap();
    <Diary as Durable>::open(dir.path()).unwrap();
    let database = Connection::open(dir.path().join("db.sqlite")).unwrap();
    database.execute("UPDATE little_raft_state SET format = 3", []).unwrap();
    let error = <Diary as Durable>::open(dir.path()).err().unwrap().to_string();
    assert!(error.contains("format version 3"), "{error}");
}
