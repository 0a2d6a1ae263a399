//! The invariants of `Identity.tla`, and situations that show that a search is not vacuous.

use super::state::{ClusterID, Commit, Directory, Membership, NO_CLUSTER, Place, Replica, State};
use super::{Identity, Rule};
use stateright::Property;

/// What holds in every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// One cluster ID never has two committed logs, even if the old machines boot.
    OneLogPerCluster,
    /// A disk that has replaced a lost one is nobody's voter while it is empty.
    EmptyDisksDoNotCount,
    /// While the old machines stay off, all clusters commit along one log. So a cluster that is
    /// founded in place has all that its predecessor ever commits, and has no rival.
    NothingIsLost,
}

impl Invariant {
    pub(super) const ALL: [Invariant; 3] =
        [Invariant::OneLogPerCluster, Invariant::EmptyDisksDoNotCount, Invariant::NothingIsLost];

    pub(super) fn property(self) -> Property<Identity> {
        match self {
            Invariant::OneLogPerCluster => {
                Property::always("OneLogPerCluster", |_, state: &State| {
                    conflicts(state).all(|(one, other)| one.cluster != other.cluster)
                })
            }
            Invariant::EmptyDisksDoNotCount => {
                Property::always("EmptyDisksDoNotCount", empty_disks_do_not_count)
            }
            Invariant::NothingIsLost => Property::always("NothingIsLost", |model, state| {
                let is_vouched_for = |commit| is_vouched_for(model, state, commit);
                !conflicts(state).any(|(one, other)| is_vouched_for(one) && is_vouched_for(other))
            }),
        }
    }
}

/// The pairs of committed logs of which neither extends the other.
fn conflicts(state: &State) -> impl Iterator<Item = (&Commit, &Commit)> {
    let committed = state.committed();
    let pairs = committed.iter().flat_map(move |one| committed.iter().map(move |it| (one, it)));
    pairs
        .filter(|(one, other)| !one.log.starts_with(&other.log) && !other.log.starts_with(&one.log))
}

fn is_vouched_for(model: &Identity, state: &State, commit: &Commit) -> bool {
    (state.origin(commit.cluster).vacated & state.ran_on).is_empty()
        || !model.follows(Rule::OldMachinesOff)
}

fn empty_disks_do_not_count(model: &Identity, state: &State) -> bool {
    let mut empty = state.running().filter(|address| {
        let disk = state.disk(*address);
        disk.directory.is_second && disk.log.is_empty()
    });
    empty.all(|address| {
        let id = model.id(state, address);
        state.running().all(|other| !state.disk(other).membership().all_voters().contains(id))
    })
}

/// What holds in some state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Situation {
    /// Two nodes have each founded a cluster from the same start, and the later one commits.
    LaterAttemptWins,
    /// A disk that has replaced a lost one has become a voter.
    NewDiskVotes,
    /// `add` has made a directory a voter at its other address.
    MovedDirectoryVotes,
    /// A cluster that was founded in place commits.
    SuccessorCommits,
    /// A cluster that was founded in place commits, with all of its voters at new addresses.
    AllVotersHaveMoved,
    /// A cluster that was founded in the middle of a joint change commits.
    FoundedDuringChange,
    /// A cluster whose founder had no vote commits.
    FoundedWithoutVote,
    /// The successor of a successor commits.
    SecondSuccessorCommits,
    /// Old machines have booted, and have committed something that their successor lacks.
    OldMachinesCommit,
}

impl Situation {
    pub(super) fn property(self) -> Property<Identity> {
        let sometimes = Property::<Identity>::sometimes;
        match self {
            Situation::LaterAttemptWins => sometimes("LaterAttemptWins", |_, state| {
                state.committed().iter().any(|commit| {
                    let predecessor = state.origin(commit.cluster).predecessor;
                    (1..commit.cluster).any(|rival| state.origin(rival).predecessor == predecessor)
                })
            }),
            Situation::NewDiskVotes => sometimes("NewDiskVotes", |_, state| {
                committed_voters(state).any(|voter| voter.directory.is_second)
            }),
            Situation::MovedDirectoryVotes => sometimes("MovedDirectoryVotes", |_, state| {
                let is_original = |voter: &Replica| voter.directory == Directory::default();
                committed_voters(state).filter(is_original).any(has_moved)
            }),
            Situation::SuccessorCommits => {
                sometimes("SuccessorCommits", |_, state| foundings(state).next().is_some())
            }
            Situation::AllVotersHaveMoved => sometimes("AllVotersHaveMoved", |_, state| {
                foundings(state).any(|(_, new)| new.voters.iter().all(has_moved))
            }),
            Situation::FoundedDuringChange => sometimes("FoundedDuringChange", |_, state| {
                foundings(state).any(|(old, _)| old.is_joint())
            }),
            Situation::FoundedWithoutVote => sometimes("FoundedWithoutVote", |_, state| {
                foundings(state).any(|(old, new)| !old.is_joint() && new.is_joint())
            }),
            Situation::SecondSuccessorCommits => sometimes("SecondSuccessorCommits", |_, state| {
                foundings(state).any(|(old, _)| latest_takeover(old) != NO_CLUSTER)
            }),
            Situation::OldMachinesCommit => {
                sometimes("OldMachinesCommit", |_, state| conflicts(state).next().is_some())
            }
        }
    }
}

fn committed_voters(state: &State) -> impl Iterator<Item = Replica> {
    let entries = state.committed().iter().flat_map(|commit| commit.log.iter());
    entries.flat_map(|entry| entry.membership.voters.iter())
}

fn has_moved(replica: Replica) -> bool {
    replica.address.place == Place::There
}

/// The memberships before and after each committed entry that founded a cluster in place.
fn foundings(state: &State) -> impl Iterator<Item = (Membership, Membership)> {
    let neighbours = state.committed().iter().flat_map(|commit| commit.log.windows(2));
    let changes = neighbours.map(|entries| (entries[0].membership, entries[1].membership));
    changes.filter(|(old, new)| latest_takeover(*new) > latest_takeover(*old))
}

fn latest_takeover(membership: Membership) -> ClusterID {
    let takeovers = membership.members().iter().map(|member| member.directory.taken_over_by);
    takeovers.max().unwrap_or(NO_CLUSTER)
}
