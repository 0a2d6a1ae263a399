//! What has arrived for a replica, and waits for its thread.

use crate::entries::queued_size;
use little_raft::{Hint, ReplicaID};
use little_raft_system::Limit;

/// A replica that has this many unread bytes is stuck or far too slow, so we drop further packets,
/// which Raft allows. It is twice what a sender queues, so that a burst from the leader fits.
const MAX_UNREAD_BYTES: Limit = Limit::new("unread bytes", 16 << 20, 1024);

/// Packets and hints are always taken together. Otherwise a `Down` hint could overtake the last
/// packet from the dead replica, and that packet would then make it look alive again.
#[derive(Default)]
pub(super) struct Inbox {
    pub(super) packets: Vec<Received>,
    pub(super) hints: Vec<Hint>,
    bytes: usize,
}

pub(crate) struct Received {
    pub(crate) from: ReplicaID,
    pub(crate) bytes: Vec<u8>,
}

impl Inbox {
    /// Adds a packet unless the inbox is full. Returns whether it did.
    pub(super) fn add_packet(&mut self, packet: Received) -> bool {
        if self.bytes >= MAX_UNREAD_BYTES.get() {
            return false;
        }
        MAX_UNREAD_BYTES.assert_room(|| self.packets.iter().map(|one| one.bytes.len()).sum());
        self.bytes += queued_size(&packet.bytes);
        self.packets.push(packet);
        true
    }

    pub(super) fn add_hint(&mut self, hint: Hint) {
        if !self.hints.contains(&hint) {
            self.hints.push(hint);
        }
    }
}
