//! Finds the steps of the specification that explain what the real code has done.
//!
//! After each input we know the replica's new state, and its outputs in order. We take whichever
//! steps lead towards that state, check each output on the way, and compare both states at the end.
//!
//! You need not trust the way in which we pick the steps. The specification's state only changes in
//! `try_step`, which asks the specification first, so a wrong guess can only cause a false alarm.

use super::host::{Core, Message, Output, Push, Update, Values};
use super::process::Input;
use little_raft::{Body, Entry, Index, LogId, Membership, ReplicaID, Role, Term};
use spec::raft::{self as model, Invariant, Messages, NOOP, Raft, State, Step};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

/// The error says where the code and the specification disagree.
pub(crate) type Conformance<T = ()> = Result<T, String>;

pub(crate) struct Validator {
    raft: Raft,
    state: State,
    /// The messages that each replica has received since it started.
    heard: BTreeMap<ReplicaID, Messages>,
    /// How many reads the leader of a term had begun when it first used a `sent_at`.
    stamps: BTreeMap<(Term, Duration), usize>,
    /// The value that the present input proposes, until a leader accepts it. No other may be appended.
    offered: Option<usize>,
    /// The entry of each value that a leader has accepted.
    proposals: BTreeMap<usize, model::LogId>,
    /// The steps so far, which make up a behaviour of the specification.
    pub(crate) steps: Vec<(ReplicaID, Step)>,
}

impl Validator {
    pub(crate) fn new(replicas: usize, initial_members: &BTreeSet<ReplicaID>) -> Validator {
        Validator {
            raft: Raft {
                initial_members: initial_members.iter().copied().collect(),
                without: None,
            },
            state: State::new(replicas),
            heard: (1..=replicas).map(|id| (id, Messages::new())).collect(),
            stamps: BTreeMap::new(),
            offered: None,
            proposals: BTreeMap::new(),
            steps: Vec::new(),
        }
    }

    /// Takes a step if the specification allows it, and returns whether it did.
    fn try_step(&mut self, id: ReplicaID, step: Step) -> bool {
        let is_allowed = self.raft.allows(&self.state, id, &step, &self.heard[&id]);
        if is_allowed {
            self.raft.take(&mut self.state, id, &step);
            self.steps.push((id, step));
        }
        is_allowed
    }

    fn step(&mut self, id: ReplicaID, step: Step) -> Conformance {
        allowed(self.try_step(id, step.clone()), &step)
    }

    pub(crate) fn restarted(&mut self, core: &Core) -> Conformance {
        self.heard.insert(core.id, Messages::new());
        self.step(core.id, Step::Restart { commit: core.commit })?;
        self.compare(core)
    }

    /// `core` is the state of the replica afterwards.
    pub(crate) fn explain(
        &mut self, input: &Input, outputs: &[Output], core: &Core,
    ) -> Conformance {
        let id = core.id;
        let has_campaigned = core.term > self.state.node(id).term && core.voted_for == Some(id);
        self.try_step(id, Step::EnterTerm { term: core.term - usize::from(has_campaigned) });
        self.offered = None;
        match input {
            // The specification would allow some uses of a misdelivered message, but the code has none.
            Input::Message(message) if message.to_id == id => self.receive(message, core)?,
            Input::Propose { value } => self.offered = Some(*value),
            Input::Read => self.step(id, Step::BeginRead)?,
            _ => {}
        }
        if has_campaigned {
            self.step(id, Step::Campaign)?;
        }
        self.lead(core);
        for output in outputs {
            self.check_output(output, core)?;
        }
        // These only leave later, when the state that justifies them may be gone. The specification
        // sends them now, and sees the rest as a delay in the network.
        let is_snapshot = |message: &&Message| matches!(message.body, Body::InstallSnapshot { .. });
        for message in
            core.before_persist.iter().chain(core.after_persist.iter().filter(is_snapshot))
        {
            self.send(message)?;
        }
        if role(core) != self.state.node(id).role {
            self.step(id, Step::StepDown)?;
        }
        self.compare(core)
    }

