//! The log lines that tell what has happened to a group. The replicas of a `Host` and of an `Endpoint`
//! share them, so that an operator can search both logs for the same words.

use crate::util::subjects::{LEADER, MEMBERS, SNAPSHOTS};
use little_raft::{Index, Membership, ReplicaID, Status, Term};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

/// Remembers what we have logged, so that each change gets one line.
///
/// In all methods, `name` is what the line begins with, and `describe` returns what the operator calls
/// a replica: its address on a `Host`, and its ID on an `Endpoint`.
#[derive(Default)]
pub(crate) struct Announcements {
    /// The term of the latest leader that we have heard from.
    term: Option<Term>,
    /// The latest membership that we know to be committed.
    membership: Arc<Membership>,
}

impl Announcements {
    /// Logs the leader of `term`, once. Returns true if the leader is new, and we knew an earlier
    /// one.
    pub(crate) fn on_leader<N: Display>(
        &mut self, name: &str, own_id: ReplicaID, leader: ReplicaID, term: Term,
        describe: impl Fn(ReplicaID) -> N,
    ) -> bool {
        let previous = self.term.replace(term);
        if previous == Some(term) {
            return false;
        }
        // If we won the election ourselves, the core has already logged that.
        if leader != own_id {
            log::info!(target: LEADER, "{name} follows {} in term {term}", describe(leader));
        }
        previous.is_some()
    }

    /// Logs the members once a change is committed.
    pub(crate) fn on_members<N: Display + Ord>(
        &mut self, name: &str, status: &Status, describe: impl Fn(ReplicaID) -> N,
    ) {
        if status.is_changing || status.membership == self.membership {
            return;
        }
        self.membership = status.membership.clone();
        let list = |ids: &BTreeSet<ReplicaID>| {
            let mut names = Vec::from_iter(ids.iter().map(|id| describe(*id)));
            names.sort();
            Vec::from_iter(names.iter().map(N::to_string)).join(", ")
        };
        let voters = list(&status.membership.voters);
        let learners = match list(&status.membership.learners) {
            none if none.is_empty() => "no learners".into(),
            learners => format!("the learners {learners}"),
        };
        log::info!(target: MEMBERS, "{name} has the voters {voters}, and {learners}");
    }
}

/// Logs that a replica has replaced its state with the leader's snapshot.
pub(crate) fn announce_snapshot(name: &str, index: Index) {
    log::info!(target: SNAPSHOTS, "{name} installed a snapshot up to index {index}");
}
