//! Sends and receives packets for one replica, on that replica's thread.

use super::inbox::{PeerEvent, Received};
use super::mailbox::Mailbox;
use super::split::split_message;
use crate::api::address::Address;
use crate::protocol::packet::{BATCH_BYTES, MAX_PACKET_BYTES, Packet};
use crate::util::subjects::NETWORK;
use little_raft::{Body, Entry, LogId, Message, ReplicaID};
use little_raft_system::Limit;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

/// A network drops a group's packets for a peer while this many bytes of them are waiting, and Raft
/// sends their content again. At 1 Gbit/s, it takes 70 ms to send this much.
pub(super) const MAX_QUEUED_BYTES: Limit = Limit::new("queued bytes", 8 << 20, 512);

/// A replica's place on a network. Dropping it disconnects the replica.
pub(crate) trait Attachment: Send {
    /// Queues a packet, without blocking.
    fn send(&self, to: &Address, packet: Packet) -> Result<(), Dropped>;

    /// Whether a few large packets would fit into the queue for this peer.
    fn has_room(&self, _to: &Address) -> bool {
        true
    }
}

/// A packet was not sent, for example because its queue is full. The reason has been logged.
pub(crate) struct Dropped;

pub(crate) struct PacketSender {
    pub(crate) mailbox: Arc<Mailbox>,
    attachment: Box<dyn Attachment>,
    /// The peer events that we took from the inbox along with the packets.
    events: Vec<PeerEvent>,
    /// For each peer for which we have dropped entries, the last entry that we dropped.
    missed: BTreeMap<ReplicaID, LogId>,
}

impl PacketSender {
    pub(crate) fn new(mailbox: Arc<Mailbox>, attachment: Box<dyn Attachment>) -> PacketSender {
        PacketSender { mailbox, attachment, events: Vec::new(), missed: BTreeMap::new() }
    }

    pub(crate) fn receive_packets(&mut self) -> Vec<Received> {
        let inbox = self.mailbox.take_inbox();
        self.events.extend(inbox.events);
        inbox.packets
    }

    pub(crate) fn take_events(&mut self) -> Vec<PeerEvent> {
        take(&mut self.events)
    }

    pub(crate) fn send_packet(&self, to: &Address, packet: Packet) -> Result<(), Dropped> {
        if packet.remaining() > MAX_PACKET_BYTES {
            let text = format!("cannot send replica {to} a message over 1 GiB");
            self.mailbox.logger.warn(NETWORK, &text);
            return Err(Dropped);
        }
        self.attachment.send(to, packet)
    }

    pub(crate) fn has_room(&self, to: &Address) -> bool {
        self.attachment.has_room(to)
    }

    /// Sends one of the core's messages, in several packets if it has many entries.
    ///
    /// A follower that is far behind may be due hundreds of megabytes, and no heartbeat leaves while
    /// we encode them. So we stop after a queue's worth, as if the queue had dropped the rest.
    pub(crate) fn send_message<T, D>(
        &mut self, address: &Address, mut message: Message<T, D>,
        size_of: impl Fn(&Entry<T>) -> usize,
        mut to_packet: impl FnMut(Message<T, D>) -> Result<Packet, Dropped>,
    ) {
        self.leave_out_entries_after_gap(&mut message);
        let to = message.to_id;
        let last = last_entry_in(&message);
        let mut sent_bytes = 0;
        let sent = split_message(message, BATCH_BYTES.get(), size_of).try_for_each(|part| {
            if sent_bytes >= MAX_QUEUED_BYTES.get() {
                return Err(Dropped);
            }
            let packet = to_packet(part)?;
            sent_bytes += packet.remaining();
            self.send_packet(address, packet)
        });
        if let (Err(Dropped), Some(last)) = (sent, last) {
            self.missed.insert(to, last);
        }
    }

    /// Once a peer has missed some entries, it has to reject all later entries. Those would only
    /// fill its queue, and keep out the entries that it needs. So we send the peer heartbeats
    /// instead, until the core has seen a rejection and gone back to earlier entries.
    ///
    /// The core cannot do this itself, because only we know that a packet was dropped. Leaving out
    /// the entries is safe, because an `Append` without its entries is the heartbeat that the core
    /// could have sent in its place. If we dropped the whole message, the peer would have nothing
    /// to reject.
    fn leave_out_entries_after_gap<T, D>(&mut self, message: &mut Message<T, D>) {
        let last = last_entry_in(message);
        let Body::Append { prev, entries, .. } = &mut message.body else { return };
        let continues_after_gap = self.missed.get(&message.to_id) == Some(prev);
        if !continues_after_gap {
            // Either there is no gap, or the core has gone back to fill it.
            self.missed.remove(&message.to_id);
        } else if let Some(last) = last {
            let to = message.to_id;
            self.mailbox.logger.ignore(format_args!("entries for {to}, which has missed others"));
            // The core counts these entries as sent, so its next message continues after `last`.
            entries.clear();
            self.missed.insert(to, last);
        }
    }
}

fn last_entry_in<T, D>(message: &Message<T, D>) -> Option<LogId> {
    let Body::Append { prev, entries, .. } = &message.body else { return None };
    Some(LogId { term: entries.last()?.term, index: prev.index + entries.len() })
}
