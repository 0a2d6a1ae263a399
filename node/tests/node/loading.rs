//! Nodes whose states are slow to load.

use crate::support::restore;
use crate::support::wait_for;
use little_raft_node::service::{Capture, InMemory};
use little_raft_node::status::{ClusterStatus, MemberState};
use little_raft_node::testing::NodeExt;
use little_raft_node::{Client, Connect, Error, ErrorKind, Node, NodeBuilder, NodeID, replicated};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use test_support::free_address;

/// The size of a serialized state.
const SIZE: usize = 100_000;

/// Each gate pauses one of its cluster's next loads halfway, until the sender is dropped. Sending a
/// message lets another quarter load.
static GATES: Mutex<Vec<(u8, Receiver<()>)>> = Mutex::new(Vec::new());

/// A counter. The first byte of a serialized state is the number of its cluster.
struct Counter {
    cluster: u8,
    count: u8,
}

impl InMemory for Counter {
    fn create() -> Counter {
        Counter { cluster: 0, count: 0 }
    }

    fn capture(&self) -> Capture {
        let mut serialized = vec![0; SIZE];
        serialized[0] = self.cluster;
        serialized[SIZE - 1] = self.count;
        Box::new(move |to| to.write_all(&serialized))
    }

    fn load(from: &mut dyn Read) -> io::Result<Counter> {
        let mut serialized = vec![0; SIZE];
        from.read_exact(&mut serialized[..SIZE / 2])?;
        let cluster = serialized[0];
        let mut gates = GATES.lock().unwrap();
        let gate = gates.extract_if(.., |(number, _)| *number == cluster).next();
        drop(gates);
        let mut read = SIZE / 2;
        if let Some((_, gate)) = gate {
            for () in gate {
                from.read_exact(&mut serialized[read..read + SIZE / 4])?;
                read += SIZE / 4;
            }
        }
        from.read_exact(&mut serialized[read..])?;
        Ok(Counter { cluster, count: serialized[SIZE - 1] })
    }

