//! The connections between this node and its peers.
//!
//! Each node dials each peer, and only takes Raft messages from connections that it has dialed
//! itself. So a replica is whichever process answers at its address, and a clone that runs
//! elsewhere is never heard. That makes two connections for each pair of nodes, and one [`Route`]
//! at each end:
//!
//! ```text
//!   node 1                                       node 2
//!   Link     ── dials, then sends Subscribe ──►  Inbound     carries node 2's messages to node 1
//!   Inbound  ◄─ dials, then sends Subscribe ───  Link        carries node 1's messages to node 2
//! ```
//!
//! We dial the members in our roster. But we may have been down while a member was added, and that
//! one may now be the leader that we have to catch up from. So we also dial back any node whose own
//! roster has both of us. A node that is not a member dials its list too, to look for its cluster.
//!
//! We only subscribe to a process that we recognize, and only once our metadata has recorded its
//! incarnation durably. `identity` explains why.

use super::identity::MetadataKeeper;
use crate::config::{Config, NodeID, Timeouts};
use crate::proto::frame::{ConnectionID, Kind, write_value};
use crate::proto::handshake::{Handshake, PeerInfo};
use crate::proto::log::RosterEntry;
use crate::proto::message::PeerMessage;
use crate::server::io::Outbox;
use crate::time::{Interval, Warning};
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::time::Duration;

/// The most addresses outside our list that we probe at a time. The value is arbitrary, but each
/// probe needs a thread and a socket, and clients decide what we probe.
const MAX_PROBES: usize = 8;
/// A node that wants to join dials at most this many of the members that others tell it about. The
/// value is arbitrary, and far larger than a real cluster.
const MAX_REPORTED_MEMBERS: usize = 64;

#[derive(Debug)]
pub(crate) struct Peers {
    /// Our own handshake, as we last sent it to all peers.
    own: PeerInfo,
    /// The addresses that this node dials.
    links: BTreeMap<String, Link>,
    /// The connections that peers have dialed.
    inbound: BTreeMap<ConnectionID, Inbound>,
    /// The replicas that we exchange messages with.
    routes: BTreeMap<ReplicaID, Route>,
    /// Addresses that we are dialing for `add` or `bootstrap`, each with the node that we expect
    /// there and the time at which we stop.
    probes: BTreeMap<String, (NodeID, Duration)>,
    /// The members without a route.
    outages: BTreeMap<ReplicaID, Outage>,
    /// Something has changed that may change the routes.
    is_dirty: bool,
    keepalives: Interval,
    timeouts: Timeouts,
}

/// An address that this node dials, and redials whenever the connection fails.
#[derive(Debug, Default)]
struct Link {
    connection: Option<ConnectionID>,
    /// The handshake of whoever answers there.
    peer: Option<PeerInfo>,
    is_subscribed: bool,
    /// When we will close the connection. Only a peer that we have subscribed to can put that off
    /// by sending something. If anybody else answers, the address may lead elsewhere next time.
    expires_at: Duration,
    /// When we will dial again if there is no connection.
    dial_at: Duration,
    backoff: Duration,
    /// Why the last connection failed. The next successful handshake clears this.
    error: Option<String>,
    /// The replica that last answered at this address.
    last_replica: Option<ReplicaID>,
}

#[derive(Debug)]
struct Inbound {
    peer: PeerInfo,
    is_subscribed: bool,
    /// When we will close the connection, unless something arrives before.
    expires_at: Duration,
}

/// The pair of connections between us and one replica.
#[derive(Debug)]
struct Route {
    address: String,
    /// The connection that this node has dialed. The replica's messages arrive through it.
    receive: ConnectionID,
    /// The connection that the same incarnation has dialed to us. We send our messages and requests
    /// over it, so this is also where the replies to those requests arrive.
    send: Option<ConnectionID>,
}

impl Route {
    fn uses(&self, connection: ConnectionID) -> bool {
        self.receive == connection || self.send == Some(connection)
    }
}

#[derive(Debug)]
struct Outage {
    since: Duration,
    warning: Warning,
}

