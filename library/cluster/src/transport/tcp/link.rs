//! A *link* holds all the work for one peer's *dialer*, which is the thread that connects and
//! writes to that peer.
//!
//! Replicas add packets, and the thread that reads from the peer adds what it has seen. Each group
//! has a queue of its own, so a busy group cannot crowd out the others.
//!
//! Waking the dialer costs about as much as a write. So while the dialer sleeps, a replica writes a
//! small packet by itself, without blocking, and only leaves the dialer what the socket has not
//! taken.

use super::frame::{ConnectionID, Frame, Piece, ProcessID};
use super::noise::Keys;
use crate::protocol::packet::Packet;
use crate::transport::mailbox::Mailbox;
use crate::transport::sender::MAX_QUEUED_BYTES;
use little_raft_system::Limit;
use little_raft_system::streams::Stream;
use little_raft_system::sync::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// What we count for each packet besides its bytes. It is about what its allocations cost.
const PACKET_OVERHEAD: usize = 64;
/// Groups take turns in pieces of this size. A piece is also the unit in which the peer sees
/// progress, and even at 256 kbit/s one arrives within the default election timeout.
pub(super) const PIECE_BYTES: Limit = Limit::new("bytes in a piece", 16_000, 64);
/// We collect frames until we have this many bytes, and write them with one system call.
pub(super) const WRITE_BYTES: Limit = Limit::new("bytes in a write", 64 << 10, 256);
/// A faulty peer can name any number of groups. We report at most this many as absent at a time,
/// and the peer will ask again about the groups that we skip.
const MAX_ABSENT_GROUPS: Limit = Limit::new("groups reported as absent", 1024, 1);

/// A group that is running in this process.
pub(super) struct Group {
    pub(super) name: Arc<str>,
    pub(super) mailbox: Arc<Mailbox>,
}

#[derive(Default)]
pub(super) struct Link {
    state: Mutex<LinkState>,
    changed: Condvar,
    /// Signals that the dialer has completed a handshake.
    answered: Condvar,
    pub(super) sent_bytes: AtomicU64,
    pub(super) received_bytes: AtomicU64,
}

#[derive(Default)]
pub(super) struct LinkState {
    /// The queues that have had packets since the last pass, by the name of their group.
    queues: BTreeMap<Arc<str>, Queue>,
    /// The groups for which we owe the peer a `Streaming` frame.
    pub(super) streaming: BTreeSet<Arc<str>>,
    /// The groups for which we owe the peer a `NotRunning` frame.
    pub(super) not_running: BTreeSet<String>,
    /// The process that answered when we last dialed the peer.
    process: Option<ProcessID>,
    /// The connection from the peer on which something has arrived since our last report.
    pub(super) heard_by_us: Option<ConnectionID>,
    /// Our connection to the peer, if the peer has reported it as heard since the dialer last
    /// looked.
    pub(super) heard_by_peer: Option<ConnectionID>,
    /// A connection from the peer has begun or ended. The peer has probably just started or
    /// stopped, so the dialer should connect right away, or check that it is still connected.
    pub(super) has_incoming_changed: bool,
    pub(super) has_dialer: bool,
    /// The link is no longer needed, so its dialer should end.
    pub(super) is_closed: bool,
    /// The dialer's socket, while the dialer has nothing to write.
    pub(super) idle_socket: Option<IdleSocket>,
    is_replica_writing: bool,
    /// What the socket has not taken from a replica. It must be the next thing that is written.
    unsent: Vec<u8>,
}

#[derive(Clone)]
pub(super) struct IdleSocket {
    pub(super) socket: Arc<dyn Stream>,
    /// `None` if the connection uses no secret.
    pub(super) keys: Option<Keys>,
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
    /// Locks the state, for changes that the dialer need not see right away.
    pub(super) fn lock(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock()
    }

