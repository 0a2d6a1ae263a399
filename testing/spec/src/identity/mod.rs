//! The twin of `Identity.tla`, which explains the model: bootstrap, replica IDs and new addresses.
//!
//! `state` has the variables, `steps` the next-state relation, and `properties` the invariants.

mod properties;
mod state;
mod steps;

pub use properties::{Invariant, Situation};
pub use state::{Address, Node, Place, State};
pub use steps::Step;

use crate::constants::Constants;
use state::Budget;
use stateright::{Model, Property};

/// A rule of the node, or an assumption about its operator, that a search can leave out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A replica ID depends on the address.
    AddressInID,
    /// A disk that replaces a lost one has a new directory ID.
    NewDirectoryID,
    /// A learner is only promoted once it has the log.
    CatchUpFirst,
    /// Only nodes with the same cluster ID exchange messages.
    SameCluster,
    /// A cluster that is founded in place has a new ID.
    NewClusterID,
    /// No two nodes found a cluster with the same ID.
    OneFounder,
    /// A founder that crashes after writing its entry still takes its new identity.
    FinishFounding,
    /// Only a member's own directory can inherit its seat.
    KeepDirectories,
    /// A seat that nobody inherits stays in the membership.
    KeepVacantSeats,
    /// A node is only invited if its log is no more up to date than the founder's.
    CompareLogs,
    /// A node only adopts a cluster if its log still ends where the founder saw it.
    SameLogEnd,
    /// A node only adopts a cluster whose direct predecessor is its own.
    DirectPredecessor,
    /// A directory gets a new ID when a cluster takes it over.
    RenewDirectoryID,
    /// The operator never replaces a directory with an older copy.
    NoRollback,
    /// The operator keeps the old machines off when a cluster is founded on copies.
    OldMachinesOff,
}

/// The model, with a value for each constant of the specification.
#[derive(Clone, Debug)]
pub struct Identity {
    nodes: Node,
    first_voters: Vec<Node>,
    founders: Vec<Node>,
    carried: Vec<Node>,
    copied: Vec<Node>,
    lost: Vec<Node>,
    budget: Budget,
    without: Option<Rule>,
    invariants: Vec<Invariant>,
    situations: Vec<Situation>,
}

impl Identity {
    /// The model with all rules and all invariants, within the bounds in the text of a `.cfg` file.
    pub fn new(config: &str) -> Identity {
        let constants = Constants::parse(config);
        Identity {
            nodes: constants.value("NodeCount"),
            first_voters: constants.set("FirstVoters"),
            founders: constants.set("Founders"),
            carried: constants.set("Carried"),
            copied: constants.set("Copied"),
            lost: constants.set("Lost"),
            budget: Budget {
                bootstraps: constants.value("Bootstraps"),
                foundings: constants.value("Foundings"),
                elections: constants.value("Elections"),
                writes: constants.value("Writes"),
                changes: constants.value("Changes"),
            },
            without: None,
            invariants: Invariant::ALL.into(),
            situations: Vec::new(),
        }
    }

    /// Makes the search look for these situations too.
    pub fn reaching(self, situations: &[Situation]) -> Identity {
        Identity { situations: situations.into(), ..self }
    }

    /// Leaves out a rule, and checks only the invariant that should then fail.
    pub fn without(self, rule: Rule, invariant: Invariant) -> Identity {
        Identity { without: Some(rule), invariants: vec![invariant], ..self }
    }

    fn follows(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

impl Model for Identity {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.nodes, self.budget)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.list_steps(state, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        Some(self.take_step(state, step))
    }

    fn properties(&self) -> Vec<Property<Identity>> {
        let invariants = self.invariants.iter().map(|invariant| invariant.property());
        invariants.chain(self.situations.iter().map(|situation| situation.property())).collect()
    }
}
