//! Lets a program connect its nodes through something other than TCP.

use little_raft_logic::config::NodeID;
use little_raft_logic::proto::frame::ConnectionID;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

/// Carries the connections between nodes in place of TCP. Clients in other processes can still
/// connect over TCP if you tell the node to [`listen`](crate::NodeBuilder::listen).
///
/// A connection is a two-way byte stream, in which bytes arrive in order and without gaps until the
/// stream ends. The node takes care of reconnecting, and of closing connections that go silent.
/// None of the methods may block. `examples/grpc_store` in the repository implements this with gRPC.
pub trait Transport: Send + 'static {
    /// Called once, before any other method. Report everything that happens to `arrivals`.
    fn start(&mut self, arrivals: Arrivals);

    /// Opens a connection to a node. The node may call [`send`](Self::send) before it is
    /// established.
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
