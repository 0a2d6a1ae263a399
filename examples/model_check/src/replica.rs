//! One replica: the real code, its disk and its state machine. The code is either a
//! [`little_raft::raft::Raft`], which we drive step by step, or a [`little_raft::Replica`].

use crate::bounds::Bounds;
use crate::clients::Clients;
use crate::hosted::{Call, Hosted};
use crate::input::Input;
use crate::setup::{
    Applied, ELECTION, Entry, HEARTBEAT, LogUpdate, Message, Raft, TICK, Transition, due_snapshot,
};
use little_raft::raft::ReadIndex;
use little_raft::{LogId, ReplicaID, Role};
use little_raft_simulator::invariants::Monitor;
use little_raft_simulator::{append_to, ready};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Where in an iteration a replica crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    /// The leader's entries have been sent, but nothing has been persisted.
    BeforeFsync,
    /// The update is durable, but the messages that were waiting for it have not been sent.
    AfterFsync,
}

/// One replica, up or down.
#[derive(Clone)]
pub struct Replica {
    /// Its id.
    pub id: ReplicaID,
    /// What the replica has persisted.
    pub disk: LogUpdate,
    /// What a crash destroys, or `None` if the replica is down.
    pub running: Option<Running>,
    /// The proposals and reads that were made here.
    pub clients: Clients,
    /// Whether the replica has ever crashed.
    pub has_crashed: bool,
    /// How often the replica has started since it lost its disk, or `None` if it has not.
    pub starts_since_wipe: Option<u64>,
    /// A hash of everything in this replica's state that does not mention a replica.
    pub(crate) label: u64,
    /// Everything in this replica's state that does mention a replica.
    pub(crate) edges: Vec<Edge>,
}

/// Something that one replica knows about another, or is sending to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Edge {
    pub(crate) from: ReplicaID,
    pub(crate) to: ReplicaID,
    /// A hash of everything else.
    pub(crate) detail: u64,
}

/// What a crash destroys.
#[derive(Clone)]
pub struct Running {
    driver: Driver,
}

#[derive(Clone)]
enum Driver {
    Raft(Box<Driven>),
    Replica(Hosted),
}

/// A `Raft`, and what the loop around it has to keep.
#[derive(Clone)]
struct Driven {
    raft: Raft,
    applied: Applied,
    /// The open reads, by number.
    reads: BTreeMap<u8, ReadIndex>,
}

impl Running {
    /// The state of the protocol.
    pub fn raft(&self) -> &Raft {
        match &self.driver {
            Driver::Raft(driven) => &driven.raft,
            Driver::Replica(hosted) => &hosted.current.raft,
        }
    }

    /// The state machine.
    pub fn applied(&self) -> &[Entry] {
        match &self.driver {
            Driver::Raft(driven) => &driven.applied,
            Driver::Replica(hosted) => &hosted.current.applied,
        }
    }
}

/// The result of handling one input.
pub(crate) struct Iteration {
    pub(crate) replica: Replica,
    pub(crate) sent: Vec<Message>,
}

impl Replica {
    /// A replica that has never been started.
    pub(crate) fn new(id: ReplicaID, bounds: &Bounds) -> Replica {
        let disk = LogUpdate {
            term: 0,
            voted_for: None,
            base: LogId::default(),
            membership: Arc::new(bounds.first_membership(id)),
            first: 1,
            entries: Vec::new(),
            snapshot: None,
        };
        Replica {
            id,
            disk,
            running: None,
            clients: Clients::default(),
            has_crashed: false,
            starts_since_wipe: None,
            label: 0,
            edges: Vec::new(),
        }
    }

    /// The protocol, if the replica is up and is a leader.
    pub fn leader(&self) -> Option<&Raft> {
        let raft = self.running.as_ref()?.raft();
        matches!(raft.role, Role::Leader { .. }).then_some(raft)
    }

    /// Whether a timeout makes the replica repeat its messages, instead of starting an election.
    pub(crate) fn has_heartbeats(&self) -> bool {
        let role = self.running.as_ref().map(|running| &running.raft().role);
        matches!(role, Some(Role::Leader { .. } | Role::Recovering { .. }))
    }

