//! A model of TCP between hosts: each connection delivers bytes in order, or ends.

use crate::Random;
use little_raft_node::ConnectionID;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// With little bandwidth, bytes arrive in segments of this size.
const SEGMENT: usize = 1400;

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

/// What is on its way from a socket.
#[derive(Debug)]
struct Pipe {
    to: Socket,
    packets: VecDeque<(Duration, Packet)>,
    /// When the last packet arrives.
    busy_until: Duration,
}

#[derive(Debug)]
pub(super) struct Network {
    pipes: BTreeMap<Socket, Pipe>,
    /// Packets from the first place to the second one wait, as they would be retransmitted.
    pub(super) cuts: BTreeSet<(Place, Place)>,
    pub(super) max_latency: Duration,
    /// In bytes a second, for each direction of a connection.
    pub(super) bandwidth: Option<u64>,
    /// When to look at which pipes again.
    pub(super) due: Vec<(Duration, Socket)>,
}

impl Network {
    pub(super) fn new(max_latency: Duration, bandwidth: Option<u64>) -> Network {
        let pipes = BTreeMap::new();
        let cuts = BTreeSet::new();
        Network { pipes, cuts, max_latency, bandwidth, due: Vec::new() }
    }

    pub(super) fn join(&mut self, one: Socket, other: Socket) {
        for (from, to) in [(one, other), (other, one)] {
            let pipe = Pipe { to, packets: VecDeque::new(), busy_until: Duration::ZERO };
            self.pipes.insert(from, pipe);
        }
    }

    pub(super) fn send(
        &mut self, now: Duration, from: Socket, packet: Packet, random: &mut Random,
    ) {
        let Some(pipe) = self.pipes.get_mut(&from) else { return };
        let latency = self.max_latency.mul_f64(random.random_range(0.2..1.0));
        pipe.busy_until = pipe.busy_until.max(now + latency);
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
        if matches!(packet, Packet::Close | Packet::Refused) {
            self.pipes.remove(&from);
            self.pipes.remove(&to);
        }
        Some((to, packet))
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

/// Changes one byte, or puts the greatest number in its place. The frame keeps a correct length.
pub(super) fn corrupt(bytes: &mut Vec<u8>, random: &mut Random) {
    const GREATEST: [u8; 10] = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    if bytes.is_empty() {
        return;
    }
    let at = random.random_range(0..bytes.len());
    let mut start = 0;
    while let Some(length) = bytes.get(start..).and_then(<[u8]>::first_chunk) {
        let length = u32::from_le_bytes(*length);
        let end = start + 4 + length as usize;
        if (start + 13..end).contains(&at) && random.random() {
            bytes.splice(at..=at, GREATEST);
            bytes[start..start + 4].copy_from_slice(&(length + 9).to_le_bytes());
            return;
        }
        start = end;
    }
    bytes[at] ^= 1 << random.random_range(0..8);
}
