//! What the threads of a network share: its groups, and where the other processes are.
//!
//! Raft only knows IDs. If addresses came from the configuration alone, a process that is restarted
//! with its old arguments would not know the members that were added since. It would look healthy,
//! but its responses to such a leader would go nowhere, and the cluster would have one voter fewer
//! than everybody thinks. So every handshake carries all the addresses that its sender knows.
//!
//! Left at that, the address of a removed replica would be dialled and passed around forever. So a
//! dialer that cannot reach a non-member gives up, and the address is forgotten with it. If that
//! replica turns out to be alive after all, it tells us where it is when it next connects.

use super::frame::Hello;
use super::link::{Group, Link};
use super::transport::Transport;
use crate::logger::Logger;
use little_raft::{Hint, ReplicaID};
use little_raft_disk::Identity;
use little_raft_system::Limit;
use little_raft_system::streams::Stream;
use little_raft_system::sync::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

/// We stop learning addresses at this many replicas, because each one can cost us two threads. No
/// real cluster comes close.
const MAX_PEERS: Limit = Limit::new("peers", 128, 8);
/// The longest host name, a colon and a port.
const MAX_ADDRESS_BYTES: usize = 260;

pub(crate) type Addresses = BTreeMap<ReplicaID, String>;

/// Called with all learned addresses whenever they have changed.
pub(crate) type StoreAddresses = Box<dyn FnMut(Addresses) + Send>;

pub(super) struct Peers {
    pub(super) identity: Identity,
    pub(super) transport: Transport,
    pub(super) groups: RwLock<BTreeMap<Arc<str>, Arc<Group>>>,
    pub(super) logger: Logger,
    table: Mutex<Table>,
    store_addresses: Mutex<StoreAddresses>,
}

struct Table {
    /// The address that we tell the others to dial.
    own_address: String,
    peers: BTreeMap<ReplicaID, Peer>,
    is_closed: bool,
}

