//! Compares the changes that operators have asked for with those that the log has.
//!
//! A leader can answer before we have seen the end of its iteration, so we only judge when the run
//! is over.

use crate::checks::history::{DEFINITE, DONE};
use crate::checks::logs::{self, CommittedMembership, Logs};
use crate::checks::replicas::{self, machine_of};
use crate::os::scheduler::{MachineID, NEVER, Time, check, now};
use crate::scenario::{GroupID, scenario};
use little_raft::{Membership, ReplicaID, Term};
use little_raft_cluster::Error;
use little_raft_cluster::config::Joining;
use std::cell::RefCell;
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub(crate) enum Change {
    Add(MachineID),
    AddLearner(MachineID),
    Demote(MachineID),
    Remove(MachineID),
    Set { voters: BTreeSet<MachineID>, learners: BTreeSet<MachineID> },
    Transfer(MachineID),
}

#[derive(Debug)]
struct Call {
    group: GroupID,
    change: Change,
    began_at: Time,
    /// The position of the latest committed membership, and the latest committed term, back then.
    first_membership: usize,
    first_term: Term,
    ended_at: Time,
    result: Result<(), Error>,
}

thread_local! {
    static CALLS: RefCell<Vec<Call>> = RefCell::default();
}

/// Records the call that `make` makes. That returns `None` if its process dies meanwhile.
pub(crate) fn record(
    group: GroupID, change: &Change, make: impl FnOnce() -> Option<Result<(), Error>>,
) {
    let call = logs::with(group, |logs| Call {
        group,
        change: change.clone(),
        began_at: now(),
        first_membership: logs.memberships.len().saturating_sub(1),
        first_term: logs.last_committed().term,
        ended_at: NEVER,
        result: Err(Error::OutcomeUnknown),
    });
    let position = CALLS.with_borrow(Vec::len);
    CALLS.with_borrow_mut(|calls| calls.push(call));
    if let Some(result) = make() {
        CALLS.with_borrow_mut(|calls| {
            calls[position].ended_at = now();
            calls[position].result = result;
        });
    }
}

pub(crate) fn judge(group: GroupID) {
    let calls: Vec<Call> =
        CALLS.with_borrow_mut(|calls| calls.extract_if(.., |it| it.group == group).collect());
    logs::with(group, |logs| {
        for call in calls.iter().filter(|call| call.result.is_ok()) {
            check!(call.was_fulfilled(logs), DONE, "this had not happened: {call:?}");
        }
        for (before, after) in logs.memberships.iter().zip(logs.memberships.iter().skip(1)) {
            let CommittedMembership { membership, latest, .. } = after;
            let is_second_step = membership.outgoing.is_empty();
            let is_explained = calls.iter().any(|call| call.explains(&before.membership, after));
            let is_fine =
                is_second_step || is_explained || is_joining(group, &before.membership, membership);
            check!(is_fine, DEFINITE, "no open call wanted {membership:?} at {latest:?}");
        }
    });
}

impl Call {
    fn was_fulfilled(&self, logs: &Logs) -> bool {
        let mut meanwhile = logs.memberships[self.first_membership..]
            .iter()
            .filter(|it| it.earliest <= self.ended_at && it.membership.outgoing.is_empty())
            .map(|it| &it.membership);
        let is_on = |machine, ids: &BTreeSet<ReplicaID>| self.machines(ids).contains(machine);
        match &self.change {
            Change::Add(machine) => meanwhile.any(|it| is_on(machine, &it.voters)),
            Change::AddLearner(machine) => meanwhile.any(|it| is_on(machine, &it.members())),
            Change::Demote(machine) => meanwhile.any(|it| !is_on(machine, &it.voters)),
            Change::Remove(machine) => meanwhile.any(|it| !is_on(machine, &it.members())),
            Change::Set { voters, learners } => {
                meanwhile.any(|it| self.is_set(it, voters, learners))
            }
            Change::Transfer(machine) => {
                logs.leaders.range(self.first_term..).any(|(_, it)| it.machine == *machine)
            }
        }
    }

    fn machines(&self, ids: &BTreeSet<ReplicaID>) -> BTreeSet<MachineID> {
        ids.iter().filter_map(|id| machine_of(self.group, *id)).collect()
    }

    fn is_set(
        &self, membership: &Membership, voters: &BTreeSet<MachineID>,
        learners: &BTreeSet<MachineID>,
    ) -> bool {
        self.machines(&membership.voters) == *voters
            && self.machines(&membership.learners) == learners - voters
    }

