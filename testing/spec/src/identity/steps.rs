//! The next-state relation of `Identity.tla`. Each step is a method that returns the next state, or
//! `None` if the step is impossible.

use super::state::{
    CLONE_OFFSET, Commit, Entry, FIRST_SALT, FenceReason, GroupID, Log, Machine, Membership,
    NO_GROUP, ReplicaDir, ReplicaID, Replicas, SALT_AFTER_WIPE, SALT_FOR_RESTORE, State,
    is_majority,
};
use super::{Identity, Rule};
use std::collections::BTreeSet;
use std::fmt::{self, Arguments, Debug, Formatter};

/// A step of the specification, and the state to which it leads.
#[derive(Clone, PartialEq, Eq)]
pub struct Step {
    name: String,
    pub(super) next: State,
}

impl Debug for Step {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

/// A committed membership that is not joint, with its index.
struct CommittedMembership<'a> {
    group: GroupID,
    index: usize,
    membership: &'a Membership,
}

fn memberships_in(group: GroupID, log: &Log) -> impl Iterator<Item = CommittedMembership<'_>> {
    let snapshot = log.iter().rposition(|entry| entry.term == 0).unwrap_or(0);
    let entries = (1..).zip(log.iter()).skip(snapshot).filter(|(_, it)| !it.membership.is_joint());
    entries.map(move |(index, entry)| CommittedMembership {
        group,
        index,
        membership: &entry.membership,
    })
}

