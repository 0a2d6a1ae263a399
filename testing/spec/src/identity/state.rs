//! The variables of `Identity.tla`, and their initial values.

use super::Identity;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A machine is named after its address, from 1 to 9. Its clone has that number plus 10.
pub(super) type Machine = u8;
/// Groups are numbered from 1, in the order in which they are bootstrapped.
pub(super) type GroupID = u8;
pub(super) type Replicas = BTreeSet<ReplicaID>;
/// Logs are shared, because the search spends much of its time copying states.
pub(super) type Log = Arc<[Entry]>;

pub(super) const NO_GROUP: GroupID = 0;
pub(super) const CLONE_OFFSET: Machine = 10;
pub(super) const FIRST_SALT: u32 = 1;
pub(super) const SALT_AFTER_WIPE: u32 = 2;
pub(super) const SALT_FOR_RESTORE: u32 = 3;

/// A salt, followed by an address as the last decimal digit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ReplicaID(pub(super) u32);

impl ReplicaID {
    pub(super) fn new(salt: u32, machine: Machine) -> ReplicaID {
        ReplicaID(10 * salt + u32::from(machine % CLONE_OFFSET))
    }

    pub(super) fn address(self) -> Machine {
        (self.0 % 10) as Machine
    }

    pub(super) fn is_at(self, machine: Machine) -> bool {
        self.address() == machine % CLONE_OFFSET
    }
}

pub(super) fn is_majority<T: Ord>(some: &BTreeSet<T>, all: &BTreeSet<T>) -> bool {
    2 * some.intersection(all).count() > all.len()
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Membership {
    pub(super) voters: Replicas,
    /// The previous voters during a joint change.
    pub(super) outgoing: Replicas,
    pub(super) learners: Replicas,
}

impl Membership {
    pub(super) fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub(super) fn has_voter(&self, id: ReplicaID) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    pub(super) fn has_member(&self, id: ReplicaID) -> bool {
        self.has_voter(id) || self.learners.contains(&id)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = ReplicaID> {
        self.voters.union(&self.outgoing).chain(&self.learners).copied()
    }

    pub(super) fn is_quorum(&self, ids: &Replicas) -> bool {
        is_majority(ids, &self.voters) && (!self.is_joint() || is_majority(ids, &self.outgoing))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Entry {
    pub(super) term: u8,
    pub(super) author: Machine,
    pub(super) membership: Arc<Membership>,
}

impl Entry {
    pub(super) fn snapshot(voters: Replicas) -> Entry {
        let membership = Arc::new(Membership { voters, ..Membership::default() });
        Entry { term: 0, author: 0, membership }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FenceReason {
    Removed,
    RolledBack,
    Superseded,
    /// The operator keeps the machine off after `recover`.
    Off,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ReplicaDir {
    pub(super) id: ReplicaID,
    pub(super) group: GroupID,
    pub(super) term: u8,
    pub(super) leads: bool,
    pub(super) log: Log,
    /// What this replica knows of the mark of the watched one.
    pub(super) mark: usize,
    pub(super) fenced: Option<FenceReason>,
    pub(super) joined_at: usize,
    pub(super) bootstrapped_alone: bool,
    /// The IDs with which it has joined at other addresses.
    pub(super) former_ids: Replicas,
    /// The ID that it drew after a move, until it joins.
    pub(super) fresh_id: Option<ReplicaID>,
    pub(super) responses: Replicas,
}

impl ReplicaDir {
    pub(super) fn uninitialized(salt: u32, machine: Machine) -> ReplicaDir {
        ReplicaDir { id: ReplicaID::new(salt, machine), ..ReplicaDir::default() }
    }

    pub(super) fn is_uninitialized(&self) -> bool {
        self.group == NO_GROUP
    }

    pub(super) fn latest(&self) -> &Membership {
        static NOBODY: Membership = Membership {
            voters: Replicas::new(),
            outgoing: Replicas::new(),
            learners: Replicas::new(),
        };
        self.log.last().map_or(&NOBODY, |entry| &entry.membership)
    }

    /// How far two logs match, going by terms and indices alone.
    pub(super) fn common(&self, other: &ReplicaDir) -> usize {
        let mut pairs = self.log.iter().zip(other.log.iter());
        pairs.rposition(|(ours, theirs)| ours.term == theirs.term).map_or(0, |last| last + 1)
    }

    pub(super) fn is_no_newer(&self, other: &ReplicaDir) -> bool {
        let last = |log: &Log| (log.last().map_or(0, |entry| entry.term), log.len());
        last(&self.log) <= last(&other.log)
    }

    pub(super) fn append(&mut self, author: Machine, membership: Membership) {
        let entry = Entry { term: self.term, author, membership: Arc::new(membership) };
        self.log = self.log.iter().cloned().chain([entry]).collect();
    }

    pub(super) fn restarted(&self) -> ReplicaDir {
        ReplicaDir { leads: false, ..self.clone() }
    }

    pub(super) fn fence(&mut self, reason: FenceReason) {
        self.fenced = Some(reason);
        self.leads = false;
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Commit {
    pub(super) group: GroupID,
    pub(super) log: Log,
}

/// How often each kind of step may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) elections: u8,
    pub(super) writes: u8,
    pub(super) changes: u8,
    pub(super) moves: u8,
    pub(super) recoveries: u8,
}

/// A value for each variable of the specification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) disk: BTreeMap<Machine, ReplicaDir>,
    pub(super) strays: BTreeSet<Machine>,
    pub(super) left: Budget,
    pub(super) wiped: BTreeSet<Machine>,
    pub(super) committed: BTreeSet<Commit>,
    pub(super) rolled_back: Replicas,
    pub(super) undetected: bool,
}

impl State {
    pub(super) fn new(model: &Identity) -> State {
        let mut state = State { left: model.budget, ..State::default() };
        let voters = model.first_voters.iter().map(|&host| ReplicaID::new(FIRST_SALT, host));
        let log = Log::from([Entry::snapshot(voters.collect())]);
        for &host in &model.hosts {
            let mut dir = ReplicaDir::uninitialized(FIRST_SALT, host);
            if model.first_voters.contains(&host) {
                dir = ReplicaDir { group: 1, log: log.clone(), joined_at: 1, ..dir };
                state.commit(Commit { group: 1, log: log.clone() });
            }
            state.disk.insert(host, dir);
        }
        state
    }

    /// A copy of this state, in which `edit` has changed the directory of one machine.
    pub(super) fn with(&self, machine: Machine, edit: impl FnOnce(&mut ReplicaDir)) -> State {
        let mut next = self.clone();
        edit(next.dir_mut(machine));
        next
    }

    pub(super) fn dir_mut(&mut self, machine: Machine) -> &mut ReplicaDir {
        self.disk.entry(machine).or_default()
    }

    pub(super) fn is_committed(&self, group: GroupID, entries: &[Entry]) -> bool {
        self.committed.iter().any(|commit| commit.group == group && commit.log.starts_with(entries))
    }

    /// Adds to `committed`, and keeps only the longest logs.
    pub(super) fn commit(&mut self, new: Commit) {
        if !self.is_committed(new.group, &new.log) {
            self.committed.retain(|old| old.group != new.group || !new.log.starts_with(&old.log));
            self.committed.insert(new);
        }
    }
}
