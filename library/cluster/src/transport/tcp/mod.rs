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
mod peers;
#[cfg(feature = "tls")]
pub(crate) mod tls;
pub(crate) mod transport;

use super::mailbox::Mailbox;
use super::sender::{Attachment, Dropped, PacketSender};
use crate::api::address::{Address, check_group_name};
use crate::endpoint::Endpoint;
use crate::protocol::identity::Identity;
use crate::protocol::packet::Packet;
use incoming::{Acceptor, Listener};
use link::{Group, Link};
use little_raft::ReplicaID;
use little_raft_system::streams::{self, Stream};
use outgoing::ensure_dialer;
use peers::{Naming, Peers};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use transport::Transport;

/// The network for a [`Replica`](little_raft::Replica) that you run yourself, over TCP unless you
/// choose another [`Transport`]. You choose the IDs here, and must never reuse that of a replica
/// whose disk was lost. A [`Host`](crate::Host) takes care of that for you.
///
/// ```
/// use little_raft_cluster::storage::{ClusterID, Identity};
/// use little_raft_cluster::transport::TcpNetwork;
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

/// How much a host has exchanged with one peer, for all groups together, and before encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// The bytes that we have written to its connections.
    pub sent_bytes: u64,
    /// The bytes that we have read from them.
    pub received_bytes: u64,
}

struct Port {
    incoming: Arc<Acceptor>,
    peers: Arc<Peers>,
    /// `None` if the program supplies the streams.
    listener: Option<Listener>,
}

struct TcpAttachment {
    network: TcpNetwork,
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
        let address = Address::parse(address)?;
        let socket = listen(&transport, &address)?;
        let bound = socket.as_ref().map(|socket| socket.local_addr()).transpose()?;
        let own = Address::of(identity.replica);
        let peers = Peers::new(identity.cluster.to_string(), own, Naming::ByID, transport);
        peers.set_own_location(bound.map_or(address.to_string(), |bound| bound.to_string()));
        TcpNetwork::start(peers, socket)
    }

    /// The network of a host, on which peers go by their addresses.
    pub(crate) fn for_host(
        cluster: &str, mut address: Address, transport: Transport,
    ) -> io::Result<TcpNetwork> {
        let socket = listen(&transport, &address)?;
        if let Some(socket) = &socket {
            address = Address::parse(&with_real_port(address.as_str(), socket.local_addr()?))?;
        }
        TcpNetwork::start(Peers::new(cluster.into(), address, Naming::ByAddress, transport), socket)
    }

    fn start(peers: Peers, socket: Option<Box<dyn streams::Port>>) -> io::Result<TcpNetwork> {
        let peers = Arc::new(peers);
        let incoming = Arc::new(Acceptor::new(peers.clone()));
        let listener =
            socket.map(|socket| Listener::start(socket, incoming.clone())).transpose()?;
        if let Some(listener) = &listener {
            log::info!("{} is listening at {}", peers.logger.name(), listener.address);
        }
        Ok(TcpNetwork { port: Arc::new(Port { incoming, peers, listener }) })
    }

    pub(crate) fn own_address(&self) -> &Address {
        &self.port.peers.own
    }

    pub(crate) fn traffic(&self) -> BTreeMap<String, Traffic> {
        let count = |link: &Link| Traffic {
            sent_bytes: link.sent_bytes.load(Ordering::Relaxed),
            received_bytes: link.received_bytes.load(Ordering::Relaxed),
        };
        self.port.peers.links().iter().map(|(to, link)| (to.to_string(), count(link))).collect()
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
        let name = Address::of(id);
        if name != peers.own {
            let link = peers.configure(&name, address);
            ensure_dialer(peers, &name, &link);
        } else if let Some(bound) = self.local_addr() {
            peers.set_own_location(with_real_port(&address, bound));
        } else {
            peers.set_own_location(address);
        }
    }

    /// Returns the endpoint for this process's replica of a group. It ignores, with a warning, any
    /// peer that was given other founders for that group.
    ///
    /// # Errors
    /// If the group already has an endpoint, or if its name is not 1 to 64 lowercase letters,
    /// digits, hyphens and underscores.
    pub fn endpoint(
        &self, group: &str, initial_members: impl IntoIterator<Item = ReplicaID>,
    ) -> io::Result<Endpoint> {
        let initial_members = postcard::to_stdvec(&BTreeSet::from_iter(initial_members));
        let checksum = crc32fast::hash(&initial_members.map_err(io::Error::other)?);
        let id = self.own_address().as_id().expect("users only get networks that go by ID");
        Ok(Endpoint::new(self.attach(group, id)?, checksum.into()))
    }

    pub(crate) fn attach(&self, group: &str, id: ReplicaID) -> io::Result<PacketSender> {
        check_group_name(group)?;
        let mut groups = self.port.peers.groups.write();
        if groups.contains_key(group) {
            let text = format!("the group {group} is already running: stop it first");
            return Err(io::Error::new(ErrorKind::AlreadyExists, text));
        }
        let address = self.own_address();
        let mailbox = Mailbox::new(id, address.clone(), format!("replica {address} of {group}"));
        let group = Arc::new(Group { name: group.into(), mailbox: mailbox.clone() });
        groups.insert(group.name.clone(), group.clone());
        Ok(PacketSender::new(mailbox, Box::new(TcpAttachment { network: self.clone(), group })))
    }
}

/// Opens our port, unless the program supplies the streams.
fn listen(transport: &Transport, own: &Address) -> io::Result<Option<Box<dyn streams::Port>>> {
    let Some(address) = transport.listening_address(own.as_str()) else { return Ok(None) };
    let socket = little_raft_system::network().listen(address).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot listen at {address}: {error}"))
    })?;
    Ok(Some(socket))
}

/// Port 0 stands for the port that the operating system has chosen.
fn with_real_port(address: &str, bound: SocketAddr) -> String {
    address.strip_suffix(":0").map_or(address.into(), |host| format!("{host}:{}", bound.port()))
}

impl Attachment for TcpAttachment {
    fn send(&self, to: &Address, packet: Packet) -> Result<(), Dropped> {
        let peers = &self.network.port.peers;
        let Some(link) = peers.link(to) else {
            let advice = format!("start replica {to} with the address of this one");
            self.group.mailbox.logger.warn(&format!("has no address for replica {to}: {advice}"));
            return Err(Dropped);
        };
        ensure_dialer(peers, to, &link);
        let is_queued = link.update(|state| state.push(&self.group, packet));
        if !is_queued {
            let text = format!("has a full queue for {to}, so packets are dropped and sent again");
            self.group.mailbox.logger.warn(&text);
            return Err(Dropped);
        }
        Ok(())
    }
}

impl Drop for TcpAttachment {
    fn drop(&mut self) {
        let peers = &self.network.port.peers;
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
        fields.field("name", self.own_address()).field("address", &self.local_addr());
        fields.finish_non_exhaustive()
    }
}
