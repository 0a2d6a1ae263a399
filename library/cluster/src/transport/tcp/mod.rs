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
//! An open socket proves nothing, because a firewall or a broken path can silently drop everything
//! that we write. So each side reports twice a second whether it has received anything, and a
//! connection that the reports stop confirming is replaced.
//!
//! This file has the [`Multiplexer`], which ties these parts together:
//!
//! * `frame`: the wire format.
//! * `transport`: where connections come from.
//! * `secret`, `noise`: the shared secret, and the handshake and the encryption with it.
//! * `tls`, `certificates`: mutual TLS, and the files for it.
//! * `link`: the queues for one peer.
//! * `peers`: the tables of peers and groups that all threads share.
//! * `outgoing`, `incoming`: the threads that write and read.
//! * `handshakes`: the limit on connections that have yet to say who they are.

#[cfg(feature = "tls")]
mod certificates;
pub(crate) mod frame;
mod handshakes;
mod incoming;
mod link;
pub(crate) mod noise;
mod outgoing;
mod peers;
mod secret;
#[cfg(feature = "tls")]
pub(crate) mod tls;
pub(crate) mod transport;

use super::mailbox::Mailbox;
use super::sender::{Attachment, Dropped, PacketSender};
use crate::api::address::{Address, check_group_name};
use crate::protocol::packet::Packet;
use crate::util::logger::Logger;
use crate::util::subjects::NETWORK;
use incoming::{Acceptor, Listener};
use link::{Group, Link};
use little_raft::ReplicaID;
use little_raft_system as system;
use little_raft_system::streams::{self, Stream};
use outgoing::ensure_dialer;
use peers::Peers;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use transport::Transport;

/// How long we wait for our own name. A pod only gets its name after its start, and resolvers
/// remember a miss for up to a few minutes.
const NAME_TIMEOUT: Duration = Duration::from_secs(300);
/// How often we look up our own name while we wait for it. The value is arbitrary.
const NAME_INTERVAL: Duration = Duration::from_millis(500);

/// A process's port and connections, which all of its groups share. The port is closed once all
/// clones are dropped, along with the senders that they have handed out.
#[derive(Clone)]
pub(crate) struct Multiplexer {
    sockets: Arc<Sockets>,
}

/// How much a host has exchanged with one peer, for all groups together, and before encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// The bytes that we have written to the peer's connections.
    pub sent_bytes: u64,
    /// The bytes that we have read from the peer's connections.
    pub received_bytes: u64,
}

struct Sockets {
    incoming: Arc<Acceptor>,
    peers: Arc<Peers>,
    /// `None` if the program supplies the streams.
    listener: Option<Listener>,
}

struct TcpAttachment {
    network: Multiplexer,
    group: Arc<Group>,
}

impl Multiplexer {
    /// Starts listening. The peers know us by `address`.
    pub(crate) fn open(
        cluster: &str, mut address: Address, mut transport: Transport,
    ) -> io::Result<Multiplexer> {
        let socket = listen(&transport, &address)?;
        let mut reachable_at = address.to_string();
        if let Some(socket) = &socket {
            let bound = socket.local_addr()?;
            reachable_at = bound.to_string();
            address = Address::parse(&with_real_port(address.as_str(), bound))?;
        }
        let notices = transport.settle_access(&reachable_at, &address)?;
        let peers = Arc::new(Peers::new(cluster.into(), address, transport, notices));
        let incoming = Arc::new(Acceptor::new(peers.clone()));
        let listener =
            socket.map(|socket| Listener::start(socket, incoming.clone())).transpose()?;
        if let Some(listener) = &listener {
            log::info!(
                target: NETWORK,
                "{} is listening at {}", peers.logger.name(), listener.address
            );
        }
        Ok(Multiplexer { sockets: Arc::new(Sockets { incoming, peers, listener }) })
    }

    pub(crate) fn own_address(&self) -> &Address {
        &self.sockets.peers.own
    }

    /// From now on, tells all groups when a peer falls silent, and sends reports often enough that
    /// we don't seem silent to our peers.
    pub(crate) fn watch_peers(&self) {
        self.sockets.peers.has_rare_heartbeats.store(true, Ordering::Relaxed);
    }