    fn try_load(_from: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

#[replicated]
impl Counter {
    pub fn belong_to(&mut self, cluster: u8) {
        self.cluster = cluster;
    }

    pub fn add(&mut self) -> u8 {
        self.count += 1;
        self.count
    }

    pub fn count(&self) -> u8 {
        self.count
    }
}

/// Three stopped nodes that have snapshots.
struct Nodes {
    cluster: u8,
    directory: tempfile::TempDir,
    addresses: BTreeMap<u64, String>,
}

impl Nodes {
    fn new(cluster: u8) -> Nodes {
        let directory = tempfile::tempdir().unwrap();
        let first = Node::<Counter>::open(directory.path().join("first"));
        let first = first.member(1, [(1, free_address())]).bootstrap().start().unwrap();
        first.client().belong_to(cluster).wait().unwrap();
        let backup = directory.path().join("backup");
        first.backup(&backup).unwrap();

        let addresses = (1..=3).map(|id| (id, free_address())).collect();
        let nodes = Nodes { cluster, directory, addresses };
        let started: Vec<_> = (1..=3).map(|id| nodes.builder(id).start().unwrap()).collect();
        restore(&started[0], &backup).unwrap();
        assert_eq!(nodes.client(&[1, 2, 3]).add().wait(), Ok(1));
        for node in started {
            node.halt().unwrap();
        }
        nodes
    }

    fn directory(&self, id: u64) -> PathBuf {
        self.directory.path().join(id.to_string())
    }

    fn builder(&self, id: u64) -> NodeBuilder<Counter> {
        Node::open(self.directory(id)).member(id, self.addresses.clone())
    }

    /// The next state that is loaded waits until the sender is dropped.
    fn close_gate(&self) -> Sender<()> {
        let (sender, gate) = channel();
        GATES.lock().unwrap().push((self.cluster, gate));
        sender
    }

    /// Starts a node whose state is loaded when the sender is dropped.
    fn start_slowly(&self, id: u64) -> (Sender<()>, JoinHandle<Result<Node<Counter>, Error>>) {
        let sender = self.close_gate();
        // A single call that waits for the state uses up this budget.
        let builder = self.builder(id).memory_budget(1);
        let start = thread::spawn(move || builder.start());
        wait_for("the state is being loaded", || {
            GATES.lock().unwrap().iter().all(|(number, _)| *number != self.cluster).then_some(())
        });
        (sender, start)
    }

    fn client(&self, ids: &[u64]) -> CounterClient {
        let client = Client::connect(ids.iter().map(|id| self.addresses[id].clone()));
        CounterClient::with(client.with_timeout(Duration::from_secs(60)))
    }

    fn status(&self, asked: u64) -> ClusterStatus {
        self.client(&[asked]).client().status().wait().unwrap()
    }

    /// What a node says about itself.
    fn state(&self, id: u64) -> Option<MemberState> {
        Some(self.status(id).nodes.get(&NodeID(id))?.members.get(&NodeID(id))?.state)
    }
}

/// What another node says about a node.
fn state_of(id: u64, asked: &Node<Counter>) -> Option<MemberState> {
    Some(asked.status().members.get(&NodeID(id))?.state)
}

fn is_half_loaded(state: MemberState) -> bool {
    matches!(state, MemberState::LoadingState { progress, .. } if (40..=60).contains(&progress.percent()))
}

fn is_ready(state: &MemberState) -> bool {
    matches!(state, MemberState::Leader | MemberState::Follower)
}

#[test]
fn the_status_says_how_much_of_its_state_a_node_has_loaded() {
    let nodes = Nodes::new(1);
    let (gate, start) = nodes.start_slowly(1);
    wait_for("the only node says it", || nodes.state(1).filter(|state| is_half_loaded(*state)));
    let text = nodes.status(1).to_string();
    assert!(text.contains("loading its state: "), "{text}");

    let others = [nodes.builder(2).start().unwrap(), nodes.builder(3).start().unwrap()];
    wait_for("another node says it", || {
        state_of(1, &others[0]).filter(|state| is_half_loaded(*state))
    });
    // These calls wait for the node's state to load, but the node must stay responsive.
    let counter = nodes.client(&[2, 3]);
    assert_eq!(counter.add().wait(), Ok(2));
    let committed = others[0].status().committed;
    wait_for("the node knows of the call", || {
        let status = nodes.status(1);
        (status.nodes.get(&NodeID(1))?.committed >= committed).then_some(())
    });
    assert!(nodes.state(1).is_some_and(is_half_loaded));
    assert!(!start.is_finished());

    gate.send(()).unwrap();
    wait_for("another node says how it goes on", || {
        let is_further = |state| matches!(state, MemberState::LoadingState { progress, .. } if (65..=85).contains(&progress.percent()));
        state_of(1, &others[0]).filter(|state| is_further(*state))
    });
    drop(gate);
    let node = start.join().unwrap().unwrap();
    wait_for("the node is ready", || nodes.state(1).filter(is_ready));
    wait_for("another node knows it", || state_of(1, &others[0]).filter(is_ready));
    wait_for("the node has the call", || {
        (node.read_stale(|state| state.count).unwrap() == 2).then_some(())
    });
}

#[test]
fn a_node_that_does_not_know_yet_what_is_committed_is_not_current() {
    let nodes = Nodes::new(5);
    // As after a power cut: this file is not synced.
    fs::write(nodes.directory(1).join("commit"), "torn").unwrap();
    let first = nodes.builder(1).start().unwrap();
    assert!(!nodes.status(1).nodes[&NodeID(1)].is_current);
    assert_eq!(first.read_stale(|state| state.count).unwrap_err().kind(), ErrorKind::NotCurrent);
    let _second = nodes.builder(2).start().unwrap();
    wait_for("the node is current", || first.status().is_current.then_some(()));
    assert_eq!(first.read_stale(|state| state.count).unwrap(), 1);
}

#[test]
fn a_leader_that_loads_its_state_hands_over_to_a_node_that_has_it() {
    let nodes = Nodes::new(2);
    let starts = [nodes.start_slowly(2), nodes.start_slowly(3)];
    let leader = wait_for("a leader", || nodes.status(2).leader().map(u64::from));
    let counter = nodes.client(&[leader]);
    let query = counter.count();
    let _first = nodes.builder(1).start().unwrap();
    wait_for("node 1 leads", || (nodes.status(1).leader() == Some(NodeID(1))).then_some(()));
    assert_eq!(query.wait(), Ok(1));
    // The node that the client is connected to forwards its calls.
    for count in 2..5 {
        assert_eq!(counter.add().wait(), Ok(count));
    }
    for (gate, start) in starts {
        assert!(!start.is_finished());
        drop(gate);
        start.join().unwrap().unwrap();
    }
}

#[test]
fn a_new_node_loads_the_state_that_it_has_got() {
    let mut nodes = Nodes::new(4);
    let old: Vec<_> = (1..=3).map(|id| nodes.builder(id).start().unwrap()).collect();
    let address = free_address();
    nodes.addresses.insert(4, address.clone());
    let gate = nodes.close_gate();
    let _new = nodes.builder(4).start().unwrap();
    let added = nodes.client(&[1]).client().add_node(4, address);
    wait_for("the node says it", || nodes.state(4).filter(|state| is_half_loaded(*state)));
    wait_for("another node says it", || {
        state_of(4, &old[0]).filter(|state| is_half_loaded(*state))
    });
    drop(gate);
    added.wait().unwrap();
    wait_for("the node is ready", || state_of(4, &old[0]).filter(is_ready));
}

#[test]
fn a_node_whose_state_cannot_be_loaded_does_not_start() {
    let nodes = Nodes::new(3);
    for file in fs::read_dir(nodes.directory(1).join("snapshots")).unwrap() {
        let path = file.unwrap().path();
        let mut snapshot = fs::read(&path).unwrap();
        *snapshot.last_mut().unwrap() ^= 1;
        fs::write(path, snapshot).unwrap();
    }
    let error = nodes.builder(1).start().err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    assert!(error.to_string().contains("replace this node"), "{error}");
}
