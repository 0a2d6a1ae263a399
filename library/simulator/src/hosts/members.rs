//! Compares the changes that operators have asked for with those that the log has.
//!
//! A leader can answer before we have seen the end of its iteration, so we only judge when the run
//! is over.

use super::history::{DEFINITE, DONE};
use super::logs::{self, CommittedMembership, Logs};
use super::os::scheduler::{NEVER, Time, check, now};
use super::scenario::GroupID;
use little_raft::{Membership, ReplicaID, Term};
use little_raft_cluster::Error;
use std::cell::RefCell;
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub(super) enum Change {
    Add(ReplicaID),
    Remove(ReplicaID),
    Set { voters: BTreeSet<ReplicaID>, learners: BTreeSet<ReplicaID> },
    Transfer(ReplicaID),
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
pub(super) fn record(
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

pub(super) fn judge(group: GroupID) {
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
            let is_fine = is_second_step || is_explained;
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
        match &self.change {
            Change::Add(id) => meanwhile.any(|it| it.voters.contains(id)),
            Change::Remove(id) => meanwhile.any(|it| !it.members().contains(id)),
            Change::Set { voters, learners } => {
                meanwhile.any(|it| it.voters == *voters && it.learners == learners - voters)
            }
            Change::Transfer(id) => logs.leaders.range(self.first_term..).any(|(_, it)| it == id),
        }
    }

    /// Whether this call may have begun a change from one membership to the other.
    fn explains(&self, before: &Membership, after: &CommittedMembership) -> bool {
        let is_refused = self.result.as_ref().is_err_and(Error::is_definite);
        let is_over = (is_refused || self.result.is_ok()) && self.ended_at < after.earliest;
        if is_over || self.began_at > after.latest {
            return false;
        }
        let mut wanted = before.clone();
        match &self.change {
            // A call that fails may still have added a learner.
            Change::Add(id) if !before.members().contains(id) => {
                wanted.learners.insert(*id);
            }
            _ if is_refused => return false,
            Change::Add(id) => {
                wanted.learners.remove(id);
                wanted.voters.insert(*id);
            }
            Change::Remove(id) => {
                wanted.learners.remove(id);
                wanted.voters.remove(id);
            }
            Change::Set { voters, learners } => {
                wanted.voters = voters.clone();
                wanted.learners = learners - voters;
            }
            Change::Transfer(_) => return false,
        }
        wanted.voters == after.membership.voters && wanted.learners == after.membership.learners
    }
}
