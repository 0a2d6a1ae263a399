//! The connections between this node and its peers.
//!
//! Each node dials each peer, and takes messages only from connections that it has dialed itself.
//! So a replica is whichever process answers at its address, and a clone that runs elsewhere is
//! never heard. That makes two connections for each pair of nodes, and one [`Route`] at each end:
//!
//! ```text
//!   node 1                                       node 2
//!   Link     ── dials, then sends Subscribe ──►  Inbound     carries node 2's messages to node 1
//!   Inbound  ◄─ dials, then sends Subscribe ───  Link        carries node 1's messages to node 2
//! ```
//!
//! We look for a replica at up to three addresses, and use a later one only while the earlier ones
//! fail: the one in our roster, the one in its own roster, and the one in our list of nodes. The
//! second lets a node that slept through a replacement find the new member. The third lets all
//! nodes move at once.
//!
//! A node also dials the address that the roster has for the node itself. If it answers its own
//! call, all is well. If another process with its replica ID answers, one of the two is a clone.
//! And if nobody answers, the node has probably moved.
//!
//! We subscribe only to an incarnation whose history includes the last one that we met, and only
//! after our metadata has recorded it durably. `forks` explains why.

use super::forks::{self, Past};
use super::identity::MetadataKeeper;
use super::io::Outbox;
use crate::config::{Config, NodeID, Timeouts};
use crate::proto::frame::{ConnectionID, Kind, write_value};
use crate::proto::handshake::{Handshake, PeerInfo};
use crate::proto::log::RosterEntry;
use crate::proto::message::PeerMessage;
use crate::time::{Interval, Warning};
use little_raft::ReplicaID;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most addresses that we probe at a time. The value is arbitrary, but each probe needs a
/// thread and a socket, and clients decide what we probe.
const MAX_PROBES: usize = 8;
/// A node that wants to join dials at most this many of the members that others tell it about. The
/// value is arbitrary, and far larger than a real cluster.
const MAX_REPORTED_MEMBERS: usize = 64;

#[derive(Debug)]
pub(super) struct Peers {
    /// Our own handshake, as we last sent it to all peers.
    own: PeerInfo,
    /// The addresses that this node dials.
    links: BTreeMap<String, Link>,
    /// The connections that peers have dialed.
    inbound: BTreeMap<ConnectionID, Inbound>,
    routes: BTreeMap<ReplicaID, Route>,
    /// Addresses that we are dialing for `add` or `bootstrap`, each with the node that we expect
    /// there and the time at which we stop.
    probes: BTreeMap<String, (NodeID, Duration)>,
    /// The addresses of the peers that are on the other side of a fork that a move has caused.
    forked: BTreeSet<String>,
    /// The members without a route.
    outages: BTreeMap<ReplicaID, Outage>,
    /// The address at which we dialed ourselves and reached this very process. We don't have to
    /// dial it again.
    found_itself_at: Option<String>,
    /// Something has changed that may change the routes.
    is_dirty: bool,
    keepalives: Interval,
    clones: Warning,
    timeouts: Timeouts,
}

/// An address that this node dials, again and again if need be.
#[derive(Debug, Default)]
struct Link {
    connection: Option<ConnectionID>,
    /// The handshake of whoever answers there.
    peer: Option<PeerInfo>,
    is_subscribed: bool,
    heard_at: Duration,
    /// When we dialed the current connection or, if there is none, when we will dial next.
    dial_at: Duration,
    backoff: Duration,
    /// Why the last connection failed. The next successful handshake clears this.
    error: Option<String>,
    /// The replica that last answered at this address.
    last_replica: Option<ReplicaID>,
}

impl Link {
    fn has_been_tried(&self) -> bool {
        self.peer.is_some() || self.error.is_some()
    }
}

#[derive(Debug)]
struct Inbound {
    peer: PeerInfo,
    is_subscribed: bool,
    heard_at: Duration,
}

