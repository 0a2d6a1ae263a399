//! Other ways between nodes than TCP.

use little_raft::ReplicaID;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
#[cfg(unix)]
use std::{os::fd::BorrowedFd, time::Duration};

/// Carries the messages between nodes, instead of the TCP connections that they open themselves.
///
/// Clients still connect by TCP.
pub trait Transport: Send + 'static {
    /// Called once, before anything is sent. Give `arrivals` everything that other nodes send to this one.
    fn start(&mut self, arrivals: Arrivals);

    /// Sends something to another node. It must not block. Either all bytes of one call arrive, or none,
    /// and those of several calls must arrive in order. If you know that something got lost, say so with
    /// [`Arrivals::lost`].
    fn send(&mut self, to: ReplicaID, address: &str, bytes: Vec<u8>);

    /// Lends the thread of the node to a transport that has an event loop of its own. Then no message has to wait for
    /// another thread to wake up. A transport that has threads, or needs none, leaves this out.
    ///
    /// The node calls this once in each turn, instead of waiting. Do the work that is ready, even if `timeout` is zero.
    /// Then go on until `node` becomes readable, which it also does with each of the [`Arrivals`], or until `timeout`
    /// is over. Never read from `node`; it is the same in all calls. Returns whether it has waited.
    #[cfg(unix)]
    fn wait(&mut self, node: BorrowedFd<'_>, timeout: Duration) -> bool {
        let _ = (node, timeout);
        false
    }
}

/// What a transport tells a node.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// Another node has sent this.
    Frames { from: ReplicaID, bytes: Vec<u8> },
    /// Something between this node and that one may have got lost.
    Loss { node: ReplicaID },
}

/// Takes in what arrives for a node.
#[derive(Clone)]
pub struct Arrivals(Arc<dyn Fn(Arrival) + Send + Sync>);

impl Arrivals {
    pub(crate) fn new(take: impl Fn(Arrival) + Send + Sync + 'static) -> Arrivals {
        Arrivals(Arc::new(take))
    }

    /// Takes in what the node `from` has sent with [`Transport::send`].
    pub fn take(&self, from: ReplicaID, bytes: Vec<u8>) {
        (self.0)(Arrival::Frames { from, bytes });
    }

    /// Something between this node and another one may have got lost, in either direction, for example because a
    /// connection broke. So the calls that this node has passed on to the other one are made again, and still done
    /// once. Without this, a call that changes the state is made again after 10 seconds, and a question not at all.
    pub fn lost(&self, node: ReplicaID) {
        (self.0)(Arrival::Loss { node });
    }
}

/// A network in the memory of one process, for tests: its links can be cut.
#[derive(Clone, Debug, Default)]
pub struct MemoryNetwork {
    links: Arc<Mutex<Links>>,
}

#[derive(Debug, Default)]
struct Links {
    nodes: BTreeMap<ReplicaID, Arrivals>,
    /// Pairs of nodes. What the first one sends to the second one gets lost.
    cut: BTreeSet<(ReplicaID, ReplicaID)>,
}

/// The end of a [`MemoryNetwork`] at one node.
struct MemoryTransport {
    network: MemoryNetwork,
    id: ReplicaID,
}

impl MemoryNetwork {
    /// The transport of a node.
    pub fn transport(&self, id: ReplicaID) -> impl Transport + use<> {
        MemoryTransport { network: self.clone(), id }
    }

    /// From now on, what one node sends to the other gets lost. The other direction still works.
    pub fn cut(&self, from: ReplicaID, to: ReplicaID) {
        self.lock().cut.insert((from, to));
    }

    /// From now on, nothing passes between this node and the others.
    pub fn isolate(&self, id: ReplicaID) {
        let mut links = self.lock();
        let others: Vec<ReplicaID> = links.nodes.keys().copied().collect();
        for other in others {
            links.cut.insert((id, other));
            links.cut.insert((other, id));
        }
    }

    /// From now on, everything arrives.
    pub fn heal(&self) {
        self.lock().cut.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.links.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

impl Transport for MemoryTransport {
    fn start(&mut self, arrivals: Arrivals) {
        self.network.lock().nodes.insert(self.id, arrivals);
    }

    fn send(&mut self, to: ReplicaID, _address: &str, bytes: Vec<u8>) {
        let links = self.network.lock();
        if !links.cut.contains(&(self.id, to))
            && let Some(arrivals) = links.nodes.get(&to)
        {
            arrivals.take(self.id, bytes);
        }
    }
}

impl fmt::Debug for Arrivals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Arrivals")
    }
}

impl fmt::Debug for dyn Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}
