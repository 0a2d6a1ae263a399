//! One replica: a real [`little_raft_protocol::Protocol`], its disk and its state machine.

use crate::bounds::Bounds;
use crate::fingerprint::{Edge, describe_packet, describe_replica};
use little_raft::{LogId, ReplicaID, Request, Role, Snapshot};
use little_raft_protocol::append_to;
use little_raft_sim::invariants::Monitor;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The time between two heartbeats, and how far a timeout moves the clock.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(5);
/// The election timeout. It does not have to be random, because the checker decides when a timer
/// expires. In a real cluster it is longer than the heartbeat interval. We make it shorter, so that
/// a leader that gets no responses steps down at its second heartbeat rather than later, which
/// leaves fewer states.
const ELECTION: Duration = Duration::from_secs(3);
/// Every input takes a little time.
const TICK: Duration = Duration::from_micros(1);

/// The transitions that we replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transition {
    /// The no-op that each new leader appends.
    Noop,
    /// A user's proposal. Proposals are numbered from 1.
    Proposal(u8),
}

/// An entry of the log.
pub type Entry = little_raft::Entry<Transition>;
/// Our state machine is simply the list of all entries that it has applied.
pub(crate) type Applied = Vec<Entry>;
pub(crate) type Raft = little_raft_protocol::Protocol<Transition, Applied>;
pub(crate) type Log = little_raft::__private::Log<Transition, Applied>;
pub(crate) type LogUpdate = little_raft::LogUpdate<Transition, Applied>;
pub(crate) type Message = little_raft::Message<Transition, Applied>;

/// One input for a replica.
#[derive(Clone)]
pub enum Input {
    /// The replica starts, with what it has persisted.
    Start,
    /// A message arrives.
    Message(Arc<Packet>),
    /// The clock advances, so a leader sends heartbeats and any other replica starts an election.
    Timeout,
    /// The replica does something that is already due.
    Tick,
    /// A user proposes the transition with this number.
    Propose(u8),
    /// A user asks for the membership change.
    ChangeMembers,
    /// A user asks for a leadership transfer.
    TransferLeadership(ReplicaID),
}

/// Where in an iteration a replica crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    /// The leader's entries have been sent, but nothing has been persisted.
    BeforeFsync,
    /// The update is durable, but the messages that were waiting for it have not been sent.
    AfterFsync,
}

/// A message in flight.
pub struct Packet {
    /// The message, which names its sender and its receiver.
    pub message: Message,
    /// A hash of the message, without its time.
    pub(crate) hash: u64,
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
    /// Whether the replica has ever crashed.
    pub has_crashed: bool,
    /// A hash of everything in this replica's state that does not mention a replica.
    pub(crate) label: u64,
    /// Everything in this replica's state that does mention a replica.
    pub(crate) edges: Vec<Edge>,
}

/// What a crash destroys.
#[derive(Clone)]
pub struct Running {
    /// The protocol.
    pub raft: Raft,
    /// The state machine.
    pub applied: Vec<Entry>,
}

