//! Nobody can tell what `random()` and `randomblob()` are going to return.

use crate::support::{Cluster, start_for_fixtures, wait_for};
use little_raft_methods::replicated;
use little_raft_methods::testing::at;
use little_raft_sqlite::{Database, Result};
use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;
use tempfile::TempDir;

const DRAW: &str = "SELECT hex(randomblob(16))";

pub struct Tokens {
    db: Database,
}

#[replicated(sqlite = ["", "CREATE TABLE tokens AS SELECT hex(randomblob(16)) AS token"])]
impl Tokens {
    pub fn issue(&mut self) -> Result<String> {
        let insert = "INSERT INTO tokens VALUES (hex(randomblob(16))) RETURNING token";
        self.db.query_row(insert, [], |row| row.get(0))
    }

    /// Draws a token, and shows it in its error.
    pub fn fail(&mut self) -> Result<String> {
        let token: String = self.db.query_row(DRAW, [], |row| row.get(0))?;
        self.db.query_row(&format!("SELECT t{token}"), [], |row| row.get(0))
    }

    pub fn peek(&self) -> Result<String> {
        self.db.query_row(DRAW, [], |row| row.get(0))
    }

    pub fn all(&self) -> Result<String> {
        self.db.query_row("SELECT group_concat(token) FROM tokens", [], |row| row.get(0))
    }
}

#[test]
fn two_clusters_with_the_same_time_draw_different_tokens_and_no_query_foresees_one() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let mut tokens = BTreeSet::new();
    for dir in &dirs {
        let node = start_for_fixtures::<Tokens>(dir.path(), None);
        let client = node.client();
        let of_migration = client.all().wait().unwrap().unwrap();
        let peeks = [client.peek(), client.peek()].map(|call| call.wait().unwrap().unwrap());
        tokens.extend(peeks);
        tokens.extend([of_migration, client.issue().wait().unwrap().unwrap()]);
    }
    assert_eq!(tokens.len(), 8);
}

#[test]
fn all_nodes_store_the_same_tokens_and_none_that_a_failed_call_has_shown() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all::<Tokens, 2>();
    let client = nodes[0].client();
    client.issue().wait().unwrap().unwrap();
    // Calls that are made together share an entry, and so a seed.
    let calls = Vec::from_iter((0..50).map(|_| (client.fail(), client.issue())));
    for (failed, issued) in calls {
        let error = failed.wait().unwrap().unwrap_err().to_string();
        assert!(!error.contains(&issued.wait().unwrap().unwrap()), "{error}");
    }
    let stored = client.all().wait().unwrap().unwrap();
    let [first, second] = nodes;
    let second = cluster.upgrade::<Tokens, Tokens>(second);
    assert_eq!(wait_for("a read", || second.client().all().wait().ok()).unwrap(), stored);
    drop(first);
}

#[test]
fn a_database_without_a_node_does_not_draw_by_the_time_either() {
    let migrations = &["CREATE TABLE tokens (token)"];
    let issue = || Tokens { db: Database::in_memory(migrations).unwrap() }.issue().unwrap();
    assert_ne!(at(UNIX_EPOCH, issue), at(UNIX_EPOCH, issue));
}
