//! A network between the threads of one process.

use super::inbox::{PeerEventKind, Received};
use super::mailbox::Mailbox;
use super::sender::{Attachment, Dropped, PacketSender};
use crate::api::address::Address;
use crate::protocol::meta::GroupID;
use crate::protocol::packet::Packet;
use crate::util::subjects::SNAPSHOTS;
use little_raft::ReplicaID;
use little_raft_system as system;
use little_raft_system::sync::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::take;
use std::sync::Arc;

/// A network between replicas in one process, with links that you can cut. Clones refer to the same
/// network.
///
/// When an endpoint is dropped, the replicas that can reach it get a [`Hint::Down`]. When the
/// endpoint comes back, or a link is restored, those replicas get a [`Hint::Reconnected`].
///
/// [`Hint::Down`]: little_raft::Hint::Down
/// [`Hint::Reconnected`]: little_raft::Hint::Reconnected
///
/// ```
/// use little_raft_cluster::transport::ChannelNetwork;
///
/// let network = ChannelNetwork::default();
/// // Each of these is the `Cluster` of one `Replica`.
/// let endpoints = [1, 2, 3].map(|id| network.endpoint(id));
///
/// network.cut(1, 2);
/// assert!(!network.is_connected(1, 2));
/// network.heal();
/// assert!(network.is_connected(1, 2));
/// ```
#[derive(Clone, Default)]
pub struct ChannelNetwork {
    links: Arc<Mutex<Links>>,
}

#[derive(Default)]
struct Links {
    replicas: BTreeMap<ReplicaID, Arc<Mailbox>>,
    /// The links that drop all packets, as `(sender, receiver)`.
    cuts: BTreeSet<(ReplicaID, ReplicaID)>,
    is_unreliable: bool,
    /// A packet that we are holding back so that later ones overtake it.
    delayed: Option<InFlight>,
}

#[derive(Clone)]
struct InFlight {
    from: ReplicaID,
    to: ReplicaID,
    group_id: Option<GroupID>,
    packet: Vec<u8>,
}

struct ChannelAttachment {
    mailbox: Arc<Mailbox>,
    links: Arc<Mutex<Links>>,
}

impl ChannelNetwork {
    pub(crate) fn attach(&self, id: ReplicaID) -> PacketSender {
        let mut links = self.links.lock();
        let is_free = !links.replicas.contains_key(&id);
        assert!(is_free, "replica {id} is already connected: stop it first");
        let mailbox = Mailbox::new(id, Address::of(id), format!("replica {id}"), None);
        links.replicas.insert(id, mailbox.clone());
        links.announce(id, PeerEventKind::Reconnected);
        let attachment = ChannelAttachment { mailbox: mailbox.clone(), links: self.links.clone() };
        PacketSender::new(mailbox, Box::new(attachment))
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
                sender.tell(&Address::of(to), PeerEventKind::Reconnected);
            }
        }
    }

    /// Whether the link between two replicas works in both directions.
    pub fn is_connected(&self, one: ReplicaID, other: ReplicaID) -> bool {
        self.links.lock().is_connected(one, other)
    }

    /// While the network is unreliable, it loses a tenth of the packets, duplicates a tenth, and
    /// delays another tenth so that they arrive out of order.
    pub fn set_unreliable(&self, is_unreliable: bool) {
        self.links.lock().is_unreliable = is_unreliable;
    }

    /// Returns what the network would deliver now, for a message that is not sent as bytes. `delayed`
    /// holds the message that the link from `from` to `to` is holding back.
    #[cfg(feature = "testing")]
    pub(crate) fn pass<M: Clone>(
        &self, (from, to): (ReplicaID, ReplicaID), message: M, delayed: &mut Option<M>,
    ) -> Vec<M> {
        let links = self.links.lock();
        if links.cuts.contains(&(from, to)) {
            return Vec::new();
        }
        if links.is_unreliable { mistreat(message, delayed) } else { vec![message] }
    }
}

impl Links {
    fn is_connected(&self, one: ReplicaID, other: ReplicaID) -> bool {
        !self.cuts.contains(&(one, other)) && !self.cuts.contains(&(other, one))
    }

    /// Sends an event about one replica to all the others that are connected to it.
    fn announce(&self, about: ReplicaID, kind: PeerEventKind) {
        for (id, mailbox) in &self.replicas {
            if *id != about && self.is_connected(*id, about) {
                mailbox.tell(&Address::of(about), kind);
            }
        }
    }

    fn deliver(&self, delivery: InFlight) {
        let InFlight { from, to, group_id, packet } = delivery;
        if self.cuts.contains(&(from, to)) {
            return;
        }
        if let Some(receiver) = self.replicas.get(&to) {
            receiver.deliver(Received { from: Address::of(from), group_id, bytes: packet });
        }
    }
}

/// Returns what an unreliable network delivers now. It may hold `message` back in `delayed`.
fn mistreat<M: Clone>(message: M, delayed: &mut Option<M>) -> Vec<M> {
    match system::random() % 10 {
        0 => Vec::new(),
        1 => vec![message.clone(), message],
        2 => Vec::from_iter(delayed.replace(message)),
        _ => vec![message],
    }
}

impl Attachment for ChannelAttachment {
    fn send(&self, to: &Address, mut packet: Packet) -> Result<(), Dropped> {
        // Like any other address at which nobody listens, an address that is not an ID drops the
        // packet silently.
        let Some(to) = to.as_id() else { return Ok(()) };
        let bytes = packet.read_piece(usize::MAX, &mut Vec::new()).map(<[u8]>::to_vec);
        let bytes = bytes.map_err(|error| {
            self.mailbox.logger.warn(SNAPSHOTS, &format!("cannot read its snapshot: {error}"));
            Dropped
        })?;
        let delivery =
            InFlight { from: self.mailbox.id(), to, group_id: packet.group_id, packet: bytes };
        let mut links = self.links.lock();
        if links.is_unreliable {
            for delivery in mistreat(delivery, &mut links.delayed) {
                links.deliver(delivery);
            }
        } else {
            links.deliver(delivery);
        }
        Ok(())
    }
}

impl Drop for ChannelAttachment {
    fn drop(&mut self) {
        let mut links = self.links.lock();
        links.replicas.remove(&self.mailbox.id());
        links.announce(self.mailbox.id(), PeerEventKind::Down);
    }
}

impl fmt::Debug for ChannelNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let links = self.links.lock();
        let mut fields = f.debug_struct("ChannelNetwork");
        fields.field("replicas", &links.replicas.keys()).field("cuts", &links.cuts).finish()
    }
}
