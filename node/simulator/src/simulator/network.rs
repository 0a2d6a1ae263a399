//! A model of TCP between hosts: each connection delivers bytes in order, or ends.

use super::Random;
use little_raft_node::transport::ConnectionID;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// With little bandwidth, bytes arrive in segments of this size.
const SEGMENT: usize = 1400;
/// Up to this many bytes count as sent before they arrive.
const SOCKET_BUFFER: usize = 16 << 10;

/// A machine on the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Host(usize),
    Client(usize),
}

/// One end of a connection. IDs are never used again, not by a later process either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Socket {
    pub(super) place: Place,
    /// Which process at that place it belongs to.
    pub(super) process: u64,
    pub(super) connection: ConnectionID,
}

#[derive(Debug)]
pub(super) enum Packet {
    /// Opens the connection.
    Connect,
    Bytes(Vec<u8>),
    Close,
    /// Nothing listens at the address.
    Refused,
}

impl Packet {
    fn length(&self) -> usize {
        if let Packet::Bytes(bytes) = self { bytes.len() } else { 0 }
    }
}

/// What is on its way from a socket.
#[derive(Debug)]
struct Pipe {
    to: Socket,
    packets: VecDeque<(Duration, Packet)>,
    /// When the last packet arrives.
    busy_until: Duration,
    /// The bytes in the packets.
    queued: usize,
    /// The number of unsent bytes that we last reported to the sender.
    reported: usize,
}

/// A machine whose link has a quarter of the speed that it needs, so that a queue builds up.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlowLink {
    pub(super) from: Place,
    pub(super) since: Duration,
    /// At this time, whatever is left in the queue gets through.
    pub(super) until: Duration,
}

#[derive(Debug)]
pub(super) struct Network {
    pub(super) slow_link: Option<SlowLink>,
    pipes: BTreeMap<Socket, Pipe>,
    /// Packets from the first place to the second one wait, as they would be retransmitted.
    pub(super) cuts: BTreeSet<(Place, Place)>,
    pub(super) max_latency: Duration,
    /// In bytes per second, for each direction of a connection.
    pub(super) bandwidth: Option<u64>,
    /// When to look at which pipes again.
    pub(super) due: Vec<(Duration, Socket)>,
}

impl Network {
    pub(super) fn new(max_latency: Duration, bandwidth: Option<u64>) -> Network {
        let pipes = BTreeMap::new();
        let cuts = BTreeSet::new();
        Network { slow_link: None, pipes, cuts, max_latency, bandwidth, due: Vec::new() }
    }

    /// Creates a connection, whose first packet leaves at `opens_at`.
    pub(super) fn join(&mut self, one: Socket, other: Socket, opens_at: Duration) {
        for (from, to) in [(one, other), (other, one)] {
            let pipe =
                Pipe { to, packets: VecDeque::new(), busy_until: opens_at, queued: 0, reported: 0 };
            self.pipes.insert(from, pipe);
        }
    }

    pub(super) fn send(
        &mut self, now: Duration, from: Socket, packet: Packet, random: &mut Random,
    ) {
        let Some(pipe) = self.pipes.get_mut(&from) else { return };
        let latency = self.max_latency.mul_f64(random.random_range(0.2..1.0));
        pipe.busy_until = pipe.busy_until.max(now + latency);
        if let Some(SlowLink { from: place, since, until }) = self.slow_link
            && place == from.place
        {
            pipe.busy_until = pipe.busy_until.max(until.min(since + 4 * (now - since)));
        }
        pipe.queued += packet.length();
        let packets = match (packet, self.bandwidth) {
            (Packet::Bytes(bytes), Some(_)) => {
                bytes.chunks(SEGMENT).map(|segment| Packet::Bytes(segment.to_vec())).collect()
            }
            (packet, _) => vec![packet],
        };
        for packet in packets {
            if let (Packet::Bytes(bytes), Some(bandwidth)) = (&packet, self.bandwidth) {
                pipe.busy_until +=
                    Duration::from_micros(bytes.len() as u64 * 1_000_000 / bandwidth);
            }
            pipe.packets.push_back((pipe.busy_until, packet));
            self.due.push((pipe.busy_until, from));
        }
    }

    /// The next packet from a socket that has arrived, and where.
    pub(super) fn take(&mut self, now: Duration, from: Socket) -> Option<(Socket, Packet)> {
        let pipe = self.pipes.get_mut(&from)?;
        let to = pipe.to;
        if self.cuts.contains(&(from.place, to.place)) || pipe.packets.front()?.0 > now {
            return None;
        }
        let (_, packet) = pipe.packets.pop_front()?;
        pipe.queued -= packet.length();
        if matches!(packet, Packet::Close | Packet::Refused) {
            self.pipes.remove(&from);
            self.pipes.remove(&to);
        }
        Some((to, packet))
    }

    /// How many bytes a socket has not taken yet, if that has changed since the last call.
    pub(super) fn take_unsent(&mut self, from: Socket) -> Option<usize> {
        let pipe = self.pipes.get_mut(&from)?;
        let unsent = pipe.queued.saturating_sub(SOCKET_BUFFER);
        (std::mem::replace(&mut pipe.reported, unsent) != unsent).then_some(unsent)
    }

    /// Where the other end of a connection is.
    pub(super) fn peer(&self, socket: Socket) -> Option<Place> {
        Some(self.pipes.get(&socket)?.to.place)
    }

    pub(super) fn sockets(&self) -> Vec<Socket> {
        self.pipes.keys().copied().collect()
    }

    /// Ends a connection, and loses what is in flight. Both sides notice.
    pub(super) fn reset(&mut self, socket: Socket) -> Option<Socket> {
        let other = self.pipes.remove(&socket)?.to;
        self.pipes.remove(&other);
        Some(other)
    }

    pub(super) fn heal(&mut self, now: Duration) {
        self.cuts.clear();
        self.due.extend(self.pipes.keys().map(|socket| (now, *socket)));
    }
}
