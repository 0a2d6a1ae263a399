//! What the threads of a network share: its groups, and its peers.
//!
//! A host names its peers by address, so it can dial any of them as soon as it has a packet.
//!
//! An `Endpoint` names them by ID, and needs to know the *location* of each. If those came from the
//! configuration alone, a process that is restarted with its old arguments would not know the
//! members that were added since. It would look healthy, but its responses to such a leader would
//! go nowhere. So every handshake carries all the locations that its sender knows.
//!
//! Either way, we don't want to dial a peer that has left forever. A dialer that gets neither an
//! answer nor a packet gives up, and we forget the peer. If that turns out to be alive after all,
//! it connects to us again.

use super::frame::{Hello, ProcessID};
use super::link::{Group, Link};
use super::transport::Transport;
use crate::api::address::{Address, is_plausible};
use crate::transport::inbox::PeerEventKind;
use crate::util::logger::Logger;
use little_raft::ReplicaID;
use little_raft_system as system;
use little_raft_system::Limit;
use little_raft_system::streams::Stream;
use little_raft_system::sync::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

/// We accept no further peers once we have this many, because each one can cost us two threads. No
/// real cluster comes close.
const MAX_PEERS: Limit = Limit::new("peers", 128, 16);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    ByAddress,
    ByID,
}

pub(super) struct Peers {
    pub(super) cluster: String,
    pub(super) own: Address,
    pub(super) naming: Naming,
    pub(super) process: ProcessID,
    pub(super) transport: Transport,
    pub(super) groups: RwLock<BTreeMap<Arc<str>, Arc<Group>>>,
    pub(super) logger: Logger,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// If we go by an ID, where we tell the others to dial.
    own_location: Option<String>,
    peers: BTreeMap<Address, Peer>,
    is_closed: bool,
}

#[derive(Default)]
struct Peer {
    /// The location that the user has set. We always try this one first.
    configured: Option<String>,
    /// The location that the peer itself advertised or, failing that, one that another replica
    /// passed on.
    learned: Option<String>,
    link: Arc<Link>,
    /// The peer's connection to us, for as long as it is open.
    incoming: Option<Weak<dyn Stream>>,
}

impl Peer {
    fn incoming(&self) -> Option<Arc<dyn Stream>> {
        self.incoming.as_ref()?.upgrade()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.link.update(|state| state.is_closed = true);
    }
}

impl Peers {
    pub(super) fn new(
        cluster: String, own: Address, naming: Naming, transport: Transport,
    ) -> Peers {
        let kind = if naming == Naming::ByID { "replica" } else { "host" };
        Peers {
            logger: Logger::new(format!("{kind} {own}")),
            cluster,
            own,
            naming,
            process: ProcessID(system::random()),
            transport,
            groups: RwLock::default(),
            table: Mutex::default(),
        }
    }

    pub(super) fn group(&self, name: &str) -> Option<Arc<Group>> {
        self.groups.read().get(name).cloned()
    }

    pub(super) fn tell_all_groups(&self, about: &Address, kind: PeerEventKind) {
        for group in self.groups.read().values() {
            group.mailbox.tell(about, kind);
        }
    }

    /// The link on which to send to a peer. `None` if we don't know where it is.
    pub(super) fn link(&self, to: &Address) -> Option<Arc<Link>> {
        let mut table = self.table.lock();
        if let Some(peer) = table.peers.get(to) {
            return Some(peer.link.clone());
        }
        let can_dial = self.naming == Naming::ByAddress;
        can_dial.then(|| table.peers.entry(to.clone()).or_default().link.clone())
    }

    /// The link to a peer that has dialed us. `None` if we cannot take any more peers.
    pub(super) fn link_back(&self, to: &Address) -> Option<Arc<Link>> {
        Some(self.table.lock().find_or_add(to)?.link.clone())
    }

    pub(super) fn links(&self) -> Vec<(Address, Arc<Link>)> {
        self.table.lock().peers.iter().map(|(to, peer)| (to.clone(), peer.link.clone())).collect()
    }

    pub(super) fn close(&self) {
        let mut table = self.table.lock();
        table.is_closed = true;
        table.peers.clear();
    }

