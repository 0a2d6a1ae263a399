//! Where the other replicas are, and the links to them.
//!
//! Raft only knows IDs. If addresses came from the configuration alone, a replica that is restarted
//! with its old arguments would not know the members that were added since. It would look healthy,
//! but its responses to such a leader would go nowhere, and the cluster would have one voter fewer
//! than everybody thinks. So every handshake carries all the addresses that its sender knows.

use super::Handshake;
use super::outgoing::Link;
use crate::{Identity, Remote};
use little_raft::{Message, ReplicaID};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// We learn of no more replicas than this, because each may cost us two threads. No real cluster
/// comes close.
const MAX_LEARNED: usize = 256;

pub(super) struct Peers<T, D> {
    pub(super) identity: Identity,
    pub(super) founders: BTreeSet<ReplicaID>,
    table: Mutex<Table<T, D>>,
}

struct Table<T, D> {
    /// Includes this replica, for the sake of its address.
    replicas: BTreeMap<ReplicaID, Peer<T, D>>,
    /// `None` once the endpoint has been dropped. From then on we start no more links.
    remote: Option<Remote<T, D>>,
}

struct Peer<T, D> {
    /// The address that the user has set. We always try this one first.
    configured: Option<String>,
    /// The address that the peer has told us or, failing that, another replica has.
    learned: Option<String>,
    link: Option<Link<T, D>>,
    was_reported_missing: bool,
}

impl<T, D> Default for Peer<T, D> {
    fn default() -> Self {
        Peer { configured: None, learned: None, link: None, was_reported_missing: false }
    }
}

impl<T, D> Peers<T, D> {
    pub(super) fn new(
        identity: Identity, founders: BTreeSet<ReplicaID>, address: SocketAddr,
    ) -> Self {
        let own = Peer { learned: Some(address.to_string()), ..Peer::default() };
        let replicas = BTreeMap::from([(identity.replica, own)]);
        Peers { identity, founders, table: Mutex::new(Table { replicas, remote: None }) }
    }

    pub(super) fn attach(&self, remote: Remote<T, D>) {
        self.table.lock().remote = Some(remote);
    }

    pub(super) fn close(&self) {
        let mut table = self.table.lock();
        table.remote = None;
        table.replicas.clear();
    }

    pub(super) fn forget(&self, id: ReplicaID) {
        if id != self.identity.replica {
            self.table.lock().replicas.remove(&id);
        }
    }

    /// The addresses at which to look for a replica, the most trusted first.
    pub(super) fn addresses_of(&self, id: ReplicaID) -> Vec<String> {
        let table = self.table.lock();
        let Some(peer) = table.replicas.get(&id) else { return Vec::new() };
        let mut addresses = Vec::from_iter(peer.configured.iter().chain(&peer.learned).cloned());
        addresses.dedup();
        addresses
    }

    pub(super) fn handshake(&self, to: ReplicaID) -> Handshake {
        let mut addresses = BTreeMap::new();
        for (id, peer) in &self.table.lock().replicas {
            if let Some(address) = peer.configured.as_ref().or(peer.learned.as_ref()) {
                addresses.insert(*id, address.clone());
            }
        }
        let cluster = self.identity.cluster.into();
        let founders = self.founders.clone();
        Handshake { cluster, founders, from: self.identity.replica, to, addresses }
    }
}

impl<T: Serialize + Send + Sync + 'static, D: Serialize + Send + 'static> Peers<T, D> {
    pub(super) fn configure(self: &Arc<Self>, id: ReplicaID, address: String) {
        let Table { replicas, remote } = &mut *self.table.lock();
        let peer = replicas.entry(id).or_default();
        peer.configured = Some(address);
        if id != self.identity.replica {
            // Connecting right away tells the peer where we are, even before we have a message.
            peer.link = remote.clone().map(|remote| Link::start(id, self.clone(), remote));
        }
    }

    /// Takes note of the addresses in a handshake that has come from this IP address.
    ///
    /// We connect to each new replica right away, which passes on all that we know. So two replicas
    /// that only know the same third one soon know each other.
    pub(super) fn learn(self: &Arc<Self>, handshake: Handshake, sender_ip: IpAddr) {
        let Table { replicas, remote } = &mut *self.table.lock();
        for (id, address) in handshake.addresses {
            let has_room = replicas.len() < MAX_LEARNED || replicas.contains_key(&id);
            if id == self.identity.replica || !has_room {
                continue;
            }
            let peer = replicas.entry(id).or_default();
            if id == handshake.from {
                peer.learned = Some(reachable(address, sender_ip));
            } else {
                // Hearsay may be out of date, so it never replaces what we have heard before.
                peer.learned.get_or_insert(address);
            }
            if peer.link.is_none() {
                peer.link = remote.clone().map(|remote| Link::start(id, self.clone(), remote));
            }
        }
    }

    pub(super) fn send(&self, message: Message<T, D>) {
        let id = message.to_id;
        let mut table = self.table.lock();
        let peer = table.replicas.entry(id).or_default();
        if let Some(link) = &peer.link {
            link.send(message);
        } else if !peer.was_reported_missing {
            peer.was_reported_missing = true;
            let own = self.identity.replica;
            log::warn!(
                "replica {own} has no address for replica {id}, and drops its messages to it: start \
                 replica {id} with the address of this one, or call `TcpNetwork::set_peer`"
            );
        }
    }
}

/// A replica that listens on all interfaces announces an address such as `0.0.0.0:7001`. We can
/// reach it at the IP address that its connection came from.
fn reachable(announced: String, sender_ip: IpAddr) -> String {
    match announced.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            SocketAddr::new(sender_ip.to_canonical(), address.port()).to_string()
        }
        _ => announced,
    }
}