    /// Runs one iteration. Returns `None` if the input is a request that the replica refuses, or if
    /// the iteration never gets to the point of the crash.
    ///
    /// # Panics
    /// If the protocol panics, refuses to start from what it has persisted, or holds back a
    /// committed entry.
    pub(crate) fn iterate(
        &self, input: &Input, crash: Option<CrashPoint>, bounds: &Bounds, history: &mut Monitor,
    ) -> Option<Iteration> {
        let mut next = self.clone();
        let mut running = next.running.take().unwrap_or_else(|| next.start(bounds, history));
        if let Input::Read(number) = input {
            next.clients.read(*number, running.raft(), history);
        }
        let sent = match &mut running.driver {
            Driver::Raft(driven) => next.run_raft(driven, input, crash, bounds, history)?,
            Driver::Replica(hosted) => next.run_replica(hosted, input, crash, bounds, history)?,
        };
        if crash.is_none() {
            let raft = running.raft();
            history.check(|invariants| invariants.ends_iteration(raft));
            assert_eq!(running.applied().len(), raft.commit, "a committed entry is not applied");
            next.running = Some(running);
        }
        Some(next.end_iteration(sent))
    }

    /// Takes a `Raft` through an iteration, up to the crash. Returns the messages that it sends.
    fn run_raft(
        &mut self, driven: &mut Driven, input: &Input, crash: Option<CrashPoint>, bounds: &Bounds,
        history: &mut Monitor,
    ) -> Option<Vec<Message>> {
        let now = driven.take_in(input, bounds, history)?;
        let raft = &mut driven.raft;
        history.check(|invariants| invariants.observe(raft));
        let ready = ready(raft, now);
        history.check(|invariants| invariants.ready(raft, &ready));
        for message in &ready.before_persist {
            history.check(|invariants| invariants.sends(self.id, message));
        }
        let mut sent = ready.before_persist;
        if crash == Some(CrashPoint::BeforeFsync) {
            return Some(sent);
        }
        if let Some(update) = ready.update {
            history.check(|invariants| invariants.persists(self.id, &update));
            append_to(&mut self.disk, update);
        }
        if crash == Some(CrashPoint::AfterFsync) {
            return Some(sent);
        }
        raft.persisted();
        history.check(|invariants| invariants.observe(raft));
        for message in &ready.after_persist {
            history.check(|invariants| invariants.sends(self.id, message));
        }
        sent.extend(ready.after_persist);
        driven.update_state_machine(bounds.snapshot_delta, history);
        for (number, read) in driven.reads.clone() {
            if let Some(state) = driven.raft.read_state(read) {
                driven.reads.remove(&number);
                self.clients.answer(self.id, number, state, history);
            }
        }
        Some(sent)
    }

    /// Lets a `Replica` run a whole iteration, and then carries out its calls up to the crash.
    /// Returns the messages that it sends.
    fn run_replica(
        &mut self, hosted: &mut Hosted, input: &Input, crash: Option<CrashPoint>, bounds: &Bounds,
        history: &mut Monitor,
    ) -> Option<Vec<Message>> {
        let id = self.id;
        if let Input::Propose(number) = input {
            self.clients.propose(*number, &hosted.current.raft, history);
        }
        let mut calls = hosted.iterate(input, bounds);
        if let Some(crash) = crash {
            let fsync = calls.iter().position(|call| matches!(call, Call::Persist(_)))?;
            calls.truncate(if crash == CrashPoint::BeforeFsync { fsync } else { fsync + 1 });
        }
        let raft = &hosted.current.raft;
        let applied = &hosted.current.applied;
        history.check(|invariants| invariants.infer_commits(id, raft.commit));
        let mut sent = Vec::new();
        for call in calls {
            match call {
                Call::RequestResult(result) => {
                    result.ok()?;
                    history.invariants.requested(raft.term, &input.request(bounds)?);
                }
                Call::Send(message) => {
                    history.check(|invariants| invariants.sends(id, &message));
                    sent.push(message);
                }
                Call::Persist(update) => {
                    history.check(|invariants| invariants.persists(id, &update));
                    history.check(|invariants| invariants.infer_commits(id, raft.commit));
                    append_to(&mut self.disk, update);
                }
                Call::Restore(snapshot) => {
                    let last = snapshot.last();
                    history.check(|invariants| invariants.restores(id, last, &snapshot.data));
                }
                Call::Applied(index) => self.check_applied(&applied[..index], history),
                Call::Report(number, state) => self.clients.report(number, state, applied, history),
                Call::Answer(number, state) => self.clients.answer(id, number, state, history),
            }
        }
        Some(sent)
    }