/// A peer that proves our data directory to be an old copy. See `identity`.
#[derive(Debug)]
pub(crate) struct Witness {
    pub(crate) node: NodeID,
}

/// What we found at an address.
#[derive(Debug)]
pub(crate) enum Probe<'a> {
    /// The expected node. It belongs to this cluster, or to none.
    Found(&'a PeerInfo),
    /// Nobody has answered yet. The text says why.
    Pending(String),
    /// Somebody else has answered.
    Mismatch(String),
}

impl Peers {
    pub(crate) fn new(timeouts: Timeouts) -> Peers {
        Peers {
            own: PeerInfo::default(),
            links: BTreeMap::new(),
            inbound: BTreeMap::new(),
            routes: BTreeMap::new(),
            probes: BTreeMap::new(),
            outages: BTreeMap::new(),
            is_dirty: true,
            keepalives: Interval::default(),
            timeouts,
        }
    }

    pub(crate) fn own(&self) -> &PeerInfo {
        &self.own
    }

    /// The handshake of a replica to which there is a route.
    pub(crate) fn info(&self, replica: ReplicaID) -> Option<&PeerInfo> {
        self.at(&self.routes.get(&replica)?.address)
    }

    /// The handshakes of all nodes that have dialed this one. We have not checked that they are
    /// members.
    pub(crate) fn inbound(&self) -> impl Iterator<Item = &PeerInfo> {
        self.inbound.values().map(|inbound| &inbound.peer)
    }

    /// The handshakes of all nodes that this one has dialed.
    pub(crate) fn dialed(&self) -> impl Iterator<Item = &PeerInfo> {
        self.links.values().filter_map(|link| link.peer.as_ref())
    }

    /// The handshakes of the replicas to which there is a route.
    fn routed(&self) -> impl Iterator<Item = &PeerInfo> {
        self.routes.keys().filter_map(|replica| self.info(*replica))
    }

    /// The connection for messages to a replica.
    pub(crate) fn connection_to(&self, replica: ReplicaID) -> Option<ConnectionID> {
        self.routes.get(&replica)?.send
    }

    /// The replica whose messages we accept from this connection, if any.
    pub(crate) fn sender(&self, connection: ConnectionID) -> Option<ReplicaID> {
        let mut routes = self.routes.iter();
        routes.find(|(_, route)| route.receive == connection).map(|(replica, _)| *replica)
    }

    /// Whether a connection is part of a route. Its peer is of our cluster, but need not be a
    /// member.
    pub(crate) fn is_routed(&self, connection: ConnectionID) -> bool {
        self.routes.values().any(|route| route.uses(connection))
    }

    /// The node at the other end of a connection, if the connection is part of a route.
    pub(crate) fn routed_node(&self, connection: ConnectionID) -> Option<NodeID> {
        let mut routes = self.routes.iter();
        let (replica, _) = routes.find(|(_, route)| route.uses(connection))?;
        Some(self.info(*replica)?.identity.node)
    }

    /// When a member became unreachable, or `None` if we can reach it.
    pub(crate) fn down_since(&self, replica: ReplicaID) -> Option<Duration> {
        self.outages.get(&replica).map(|outage| outage.since)
    }

    /// Whether all members can be reached.
    pub(crate) fn reaches_all(&self) -> bool {
        let mut others = self.own.members.keys().filter(|it| **it != self.own.identity.replica);
        others.all(|replica| self.connection_to(*replica).is_some())
    }

    /// The handshake of a peer that claims to be the leader.
    pub(crate) fn leader(&self) -> Option<&PeerInfo> {
        self.routed().find(|peer| peer.leads())
    }

    /// Whether we know who answers, if anybody, at the address of every other member.
    pub(crate) fn has_tried_all(&self) -> bool {
        let others = self.own.members.iter().filter(|(id, _)| **id != self.own.identity.replica);
        let mut links = others.map(|(_, entry)| self.links.get(&entry.address));
        links.all(|link| link.is_some_and(|link| link.peer.is_some() || link.error.is_some()))
    }

    /// The handshake of whoever answers at `address`, if we are dialing it.
    pub(crate) fn at(&self, address: &str) -> Option<&PeerInfo> {
        self.links.get(address)?.peer.as_ref()
    }

