//! Runs the real [`little_raft::Replica`], which is what decides the outcomes of proposals.
//!
//! The checker continues from each state in many ways, but a `Replica` cannot be cloned, and it
//! keeps its open proposals and reads private. It is deterministic, though. So for each step we
//! build a new one, and feed it the earlier inputs again. We only have to go back to the first
//! proposal or read, because until then all of its state is in its `Raft`, which we can clone.
//! (It also has two counters, for time slices and `with_snapshots`, but we use neither.)

use crate::bounds::Bounds;
use crate::input::Input;
use crate::setup::{
    Applied, ELECTION, Entry, HEARTBEAT, LogUpdate, Message, Raft, TICK, Transition, due_snapshot,
};
use little_raft::{
    Cluster, Index, ReadState, RejectionReason, Replica, ReplicaID, Request, Snapshot,
    StateMachine, StateMachineTransition, Storage, Term, TransitionState,
};
use std::io;
use std::mem::take;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The id of the no-op. Proposals are numbered from 1.
const NOOP: u8 = 0;

/// All that it takes to rebuild a `Replica`.
#[derive(Clone)]
pub(crate) struct Hosted {
    /// The state after the latest iteration.
    pub(crate) current: Arc<Checkpoint>,
    /// The state before the first proposal or read.
    origin: Arc<Checkpoint>,
    /// The inputs that lead from `origin` to `current`.
    inputs: Vec<Input>,
}

/// The part of a replica's state that we can clone.
pub(crate) struct Checkpoint {
    pub(crate) raft: Raft,
    pub(crate) applied: Applied,
}

/// A call that the replica has made through one of its traits.
pub(crate) enum Call {
    RequestResult(Result<(), RejectionReason>),
    Send(Message),
    Persist(LogUpdate),
    Restore(Snapshot<Applied>),
    /// The entry at this index has been applied.
    Applied(Index),
    Report(u8, TransitionState),
    Answer(u8, ReadState),
}

impl Hosted {
    /// A replica that has just loaded `raft` from its disk.
    pub(crate) fn new(raft: Raft) -> Hosted {
        let origin = Arc::new(Checkpoint { raft, applied: Vec::new() });
        Hosted { current: origin.clone(), origin, inputs: Vec::new() }
    }

    /// Runs one iteration, and returns the calls that the replica makes in it.
    pub(crate) fn iterate(&mut self, input: &Input, bounds: &Bounds) -> Vec<Call> {
        let host = Arc::new(Mutex::new(Host {
            applied: self.origin.applied.clone(),
            snapshot_index: self.origin.raft.log.snapshot_last().index,
            snapshot_delta: bounds.snapshot_delta,
            ..Host::default()
        }));
        let id = self.origin.raft.id;
        let noop = Transition::Noop;
        let election = (ELECTION, ELECTION);
        let mut replica =
            Replica::new(id, Vec::new(), host.clone(), host.clone(), noop, HEARTBEAT, election)
                .with_storage(Disk(host.clone()));
        replica.raft = self.origin.raft.clone();

        let alarm = AtomicBool::new(false);
        for input in self.inputs.iter().chain([input]) {
            lock(&host).begin_iteration(input, bounds);
            replica.raft.now += match input {
                // The hardest case for a read is to have the same time as the messages before it.
                Input::Read(_) => Duration::ZERO,
                Input::Timeout => TICK + HEARTBEAT,
                _ => TICK,
            };
            replica.iterate(true, || true, &alarm).expect("the host never fails");
        }

        let Host { applied, calls, .. } = take(&mut *lock(&host));
        self.current = Arc::new(Checkpoint { raft: replica.raft, applied });
        if self.inputs.is_empty() && !matches!(input, Input::Propose(_) | Input::Read(_)) {
            self.origin = self.current.clone();
        } else {
            self.inputs.push(input.clone());
        }
        calls
    }
}

/// The replica's cluster and state machine. It hands out one input, and records the calls.
#[derive(Default)]
struct Host {
    messages: Vec<Message>,
    requests: Vec<Request>,
    proposals: Vec<Transition>,
    reads: Vec<u8>,
    /// The applied entries, without their memberships, which a state machine never sees.
    applied: Applied,
    /// The transitions of the entry that is being applied.
    applying: Vec<Transition>,
    /// Where the latest snapshot ends.
    snapshot_index: Index,
    snapshot_delta: usize,
    calls: Vec<Call>,
}

impl Host {
    fn begin_iteration(&mut self, input: &Input, bounds: &Bounds) {
        self.calls.clear();
        match input {
            Input::Message(packet) => self.messages.push(packet.message.clone()),
            Input::Propose(number) => self.proposals.push(Transition::Proposal(*number)),
            Input::Read(number) => self.reads.push(*number),
            _ => self.requests.extend(input.request(bounds)),
        }
    }
}

impl Cluster<Transition, Applied> for Host {
    fn send_message(&mut self, _: ReplicaID, message: Message) {
        self.calls.push(Call::Send(message));
    }

    fn receive_messages(&mut self) -> Vec<Message> {
        take(&mut self.messages)
    }

    fn halt(&self) -> bool {
        false
    }

    fn register_leader(&mut self, _: Option<ReplicaID>) {}

    fn get_pending_requests(&mut self) -> Vec<Request> {
        take(&mut self.requests)
    }

    fn register_request_result(&mut self, result: Result<(), RejectionReason>) {
        self.calls.push(Call::RequestResult(result));
    }
}

impl StateMachine<Transition, Applied> for Host {
    fn register_transition_state(&mut self, number: u8, state: TransitionState) {
        if number != NOOP {
            self.calls.push(Call::Report(number, state));
        }
    }

    fn apply_transition(&mut self, transition: Transition) {
        self.applying.push(transition);
    }

    fn get_pending_transitions(&mut self) -> Vec<Transition> {
        take(&mut self.proposals)
    }

    fn register_applied_index(&mut self, index: Index, term: Term) {
        let transitions = Arc::new(take(&mut self.applying));
        self.applied.push(Entry { term, transitions, membership: None });
        self.calls.push(Call::Applied(index));
    }

    fn get_finished_snapshot(&mut self) -> Option<Snapshot<Applied>> {
        let snapshot = due_snapshot(&self.applied, self.snapshot_index, self.snapshot_delta)?;
        self.snapshot_index = snapshot.last_included_index;
        Some(snapshot)
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Applied>) {
        self.applied = snapshot.data.clone();
        self.snapshot_index = snapshot.last_included_index;
        self.calls.push(Call::Restore(snapshot));
    }

    fn get_pending_reads(&mut self) -> Vec<u8> {
        take(&mut self.reads)
    }

    fn register_read_state(&mut self, number: u8, state: ReadState) {
        self.calls.push(Call::Answer(number, state));
    }
}

impl StateMachineTransition for Transition {
    type TransitionID = u8;

    fn get_id(&self) -> u8 {
        match self {
            Transition::Noop => NOOP,
            Transition::Proposal(number) => *number,
        }
    }
}

/// The host as a storage.
struct Disk(Arc<Mutex<Host>>);

impl Storage<Transition, Applied> for Disk {
    fn load(&mut self) -> io::Result<Option<LogUpdate>> {
        unreachable!("we give the replica a `Raft` that is already loaded")
    }

    fn persist(&mut self, update: LogUpdate) -> io::Result<()> {
        let Disk(host) = self;
        lock(host).calls.push(Call::Persist(update));
        Ok(())
    }
}

fn lock(host: &Mutex<Host>) -> MutexGuard<'_, Host> {
    host.try_lock().expect("a replica holds no mutex while it uses its storage")
}
