//! The messages that are in flight, and the links between the replicas.

use crate::clock::{Time, nanos};
use crate::counters::Counters;
use crate::{Faults, PerMillion, Random};
use little_raft::{Message, ReplicaID};
use rand::RngExt;

/// A message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Packet<T, D> {
    pub(crate) from: ReplicaID,
    /// Where it arrives, which may not be its receiver.
    pub(crate) to: ReplicaID,
    pub(crate) message: Message<T, D>,
}

/// When a packet arrives, and where it is until then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) at: Time,
    pub(crate) slot: usize,
}

pub(crate) struct Network<T, D> {
    /// Which links are cut, by sender and receiver.
    cuts: Vec<Vec<bool>>,
    /// The packets in flight. A free slot is empty.
    packets: Vec<Option<Packet<T, D>>>,
    free_slots: Vec<usize>,
    /// True once the fault phase is over.
    pub(crate) is_reliable: bool,
}

impl<T: Clone, D: Clone> Network<T, D> {
    pub(crate) fn new(replicas: usize) -> Self {
        Network {
            cuts: vec![vec![false; replicas]; replicas],
            packets: Vec::new(),
            free_slots: Vec::new(),
            is_reliable: false,
        }
    }

    /// Sends a message, which may be lost, duplicated or misdelivered.
    pub(crate) fn send(
        &mut self, now: Time, message: Message<T, D>, faults: &Faults, random: &mut Random,
        counters: &mut Counters,
    ) -> Vec<Arrival> {
        let mut arrivals = Vec::new();
        let mut packet = Packet { from: message.from_id, to: message.to_id, message };
        if self.happens(faults.misdelivered, random) {
            packet.to = random.random_range(0..self.cuts.len());
            counters.misdelivered += u64::from(packet.to != packet.message.to_id);
        }
        if self.cuts[packet.from][packet.to] || self.happens(faults.lost, random) {
            counters.lost += 1;
            return arrivals;
        }
        if self.happens(faults.duplicated, random) {
            counters.duplicated += 1;
            arrivals.push(self.delay(now, packet.clone(), faults, random, counters));
        }
        arrivals.push(self.delay(now, packet, faults, random, counters));
        arrivals
    }

    fn happens(&self, chance: PerMillion, random: &mut Random) -> bool {
        !self.is_reliable && chance > 0 && random.random_range(0..1_000_000) < chance
    }

    fn delay(
        &mut self, now: Time, packet: Packet<T, D>, faults: &Faults, random: &mut Random,
        counters: &mut Counters,
    ) -> Arrival {
        let mut max_delay = 2 * nanos(faults.more_delay);
        if self.happens(faults.late, random) {
            counters.late += 1;
            max_delay = 8_000_000_000;
        }
        let delay = nanos(faults.least_delay) + random.random_range(0..=max_delay);
        Arrival { at: now + delay, slot: self.store(packet) }
    }

    fn store(&mut self, packet: Packet<T, D>) -> usize {
        if let Some(slot) = self.free_slots.pop() {
            self.packets[slot] = Some(packet);
            return slot;
        }
        self.packets.push(Some(packet));
        self.packets.len() - 1
    }

    /// A packet arrives, unless its link was cut since it was sent.
    pub(crate) fn arrive(&mut self, slot: usize) -> Option<Packet<T, D>> {
        self.free_slots.push(slot);
        let packet = self.packets[slot].take()?;
        if self.cuts[packet.from][packet.to] { None } else { Some(packet) }
    }

    /// The messages in flight.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &Message<T, D>> {
        self.packets.iter().flatten().map(|packet| &packet.message)
    }

    /// Drops the messages in flight for which `keeps` returns false.
    pub(crate) fn retain(&mut self, keeps: impl Fn(&Message<T, D>) -> bool) {
        for slot in &mut self.packets {
            slot.take_if(|packet| !keeps(&packet.message));
        }
    }

    pub(crate) fn cut(&mut self, from: ReplicaID, to: ReplicaID) {
        self.cuts[from][to] = true;
    }

    pub(crate) fn heal(&mut self) {
        for link in self.cuts.iter_mut().flatten() {
            *link = false;
        }
    }
}