    fn receive(&mut self, message: &Message, core: &Core) -> Conformance {
        let Some(message) = self.translate(message)? else { return Ok(()) };
        self.heard.entry(core.id).or_default().insert(message.clone());
        self.try_step(core.id, Step::Accept { append: message.clone() });
        if core.voted_for == Some(message.from) {
            self.try_step(core.id, Step::Grant { request: message });
        }
        Ok(())
    }

    /// Wins, commits and appends as far as the code has, or as far as the specification allows yet.
    fn lead(&mut self, core: &Core) {
        let id = core.id;
        if role(core) == model::Role::Leader {
            self.try_step(id, Step::Win);
        }
        loop {
            for index in (self.state.node(id).commit + 1..=core.commit).rev() {
                self.try_step(id, Step::Commit { index });
            }
            let index = self.state.node(id).log.last().index + 1;
            let Some(next) = core.log.entry(index).map(entry) else { return };
            let step = match next.membership {
                None => {
                    let Some(value) = self.offered.take() else { return };
                    Step::Propose { value }
                }
                Some(members) if members.outgoing.is_empty() => Step::EndChange,
                Some(members) => Step::BeginChange { voters: members.voters },
            };
            if !self.try_step(id, step) {
                return;
            }
            self.proposals.insert(next.value, model::LogId { term: next.term, index });
        }
    }

    fn check_output(&mut self, output: &Output, core: &Core) -> Conformance {
        let id = core.id;
        match output {
            Output::Send(message) => self.send(message),
            Output::BeginWrite => self.step(id, Step::BeginWrite),
            Output::EndWrite { stored } => {
                self.step(id, Step::EndWrite)?;
                self.lead(core);
                compare_disk(stored, &self.state.node(id).disk)
            }
            Output::Applied { index, values } => {
                allowed(self.raft.may_apply(self.state.node(id), *index), output)?;
                same("the state machine", values, &self.values_up_to(*index))
            }
            Output::ReadReady { read, applied } => allowed(
                self.raft.may_answer(&self.state, id, *read, *applied, &self.heard[&id]),
                output,
            ),
            Output::ReportedCommitted { value } => allowed(
                self.state.committed.entries.iter().any(|entry| entry.value == *value),
                output,
            ),
            Output::Refused { value } => allowed(self.offered.take() == Some(*value), output),
            Output::Lost { value } => allowed(
                self.proposals.get(value).is_some_and(|entry| self.state.is_lost(*entry)),
                output,
            ),
        }
    }

    /// Checks that the specification has sent this message too, or can send it now.
    fn send(&mut self, message: &Message) -> Conformance {
        let Some(message) = self.translate(message)? else { return Ok(()) };
        if self.state.net.contains(&message) {
            return Ok(());
        }
        let id = message.from;
        let node = self.state.node(id);
        match &message.body {
            model::Body::Append { prev, entries, commit, stamp } => {
                let last = prev.index + entries.len();
                self.step(
                    id,
                    Step::Replicate { prev: prev.index, last, commit: *commit, stamp: *stamp },
                )?;
            }
            // The code skips a write that would change nothing.
            _ if node.stored() == node.disk => {
                self.step(id, Step::BeginWrite)?;
                self.step(id, Step::EndWrite)?;
            }
            _ => {}
        }
        allowed(self.state.net.contains(&message), &message)
    }

