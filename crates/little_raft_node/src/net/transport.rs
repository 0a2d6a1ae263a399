//! Other ways between nodes than TCP.

use little_raft_logic::config::NodeID;
use little_raft_logic::proto::frame::ConnectionID;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fmt, io};
#[cfg(unix)]
use std::{os::fd::BorrowedFd, time::Duration};

/// Carries the connections between nodes, instead of TCP. Clients still connect by TCP.
///
/// A connection is a byte stream in both directions: bytes arrive in order, and none is missing
/// before the stream ends. The node dials again by itself, and closes connections that are silent.
/// No method but [`wait`](Self::wait) may block.
pub trait Transport: Send + 'static {
    /// Called once, before all else. Tell `arrivals` everything that happens.
    fn start(&mut self, arrivals: Arrivals);

    /// Opens a connection to a node. [`send`](Self::send) may follow at once.
    fn connect(&mut self, connection: ConnectionID, node: NodeID, address: &str);

    /// Sends bytes. If they cannot be queued, end the connection, and report that.
    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>);

    /// Ends a connection, after what was sent.
    fn close(&mut self, connection: ConnectionID);

    /// Lends the thread of the node to a transport that has an event loop of its own. Then no
    /// message waits for another thread to wake up. Other transports leave this out.
    ///
    /// The node calls this once in each iteration, instead of waiting. Do the work that is ready,
    /// even if `timeout` is zero. Then go on until `node` becomes readable, which it also does with
    /// each of the [`Arrivals`], or until `timeout` is over. Never read from `node`; it is the same
    /// in all calls. Returns whether it has waited.
    #[cfg(unix)]
    fn wait(&mut self, node: BorrowedFd<'_>, timeout: Duration) -> bool {
        let _ = (node, timeout);
        false
    }
}

/// What a transport tells a node.
#[derive(Debug)]
pub(crate) enum Arrival {
    Accepted { remote: String },
    Bytes(Vec<u8>),
    Unsent(usize),
    Closed(io::Error),
}

/// Takes in what happens to the connections of a [`Transport`].
#[derive(Clone)]
pub struct Arrivals {
    pub(crate) ids: AcceptedIDs,
    pub(crate) take: Arc<dyn Fn(ConnectionID, Arrival) + Send + Sync>,
}

/// Numbers the connections that others have opened. Those that a node dials have odd numbers.
#[derive(Clone, Debug, Default)]
pub(crate) struct AcceptedIDs(Arc<AtomicU64>);

impl AcceptedIDs {
    pub(crate) fn next(&self) -> ConnectionID {
        2 * (self.0.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

impl Arrivals {
    /// Another node has opened a connection. `remote` says from where, for messages.
    pub fn accept(&self, remote: impl Into<String>) -> ConnectionID {
        let connection = self.ids.next();
        (self.take)(connection, Arrival::Accepted { remote: remote.into() });
        connection
    }

    /// Bytes have arrived.
    pub fn receive(&self, connection: ConnectionID, bytes: Vec<u8>) {
        (self.take)(connection, Arrival::Bytes(bytes));
    }

    /// So many bytes of [`Transport::send`] wait in the transport. While they are more than a
    /// quarter of the memory budget, the node sends no further entries there.
    pub fn unsent(&self, connection: ConnectionID, bytes: usize) {
        (self.take)(connection, Arrival::Unsent(bytes));
    }

    /// A connection has ended, or could not be opened. Use
    /// [`ConnectionRefused`](io::ErrorKind::ConnectionRefused) if nothing listens at the address:
    /// a leader that is known to be down is replaced without an election timeout.
    pub fn closed(&self, connection: ConnectionID, reason: io::Error) {
        (self.take)(connection, Arrival::Closed(reason));
    }
}

/// A network in the memory of one process, for tests: its links can be cut.
#[derive(Clone, Debug, Default)]
pub struct MemoryNetwork {
    links: Arc<Mutex<Links>>,
}

#[derive(Debug, Default)]
struct Links {
    /// The latest transport of each node, by its number.
    listeners: BTreeMap<NodeID, usize>,
    transports: Vec<(NodeID, Option<Arrivals>)>,
    /// The other end of each connection. Nothing if something got lost on the way there.
    ends: BTreeMap<End, Option<End>>,
    /// Pairs of nodes. What the first one sends to the second one gets lost.
    cut: BTreeSet<(NodeID, NodeID)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct End {
    transport: usize,
    connection: ConnectionID,
}

struct MemoryTransport {
    network: MemoryNetwork,
    number: usize,
}

impl MemoryNetwork {
    /// The transport of a node.
    pub fn transport(&self, node: NodeID) -> impl Transport + use<> {
        let transports = &mut self.lock().transports;
        transports.push((node, None));
        MemoryTransport { network: self.clone(), number: transports.len() - 1 }
    }

    /// From now on, what one node sends to the other gets lost.
    pub fn cut(&self, from: NodeID, to: NodeID) {
        self.lock().cut.insert((from, to));
    }

    /// From now on, nothing passes between this node and the others.
    pub fn isolate(&self, node: NodeID) {
        let Links { listeners, cut, .. } = &mut *self.lock();
        cut.extend(listeners.keys().flat_map(|other| [(node, *other), (*other, node)]));
    }

    /// From now on, everything arrives. Connections that have lost bytes end.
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
