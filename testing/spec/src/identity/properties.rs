//! The invariants of `Identity.tla`, and situations that show that a search is not vacuous.

use super::state::{Commit, FenceReason, Membership, ReplicaDir, State, is_majority};
use super::{Identity, Rule};
use stateright::Property;

/// What holds in every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// One group ID never has two committed logs.
    OneLogPerGroup,
    /// All groups that get past their initial state commit along one log.
    NothingIsLost,
    /// A replica is only fenced if it was removed or rolled back, or lacks an older group's data.
    FencingIsJustified,
}

impl Invariant {
    pub(super) const ALL: [Invariant; 3] =
        [Invariant::OneLogPerGroup, Invariant::NothingIsLost, Invariant::FencingIsJustified];

    pub(super) fn property(self) -> Property<Identity> {
        let always = Property::<Identity>::always;
        match self {
            Invariant::OneLogPerGroup => always("OneLogPerGroup", |model, state| {
                !rollbacks_are_detected(model, state)
                    || conflicts(state).all(|(one, other)| one.group != other.group)
            }),
            Invariant::NothingIsLost => always("NothingIsLost", |model, state| {
                !(has_loss(state)
                    && rollbacks_are_detected(model, state)
                    && initial_members_remember(model, state))
            }),
            Invariant::FencingIsJustified => always("FencingIsJustified", |_, state| {
                state.disk.values().all(|dir| match dir.fenced {
                    Some(FenceReason::Removed) => was_removed(state, dir),
                    Some(FenceReason::RolledBack) => state.rolled_back.contains(&dir.id),
                    Some(FenceReason::Superseded) => lacks_older_data(state, dir),
                    Some(FenceReason::Off) | None => true,
                })
            }),
        }
    }
}

fn rollbacks_are_detected(model: &Identity, state: &State) -> bool {
    model.obeys(Rule::DetectedInTime, !state.undetected)
}

fn initial_members_remember(model: &Identity, state: &State) -> bool {
    let lists = || model.hosts.iter().map(|&at| model.list(state, at)).filter(|it| !it.is_empty());
    let overlap = lists().all(|one| lists().all(|other| !one.is_disjoint(&other)));
    let few_wipes = lists().all(|list| is_majority(&(&list - &state.wiped), &list));
    model.obeys(Rule::ListsOverlap, overlap) && model.obeys(Rule::FewWipes, few_wipes)
}

/// The pairs of committed logs of which neither extends the other.
fn conflicts(state: &State) -> impl Iterator<Item = (&Commit, &Commit)> {
    let committed = &state.committed;
    let pairs = committed.iter().flat_map(move |one| committed.iter().map(move |it| (one, it)));
    pairs
        .filter(|(one, other)| !one.log.starts_with(&other.log) && !other.log.starts_with(&one.log))
}

fn has_loss(state: &State) -> bool {
    conflicts(state).any(|(one, other)| one.log.len() > 1 && other.log.len() > 1)
}

fn latest(commit: &Commit) -> &Membership {
    &commit.log[commit.log.len() - 1].membership
}

fn was_removed(state: &State, dir: &ReplicaDir) -> bool {
    state.committed.iter().filter(|commit| commit.group == dir.group).any(|commit| {
        let is_member = commit.log.iter().map(|entry| entry.membership.has_member(dir.id));
        let has_left = is_member.skip_while(|is_member| !is_member).any(|is_member| !is_member);
        has_left && !latest(commit).has_voter(dir.id)
    })
}

fn lacks_older_data(state: &State, dir: &ReplicaDir) -> bool {
    let mut older = state.committed.iter().filter(|commit| commit.group < dir.group);
    older.any(|commit| !dir.log.starts_with(&commit.log))
}

/// What holds in some state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Situation {
    /// A second group has been bootstrapped or restored, and has committed an entry.
    SecondGroupCommits,
    /// A wiped or moved directory has become a voter in place of one of the first voters.
    NewcomerReplacesVoter,
    /// A replica has learned that it was removed.
    RemovalIsLearned,
    /// A replica that was rolled back has been exposed by a peer, and is fenced.
    RollbackIsCaught,
    /// A sole initial member has been superseded, after it had committed an entry.
    LoneBootstrapIsSuperseded,
    /// `recover` has taken a log that ends in a joint membership.
    RecoveredDuringChange,
    /// A limit: a rollback of which nobody knows has lost a committed entry.
    LossWithoutDetection,
    /// A limit: a rollback has lost a committed entry, because the peer that knew was out of reach.
    LossBeforeDetection,
    /// A limit: a response that has gone stale has bootstrapped a rival, although one initial
    /// member has kept the first group's entries.
    StaleResponseCreatesRival,
    /// A limit: a replica that was removed and added again is fenced all the same.
    ReaddedLearnerIsFenced,
}

impl Situation {
    pub(super) fn property(self) -> Property<Identity> {
        let sometimes = Property::<Identity>::sometimes;
        match self {
            Situation::SecondGroupCommits => sometimes("SecondGroupCommits", |_, state| {
                let has_entry = |commit: &Commit| commit.log.last().is_some_and(|it| it.term > 0);
                state.committed.iter().any(|commit| commit.group > 1 && has_entry(commit))
            }),
            Situation::NewcomerReplacesVoter => sometimes("NewcomerReplacesVoter", |_, state| {
                state.committed.iter().any(|commit| {
                    let (first, now) = (&commit.log[0].membership.voters, &latest(commit).voters);
                    !latest(commit).is_joint() && now != first && now.len() == first.len()
                })
            }),
            Situation::RemovalIsLearned => sometimes("RemovalIsLearned", |_, state| {
                fenced(state, FenceReason::Removed).count() > 0
            }),
            Situation::RollbackIsCaught => sometimes("RollbackIsCaught", |_, state| {
                fenced(state, FenceReason::RolledBack).count() > 0 && !state.undetected
            }),
            Situation::LoneBootstrapIsSuperseded => {
                sometimes("LoneBootstrapIsSuperseded", |_, state| {
                    fenced(state, FenceReason::Superseded).any(|dir| dir.log.len() > 1)
                })
            }
            Situation::RecoveredDuringChange => sometimes("RecoveredDuringChange", |_, state| {
                let mut pairs = state.committed.iter().flat_map(|commit| commit.log.windows(2));
                pairs.any(|pair| pair[0].membership.is_joint() && pair[1].term == 0)
            }),
            Situation::LossWithoutDetection => sometimes("LossWithoutDetection", |_, state| {
                has_loss(state) && state.disk.values().all(|dir| dir.mark == 0)
            }),
            Situation::LossBeforeDetection => sometimes("LossBeforeDetection", |_, state| {
                has_loss(state) && fenced(state, FenceReason::RolledBack).count() > 0
            }),
            Situation::StaleResponseCreatesRival => {
                sometimes("StaleResponseCreatesRival", |_, state| {
                    has_loss(state)
                        && state.disk.values().any(|it| it.group == 1 && it.log.len() > 1)
                })
            }
            Situation::ReaddedLearnerIsFenced => sometimes("ReaddedLearnerIsFenced", |_, state| {
                let is_member = |id| state.committed.iter().any(|it| latest(it).has_member(id));
                fenced(state, FenceReason::Removed).any(|dir| is_member(dir.id))
            }),
        }
    }
}

fn fenced(state: &State, reason: FenceReason) -> impl Iterator<Item = &ReplicaDir> {
    state.disk.values().filter(move |dir| dir.fenced == Some(reason))
}
