//! A network between processes, on which any number of groups share one port.
//!
//! A process dials each of its peers, and sends everything for that peer through this one
//! connection. So there are two connections between two processes, and each has one thread at
//! either end:
//!
//! ```text
//!     process 1                                          process 2
//!     replicas ──► link ──► outgoing ═══════════════► incoming ──► replicas
//!                   ▲                                     │ "I have heard you"
//!                   │                                     ▼
//!     replicas ◄── incoming ◄═══════════════ outgoing ◄── link ◄── replicas
//! ```
//!
//! An open socket proves nothing, because a firewall or a broken path can swallow all that we
//! write. So each side reports twice a second whether it has received anything, and a connection
//! that the reports stop confirming is replaced.
//!
//! Read `frame`, `certificates`, `tls`, `transport`, `link`, `peers`, `outgoing` and `incoming`,
//! and then the rest of this file.

#[cfg(feature = "tls")]
mod certificates;
mod frame;
mod incoming;
mod link;
mod outgoing;
pub(crate) mod peers;
#[cfg(feature = "tls")]
pub(crate) mod tls;
pub(crate) mod transport;

use super::endpoint::Endpoint;
use super::local::LocalReplica;
use super::messenger::{Attachment, Dropped, Messenger};
use super::packet::Packet;
use incoming::{Incoming, Listener};
use link::Group;
use little_raft::ReplicaID;
use little_raft_disk::Identity;
use little_raft_system::streams::{self, Stream};
use outgoing::ensure_dialer;
use peers::{Addresses, Peers, StoreAddresses, is_plausible};
use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use transport::Transport;

/// A process's connections to its peers, over TCP unless you choose another [`Transport`]. A
/// [`Host`](crate::Host) has one, so you only have to create this for a
/// [`Replica`](little_raft::Replica) of your own.
///
/// ```
/// use little_raft_cluster::{ClusterID, Identity, TcpNetwork};
///
/// let identity = Identity { cluster: ClusterID::random(), replica: 1 };
/// let network = TcpNetwork::bind(identity, "127.0.0.1:0")?;
/// network.set_peer(2, "127.0.0.1:7002");
/// let endpoint = network.endpoint("orders", [1, 2])?;
/// // This is the `Cluster` for your `Replica`.
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// The network connects and reconnects in the background, and resolves host names again on every
/// attempt. Processes tell each other all the addresses that they know, so you only have to tell a
/// new member where the others are, and not the other way round. The network gives its replicas all
/// three kinds of [`Hint`](little_raft::Hint).
///
/// We close a connection with a warning if it delivers a corrupt frame, comes from another cluster,
/// or is meant for another replica. **Without TLS, anybody who can reach the port and knows the
/// cluster ID can pose as a replica.**
///
/// Clones refer to the same network. The port is closed once they and all endpoints are dropped.
#[derive(Clone)]
pub struct TcpNetwork {
    port: Arc<Port>,
}

struct Port {
    incoming: Arc<Incoming>,
    peers: Arc<Peers>,
    /// `None` if the program supplies the streams.
    listener: Option<Listener>,
}

struct TcpAttachment {
    port: Arc<Port>,
    group: Arc<Group>,
}

impl TcpNetwork {
    /// Starts listening at `address`, which is `host:port`, as the given replica.
    ///
    /// # Errors
    /// If the address cannot be bound, or a thread cannot be started.
    pub fn bind(identity: Identity, address: &str) -> io::Result<TcpNetwork> {
        TcpNetwork::bind_with(identity, address, Transport::tcp())
    }

    /// Like [`bind`](Self::bind), but with TLS or with streams of your own.
    ///
    /// # Errors
    /// The same as for [`bind`](Self::bind).
    pub fn bind_with(identity: Identity, address: &str, transport: Transport) -> io::Result<Self> {
        TcpNetwork::start(identity, address, transport, Addresses::new(), Box::new(|_| {}))
    }