/// The pair of connections between us and one replica.
#[derive(Debug)]
struct Route {
    address: String,
    /// The connection that this node has dialed. The replica's messages arrive through it.
    receive: ConnectionID,
    /// The connection that the same incarnation has dialed to us. We send our messages over it.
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

/// The outcome of trying one of a replica's addresses.
#[derive(Debug, PartialEq, Eq)]
enum Candidate {
    /// The replica answers there, and this is now its route.
    Routed,
    /// We don't know yet, so it is too early to fall back to the next address.
    Pending,
    /// Nobody answers there, or the wrong process does.
    Failed,
}

/// What we found at an address.
#[derive(Debug)]
pub(super) enum Probe<'a> {
    /// The expected node. It belongs to this cluster, or to none.
    Found(&'a PeerInfo),
    /// Nobody has answered, for this reason.
    Pending(String),
    /// Somebody else has answered.
    Mismatch(String),
}

impl Peers {
    pub(super) fn new(timeouts: Timeouts) -> Peers {
        Peers {
            own: PeerInfo::default(),
            links: BTreeMap::new(),
            inbound: BTreeMap::new(),
            routes: BTreeMap::new(),
            probes: BTreeMap::new(),
            forked: BTreeSet::new(),
            outages: BTreeMap::new(),
            found_itself_at: None,
            is_dirty: true,
            keepalives: Interval::default(),
            clones: Warning::default(),
            timeouts,
        }
    }

    pub(super) fn own(&self) -> &PeerInfo {
        &self.own
    }

    /// The handshake of a replica to which there is a route.
    pub(super) fn info(&self, replica: ReplicaID) -> Option<&PeerInfo> {
        self.links.get(&self.routes.get(&replica)?.address)?.peer.as_ref()
    }

    /// The handshakes of all nodes that have dialed this one. They may be anybody.
    pub(super) fn inbound(&self) -> impl Iterator<Item = &PeerInfo> {
        self.inbound.values().map(|inbound| &inbound.peer)
    }

    /// The handshakes of all nodes that this one has dialed.
    pub(super) fn dialed(&self) -> impl Iterator<Item = &PeerInfo> {
        self.links.values().filter_map(|link| link.peer.as_ref())
    }

    /// The handshakes of the replicas to which there is a route.
    fn routed(&self) -> impl Iterator<Item = &PeerInfo> {
        self.routes.keys().filter_map(|replica| self.info(*replica))
    }

    /// The connection for messages to a replica.
    pub(super) fn connection_to(&self, replica: ReplicaID) -> Option<ConnectionID> {
        self.routes.get(&replica)?.send
    }

    /// The replica whose messages we accept from this connection, if any.
    pub(super) fn sender(&self, connection: ConnectionID) -> Option<ReplicaID> {
        let mut routes = self.routes.iter();
        routes.find(|(_, route)| route.receive == connection).map(|(replica, _)| *replica)
    }

    /// Whether a connection leads to a replica of this cluster.
    pub(super) fn is_route(&self, connection: ConnectionID) -> bool {
        self.routes.values().any(|route| route.uses(connection))
    }

    /// The node to which a connection leads, if it is a [route](Self::is_route).
    pub(super) fn member_at(&self, connection: ConnectionID) -> Option<NodeID> {
        let mut routes = self.routes.iter();
        let (replica, _) = routes.find(|(_, route)| route.uses(connection))?;
        Some(self.info(*replica)?.identity.node)
    }

    /// Where a replica is reached at the moment.
    pub(super) fn address(&self, replica: ReplicaID) -> Option<&String> {
        self.routes.get(&replica).map(|route| &route.address)
    }

    /// Since when a member has been unreachable.
    pub(super) fn down_since(&self, replica: ReplicaID) -> Option<Duration> {
        self.outages.get(&replica).map(|outage| outage.since)
    }

    /// Whether all members can be reached.
    pub(super) fn reaches_all(&self) -> bool {
        let mut others = self.own.members.keys().filter(|it| **it != self.own.identity.replica);
        others.all(|replica| self.connection_to(*replica).is_some())
    }

    /// The handshake of a peer that says it leads.
    pub(super) fn leader(&self) -> Option<&PeerInfo> {
        self.routed().find(|peer| peer.leader == Some(peer.identity.replica))
    }

