//! Where the other replicas are, and the links to them.
//!
//! Raft only knows IDs. If addresses came from the configuration alone, a replica that is restarted
//! with its old arguments would not know the members that were added since. It would look healthy,
//! but its responses to such a leader would go nowhere, and the cluster would have one voter fewer
//! than everybody thinks. So every handshake carries all the addresses that its sender knows.
//!
//! Left at that, the address of a removed replica would be dialled and passed around forever. So a
//! link that cannot reach a non-member gives up, and the address is forgotten with it. If that
//! replica turns out to be alive after all, it tells us where it is when it next connects.

use super::Handshake;
use super::outgoing::Link;
use super::warnings::Warnings;
use crate::{Identity, Remote};
use little_raft::{Message, ReplicaID};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// We stop learning addresses at this many replicas, because each one can cost us two threads. No
/// real cluster comes close.
const MAX_LEARNED: usize = 256;

pub(super) struct Peers<T, D> {
    pub(super) identity: Identity,
    pub(super) founders: BTreeSet<ReplicaID>,
    pub(super) warnings: Warnings,
    table: Mutex<Table<T, D>>,
}

struct Table<T, D> {
    /// Includes this replica, because we advertise its address along with the others.
    replicas: BTreeMap<ReplicaID, Peer<T, D>>,
    /// `None` once the endpoint has been dropped. From then on we start no more links.
    remote: Option<Remote<T, D>>,
}

struct Peer<T, D> {
    /// The address that the user has set. We always try this one first.
    configured: Option<String>,
    /// The address that the peer itself advertised or, failing that, one that another replica
    /// passed on.
    learned: Option<String>,
    link: Option<Link<T, D>>,
    /// Counts the open connections from the peer to us. Each of them holds a clone of this `Arc`.
    incoming: Arc<()>,
}

impl<T, D> Default for Peer<T, D> {
    fn default() -> Self {
        Peer { configured: None, learned: None, link: None, incoming: Arc::default() }
    }
}

impl<T, D> Peers<T, D> {
    pub(super) fn new(
        identity: Identity, founders: BTreeSet<ReplicaID>, address: SocketAddr,
    ) -> Self {
        let own = Peer { learned: Some(address.to_string()), ..Peer::default() };
        let replicas = BTreeMap::from([(identity.replica, own)]);
        let table = Mutex::new(Table { replicas, remote: None });
        Peers { identity, founders, warnings: Warnings::default(), table }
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

    /// Forgets a replica and returns true, unless the user has set its address or it is connected
    /// to us. A connected replica is clearly alive, and perhaps its name just does not resolve yet.
    /// We have to keep its address, because it would not send it again.
    pub(super) fn forget_if_unused(&self, id: ReplicaID) -> bool {
        let mut table = self.table.lock();
        let is_used = table
            .replicas
            .get(&id)
            .is_some_and(|peer| peer.configured.is_some() || Arc::strong_count(&peer.incoming) > 1);
        if !is_used {
            table.replicas.remove(&id);
        }
        !is_used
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
        if peer.configured.as_ref() != Some(&address) {
            peer.configured = Some(address);
            peer.link = self.start_link(id, remote);
        }
    }

    /// Records the addresses in a handshake that came from `sender_ip`. The caller must hold on to
    /// the result for as long as the connection is open, which marks the sender as connected.
    pub(super) fn learn(
        self: &Arc<Self>, handshake: Handshake, sender_ip: IpAddr,
    ) -> Option<Arc<()>> {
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
                peer.link = self.start_link(id, remote);
            }
        }
        replicas.get(&handshake.from).map(|sender| sender.incoming.clone())
    }

    /// We connect to a replica as soon as we have its address, even without a message for it, because
    /// the handshake passes on all that we know. So two replicas that only know the same third one
    /// soon know each other.
    fn start_link(
        self: &Arc<Self>, id: ReplicaID, remote: &Option<Remote<T, D>>,
    ) -> Option<Link<T, D>> {
        if id == self.identity.replica {
            return None;
        }
        Some(Link::start(id, self.clone(), remote.clone()?))
    }

    pub(super) fn send(&self, message: Message<T, D>) {
        let id = message.to_id;
        if let Some(Peer { link: Some(link), .. }) = self.table.lock().replicas.get(&id) {
            return link.send(message);
        }
        let own = self.identity.replica;
        self.warnings.warn(format!(
            "replica {own} has no address for replica {id}, so it is dropping messages to it: \
             start replica {id} with the address of this one, or call `TcpNetwork::set_peer`"
        ));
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
