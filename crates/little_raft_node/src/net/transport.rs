//! Other ways between nodes than TCP.

use little_raft_logic::config::NodeID;
use little_raft_logic::proto::frame::ConnectionID;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};
#[cfg(unix)]
use std::{os::fd::BorrowedFd, time::Duration};

/// Carries the connections between nodes, instead of TCP. Clients in other processes can
/// still connect by TCP, if the node is told to [`listen`](crate::NodeBuilder::listen).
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
