//! How we notice a directory that was replaced with an older copy of itself.
//!
//! Such a replica has forgotten entries that it acknowledged, and could help to elect a leader that
//! lacks them. It cannot tell by itself, so its peers have to remember for it.
//!
//! Each start of a replica is an *incarnation*, and its metadata lists all incarnations, each with
//! the length of the log at its end. A member's *high-water mark* says that in a certain
//! incarnation, it held the log up to a certain committed index. Committed entries are never
//! removed (§5.4), so its [history](crate::protocol::meta::IncarnationHistory) has to cover that
//! mark for all time. A copy's history does not, however long it has been running on its own:
//!
//! ```text
//!     1 ────── 2 ────── 3 ──●──     the original, and the mark that a peer has
//!              └─ 3' ────── 4' ──   a copy from the middle of incarnation 2
//! ```
//!
//! Every packet carries all high-water marks. So even a follower remembers another follower's, and
//! the copy is fenced by the first packet from a peer that remembers the original. But the copy's
//! own packets must not make that peer forget. So we only move a mark on to a new incarnation once
//! that incarnation has answered our discovery request, which shows that it has seen the old mark
//! and is still running.
//!
//! An incarnation only has a mark once it takes part in replication. Until then it has acknowledged
//! nothing, so if it is a copy that was started by mistake, the original may still come back.

use crate::protocol::meta::{HighWaterMark, HighWaterMarks, Incarnation};
use little_raft::{Index, ReplicaID, Role, Status};
use std::collections::BTreeMap;

/// What one replica remembers about all members, including itself.
pub(crate) struct RollbackDetector {
    own: ReplicaID,
    incarnation: Incarnation,
    marks: HighWaterMarks,
    /// The members that we have heard are in a new incarnation, each with that incarnation's
    /// number.
    unverified: BTreeMap<ReplicaID, usize>,
}

impl RollbackDetector {
    pub(crate) fn new(
        own: ReplicaID, incarnation: Incarnation, mut marks: HighWaterMarks,
    ) -> RollbackDetector {
        marks.remove(&own);
        RollbackDetector { own, incarnation, marks, unverified: BTreeMap::new() }
    }

    /// Gives this incarnation a high-water mark, before it sends or acknowledges any entries.
    pub(crate) fn on_replication(&mut self) {
        self.marks
            .entry(self.own)
            .or_insert(HighWaterMark { incarnation: self.incarnation, index: 0 });
    }

    pub(crate) fn marks(&self) -> &HighWaterMarks {
        &self.marks
    }

    /// The restarted members to which we have to send a discovery request.
    pub(crate) fn unverified(&self) -> impl Iterator<Item = ReplicaID> {
        self.unverified.keys().copied()
    }

    /// Merges in the high-water marks from a packet of our group.
    pub(crate) fn on_marks(&mut self, heard: &HighWaterMarks) {
        for (id, heard) in heard.iter().filter(|(id, _)| **id != self.own) {
            let known = self.marks.entry(*id).or_insert(*heard);
            if known.incarnation == heard.incarnation {
                known.index = known.index.max(heard.index);
            } else if known.incarnation.number <= heard.incarnation.number {
                let number = self.unverified.entry(*id).or_default();
                *number = heard.incarnation.number.max(*number);
            }
        }
    }

    /// Accepts a member's new incarnation, because it has answered our discovery request.
    pub(crate) fn on_verified(&mut self, id: ReplicaID, mark: HighWaterMark) {
        let number = mark.incarnation.number;
        if let Some(known) = self.marks.get_mut(&id).filter(|it| it.incarnation.number < number) {
            // The new incarnation passed the check against the old mark, so it still has the
            // entries up to that mark.
            *known = HighWaterMark { index: mark.index.max(known.index), ..mark };
        }
        if self.unverified.get(&id).is_some_and(|heard| *heard <= number) {
            self.unverified.remove(&id);
        }
    }

    /// Raises the high-water marks, and drops those of former members. Our own log must be durable.
    pub(crate) fn on_status(&mut self, status: &Status) {
        self.raise(self.own, status.commit);
        if let Role::Leader { peers, .. } = &status.role {
            for (id, peer) in peers {
                // Otherwise we would credit an earlier incarnation with what a later one holds.
                if !self.unverified.contains_key(id) {
                    self.raise(*id, peer.matched.min(status.commit));
                }
            }
        }
        let membership = &status.membership;
        let roles = [&membership.voters, &membership.outgoing, &membership.learners];
        let is_member = |id: &ReplicaID| roles.iter().any(|members| members.contains(id));
        self.marks.retain(|id, _| *id == self.own || is_member(id));
        self.unverified.retain(|id, _| is_member(id));
    }

    fn raise(&mut self, id: ReplicaID, index: Index) {
        if let Some(mark) = self.marks.get_mut(&id) {
            mark.index = index.max(mark.index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::meta::{IncarnationHistory, MAX_EARLIER};

    fn mark(number: usize, index: Index) -> HighWaterMark {
        HighWaterMark { incarnation: Incarnation { number, nonce: 7 }, index }
    }

    #[test]
    fn a_high_water_mark_stays_until_the_new_incarnation_has_answered() {
        let mut detector =
            RollbackDetector::new(1, Incarnation::default(), [(2, mark(1, 50))].into());
        detector.on_marks(&[(2, mark(4, 10))].into());
        assert_eq!(detector.marks()[&2], mark(1, 50));
        assert_eq!(Vec::from_iter(detector.unverified()), [2]);

        detector.on_verified(2, mark(4, 60));
        assert_eq!(detector.marks()[&2], mark(4, 60));
        assert_eq!(detector.unverified().count(), 0);
    }

    #[test]
    fn restarts_never_make_a_replica_look_like_a_copy() {
        let mut incarnations = IncarnationHistory::default();
        let mark = HighWaterMark { incarnation: incarnations.current(), index: 50 };
        for _ in 0..MAX_EARLIER + 10 {
            incarnations.restart(50);
            assert!(incarnations.covers(mark, 50));
        }
    }

    #[test]
    fn hundreds_of_restarts_do_not_hide_a_copy() {
        let mut original = IncarnationHistory::default();
        let mut copy = original.clone();
        let in_same_run = HighWaterMark { incarnation: original.current(), index: 50 };
        original.restart(50);
        let in_next_run = HighWaterMark { incarnation: original.current(), index: 50 };
        for last in 10..500 {
            copy.restart(last);
            assert!(!copy.covers(in_same_run, last));
            assert!(!copy.covers(in_next_run, last));
        }
    }
}
