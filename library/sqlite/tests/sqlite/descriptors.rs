//! A burst of clients has taken all file descriptors of the process.

use crate::support::Cluster;
use little_raft_cluster::backup;
use little_raft_methods::{Error, ServiceStore, replicated};
use little_raft_sqlite::{Database, Result};
use std::fs::File;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{iter, thread};
use test_support::{is_alone, wait_until};

static CLIENTS: Mutex<Vec<File>> = Mutex::new(Vec::new());

fn take_all_descriptors() {
    CLIENTS.lock().unwrap().extend(iter::from_fn(|| File::open("/dev/null").ok()));
}

struct Blobs {
    db: Database,
}

#[replicated(sqlite = ["CREATE TABLE t (a, writes); INSERT INTO t VALUES (zeroblob(200000), 0)"])]
impl Blobs {
    /// SQLite needs a temporary file to be able to undo a change of this size.
    pub fn overwrite_in_a_burst(&mut self) -> Result<usize> {
        take_all_descriptors();
        self.db.execute("UPDATE t SET a = randomblob(length(a)), writes = writes + 1", [])
    }

    pub fn writes(&self) -> Result<u32> {
        self.db.query_row("SELECT writes FROM t", [], |row| row.get(0))
    }
}

/// Writes until a call has to wait, and returns the number of calls. A call gets through if another
/// thread closes a file at the right moment, as a snapshot does.
fn write_until_one_waits(blobs: &BlobsClient) -> u32 {
    wait_until("the first read", || blobs.writes().wait().is_ok());
    let mut calls = 0;
    wait_until("a write that waits", || {
        calls += 1;
        let result = blobs.overwrite_in_a_burst().wait();
        assert!(result == Ok(Ok(1)) || result == Err(Error::OutcomeUnknown.into()), "{result:?}");
        result.is_err()
    });
    calls
}

/// The calls of its node time out soon, which is how we see that one is waiting.
fn impatient_cluster() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.config.call_timeout = Duration::from_secs(2);
    cluster.config.consistency_check_interval = None;
    cluster
}

#[test]
fn a_large_write_waits_for_a_descriptor() {
    if !is_alone(&[], "ulimit -n 200") {
        return;
    }
    let cluster = impatient_cluster();
    let blobs = cluster.start::<Blobs>(0).client();
    let calls = write_until_one_waits(&blobs);
    wait_until("the write", || {
        CLIENTS.lock().unwrap().clear();
        blobs.writes().wait() == Ok(Ok(calls))
    });
}

#[test]
fn a_stop_keeps_its_deadline_while_sqlite_waits_for_a_descriptor() {
    if !is_alone(&[], "ulimit -n 200") {
        return;
    }
    let mut cluster = impatient_cluster();
    cluster.config.stop_timeout = Duration::from_secs(1);
    let node = cluster.start::<Blobs>(0);
    write_until_one_waits(&node.client());
    let began = Instant::now();
    thread::scope(|scope| {
        let stop = scope.spawn(move || node.stop());
        // The stop frees descriptors, which new clients take.
        while !stop.is_finished() {
            take_all_descriptors();
        }
    });
    // SQLite would wait for a minute.
    assert!(began.elapsed() < Duration::from_secs(30));
    CLIENTS.lock().unwrap().clear();
}

/// Loading a snapshot opens a new database, with its log and the log's index.
#[test]
fn a_restore_waits_for_each_of_its_descriptors() {
    /// How long each shortage lasts. The test passes with any value, but a longer one is more likely
    /// to catch a step that does not wait.
    const SHORTAGE: Duration = Duration::from_millis(50);
    if !is_alone(&[], "ulimit -n 200") {
        return;
    }
    let cluster = Cluster::new(1);
    let mut store = ServiceStore::<Blobs>::open(cluster.path("state")).unwrap();
    let file = cluster.path("backup");
    backup::write(&file, &store).unwrap();
    take_all_descriptors();
    let free_one = || drop(CLIENTS.lock().unwrap().pop());
    // This one is for the backup itself.
    free_one();
    thread::scope(|scope| {
        let restore = scope.spawn(|| backup::restore(&file, &mut store).map(drop));
        while !restore.is_finished() {
            thread::sleep(SHORTAGE);
            free_one();
        }
        restore.join().unwrap().unwrap();
    });
}
