//! The next-state relation of `Identity.tla`. [`Identity::list_steps`] has the condition of each
//! step, and [`Identity::take_step`] its effect.

use super::state::{
    Address, ClusterID, Directory, Disk, Invitation, Membership, NO_CLUSTER, Node, Origin, Place,
    Replica, Replicas, State, end, has_last_of,
};
use super::{Identity, Rule};

/// A step of the specification, with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Identity.tla` explains each step")]
pub enum Step {
    Elect { candidate: Address, voters: Vec<Address> },
    Write { leader: Address },
    Replicate { leader: Address, follower: Address },
    Add { leader: Address, newcomer: Address },
    Promote { leader: Address, learner: Address },
    Remove { leader: Address, node: Node },
    EndChange { leader: Address },
    Bootstrap { founder: Address, list: Vec<Address> },
    Join { newcomer: Address, member: Address },
    FoundInPlace { founder: Address, list: Vec<Address> },
    Adopt { newcomer: Address, member: Address },
    Carry { from: Address },
    Copy { from: Address },
    Lose { at: Address },
}

impl Identity {
    /// The replica ID of the disk at an address.
    pub(super) fn id(&self, state: &State, address: Address) -> Replica {
        let place = if self.follows(Rule::AddressInID) { address.place } else { Place::Here };
        let mut directory = state.disk(address).directory;
        directory.is_second &= self.follows(Rule::NewDirectoryID);
        Replica { address: Address { place, ..address }, directory }
    }

    fn ids(&self, state: &State, addresses: impl IntoIterator<Item = Address>) -> Replicas {
        addresses.into_iter().map(|address| self.id(state, address)).collect()
    }

    fn talks(&self, one: &Disk, other: &Disk) -> bool {
        match self.follows(Rule::SameCluster) {
            true => one.cluster == other.cluster,
            false => other.cluster != NO_CLUSTER,
        }
    }

    pub(super) fn list_steps(&self, state: &State, steps: &mut Vec<Step>) {
        for address in state.running() {
            self.list_elections(state, address, steps);
            if state.disk(address).leads {
                self.list_replication(state, address, steps);
                self.list_changes(state, address, steps);
            }
            self.list_foundings(state, address, steps);
            self.list_joins(state, address, steps);
            self.list_faults(state, address, steps);
        }
    }

    fn list_elections(&self, state: &State, candidate: Address, steps: &mut Vec<Step>) {
        let disk = state.disk(candidate);
        let was_voter = disk.ever(Membership::all_voters).contains(self.id(state, candidate));
        if state.left.elections == 0 || !was_voter {
            return;
        }
        let grants = |voter: &Address| {
            let theirs = state.disk(*voter);
            *voter != candidate
                && self.talks(disk, theirs)
                && disk.membership().all_voters().contains(self.id(state, *voter))
                && end(&theirs.log) <= end(&disk.log)
        };
        for voters in subsets_with(candidate, state.running().filter(grants)) {
            if disk.membership().is_quorum(self.ids(state, voters.iter().copied())) {
                steps.push(Step::Elect { candidate, voters });
            }
        }
    }

    fn list_replication(&self, state: &State, leader: Address, steps: &mut Vec<Step>) {
        let disk = state.disk(leader);
        if state.left.writes > 0 {
            steps.push(Step::Write { leader });
        }
        for follower in state.running().filter(|address| *address != leader) {
            let theirs = state.disk(follower);
            let is_member = disk.membership().members().contains(self.id(state, follower));
            if is_member && self.talks(disk, theirs) && theirs.term <= disk.term {
                steps.push(Step::Replicate { leader, follower });
            }
        }
    }

    fn list_changes(&self, state: &State, leader: Address, steps: &mut Vec<Step>) {
        let disk = state.disk(leader);
        let membership = disk.membership();
        if !state.is_committed(disk.cluster, &disk.log) {
            return;
        }
        if membership.is_joint() {
            return steps.push(Step::EndChange { leader });
        }
        if !membership.voters.contains(self.id(state, leader)) {
            return;
        }
        for other in state.running().filter(|address| address.node != leader.node) {
            let id = self.id(state, other);
            let has_caught_up = state.disk(other).log == disk.log;
            if membership.learners.contains(id)
                && (has_caught_up || !self.follows(Rule::CatchUpFirst))
            {
                steps.push(Step::Promote { leader, learner: other });
            }
            if state.left.changes > 0 && !membership.members().contains(id) {
                steps.push(Step::Add { leader, newcomer: other });
            }
        }
        for Replica { address: Address { node, .. }, .. } in membership.members().iter() {
            if state.left.changes > 0 && node != leader.node {
                steps.push(Step::Remove { leader, node });
            }
        }
    }

