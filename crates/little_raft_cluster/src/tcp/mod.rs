//! A network between processes.
//!
//! Each replica opens one connection to each peer, and sends only its own messages through it. The
//! connection begins with [`MAGIC`] and the range of protocol versions that the sender speaks. After
//! that come frames: a length (`u32`, little-endian) and that many bytes of postcard. The first frame
//! is the [`Handshake`], and each later one is a message.
//!
//! The only traffic in the other direction is single bytes. The receiver answers the handshake with
//! the newest version that both speak, which the messages then use. From there on it sends [`ALIVE`]
//! once a second, so that the sender notices if the machine vanishes. While a message is arriving
//! slowly, it sends [`STREAMING`], so that the leader knows why its heartbeats go unanswered.

mod incoming;
mod outgoing;
mod peers;
mod warnings;

use crate::{Endpoint, Identity};
use incoming::Listener;
use little_raft::{Message, ReplicaID};
use peers::Peers;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

const MAGIC: [u8; 6] = *b"LRAFT\n";
/// The protocol versions that this release speaks. A release that changes the messages adds a
/// version, and keeps speaking the previous one.
const OLDEST_VERSION: u8 = 1;
const NEWEST_VERSION: u8 = 1;
/// The answer to a handshake if the two sides have no version in common.
const NO_COMMON_VERSION: u8 = 0;
const ALIVE: u8 = 1;
const STREAMING: u8 = 2;
/// We give up on a connection whose handshake takes longer than this, or whose other end is silent
/// for longer, which is to say that it has missed five [`ALIVE`] reports in a row.
const TIMEOUT: Duration = Duration::from_secs(5);

/// This is sent before the version is settled, so later releases may only append fields to it.
#[derive(Serialize, Deserialize)]
struct Handshake {
    cluster: u64,
    /// Empty if the sender does not know them.
    founders: BTreeSet<ReplicaID>,
    from: ReplicaID,
    to: ReplicaID,
    /// All addresses that the sender knows, including the one at which it listens itself.
    addresses: BTreeMap<ReplicaID, String>,
}

/// One replica's connections to its peers over TCP.
///
/// ```
/// use little_raft_cluster::{ClusterID, Identity, TcpNetwork};
///
/// let identity = Identity { cluster: ClusterID::random(), replica: 1 };
/// let (network, endpoint) = TcpNetwork::<String>::bind(identity, "127.0.0.1:0")?;
/// network.set_peer(2, "127.0.0.1:7002");
/// // Now pass `endpoint` to `Handle::start`.
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// The network connects and reconnects in the background, and resolves host names again on every
/// attempt. Replicas tell each other all the addresses that they know, so you only have to tell a
/// new member where the others are, and not the other way round. An address that was learned this
/// way is forgotten once its replica has been removed and has stopped. The network gives the
/// replica all three kinds of [`Hint`](little_raft::Hint).
///
/// A backlog of entries travels in messages of about 1 MiB, but a snapshot is always a single
/// message. No message may be larger than 1 GiB or nested more than 256 levels deep. We close a
/// connection with a warning if it breaks these limits, comes from another cluster, is meant for
/// another replica, or sends garbage. **Nothing is encrypted or authenticated,** so anybody who can
/// reach the port and knows the cluster ID can pose as a replica.
pub struct TcpNetwork<T, D = Vec<u8>> {
    address: SocketAddr,
    peers: Arc<Peers<T, D>>,
}

/// Owned by the endpoint, so that dropping the endpoint closes the port and all connections.
struct Connections<T, D> {
    peers: Arc<Peers<T, D>>,
    _listener: Listener,
}

impl<T, D> TcpNetwork<T, D>
where
    T: Serialize + DeserializeOwned + Send + Sync + 'static,
    D: Serialize + DeserializeOwned + Send + 'static,
{
    /// Starts listening at `address` as the given replica. Returns the network, which you use to
    /// set the addresses of the peers, and the endpoint to pass to the replica. The port stays open
    /// until the endpoint is dropped.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(
        identity: Identity, address: impl ToSocketAddrs,
    ) -> io::Result<(Self, Endpoint<T, D>)> {
        TcpNetwork::bind_with(identity, BTreeSet::new(), address)
    }

    /// Like [`bind`](Self::bind), but also refuses peers that were started with different founders.
    pub(crate) fn bind_with(
        identity: Identity, founders: BTreeSet<ReplicaID>, address: impl ToSocketAddrs,
    ) -> io::Result<(Self, Endpoint<T, D>)> {
        let socket = TcpListener::bind(address).map_err(|error| {
            let text =
                format!("replica {} cannot listen on its address: {error}", identity.replica);
            io::Error::new(error.kind(), text)
        })?;
        let address = socket.local_addr()?;
        let peers = Arc::new(Peers::new(identity, founders, address));
        let endpoint = Endpoint::new(identity.replica, |remote| {
            peers.attach(remote.clone());
            let _listener = Listener::start(socket, address, peers.clone(), remote);
            let connections = Connections { peers: peers.clone(), _listener };
            move |message| connections.send(message)
        });
        Ok((TcpNetwork { address, peers }, endpoint))
    }

    /// The address at which this replica listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Sets the address of a replica, as `host:port`, and connects to it. If `id` is this replica's
    /// own, it sets the address that we advertise to the others, so every replica can loop over the
    /// same list.
    pub fn set_peer(&self, id: ReplicaID, address: impl Into<String>) {
        self.peers.configure(id, address.into());
    }

    /// Forgets the address of a peer, and closes the connection to it. If that peer is still
    /// running, we may learn its address again.
    pub fn remove_peer(&self, id: ReplicaID) {
        self.peers.forget(id);
    }
}

impl<T, D> Connections<T, D>
where
    T: Serialize + Send + Sync + 'static,
    D: Serialize + Send + 'static,
{
    fn send(&self, message: Message<T, D>) {
        self.peers.send(message);
    }
}

impl<T, D> Drop for Connections<T, D> {
    fn drop(&mut self) {
        self.peers.close();
    }
}

impl<T, D> fmt::Debug for TcpNetwork<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TcpNetwork");
        fields.field("identity", &self.peers.identity).field("address", &self.address);
        fields.finish_non_exhaustive()
    }
}