    pub(crate) fn traffic(&self) -> BTreeMap<String, Traffic> {
        let count = |link: &Link| Traffic {
            sent_bytes: link.sent_bytes.load(Ordering::Relaxed),
            received_bytes: link.received_bytes.load(Ordering::Relaxed),
        };
        self.sockets.peers.links().iter().map(|(to, link)| (to.to_string(), count(link))).collect()
    }

    /// Takes over a connection that the program has accepted.
    pub(crate) fn accept(&self, stream: impl Stream + 'static) -> io::Result<()> {
        self.sockets.incoming.add(Arc::new(stream), None)
    }

    pub(crate) fn attach(&self, group: &str, id: ReplicaID) -> io::Result<PacketSender> {
        check_group_name(group)?;
        let mut groups = self.sockets.peers.groups.write();
        if groups.contains_key(group) {
            let text = format!("the group {group} is already running: stop it first");
            return Err(io::Error::new(ErrorKind::AlreadyExists, text));
        }
        let address = self.own_address();
        let name = format!("replica {address} of {group}");
        let notices = self.sockets.peers.notices.clone();
        let mailbox = Mailbox::new(id, address.clone(), name, Some(notices));
        let group = Arc::new(Group { name: group.into(), mailbox: mailbox.clone() });
        groups.insert(group.name.clone(), group.clone());
        Ok(PacketSender::new(mailbox, Box::new(TcpAttachment { network: self.clone(), group })))
    }
}

/// Opens our port, unless the program supplies the streams.
fn listen(transport: &Transport, own: &Address) -> io::Result<Option<Box<dyn streams::Port>>> {
    let Some(address) = transport.listening_address(own.as_str()) else { return Ok(None) };
    let logger = Logger::new(format!("host {own}"));
    let deadline = system::now() + NAME_TIMEOUT;
    loop {
        match system::network().listen(address) {
            Ok(socket) => return Ok(Some(socket)),
            Err(error) if is_up_to_dns(address, &error) && system::now() < deadline => {
                logger.warn_if_lasting(NETWORK, &format!(
                    "waits until {address} resolves to this machine ({error}): if it never will, \
                     correct the name, or listen at another address"
                ));
                system::thread::sleep(NAME_INTERVAL);
            }
            Err(error) => {
                let text = format!("cannot listen at {address}: {error}");
                return Err(io::Error::new(error.kind(), text));
            }
        }
    }
}

/// Whether we may be unable to listen because a name is unknown, or still leads to our predecessor.
/// A failed lookup has no error kind of its own, so we can only rule out the other causes.
fn is_up_to_dns(address: &str, error: &io::Error) -> bool {
    use ErrorKind::{AddrInUse, InvalidInput, PermissionDenied};
    let is_name = address.parse::<SocketAddr>().is_err();
    is_name && !matches!(error.kind(), AddrInUse | InvalidInput | PermissionDenied)
}

/// Port 0 stands for the port that the operating system has chosen.
fn with_real_port(address: &str, bound: SocketAddr) -> String {
    address.strip_suffix(":0").map_or(address.into(), |host| format!("{host}:{}", bound.port()))
}

impl Attachment for TcpAttachment {
    fn send(&self, to: &Address, packet: Packet) -> Result<(), Dropped> {
        let peers = &self.network.sockets.peers;
        let link = peers.link(to);
        ensure_dialer(peers, to, &link);
        if !link.send(&self.group, packet) {
            let text = format!("has a full queue for {to}, so packets are dropped and sent again");
            self.group.mailbox.logger.warn(NETWORK, &text);
            return Err(Dropped);
        }
        Ok(())
    }

    fn has_room(&self, to: &Address) -> bool {
        self.network.sockets.peers.link(to).lock().is_half_empty(&self.group)
    }
}

impl Drop for TcpAttachment {
    fn drop(&mut self) {
        let peers = &self.network.sockets.peers;
        peers.groups.write().remove(&self.group.name);
        // If this replica was the leader, the others need not wait for their election timeout.
        for (_, link) in peers.links() {
            link.update(|state| state.report_not_running(&self.group.name));
        }
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        // The peers dial us when our connections close, and must find the port closed by then.
        self.listener = None;
        self.incoming.close_all();
        self.peers.close();
    }
}

impl fmt::Debug for Multiplexer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Multiplexer").field("address", self.own_address()).finish_non_exhaustive()
    }
}
