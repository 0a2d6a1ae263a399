//! A network between the threads of one process.

use crate::{Endpoint, Remote};
use little_raft::{Hint, Message, ReplicaID};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::take;
use std::sync::Arc;

/// A network between replicas in one process, with links that you can cut. Clones refer to the same
/// network.
///
/// When an endpoint is dropped, the replicas that can reach it get a [`Hint::Down`]. When it comes
/// back, or a link is restored, they get a [`Hint::Reconnected`].
///
/// ```
/// use little_raft_cluster::ChannelNetwork;
///
/// let network = ChannelNetwork::<String>::default();
/// // Pass each of these to `Handle::start`.
/// let endpoints = [1, 2, 3].map(|id| network.endpoint(id));
///
/// network.cut(1, 2);
/// assert!(!network.is_connected(1, 2));
/// network.heal();
/// assert!(network.is_connected(1, 2));
/// ```
pub struct ChannelNetwork<T, D = Vec<u8>> {
    links: Arc<Mutex<Links<T, D>>>,
}

struct Links<T, D> {
    replicas: BTreeMap<ReplicaID, Remote<T, D>>,
    /// The links that drop all messages, as `(sender, receiver)`.
    cuts: BTreeSet<(ReplicaID, ReplicaID)>,
    is_unreliable: bool,
    /// A message that we are holding back so that later ones overtake it.
    delayed: Option<Message<T, D>>,
}

/// One replica's attachment to the network. Dropping it disconnects the replica.
struct Port<T, D> {
    id: ReplicaID,
    links: Arc<Mutex<Links<T, D>>>,
}

impl<T: Clone + Send + Sync + 'static, D: Clone + Send + 'static> ChannelNetwork<T, D> {
    /// Connects a replica to the network, and returns its endpoint.
    ///
    /// # Panics
    /// If another endpoint with this id still exists.
    pub fn endpoint(&self, id: ReplicaID) -> Endpoint<T, D> {
        Endpoint::new(id, |remote| {
            let mut links = self.links.lock();
            assert!(
                !links.replicas.contains_key(&id),
                "replica {id} is already connected: stop it first"
            );
            links.replicas.insert(id, remote);
            links.announce(id, Hint::Reconnected(id));
            let port = Port { id, links: self.links.clone() };
            move |message| port.send(message)
        })
    }

    /// Drops everything that `from` sends to `to` from now on. The other direction keeps working.
    pub fn cut(&self, from: ReplicaID, to: ReplicaID) {
        self.links.lock().cuts.insert((from, to));
    }

    /// Restores all links.
    pub fn heal(&self) {
        let mut links = self.links.lock();
        for (from, to) in take(&mut links.cuts) {
            if let Some(sender) = links.replicas.get(&from) {
                sender.hint(Hint::Reconnected(to));
            }
        }
    }

    /// Whether the link between two replicas works in both directions.
    pub fn is_connected(&self, one: ReplicaID, other: ReplicaID) -> bool {
        self.links.lock().is_connected(one, other)
    }

    /// While the network is unreliable, it loses a tenth of the messages, duplicates a tenth, and
    /// delays another tenth so that they arrive out of order.
    pub fn set_unreliable(&self, is_unreliable: bool) {
        self.links.lock().is_unreliable = is_unreliable;
    }
}

impl<T, D> Links<T, D> {
    fn is_connected(&self, one: ReplicaID, other: ReplicaID) -> bool {
        !self.cuts.contains(&(one, other)) && !self.cuts.contains(&(other, one))
    }

    /// Sends a hint about one replica to all the others that are connected to it.
    fn announce(&self, about: ReplicaID, hint: Hint) {
        for (id, replica) in &self.replicas {
            if *id != about && self.is_connected(*id, about) {
                replica.hint(hint);
            }
        }
    }

    fn deliver(&self, message: Message<T, D>) {
        let is_cut = self.cuts.contains(&(message.from_id, message.to_id));
        if !is_cut && let Some(receiver) = self.replicas.get(&message.to_id) {
            receiver.deliver(message);
        }
    }
}

impl<T: Clone, D: Clone> Port<T, D> {
    fn send(&self, message: Message<T, D>) {
        let mut links = self.links.lock();
        if !links.is_unreliable {
            return links.deliver(message);
        }
        match rand::random_range(0..10) {
            0 => {}
            1 => {
                links.deliver(message.clone());
                links.deliver(message);
            }
            2 => {
                if let Some(overtaken) = links.delayed.replace(message) {
                    links.deliver(overtaken);
                }
            }
            _ => links.deliver(message),
        }
    }
}

impl<T, D> Drop for Port<T, D> {
    fn drop(&mut self) {
        let mut links = self.links.lock();
        links.replicas.remove(&self.id);
        links.announce(self.id, Hint::Down(self.id));
    }
}

impl<T, D> Default for ChannelNetwork<T, D> {
    fn default() -> Self {
        let links = Links {
            replicas: BTreeMap::new(),
            cuts: BTreeSet::new(),
            is_unreliable: false,
            delayed: None,
        };
        ChannelNetwork { links: Arc::new(Mutex::new(links)) }
    }
}

impl<T, D> Clone for ChannelNetwork<T, D> {
    fn clone(&self) -> Self {
        ChannelNetwork { links: self.links.clone() }
    }
}

impl<T, D> fmt::Debug for ChannelNetwork<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let links = self.links.lock();
        let mut fields = f.debug_struct("ChannelNetwork");
        fields.field("replicas", &links.replicas.keys()).field("cuts", &links.cuts).finish()
    }
}
