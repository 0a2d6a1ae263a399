//! The model: which actions are possible in a state, and which state each of them leads to.

use crate::bounds::{Bounds, Network};
use crate::fingerprint::{all_orders, describe_iteration, fingerprint};
use crate::input::{Input, Packet};
use crate::properties::{Bounded, properties};
use crate::replica::{CrashPoint, Replica};
use crate::state::State;
use little_raft::{LogId, ReplicaID, Role};
use little_raft_simulator::invariants::{Invariants, Monitor, Violation};
use stateright::{Model, Property};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// One step.
#[derive(Clone, PartialEq)]
pub enum Action {
    /// A replica runs an iteration with one input, and may crash during it.
    Iteration(ReplicaID, Input, Option<CrashPoint>),
    /// A replica crashes between two iterations.
    Crash(ReplicaID),
    /// A replica crashes, and loses its disk.
    Wipe(ReplicaID),
    /// A message is lost.
    Drop(Arc<Packet>),
    /// A message will arrive twice.
    Duplicate(Arc<Packet>),
}

/// A cluster, limited by bounds.
pub struct ClusterModel {
    /// The bounds.
    pub bounds: Bounds,
    /// All permutations of the replicas.
    orders: Vec<Vec<ReplicaID>>,
    /// Where the search begins, or `None` for a new cluster.
    start: Option<State>,
    /// What to check besides the properties that follow from the bounds.
    extra_properties: Vec<Property<ClusterModel>>,
}

impl Bounded for ClusterModel {
    fn bounds(&self) -> &Bounds {
        &self.bounds
    }
}

impl Model for ClusterModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        if let Some(start) = &self.start {
            return vec![start.clone()];
        }
        let membership = self.bounds.first_membership(0);
        let invariants = Invariants::new(self.bounds.replicas(), membership, LogId::default());
        let mut state = State {
            replicas: Vec::new(),
            network: Vec::new(),
            history: Arc::new(Monitor::new(invariants)),
            left: self.bounds.budget,
            fingerprint: 0,
        };
        for id in 0..self.bounds.replicas() {
            state.replicas.push(Arc::new(Replica::new(id, &self.bounds)));
            self.run_iteration(&mut state, id, &Input::Start, None);
        }
        state.fingerprint = self.fingerprint(&state);
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if self.bounds.network == Network::Instant && !state.network.is_empty() {
            for (index, packet) in state.network.iter().enumerate() {
                if self.can_arrive(&state.network[..index], packet) {
                    self.add_delivery(state, packet, actions);
                    actions.push(Action::Drop(packet.clone()));
                }
            }
            return;
        }
        for (index, packet) in state.network.iter().enumerate() {
            if self.can_arrive(&state.network[..index], packet) {
                self.add_delivery(state, packet, actions);
                self.add_faults(state, packet, actions);
            }
        }
        for replica in &state.replicas {
            self.add_inputs(state, replica, actions);
        }
    }

    fn next_state(&self, last_state: &State, action: Action) -> Option<State> {
        let mut state = last_state.clone();
        match action {
            Action::Iteration(id, input, crash) => {
                state.pay(id, &input, crash);
                self.run_iteration(&mut state, id, &input, crash)?;
            }
            Action::Crash(id) => {
                state.left.crashes -= 1;
                let crashed = state.replicas[id].crash();
                (state.replicas[id], _) = describe_iteration(crashed, &self.bounds);
            }
            Action::Wipe(id) => {
                state.left.wipes -= 1;
                Arc::make_mut(&mut state.history).invariants.loses_disk(id);
                let wiped = state.replicas[id].wipe(&self.bounds);
                (state.replicas[id], _) = describe_iteration(wiped, &self.bounds);
            }
            Action::Drop(packet) => {
                if self.bounds.network != Network::Instant {
                    state.left.drops -= 1;
                }
                state.remove(&packet);
            }
            Action::Duplicate(packet) => {
                state.left.duplicates -= 1;
                state.network.push(packet);
            }
        }
        state.fingerprint = self.fingerprint(&state);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        [properties(self), self.extra_properties.clone()].concat()
    }
}

impl ClusterModel {
    /// A cluster within these bounds.
    pub fn new(bounds: Bounds) -> ClusterModel {
        let orders = all_orders(bounds.replicas());
        ClusterModel { bounds, orders, start: None, extra_properties: Vec::new() }
    }

    /// Only searches what can follow `state`, with the budget that it has left. This reaches
    /// situations that lie too deep for a search from the beginning.
    pub fn starting_at(self, mut state: State) -> ClusterModel {
        state.fingerprint = self.fingerprint(&state);
        ClusterModel { start: Some(state), ..self }
    }

