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
//! We look for a replica at several addresses, and try a later one only while the earlier ones
//! fail: the one in its own roster if that is newer than ours, the one in our roster, the one from
//! a roll call, and the one in our list of nodes. Finding it at the last of these is not enough to
//! accept its messages. That takes a roll call, which `moves` explains.
//!
//! If all of those fail, we try the address from a move that we don't know to be committed. The commit
//! index is not durable, so after an outage, all nodes may have forgotten that the move was complete.
//!
//! A node also dials the address that the roster has for the node itself. If it answers its own
//! call, all is well. If another process with its replica ID answers, one of the two is a clone.
//! And if nobody answers, the node has moved, unless a peer says that it reaches the node there.
//! That happens behind NAT, where a node often cannot dial its own public address.
//!
//! We subscribe only to an incarnation whose history includes the last one that we met, and only
//! after our metadata has recorded it durably. `forks` explains why.
//!
//! Five words have a fixed meaning here:
//!
//! * A replica is *found* while it answers at an address that we dial, and is not an old copy.
//! * We have *met* an incarnation once our metadata has recorded it.
//! * An address is *listed* if our roster, or the replica's own newer one, has it for the replica.
//! * An address is *agreed* if a roll call has put the replica there. Our metadata records it.
//! * A replica is *accepted* if we found it at a listed or agreed address, and the address in its own
//!   list has not changed since. We only take messages from accepted replicas.

use super::forks;
use super::identity::MetadataKeeper;
use super::io::Outbox;
use super::moves::{Listing, RollCall, has_unrecorded_address};
use crate::config::{Config, NodeID, Timeouts};
use crate::proto::frame::{ConnectionID, Kind, write_value};
use crate::proto::handshake::{AgreedAddress, Handshake, PeerInfo};
use crate::proto::log::{Incarnation, RosterEntry};
use crate::proto::message::PeerMessage;
use crate::time::{Interval, Warning};
use little_raft::{Index, ReplicaID};
use std::cmp::Reverse;
use std::collections::BTreeMap;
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
    listing: Listing,
    /// The addresses that this node dials.
    links: BTreeMap<String, Link>,
    /// The connections that peers have dialed.
    inbound: BTreeMap<ConnectionID, Inbound>,
    /// Where each replica answers.
    found: BTreeMap<ReplicaID, Found>,
    /// The replicas in `found` that we exchange messages with.
    routes: BTreeMap<ReplicaID, Route>,
    /// Addresses that we are dialing for `add` or `bootstrap`, each with the node that we expect
    /// there and the time at which we stop.
    probes: BTreeMap<String, (NodeID, Duration)>,
    /// The members without a route.
    outages: BTreeMap<ReplicaID, Outage>,
    /// The address at which we last dialed ourselves, if we reached this very process there.
    found_itself_at: Option<String>,
    /// We are dialing `found_itself_at` again, to check that it still leads to us. `tick` starts such
    /// a check, and `handle_handshake` ends it if we answer. If we don't, `poll` forgets the address.
    is_rechecking: bool,
    /// Something has changed that may change the routes.
    is_dirty: bool,
    keepalives: Interval,
    clones: Warning,
    timeouts: Timeouts,
}

/// An address that this node dials, and redials whenever the connection fails.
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

/// An address at which a replica answers, from a data directory that we have no reason to doubt.
#[derive(Debug)]
struct Found {
    address: String,
    /// The newest [`RosterEntry::since`] that we know for the replica.
    address_index: Index,
    standing: Standing,
}

impl Found {
    fn is_accepted(&self) -> bool {
        self.standing == Standing::Accepted
    }
}

/// Whether we take messages from a replica that we have found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// We do, because a roster or a roll call has put it at this address.
    Accepted,
    /// We will once its move is committed, or a roll call is complete.
    Moved,
    /// We only know of it from a third node's roster. It counts in a roll call, but we have nothing
    /// to say to it until our log has caught up.
    Hearsay,
}

/// What we found at an address.
#[derive(Debug)]
pub(super) enum Probe<'a> {
    /// The expected node. It belongs to this cluster, or to none.
    Found(&'a PeerInfo),
    /// Nobody has answered yet. The text says why.
    Pending(String),
    /// Somebody else has answered.
    Mismatch(String),
}

