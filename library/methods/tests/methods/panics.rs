//! What calls that panic cost the other callers, and the next start.

use crate::support::{Cluster, wait_for};
use little_raft_methods::{CallError, Error, Replicated, replicated};
use serde::{Deserialize, Deserializer, Serialize};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

/// It takes as long to load as a large state does.
#[derive(Clone, Default, Serialize)]
struct Weight(());

impl<'de> Deserialize<'de> for Weight {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Weight, D::Error> {
        thread::sleep(Duration::from_millis(50));
        Deserialize::deserialize(from).map(Weight)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Table {
    weight: Weight,
    writes: u64,
}

#[replicated]
impl Table {
    pub fn write(&mut self) -> u64 {
        self.writes += 1;
        self.writes
    }

    pub fn write_slowly(&mut self) {
        thread::sleep(Duration::from_millis(100));
    }

    pub fn fail(&mut self, number: u64) {
        self.writes += number;
        resume_unwind(Box::new("on purpose"));
    }
}

/// Without checks, a node has no other reason for a snapshot than the one that a test gives it.
fn start(call_timeout: Duration) -> (Cluster, Replicated<Table>) {
    let mut cluster = Cluster::new(1);
    cluster.config.consistency_check_interval = None;
    cluster.config.call_timeout = call_timeout;
    let node = cluster.start::<Table>(0);
    wait_for("a write", || node.client().write().wait().ok());
    wait_for("the snapshot after the start", || (snapshot_index(&node) > 1).then_some(()));
    (cluster, node)
}

fn snapshot_index(node: &Replicated<Table>) -> usize {
    node.handle().health().snapshot_index
}

#[test]
fn panics_that_are_slow_to_undo_do_not_stay_in_the_log() {
    let (_cluster, node) = start(Duration::from_secs(60));
    let table = node.client();
    let mut indexes = Vec::new();
    for number in 0..20 {
        assert_eq!(table.fail(number).wait(), Err(CallError::Panicked));
        indexes.push(node.handle().applied_index());
    }
    wait_for("a snapshot", || (snapshot_index(&node) >= indexes[14]).then_some(()));
}

#[test]
fn slow_calls_do_not_stay_in_the_log() {
    let (_cluster, node) = start(Duration::from_secs(60));
    node.client().write_slowly().wait().unwrap();
    let first = node.handle().applied_index();
    wait_for("a snapshot", || {
        node.client().write_slowly().wait().unwrap();
        (snapshot_index(&node) >= first).then_some(())
    });
}

#[test]
fn clients_that_keep_panicking_are_held_back_and_then_refused_while_others_write() {
    let (_cluster, node) = start(Duration::from_secs(4));
    let table = node.client();
    let panics = AtomicU64::new(0);
    let is_refused = AtomicBool::new(false);
    let next_number = AtomicU64::new(0);
    let mut writes = 0;
    thread::scope(|scope| {
        for _ in 0..32 {
            scope.spawn(|| {
                while !is_refused.load(SeqCst) && panics.load(SeqCst) < 100 {
                    match table.fail(next_number.fetch_add(1, SeqCst)).wait() {
                        Err(CallError::Replica(Error::Busy)) => is_refused.store(true, SeqCst),
                        _ => _ = panics.fetch_add(1, SeqCst),
                    }
                }
            });
        }
        while !is_refused.load(SeqCst) && panics.load(SeqCst) < 100 {
            writes = table.write().wait().unwrap_or(writes);
        }
    });
    assert!(is_refused.load(SeqCst));
    assert!(writes > panics.load(SeqCst), "{writes} writes beside {panics:?} panics");
}