    /// Also checks `property`.
    pub fn with_property(mut self, property: Property<ClusterModel>) -> ClusterModel {
        self.extra_properties.push(property);
        self
    }

    /// A hash that is the same for all equivalent states.
    pub fn fingerprint(&self, state: &State) -> u64 {
        fingerprint(state, self.bounds.network, &self.orders)
    }

    /// Whether a message can arrive before these earlier ones.
    fn can_arrive(&self, earlier: &[Arc<Packet>], packet: &Arc<Packet>) -> bool {
        if self.bounds.network == Network::Ordered || self.bounds.network == Network::Instant {
            let from = packet.message.from_id;
            return !earlier.iter().any(|other| other.is_between(from, packet.message.to_id));
        }
        // If the same message is in flight twice, it is enough to try delivering the first copy.
        !earlier.iter().any(|other| Arc::ptr_eq(other, packet))
    }

    fn add_delivery(&self, state: &State, packet: &Arc<Packet>, actions: &mut Vec<Action>) {
        for replica in state.replicas.iter().filter(|replica| replica.running.is_some()) {
            if replica.id == packet.message.to_id || state.left.misdeliveries > 0 {
                add_iterations(state, replica.id, Input::Message(packet.clone()), actions);
            }
        }
    }

    fn add_faults(&self, state: &State, packet: &Arc<Packet>, actions: &mut Vec<Action>) {
        if state.left.drops > 0 {
            actions.push(Action::Drop(packet.clone()));
        }
        if state.left.duplicates > 0 && self.bounds.network == Network::Duplicating {
            actions.push(Action::Duplicate(packet.clone()));
        }
    }

    /// Adds everything that can happen to a replica, other than receiving a message.
    fn add_inputs(&self, state: &State, replica: &Replica, actions: &mut Vec<Action>) {
        let id = replica.id;
        let left = &state.left;
        let Some(running) = &replica.running else {
            actions.push(Action::Iteration(id, Input::Start, None));
            return;
        };
        if left.crashes > 0 {
            actions.push(Action::Crash(id));
        }
        // A replica that has persisted nothing has nothing to lose.
        if left.wipes > 0 && replica.disk.term > 0 && self.bounds.servers > 1 {
            actions.push(Action::Wipe(id));
        }
        let raft = running.raft();
        let leads = matches!(raft.role, Role::Leader { .. });
        if raft.now >= raft.deadline() {
            add_iterations(state, id, Input::Tick, actions);
        } else if left.timeouts > 0 || (left.heartbeats > 0 && replica.has_heartbeats()) {
            add_iterations(state, id, Input::Timeout, actions);
        }
        if left.reads > 0 {
            let number = self.bounds.budget.reads - left.reads + 1;
            add_iterations(state, id, Input::Read(number), actions);
        }
        // A `Replica` reports an outcome even if it is not the leader.
        if left.proposals > 0 && (leads || self.bounds.replica) {
            let number = self.bounds.budget.proposals - left.proposals + 1;
            add_iterations(state, id, Input::Propose(number), actions);
        }
        if !leads {
            return;
        }
        if left.changes > 0 && !self.bounds.change_to.is_empty() {
            add_iterations(state, id, Input::ChangeMembers, actions);
        }
        if left.transfers > 0 {
            for voter in &raft.log.membership().voters {
                if *voter != id {
                    add_iterations(state, id, Input::TransferLeadership(*voter), actions);
                }
            }
        }
    }

    /// Has a replica run one iteration. Returns `None` if that step is not possible.
    fn run_iteration(
        &self, state: &mut State, id: ReplicaID, input: &Input, crash: Option<CrashPoint>,
    ) -> Option<()> {
        let before = state.replicas[id].clone();
        let history = Arc::make_mut(&mut state.history);
        let iteration = AssertUnwindSafe(|| {
            let iteration = before.iterate(input, crash, &self.bounds, history)?;
            Some(describe_iteration(iteration, &self.bounds))
        });
        let Ok(iteration) = catch_unwind(iteration) else {
            let detail = format!("replica {id} panics");
            history.check(|_| Err(Violation { invariant: "panic", detail }));
            return Some(());
        };
        let (replica, sent) = iteration?;
        state.replicas[id] = replica;
        state.network.extend(sent);
        Some(())
    }
}

/// Adds an iteration with this input. If the budget allows another crash, also adds a variant for
/// each point at which the iteration can crash.
fn add_iterations(state: &State, id: ReplicaID, input: Input, actions: &mut Vec<Action>) {
    if state.left.crashes > 0 {
        actions.push(Action::Iteration(id, input.clone(), Some(CrashPoint::BeforeFsync)));
        actions.push(Action::Iteration(id, input.clone(), Some(CrashPoint::AfterFsync)));
    }
    actions.push(Action::Iteration(id, input, None));
}