/// The result of handling one input.
pub(crate) struct Iteration {
    pub(crate) replica: Arc<Replica>,
    pub(crate) sent: Vec<Arc<Packet>>,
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
        Replica { id, disk, running: None, has_crashed: false, label: 0, edges: Vec::new() }
    }

    /// The protocol, if the replica is up and is a leader.
    pub fn leader(&self) -> Option<&Raft> {
        let raft = &self.running.as_ref()?.raft;
        matches!(raft.role, Role::Leader { .. }).then_some(raft)
    }

    /// Runs one iteration, just as [`little_raft::Replica`] would. Returns `None` if the input is a
    /// request that the replica refuses.
    ///
    /// # Panics
    /// If the protocol panics, refuses to start from what it has persisted, or holds back a
    /// committed entry.
    pub(crate) fn iterate(
        &self, input: &Input, crash: Option<CrashPoint>, bounds: &Bounds, history: &mut Monitor,
    ) -> Option<Iteration> {
        let mut next = self.clone();
        let mut running = next.running.take().unwrap_or_else(|| self.start(bounds, history));
        let raft = &mut running.raft;
        let now = take_in(raft, input, bounds, history)?;
        history.check(|invariants| invariants.observe(raft));
        let ready = raft.ready(now);
        history.check(|invariants| invariants.ready(raft, &ready));
        for message in &ready.before_persist {
            history.check(|invariants| invariants.sends(self.id, message));
        }
        let mut sent = ready.before_persist;
        if crash == Some(CrashPoint::BeforeFsync) {
            return Some(next.end_iteration(sent, bounds));
        }
        if let Some(update) = ready.update {
            history.check(|invariants| invariants.persists(self.id, &update));
            append_to(&mut next.disk, update);
        }
        if crash == Some(CrashPoint::AfterFsync) {
            return Some(next.end_iteration(sent, bounds));
        }
        raft.persisted();
        history.check(|invariants| invariants.observe(raft));
        for message in &ready.after_persist {
            history.check(|invariants| invariants.sends(self.id, message));
        }
        sent.extend(ready.after_persist);
        running.update_state_machine(bounds.snapshot_delta, history);
        history.check(|invariants| invariants.ends_iteration(&running.raft));
        assert_eq!(running.applied.len(), running.raft.commit, "a committed entry is not applied");
        next.running = Some(running);
        Some(next.end_iteration(sent, bounds))
    }

    /// What is left after a crash between two iterations.
    pub(crate) fn crash(&self, bounds: &Bounds) -> Iteration {
        let mut next = self.clone();
        next.running = None;
        next.end_iteration(Vec::new(), bounds)
    }

    fn start(&self, bounds: &Bounds, history: &mut Monitor) -> Running {
        let voters = BTreeSet::new();
        let mut raft =
            Raft::new(self.id, voters, Transition::Noop, HEARTBEAT, ELECTION..=ELECTION, 0);
        raft.set_limits(bounds.limit, bounds.limit);
        // By default, the first election comes at a random time, which could be right away.
        raft.campaign_at(ELECTION);
        raft.load(Some(self.disk.clone()), 0)
            .expect("a replica must start with what it has persisted");
        history.invariants.starts(&raft);
        Running { raft, applied: Vec::new() }
    }

    fn end_iteration(mut self, sent: Vec<Message>, bounds: &Bounds) -> Iteration {
        let mut packets = Vec::new();
        for message in sent {
            let hash = describe_packet(&message);
            packets.push(Arc::new(Packet { message, hash }));
        }
        self.has_crashed |= self.running.is_none();
        describe_replica(&mut self, bounds);
        Iteration { replica: Arc::new(self), sent: packets }
    }
}

/// Gives one input to the protocol. Returns the time at the end of the iteration, or `None` if the
/// input is a request that the replica refuses.
fn take_in(
    raft: &mut Raft, input: &Input, bounds: &Bounds, history: &mut Monitor,
) -> Option<Duration> {
    let now = raft.now + TICK;
    match input {
        Input::Start | Input::Tick => {}
        Input::Message(packet) => raft.step(now, packet.message.clone()),
        Input::Timeout => return Some(now + HEARTBEAT),
        Input::Propose(number) => {
            raft.propose(Arc::new(vec![Transition::Proposal(*number)]))?;
        }
        Input::ChangeMembers => {
            let voters = BTreeSet::from_iter(bounds.change_to.iter().copied());
            let request = Request::ChangeMembers { voters, learners: BTreeSet::new() };
            raft.request(request.clone()).ok()?;
            history.invariants.requested(raft.term, &request);
        }
        Input::TransferLeadership(to) => raft.request(Request::TransferLeadership(*to)).ok()?,
    }
    Some(now + TICK)
}

impl Running {
    /// Applies the committed entries, and takes a snapshot if one is due.
    fn update_state_machine(&mut self, snapshot_delta: usize, history: &mut Monitor) {
        let id = self.raft.id;
        if let Some(snapshot) = self.raft.take_restore() {
            history.check(|invariants| invariants.restores(id, snapshot.last(), &snapshot.data));
            self.applied = snapshot.data;
        }
        while let Some(entry) = self.raft.next_to_apply() {
            history.check(|invariants| invariants.applies(id, entry));
            self.applied.push(entry.clone());
            let last = self.raft.entry_applied();
            history.check(|invariants| invariants.applied(id, last.index, &self.applied));
        }
        let last = self.raft.log.id(self.raft.applied).unwrap_or_default();
        if snapshot_delta > 0 && last.index >= self.raft.log.snapshot_last().index + snapshot_delta
        {
            self.raft.compact(Snapshot {
                last_included_index: last.index,
                last_included_term: last.term,
                data: self.applied.clone(),
            });
        }
    }
}
