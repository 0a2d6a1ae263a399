//! What has arrived for a replica, and waits for its thread.

use crate::api::address::Address;
use crate::protocol::entry::queued_size;
use little_raft::{Hint, ReplicaID};
use little_raft_system::Limit;

/// A replica that has this many unread bytes is stuck or far too slow, so we drop further packets,
/// which Raft allows. It is twice what a sender queues, so that a burst from the leader fits.
const MAX_UNREAD_BYTES: Limit = Limit::new("unread bytes", 16 << 20, 1024);

/// Packets and notices are always taken together. Otherwise the news `Down` could overtake the last
/// packet from the dead replica, and that packet would then make it look alive again.
#[derive(Default)]
pub(crate) struct Inbox {
    pub(super) packets: Vec<Received>,
    pub(super) notices: Vec<Notice>,
    /// The founding of which a peer has last told us that it was dissolved.
    pub(crate) dissolved: Option<u64>,
    bytes: usize,
}

pub(crate) struct Received {
    pub(crate) from: Address,
    /// As in `Packet`.
    pub(crate) founding: u64,
    pub(crate) bytes: Vec<u8>,
}

/// What the network knows about a peer. It becomes a [`Hint`] about each replica at that address.
#[derive(PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) about: Address,
    news: News,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum News {
    Down,
    Reconnected,
    Streaming,
}

impl Notice {
    pub(crate) fn hint(&self, id: ReplicaID) -> Hint {
        match self.news {
            News::Down => Hint::Down(id),
            News::Reconnected => Hint::Reconnected(id),
            News::Streaming => Hint::Streaming(id),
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

    pub(crate) fn add_notice(&mut self, about: &Address, news: News) {
        let notice = Notice { about: about.clone(), news };
        if !self.notices.contains(&notice) {
            self.notices.push(notice);
        }
    }
}