    /// The connection that we have dialed to `address`.
    pub(crate) fn connection_at(&self, address: &str) -> Option<ConnectionID> {
        self.links.get(address)?.connection
    }

    pub(crate) fn is_dialed(&self, connection: ConnectionID) -> bool {
        self.links.values().any(|link| link.connection == Some(connection))
    }

    pub(crate) fn send(&self, to: ReplicaID, message: &PeerMessage, io: &mut Outbox) {
        if let Some(connection) = self.connection_to(to) {
            io.write(connection, |to| write_value(to, Kind::Peer, 0, message));
        }
    }

    pub(crate) fn broadcast(&self, message: &PeerMessage, io: &mut Outbox) {
        for connection in self.connections() {
            io.write(connection, |to| write_value(to, Kind::Peer, 0, message));
        }
    }

    fn connections(&self) -> impl Iterator<Item = ConnectionID> {
        let dialed = self.links.values().filter_map(|link| link.connection);
        dialed.chain(self.inbound.keys().copied())
    }

    fn send_handshake(&self, connection: ConnectionID, io: &mut Outbox) {
        io.write(connection, |to| Handshake::Peer(Box::new(self.own.clone())).write(to));
    }

    /// Resends our handshake to all peers if it has changed.
    pub(crate) fn announce(&mut self, own: PeerInfo, io: &mut Outbox) {
        if self.own != own {
            self.own = own;
            self.is_dirty = true;
            for connection in self.connections() {
                self.send_handshake(connection, io);
            }
        }
    }

    /// Dials an address for a while, to see what is there. Returns false if too many probes are
    /// already running.
    pub(crate) fn begin_probe(
        &mut self, now: Duration, node: NodeID, address: &str, config: &Config,
    ) -> bool {
        let is_full = self.probes.len() >= MAX_PROBES + config.nodes.len();
        if is_full && !self.probes.contains_key(address) {
            return false;
        }
        let until = now + self.timeouts.peer_silence;
        self.is_dirty |= self.probes.insert(address.into(), (node, until)).is_none();
        true
    }

