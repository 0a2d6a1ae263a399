//! Lets a program connect its nodes through something other than TCP.

use little_raft_node_logic::config::NodeID;
use little_raft_node_logic::proto::frame::ConnectionID;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

/// Carries the connections between nodes in place of TCP. Clients in other processes can still
/// connect over TCP if you tell the node to [`listen`](crate::NodeBuilder::listen).
///
/// A connection is a two-way byte stream, in which bytes arrive in order and without gaps until the
/// stream ends. The node takes care of reconnecting, and of closing connections that go silent.
/// None of the methods may block.
///
/// This transport connects nodes that run in the same process:
///
/// ```
/// use little_raft_node::transport::{Arrivals, ConnectionID, Transport};
/// use little_raft_node::{Node, NodeID};
/// use std::collections::HashMap;
/// use std::io::ErrorKind;
/// use std::sync::{Arc, Mutex};
///
/// #[derive(Default)]
/// struct Switch {
///     nodes: HashMap<NodeID, Arrivals>,
///     /// The other end of each connection. Each node has its own IDs for them.
///     other_ends: HashMap<(NodeID, ConnectionID), (NodeID, ConnectionID)>,
/// }
///
/// struct Port {
///     id: NodeID,
///     switch: Arc<Mutex<Switch>>,
/// }
///
/// impl Transport for Port {
///     fn start(&mut self, arrivals: Arrivals) {
///         self.switch.lock().unwrap().nodes.insert(self.id, arrivals);
///     }
///
///     fn connect(&mut self, connection: ConnectionID, node: NodeID, _address: &str) {
///         let mut switch = self.switch.lock().unwrap();
///         let Some(peer) = switch.nodes.get(&node) else {
///             return switch.nodes[&self.id].closed(connection, ErrorKind::ConnectionRefused.into());
///         };
///         let accepted = peer.accept(format!("node {}", self.id));
///         switch.other_ends.insert((self.id, connection), (node, accepted));
///         switch.other_ends.insert((node, accepted), (self.id, connection));
///     }
///
///     fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>) {
///         let switch = self.switch.lock().unwrap();
///         if let Some((peer, its_end)) = switch.other_ends.get(&(self.id, connection)) {
///             switch.nodes[peer].receive(*its_end, bytes);
///         }
///     }
///
///     fn close(&mut self, connection: ConnectionID) {
///         let mut switch = self.switch.lock().unwrap();
///         if let Some((peer, its_end)) = switch.other_ends.remove(&(self.id, connection)) {
///             switch.other_ends.remove(&(peer, its_end));
///             switch.nodes[&peer].closed(its_end, ErrorKind::ConnectionReset.into());
///         }
///     }
/// }
///
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { value: u64 }
/// # #[little_raft_node::replicated]
/// # impl Counter {
/// #     pub fn add(&mut self, amount: u64) -> u64 { self.value += amount; self.value }
/// #     pub fn value(&self) -> u64 { self.value }
/// # }
/// # let dir = tempfile::tempdir()?;
/// let switch = Arc::new(Mutex::new(Switch::default()));
/// let start = |id| {
///     let node = Node::<Counter>::open(dir.path().join(format!("node{id}")));
///     let port = Port { id, switch: switch.clone() };
///     node.member(id, [(1, "one"), (2, "two")]).transport(port).bootstrap().start()
/// };
/// let nodes = [start(NodeID(1))?, start(NodeID(2))?];
/// assert_eq!(nodes[1].client().add(1).wait()?, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Transport: Send + 'static {
    /// Called once, before any other method. Report everything that happens to `arrivals`.
    fn start(&mut self, arrivals: Arrivals);

    /// Opens a connection to a node. The node may call [`send`](Self::send) before it is
    /// established. If that can take five seconds, see [`Arrivals::dialing`].
    fn connect(&mut self, connection: ConnectionID, node: NodeID, address: &str);

    /// Sends bytes. If you cannot queue them, close the connection and report that it has closed.
    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>);

    /// Closes a connection, after delivering what has been sent so far.
    fn close(&mut self, connection: ConnectionID);
}

/// What a transport tells a node.
#[derive(Debug)]
pub(crate) enum Arrival {
    Accepted { remote: String },
    Dialing,
    Bytes(Vec<u8>),
    Unsent(usize),
    Closed(io::Error),
}

/// A [`Transport`] uses this to tell the node what happens on its connections.
#[derive(Clone)]
pub struct Arrivals {
    pub(crate) ids: AcceptedIDs,
    pub(crate) take: Arc<dyn Fn(ConnectionID, Arrival) + Send + Sync>,
}

/// Hands out even IDs for connections that others have opened. The connections that a node dials
/// itself have odd IDs, so the two never collide.
#[derive(Clone, Debug, Default)]
pub(crate) struct AcceptedIDs(Arc<AtomicU64>);

impl AcceptedIDs {
    pub(crate) fn next(&self) -> ConnectionID {
        ConnectionID(2 * (self.0.fetch_add(1, Ordering::Relaxed) + 1))
    }
}

impl Arrivals {
    /// Reports that another node has opened a connection, and returns its ID. `remote` describes
    /// the other side, for log messages.
    pub fn accept(&self, remote: impl Into<String>) -> ConnectionID {
        let connection = self.ids.next();
        (self.take)(connection, Arrival::Accepted { remote: remote.into() });
        connection
    }

    /// Reports that you are still opening a connection, for example because the DNS is slow. The
    /// node gives up on one that is silent for five seconds, so call this about once a second.
    pub fn dialing(&self, connection: ConnectionID) {
        (self.take)(connection, Arrival::Dialing);
    }

    /// Reports that bytes have arrived on a connection.
    pub fn receive(&self, connection: ConnectionID, bytes: Vec<u8>) {
        (self.take)(connection, Arrival::Bytes(bytes));
    }

    /// Reports how many bytes from [`Transport::send`] are still queued in the transport. While
    /// that exceeds a quarter of the memory budget, the node sends no more entries on this
    /// connection.
    pub fn unsent(&self, connection: ConnectionID, bytes: usize) {
        (self.take)(connection, Arrival::Unsent(bytes));
    }

    /// Reports that a connection has closed or could not be opened. Use
    /// [`ConnectionRefused`](io::ErrorKind::ConnectionRefused) if nothing is listening at the
    /// address, because a leader that is known to be down can be replaced without waiting for an
    /// election timeout.
    pub fn closed(&self, connection: ConnectionID, reason: io::Error) {
        (self.take)(connection, Arrival::Closed(reason));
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
