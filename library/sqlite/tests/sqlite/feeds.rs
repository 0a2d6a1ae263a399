//! A feed in a table gives its readers each event once, or says why it cannot.

use crate::support::start_for_fixtures;
use little_raft_methods::testing::TestCluster;
use little_raft_methods::{CallError, Cursor, Error, Replicated, replicated};
use little_raft_sqlite::{Database, Feed, Result};
use std::fs;
use std::path::Path;
use std::time::Duration;
use test_support::fixtures;

const NUMBERS: Feed<u64> = Feed::new("Numbers");
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Numbers {
    db: Database,
}

#[replicated(sqlite = ["PRAGMA little_raft_feed = Numbers"])]
impl Numbers {
    pub fn push(&mut self, count: u64, kept: u64) -> Result<()> {
        for _ in 0..count {
            let number = NUMBERS.end(&self.db)?;
            NUMBERS.push(&mut self.db, number)?;
        }
        NUMBERS.keep_last(&mut self.db, kept)
    }

    pub fn push_and_run(&mut self, sql: &str) -> Result<usize> {
        self.push(1, u64::MAX)?;
        self.db.execute(sql, [])
    }
}

fn events(node: &Replicated<Numbers>, from: u64) -> Result<Vec<u64>, CallError> {
    Ok(NUMBERS.follow(node, node.cursor_at(from)?, 3, PATIENCE).wait()?.events)
}

fn trimmed(node: &Replicated<Numbers>, oldest: u64) -> Result<Vec<u64>, CallError> {
    Err(Error::Trimmed { oldest: node.cursor_at(oldest)? }.into())
}

#[test]
fn a_reader_goes_on_after_restarts_and_an_empty_feed_keeps_its_numbers() -> Result<(), CallError> {
    let mut cluster = TestCluster::<Numbers>::new(3);
    let waiting = NUMBERS.follow(cluster.node(1), Cursor::default(), 3, PATIENCE);
    let waiting = std::thread::spawn(|| waiting.wait());
    cluster.client()?.push(5, 100).wait()?.unwrap();
    let first = waiting.join().unwrap()?;
    assert_eq!(first.events, [0, 1, 2]);
    cluster.restart_all();
    assert_eq!(NUMBERS.follow(cluster.node(2), first.next, 3, PATIENCE).wait()?.events, [3, 4]);

    let node = cluster.node(3);
    node.client().push(0, 0).wait()?.unwrap();
    assert_eq!(events(node, 3), trimmed(node, 5));
    assert_eq!(
        NUMBERS.follow(node, node.cursor_at(u64::MAX)?, usize::MAX, Duration::ZERO).wait()?.events,
        [0; 0]
    );
    node.client().push(1, 100).wait()?.unwrap();
    assert_eq!(events(node, 5)?, [5]);
    Ok(())
}

#[test]
fn no_statement_makes_a_reader_miss_an_event_in_silence() -> Result<(), CallError> {
    let cluster = TestCluster::<Numbers>::new(1);
    let node = cluster.node(1);
    let run = |sql| node.client().push_and_run(sql).wait().unwrap();
    node.client().push(4, 100).wait()?.unwrap();
    for sql in ["UPDATE numbers SET event = 7", "REPLACE INTO numbers VALUES (1, 7)"] {
        assert!(run(sql).unwrap_err().to_string().contains("a feed"));
    }
    assert_eq!(run("DELETE FROM numbers WHERE event = 2"), Ok(1));
    assert_eq!(events(node, 0)?, [0, 1]);
    assert_eq!(events(node, 2), trimmed(node, 3));
    assert_eq!(events(node, 3)?, [3, 4]);

    assert_eq!(run("INSERT INTO numbers (event) VALUES (NULL)"), Ok(1));
    assert_eq!(events(node, 4)?, [4, 5]);
    assert!(events(node, 6).unwrap_err().to_string().contains("cursor_at(7)"));

    let unknown = Feed::<u64>::new("other").follow(node, Cursor::default(), 1, PATIENCE).wait();
    assert!(matches!(unknown, Err(CallError::Invalid(text)) if text.contains("no such table")));
    Ok(())
}

#[test]
fn the_feed_of_every_release_goes_on_and_has_the_table_that_we_would_create() {
    let write = |dir: &Path| {
        let node = start_for_fixtures::<Numbers>(&dir.join("data"), None);
        node.client().push(4, 2).wait().unwrap().unwrap();
        fs::write(dir.join("cursor"), node.cursor_at(3).unwrap().to_string()).unwrap();
    };
    let schema = |node: &Replicated<Numbers>| {
        let query = "SELECT sql FROM sqlite_schema WHERE tbl_name = 'numbers' ORDER BY name";
        node.query(query).wait().unwrap().rows
    };
    let new = TestCluster::<Numbers>::new(1);
    for dir in fixtures("sqlite-feed", write) {
        let node = start_for_fixtures::<Numbers>(&dir.path().join("data"), None);
        node.client().push(1, 100).wait().unwrap().unwrap();
        let cursor = fs::read_to_string(dir.path().join("cursor")).unwrap().parse().unwrap();
        assert_eq!(NUMBERS.follow(&node, cursor, 3, PATIENCE).wait().unwrap().events, [3, 4]);
        assert_eq!((schema(&node).len(), schema(&node)), (3, schema(new.node(1))));
    }
}
