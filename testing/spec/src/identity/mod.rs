//! The twin of `Identity.tla`, which explains the model: how replicas and groups get their IDs.
//!
//! `state` has the variables, `steps` the next-state relation, and `properties` the invariants.

mod properties;
mod state;
mod steps;

pub use properties::{Invariant, Situation};
pub use state::State;
pub use steps::Step;

use crate::constants::Constants;
use state::{Budget, Machine, ReplicaID};
use stateright::{Model, Property};

/// A rule of the library, or an assumption about its operator, that a search can leave out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A directory at another address is a joiner with a new ID.
    AddressInID,
    /// An uninitialized directory has a new salt.
    NewSaltOnWipe,
    /// A directory with data draws a fresh ID after each move, even to an address that a copy has
    /// had.
    FreshIDOnMove,
    /// A host only hears the process that answers at the sender's address.
    DialBack,
    /// Every initial member has to respond, and not just a majority.
    Unanimous,
    /// All initial members offer the same list.
    SameList,
    /// Only the lowest address on a list bootstraps the group.
    LowestBootstraps,
    /// An initial member only counts responses that were given since its directory was created.
    FreshResponses,
    /// Each bootstrap draws a new group ID.
    NewGroupID,
    /// A replica only accepts packets with its group ID.
    SameGroup,
    /// A replica that has joined a group never joins another.
    JoinOnce,
    /// A moved directory only joins the group whose data it has.
    KeepGroup,
    /// A learner is only promoted once it has the log.
    CatchUpFirst,
    /// A replica whose log ends below its mark in a packet does not handle the packet.
    CheckMarks,
    /// A mark only covers committed entries.
    CommittedMarks,
    /// Replicas only tell each other of memberships that are committed.
    OnlyCommitted,
    /// Only a membership that is newer than the one with which a replica joined can remove it.
    RemovalAfterJoin,
    /// Only a membership that is not older than the end of a replica's log can remove it.
    RemovalCoversLog,
    /// Only a replica that bootstrapped its group alone, and not as a restore, can be superseded.
    OnlyLoneBootstraps,
    /// Only a group that counts a replica's address as a member can supersede it.
    CountsAddress,
    /// `recover` takes the most up-to-date log.
    NewestLog,
    /// `recover` needs a quorum. `Recovery::accepting_loss` leaves this out.
    RecoverQuorum,
    /// During a joint change, `recover` needs a majority of the outgoing voters too.
    BothHalves,
    /// `recover` counts two directories with the same replica ID once.
    DistinctIDs,
    /// `recover` does not count a directory that is fenced as rolled back.
    SkipRolledBack,
    /// We assume that a rollback is detected before the replica takes part in Raft.
    DetectedInTime,
    /// We assume that any two lists of initial members have a host in common.
    ListsOverlap,
    /// We assume that a majority of the initial members keep their disks while they may bootstrap.
    FewWipes,
    /// We assume that nobody clones a quorum.
    FewClones,
    /// We assume that `recover` gets no copy of a replica that has taken entries since.
    NoOldCopies,
    /// We assume that the replicas that `recover` has counted never run again.
    OldMachinesOff,
}

/// The model, with a value for each constant of the specification.
#[derive(Clone, Debug)]
pub struct Identity {
    hosts: Vec<Machine>,
    first_voters: Vec<Machine>,
    initial_members: Vec<Machine>,
    misconfigured: Vec<Machine>,
    wiped: Vec<Machine>,
    cloned: Vec<Machine>,
    moved: Vec<Machine>,
    restorers: Vec<Machine>,
    watched: ReplicaID,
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
            hosts: constants.set("Hosts"),
            first_voters: constants.set("FirstVoters"),
            initial_members: constants.set("InitialMembers"),
            misconfigured: constants.set("Misconfigured"),
            wiped: constants.set("Wiped"),
            cloned: constants.set("Cloned"),
            moved: constants.set("Moved"),
            restorers: constants.set("Restorers"),
            watched: ReplicaID(constants.value("Watched")),
            budget: Budget {
                elections: constants.value("Elections"),
                writes: constants.value("Writes"),
                changes: constants.value("Changes"),
                moves: constants.value("Moves"),
                recoveries: 1,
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

    /// Whether `condition` holds, or the search leaves out the rule that asks for it.
    fn obeys(&self, rule: Rule, condition: bool) -> bool {
        condition || !self.follows(rule)
    }
}

impl Model for Identity {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let state = State::new(self);
        let strays = self.misconfigured.iter().copied().collect();
        // If nobody is misconfigured, these two are the same.
        let mut states = vec![State { strays, ..state.clone() }, state];
        states.dedup();
        states
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.list_steps(state, steps);
    }

    fn next_state(&self, _: &State, step: Step) -> Option<State> {
        Some(step.next)
    }

    fn properties(&self) -> Vec<Property<Identity>> {
        let invariants = self.invariants.iter().map(|invariant| invariant.property());
        invariants.chain(self.situations.iter().map(|situation| situation.property())).collect()
    }
}
