//! One run: virtual time, the events in their order, and the replicas.

use crate::clock::{Clock, Time, nanos};
use crate::counters::Counters;
use crate::driving::initial_membership;
use crate::durable::Map;
use crate::invariants::Invariants;
use crate::network::{Network, Packet};
use crate::node::{Node, Running};
use crate::subject::{ProposalOutcome, Subject};
use crate::violation::{Violation, panic_message, violation};
use crate::{Faults, Random};
use little_raft::{Hint, Index, LogId, ReadState, ReplicaID, StateMachine, Storage};
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// Something that happens at a certain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// The packet in this slot of the network arrives.
    Arrival(usize),
    /// A replica runs an iteration.
    Iteration(ReplicaID),
    /// The fsync with this number ends.
    FsyncEnds(ReplicaID, u64),
    /// A replica starts.
    Start(ReplicaID),
    /// A client proposes transitions, or reads.
    Client,
    Crash,
    Wipe,
    Stall,
    Cut,
    Pause,
    ClockJump,
    MemberChange,
    Transfer,
    WrongHint,
    /// The others notice that this replica has crashed.
    CrashHint(ReplicaID),
}

/// A cluster with faults. It is deterministic: one seed decides the whole run.
///
/// See the [front page](crate) for an example with random faults, and [`Faults`] for one with faults
/// of your choice.
pub struct Simulation<S: Subject> {
    pub(crate) subject: S,
    pub(crate) faults: Faults,
    pub(crate) random: Random,
    pub(crate) now: Time,
    pub(crate) queue: BinaryHeap<Reverse<(Time, u64, Event)>>,
    /// How many events were scheduled. This breaks ties between simultaneous events.
    pub(crate) scheduled: u64,
    pub(crate) nodes: Vec<Node<S>>,
    pub(crate) network: Network<S::Transition, S::Data>,
    pub(crate) invariants: Invariants,
    pub(crate) counters: Counters,
    /// The last committed index that the counters include.
    pub(crate) counted_commit: Index,
    pub(crate) next_proposal: u64,
    pub(crate) next_read: u64,
    /// The outcomes of proposals and reads in the liveness phase.
    pub(crate) outcomes: Map<u64, ProposalOutcome>,
    pub(crate) answers: Map<u64, ReadState>,
    pub(crate) trace: Option<Vec<String>>,
    /// True once the fault phase is over.
    pub(crate) is_calm: bool,
}

/// Writes a line into the trace, if there is one.
macro_rules! note {
    ($simulation:expr, $($argument:tt)*) => {
        if $simulation.trace.is_some() {
            let line = format!($($argument)*);
            $simulation.note(line);
        }
    };
}
pub(crate) use note;

impl<S: Subject> Simulation<S> {
    /// A cluster with random faults.
    pub fn new(subject: S, seed: u64) -> Self {
        let mut random = Random::seed_from_u64(seed);
        let faults = Faults::draw(&mut random);
        Self::with_faults(subject, faults, seed)
    }

    /// A cluster with these faults, at random times and replicas.
    pub fn with_faults(mut subject: S, faults: Faults, seed: u64) -> Self {
        subject.begin(&faults);
        let replicas = faults.voters + faults.joining;
        let membership = initial_membership(0..faults.voters);
        let mut base = LogId::default();
        if let Some(snapshot) = subject.machine(0).get_snapshot() {
            base.index = snapshot.last_included_index.max(1);
        }
        let mut simulation = Simulation {
            subject,
            random: Random::seed_from_u64(seed.wrapping_add(1)),
            now: 0,
            queue: BinaryHeap::new(),
            scheduled: 0,
            nodes: (0..replicas).map(|_| Node::new()).collect(),
            network: Network::new(replicas),
            invariants: Invariants::new(replicas, membership, base),
            counted_commit: base.index,
            counters: Counters::default(),
            next_proposal: 0,
            next_read: 0,
            outcomes: Map::default(),
            answers: Map::default(),
            trace: None,
            is_calm: false,
            faults,
        };
        for id in 0..replicas {
            let at = simulation.random.random_range(0..50_000_000);
            simulation.schedule(at, Event::Start(id));
        }
        simulation.schedule_faults();
        simulation
    }