    /// Whether the peer at this address is on the other side of a fork that a move has caused.
    pub(super) fn is_forked(&self, address: &str) -> bool {
        self.forked.contains(address)
    }

    /// The members that are not at their address in the roster, and where they are instead. The
    /// leader records a move once a quorum reports the same new address.
    pub(super) fn found_elsewhere(&self) -> BTreeMap<ReplicaID, String> {
        let mut found = BTreeMap::new();
        for (replica, RosterEntry { address: listed, .. }) in &self.own.members {
            let address = if *replica == self.own.identity.replica {
                // We have moved if we dialed our listed address and did not reach ourselves.
                let has_tried = self.links.get(listed).is_some_and(Link::has_been_tried);
                let is_gone = has_tried && self.found_itself_at.as_ref() != Some(listed);
                is_gone.then_some(&self.own.address)
            } else {
                self.address(*replica)
            };
            if let Some(address) = address.filter(|address| *address != listed) {
                found.insert(*replica, address.clone());
            }
        }
        found
    }

    pub(super) fn is_dialed(&self, connection: ConnectionID) -> bool {
        self.links.values().any(|link| link.connection == Some(connection))
    }

    pub(super) fn send(&self, to: ReplicaID, message: &PeerMessage, io: &mut Outbox) {
        if let Some(connection) = self.connection_to(to) {
            io.write(connection, |to| write_value(to, Kind::Peer, 0, message));
        }
    }

    pub(super) fn broadcast(&self, message: &PeerMessage, io: &mut Outbox) {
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
    pub(super) fn announce(&mut self, own: PeerInfo, io: &mut Outbox) {
        if self.own != own {
            self.own = own;
            self.is_dirty = true;
            for connection in self.connections() {
                self.send_handshake(connection, io);
            }
        }
    }

    /// Dials an address for a while, to see what is there. Returns false if too many are dialed.
    pub(super) fn begin_probe(&mut self, now: Duration, node: NodeID, address: &str) -> bool {
        if self.probes.len() >= MAX_PROBES && !self.probes.contains_key(address) {
            return false;
        }
        let until = now + self.timeouts.peer_silence;
        self.is_dirty |= self.probes.insert(address.into(), (node, until)).is_none();
        true
    }

    /// Drops the connections to these addresses, so that the next answers are newer than this call.
    pub(super) fn redial<'a>(
        &mut self, addresses: impl Iterator<Item = &'a String>, io: &mut Outbox,
    ) {
        for address in addresses {
            if let Some(connection) = self.links.remove(address).and_then(|link| link.connection) {
                io.close(connection);
            }
        }
        self.is_dirty = true;
    }

