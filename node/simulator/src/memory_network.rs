//! A [`Transport`] for tests that run real nodes in one process.

use little_raft_node::NodeID;
use little_raft_node::transport::{Arrivals, ConnectionID, Transport};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

/// A network in the memory of one process, whose links a test can cut and heal. The
/// [guide](little_raft_node::guide::testing#a-cluster-in-a-test) has a complete test.
///
/// ```no_run
/// use little_raft_node_simulator::MemoryNetwork;
/// use little_raft_node::Node;
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { value: u64 }
/// # #[little_raft_node::replicated]
/// # impl Counter {
/// #     pub fn add(&mut self, amount: u64) -> u64 { self.value += amount; self.value }
/// #     pub fn value(&self) -> u64 { self.value }
/// # }
///
/// let network = MemoryNetwork::default();
/// let nodes = [(1, "one"), (2, "two"), (3, "three")];
/// let first = Node::<Counter>::open("data/1").member(1, nodes).transport(network.transport(1));
/// let first = first.start()?;
/// // Start the other two in the same way, and then:
/// network.isolate(1);
/// network.heal();
/// # Ok::<(), little_raft_node::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryNetwork {
    links: Arc<Mutex<Links>>,
}

#[derive(Debug, Default)]
struct Links {
    /// The latest transport of each node, by its number.
    listeners: BTreeMap<NodeID, usize>,
    transports: Vec<(NodeID, Option<Arrivals>)>,
    /// The other end of each connection. `None` if bytes were lost on the way there.
    ends: BTreeMap<End, Option<End>>,
    /// Pairs of nodes. What the first one sends to the second one gets lost.
    cut: BTreeSet<(NodeID, NodeID)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct End {
    transport: usize,
    connection: ConnectionID,
}

/// One node's end of a [`MemoryNetwork`].
#[derive(Debug)]
pub struct MemoryTransport {
    network: MemoryNetwork,
    number: usize,
}

impl MemoryNetwork {
    /// The transport of a node.
    pub fn transport(&self, node: impl Into<NodeID>) -> MemoryTransport {
        let transports = &mut self.lock().transports;
        transports.push((node.into(), None));
        MemoryTransport { network: self.clone(), number: transports.len() - 1 }
    }

    /// From now on, what one node sends to the other gets lost.
    pub fn cut(&self, from: impl Into<NodeID>, to: impl Into<NodeID>) {
        self.lock().cut.insert((from.into(), to.into()));
    }

    /// From now on, nothing passes between this node and the others.
    pub fn isolate(&self, node: impl Into<NodeID>) {
        let node = node.into();
        let Links { listeners, cut, .. } = &mut *self.lock();
        cut.extend(listeners.keys().flat_map(|other| [(node, *other), (*other, node)]));
    }

    /// Restores all links, and closes the connections that lost bytes.
    pub fn heal(&self) {
        let mut links = self.lock();
        links.cut.clear();
        for (end, other) in links.ends.clone() {
            if other.is_none_or(|other| links.ends.get(&other) != Some(&Some(end))) {
                links.reset(end, io::ErrorKind::ConnectionReset);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.links.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

impl Links {
    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut.contains(&(self.transports[from].0, self.transports[to].0))
    }

    fn arrivals(&self, transport: usize) -> Option<&Arrivals> {
        self.transports[transport].1.as_ref()
    }

    fn reset(&mut self, end: End, reason: io::ErrorKind) {
        self.ends.remove(&end);
        if let Some(arrivals) = self.arrivals(end.transport) {
            arrivals.closed(end.connection, reason.into());
        }
    }

    fn close(&mut self, end: End) {
        if let Some(Some(other)) = self.ends.remove(&end)
            && !self.is_cut(end.transport, other.transport)
        {
            self.reset(other, io::ErrorKind::ConnectionReset);
        }
    }
}

impl Transport for MemoryTransport {
    fn start(&mut self, arrivals: Arrivals) {
        let Links { listeners, transports, .. } = &mut *self.network.lock();
        transports[self.number].1 = Some(arrivals);
        listeners.insert(transports[self.number].0, self.number);
    }

    fn connect(&mut self, connection: ConnectionID, node: NodeID, _address: &str) {
        let mut links = self.network.lock();
        let end = End { transport: self.number, connection };
        let listener = links.listeners.get(&node).copied();
        if listener.is_some_and(|to| links.is_cut(self.number, to) || links.is_cut(to, self.number))
        {
            links.ends.insert(end, None);
        } else if let Some(transport) = listener
            && let Some(arrivals) = links.arrivals(transport)
        {
            let other = End { transport, connection: arrivals.accept("the memory network") };
            links.ends.extend([(end, Some(other)), (other, Some(end))]);
        } else {
            links.reset(end, io::ErrorKind::ConnectionRefused);
        }
    }

    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>) {
        let mut links = self.network.lock();
        let end = End { transport: self.number, connection };
        let Some(&Some(other)) = links.ends.get(&end) else { return };
        if links.is_cut(end.transport, other.transport) {
            links.ends.insert(end, None);
        } else if let Some(arrivals) = links.arrivals(other.transport) {
            arrivals.receive(other.connection, bytes);
        }
    }

    fn close(&mut self, connection: ConnectionID) {
        self.network.lock().close(End { transport: self.number, connection });
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        let mut links = self.network.lock();
        links.transports[self.number].1 = None;
        let own = links.ends.keys().filter(|end| end.transport == self.number);
        for end in own.copied().collect::<Vec<_>>() {
            links.close(end);
        }
    }
}
