//! Little Raft from this repository.
//!
//! We measure both the sans-I/O protocol, `Raft`, in the same loops as its peers, and
//! `Replica::start`, which brings its own. Both take snapshots, so that memory stays bounded, and
//! apply transitions by reference. Replica 0 is the first to stand for election. The others have
//! such long election timeouts that they practically never get in its way.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use little_raft::raft::Raft;
use little_raft::{
    Cluster, Message, Replica, Snapshot, StateMachine, StateMachineTransition, TransitionState,
};

use super::{RETAINED, System, with_command};
use crate::client::Measurement;
use crate::command::{Command, State};
use crate::node::{self, Node};
use crate::replica::{self, Machine, Network, Parts, Transition};
use crate::scenario::{MODES, Mode, Setup};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// How many commands are applied between two snapshots. A replica keeps the log back to the snapshot
/// before the latest one, so it holds up to twice as many.
const SNAPSHOT_DELTA: usize = RETAINED / 2;
/// The time between two ticks.
const TICK: Duration = Duration::from_millis(10);

pub fn system() -> System {
    System {
        name: "little-raft",
        modes: &MODES,
        measure: |setup| with_command!(setup.scenario.payload, measure_pure(setup)),
    }
}

pub fn with_replica() -> System {
    System {
        name: "little-raft-replica",
        // `Replica::start` needs a thread, and never spins.
        modes: &[Mode::Blocking],
        measure: |setup| with_command!(setup.scenario.payload, measure_replica(setup)),
    }
}

fn measure_replica<C: Command>(setup: &Setup) -> Result<Measurement, String> {
    replica::measure(setup, start::<C>)
}

fn measure_pure<C: Command>(setup: &Setup) -> Result<Measurement, String> {
    super::measure(setup, [0, 1, 2].map(|id| Pure::<C>::new(id)))
}

fn start<C: Command>(parts: Parts<Message<Transition<C>, State>>) {
    let replica = Replica::new(
        parts.id,
        parts.peer_ids,
        parts.network,
        parts.machine,
        Transition::noop(),
        HEARTBEAT_INTERVAL,
        election_timeout_range(parts.id),
    );
    let outcome = replica.with_snapshots(SNAPSHOT_DELTA).start(parts.messages, parts.transitions);
    outcome.expect("there is no storage that could fail");
}

fn election_timeout_range(id: usize) -> (Duration, Duration) {
    let (least, greatest) = if id == 0 { (150, 200) } else { (2_000_000, 3_000_000) };
    (Duration::from_millis(least), Duration::from_millis(greatest))
}

impl<C: Command> StateMachineTransition for Transition<C> {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.number()
    }
}

impl<C: Command> StateMachine<Transition<C>, State> for Machine {
    fn register_transition_state(&mut self, _: u64, _: TransitionState) {}

    fn apply_transition(&mut self, transition: Transition<C>) {
        self.apply(&transition);
    }

    fn apply_borrowed(&mut self, transition: &Transition<C>) {
        self.apply(transition);
    }

    fn get_pending_transitions(&mut self) -> Vec<Transition<C>> {
        self.take_pending()
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<State> {
        let data = self.state();
        Snapshot { last_included_index: last_index, last_included_term: last_term, data }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<State>) {
        self.restore(snapshot.data);
    }
}

impl<C: Command> Cluster<Transition<C>, State> for Network<Message<Transition<C>, State>> {
    fn send_message(&mut self, to_id: usize, message: Message<Transition<C>, State>) {
        self.send(to_id, message);
    }

    fn receive_messages(&mut self) -> Vec<Message<Transition<C>, State>> {
        self.receive()
    }

    fn halt(&self) -> bool {
        self.should_halt()
    }

    fn register_leader(&mut self, leader_id: Option<usize>) {
        Network::register_leader(self, leader_id);
    }
}

/// The sans-I/O protocol of one replica. A snapshot is a copy of the state machine, which is small.
struct Pure<C> {
    raft: Raft<Transition<C>, State>,
    has_input: bool,
    /// How many commands have been applied since the last snapshot.
    applied_since_snapshot: usize,
}

impl<C: Command> Pure<C> {
    fn new(id: usize) -> Self {
        let (least, greatest) = election_timeout_range(id);
        let voters = (0..node::REPLICAS).collect();
        let noop = Transition::noop();
        Self {
            raft: Raft::new(id, voters, noop, HEARTBEAT_INTERVAL, least..=greatest, id as u64),
            has_input: false,
            applied_since_snapshot: 0,
        }
    }

    fn apply_committed(&mut self, state: &mut State) {
        if let Some(snapshot) = self.raft.take_restore() {
            *state = snapshot.data;
        }
        while let Some((last, entry)) = self.raft.next_to_apply() {
            for transition in entry.transitions.iter() {
                if !transition.is_noop() {
                    state.apply(transition.0.as_slice());
                }
            }
            self.applied_since_snapshot += entry.transitions.len();
            self.raft.applied = last.index;
            if self.applied_since_snapshot >= SNAPSHOT_DELTA {
                self.applied_since_snapshot = 0;
                self.raft.compact(Snapshot {
                    last_included_index: last.index,
                    last_included_term: last.term,
                    data: *state,
                });
            }
        }
    }
}

impl<C: Command> Node for Pure<C> {
    type Command = C;
    type Message = Message<Transition<C>, State>;

    fn leads(&self) -> bool {
        self.raft.leader == Some(self.raft.id)
    }

    fn tick(&mut self) {
        self.raft.now += TICK;
        self.has_input = true;
    }

    fn propose(&mut self, commands: Vec<C>) {
        self.raft.propose(Arc::new(commands.into_iter().map(Transition).collect()));
        self.has_input = true;
    }

    fn receive(&mut self, message: Self::Message) {
        self.raft.step(message);
        self.has_input = true;
    }

    fn poll(&mut self, state: &mut State, outgoing: &mut Vec<(usize, Self::Message)>) {
        // A real loop polls only if there is an input.
        if !take(&mut self.has_input) {
            return;
        }
        self.raft.tick();
        // Nothing is stored, but building the update is a part of the work that we measure.
        self.raft.take_update();
        let addressed = |message: Self::Message| (message.to_id, message);
        outgoing.extend(self.raft.before_persist.drain(..).map(addressed));
        self.raft.persisted();
        outgoing.extend(self.raft.after_persist.drain(..).map(addressed));
        self.apply_committed(state);
    }
}