    /// `learned` are the addresses that `store` was last called with, before the restart.
    pub(crate) fn start(
        identity: Identity, address: &str, transport: Transport, learned: Addresses,
        store: StoreAddresses,
    ) -> io::Result<TcpNetwork> {
        let id = identity.replica;
        if !is_plausible(address) {
            let text = format!(
                "{address:?} cannot be an address: use 1 to 260 ASCII characters without spaces"
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        let socket = transport.has_own_port().then(|| listen(id, address)).transpose()?;
        let bound = socket.as_ref().map(|socket| socket.local_addr()).transpose()?;
        let advertised = bound.map_or(address.into(), |bound| bound.to_string());
        let peers = Arc::new(Peers::new(identity, transport, advertised, learned, store));
        let incoming = Arc::new(Incoming::new(peers.clone()));
        let listener =
            socket.map(|socket| Listener::start(socket, incoming.clone())).transpose()?;
        for (id, link) in peers.links() {
            ensure_dialer(&peers, id, &link);
        }
        Ok(TcpNetwork { port: Arc::new(Port { incoming, peers, listener }) })
    }

    /// Takes over a connection that a peer has dialed with a [custom](Transport::custom) transport,
    /// and returns at once. We use the `sender` in warnings, and to reach a peer whose own address
    /// is one like `0.0.0.0:7000`.
    ///
    /// # Errors
    /// If no thread can be started for the stream. It is dropped then, and the peer dials again.
    pub fn accept(&self, stream: impl Stream + 'static, sender: Option<IpAddr>) -> io::Result<()> {
        self.port.incoming.add(Arc::new(stream), sender)
    }

    /// The address at which we listen, or `None` with a [custom](Transport::custom) transport.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.port.listener.as_ref().map(|listener| listener.address)
    }

    /// Sets the address of a replica, as `host:port`, and connects to it unless we are connected
    /// already. If `id` is our own, it sets the address that we advertise to the others, so every
    /// process can loop over the same list. Port 0 then stands for the port at which we listen.
    pub fn set_peer(&self, id: ReplicaID, address: impl Into<String>) {
        let peers = &self.port.peers;
        let address = address.into();
        if id != peers.identity.replica {
            let link = peers.configure(id, address);
            ensure_dialer(peers, id, &link);
        } else if let Some((host, bound)) = address.strip_suffix(":0").zip(self.local_addr()) {
            peers.set_own_address(format!("{host}:{}", bound.port()));
        } else {
            peers.set_own_address(address);
        }
    }

    /// Returns the endpoint for this process's replica of a group. It ignores, with a warning, any
    /// peer that was given other founders for that group.
    ///
    /// # Errors
    /// If the group already has an endpoint, or if its name is not 1 to 64 lowercase letters,
    /// digits, hyphens and underscores.
    pub fn endpoint(
        &self, group: &str, founders: impl IntoIterator<Item = ReplicaID>,
    ) -> io::Result<Endpoint> {
        self.attach(group, &BTreeSet::from_iter(founders)).map(Endpoint::new)
    }

    pub(crate) fn attach(
        &self, group: &str, founders: &BTreeSet<ReplicaID>,
    ) -> io::Result<Messenger> {
        check_group_name(group)?;
        let founders = postcard::to_stdvec(founders).map_err(io::Error::other)?;
        let founders_checksum = crc32fast::hash(&founders);
        let mut groups = self.port.peers.groups.write();
        if groups.contains_key(group) {
            let text = format!("the group {group} is already running: stop it first");
            return Err(io::Error::new(ErrorKind::AlreadyExists, text));
        }
        let id = self.port.peers.identity.replica;
        let replica = LocalReplica::new(id, format!("replica {id} of {group}"));
        let group =
            Arc::new(Group { name: group.into(), founders_checksum, replica: replica.clone() });
        groups.insert(group.name.clone(), group.clone());
        Ok(Messenger::new(replica, Box::new(TcpAttachment { port: self.port.clone(), group })))
    }
}

fn listen(id: ReplicaID, address: &str) -> io::Result<Box<dyn streams::Port>> {
    let socket = little_raft_system::network().listen(address).map_err(|error| {
        let text = format!("replica {id} cannot listen at {address}: {error}");
        io::Error::new(error.kind(), text)
    })?;
    let address = socket.local_addr()?;
    log::info!("replica {id} is listening at {address}");
    Ok(socket)
}

/// A group's name is also that of its directory, on file systems that may ignore case.
fn check_group_name(name: &str) -> io::Result<()> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let text = format!(
        "{name:?} cannot be the name of a group: use 1 to 64 lowercase letters, digits, hyphens \
         and underscores"
    );
    Err(io::Error::new(ErrorKind::InvalidInput, text))
}

impl Attachment for TcpAttachment {
    fn send(&self, to: ReplicaID, packet: Packet) -> Result<(), Dropped> {
        let peers = &self.port.peers;
        let Some(link) = peers.link(to) else {
            let advice = format!("start replica {to} with the address of this one");
            self.group.replica.logger.warn(&format!("has no address for replica {to}: {advice}"));
            return Err(Dropped);
        };
        ensure_dialer(peers, to, &link);
        let is_queued = link.update(|state| state.push(&self.group, packet));
        if !is_queued {
            let text = format!("has a full queue for {to}, so packets are dropped and sent again");
            self.group.replica.logger.warn(&text);
            return Err(Dropped);
        }
        Ok(())
    }
}

impl Drop for TcpAttachment {
    fn drop(&mut self) {
        let peers = &self.port.peers;
        peers.groups.write().remove(&self.group.name);
        // If this replica was the leader, the others need not wait for their election timeout.
        for (_, link) in peers.links() {
            link.update(|state| state.report_not_running(&self.group.name));
        }
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        // The peers dial us when our connections close, and must find the port closed by then.
        self.listener = None;
        self.incoming.close_all();
        self.peers.close();
    }
}

impl fmt::Debug for TcpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TcpNetwork");
        fields.field("identity", &self.port.peers.identity).field("address", &self.local_addr());
        fields.finish_non_exhaustive()
    }
}
