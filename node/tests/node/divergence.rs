//! Nodes that diverge from the others.

use crate::support::{error_of, wait_for};
use little_raft_node::testing::NodeExt;
use little_raft_node::{Connect, Node, NodeID, replicated};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;
use test_support::free_address;

static LATEST: AtomicU32 = AtomicU32::new(0);
/// The number of the state that gives wrong answers.
static WRONG: AtomicU32 = AtomicU32::new(0);
/// Serializes the tests that use these numbers.
static NUMBERS: Mutex<()> = Mutex::new(());

/// Each node starts with a different number, which only affects results if it equals `WRONG`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Calculator {
    number: u32,
}

impl Default for Calculator {
    fn default() -> Calculator {
        Calculator { number: LATEST.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}

#[replicated]
impl Calculator {
    pub fn double(&mut self, number: u32) -> u32 {
        let is_wrong = self.number == WRONG.load(Ordering::Relaxed);
        2 * number + u32::from(is_wrong)
    }
}

type Nodes = BTreeMap<u64, Node<Calculator>>;

fn start(directory: &Path, count: u64) -> Nodes {
    let addresses: Vec<_> = (1..=count).map(|id| (id, free_address())).collect();
    let start = |id: u64| {
        let node =
            Node::open(directory.join(id.to_string())).member(id, addresses.clone()).bootstrap();
        (id, node.start().unwrap())
    };
    (1..=count).map(start).collect()
}

fn leader(nodes: &Nodes) -> u64 {
    let leads = |node: &Node<_>| node.status().leader == Some(node.status().id);
    wait_for("leader", || nodes.iter().find(|(_, node)| leads(node)).map(|(id, _)| *id))
}

#[test]
fn a_leader_that_diverges_from_a_quorum_stops() {
    let _numbers = NUMBERS.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = start(directory.path(), 3);
    let client = nodes[&1].client();
    assert_eq!(client.double(1).wait(), Ok(2));

    let wrong = leader(&nodes);
    let number = nodes[&wrong].read_stale(|calculator| calculator.number).unwrap();
    WRONG.store(number, Ordering::Relaxed);
    assert_eq!(client.double(2).wait(), Ok(5));
    wait_for("end of the wrong node", || (!nodes[&wrong].is_running()).then_some(()));
    let error = nodes.remove(&wrong).unwrap().stop().unwrap_err().to_string();
    assert!(error.contains("`double` returned a different result on this node"), "{error}");

    let client = nodes.values().next().unwrap().client();
    assert_eq!(client.double(2).wait(), Ok(4));
    for node in nodes.values() {
        let told =
            wait_for("the shutdown notice", || node.status().stopped.get(&NodeID(wrong)).cloned());
        assert!(told.contains("`double`"), "{told}");
    }
    client.client().remove_node(wrong).wait().unwrap();
    for node in nodes.values() {
        wait_for("end of the warning", || node.status().stopped.is_empty().then_some(()));
    }
}

#[test]
fn two_nodes_that_differ_go_on_and_say_so() {
    let _numbers = NUMBERS.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let directory = tempfile::tempdir().unwrap();
    let nodes = start(directory.path(), 2);
    let client = nodes[&1].client();
    assert_eq!(client.double(1).wait(), Ok(2));

    WRONG.store(nodes[&1].read_stale(|calculator| calculator.number).unwrap(), Ordering::Relaxed);
    client.double(2).wait().unwrap();
    let error = wait_for("error", || nodes.values().find_map(|node| node.status().snapshot_error));
    assert!(error.contains("no quorum agrees"), "{error}");
    assert!(nodes.values().all(Node::is_running));
    client.double(2).wait().unwrap();
}

mod next_version {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Calculator {
        #[serde(default)]
        number: u32,
    }

    #[replicated]
    impl Calculator {
        pub fn double(&mut self, number: u32) -> u32 {
            number + self.number + 2
        }
    }
}

#[test]
fn a_node_alone_compares_with_its_log() {
    let _numbers = NUMBERS.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let directory = tempfile::tempdir().unwrap();
    let address = free_address();
    let node = Node::<Calculator>::open(directory.path())
        .member(1, [(1, &address)])
        .bootstrap()
        .start()
        .unwrap();
    let client = node.client();
    // The log starts with three other entries. After those, every entry that is not a call is a
    // comparison, and the second comparison has the first results. We wait for an extra one to be
    // safe.
    let mut calls = 0;
    wait_for("comparison", || {
        assert_eq!(client.double(5).wait(), Ok(10));
        calls += 1;
        // A comparison that arrives together with a call gets no entry of its own.
        thread::sleep(Duration::from_millis(20));
        (node.status().committed >= calls + 7).then_some(())
    });
    node.halt().unwrap();

    let next = Node::<next_version::Calculator>::open(directory.path())
        .member(1, [(1, &address)])
        .bootstrap();
    let error = error_of(next.start()).to_string();
    assert!(error.contains("`double` returned a different result"), "{error}");

    let node = Node::<Calculator>::open(directory.path())
        .member(1, [(1, &address)])
        .bootstrap()
        .start()
        .unwrap();
    assert_eq!(node.client().double(6).wait(), Ok(12));
}
