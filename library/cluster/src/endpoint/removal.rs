//! Tells a replica on the two traits that it has been removed.
//!
//! A replica cannot tell that from its own log. Suppose that it is removed while it is down, and added
//! again later. On its way to the end of the log, it gets a committed membership that lacks it, and
//! has no way of knowing that more is to come. So only a leader says who has been removed, once, when
//! the change is committed.

use little_raft::{Index, Membership, ReplicaID, Role, Status};
use std::collections::BTreeSet;
use std::mem::replace;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Removals {
    /// The latest membership that we have seen committed.
    committed: Arc<Membership>,
    /// Whether we led at the previous status. A leader may commit its own removal and step down in
    /// one iteration.
    has_led: bool,
    /// The highest commit index in any append that we have got.
    leader_commit: Index,
    /// The commit index of the leader that has told us that we are removed.
    removed_at: Option<Index>,
}

impl Removals {
    pub(super) fn is_removed(&self) -> bool {
        self.removed_at.is_some()
    }

    pub(super) fn on_append(&mut self, commit: Index) {
        self.leader_commit = self.leader_commit.max(commit);
    }

    /// If a leader has written to us since, the news was delayed, and we may be a member again.
    pub(super) fn on_removal(&mut self, commit: Index) {
        if commit >= self.leader_commit {
            self.removed_at = Some(commit);
        }
    }

    /// Returns the other replicas that we have to tell of their removal.
    pub(super) fn on_status(&mut self, own_id: ReplicaID, status: &Status) -> BTreeSet<ReplicaID> {
        let is_back =
            |at: &mut Index| status.commit >= *at && status.membership.members().contains(&own_id);
        self.removed_at.take_if(is_back);

        let leads = matches!(status.role, Role::Leader { .. });
        let has_led = replace(&mut self.has_led, leads);
        if status.is_changing || self.committed == status.membership {
            return BTreeSet::new();
        }
        let previous = replace(&mut self.committed, status.membership.clone());
        // A leader that another one has deposed may have got this membership from its successor.
        let has_committed_it = leads || (has_led && status.leader.is_none());
        if !has_committed_it {
            return BTreeSet::new();
        }
        let mut removed = &previous.members() - &status.membership.members();
        if removed.remove(&own_id) {
            self.removed_at = Some(status.commit);
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn news_that_a_later_append_has_overtaken_is_ignored() {
        let mut removals = Removals::default();
        removals.on_append(8);
        removals.on_removal(7);
        assert!(!removals.is_removed());
        removals.on_removal(8);
        assert!(removals.is_removed());
    }
}