    /// Changes the state, and wakes the dialer.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut LinkState) -> R) -> R {
        let result = change(&mut self.state.lock());
        self.changed.notify_one();
        result
    }

    /// Writes or queues a packet, and never blocks. Returns false if the group's queue is full.
    pub(super) fn send(&self, group: &Arc<Group>, packet: Packet) -> bool {
        self.try_write(group, &packet) || self.update(|state| state.push(group, packet))
    }

    /// Returns false if the packet has to wait for its turn.
    fn try_write(&self, group: &Group, packet: &Packet) -> bool {
        let Some(bytes) = packet.in_memory().filter(|it| it.len() <= WRITE_BYTES.get()) else {
            return false;
        };
        let mut state = self.state.lock();
        if state.is_replica_writing || state.has_work() {
            return false;
        }
        let Some(IdleSocket { socket, keys }) = state.idle_socket.clone() else { return false };
        state.is_replica_writing = true;
        let mut buffer = take(&mut state.unsent);
        drop(state);

        let count = bytes.len().div_ceil(PIECE_BYTES.get());
        for (number, bytes) in (1..).zip(bytes.chunks(PIECE_BYTES.get())) {
            let piece = Piece {
                group: &group.name,
                group_id: packet.group_id,
                is_first: number == 1,
                is_last: number == count,
                bytes,
            };
            Frame::Piece(piece).write(&mut buffer).expect("a piece fits into a frame");
        }
        self.sent_bytes.fetch_add(buffer.len() as u64, Ordering::Relaxed);
        if let Some(keys) = keys {
            buffer = keys.encrypt(&buffer);
        }
        let sent = socket.try_send(&buffer);
        buffer.drain(..sent);

        let mut state = self.state.lock();
        state.unsent = buffer;
        state.is_replica_writing = false;
        if state.idle_socket.is_none() || state.has_work() {
            self.changed.notify_one();
        }
        true
    }

    /// Stops the replicas from writing to the socket directly, so that the dialer's thread is the
    /// only writer again. Returns the bytes that they left unsent. Those are already encrypted, and
    /// have to be written first.
    pub(super) fn reclaim_socket(&self, state: &mut MutexGuard<'_, LinkState>) -> Vec<u8> {
        state.idle_socket = None;
        self.changed.wait_while(state, None, |state| state.is_replica_writing);
        // Unlike `take`, `split_off` keeps the buffer's capacity for the replicas' next writes.
        state.unsent.split_off(0)
    }

    /// Waits until `is_ready`, the link is closed or the deadline passes. Returns the locked state.
    pub(super) fn wait(
        &self, deadline: Instant, is_ready: impl Fn(&LinkState) -> bool,
    ) -> MutexGuard<'_, LinkState> {
        let mut state = self.state.lock();
        let should_wait = |state: &LinkState| !state.is_closed && !is_ready(state);
        self.changed.wait_while(&mut state, Some(deadline), should_wait);
        state
    }

    pub(super) fn on_answered(&self, process: ProcessID) {
        self.state.lock().process = Some(process);
        self.answered.notify_all();
    }

    /// Waits until `process` is the process that answers our dialer. Returns false at the deadline.
    pub(super) fn wait_for_answer(&self, process: ProcessID, deadline: Instant) -> bool {
        let mut state = self.state.lock();
        let is_other = |state: &LinkState| state.process != Some(process);
        self.answered.wait_while(&mut state, Some(deadline), is_other);
        !is_other(&state)
    }
}

impl LinkState {
    pub(super) fn is_half_empty(&self, group: &Group) -> bool {
        self.queues.get(&group.name).is_none_or(|queue| queue.bytes < MAX_QUEUED_BYTES.get() / 2)
    }

    /// Queues a packet, however large, unless the group's queue is full. Returns whether it did.
    fn push(&mut self, group: &Arc<Group>, packet: Packet) -> bool {
        let new_queue = || Queue { group: group.clone(), packets: VecDeque::new(), bytes: 0 };
        let queue = self.queues.entry(group.name.clone()).or_insert_with(new_queue);
        if queue.bytes >= MAX_QUEUED_BYTES.get() {
            return false;
        }
        MAX_QUEUED_BYTES.assert_room(|| queue.packets.iter().map(Packet::remaining).sum());
        queue.bytes += packet.remaining() + PACKET_OVERHEAD;
        queue.packets.push_back(packet);
        true
    }

    /// Moves the next packet of each group into `sending`, unless that group already has a packet
    /// there. A heartbeat must not overtake the entries before it, or the peer would reject it.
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

    /// Takes a group's next packet, if it has at most `room` bytes.
    pub(super) fn take_small_packet(&mut self, group: &str, room: usize) -> Option<Packet> {
        let queue = self.queues.get_mut(group)?;
        if queue.packets.front()?.remaining() > room {
            return None;
        }
        let packet = queue.packets.pop_front()?;
        queue.bytes -= packet.remaining() + PACKET_OVERHEAD;
        Some(packet)
    }

    pub(super) fn has_work(&self) -> bool {
        let has_packets = !self.queues.is_empty() || !self.unsent.is_empty();
        has_packets || !self.streaming.is_empty() || !self.not_running.is_empty()
    }

    /// Drops all that is waiting.
    pub(super) fn clear(&mut self) {
        self.queues.clear();
        self.streaming.clear();
        self.not_running.clear();
    }

    /// Arranges to tell the peer that a group is not running here.
    pub(super) fn report_not_running(&mut self, group: &str) {
        // A heartbeat that came after the `NotRunning` frame would make the group look alive again.
        self.queues.remove(group);
        if self.not_running.len() < MAX_ABSENT_GROUPS.get() {
            self.not_running.insert(group.into());
        }
    }
}