/// The sets of machines that include `machine`.
fn subsets_with(state: &State, machine: Machine) -> Vec<Vec<Machine>> {
    let mut subsets = vec![vec![machine]];
    for &other in state.disk.keys().filter(|&&other| other != machine) {
        for index in 0..subsets.len() {
            subsets.push([&subsets[index][..], &[other]].concat());
        }
    }
    subsets
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl Identity {
    pub(super) fn list_steps(&self, state: &State, steps: &mut Vec<Step>) {
        let mut step = |name: Arguments<'_>, next: Option<State>| {
            if let Some(mut next) = next {
                for commit in self.commits(&next) {
                    next.commit(commit);
                }
                steps.push(Step { name: name.to_string(), next });
            }
        };
        let mut memberships: Vec<CommittedMembership<'_>> = state
            .committed
            .iter()
            .flat_map(|commit| memberships_in(commit.group, &commit.log))
            .collect();
        if !self.follows(Rule::OnlyCommitted) {
            memberships
                .extend(state.disk.values().flat_map(|it| memberships_in(it.group, &it.log)));
        }
        for (&a, dir) in &state.disk {
            step(format_args!("Write({a})"), write(state, a));
            step(format_args!("EndChange({a})"), end_change(state, a));
            step(format_args!("Bootstrap({a})"), self.bootstrap(state, a));
            step(format_args!("Wipe({a})"), self.wipe(state, a));
            step(format_args!("Clone({a})"), self.clone_machine(state, a));
            for id in dir.latest().members() {
                step(format_args!("Remove({a}, {id:?})"), remove(state, a, id));
            }
            for &b in state.disk.keys() {
                step(format_args!("Replicate({a}, {b})"), self.replicate(state, a, b));
                step(format_args!("RaiseMark({a}, {b})"), self.raise_mark(state, a, b));
                step(format_args!("Add({a}, {b})"), self.add(state, a, b));
                step(format_args!("Promote({a}, {b})"), self.promote(state, a, b));
                step(format_args!("Respond({a}, {b})"), self.respond(state, a, b));
                step(
                    format_args!("FenceRolledBack({a}, {b})"),
                    self.fence_rolled_back(state, a, b),
                );
                step(format_args!("FenceSuperseded({a}, {b})"), self.fence_superseded(state, a, b));
            }
            for known @ CommittedMembership { group, index, .. } in &memberships {
                step(format_args!("Join({a}, {group}@{index})"), self.join(state, a, known));
                step(
                    format_args!("FenceRemoved({a}, {index})"),
                    self.fence_removed(state, a, known),
                );
            }
            for &b in &self.moved {
                step(format_args!("Move({a}, {b}, FALSE)"), self.move_dir(state, a, b, false));
                step(format_args!("Move({a}, {b}, TRUE)"), self.move_dir(state, a, b, true));
            }
            for set in subsets_with(state, a) {
                step(format_args!("Elect({a}, {set:?})"), self.elect(state, a, &set));
                for &b in &self.restorers {
                    step(
                        format_args!("Recover({set:?}, {a}, {b})"),
                        self.recover(state, &set, a, b),
                    );
                }
            }
        }
    }

    fn commits(&self, state: &State) -> Vec<Commit> {
        let mut commits = Vec::new();
        for (&machine, dir) in &state.disk {
            if dir.log.last().is_some_and(|entry| entry.term == 0) {
                commits.push(Commit { group: dir.group, log: dir.log.clone() });
            }
            let holders = state.disk.iter().filter(|&(&other, theirs)| {
                dir.leads
                    && self.are_peers(state, machine, other)
                    && theirs.term == dir.term
                    && dir.latest().has_member(theirs.id)
                    && dir.common(theirs) == dir.log.len()
            });
            if dir.latest().is_quorum(&holders.clone().map(|(_, holder)| holder.id).collect()) {
                let logs = holders.map(|(_, holder)| holder.log[..dir.log.len()].into());
                commits.extend(logs.map(|log| Commit { group: dir.group, log }));
            }
        }
        commits
    }

    fn has_moved(&self, state: &State, at: Machine) -> bool {
        self.follows(Rule::AddressInID) && !state.disk[&at].id.is_at(at)
    }

    fn has_joined(&self, state: &State, at: Machine) -> bool {
        !state.disk[&at].is_uninitialized() && !self.has_moved(state, at)
    }

    fn is_active(&self, state: &State, at: Machine) -> bool {
        self.has_joined(state, at) && state.disk[&at].fenced.is_none()
    }

    fn id(&self, state: &State, at: Machine) -> ReplicaID {
        let dir = &state.disk[&at];
        dir.fresh_id.filter(|_| self.has_moved(state, at)).unwrap_or(dir.id)
    }

    fn former_ids(&self, state: &State, at: Machine) -> Replicas {
        let dir = &state.disk[&at];
        let stored = self.has_moved(state, at).then_some(dir.id);
        dir.former_ids.iter().copied().chain(stored).collect()
    }

    /// A random ID. Each move leaves fewer moves, so no two get the same one.
    fn fresh_id(&self, state: &State, at: Machine) -> ReplicaID {
        let draw = if self.follows(Rule::FreshIDOnMove) { state.left.moves } else { 1 };
        ReplicaID::new(SALT_FOR_RESTORE + u32::from(draw), at)
    }

    fn hears(&self, one: Machine, other: Machine) -> bool {
        self.obeys(Rule::DialBack, (one > CLONE_OFFSET) == (other > CLONE_OFFSET))
    }

    fn are_peers(&self, state: &State, one: Machine, other: Machine) -> bool {
        self.is_active(state, one)
            && self.is_active(state, other)
            && self.hears(one, other)
            && self.obeys(Rule::SameGroup, state.disk[&one].group == state.disk[&other].group)
    }

    fn exposes(&self, state: &State, peer: Machine, of: Machine) -> bool {
        state.disk[&of].log.len() < state.disk[&peer].mark && self.id(state, of) == self.watched
    }

    fn talks(&self, state: &State, one: Machine, other: Machine) -> bool {
        let is_exposed = self.exposes(state, one, other) || self.exposes(state, other, one);
        self.are_peers(state, one, other) && self.obeys(Rule::CheckMarks, !is_exposed)
    }

    /// The state after `machines` have exchanged their marks, and have all moved on to `term`.
    fn exchange(&self, state: &State, machines: &[Machine], leader: Machine, term: u8) -> State {
        let mut next = state.clone();
        let mark = machines.iter().map(|machine| state.disk[machine].mark).max().unwrap_or(0);
        for &at in machines {
            *next.dir_mut(at) =
                ReplicaDir { mark, term, leads: at == leader, ..state.disk[&at].clone() };
            let is_exposed = machines.iter().any(|&other| self.exposes(state, other, at));
            next.undetected |= state.rolled_back.contains(&state.disk[&at].id) && !is_exposed;
        }
        next
    }

    fn elect(&self, state: &State, candidate: Machine, voters: &[Machine]) -> Option<State> {
        let dir = &state.disk[&candidate];
        require(state.left.elections > 0 && self.is_active(state, candidate))?;
        require(dir.log.iter().any(|entry| entry.membership.has_voter(dir.id)))?;
        for &voter in voters.iter().filter(|&&voter| voter != candidate) {
            let theirs = &state.disk[&voter];
            require(dir.latest().has_voter(theirs.id) && theirs.is_no_newer(dir))?;
            require(self.talks(state, candidate, voter))?;
        }
        require(dir.latest().is_quorum(&voters.iter().map(|it| state.disk[it].id).collect()))?;
        let term = 1 + voters.iter().map(|voter| state.disk[voter].term).max()?;
        let mut next = self.exchange(state, voters, candidate, term);
        next.left.elections -= 1;
        next.dir_mut(candidate).append(candidate, dir.latest().clone());
        Some(next)
    }

    fn replicate(&self, state: &State, leader: Machine, follower: Machine) -> Option<State> {
        let (ours, theirs) = (&state.disk[&leader], &state.disk[&follower]);
        require(ours.leads && follower != leader && self.talks(state, leader, follower))?;
        require(ours.latest().has_member(theirs.id) && theirs.term <= ours.term)?;
        let mut next = self.exchange(state, &[leader, follower], leader, ours.term);
        let common = ours.common(theirs);
        if common < ours.log.len() {
            next.dir_mut(follower).log =
                [&theirs.log[..common], &ours.log[common..]].concat().into();
        }
        Some(next)
    }

    fn raise_mark(&self, state: &State, at: Machine, of: Machine) -> Option<State> {
        let (ours, theirs) = (&state.disk[&at], &state.disk[&of]);
        require(theirs.id == self.watched && (ours.leads || at == of))?;
        require(self.talks(state, at, of) && theirs.term == ours.term)?;
        let mark = (ours.mark + 1..=ours.common(theirs)).rfind(|&index| {
            self.obeys(Rule::CommittedMarks, state.is_committed(ours.group, &ours.log[..index]))
        })?;
        Some(state.with(at, |dir| dir.mark = mark))
    }

    fn add(&self, state: &State, leader: Machine, host: Machine) -> Option<State> {
        let (ours, theirs) = (&state.disk[&leader], &state.disk[&host]);
        require(state.left.changes > 0 && self.hears(leader, host) && theirs.fenced.is_none())?;
        require(!self.has_joined(state, host) || theirs.group == ours.group)?;
        let id = self.id(state, host);
        require(!ours.latest().has_member(id))?;
        let mut next = change(state, leader, |new| new.learners.extend([id]))?;
        next.left.changes -= 1;
        Some(next)
    }

    fn promote(&self, state: &State, leader: Machine, learner: Machine) -> Option<State> {
        let (ours, theirs) = (&state.disk[&leader], &state.disk[&learner]);
        let id = self.id(state, learner);
        require(ours.latest().learners.contains(&id))?;
        let has_caught_up = self.has_joined(state, learner) && theirs.log == ours.log;
        require(self.obeys(Rule::CatchUpFirst, has_caught_up))?;
        let former_ids = self.former_ids(state, learner);
        change(state, leader, |new| {
            new.voters.retain(|voter| !voter.is_at(learner) && !former_ids.contains(voter));
            new.voters.insert(id);
            new.learners.remove(&id);
        })
    }

    pub(super) fn list(&self, state: &State, at: Machine) -> BTreeSet<Machine> {
        if state.strays.contains(&at) {
            [at].into()
        } else {
            self.initial_members.iter().copied().collect()
        }
    }

    /// The list of `at`, if it may bootstrap a group.
    fn may_bootstrap(&self, state: &State, at: Machine) -> Option<BTreeSet<Machine>> {
        require(state.disk[&at].is_uninitialized())?;
        let list = self.list(state, at);
        require(
            list.contains(&at) && self.obeys(Rule::LowestBootstraps, list.first() == Some(&at)),
        )?;
        Some(list)
    }

    fn respond(&self, state: &State, initiator: Machine, from: Machine) -> Option<State> {
        let list = self.may_bootstrap(state, initiator)?;
        require(from != initiator && list.contains(&from) && state.disk[&from].is_uninitialized())?;
        require(self.obeys(Rule::SameList, self.list(state, from) == list))?;
        Some(state.with(initiator, |dir| {
            dir.responses.retain(|id| !id.is_at(from));
            dir.responses.insert(state.disk[&from].id);
        }))
    }

    fn bootstrapped(
        &self, state: &State, uninitialized: ReplicaDir, log: Log, bootstrapped_alone: bool,
    ) -> ReplicaDir {
        let youngest = state.committed.last().map_or(NO_GROUP, |commit| commit.group);
        ReplicaDir {
            group: if self.follows(Rule::NewGroupID) { youngest + 1 } else { 1 },
            joined_at: log.len(),
            log,
            bootstrapped_alone: bootstrapped_alone || !self.follows(Rule::OnlyLoneBootstraps),
            responses: self.leftover_responses(&uninitialized),
            ..uninitialized
        }
    }

    fn leftover_responses(&self, dir: &ReplicaDir) -> Replicas {
        if self.follows(Rule::FreshResponses) { Replicas::new() } else { dir.responses.clone() }
    }

    fn bootstrap(&self, state: &State, initiator: Machine) -> Option<State> {
        let list = self.may_bootstrap(state, initiator)?;
        let uninitialized = state.disk[&initiator].clone();
        let voters: Replicas =
            uninitialized.responses.iter().copied().chain([uninitialized.id]).collect();
        let responded = voters.iter().map(|voter| voter.address()).collect();
        require(is_majority(&responded, &list) && self.obeys(Rule::Unanimous, responded == list))?;
        let log = Log::from([Entry::snapshot(voters)]);
        Some(state.with(initiator, |it| {
            *it = self.bootstrapped(state, uninitialized, log, responded.len() == 1)
        }))
    }

    fn join(&self, state: &State, at: Machine, known: &CommittedMembership<'_>) -> Option<State> {
        let id = self.id(state, at);
        let is_own_group = known.group == state.disk[&at].group;
        require(state.disk[&at].fenced.is_none() && known.membership.has_member(id))?;
        require(!self.has_joined(state, at) || !(self.follows(Rule::JoinOnce) || is_own_group))?;
        require(!self.has_moved(state, at) || self.obeys(Rule::KeepGroup, is_own_group))?;
        Some(state.with(at, |dir| {
            dir.id = id;
            dir.group = known.group;
            dir.joined_at = known.index;
            dir.former_ids = self.former_ids(state, at);
            dir.fresh_id = None;
            dir.bootstrapped_alone = false;
            dir.responses.clear();
        }))
    }

    fn fence_removed(
        &self, state: &State, at: Machine, known: &CommittedMembership<'_>,
    ) -> Option<State> {
        let dir = &state.disk[&at];
        require(known.group == dir.group && !known.membership.has_member(dir.id))?;
        require(self.obeys(Rule::RemovalAfterJoin, known.index > dir.joined_at))?;
        require(self.obeys(Rule::RemovalCoversLog, known.index >= dir.log.len()))?;
        self.is_active(state, at).then(|| state.with(at, |it| it.fence(FenceReason::Removed)))
    }

    fn fence_rolled_back(&self, state: &State, at: Machine, peer: Machine) -> Option<State> {
        require(self.exposes(state, peer, at) && self.are_peers(state, at, peer))?;
        Some(state.with(at, |dir| dir.fence(FenceReason::RolledBack)))
    }

    fn fence_superseded(&self, state: &State, at: Machine, sender: Machine) -> Option<State> {
        let (ours, theirs) = (&state.disk[&at], &state.disk[&sender]);
        require(ours.bootstrapped_alone && theirs.group != ours.group && self.hears(at, sender))?;
        require(self.is_active(state, at) && self.is_active(state, sender))?;
        require(self.obeys(Rule::CountsAddress, theirs.latest().members().any(|id| id.is_at(at))))?;
        Some(state.with(at, |dir| dir.fence(FenceReason::Superseded)))
    }

    fn wipe(&self, state: &State, at: Machine) -> Option<State> {
        require(self.wiped.contains(&at) && !state.wiped.contains(&at))?;
        let salt = if self.follows(Rule::NewSaltOnWipe) { SALT_AFTER_WIPE } else { FIRST_SALT };
        let responses = self.leftover_responses(&state.disk[&at]);
        let mut next = state
            .with(at, |it| *it = ReplicaDir { responses, ..ReplicaDir::uninitialized(salt, at) });
        next.wiped.insert(at);
        Some(next)
    }

    fn move_dir(&self, state: &State, from: Machine, to: Machine, copy: bool) -> Option<State> {
        let dir = &state.disk[&from];
        require(state.left.moves > 0 && self.moved.contains(&from))?;
        require(to != from && !dir.is_uninitialized())?;
        let fresh_id = (!dir.id.is_at(to)).then(|| self.fresh_id(state, to));
        let mut next = state.with(to, |it| *it = ReplicaDir { fresh_id, ..dir.restarted() });
        next.left.moves -= 1;
        next.disk.retain(|&at, _| copy || at != from);
        let overwritten = state.disk.get(&to).filter(|old| {
            self.has_joined(state, to)
                && old.id == dir.id
                && (old.log != dir.log || old.term != dir.term)
        });
        next.rolled_back.extend(overwritten.map(|old| old.id));
        Some(next)
    }

    fn clone_machine(&self, state: &State, of: Machine) -> Option<State> {
        require(self.cloned.contains(&of) && self.has_joined(state, of))?;
        require(!state.disk.contains_key(&(of + CLONE_OFFSET)))?;
        let next = state.with(of + CLONE_OFFSET, |it| *it = state.disk[&of].restarted());
        let clones = next.disk.range(CLONE_OFFSET..).map(|(_, clone)| clone.id).collect();
        self.obeys(Rule::FewClones, !state.disk[&of].latest().is_quorum(&clones)).then_some(next)
    }

    fn recover(
        &self, state: &State, dirs: &[Machine], newest: Machine, host: Machine,
    ) -> Option<State> {
        let newest = &state.disk[&newest];
        require(state.left.recoveries > 0 && !newest.log.is_empty())?;
        let mut ids = Vec::new();
        for dir in dirs.iter().map(|machine| &state.disk[machine]) {
            require(dir.group == newest.group)?;
            require(self.obeys(Rule::NewestLog, dir.is_no_newer(newest)))?;
            let is_exposed = dir.fenced == Some(FenceReason::RolledBack);
            let is_old_copy = state.rolled_back.contains(&dir.id)
                || state.disk.values().any(|it| it.id == dir.id && !it.is_no_newer(dir));
            require(self.obeys(Rule::NoOldCopies, is_exposed || !is_old_copy))?;
            let is_distinct = self.obeys(Rule::DistinctIDs, !ids.contains(&dir.id));
            if is_distinct && self.obeys(Rule::SkipRolledBack, !is_exposed) {
                ids.push(dir.id);
            }
        }
        let suffices =
            |all: &Replicas| 2 * ids.iter().filter(|id| all.contains(id)).count() > all.len();
        let Membership { voters, outgoing, .. } = newest.latest();
        let has_outgoing = self.obeys(Rule::BothHalves, outgoing.is_empty() || suffices(outgoing));
        require(self.obeys(Rule::RecoverQuorum, suffices(voters) && has_outgoing))?;

        let mut next = state.clone();
        next.left.recoveries -= 1;
        for dir in next.disk.values_mut() {
            if self.follows(Rule::OldMachinesOff) && ids.contains(&dir.id) {
                dir.fence(FenceReason::Off);
            }
        }
        let uninitialized = ReplicaDir::uninitialized(SALT_FOR_RESTORE, host);
        let log = newest
            .log
            .iter()
            .cloned()
            .chain([Entry::snapshot([uninitialized.id].into())])
            .collect();
        next.disk.insert(host, self.bootstrapped(state, uninitialized, log, false));
        Some(next)
    }
}

