//! One random run of a cluster, in which the validator sees every input and output.

use super::host::{Host, Message, Output};
use super::process::{HEARTBEAT, Input, Process, Random};
use super::validator::{Conformance, Validator};
use little_raft::{Body, Hint, ReplicaID, Request};
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::time::Duration;

/// How often each kind of event happened.
pub(crate) type Counts = BTreeMap<&'static str, usize>;

pub(crate) struct Run<'a> {
    random: Random,
    initial_members: BTreeSet<ReplicaID>,
    processes: BTreeMap<ReplicaID, Process>,
    network: VecDeque<Message>,
    /// Messages that may arrive much later, and any number of times.
    delayed: Vec<Message>,
    /// One side of a partition.
    cut_off: BTreeSet<ReplicaID>,
    /// The replicas whose disks and state machines are slow at the moment.
    slow: BTreeSet<ReplicaID>,
    proposals: usize,
    counts: &'a mut Counts,
    pub(crate) validator: Validator,
}

impl<'a> Run<'a> {
    pub(crate) fn new(seed: u64, counts: &'a mut Counts) -> Run<'a> {
        let mut random = Random::seed_from_u64(seed);
        let replicas = *[2, 3, 3, 3, 4, 5].choose(&mut random).unwrap();
        let voters = if random.random() { replicas } else { random.random_range(1..=replicas) };
        let initial_members = (1..=voters).collect();
        let mut processes = BTreeMap::new();
        for id in 1..=replicas {
            processes
                .insert(id, Process::start(id, &initial_members, Host::default(), &mut random));
        }
        Run {
            validator: Validator::new(replicas, &initial_members),
            random,
            initial_members,
            processes,
            network: VecDeque::new(),
            delayed: Vec::new(),
            cut_off: BTreeSet::new(),
            slow: BTreeSet::new(),
            proposals: 0,
            counts,
        }
    }

    /// Lets one random thing happen.
    pub(crate) fn advance(&mut self) -> Conformance {
        let anybody = self.random.random_range(1..=self.processes.len());
        let leaders =
            self.processes.iter().filter(|(id, process)| process.core().leader == Some(**id));
        let leader = leaders.choose(&mut self.random).map_or(anybody, |(id, _)| *id);
        let victim = if self.random.random() { leader } else { anybody };
        match self.random.random_range(0..100) {
            0..2 => {
                self.cut_off =
                    if self.random.random() { [leader].into() } else { self.some_replicas(0.2) };
                self.slow = self.some_replicas(0.3);
                // If the leader is cut off, the next one will replace these.
                (0..3).try_for_each(|_| self.propose(leader))
            }
            2 => self.restart(victim),
            3..8 => self.propose(leader),
            8..12 => self.wake(leader, Input::Read),
            12..15 => {
                let voters = self.some_replicas(0.7);
                let learners = &self.some_replicas(0.8) - &voters;
                self.wake(leader, Input::Request(Request::ChangeMembers { voters, learners }))
            }
            15 => self.wake(leader, Input::Request(Request::TransferLeadership(anybody))),
            16..19 => {
                let hints =
                    [Hint::Down(leader), Hint::Streaming(anybody), Hint::Reconnected(anybody)];
                let hint = *hints.choose(&mut self.random).unwrap();
                self.wake(victim, Input::Hint(hint))
            }
            19..23 => match self.delayed.choose(&mut self.random) {
                Some(message) => self.wake(message.to_id, Input::Message(message.clone())),
                None => Ok(()),
            },
            23..26 => self.pass_time(),
            _ => match self.network.pop_front() {
                Some(message) => self.deliver(message, anybody),
                None => self.pass_time(),
            },
        }
    }

    fn propose(&mut self, id: ReplicaID) -> Conformance {
        self.proposals += 1;
        self.wake(id, Input::Propose { value: self.proposals })
    }

    fn some_replicas(&mut self, probability: f64) -> BTreeSet<ReplicaID> {
        let mut chosen = BTreeSet::new();
        for id in self.processes.keys() {
            if self.random.random_bool(probability) {
                chosen.insert(*id);
            }
        }
        chosen
    }

    fn deliver(&mut self, message: Message, anybody: ReplicaID) -> Conformance {
        // Only the latest few stay, because a message from an earlier term changes little. Snapshots
        // are rare, so all of those stay.
        let is_snapshot = |it: &Message| matches!(it.body, Body::InstallSnapshot { .. });
        if is_snapshot(&message) || self.random.random_bool(0.2) {
            self.delayed.push(message.clone());
            if self.delayed.len() > 10
                && let Some(oldest) = self.delayed.iter().position(|it| !is_snapshot(it))
            {
                self.delayed.remove(oldest);
            }
        }
        let to = if self.random.random_bool(0.05) { anybody } else { message.to_id };
        if self.cut_off.contains(&message.from_id) != self.cut_off.contains(&to) {
            return Ok(());
        }
        self.wake(to, Input::Message(message))
    }

    fn pass_time(&mut self) -> Conformance {
        for id in 1..=self.processes.len() {
            self.processes.get_mut(&id).unwrap().now += HEARTBEAT;
            self.work(id)?;
        }
        Ok(())
    }

    /// Crashes a replica and starts it again. Its state machine may or may not survive.
    fn restart(&mut self, id: ReplicaID) -> Conformance {
        let mut host = take(&mut *self.processes[&id].host.lock().unwrap());
        if self.random.random() {
            host = Host { stored: host.stored, ..Host::default() };
        }
        self.processes
            .insert(id, Process::start(id, &self.initial_members, host, &mut self.random));
        self.validator.restarted(self.processes[&id].core())
    }

    fn wake(&mut self, id: ReplicaID, input: Input) -> Conformance {
        // An input waits for the write in flight.
        if self.processes[&id].is_writing() {
            self.handle(id, Input::Fsync)?;
        }
        self.handle(id, input)?;
        if self.random.random_bool(0.8) { self.work(id) } else { Ok(()) }
    }

    fn work(&mut self, id: ReplicaID) -> Conformance {
        let speed = if self.slow.contains(&id) { 0.15 } else { 0.9 };
        if !self.processes[&id].is_writing() {
            self.handle(id, Input::Work)?;
        }
        while self.processes[&id].is_writing() && self.random.random_bool(speed) {
            self.handle(id, Input::Fsync)?;
            self.handle(id, Input::Work)?;
        }
        Ok(())
    }

    fn handle(&mut self, id: ReplicaID, input: Input) -> Conformance {
        let process = self.processes.get_mut(&id).unwrap();
        // A coarse clock gives a read and a message the same time.
        process.now += Duration::from_micros(self.random.random_range(0..2));
        let is_busy = self.slow.contains(&id) && self.random.random_bool(0.7);
        let outputs = process.handle(input.clone(), is_busy);
        let verdict = self.validator.explain(&input, &outputs, process.core());
        verdict.map_err(|error| format!("replica {id} got {input:?}, and then {error}"))?;
        for output in outputs {
            let kind = match &output {
                Output::Send(Message { body: Body::InstallSnapshot { .. }, .. }) => {
                    "snapshots sent"
                }
                Output::ReadReady { .. } => "reads answered",
                Output::Lost { .. } => "proposals reported as lost",
                _ => "other outputs",
            };
            *self.counts.entry(kind).or_default() += 1;
            if let Output::Send(message) = output {
                self.network.push_back(message);
            }
        }
        Ok(())
    }
}
