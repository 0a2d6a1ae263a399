//! A network between processes.
//!
//! Each replica opens one connection to each peer, and sends only its own messages through it:
//!
//! | direction | bytes |
//! |---|---|
//! | to the peer | the [`handshake`], then for each message its length (`u32`, little-endian) and its postcard encoding |
//! | back | [`ALIVE`] after the handshake and each second, and [`STREAMING`] while a message arrives slowly |

mod incoming;
mod outgoing;

use crate::{Endpoint, Remote, lock};
use incoming::Listener;
use little_raft::{Message, ReplicaID};
use outgoing::Link;
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

/// Names the protocol and its version.
const MAGIC: [u8; 8] = *b"LRAFT/1\n";
const ALIVE: u8 = 1;
const STREAMING: u8 = 2;
/// The greatest length of an encoded message, in bytes.
const MAX_MESSAGE: usize = 1 << 30;
/// A connection is given up if its handshake takes longer, or if its other end is silent for
/// longer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What a connection begins with: [`MAGIC`], then the ids of the receiver and of the sender.
fn handshake(from: ReplicaID, to: ReplicaID) -> Vec<u8> {
    [MAGIC, (to as u64).to_le_bytes(), (from as u64).to_le_bytes()].concat()
}

/// One replica's connections to its peers over TCP.
///
/// * It connects, and reconnects, in the background. Names are resolved at each attempt.
/// * It gives a [`Hint::Down`](little_raft::Hint::Down) while a peer refuses connections, and a
///   [`Hint::Streaming`](little_raft::Hint::Streaming) at both ends while a message arrives slowly.
/// * It closes a connection that is meant for another replica or sends nonsense, and logs that.
///
/// A message, and so a snapshot, may have at most 1 GiB. **Nothing is encrypted or authenticated:**
/// whoever can reach the port can act as a replica. Replicas of different clusters must not be
/// given each other's addresses.
pub struct TcpNetwork<T, D = Vec<u8>> {
    id: ReplicaID,
    address: SocketAddr,
    remote: Remote<T, D>,
    links: SharedLinks<T, D>,
}

/// The links by peer. `None` when the endpoint was dropped.
type SharedLinks<T, D> = Arc<Mutex<Option<BTreeMap<ReplicaID, Link<T, D>>>>>;

/// What lives as long as the endpoint. Dropping it closes the port and all connections.
struct Connections<T, D> {
    links: SharedLinks<T, D>,
    _listener: Listener,
}

impl<T, D> TcpNetwork<T, D>
where
    T: Serialize + DeserializeOwned + Send + Sync + 'static,
    D: Serialize + DeserializeOwned + Send + 'static,
{
    /// Listens at an address as replica `id`. Returns the network, which must be told where the
    /// peers are, and the endpoint for the replica. The port is open until that is dropped.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(id: ReplicaID, address: impl ToSocketAddrs) -> io::Result<(Self, Endpoint<T, D>)> {
        let socket = TcpListener::bind(address)?;
        let address = socket.local_addr()?;
        let links = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let endpoint = Endpoint::new(id, |remote| {
            let _listener = Listener::start(id, socket, address, remote);
            let connections = Connections { links: links.clone(), _listener };
            move |message| connections.send(message)
        });
        Ok((TcpNetwork { id, address, remote: endpoint.remote(), links }, endpoint))
    }

    /// The address at which this replica listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Sets where a peer is, as `host:port`. Messages to a replica without an address are dropped,
    /// so do this at every replica, also for a member that is about to be added. The replica's own
    /// id is ignored, so all can go through the same list.
    pub fn set_peer(&self, id: ReplicaID, address: impl Into<String>) {
        if id != self.id
            && let Some(links) = &mut *lock(&self.links)
        {
            links.insert(id, Link::start(self.id, id, address.into(), self.remote.clone()));
        }
    }

    /// Forgets the address of a peer, and closes the connection to it.
    pub fn remove_peer(&self, id: ReplicaID) {
        if let Some(links) = &mut *lock(&self.links) {
            links.remove(&id);
        }
    }
}

impl<T, D> Connections<T, D> {
    fn send(&self, message: Message<T, D>) {
        if let Some(link) = lock(&self.links).as_ref().and_then(|links| links.get(&message.to_id)) {
            link.send(message);
        }
    }
}

impl<T, D> Drop for Connections<T, D> {
    fn drop(&mut self) {
        *lock(&self.links) = None;
    }
}

impl<T, D> fmt::Debug for TcpNetwork<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TcpNetwork");
        fields.field("id", &self.id).field("address", &self.address).finish_non_exhaustive()
    }
}
