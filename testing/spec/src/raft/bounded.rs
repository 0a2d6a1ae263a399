//! The twin of `Bounded.tla`: the part of the protocol that we search.

use super::properties::{Invariant, Situation};
use super::state::{Body, Replica, Replicas, State};
use super::steps::{Raft, Rule, Step};
use crate::constants::Constants;
use stateright::{Model, Property};

/// The model, with a value for each constant of the specification.
#[derive(Clone, Debug)]
pub struct Bounded {
    raft: Raft,
    replicas: usize,
    /// Who may campaign, by the term that they are in beforehand.
    candidates: [Replicas; 4],
    max_log: usize,
    max_responses: usize,
    proposers: Replicas,
    readers: Replicas,
    new_voters: Replicas,
    slow: Replicas,
    crashing: Replicas,
    losing: Replicas,
    invariants: Vec<Invariant>,
    situation: Option<Situation>,
}

impl Bounded {
    /// The model with all rules and all invariants, within the bounds in the text of a `.cfg` file.
    pub fn new(config: &str) -> Bounded {
        let constants = Constants::parse(config);
        let set = |name| Replicas::from_iter(constants.set(name));
        Bounded {
            raft: Raft { initial_members: set("InitialMembers"), without: None },
            replicas: constants.set::<Replica>("Replicas").len(),
            candidates: ["Term1", "Term2", "Term3", "Term4"].map(set),
            max_log: constants.value("MaxLog"),
            max_responses: constants.value("MaxResponses"),
            proposers: set("Proposers"),
            readers: set("Readers"),
            new_voters: set("NewVoters"),
            slow: set("Slow"),
            crashing: set("Crashing"),
            losing: set("Losing"),
            invariants: Invariant::ALL.into(),
            situation: None,
        }
    }

    /// Makes the search look for this situation too.
    pub fn reaching(self, situation: Situation) -> Bounded {
        Bounded { situation: Some(situation), ..self }
    }

    /// Leaves out a rule, and checks only the invariant that should then fail.
    pub fn without(self, rule: Rule, invariant: Invariant) -> Bounded {
        let raft = Raft { without: Some(rule), ..self.raft };
        Bounded { raft, invariants: vec![invariant], ..self }
    }

    /// What `Flush` consists of. It is empty unless the replica must send or write.
    fn flush(&self, state: &State, id: Replica) -> Vec<Step> {
        let node = state.node(id);
        let mut steps = Vec::new();
        if node.leads() {
            let commit = node.commit;
            let stamp = node.reads.len();
            for prev in 0..node.log.entries.len() {
                if !state.net.contains(&state.append_entries(id, prev, prev + 1, commit, stamp)) {
                    steps.push(Step::Replicate { prev, last: prev + 1, commit, stamp });
                }
            }
        }
        if !self.slow.contains(id) && (node.stored() != node.disk || !node.queued.is_empty()) {
            steps.extend([Step::BeginWrite, Step::EndWrite]);
        }
        steps
    }

    /// The steps that are within the bounds, whether or not the protocol allows them.
    fn steps(&self, state: &State, id: Replica) -> Vec<Step> {
        let node = state.node(id);
        let length = node.log.entries.len();
        let mut steps = Vec::new();
        if self.candidates.get(node.term).is_some_and(|candidates| candidates.contains(id)) {
            steps.push(Step::Campaign);
        }
        for term in 1..=self.candidates.len() {
            if state.net.iter().any(|message| message.term == term) {
                steps.push(Step::EnterTerm { term });
            }
        }
        let responses =
            state.net.iter().filter(|it| matches!(it.body, Body::AppendResponse { .. }));
        let appends_arrive = responses.count() < self.max_responses;
        for message in &state.net {
            match message.body {
                Body::RequestVote { .. } => steps.push(Step::Grant { request: message.clone() }),
                Body::Append { .. } if appends_arrive => {
                    steps.push(Step::Accept { append: message.clone() });
                    if self.slow.contains(id) {
                        let respond = |index| Step::RespondEarly { append: message.clone(), index };
                        steps.extend((1..=length).map(respond));
                    }
                }
                _ => {}
            }
        }
        steps.extend((1..=length).map(|index| Step::Commit { index }));
        if length < self.max_log {
            steps.extend([Step::Win, Step::EndChange]);
            steps.extend(state.replicas().map(|peer| Step::AppendBarrier { peer }));
            if self.proposers.contains(id) {
                steps.push(Step::Propose { value: 1 });
            }
            if self.new_voters != self.raft.members(&node.log).voters {
                steps.push(Step::BeginChange { voters: self.new_voters });
            }
        }
        if self.readers.contains(id) && node.reads.is_empty() {
            steps.push(Step::BeginRead);
        }
        if self.slow.contains(id) {
            steps.extend([Step::BeginWrite, Step::EndWrite]);
        }
        if self.crashing.contains(id) {
            steps.push(Step::Restart { commit: 0 });
        }
        if self.losing.contains(id) && node.losses == 0 {
            steps.push(Step::LoseDisk);
        }
        if node.is_asking() {
            steps.push(Step::Found);
            for peer in state.replicas() {
                steps.push(Step::HearEmpty { peer });
                steps.push(Step::HearPartner { peer });
                steps.push(Step::HearLeader { peer });
            }
        }
        steps
    }
}

impl Model for Bounded {
    type State = State;
    /// A replica, and the steps that it takes at once. Only `Flush` has more than one.
    type Action = (Replica, Vec<Step>);

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.replicas)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        let flushes = state.replicas().map(|id| (id, self.flush(state, id)));
        actions.extend(flushes.filter(|(_, steps)| !steps.is_empty()));
        if !actions.is_empty() {
            return;
        }
        for id in state.replicas() {
            for step in self.steps(state, id) {
                if self.raft.allows(state, id, &step, &state.net) {
                    actions.push((id, vec![step]));
                }
            }
        }
    }

    fn next_state(&self, state: &State, (id, steps): Self::Action) -> Option<State> {
        let mut next = state.clone();
        for step in &steps {
            self.raft.take(&mut next, id, step);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Bounded>> {
        let mut properties = vec![Property::always("the invariants", |model: &Bounded, state| {
            model.invariants.iter().all(|invariant| invariant.holds(&model.raft, state))
        })];
        if self.situation.is_some() {
            properties.push(Property::sometimes("the situation", |model: &Bounded, state| {
                model.situation.is_some_and(|situation| situation.holds(&model.raft, state))
            }));
        }
        properties
    }
}