    /// Records a peer's new connection, and closes its previous one. Returns false if we have
    /// forgotten the peer since we got its `link`.
    pub(super) fn admit(&self, from: &Address, link: &Arc<Link>, socket: &Arc<dyn Stream>) -> bool {
        let mut table = self.table.lock();
        let peer = table.peers.get_mut(from).filter(|peer| Arc::ptr_eq(&peer.link, link));
        let Some(peer) = peer else { return false };
        if let Some(previous) = peer.incoming() {
            previous.shut_down();
        }
        peer.incoming = Some(Arc::downgrade(socket));
        true
    }

    /// Forgets a peer and returns true, unless we could need its location again, or it is connected
    /// to us. A connected peer is clearly alive, and perhaps its name just does not resolve yet.
    pub(super) fn forget_if_unused(&self, name: &Address) -> bool {
        if self.naming == Naming::ByID && name.as_id().is_some_and(|id| self.may_be_member(id)) {
            return false;
        }
        let mut table = self.table.lock();
        let is_used = |peer: &Peer| peer.configured.is_some() || peer.incoming().is_some();
        if table.peers.get(name).is_none_or(is_used) {
            return false;
        }
        table.peers.remove(name);
        true
    }

    fn may_be_member(&self, _id: ReplicaID) -> bool {
        true
    }

    /// What to dial in order to reach a peer, the most trusted first.
    pub(super) fn locations_of(&self, name: &Address) -> Vec<String> {
        if self.naming == Naming::ByAddress {
            return name.spellings();
        }
        let table = self.table.lock();
        let Some(peer) = table.peers.get(name) else { return Vec::new() };
        let mut locations = Vec::from_iter(peer.configured.iter().chain(&peer.learned).cloned());
        locations.dedup();
        locations
    }

    pub(super) fn set_own_location(&self, location: String) {
        self.table.lock().own_location = Some(location);
    }

    /// Records the location that the user has set for a peer, and returns the link to that peer.
    pub(super) fn configure(&self, name: &Address, location: String) -> Arc<Link> {
        let mut table = self.table.lock();
        let peer = table.peers.entry(name.clone()).or_default();
        peer.configured = Some(location);
        peer.link.clone()
    }

    /// The locations that we tell the others, including our own. A host has none.
    pub(super) fn advertised(&self) -> BTreeMap<Address, String> {
        let table = self.table.lock();
        let mut locations = BTreeMap::new();
        locations.extend(table.own_location.clone().map(|own| (self.own.clone(), own)));
        for (name, peer) in &table.peers {
            if let Some(location) = peer.configured.as_ref().or(peer.learned.as_ref()) {
                locations.insert(name.clone(), location.clone());
            }
        }
        locations
    }

    pub(super) fn learn_locations(&self, hello: Hello, sender_ip: Option<IpAddr>) {
        let mut table = self.table.lock();
        for (name, location) in hello.locations {
            if name == self.own || !is_plausible(&location) {
                continue;
            }
            let Some(peer) = table.find_or_add(&name) else { continue };
            if name == hello.from {
                peer.learned = Some(reachable(location, sender_ip));
            } else {
                // Hearsay may be out of date, so it never replaces what we have heard before.
                peer.learned.get_or_insert(location);
            }
        }
    }
}

impl Table {
    fn find_or_add(&mut self, name: &Address) -> Option<&mut Peer> {
        let has_room = self.peers.len() < MAX_PEERS.get() || self.peers.contains_key(name);
        (has_room && !self.is_closed).then(|| self.peers.entry(name.clone()).or_default())
    }
}

/// A replica that listens on all interfaces announces a location such as `0.0.0.0:7001`. We can
/// reach it at the IP address that its connection came from.
fn reachable(announced: String, sender_ip: Option<IpAddr>) -> String {
    match (announced.parse::<SocketAddr>(), sender_ip) {
        (Ok(address), Some(sender_ip)) if address.ip().is_unspecified() => {
            SocketAddr::new(sender_ip.to_canonical(), address.port()).to_string()
        }
        _ => announced,
    }
}