    /// The message in the specification's terms, or `None` if it only affects when things happen.
    fn translate(&mut self, message: &Message) -> Conformance<Option<model::Message>> {
        let reads = self.state.node(message.from_id).reads.len();
        let body = match &message.body {
            Body::RequestVote { last, pre_vote: false, .. } => {
                model::Body::RequestVote { last: log_id(*last) }
            }
            Body::Vote { pre_vote: false } => model::Body::Vote { to: message.to_id },
            Body::Append { prev, entries, commit, sent_at } => {
                let stamp = *self.stamps.entry((message.term, *sent_at)).or_insert(reads);
                let entries = entries.iter().map(entry).collect();
                model::Body::Append { prev: log_id(*prev), entries, commit: *commit, stamp }
            }
            Body::InstallSnapshot { snapshot, membership: members, sent_at } => {
                let stamp = *self.stamps.entry((message.term, *sent_at)).or_insert(reads);
                let commit = snapshot.last_included_index;
                allowed(self.state.committed.contains(log_id(snapshot.last())), message)?;
                let log = self.state.committed.prefix(commit);
                same("the snapshot", &snapshot.data, &self.values_up_to(commit))?;
                same("the snapshot's membership", membership(members), self.raft.members(&log))?;
                model::Body::Append { prev: log.id(0), entries: log.entries, commit, stamp }
            }
            Body::AppendResponse { last, sent_at, .. } => {
                let stamp = self.stamps.get(&(message.term, *sent_at));
                let stamp = *stamp.ok_or_else(|| format!("{message:?} responds to nothing"))?;
                model::Body::AppendResponse { last: log_id(*last), stamp }
            }
            _ => return Ok(None),
        };
        Ok(Some(model::Message { from: message.from_id, term: message.term, body }))
    }

    fn values_up_to(&self, index: Index) -> Values {
        let entries = self.state.committed.entries.iter().take(index);
        entries.map(|entry| entry.value).filter(|value| *value != NOOP).collect()
    }

    fn compare(&self, core: &Core) -> Conformance {
        let node = self.state.node(core.id);
        let log = &core.log;
        same("the term", core.term, node.term)?;
        same("the vote", core.voted_for, node.vote)?;
        same("the role", role(core), node.role)?;
        same("the commit index", core.commit, node.commit)?;
        same("the last entry", log_id(log.last()), node.log.last())?;
        same("the base", log_id(log.base), node.log.id(log.base.index))?;
        // The code may underestimate this, which only makes it write an entry again.
        same("the durable index", log.durable, log.durable.min(node.durable()))?;
        for index in log.base.index + 1..=log.last().index {
            same("an entry", log.entry(index).map(entry), Some(node.log.entries[index - 1]))?;
        }
        // A replica that joins only learns about the initial members from the log.
        if log.last().index > 0 {
            same("the membership", membership(log.membership()), self.raft.members(&node.log))?;
        }
        Ok(())
    }

    /// A spot check of the specification rather than the code, in a state that no search reaches.
    pub(crate) fn check_invariants(&self) {
        for invariant in Invariant::ALL {
            assert!(invariant.holds(&self.raft, &self.state), "{invariant:?}: {:?}", self.steps);
        }
    }
}

fn compare_disk(stored: &Update, disk: &model::Stored) -> Conformance {
    same("the term on disk", stored.term, disk.term)?;
    same("the vote on disk", stored.voted_for, disk.vote)?;
    let entries = Vec::from_iter(stored.entries.iter().map(entry));
    same("the log on disk", Some(&entries[..]), disk.log.entries.get(stored.base.index..))?;
    same("the base on disk", log_id(stored.base), disk.log.id(stored.base.index))
}

fn allowed(is_allowed: bool, what: &impl Debug) -> Conformance {
    if is_allowed { Ok(()) } else { Err(format!("{what:?} is not allowed")) }
}

fn same<T: Debug + PartialEq>(what: &str, code: T, specification: T) -> Conformance {
    if code == specification {
        return Ok(());
    }
    Err(format!("{what} is {code:?} in the code, but {specification:?} in the specification"))
}

fn role(core: &Core) -> model::Role {
    match core.role {
        Role::Leader { .. } => model::Role::Leader,
        Role::Candidate { pre_vote: false, .. } => model::Role::Candidate,
        _ => model::Role::Follower,
    }
}

fn log_id(LogId { term, index }: LogId) -> model::LogId {
    model::LogId { term, index }
}

fn membership(members: &Membership) -> model::Membership {
    let voters = members.voters.iter().copied().collect();
    model::Membership { voters, outgoing: members.outgoing.iter().copied().collect() }
}

/// In these runs, an entry has at most one transition.
fn entry(entry: &Entry<Push>) -> model::Entry {
    let value = entry.transitions.first().map_or(NOOP, |push| push.value);
    model::Entry {
        term: entry.term,
        value,
        membership: entry.membership.as_deref().map(membership),
    }
}