    /// Checks the last entry of `applied`, which a `Replica` has just given to its state machine.
    fn check_applied(&self, applied: &[Entry], history: &mut Monitor) {
        let index = applied.len();
        let mut entry = applied[index - 1].clone();
        // A state machine never sees the membership, so we take that from the disk.
        let stored = self.disk.entries.get(index - self.disk.first);
        entry.membership = stored.and_then(|stored| stored.membership.clone());
        history.check(|invariants| invariants.applies(self.id, &entry));
        history.check(|invariants| invariants.applied(self.id, index, &applied));
    }

    /// What is left after a crash between two iterations.
    pub(crate) fn crash(&self) -> Iteration {
        let mut next = self.clone();
        next.running = None;
        next.end_iteration(Vec::new())
    }

    /// What is left after a crash that takes the disk along.
    pub(crate) fn wipe(&self, bounds: &Bounds) -> Iteration {
        let disk = Replica::new(self.id, bounds).disk;
        Replica { disk, starts_since_wipe: Some(0), ..self.clone() }.crash()
    }

    /// The search begins with a cluster that is already founded, so only a replica that has lost its
    /// disk recovers.
    fn start(&mut self, bounds: &Bounds, history: &mut Monitor) -> Running {
        self.starts_since_wipe = self.starts_since_wipe.map(|starts| starts + 1);
        let seed = self.starts_since_wipe.unwrap_or(0);
        let voters = BTreeSet::new();
        let mut raft =
            Raft::new(self.id, voters, Transition::Noop, HEARTBEAT, ELECTION..=ELECTION, seed);
        raft.max_batch = bounds.limit;
        raft.max_inflight = bounds.limit;
        // By default, the first election comes at a random time, which could be right away.
        raft.election_at = ELECTION;
        raft.load(Some(self.disk.clone()), 0)
            .expect("a replica must start with what it has persisted");
        if self.starts_since_wipe.is_some() {
            raft.recover_if_empty(true);
        }
        history.invariants.starts(&raft);
        if bounds.replica {
            return Running { driver: Driver::Replica(Hosted::new(Raft::clone(&raft))) };
        }
        let driven = Driven { raft, applied: Vec::new(), reads: BTreeMap::new() };
        Running { driver: Driver::Raft(Box::new(driven)) }
    }

    fn end_iteration(mut self, sent: Vec<Message>) -> Iteration {
        if self.running.is_none() {
            self.has_crashed = true;
            self.clients.disconnect();
        }
        Iteration { replica: self, sent }
    }
}

impl Driven {
    /// Gives one input to the protocol. Returns the time at the end of the iteration, or `None` if
    /// the input is a request that the replica refuses.
    fn take_in(
        &mut self, input: &Input, bounds: &Bounds, history: &mut Monitor,
    ) -> Option<Duration> {
        let raft = &mut self.raft;
        let now = raft.now + TICK;
        match input {
            Input::Start | Input::Tick => {}
            Input::Message(packet) => {
                raft.now = now;
                raft.step(packet.message.clone());
            }
            Input::Timeout => return Some(now + HEARTBEAT),
            Input::Propose(number) => {
                raft.propose(Arc::new(vec![Transition::Proposal(*number)]))?;
            }
            Input::Read(number) => {
                self.reads.insert(*number, raft.read_index());
            }
            Input::ChangeMembers | Input::TransferLeadership(_) => {
                let request = input.request(bounds)?;
                raft.request(request.clone()).ok()?;
                history.invariants.requested(raft.term, &request);
            }
        }
        Some(now + TICK)
    }

    /// Applies the committed entries, and takes a snapshot if one is due.
    fn update_state_machine(&mut self, snapshot_delta: usize, history: &mut Monitor) {
        let id = self.raft.id;
        if let Some(snapshot) = self.raft.take_restore() {
            history.check(|invariants| invariants.restores(id, snapshot.last(), &snapshot.data));
            self.applied = snapshot.data;
        }
        while let Some((last, entry)) = self.raft.next_to_apply() {
            history.check(|invariants| invariants.applies(id, entry));
            self.applied.push(entry.clone());
            self.raft.applied = last.index;
            history.check(|invariants| invariants.applied(id, last.index, &self.applied));
        }
        let previous = self.raft.log.snapshot_last().index;
        if let Some(snapshot) = due_snapshot(&self.applied, previous, snapshot_delta) {
            self.raft.compact(snapshot);
        }
    }
}
