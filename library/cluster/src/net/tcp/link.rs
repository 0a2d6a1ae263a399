//! Everything that is waiting to be sent to one peer.
//!
//! Replicas and the thread that reads from the peer put things in here, and the thread in
//! `outgoing` takes them out. Each group has a queue of its own, so a busy one cannot crowd out the
//! others.

use super::frame::ConnectionID;
use crate::net::packet::Packet;
use crate::net::remote::Remote;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

/// We drop a group's packets while this many bytes of them are waiting, and Raft sends their
/// content again. At 1 Gbit/s, it takes 70 ms to send this much.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// What we count for each packet besides its bytes. It is about what its allocations cost.
const PACKET_OVERHEAD: usize = 64;

/// A group that is running in this process.
pub(super) struct Group {
    pub(super) name: Arc<str>,
    /// A checksum of its founders.
    pub(super) founders: u32,
    pub(super) remote: Remote,
}

#[derive(Default)]
pub(super) struct Link {
    outbox: Mutex<Outbox>,
    changed: Condvar,
}

#[derive(Default)]
pub(super) struct Outbox {
    /// The queues that are not empty, by the name of their group.
    queues: BTreeMap<Arc<str>, Queue>,
    /// The groups for which we owe the peer a `Streaming` frame.
    pub(super) streaming: BTreeSet<Arc<str>>,
    /// The groups for which we owe the peer a `NotRunning` frame.
    pub(super) not_running: BTreeSet<String>,
    /// The connection from the peer on which something has arrived since our last report.
    pub(super) heard: Option<ConnectionID>,
    /// The connection to the peer that its reports have confirmed since we last looked.
    pub(super) confirmed: Option<ConnectionID>,
    /// A connection from the peer has begun or ended, so ours may be worth trying or checking.
    pub(super) has_news: bool,
    /// Whether a thread is serving this link.
    pub(super) has_thread: bool,
    /// The link is no longer needed, so its thread should end.
    pub(super) is_closed: bool,
}

struct Queue {
    group: Arc<Group>,
    packets: VecDeque<Packet>,
    bytes: usize,
}

/// A packet that has left its queue, and is being sent piece by piece.
pub(super) struct Sending {
    pub(super) group: Arc<Group>,
    pub(super) packet: Packet,
    pub(super) has_begun: bool,
}

impl Link {
    /// Locks the outbox, for changes that the link's thread need not see right away.
    pub(super) fn lock(&self) -> MutexGuard<'_, Outbox> {
        self.outbox.lock()
    }

    /// Changes the outbox, and wakes the link's thread.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut Outbox) -> R) -> R {
        let result = change(&mut self.outbox.lock());
        self.changed.notify_one();
        result
    }

    /// Waits until `is_ready` or the deadline, and returns the locked outbox.
    pub(super) fn wait(
        &self, deadline: Instant, is_ready: impl Fn(&Outbox) -> bool,
    ) -> MutexGuard<'_, Outbox> {
        let mut outbox = self.outbox.lock();
        let should_wait = |outbox: &mut Outbox| !outbox.is_closed && !is_ready(outbox);
        self.changed.wait_while_until(&mut outbox, should_wait, deadline);
        outbox
    }
}

impl Outbox {
    /// Queues a packet, however large, unless the group's queue is full. Returns whether it did.
    pub(super) fn push(&mut self, group: &Arc<Group>, packet: Packet) -> bool {
        let new_queue = || Queue { group: group.clone(), packets: VecDeque::new(), bytes: 0 };
        let queue = self.queues.entry(group.name.clone()).or_insert_with(new_queue);
        if queue.bytes >= MAX_QUEUED_BYTES {
            return false;
        }
        queue.bytes += packet.remaining() + PACKET_OVERHEAD;
        queue.packets.push_back(packet);
        true
    }

    /// Moves the next packet of each group into `sending`, unless that group already has one there.
    /// A heartbeat must not overtake the entries before it, or the peer would reject it.
    pub(super) fn start_packets(&mut self, sending: &mut BTreeMap<Arc<str>, Sending>) {
        for (name, queue) in &mut self.queues {
            if !sending.contains_key(name)
                && let Some(packet) = queue.packets.pop_front()
            {
                queue.bytes -= packet.remaining() + PACKET_OVERHEAD;
                let group = queue.group.clone();
                sending.insert(name.clone(), Sending { group, packet, has_begun: false });
            }
        }
        self.queues.retain(|_, queue| !queue.packets.is_empty());
    }

    pub(super) fn has_work(&self) -> bool {
        !self.queues.is_empty() || !self.streaming.is_empty() || !self.not_running.is_empty()
    }

    /// Drops all that is waiting.
    pub(super) fn clear(&mut self) {
        self.queues.clear();
        self.streaming.clear();
        self.not_running.clear();
    }

    /// Arranges to tell the peer that a group is not running here.
    pub(super) fn report_not_running(&mut self, group: &str) {
        /// A faulty peer can name any number of groups. It will ask again about those we skip.
        const MAX_NOT_RUNNING: usize = 1024;
        // A heartbeat that came after the news would make the group look alive again.
        self.queues.remove(group);
        if self.not_running.len() < MAX_NOT_RUNNING {
            self.not_running.insert(group.into());
        }
    }
}