#[derive(Default)]
struct Peer {
    /// The address that the user has set. We always try this one first.
    configured: Option<String>,
    /// The address that the peer itself advertised or, failing that, one that another replica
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
        identity: Identity, transport: Transport, own_address: String, learned: Addresses,
        store_addresses: StoreAddresses,
    ) -> Peers {
        let mut peers: BTreeMap<ReplicaID, Peer> = BTreeMap::new();
        for (id, address) in learned {
            peers.entry(id).or_default().learned = Some(address);
        }
        Peers {
            identity,
            transport,
            groups: RwLock::default(),
            logger: Logger::new(format!("replica {}", identity.replica)),
            table: Mutex::new(Table { own_address, peers, is_closed: false }),
            store_addresses: Mutex::new(store_addresses),
        }
    }

    pub(super) fn group(&self, name: &str) -> Option<Arc<Group>> {
        self.groups.read().get(name).cloned()
    }

    pub(super) fn hint_all_groups(&self, hint: Hint) {
        for group in self.groups.read().values() {
            group.replica.hint(hint);
        }
    }

    pub(super) fn link(&self, id: ReplicaID) -> Option<Arc<Link>> {
        self.table.lock().peers.get(&id).map(|peer| peer.link.clone())
    }

    pub(super) fn links(&self) -> Vec<(ReplicaID, Arc<Link>)> {
        self.table.lock().peers.iter().map(|(id, peer)| (*id, peer.link.clone())).collect()
    }

    pub(super) fn close(&self) {
        let mut table = self.table.lock();
        table.is_closed = true;
        table.peers.clear();
    }

    pub(super) fn set_own_address(&self, address: String) {
        self.table.lock().own_address = address;
    }

    /// Records the address that the user has set for a peer, and returns the link to that peer.
    pub(super) fn configure(&self, id: ReplicaID, address: String) -> Arc<Link> {
        let mut table = self.table.lock();
        let peer = table.peers.entry(id).or_default();
        peer.configured = Some(address);
        peer.link.clone()
    }

    /// The addresses at which to look for a replica, the most trusted first.
    pub(super) fn addresses_of(&self, id: ReplicaID) -> Vec<String> {
        let table = self.table.lock();
        let Some(peer) = table.peers.get(&id) else { return Vec::new() };
        let mut addresses = Vec::from_iter(peer.configured.iter().chain(&peer.learned).cloned());
        addresses.dedup();
        addresses
    }

    /// The addresses that we tell the others, including our own.
    pub(super) fn advertised(&self) -> Addresses {
        let table = self.table.lock();
        let mut addresses = Addresses::from([(self.identity.replica, table.own_address.clone())]);
        for (id, peer) in &table.peers {
            if let Some(address) = peer.configured.as_ref().or(peer.learned.as_ref()) {
                addresses.insert(*id, address.clone());
            }
        }
        addresses
    }

    /// Records a peer's new connection, and closes its previous one. Returns the link to that peer,
    /// or `None` if we cannot take any more peers.
    pub(super) fn admit(&self, id: ReplicaID, socket: &Arc<dyn Stream>) -> Option<Arc<Link>> {
        let mut table = self.table.lock();
        let peer = table.find_or_add(id)?;
        if let Some(previous) = peer.incoming() {
            previous.shut_down();
        }
        peer.incoming = Some(Arc::downgrade(socket));
        Some(peer.link.clone())
    }

    pub(super) fn learn_addresses(&self, hello: Hello, sender_ip: Option<IpAddr>) {
        let mut table = self.table.lock();
        let before = table.learned();
        for (id, address) in hello.addresses {
            if id == self.identity.replica || !is_plausible(&address) {
                continue;
            }
            let Some(peer) = table.find_or_add(id) else { continue };
            if id == hello.from {
                peer.learned = Some(reachable(address, sender_ip));
            } else {
                // Hearsay may be out of date, so it never replaces what we have heard before.
                peer.learned.get_or_insert(address);
            }
        }
        let has_changed = table.learned() != before;
        drop(table);
        if has_changed {
            self.store_learned();
        }
    }

    /// Forgets a replica and returns true, unless it may be a member of some group, the user has
    /// set its address, or it is connected to us. A connected replica is clearly alive, and perhaps
    /// its name just does not resolve yet. We have to keep its address, because it would not send
    /// it again.
    pub(super) fn forget_if_unused(&self, id: ReplicaID) -> bool {
        if self.may_be_member(id) {
            return false;
        }
        let mut table = self.table.lock();
        let is_used = |peer: &Peer| peer.configured.is_some() || peer.incoming().is_some();
        if table.peers.get(&id).is_none_or(is_used) {
            return false;
        }
        table.peers.remove(&id);
        drop(table);
        self.store_learned();
        true
    }

    /// While a group is loading its log or waiting to be added, we don't know its members, and have
    /// to assume that the replica is one.
    fn may_be_member(&self, id: ReplicaID) -> bool {
        let groups = self.groups.read();
        let may_have_it = |group: &Arc<Group>| {
            let Some(status) = group.replica.status.get() else { return true };
            let members = status.membership.members();
            members.is_empty() || members.contains(&id)
        };
        groups.is_empty() || groups.values().any(may_have_it)
    }

    fn store_learned(&self) {
        // We take this lock first, so that an older list cannot be stored after a newer one.
        let mut store_addresses = self.store_addresses.lock();
        let table = self.table.lock();
        if !table.is_closed {
            let learned = table.learned();
            drop(table);
            store_addresses(learned);
        }
    }
}

impl Table {
    fn find_or_add(&mut self, id: ReplicaID) -> Option<&mut Peer> {
        let has_room = self.peers.len() < MAX_PEERS.get() || self.peers.contains_key(&id);
        if has_room && !self.is_closed { Some(self.peers.entry(id).or_default()) } else { None }
    }

    fn learned(&self) -> Addresses {
        self.peers.iter().filter_map(|(id, peer)| Some((*id, peer.learned.clone()?))).collect()
    }
}

pub(super) fn is_plausible(address: &str) -> bool {
    (1..=MAX_ADDRESS_BYTES).contains(&address.len())
        && address.bytes().all(|byte| byte.is_ascii_graphic())
}

/// A replica that listens on all interfaces announces an address such as `0.0.0.0:7001`. We can
/// reach it at the IP address that its connection came from.
fn reachable(announced: String, sender_ip: Option<IpAddr>) -> String {
    match (announced.parse::<SocketAddr>(), sender_ip) {
        (Ok(address), Some(sender_ip)) if address.ip().is_unspecified() => {
            SocketAddr::new(sender_ip.to_canonical(), address.port()).to_string()
        }
        _ => announced,
    }
}
