//! A cluster in one process, for the tests.

#![allow(dead_code)] // No test needs all of it.

use little_raft_node::testing::NodeExt;
use little_raft_node::{Bootstrap, CallError, Error, Node, NodeBuilder, Service, replicated};
use little_raft_node_simulator::MemoryNetwork;
use log::{LevelFilter, Log, Metadata, Record};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Mutex;
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};
use test_support::free_address;

/// Numbered tickets. Each number must be handed out only once.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Tickets {
    pub latest: u64,
    pub owners: BTreeMap<u64, String>,
}

#[replicated]
impl Tickets {
    pub fn draw(&mut self, owner: &str) -> u64 {
        self.latest += 1;
        self.owners.insert(self.latest, owner.to_string());
        self.latest
    }

    pub fn owner(&self, ticket: u64) -> Option<String> {
        self.owners.get(&ticket).cloned()
    }

    pub fn count(&self) -> u64 {
        self.latest
    }

    /// Waits until `ticket` is drawn.
    pub fn wait_for_owner(&self, ticket: u64) -> Poll<String> {
        match self.owners.get(&ticket) {
            Some(owner) => Poll::Ready(owner.clone()),
            None => Poll::Pending,
        }
    }
}

/// A cluster whose nodes can be stopped and started.
pub struct Cluster {
    pub directory: tempfile::TempDir,
    pub addresses: BTreeMap<u64, String>,
    pub network: Option<MemoryNetwork>,
    pub nodes: BTreeMap<u64, Node<Tickets>>,
}

impl Cluster {
    pub fn new(count: u64, network: Option<MemoryNetwork>) -> Cluster {
        let mut cluster = Cluster::prepare(count, network);
        for id in 1..=count {
            cluster.start(id);
        }
        cluster
    }

    /// A cluster whose nodes have addresses, but do not run yet.
    pub fn prepare(count: u64, network: Option<MemoryNetwork>) -> Cluster {
        let mut addresses = BTreeMap::new();
        for id in 1..=count {
            addresses.insert(id, free_address());
        }
        let directory = tempfile::tempdir().unwrap();
        Cluster { directory, addresses, network, nodes: BTreeMap::new() }
    }

    pub fn directory(&self, id: u64) -> PathBuf {
        self.directory.path().join(id.to_string())
    }

    /// A node that bootstraps the cluster once all nodes run, if they are empty.
    pub fn builder(&self, id: u64) -> NodeBuilder<Tickets> {
        self.waiting(id).bootstrap()
    }

    /// A node that waits if it is empty.
    pub fn waiting(&self, id: u64) -> NodeBuilder<Tickets> {
        let builder = Node::open(self.directory(id)).member(id, self.addresses.clone());
        match &self.network {
            Some(network) => builder.transport(network.transport(id)).listen(&self.addresses[&id]),
            None => builder,
        }
    }

    pub fn start(&mut self, id: u64) {
        let node = self.builder(id).start().unwrap();
        self.nodes.insert(id, node);
    }

    pub fn halt(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().halt().unwrap();
    }

    pub fn client(&self) -> TicketsClient {
        TicketsClient::connect(self.addresses.values().cloned())
    }

    pub fn leader(&self) -> u64 {
        wait_for("a leader", || {
            self.nodes
                .values()
                .find_map(|node| node.status().leader.filter(|id| *id == node.status().id))
        })
        .into()
    }
}

/// Bootstraps a cluster from a backup, through this empty node.
pub fn restore<S: Service>(node: &Node<S>, backup: impl Into<PathBuf>) -> Result<(), CallError> {
    node.bootstrap(Bootstrap::new().from_backup(backup)).wait()
}

/// Polls `look` until it returns `Some`. The deadline allows for a very busy machine.
pub fn wait_for<R>(what: &str, mut look: impl FnMut() -> Option<R>) -> R {
    let deadline = Instant::now() + Duration::from_secs(60);
    while Instant::now() < deadline {
        if let Some(result) = look() {
            return result;
        }
        thread::sleep(Duration::from_millis(5));
    }
    panic!("{what}: waited for a minute");
}

/// Why a node does not start, or stops by itself.
pub fn error_of<S: Service>(started: Result<Node<S>, Error>) -> Error {
    let node = match started {
        Ok(node) => node,
        Err(error) => return error,
    };
    wait_for("the node stops", || (!node.is_running()).then_some(()));
    assert!(node.read_stale(|_| ()).is_err(), "its state may be wrong");
    let dir = tempfile::tempdir().unwrap();
    assert!(node.backup(dir.path().join("backup")).is_err(), "its state may be wrong");
    node.stop().unwrap_err()
}

struct Warnings(Mutex<Vec<String>>);

static WARNINGS: Warnings = Warnings(Mutex::new(Vec::new()));

impl Log for Warnings {
    fn enabled(&self, _metadata: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        self.0.lock().unwrap().push(record.args().to_string());
    }

    fn flush(&self) {}
}

/// Starts recording the warnings of all nodes in this process.
pub fn keep_warnings() {
    let _ = log::set_logger(&WARNINGS);
    log::set_max_level(LevelFilter::Warn);
}

/// The first warning that contains this text.
pub fn warning_with(text: &str) -> Option<String> {
    WARNINGS.0.lock().unwrap().iter().find(|warning| warning.contains(text)).cloned()
}

/// Sends a frame: its length, kind, tag and checksums, and the body.
pub fn send_frame(to: &mut impl Write, kind: u8, body: &[u8]) {
    let tag = 5_u64;
    let length = (1 + 8 + 4 + 4 + body.len()) as u32;
    let mut header = length.to_le_bytes().to_vec();
    header.push(kind);
    header.extend(tag.to_le_bytes());
    header.extend(crc32fast::hash(body).to_le_bytes());
    header.extend(crc32fast::hash(&header).to_le_bytes());
    to.write_all(&header).unwrap();
    to.write_all(body).unwrap();
}
