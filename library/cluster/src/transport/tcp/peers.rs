//! What the threads of a network share: its groups, and its peers.
//!
//! Peers go by their addresses, so we can dial any of them as soon as we have a packet for it. We
//! don't want to dial a peer that has left forever, though. A dialer that gets neither an answer
//! nor a packet gives up, and we forget the peer. If it is alive after all, it connects to us
//! again.

use super::frame::ProcessID;
use super::link::{Group, Link};
use super::transport::Transport;
use crate::api::address::Address;
use crate::transport::inbox::PeerEventKind;
use crate::transport::notices::Notices;
use crate::util::logger::Logger;
use little_raft_system as system;
use little_raft_system::Limit;
use little_raft_system::streams::Stream;
use little_raft_system::sync::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// We accept no further peers once we have this many, because each one can cost us two threads. No
/// real cluster comes close.
const MAX_PEERS: Limit = Limit::new("peers", 128, 16);

/// For groups with rare heartbeats, a peer is down once it has been silent for this long. With
/// their early election, that adds up to about the default election timeout.
pub(super) const MAX_SILENCE: Duration = Duration::from_millis(400);

pub(super) struct Peers {
    pub(super) cluster: String,
    pub(super) own: Address,
    pub(super) process: ProcessID,
    pub(super) transport: Transport,
    pub(super) groups: RwLock<BTreeMap<Arc<str>, Arc<Group>>>,
    pub(super) logger: Logger,
    pub(super) notices: Arc<Notices>,
    /// Whether any of our groups has had rare heartbeats. We then report more often, and watch our
    /// peers.
    pub(super) has_rare_heartbeats: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    peers: BTreeMap<Address, Peer>,
    is_closed: bool,
}

#[derive(Default)]
struct Peer {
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
        cluster: String, own: Address, transport: Transport, notices: Notices,
    ) -> Peers {
        Peers {
            logger: Logger::new(format!("host {own}")),
            notices: Arc::new(notices),
            cluster,
            own,
            process: ProcessID(system::random()),
            transport,
            groups: RwLock::default(),
            has_rare_heartbeats: AtomicBool::new(false),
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

    /// The link on which to send to a peer.
    pub(super) fn link(&self, to: &Address) -> Arc<Link> {
        self.table.lock().peers.entry(to.clone()).or_default().link.clone()
    }

    /// The link to a peer that has dialed us. `None` if we cannot take any more peers.
    pub(super) fn link_back(&self, to: &Address) -> Option<Arc<Link>> {
        let mut table = self.table.lock();
        let has_room = table.peers.len() < MAX_PEERS.get() || table.peers.contains_key(to);
        if !has_room || table.is_closed {
            return None;
        }
        Some(table.peers.entry(to.clone()).or_default().link.clone())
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

    /// Whether a peer was removed from each of our groups that had it. Such a peer is meant to stop.
    pub(super) fn was_removed(&self, address: &Address) -> bool {
        let groups = self.groups.read();
        let answers = groups.values().filter_map(|group| group.mailbox.is_still_member(address));
        let answers = Vec::from_iter(answers);
        !answers.is_empty() && !answers.contains(&true)
    }

    /// Forgets a peer and returns true, unless it is connected to us. A connected peer is clearly
    /// alive, and perhaps its name just does not resolve yet.
    pub(super) fn forget_if_unused(&self, address: &Address) -> bool {
        let mut table = self.table.lock();
        if table.peers.get(address).is_none_or(|peer| peer.incoming().is_some()) {
            return false;
        }
        table.peers.remove(address);
        true
    }
}