    /// Records everything that happens; see [`trace`](Self::trace).
    pub fn traced(mut self) -> Self {
        self.trace = Some(Vec::new());
        self
    }

    /// The event counts so far.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// The faults of this run.
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// The events so far, one per line, if this run is [`traced`](Self::traced).
    pub fn trace(&self) -> &[String] {
        self.trace.as_deref().unwrap_or_default()
    }

    /// Runs to the end: first with faults, and then through the liveness phase.
    ///
    /// # Errors
    /// The first invariant that was violated.
    pub fn run(&mut self) -> Result<(), Violation> {
        self.run_until(nanos(self.faults.duration))?;
        if self.faults.must_recover {
            self.check_liveness()?;
        }
        match self.subject.verdict() {
            Ok(undecided) => self.counters.undecided += undecided,
            Err(detail) => return violation("linearizability", detail),
        }
        Ok(())
    }

    /// Runs to the end, as [`run`](Self::run) does. A panic counts as a violated invariant.
    ///
    /// # Errors
    /// The first invariant that was violated.
    pub fn run_caught(&mut self) -> Result<(), Violation> {
        catch_unwind(AssertUnwindSafe(|| self.run()))
            .unwrap_or_else(|panic| violation("panic", panic_message(&*panic)))
    }

    /// The time since the run began.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.now)
    }

    pub(crate) fn run_until(&mut self, end: Time) -> Result<(), Violation> {
        while let Some(Reverse((at, ..))) = self.queue.peek()
            && *at <= end
        {
            let Some(Reverse((at, _, event))) = self.queue.pop() else { break };
            self.now = self.now.max(at);
            self.counters.events += 1;
            self.happen(event)?;
        }
        self.now = end;
        Ok(())
    }

    pub(crate) fn schedule(&mut self, at: Time, event: Event) {
        self.scheduled += 1;
        self.queue.push(Reverse((at, self.scheduled, event)));
    }

    pub(crate) fn happen(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Arrival(slot) => {
                self.arrive(slot);
                Ok(())
            }
            Event::Iteration(id) => self.run_iteration_if_due(id),
            Event::FsyncEnds(id, number) => self.end_fsync_if_due(id, number),
            Event::Start(id) => self.start(id),
            Event::CrashHint(crashed) => {
                self.counters.crash_hints += 1;
                for id in (0..self.nodes.len()).filter(|id| *id != crashed) {
                    self.hint(id, Hint::Down(crashed));
                }
                Ok(())
            }
            _ if self.is_calm => Ok(()),
            _ => self.inject(event),
        }
    }

    fn arrive(&mut self, slot: usize) {
        let Some(Packet { to, message, .. }) = self.network.arrive(slot) else { return };
        if let Some(replica) = &mut self.nodes[to].replica {
            replica.messages.push(message);
            self.wake_soon(to);
        }
    }

    /// Schedules an iteration, now or a little later, for a replica that has new input.
    pub(crate) fn wake_soon(&mut self, id: ReplicaID) {
        let idleness = nanos(self.faults.idleness);
        let mut at = self.now;
        if idleness > 0 && !self.is_calm {
            at += self.random.random_range(0..2 * idleness);
        }
        self.wake_at(id, at);
    }

    pub(crate) fn wake_at(&mut self, id: ReplicaID, at: Time) {
        let node = &mut self.nodes[id];
        let at = at.max(node.paused_until);
        if at < node.iteration_at {
            node.iteration_at = at;
            self.schedule(at, Event::Iteration(id));
        }
    }

    fn run_iteration_if_due(&mut self, id: ReplicaID) -> Result<(), Violation> {
        let node = &mut self.nodes[id];
        if node.iteration_at > self.now {
            return Ok(());
        }
        node.iteration_at = Time::MAX;
        if node.paused_until > self.now {
            let until = node.paused_until;
            self.wake_at(id, until);
            return Ok(());
        }
        match node.replica.take() {
            Some(replica) => self.iterate(id, replica),
            None => Ok(()),
        }
    }

    fn end_fsync_if_due(&mut self, id: ReplicaID, number: u64) -> Result<(), Violation> {
        let node = &mut self.nodes[id];
        let is_due = |replica: &mut Running<S>| {
            replica.persisting.as_ref().is_some_and(|persisting| persisting.number == number)
        };
        if node.paused_until > self.now {
            let until = node.paused_until;
            self.schedule(until, Event::FsyncEnds(id, number));
            return Ok(());
        }
        match node.replica.take_if(is_due) {
            Some(replica) => self.end_fsync(id, replica),
            None => Ok(()),
        }
    }

    /// Starts a replica with what its storage holds.
    fn start(&mut self, id: ReplicaID) -> Result<(), Violation> {
        if self.nodes[id].replica.is_some() {
            return Ok(());
        }
        let mut storage = self.subject.storage(id);
        let mut machine = self.subject.machine(id);
        let persisted = match storage.load() {
            Ok(persisted) => persisted,
            Err(error) => return violation("storage", format!("{id} cannot load: {error}")),
        };
        self.recovered(id, persisted.as_ref())?;
        let applied = machine.get_applied_index();
        if applied > 0 {
            self.counters.states_on_disk += 1;
            self.invariants.applied(id, applied, &self.subject.digest(&machine))?;
        }
        let hosted = self.start_replica(id, persisted, &mut machine, applied)?;
        let rate = if self.is_calm { 1_000_000 } else { self.draw_clock_rate() };
        let node = &mut self.nodes[id];
        node.clock = Clock::new(self.now, rate, self.faults.clock_granularity);
        node.crash = None;
        node.starts += 1;
        node.replica = Some(Running::new(hosted, storage, machine));
        self.counters.restarts += u64::from(node.starts > 1);
        self.wake_at(id, self.now);
        Ok(())
    }

    fn start_later(&mut self, id: ReplicaID) {
        let down = self.random.random_range(0..=2 * nanos(self.faults.downtime));
        self.schedule(self.now + down, Event::Start(id));
    }

    /// A replica crashes. What it has not persisted is lost.
    pub(crate) fn crash(&mut self, id: ReplicaID, replica: Running<S>, why: &str) {
        note!(self, "{id} crashes: {why}");
        let mut numbers: Vec<u64> = replica.open.values().copied().collect();
        for proposal in &replica.new_proposals {
            numbers.push(proposal.number);
        }
        numbers.sort_unstable();
        for number in numbers {
            self.end_proposal(number, ProposalOutcome::Unknown, &replica.machine);
        }
        self.nodes[id].iteration_at = Time::MAX;
        self.nodes[id].paused_until = self.now;
        self.start_later(id);
        if self.faults.crash_hints {
            // A transport notices the crash after the last messages arrive.
            let delay = nanos(self.faults.least_delay + 2 * self.faults.more_delay);
            self.schedule(self.now + delay, Event::CrashHint(id));
        }
    }

    pub(crate) fn end_proposal(
        &mut self, number: u64, outcome: ProposalOutcome, machine: &S::Machine,
    ) {
        if self.is_calm {
            self.outcomes.insert(number, outcome);
        }
        self.subject.ended(self.now(), number, outcome, machine);
    }

    /// The replica that is up and leads the latest term.
    pub(crate) fn leader(&self) -> Option<ReplicaID> {
        let mut latest = None;
        for (id, node) in self.nodes.iter().enumerate() {
            if let Some(replica) = &node.replica
                && replica.observed.leads
            {
                latest = latest.max(Some((replica.observed.term, id)));
            }
        }
        latest.map(|(_, id)| id)
    }

    pub(crate) fn note(&mut self, line: String) {
        let at = self.now().as_secs_f64();
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{at:>12.6} {line}"));
        }
    }
}