impl Peers {
    pub(super) fn new(timeouts: Timeouts) -> Peers {
        Peers {
            own: PeerInfo::default(),
            listing: Listing::default(),
            links: BTreeMap::new(),
            inbound: BTreeMap::new(),
            found: BTreeMap::new(),
            routes: BTreeMap::new(),
            probes: BTreeMap::new(),
            outages: BTreeMap::new(),
            found_itself_at: None,
            is_rechecking: false,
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
        self.at(&self.routes.get(&replica)?.address)
    }

    /// The handshakes of all nodes that have dialed this one. We have not checked that they are
    /// members.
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
    pub(super) fn is_member_connection(&self, connection: ConnectionID) -> bool {
        self.routes.values().any(|route| route.uses(connection))
    }

    /// The node at the other end of a connection, if the connection is part of a route.
    pub(super) fn member_at(&self, connection: ConnectionID) -> Option<NodeID> {
        let mut routes = self.routes.iter();
        let (replica, _) = routes.find(|(_, route)| route.uses(connection))?;
        Some(self.info(*replica)?.identity.node)
    }

    /// Where a replica is reached at the moment.
    pub(super) fn address(&self, replica: ReplicaID) -> Option<&String> {
        self.routes.get(&replica).map(|route| &route.address)
    }

    /// A member's address in our roster, leaving out a move that is not committed yet.
    pub(super) fn listed_address(&self, replica: ReplicaID) -> Option<&String> {
        self.listing.entries.get(&replica).map(|entry| &entry.address)
    }

    /// When a member became unreachable, or `None` if we can reach it.
    pub(super) fn down_since(&self, replica: ReplicaID) -> Option<Duration> {
        self.outages.get(&replica).map(|outage| outage.since)
    }

    /// Whether all members can be reached.
    pub(super) fn reaches_all(&self) -> bool {
        let mut others = self.own.members.keys().filter(|it| **it != self.own.identity.replica);
        others.all(|replica| self.connection_to(*replica).is_some())
    }

    /// The handshake of a peer that claims to be the leader.
    pub(super) fn leader(&self) -> Option<&PeerInfo> {
        self.routed().find(|peer| peer.leads())
    }

    /// The handshake of a replica that we have found, even if we don't accept its messages yet. It
    /// may be this node.
    pub(super) fn found(&self, replica: ReplicaID) -> Option<&PeerInfo> {
        if replica == self.own.identity.replica {
            return Some(&self.own);
        }
        self.at(&self.found.get(&replica)?.address)
    }

    /// The handshakes of all peers that we have found.
    pub(super) fn all_found(&self) -> impl Iterator<Item = &PeerInfo> {
        self.found.keys().filter_map(|replica| self.found(*replica))
    }

    pub(super) fn found_incarnations(&self) -> BTreeMap<ReplicaID, Incarnation> {
        self.all_found().map(|peer| (peer.identity.replica, peer.identity.incarnation())).collect()
    }

    /// See [`PeerInfo::refused`].
    pub(super) fn refused_incarnations(&self) -> Vec<Incarnation> {
        let missing =
            self.listing.entries.iter().filter(|(replica, _)| self.found(**replica).is_none());
        let copies = missing.filter_map(|(replica, entry)| {
            self.at(&entry.address).filter(|peer| peer.identity.replica == *replica)
        });
        copies.map(|peer| peer.identity.incarnation()).collect()
    }

    pub(super) fn roll_call(&self) -> RollCall<'_> {
        let handshakes = self.all_found().chain([&self.own]);
        let found = handshakes.map(|peer| (peer.identity.replica, peer)).collect();
        RollCall { own: &self.own, found }
    }

    /// Whether this node seems to have moved away from its address in the roster.
    pub(super) fn may_have_moved(&self) -> bool {
        let Some(RosterEntry { address: listed, .. }) = self.own.entry() else { return false };
        if *listed == self.own.address {
            return false;
        }
        // The only voter has nobody to confirm its address, so it always goes by its own list.
        if self.listing.is_only_voter {
            return true;
        }
        // Both addresses may lead here, through NAT or a second DNS name.
        let is_still_there = self.found_itself_at.as_ref() == Some(listed)
            || self.all_found().any(|peer| peer.reaches(&self.own.identity, listed));
        !is_still_there
    }