    /// What was found at an address where this node is expected.
    pub(super) fn probe(&self, node: NodeID, address: &str) -> Probe<'_> {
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
        } else if forks::is_successor(peer, &self.own) {
            format!(
                "node {node} at {address} belongs to a newer cluster, which was restored from a \
                 backup of this one"
            )
        } else if forks::is_successor(&self.own, peer) {
            format!(
                "node {node} at {address} still has the data from before the restore. To bring it \
                 into this cluster, start it with an empty data directory"
            )
        } else if is_other_cluster {
            format!("node {node} at {address} belongs to another cluster with the same name")
        } else if self.is_forked(address) && peer.moves > self.own.moves {
            format!(
                "node {node} at {address} knows of a move that this node does not, and the two \
                 have talked to different copies of a node. Stop the copies that you don't want, \
                 and replace the nodes that have talked to them"
            )
        } else if self.is_forked(address) {
            format!(
                "node {node} at {address} has talked to the old copy of a node that has moved, so \
                 its log may have forked from this one. Stop the old copies, and replace node \
                 {node}"
            )
        } else {
            return Probe::Found(peer);
        })
    }

    /// Records that bytes have arrived on a connection.
    pub(super) fn heard(&mut self, now: Duration, connection: ConnectionID) {
        if let Some(inbound) = self.inbound.get_mut(&connection) {
            inbound.heard_at = now;
        } else if let Some(link) = self.link_mut(connection) {
            link.heard_at = now;
        }
    }

    fn link_mut(&mut self, connection: ConnectionID) -> Option<&mut Link> {
        self.links.values_mut().find(|link| link.connection == Some(connection))
    }

    pub(super) fn handle_handshake(
        &mut self, now: Duration, connection: ConnectionID, peer: PeerInfo, io: &mut Outbox,
    ) {
        self.is_dirty = true;
        let is_itself = peer.identity.incarnation() == self.own.identity.incarnation();
        let mut links = self.links.iter_mut();
        if let Some((address, link)) = links.find(|(_, it)| it.connection == Some(connection)) {
            link.last_replica = Some(peer.identity.replica);
            link.peer = Some(peer);
            link.error = None;
            link.backoff = Duration::ZERO;
            if is_itself {
                self.found_itself_at = Some(address.clone());
            }
        } else if let Some(inbound) = self.inbound.get_mut(&connection) {
            inbound.peer = peer;
        } else {
            // A new inbound connection suggests that a peer has just started, so skip the backoff
            // and redial now.
            for link in self.links.values_mut().filter(|link| link.connection.is_none()) {
                link.dial_at = now;
            }
            self.inbound.insert(connection, Inbound { peer, is_subscribed: false, heard_at: now });
            self.send_handshake(connection, io);
        }
    }

    pub(super) fn handle_subscribe(&mut self, connection: ConnectionID) {
        if let Some(inbound) = self.inbound.get_mut(&connection) {
            inbound.is_subscribed = true;
            self.is_dirty = true;
        }
    }

    /// Handles a closed connection. Returns the replica that may be down, which is the one that
    /// last answered at this address, unless we can reach it at another.
    pub(super) fn handle_closed(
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
    pub(super) fn deadline(&self) -> Duration {
        let idle = self.links.values().filter(|link| link.connection.is_none());
        let dial_at = idle.map(|link| link.dial_at).min().unwrap_or(Duration::MAX);
        if self.is_dirty { Duration::ZERO } else { dial_at }
    }

    /// Sends keepalives, closes silent connections, and warns about problems that persist.
    pub(super) fn tick(&mut self, now: Duration, metadata: &MetadataKeeper, io: &mut Outbox) {
        if !self.keepalives.is_due(now, self.timeouts.keepalive) {
            return;
        }
        self.broadcast(&PeerMessage::Keepalive, io);
        self.warn_of_outages(now, metadata);
        self.warn_of_clones(now);
        // After a move, our old address may keep leading to us for a while, for example through a
        // DNS cache. Losing touch with a member suggests that the old address no longer works, so
        // we dial it again to check. Otherwise we would never report our own move.
        if !self.reaches_all() {
            self.found_itself_at.take_if(|address| *address != self.own.address);
        }
        // If we have not subscribed to whoever answered, we count the silence from when we dialed,
        // whatever they send. That closes the link after a while, and the address may lead to the
        // right process next time.
        let heard_at = |link: &Link| if link.is_subscribed { link.heard_at } else { link.dial_at };
        let dialed =
            self.links.values().filter_map(|link| Some((link.connection?, heard_at(link))));
        let inbound = self.inbound.iter().map(|(id, inbound)| (*id, inbound.heard_at));
        for (connection, heard_at) in dialed.chain(inbound).collect::<Vec<_>>() {
            if now - heard_at > self.timeouts.peer_silence {
                io.close(connection);
                self.handle_closed(now, connection, "it is not responding");
            }
        }
        self.probes.retain(|_, (_, until)| now < *until);
        self.is_dirty = true;
    }

    fn warn_of_outages(&mut self, now: Duration, metadata: &MetadataKeeper) {
        for (replica, RosterEntry { node, address, .. }) in &self.own.members {
            let Some(since) = self.down_since(*replica) else { continue };
            let text = match self.probe(*node, address) {
                Probe::Mismatch(text) => text,
                // A node that is being restarted is back after a few seconds.
                _ if now - since < self.timeouts.peer_silence => continue,
                Probe::Pending(text) => text,
                Probe::Found(peer) if peer.identity.replica != *replica => format!(
                    "node {node} at {address} is using a different data directory than the member \
                     with that ID. If the old one is lost, run `add {node}={address}`"
                ),
                Probe::Found(peer) if metadata.finds_stale(&peer.identity) => {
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

    fn warn_of_clones(&mut self, now: Duration) {
        let is_clone = |peer: &&PeerInfo| {
            let original = self.info(peer.identity.replica);
            original.is_some_and(|original| peer.identity.is_clone_of(&original.identity))
        };
        let clone = self.inbound().find(is_clone).map(|peer| peer.identity.node);
        if let Some(node) = clone {
            let text = format!(
                "a clone of node {node} is running at another address, and is being ignored"
            );
            self.clones.remind(now, &text);
        }
    }

    /// Where each replica may be, the best address first.
    fn candidates(&self, config: &Config) -> BTreeMap<ReplicaID, (NodeID, Vec<String>)> {
        let mut candidates: BTreeMap<ReplicaID, (NodeID, Vec<String>)> = BTreeMap::new();
        let mut listed: Vec<_> = self.own.members.iter().collect();
        // Our log may be too old to show the present leader, or its address.
        for peer in self.inbound() {
            if peer.identity.cluster == self.own.identity.cluster {
                listed.extend(peer.members.get_key_value(&peer.identity.replica));
            }
        }
        for (replica, entry) in listed {
            let (_, addresses) = candidates.entry(*replica).or_insert((entry.node, Vec::new()));
            addresses.push(entry.address.clone());
        }
        for (node, addresses) in candidates.values_mut() {
            addresses.extend(config.seeds.get(node).cloned());
        }
        candidates.remove(&self.own.identity.replica);
        candidates
    }

    /// The addresses at which a node that is not a member looks for its cluster: those in its own
    /// list and, with auto-join, those of the members that other nodes report.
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
        if asks_to_join || own.cluster.is_none() {
            addresses.extend(config.seeds.iter().map(|(node, address)| (address.clone(), *node)));
        }
        addresses.retain(|_, node| *node != config.node);
        addresses
    }

    /// Finds a leader that knows of more moves than we do. While we are catching up, our roster is
    /// out of date, and may still have the addresses of old machines. We use this leader's roster
    /// to recognize those.
    ///
    /// If we are already connected to a leader, or are the leader, we consider no other. It could
    /// have been elected by a set of copies.
    fn better_informed_leader(&self, past: Past<'_>) -> Option<&PeerInfo> {
        let leads = |peer: &&PeerInfo| peer.leader == Some(peer.identity.replica);
        let is_better_informed = |peer: &&PeerInfo| {
            let is_ours = peer.identity.cluster == self.own.identity.cluster;
            is_ours && peer.moves > self.own.moves && !past.contradicts(peer)
        };
        match self.routed().chain([&self.own]).find(leads) {
            Some(leader) => Some(leader).filter(is_better_informed),
            None => {
                let mut leaders = self.inbound().filter(leads).filter(is_better_informed);
                leaders.find(|leader| !self.has_moved_with_a_copy(leader))
            }
        }
    }

    fn has_moved_with_a_copy(&self, peer: &PeerInfo) -> bool {
        forks::has_moved_with_a_copy(peer, &self.own, self.routed().map(|member| &member.identity))
    }

    fn find_forks(&mut self, metadata: &MetadataKeeper) {
        let mut forked = BTreeSet::new();
        for (address, link) in &self.links {
            let Some(peer) = &link.peer else { continue };
            let members = self.routed().map(|member| &member.identity);
            // At an address from our roster, the peer is more likely to be right, and the member
            // that it contradicts to be an old copy.
            let is_listed = self.own.members.values().any(|member| member.address == *address);
            // A leader learns of each move before its followers do, and must not cut off the very
            // follower that it needs to commit the move. So twins only keep us from starting to talk.
            let is_new = !self.routes.values().any(|route| route.address == *address);
            if forks::is_left_behind(peer, &self.own, members)
                || (is_new && forks::has_met_a_twin(peer, &self.own, metadata.peer_histories()))
                || (!is_listed && self.has_moved_with_a_copy(peer))
            {
                forked.insert(address.clone());
            }
        }
        self.forked = forked;
    }

    /// Chooses a route to each replica, and opens and closes connections, if anything has changed.
    pub(super) fn poll(
        &mut self, now: Duration, config: &Config, past: Past<'_>, metadata: &mut MetadataKeeper,
        io: &mut Outbox,
    ) {
        if now < self.deadline() {
            return;
        }
        self.is_dirty = false;
        self.find_forks(metadata);
        // Rebuild all routes from scratch, and collect the addresses that we want to stay connected
        // to along the way.
        let mut wanted = self.addresses_for_joining(config);
        let leader = self.better_informed_leader(past).cloned();
        self.routes.clear();
        for (replica, (node, addresses)) in self.candidates(config) {
            for address in addresses {
                let candidate =
                    self.try_route(replica, &address, leader.as_ref(), past, metadata, io);
                wanted.insert(address, node);
                if candidate != Candidate::Failed {
                    break;
                }
            }
        }
        wanted.extend(self.probes.iter().map(|(address, (node, _))| (address.clone(), *node)));
        // Dial our own address too, as the top of this file explains.
        if let Some(own) = self.own.members.get(&self.own.identity.replica)
            && self.found_itself_at.as_ref() != Some(&own.address)
        {
            wanted.insert(own.address.clone(), own.node);
        }
        self.dial(now, &wanted, io);
        let mut outages = BTreeMap::new();
        for replica in self.own.members.keys().copied() {
            if replica != self.own.identity.replica && self.connection_to(replica).is_none() {
                let new = Outage { since: now, warning: Warning::default() };
                outages.insert(replica, self.outages.remove(&replica).unwrap_or(new));
            }
        }
        self.outages = outages;
    }

    /// Makes `address` the route to `replica`, if the right process answers there. `leader` is the
    /// [better informed leader](Self::better_informed_leader), if there is one.
    fn try_route(
        &mut self, replica: ReplicaID, address: &str, leader: Option<&PeerInfo>, past: Past<'_>,
        metadata: &mut MetadataKeeper, io: &mut Outbox,
    ) -> Candidate {
        let Some(link) = self.links.get_mut(address) else { return Candidate::Pending };
        let (Some(receive), Some(peer)) = (link.connection, &link.peer) else {
            return if link.error.is_none() { Candidate::Pending } else { Candidate::Failed };
        };
        let identity = &peer.identity;
        let is_member =
            identity.replica == replica && identity.cluster == self.own.identity.cluster;
        let best_informed = leader.unwrap_or(&self.own);
        let is_outdated =
            metadata.finds_stale(identity) || forks::has_moved_away(peer, address, best_informed);
        let is_forked = self.forked.contains(address) || past.contradicts(peer);
        if !is_member || is_outdated || is_forked {
            return Candidate::Failed;
        }
        // We may only subscribe once this incarnation is durable in our metadata.
        if !metadata.remember(peer, &self.own) {
            return Candidate::Pending;
        }
        if !link.is_subscribed {
            link.is_subscribed = true;
            io.write(receive, |to| write_value(to, Kind::Peer, 0, &PeerMessage::Subscribe));
        }
        // Find the newest connection that the same process has dialed to us.
        let send = self.inbound.iter().rev().find(|(_, inbound)| {
            inbound.is_subscribed && inbound.peer.identity.incarnation() == identity.incarnation()
        });
        let send = send.map(|(connection, _)| *connection);
        debug_assert_eq!(
            metadata.identity().peers.get(&replica),
            Some(&identity.incarnation()),
            "we take messages only from an incarnation that we will remember after a crash"
        );
        self.routes.insert(replica, Route { address: address.into(), receive, send });
        Candidate::Routed
    }

    /// Keeps a connection to each of these addresses, and to no other.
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
                link.dial_at = now;
                link.heard_at = now;
                self.send_handshake(connection, io);
            }
        }
    }
}
