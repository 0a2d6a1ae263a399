//! Which replica is on which machine, and what has happened to its data.
//!
//! The library draws the IDs, so we only learn them when a replica starts. But we know when a disk
//! is wiped or copied, and so we know when an ID has to stay the same and when it must be new.

use crate::checks::history::MISTAKES;
use crate::checks::{logs, traffic};
use crate::os::scheduler::{MachineID, check, count, machine};
use crate::scenario::{GroupID, scenario};
use little_raft::ReplicaID;
use little_raft_cluster::config::Joining;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Replicas {
    known: BTreeMap<ReplicaID, Replica>,
    dirs: BTreeMap<MachineID, ReplicaDir>,
    /// The replicas whose disks we have destroyed.
    wiped: BTreeSet<ReplicaID>,
    pub(crate) has_had_wrong_state: bool,
}

struct Replica {
    machine: MachineID,
    former_ids: BTreeSet<ReplicaID>,
}

/// What a machine has of the group.
#[derive(Clone, Default)]
pub(crate) struct ReplicaDir {
    /// The replica that has last started on it, unless it was fenced.
    pub(crate) id: Option<ReplicaID>,
    /// Whether that replica has loaded its log, which shows that it has joined the group.
    pub(crate) is_initialized: bool,
    /// If it is a copy, the IDs that it has had elsewhere.
    pub(crate) former_ids: BTreeSet<ReplicaID>,
    /// Whether it is a copy that has not joined yet, so that its original may be further by now.
    pub(crate) is_idle_copy: bool,
    pub(crate) is_rolled_back: bool,
    /// Whether we have made its state differ from the others.
    pub(crate) is_rotten: bool,
    /// How many files we have damaged since its replica has last shown that it has repaired them all.
    pub(crate) damaged_files: usize,
}

thread_local! {
    static REPLICAS: RefCell<BTreeMap<GroupID, Replicas>> = RefCell::default();
}

pub(crate) fn with<R>(group: GroupID, use_it: impl FnOnce(&mut Replicas) -> R) -> R {
    REPLICAS.with_borrow_mut(|all| use_it(all.entry(group).or_default()))
}

pub(crate) fn dir(group: GroupID, machine: MachineID) -> ReplicaDir {
    with(group, |replicas| replicas.dir(machine).clone())
}

/// Whether the nemesis has made any state differ. That only ever happens in the first group.
pub(crate) fn is_any_rotten() -> bool {
    with(0, |replicas| replicas.has_had_wrong_state)
}

/// `None` if the replica's process died before it could tell us its ID.
pub(crate) fn machine_of(group: GroupID, id: ReplicaID) -> Option<MachineID> {
    with(group, |replicas| Some(replicas.known.get(&id)?.machine))
}

/// Whether the replica still has its data, and is not fenced.
pub(crate) fn is_intact(group: GroupID, id: ReplicaID) -> bool {
    machine_of(group, id).is_some_and(|machine| dir(group, machine).id == Some(id))
}

impl ReplicaDir {
    pub(crate) fn is_damaged(&self) -> bool {
        self.damaged_files > 0
    }

    /// Whether it may take a new ID without having moved.
    pub(crate) fn may_return(&self, group: GroupID) -> bool {
        let was_removed = |id| logs::with(group, |logs| logs.was_removed(id));
        scenario().config.joining == Joining::Replacing && self.id.is_some_and(was_removed)
    }
}

impl Replicas {
    pub(crate) fn dir(&mut self, machine: MachineID) -> &mut ReplicaDir {
        self.dirs.entry(machine).or_default()
    }

    /// The caller's machine has got this ID for a replica. Its process may have died since.
    pub(crate) fn register(&mut self, id: ReplicaID, former_ids: BTreeSet<ReplicaID>) {
        let replica = self.known.entry(id).or_insert(Replica { machine: machine(), former_ids });
        check!(replica.machine == machine(), MISTAKES, "{id} also runs on m{}", replica.machine);
        check!(!self.wiped.contains(&id), MISTAKES, "{id} has come back without its data");
    }

    /// A replica is running at the usual address of the caller's machine.
    pub(crate) fn on_running(&mut self, group: GroupID, id: ReplicaID) {
        let dir = self.dir(machine());
        if dir.is_initialized && dir.id != Some(id) {
            check!(dir.may_return(group), MISTAKES, "replica {:?} has turned into {id}", dir.id);
            count("volumes that have returned");
            dir.former_ids.extend(dir.id);
            // The specification knows of no replica that begins with a log.
            traffic::stop();
        }
        dir.id = Some(id);
    }

    pub(crate) fn wipe(&mut self, machine: MachineID) {
        let dir = std::mem::take(self.dir(machine));
        self.wiped.extend(dir.id);
    }

    /// Whether `newcomer` has the machine or the data of `member`.
    pub(crate) fn is_successor(&self, newcomer: ReplicaID, member: ReplicaID) -> bool {
        let Some((new, old)) = self.known.get(&newcomer).zip(self.known.get(&member)) else {
            return true;
        };
        new.machine == old.machine || new.former_ids.contains(&member)
    }
}