    fn list_foundings(&self, state: &State, founder: Address, steps: &mut Vec<Step>) {
        let disk = state.disk(founder);
        if !self.founders.contains(&founder.node) {
            return;
        }
        if disk.cluster == NO_CLUSTER && state.left.bootstraps > 0 {
            for list in lists(state, founder) {
                let is_first_voter = |address: &Address| {
                    self.first_voters.contains(&address.node)
                        && !state.disk(*address).directory.is_second
                };
                if list.len() == self.first_voters.len() && list.iter().all(is_first_voter) {
                    steps.push(Step::Bootstrap { founder, list });
                }
            }
        }
        if state.left.foundings > 0
            && is_among(state, founder, disk.ever(Membership::members))
            && (is_voter(state, founder) || !disk.membership().is_joint())
        {
            steps.extend(lists(state, founder).map(|list| Step::FoundInPlace { founder, list }));
        }
    }

    fn list_joins(&self, state: &State, newcomer: Address, steps: &mut Vec<Step>) {
        let disk = state.disk(newcomer);
        let id = self.id(state, newcomer);
        for member in state.running() {
            let cluster = state.disk(member).cluster;
            let members = state.disk(member).membership().members();
            if cluster == NO_CLUSTER || cluster == disk.cluster {
                continue;
            }
            if disk.cluster == NO_CLUSTER && members.contains(id) {
                steps.push(Step::Join { newcomer, member });
            }
            let Origin { predecessor, invited, .. } = state.origin(cluster);
            let is_ours = |invitation: &Invitation| {
                invitation.replica == id
                    && (invitation.end == end(&disk.log) || !self.follows(Rule::SameLogEnd))
            };
            let is_successor = [NO_CLUSTER, *predecessor].contains(&disk.cluster);
            if invited.iter().any(is_ours)
                && members.contains(self.new_id(state, newcomer, cluster))
                && (is_successor || !self.follows(Rule::DirectPredecessor))
            {
                steps.push(Step::Adopt { newcomer, member });
            }
        }
    }

    fn list_faults(&self, state: &State, address: Address, steps: &mut Vec<Step>) {
        let disk = state.disk(address);
        let is_alone = !state.is_running(address.other());
        if self.carried.contains(&address.node) && is_alone && state.newest_cluster() != NO_CLUSTER
        {
            steps.push(Step::Carry { from: address });
        }
        if self.copied.contains(&address.node)
            && !disk.log.is_empty()
            && (is_alone || !self.follows(Rule::NoRollback))
        {
            steps.push(Step::Copy { from: address });
        }
        let has_lost_one =
            state.running().any(|it| it.node == address.node && state.disk(it).directory.is_second);
        if self.lost.contains(&address.node) && disk.cluster != NO_CLUSTER && !has_lost_one {
            steps.push(Step::Lose { at: address });
        }
    }

    pub(super) fn take_step(&self, state: &State, step: Step) -> State {
        let mut next = state.clone();
        self.apply(&mut next, step);
        self.record_commits(&mut next);
        self.record_copies_that_ran(state, &mut next);
        next
    }

