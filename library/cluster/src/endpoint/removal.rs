//! Tells a replica on the two traits that it has been removed.
//!
//! A replica cannot tell from its own log that it has been removed. Suppose that it is removed
//! while it is down, and added again later. On its way to the end of the log, it gets a committed
//! membership that lacks it, and has no way of knowing that more is to come. So the leader has to
//! tell the replica, which takes three packets:
//!
//! 1. When the leader stops writing to a replica, it sends a *notice.*
//! 2. The notice may have waited behind megabytes of entries, and the replica may be a member again
//!    by now. So the replica asks whether it is still removed.
//! 3. If so, the leader *confirms* the removal.
//!
//! A replica may miss those packets, or restart and forget them. So while it has no leader, its
//! introductions say so, and a leader that does not count it as a member sends another notice.

use little_raft::{Index, ReplicaID, Role, Status, Term};
use std::collections::BTreeSet;
use std::mem::{replace, take};

#[derive(Default)]
pub(super) struct Removals {
    /// The replicas that we wrote to as of the previous status, if we led.
    peers: BTreeSet<ReplicaID>,
    /// The highest commit index in any append that we have got.
    leader_commit: Index,
    is_removed: bool,
}

impl Removals {
    pub(super) fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// A leader only writes to its members.
    pub(super) fn on_append(&mut self, commit: Index) {
        self.leader_commit = self.leader_commit.max(commit);
        self.is_removed = false;
    }

    /// The confirmation is out of date if an append with a later commit index has overtaken it.
    pub(super) fn on_confirmation(&mut self, commit: Index) {
        self.is_removed |= commit >= self.leader_commit;
    }

    /// Returns the replicas that have to get a notice.
    pub(super) fn on_status(&mut self, own_id: ReplicaID, status: &Status) -> BTreeSet<ReplicaID> {
        if let Role::Leader { peers, .. } = &status.role {
            if peers.keys().eq(&self.peers) {
                return BTreeSet::new();
            }
            let previous = replace(&mut self.peers, peers.keys().copied().collect());
            return &previous - &self.peers;
        }
        // A leader that has committed its own removal steps down, and has no successor yet.
        let previous = take(&mut self.peers);
        if previous.is_empty() || status.leader.is_some() || !shows_removal(status, own_id) {
            return BTreeSet::new();
        }
        self.is_removed = true;
        &previous - &status.membership.members()
    }
}

/// Whether the latest committed membership lacks this replica, and so do all later memberships.
pub(super) fn shows_removal(status: &Status, id: ReplicaID) -> bool {
    match &status.role {
        Role::Leader { peers, .. } => !peers.contains_key(&id),
        _ => !status.is_changing && !status.membership.members().contains(&id),
    }
}

/// Whether we should tell replica `id` that it was removed, after it has reported having no leader
/// in `term`. We only do that if we lead in `term` or later, because a follower or a deposed leader
/// may not have heard yet that the replica was added.
pub(super) fn owes_notice(status: &Status, id: ReplicaID, term: Term) -> bool {
    let is_leader = matches!(status.role, Role::Leader { .. });
    is_leader && status.term >= term && !status.is_changing && shows_removal(status, id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_only_counts_until_a_leader_writes_again() {
        let mut removals = Removals::default();
        removals.on_append(8);
        removals.on_confirmation(7);
        assert!(!removals.is_removed());
        removals.on_confirmation(8);
        assert!(removals.is_removed());
        removals.on_append(8);
        assert!(!removals.is_removed());
    }
}