    /// Whether we know who answers, if anybody, at every address that we are dialing.
    pub(super) fn has_tried_all(&self) -> bool {
        self.links.values().all(Link::has_been_tried)
    }

    /// The handshake of whoever answers at `address`, if we are dialing it.
    pub(super) fn at(&self, address: &str) -> Option<&PeerInfo> {
        self.links.get(address)?.peer.as_ref()
    }

    /// Whether our log has a new address for us that is not committed yet.
    pub(super) fn has_uncommitted_move(&self) -> bool {
        self.listing.entries.get(&self.own.identity.replica) != self.own.entry()
    }

    /// The members that are not at their address in the roster, and where they are instead. The
    /// leader records a move once a quorum reports the same new address.
    pub(super) fn found_elsewhere(&self) -> BTreeMap<ReplicaID, String> {
        let mut found = BTreeMap::new();
        for (replica, RosterEntry { address: listed, .. }) in &self.own.members {
            let address = if *replica == self.own.identity.replica {
                // Don't report a move before we know who answers at our listed address.
                let has_tried = self.found_itself_at.as_ref() == Some(listed)
                    || self.links.get(listed).is_some_and(Link::has_been_tried);
                (has_tried && self.may_have_moved()).then_some(&self.own.address)
            } else {
                self.found.get(replica).map(|found| &found.address)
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

    pub(super) fn set_listing(&mut self, listing: Listing) {
        self.is_dirty |= self.listing.entries != listing.entries;
        self.listing = listing;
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

    /// Dials an address for a while, to see what is there. Returns false if too many probes are
    /// already running.
    pub(super) fn begin_probe(&mut self, now: Duration, node: NodeID, address: &str) -> bool {
        if self.probes.len() >= MAX_PROBES && !self.probes.contains_key(address) {
            return false;
        }
        let until = now + self.timeouts.peer_silence;
        self.is_dirty |= self.probes.insert(address.into(), (node, until)).is_none();
        true
    }

    /// Reconnects to `addresses`, so that any handshake we see from them was sent after this call.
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

    /// Checks who answers at `address`, where we expect to find `node`.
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
                self.is_rechecking = false;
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
        if !self.keepalives.fire_if_due(now, self.timeouts.keepalive) {
            return;
        }
        self.broadcast(&PeerMessage::Keepalive, io);
        self.warn_of_outages(now, metadata);
        self.warn_of_clones(now);
        // After a move, our old address may keep leading to us for a while, for example through a
        // DNS cache. Losing touch with a member suggests that the old address no longer works, so
        // we dial it again to check. Otherwise we would never report our own move.
        self.is_rechecking |= !self.reaches_all()
            && self.found_itself_at.as_ref().is_some_and(|address| *address != self.own.address);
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
        let is_waiting = |replica| self.found.get(replica).is_some_and(|it| !it.is_accepted());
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
                Probe::Found(_) if self.examine(*replica, address, metadata).is_none() => {
                    format!(
                        "node {node} at {address} is running from a different copy of its data \
                         directory than the one this node last saw"
                    )
                }
                Probe::Found(peer) if is_waiting(replica) => format!(
                    "node {node} at {address} now has {} in its own list, and the cluster has not \
                     accepted that move yet. It may need all members to be running",
                    peer.address
                ),
                Probe::Found(_) if has_unrecorded_address(&self.own) || self.may_have_moved() => {
                    format!(
                        "node {node} at {address} has not accepted this node at {}",
                        self.own.address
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

    /// The addresses at which to look for each replica, in order of preference.
    fn candidates(
        &self, config: &Config, metadata: &MetadataKeeper,
    ) -> BTreeMap<ReplicaID, (NodeID, Vec<String>)> {
        let mut entries = Vec::new();
        for peer in self.inbound() {
            if peer.identity.cluster == self.own.identity.cluster {
                let newer = self.listing.newer_entry(peer, &self.own);
                entries.extend(newer.map(|entry| (&peer.identity.replica, entry)));
            }
        }
        entries.sort_by_key(|(_, entry)| Reverse(entry.since));
        entries.extend(&self.listing.entries);
        let roll = self.roll_call().roll();
        entries.extend(roll.iter().filter(|(id, _)| !self.listing.entries.contains_key(id)));
        let mut candidates: BTreeMap<ReplicaID, (NodeID, Vec<String>)> = BTreeMap::new();
        for (replica, entry) in entries {
            let (_, addresses) = candidates.entry(*replica).or_insert((entry.node, Vec::new()));
            addresses.push(entry.address.clone());
        }
        for (replica, (node, addresses)) in &mut candidates {
            let agreed = metadata.agreed_address(*replica, &self.listing);
            addresses.extend(agreed.map(|it| it.address.clone()));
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

    /// Chooses a route to each replica, and opens and closes connections, if anything has changed.
    /// If a peer proves that our data directory is an old copy, returns that peer.
    pub(super) fn poll(
        &mut self, now: Duration, config: &Config, metadata: &mut MetadataKeeper, io: &mut Outbox,
    ) -> Option<NodeID> {
        if now < self.deadline() {
            return None;
        }
        self.is_dirty = false;
        let mut wanted = self.addresses_for_joining(config);
        wanted.extend(self.find_replicas(config, metadata));
        self.advance_roll_call(metadata);
        self.rebuild_routes(metadata, io);
        wanted.extend(self.probes.iter().map(|(address, (node, _))| (address.clone(), *node)));
        // Dial our own address too, as the top of this file explains.
        if let Some(own) = self.own.entry()
            && (self.is_rechecking || self.found_itself_at.as_ref() != Some(&own.address))
        {
            let answer = self.at(&own.address).map(|peer| peer.identity.incarnation());
            let has_tried = self.links.get(&own.address).is_some_and(Link::has_been_tried);
            if has_tried && answer != Some(self.own.identity.incarnation()) {
                self.found_itself_at = None;
            }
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
        self.find_witness()
    }

    /// Works out where each replica answers. Returns the addresses that we have tried along the
    /// way, all of which we want to keep dialing.
    fn find_replicas(
        &mut self, config: &Config, metadata: &MetadataKeeper,
    ) -> BTreeMap<String, NodeID> {
        let mut tried = BTreeMap::new();
        let mut all_found = BTreeMap::new();
        for (replica, (node, addresses)) in self.candidates(config, metadata) {
            let latest = self.own.members.get(&replica).map(|entry| &entry.address);
            let unconfirmed = latest.filter(|address| !addresses.contains(address));
            for address in addresses.iter().chain(unconfirmed) {
                tried.insert(address.clone(), node);
                // An unconfirmed address must not start a roll call, so it only counts if the replica's
                // own roster has it too.
                if let Some(found) = self.examine(replica, address, metadata)
                    && (found.is_accepted() || Some(address) != unconfirmed)
                {
                    all_found.insert(replica, found);
                    break;
                }
                // Don't fall back to the next address until we know the outcome of dialing this
                // one.
                if !self.links.get(address).is_some_and(Link::has_been_tried) {
                    break;
                }
            }
        }
        self.found = all_found;
        tried
    }

    /// Checks that the process at `address` is `replica`, and not an old copy of it.
    fn examine(
        &self, replica: ReplicaID, address: &str, metadata: &MetadataKeeper,
    ) -> Option<Found> {
        let peer = self.at(address)?;
        let identity = &peer.identity;
        if identity.replica != replica || identity.cluster != self.own.identity.cluster {
            return None;
        }
        // Up to three rosters have an entry for the replica. We prefer its own if that is newer
        // than ours, then ours, and as a last resort the most up-to-date one among our peers.
        let listed = self.listing.entries.get(&replica);
        let newer = self.listing.newer_entry(peer, &self.own);
        let best = newer.or(listed).or_else(|| self.roll_call().roll().get(&replica))?;
        let address_index = best.since;
        // There are two ways to recognize an old copy. It may lack the incarnation that the log
        // recorded when it added or moved the replica, or one that we have met ourselves. For the
        // first, we go by our own roster if we can, so that a copy cannot vouch for itself.
        let has_stayed_behind = identity.lacks(listed.unwrap_or(best).incarnation);
        if has_stayed_behind || metadata.finds_stale(identity, address_index) {
            return None;
        }
        let agreed = metadata.agreed_address(replica, &self.listing);
        let is_listed = newer.into_iter().chain(listed).any(|entry| entry.address == address);
        let is_agreed = agreed.is_some_and(|agreed| agreed.address == address);
        // The address alone proves nothing, because it may be forwarded to a new machine. We only
        // compare with the newest record, since going back to an earlier machine is a move too.
        let is_same_machine = match agreed {
            Some(agreed) if agreed.address_index >= address_index => {
                agreed.own_address == peer.address
            }
            _ => best.own_address == peer.address,
        };
        let standing = match newer.or(listed) {
            Some(_) if (is_listed || is_agreed) && is_same_machine => Standing::Accepted,
            Some(_) => Standing::Moved,
            None => Standing::Hearsay,
        };
        Some(Found { address: address.into(), address_index, standing })
    }

    /// Takes the next step for each replica that we have found, but not accepted.
    fn advance_roll_call(&mut self, metadata: &mut MetadataKeeper) {
        let roll_call = self.roll_call();
        let mut accepted = Vec::new();
        for (replica, Found { address, address_index, standing }) in &self.found {
            let Some(peer) = self.found(*replica) else { continue };
            if *standing == Standing::Accepted {
                continue;
            }
            if roll_call.may_remember(peer) {
                metadata.remember(peer, *address_index, &self.own);
            }
            let has_moved = *standing == Standing::Moved
                && !self.listing.has_replaced(*replica, *address_index);
            if has_moved && roll_call.may_accept(peer) {
                let agreed = AgreedAddress {
                    address: address.clone(),
                    address_index: *address_index,
                    own_address: peer.address.clone(),
                };
                metadata.agree(*replica, agreed);
                accepted.push(*replica);
            }
        }
        for (replica, found) in &mut self.found {
            if accepted.contains(replica) {
                found.standing = Standing::Accepted;
            }
        }
    }

    /// Looks for a peer that has met another copy of our data directory, and that we have to
    /// believe.
    fn find_witness(&self) -> Option<NodeID> {
        let is_moving = self.may_have_moved();
        // We normally believe the peers whose messages we accept. While we are moving, we believe
        // nobody: a peer may just have met the machine that we left behind, and the log may still
        // choose us over it. The exception is the only voter, which believes every peer that it has
        // found, because its old machine could have committed writes all by itself.
        let is_believed = |found: &Found| {
            if is_moving { self.listing.is_only_voter } else { found.is_accepted() }
        };
        let believed = self.found.values().filter(|found| is_believed(found));
        let mut peers = believed.filter_map(|found| self.at(&found.address));
        peers.find(|peer| forks::proves_stale(peer, &self.own)).map(|peer| peer.identity.node)
    }

    /// Subscribes to each replica that we have found at an address that we accept.
    fn rebuild_routes(&mut self, metadata: &mut MetadataKeeper, io: &mut Outbox) {
        self.routes.clear();
        for (replica, found) in self.found.iter().filter(|(_, found)| found.is_accepted()) {
            let Some(link) = self.links.get_mut(&found.address) else { continue };
            let (Some(receive), Some(peer)) = (link.connection, &link.peer) else { continue };
            // Only subscribe once this incarnation is durable in our metadata. Otherwise we could
            // count its votes, forget it in a crash, and then accept an older copy of the replica.
            if !metadata.remember(peer, found.address_index, &self.own) {
                continue;
            }
            let incarnation = peer.identity.incarnation();
            debug_assert_eq!(
                metadata.identity().met(*replica),
                Some(incarnation),
                "we take messages only from an incarnation that we will remember after a crash"
            );
            if !link.is_subscribed {
                link.is_subscribed = true;
                io.write(receive, |to| write_value(to, Kind::Peer, 0, &PeerMessage::Subscribe));
            }
            // Find the newest connection that the same process has dialed to us.
            let send = self.inbound.iter().rev().find(|(_, inbound)| {
                inbound.is_subscribed && inbound.peer.identity.incarnation() == incarnation
            });
            let send = send.map(|(connection, _)| *connection);
            self.routes.insert(*replica, Route { address: found.address.clone(), receive, send });
        }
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
                link.dial_at = now;
                link.heard_at = now;
                self.send_handshake(connection, io);
            }
        }
    }
}