    fn apply(&self, state: &mut State, step: Step) {
        match step {
            Step::Elect { candidate, voters } => elect(state, candidate, &voters),
            Step::Write { leader } => {
                state.left.writes -= 1;
                append(state, leader, state.disk(leader).membership());
            }
            Step::Replicate { leader, follower } => replicate(state, leader, follower),
            Step::Add { leader, newcomer } => {
                let learners = Replicas::only(self.id(state, newcomer));
                replace(state, leader, newcomer.node, learners);
            }
            Step::Remove { leader, node } => replace(state, leader, node, Replicas::NONE),
            Step::Promote { leader, learner } => {
                let Membership { voters, learners, .. } = state.disk(leader).membership();
                let promoted = Replicas::only(self.id(state, learner));
                change(state, leader, voters | promoted, learners - promoted);
            }
            Step::EndChange { leader } => {
                let joint = state.disk(leader).membership();
                append(state, leader, Membership { outgoing: Replicas::NONE, ..joint });
            }
            Step::Bootstrap { founder, list } => {
                state.left.bootstraps -= 1;
                let voters = self.ids(state, list);
                state.disk_mut(founder).cluster = state.add_cluster(Origin::default());
                state.disk_mut(founder).term = 1;
                append(state, founder, Membership { voters, ..Membership::default() });
            }
            Step::Join { newcomer, member } => {
                state.disk_mut(newcomer).cluster = state.disk(member).cluster;
            }
            Step::FoundInPlace { founder, list } => self.found_in_place(state, founder, &list),
            Step::Adopt { newcomer, member } => {
                let disk = self.taken_over(state, newcomer, state.disk(member).cluster);
                state.set_disk(newcomer, Some(disk));
            }
            Step::Carry { from } => {
                copy(state, from);
                state.set_disk(from, None);
            }
            Step::Copy { from } => copy(state, from),
            Step::Lose { at } => {
                let directory = Directory { is_second: true, taken_over_by: NO_CLUSTER };
                state.set_disk(at, Some(Disk { directory, ..Disk::default() }));
            }
        }
    }

    fn taken_over(&self, state: &State, address: Address, cluster: ClusterID) -> Disk {
        let mut disk = Disk { cluster, leads: false, ..state.disk(address).clone() };
        if self.follows(Rule::RenewDirectoryID) {
            disk.directory.taken_over_by = cluster;
        }
        disk
    }

    fn new_id(&self, state: &State, address: Address, cluster: ClusterID) -> Replica {
        Replica { address, directory: self.taken_over(state, address, cluster).directory }
    }

    /// The listed node that takes the seat of `member`.
    fn heir(
        &self, state: &State, member: Replica, founder: Address, list: &[Address],
    ) -> Option<Address> {
        let heir = *list.iter().find(|address| address.node == member.address.node)?;
        let disk = state.disk(founder);
        let is_stranger = !has_directory_of(state, heir, member);
        let is_ahead = end(&state.disk(heir).log) > end(&disk.log);
        let is_refused = (is_stranger && self.follows(Rule::KeepDirectories))
            || (is_ahead && self.follows(Rule::CompareLogs));
        (!is_refused).then_some(heir)
    }

    fn found_in_place(&self, state: &mut State, founder: Address, list: &[Address]) {
        state.left.foundings -= 1;
        let cluster = self.invite(state, founder, list);
        let own = state.disk(founder);
        let seat = |member| match self.heir(state, member, founder, list) {
            Some(heir) => Some(self.new_id(state, heir, cluster)),
            None => self.follows(Rule::KeepVacantSeats).then_some(member),
        };
        let renamed = |replicas: Replicas| replicas.iter().filter_map(seat).collect();
        let old = own.membership();
        let outgoing = match is_voter(state, founder) {
            true => renamed(old.outgoing),
            false => Replicas::only(self.new_id(state, founder, cluster)),
        };
        let new =
            Membership { voters: renamed(old.voters), outgoing, learners: renamed(old.learners) };
        let mut disk = self.taken_over(state, founder, cluster);
        if !self.follows(Rule::FinishFounding) {
            disk = Disk { leads: false, ..own.clone() };
        } else if !self.follows(Rule::NewClusterID) {
            disk.cluster = own.cluster;
        }
        disk.term += 1;
        disk.append(founder, new);
        state.set_disk(founder, Some(disk));
    }

    /// Records the origin of a cluster that is founded in place, and returns its ID.
    fn invite(&self, state: &mut State, founder: Address, list: &[Address]) -> ClusterID {
        let predecessor = state.disk(founder).cluster;
        let old = state.disk(founder).membership();
        let heir = |member| self.heir(state, member, founder, list);
        let invitation =
            |heir| Invitation { replica: self.id(state, heir), end: end(&state.disk(heir).log) };
        let mut invited = old.members().iter().filter_map(heir).map(invitation).collect();
        let moved = old.all_voters().iter().filter(|it| heir(*it) == Some(it.address.other()));
        let vacated = state.origin(predecessor).vacated | moved.collect();
        let newest = state.newest_cluster();
        if !self.follows(Rule::OneFounder) && state.origin(newest).predecessor == predecessor {
            state.origin_mut(newest).invited.append(&mut invited);
            return newest;
        }
        state.add_cluster(Origin { predecessor, invited, vacated })
    }