fn write(state: &State, leader: Machine) -> Option<State> {
    require(state.left.writes > 0 && state.disk[&leader].leads)?;
    let mut next = state.with(leader, |dir| dir.append(leader, dir.latest().clone()));
    next.left.writes -= 1;
    Some(next)
}

/// The membership of a leader that has committed its whole log.
fn settled(state: &State, leader: Machine) -> Option<&Membership> {
    let dir = &state.disk[&leader];
    (dir.leads && state.is_committed(dir.group, &dir.log)).then(|| dir.latest())
}

fn change(state: &State, leader: Machine, edit: impl FnOnce(&mut Membership)) -> Option<State> {
    let old = settled(state, leader).filter(|old| !old.is_joint())?;
    let mut new = old.clone();
    edit(&mut new);
    require(new.voters.contains(&state.disk[&leader].id))?;
    if new.voters != old.voters {
        new.outgoing = old.voters.clone();
    }
    Some(state.with(leader, |dir| dir.append(leader, new)))
}

fn remove(state: &State, leader: Machine, member: ReplicaID) -> Option<State> {
    require(state.left.changes > 0)?;
    let mut next = change(state, leader, |new| {
        new.voters.remove(&member);
        new.learners.remove(&member);
    })?;
    next.left.changes -= 1;
    Some(next)
}

fn end_change(state: &State, leader: Machine) -> Option<State> {
    let old = settled(state, leader).filter(|old| old.is_joint())?;
    let new = Membership { outgoing: Replicas::new(), ..old.clone() };
    Some(state.with(leader, |dir| dir.append(leader, new)))
}