    /// Whether this call may have begun a change from one membership to the other.
    fn explains(&self, before: &Membership, after: &CommittedMembership) -> bool {
        let is_refused = self.result.as_ref().is_err_and(Error::is_definite);
        let is_over = (is_refused || self.result.is_ok()) && self.ended_at < after.earliest;
        if is_over || self.began_at > after.latest {
            return false;
        }
        let after = &after.membership;
        let step = Step::between(self.group, before, after);
        let has_newcomer = |machine| {
            step.is_some_and(|it| {
                machine_of(self.group, it.newcomer).is_none_or(|it| it == machine)
            })
        };
        let is_promotion = step.is_some_and(|step| step.is_promotion);
        let drops_learners_of = |machine: &MachineID| {
            let mut dropped = before.learners.difference(&after.learners);
            let is_there =
                |id: &ReplicaID| machine_of(self.group, *id).is_none_or(|it| it == *machine);
            after.voters == before.voters
                && after.learners.is_subset(&before.learners)
                && dropped.all(is_there)
        };
        match &self.change {
            Change::Add(machine) | Change::AddLearner(machine) if drops_learners_of(machine) => {
                true
            }
            // A call that fails may still have added a learner.
            Change::Add(machine) if !is_promotion => has_newcomer(*machine),
            _ if is_refused => false,
            Change::Add(machine) => has_newcomer(*machine),
            Change::AddLearner(machine) => has_newcomer(*machine) && !is_promotion,
            Change::Demote(machine) => {
                let is_other = |id: &ReplicaID| machine_of(self.group, *id) != Some(*machine);
                after.voters == before.voters.iter().copied().filter(is_other).collect()
                    && after.learners == &before.members() - &after.voters
            }
            Change::Remove(machine) => {
                // A learner that has never loaded its log may have been on any machine.
                let is_right = |id: &ReplicaID| match machine_of(self.group, *id) {
                    Some(its_machine) => (its_machine != *machine) == after.learners.contains(id),
                    None => true,
                };
                let is_other = |id: &ReplicaID| machine_of(self.group, *id) != Some(*machine);
                after.voters == before.voters.iter().copied().filter(is_other).collect()
                    && after.learners.is_subset(&before.learners)
                    && before.learners.iter().all(is_right)
            }
            Change::Set { voters, learners } => self.is_set(after, voters, learners),
            Change::Transfer(_) => false,
        }
    }
}

/// Whether a replica may have asked for this change itself.
fn is_joining(group: GroupID, before: &Membership, after: &Membership) -> bool {
    let Some(step) = Step::between(group, before, after) else {
        return scenario().config.joining == Joining::Replacing
            && drops_predecessors(group, before, after);
    };
    let is_ours =
        machine_of(group, step.newcomer).is_none_or(|it| scenario().machines().contains(&it));
    match scenario().config.joining {
        Joining::Never => false,
        Joining::AsNewMember => {
            is_ours && (&after.voters | &after.learners).is_superset(&before.members())
        }
        _ => is_ours,
    }
}

/// Whether a change only drops learners whose place another member has taken. That member is a
/// learner itself if its predecessor was demoted while it was joining.
fn drops_predecessors(group: GroupID, before: &Membership, after: &Membership) -> bool {
    let members = &after.voters | &after.learners;
    let is_succeeded = |id: &ReplicaID| {
        replicas::with(group, |it| members.iter().any(|member| it.is_successor(*member, *id)))
    };
    after.voters == before.voters
        && after.learners.is_subset(&before.learners)
        && before.learners.difference(&after.learners).all(is_succeeded)
}

/// A change that makes one replica a learner or a voter, and only drops those that it succeeds.
#[derive(Clone, Copy)]
struct Step {
    newcomer: ReplicaID,
    is_promotion: bool,
}

impl Step {
    fn between(group: GroupID, before: &Membership, after: &Membership) -> Option<Step> {
        let promoted = Vec::from_iter(&after.voters - &before.voters);
        let added = Vec::from_iter(&after.learners - &before.learners);
        let step = match (&promoted[..], &added[..]) {
            (&[newcomer], []) if before.learners.contains(&newcomer) => {
                Step { newcomer, is_promotion: true }
            }
            ([], &[newcomer]) if after.voters == before.voters => {
                Step { newcomer, is_promotion: false }
            }
            _ => return None,
        };
        let mut dropped = (&before.members() - &(&after.voters | &after.learners)).into_iter();
        let is_succeeded = |id| replicas::with(group, |it| it.is_successor(step.newcomer, id));
        dropped.all(is_succeeded).then_some(step)
    }
}