    fn record_commits(&self, state: &mut State) {
        let mut commits = Vec::new();
        for leader in state.running().map(|address| state.disk(address)).filter(|it| it.leads) {
            let holders = state.running().filter(|address| {
                let disk = state.disk(*address);
                self.talks(leader, disk)
                    && disk.term == leader.term
                    && has_last_of(&disk.log, &leader.log)
            });
            if leader.membership().is_quorum(self.ids(state, holders.clone())) {
                let logs = holders.map(|address| state.disk(address).log.clone());
                commits.extend(logs.map(|log| (leader.cluster, log, leader.log.len())));
            }
        }
        for (cluster, log, length) in commits {
            state.commit(cluster, &log[..length]);
        }
    }

    fn record_copies_that_ran(&self, before: &State, after: &mut State) {
        for address in before.running().filter(|address| before.is_running(address.other())) {
            let old = before.disk(address);
            let new = after.disk(address);
            if old.directory.is_second == new.directory.is_second && old != new {
                after.ran_on = after.ran_on | Replicas::only(self.id(before, address));
            }
        }
    }
}

/// Every set that has `first`, and any of the `others`.
fn subsets_with(first: Address, others: impl Iterator<Item = Address>) -> Vec<Vec<Address>> {
    let mut subsets = vec![vec![first]];
    for other in others {
        for index in 0..subsets.len() {
            subsets.push([&subsets[index], &[other][..]].concat());
        }
    }
    subsets
}

fn lists(state: &State, founder: Address) -> impl Iterator<Item = Vec<Address>> + use<> {
    let others = state.running().filter(|address| address.node != founder.node);
    let subsets = subsets_with(founder, others).into_iter();
    subsets.filter(|list| list.iter().all(|address| !list.contains(&address.other())))
}

fn has_directory_of(state: &State, address: Address, replica: Replica) -> bool {
    address.node == replica.address.node && state.disk(address).directory == replica.directory
}

fn is_among(state: &State, address: Address, replicas: Replicas) -> bool {
    replicas.iter().any(|replica| has_directory_of(state, address, replica))
}

/// Whether the directory at an address is that of a voter, according to its own log.
fn is_voter(state: &State, address: Address) -> bool {
    is_among(state, address, state.disk(address).membership().all_voters())
}

fn append(state: &mut State, author: Address, membership: Membership) {
    state.disk_mut(author).append(author, membership);
}

fn elect(state: &mut State, candidate: Address, voters: &[Address]) {
    state.left.elections -= 1;
    let term = 1 + voters.iter().map(|voter| state.disk(*voter).term).max().unwrap_or(0);
    for &voter in voters {
        let disk = state.disk_mut(voter);
        disk.term = term;
        disk.leads = voter == candidate;
    }
    append(state, candidate, state.disk(candidate).membership());
}

fn replicate(state: &mut State, leader: Address, follower: Address) {
    let Disk { term, log, .. } = state.disk(leader).clone();
    let disk = state.disk_mut(follower);
    disk.term = term;
    disk.leads = false;
    let matches = |length: &usize| has_last_of(&disk.log, &log[..*length]);
    let common = (1..=log.len()).rfind(matches).unwrap_or(0);
    if common < log.len() {
        disk.log = [&disk.log[..common], &log[common..]].concat().into();
    }
}

/// Takes out the member with this node ID, if there is one, and adds `newcomers` as learners.
fn replace(state: &mut State, leader: Address, node: Node, newcomers: Replicas) {
    state.left.changes -= 1;
    let Membership { voters, learners, .. } = state.disk(leader).membership();
    change(state, leader, voters.without_node(node), learners.without_node(node) | newcomers);
}

fn change(state: &mut State, leader: Address, voters: Replicas, learners: Replicas) {
    let previous = state.disk(leader).membership().voters;
    let outgoing = if voters == previous { Replicas::NONE } else { previous };
    append(state, leader, Membership { voters, outgoing, learners });
}

fn copy(state: &mut State, from: Address) {
    let copy = Disk { leads: false, ..state.disk(from).clone() };
    state.set_disk(from.other(), Some(copy));
}