    /// Reconnects to `addresses`, so that any handshake we see from them was sent after this call.
    pub(crate) fn redial<'a>(
        &mut self, addresses: impl Iterator<Item = &'a String>, io: &mut Outbox,
    ) {
        for address in addresses {
            if let Some(connection) = self.links.remove(address).and_then(|link| link.connection) {
                io.close(connection);
            }
        }
        self.is_dirty = true;
    }

    /// Checks who answers at `address`, where we expect to find `node`.
    pub(crate) fn probe(&self, node: NodeID, address: &str) -> Probe<'_> {
        let link = self.links.get(address);
        let Some(peer) = link.and_then(|link| link.peer.as_ref()) else {
            return Probe::Pending(match link.and_then(|link| link.error.as_ref()) {
                Some(error) => format!("node {node} cannot be reached at {address}: {error}"),
                None => format!("node {node} at {address} has not answered yet"),
            });
        };
        let own = &self.own.identity;
        let found = &peer.identity;
        let is_other_cluster = own.cluster.zip(found.cluster).is_some_and(|(a, b)| a != b);
        Probe::Mismatch(if found.cluster_name != own.cluster_name {
            let name = &found.cluster_name;
            let own = &own.cluster_name;
            format!("the node at {address} belongs to the cluster {name:?}, not to {own:?}")
        } else if found.node != node {
            format!(
                "node {} answers at {address}, not node {node}: correct that address",
                found.node
            )
        } else if !found.is_at(address) {
            format!(
                "node {node} answers at {address}, but has {} for itself in its own list. The two \
                 must be the same: correct one of them, and use the `listen` option if the node has \
                 to listen elsewhere",
                found.address
            )
        } else if peer.has_replaced(&self.own) {
            format!(
                "node {node} at {address} belongs to a newer cluster, which has taken over the data \
                 of this one"
            )
        } else if self.own.has_replaced(peer) {
            format!(
                "node {node} at {address} still belongs to the cluster that this one has replaced. \
                 To bring it into this one, start it with an empty data directory"
            )
        } else if found.supersedes(own) || own.supersedes(found) {
            format!(
                "only one of this node and node {node} at {address} has followed a `bootstrap \
                 --in-place`, which has not finished. See \"New addresses for a quorum\" in the \
                 runbook"
            )
        } else if is_other_cluster {
            format!("node {node} at {address} belongs to another cluster with the same name")
        } else {
            return Probe::Found(peer);
        })
    }

    /// Records that bytes have arrived on a connection.
    pub(crate) fn heard(&mut self, now: Duration, connection: ConnectionID) {
        let expires_at = now + self.timeouts.peer_silence;
        if let Some(inbound) = self.inbound.get_mut(&connection) {
            inbound.expires_at = expires_at;
        } else if let Some(link) = self.link_mut(connection).filter(|link| link.is_subscribed) {
            link.expires_at = expires_at;
        }
    }

    /// Restarts the timeout of a connection that the peer has had no chance to answer yet.
    pub(crate) fn still_dialing(&mut self, now: Duration, connection: ConnectionID) {
        let expires_at = now + self.timeouts.peer_silence;
        if let Some(link) = self.link_mut(connection) {
            link.expires_at = expires_at;
        }
    }

    fn link_mut(&mut self, connection: ConnectionID) -> Option<&mut Link> {
        self.links.values_mut().find(|link| link.connection == Some(connection))
    }

    pub(crate) fn handle_handshake(
        &mut self, now: Duration, connection: ConnectionID, peer: PeerInfo, io: &mut Outbox,
    ) {
        self.is_dirty = true;
        if let Some(link) = self.link_mut(connection) {
            link.last_replica = Some(peer.identity.replica);
            link.peer = Some(peer);
            link.error = None;
            link.backoff = Duration::ZERO;
        } else if let Some(inbound) = self.inbound.get_mut(&connection) {
            inbound.peer = peer;
        } else {
            // A new inbound connection suggests that a peer has just started, so skip the backoff
            // and redial now.
            for link in self.links.values_mut().filter(|link| link.connection.is_none()) {
                link.dial_at = now;
            }
            let expires_at = now + self.timeouts.peer_silence;
            self.inbound.insert(connection, Inbound { peer, is_subscribed: false, expires_at });
            self.send_handshake(connection, io);
        }
    }

    pub(crate) fn handle_subscribe(&mut self, connection: ConnectionID) {
        if let Some(inbound) = self.inbound.get_mut(&connection) {
            inbound.is_subscribed = true;
            self.is_dirty = true;
        }
    }

    /// Handles a closed connection. Returns the replica that may be down, which is the one that
    /// last answered at this address, unless it did so by mistake and we still reach it at its own.
    pub(crate) fn handle_closed(
        &mut self, now: Duration, connection: ConnectionID, reason: &str,
    ) -> Option<ReplicaID> {
        let Timeouts { min_backoff, max_backoff, .. } = self.timeouts;
        self.is_dirty |= self.inbound.remove(&connection).is_some();
        let link = self.link_mut(connection)?;
        link.connection = None;
        link.peer = None;
        link.is_subscribed = false;
        link.error = Some(reason.into());
        link.dial_at = now + link.backoff;
        link.backoff = (2 * link.backoff).clamp(min_backoff, max_backoff);
        let last_replica = link.last_replica;
        self.is_dirty = true;
        last_replica.filter(|replica| self.info(*replica).is_none())
    }

    /// When [`poll`](Self::poll) next has something to do.
    pub(crate) fn deadline(&self) -> Duration {
        let idle = self.links.values().filter(|link| link.connection.is_none());
        let dial_at = idle.map(|link| link.dial_at).min().unwrap_or(Duration::MAX);
        if self.is_dirty { Duration::ZERO } else { dial_at }
    }

    /// Sends keepalives, closes silent connections, and warns about problems that persist.
    pub(crate) fn tick(&mut self, now: Duration, metadata: &MetadataKeeper, io: &mut Outbox) {
        if !self.keepalives.fire_if_due(now, self.timeouts.keepalive) {
            return;
        }
        self.broadcast(&PeerMessage::Keepalive, io);
        self.warn_of_outages(now, metadata);
        // Redial the addresses at which a stranger has answered. They may lead somewhere else by
        // now.
        let is_due =
            |link: &Link| link.peer.is_some() && !link.is_subscribed && now > link.expires_at;
        let due = self.links.iter().filter(|(_, link)| is_due(link));
        let due: Vec<String> = due.map(|(address, _)| address.clone()).collect();
        self.redial(due.iter(), io);
        let dialed =
            self.links.values().filter_map(|link| Some((link.connection?, link.expires_at)));
        let inbound = self.inbound.iter().map(|(id, inbound)| (*id, inbound.expires_at));
        for (connection, expires_at) in dialed.chain(inbound).collect::<Vec<_>>() {
            if now > expires_at {
                io.close(connection);
                self.handle_closed(now, connection, "it is not responding");
            }
        }
        self.probes.retain(|_, (_, until)| now < *until);
        self.is_dirty = true;
    }

    fn warn_of_outages(&mut self, now: Duration, metadata: &MetadataKeeper) {
        // Nobody connects to a node that is not a member, and its status says why.
        if self.own.entry().is_none() {
            return;
        }
        for (replica, RosterEntry { node, address, .. }) in &self.own.members {
            let Some(since) = self.down_since(*replica) else { continue };
            let text = match self.probe(*node, address) {
                Probe::Mismatch(text) => text,
                // Don't warn yet. The node may just be restarting, which only takes a few seconds.
                _ if now - since < self.timeouts.peer_silence => continue,
                Probe::Pending(text) => text,
                Probe::Found(peer) if peer.identity.replica != *replica => format!(
                    "node {node} at {address} is using a different data directory than the member \
                     with that ID. If the old one is lost, run `add {node}={address}`"
                ),
                Probe::Found(peer) if !metadata.is_latest_copy(peer) => {
                    format!(
                        "node {node} at {address} is running from a different copy of its data \
                         directory than the one this node last saw"
                    )
                }
                Probe::Found(_) => {
                    format!("node {node} at {address} has not connected to this node")
                }
            };
            if let Some(outage) = self.outages.get_mut(replica) {
                outage.warning.remind(now, &text);
            }
        }
    }

    /// The replicas that we want a route to: our members, and those that we dial back.
    fn wanted_replicas(&self) -> BTreeMap<ReplicaID, RosterEntry> {
        let own = &self.own.identity;
        let mut replicas = self.own.members.clone();
        for peer in self.inbound() {
            if peer.identity.cluster == own.cluster
                && peer.members.contains_key(&own.replica)
                && let Some(entry) = peer.entry()
            {
                replicas.entry(peer.identity.replica).or_insert_with(|| entry.clone());
            }
        }
        replicas.remove(&own.replica);
        replicas
    }

    /// Where a node looks for its cluster. One that is not a member tries its list. With auto-join,
    /// so does any node without a leader, which also tries the members that other nodes report.
    fn addresses_for_joining(&self, config: &Config) -> BTreeMap<String, NodeID> {
        let own = &self.own.identity;
        let asks_to_join = self.own.join.is_some() && self.own.leader.is_none();
        let mut addresses = BTreeMap::new();
        if asks_to_join {
            let is_ours = |peer: &&PeerInfo| {
                let is_same_cluster = own.cluster.is_none() || peer.identity.cluster == own.cluster;
                peer.identity.cluster_name == own.cluster_name && is_same_cluster
            };
            let peers = self.dialed().chain(self.inbound()).filter(is_ours);
            for entry in peers.flat_map(|peer| peer.members.values()) {
                if addresses.len() < MAX_REPORTED_MEMBERS {
                    addresses.insert(entry.address.clone(), entry.node);
                }
            }
        }
        if asks_to_join || self.own.entry().is_none() {
            addresses.extend(config.nodes.iter().map(|(node, address)| (address.clone(), *node)));
        }
        addresses.retain(|_, node| *node != config.node);
        addresses
    }

    /// Updates the routes, and opens and closes connections, if anything has changed.
    pub(crate) fn poll(
        &mut self, now: Duration, config: &Config, metadata: &mut MetadataKeeper, io: &mut Outbox,
    ) -> Result<(), Witness> {
        if now < self.deadline() {
            return Ok(());
        }
        self.is_dirty = false;
        let replicas = self.wanted_replicas();
        self.update_routes(&replicas, metadata, io)?;
        let mut addresses = self.addresses_for_joining(config);
        addresses.extend(self.probes.iter().map(|(address, (node, _))| (address.clone(), *node)));
        addresses.extend(replicas.into_values().map(|entry| (entry.address, entry.node)));
        self.dial(now, &addresses, io);
        self.update_outages(now);
        Ok(())
    }

    /// The handshake of `replica`, if it answers at `address` from the latest copy of its
    /// directory.
    fn recognize(
        &self, replica: ReplicaID, address: &str, metadata: &MetadataKeeper,
    ) -> Option<&PeerInfo> {
        self.at(address).filter(|peer| {
            peer.identity.replica == replica
                && peer.identity.cluster == self.own.identity.cluster
                && metadata.is_latest_copy(peer)
        })
    }

    fn update_routes(
        &mut self, replicas: &BTreeMap<ReplicaID, RosterEntry>, metadata: &mut MetadataKeeper,
        io: &mut Outbox,
    ) -> Result<(), Witness> {
        self.routes.clear();
        for (&replica, RosterEntry { node, address, .. }) in replicas {
            // Only a member that we have dialed and recognized can be a witness. Anybody can
            // connect to us, and an old copy may have met other old copies.
            let Some(peer) = self.recognize(replica, address, metadata) else { continue };
            if metadata.is_stale_to(peer) {
                return Err(Witness { node: *node });
            }
            metadata.remember(peer, &self.own);
            // If we subscribed any sooner, we could count the peer's votes, forget its incarnation
            // in a crash, and then accept an older copy of it.
            if metadata.has_durably_met(peer) {
                self.add_route(address, io);
            }
        }
        Ok(())
    }

    /// Subscribes to the replica that answers at `address`, and finds our connection for sending to
    /// it.
    fn add_route(&mut self, address: &str, io: &mut Outbox) {
        let Some(link) = self.links.get_mut(address) else { return };
        let (Some(receive), Some(peer)) = (link.connection, &link.peer) else { return };
        if !link.is_subscribed {
            link.is_subscribed = true;
            io.write(receive, |to| write_value(to, Kind::Peer, 0, &PeerMessage::Subscribe));
        }
        // Find the newest connection that the same process has dialed to us.
        let send = self.inbound.iter().rev().find(|(_, inbound)| {
            inbound.is_subscribed && inbound.peer.incarnation() == peer.incarnation()
        });
        let send = send.map(|(connection, _)| *connection);
        self.routes.insert(peer.identity.replica, Route { address: address.into(), receive, send });
    }

    fn update_outages(&mut self, now: Duration) {
        let mut outages = BTreeMap::new();
        for replica in self.own.members.keys().copied() {
            if replica != self.own.identity.replica && self.connection_to(replica).is_none() {
                let new = Outage { since: now, warning: Warning::default() };
                outages.insert(replica, self.outages.remove(&replica).unwrap_or(new));
            }
        }
        self.outages = outages;
    }

    /// Dials the `wanted` addresses that are due, and closes our connections to all other
    /// addresses.
    fn dial(&mut self, now: Duration, wanted: &BTreeMap<String, NodeID>, io: &mut Outbox) {
        for (_, link) in self.links.extract_if(.., |address, _| !wanted.contains_key(address)) {
            if let Some(connection) = link.connection {
                io.close(connection);
            }
        }
        for (address, node) in wanted {
            let link = self.links.entry(address.clone()).or_default();
            if link.connection.is_none() && now >= link.dial_at {
                let connection = io.dial(*node, address);
                link.connection = Some(connection);
                link.expires_at = now + self.timeouts.peer_silence;
                self.send_handshake(connection, io);
            }
        }
    }
}
