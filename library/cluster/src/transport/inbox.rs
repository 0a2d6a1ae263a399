//! What has arrived for a replica, and waits for its thread.

use crate::api::address::Address;
use crate::protocol::commands::queued_size;
use crate::protocol::meta::GroupID;
use little_raft::{Hint, ReplicaID};
use little_raft_system::Limit;

/// A replica that has this many unread bytes is stuck or far too slow, so we drop further packets,
/// which Raft allows. The limit is twice what a sender queues, so that a burst from the leader
/// fits.
const MAX_UNREAD_BYTES: Limit = Limit::new("unread bytes", 16 << 20, 1024);

/// Packets and peer events are always taken together. Otherwise a `Down` event could overtake the
/// last packet from the dead replica, and that packet would then make it look alive again.
#[derive(Default)]
pub(crate) struct Inbox {
    pub(super) packets: Vec<Received>,
    pub(super) events: Vec<PeerEvent>,
    bytes: usize,
}

pub(crate) struct Received {
    pub(crate) from: Address,
    /// As in `Packet`.
    pub(crate) group_id: Option<GroupID>,
    pub(crate) bytes: Vec<u8>,
}

/// What the network knows about a peer. It becomes a [`Hint`] about each replica at that address.
#[derive(PartialEq, Eq)]
pub(crate) struct PeerEvent {
    pub(crate) about: Address,
    pub(crate) kind: PeerEventKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerEventKind {
    Down,
    /// The peer has fallen silent. This event only counts for a group with rare heartbeats. Any
    /// other group goes by its own timeouts.
    Silent,
    Reconnected,
    Streaming,
}

impl PeerEvent {
    pub(crate) fn hint(&self, id: ReplicaID) -> Hint {
        match self.kind {
            PeerEventKind::Down | PeerEventKind::Silent => Hint::Down(id),
            PeerEventKind::Reconnected => Hint::Reconnected(id),
            PeerEventKind::Streaming => Hint::Streaming(id),
        }
    }
}

impl Inbox {
    /// Adds a packet unless the inbox is full. Returns whether it did.
    pub(crate) fn add_packet(&mut self, packet: Received) -> bool {
        if self.bytes >= MAX_UNREAD_BYTES.get() {
            return false;
        }
        MAX_UNREAD_BYTES.assert_room(|| self.packets.iter().map(|one| one.bytes.len()).sum());
        self.bytes += queued_size(&packet.bytes);
        self.packets.push(packet);
        true
    }

    pub(crate) fn add_event(&mut self, about: &Address, kind: PeerEventKind) {
        let event = PeerEvent { about: about.clone(), kind };
        if !self.events.contains(&event) {
            self.events.push(event);
        }
    }
}
