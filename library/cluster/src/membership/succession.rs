//! How old machines find out that a restored group has replaced theirs.
//!
//! Two of three machines are down for a week, so the operator restores a backup on the third. Then
//! the two boot. They are a quorum, and would serve old data to clients that still have their
//! addresses. But at the address of their third member, they find a later, restored group. That is
//! their *successor*, and it makes their own group *obsolete*.
//!
//! A production group also finds a successor if one pod starts from a leftover backup, or if
//! staging gets the address of a dead member. The difference is that production was running when
//! the successor was created. So a group that has had a quorum ever since is *kept*, for good. An
//! operator can keep any other group.
//!
//! A member that has just started cannot know which of these two situations it is in. So an
//! obsolete replica is not fenced. It only refuses calls, and goes on with Raft. Every packet
//! carries what its sender knows, and one member that has kept the group is enough to keep it for
//! all.

use crate::protocol::meta::{Succession, Successor, unix_millis};
use little_raft::Membership;
use std::time::{Duration, Instant};

/// We count the quorum as lost after this many of the longest election timeouts without a leader.
/// That is longer than a failover, and shorter than it takes an operator to give up on a group.
const OUTAGE_IN_ELECTIONS: u32 = 10;

/// Knows since when our group has kept its quorum.
pub(super) struct QuorumTracker {
    shortest_outage: Duration,
    has_leader: bool,
    streak: Option<Streak>,
}

struct Streak {
    /// In milliseconds since 1970.
    since: u64,
    /// When we last had a leader.
    until: Instant,
}

impl QuorumTracker {
    pub(super) fn new(longest_election_timeout: Duration) -> QuorumTracker {
        let shortest_outage = longest_election_timeout * OUTAGE_IN_ELECTIONS;
        QuorumTracker { shortest_outage, has_leader: false, streak: None }
    }

    pub(super) fn since(&self) -> Option<u64> {
        let streak = self.streak.as_ref()?;
        self.has_leader.then_some(streak.since)
    }

    /// Ends the streak after a long outage. Call this before any other method, because our machine
    /// may have been suspended.
    pub(super) fn on_time(&mut self, now: Instant) {
        self.streak.take_if(|streak| now - streak.until > self.shortest_outage);
    }

    pub(super) fn on_status(&mut self, has_leader: bool, now: Instant) {
        self.on_time(now);
        self.has_leader = has_leader;
        if has_leader {
            let since = self.since().unwrap_or_else(unix_millis);
            self.streak = Some(Streak { since, until: now });
        }
    }

    /// Takes a peer's word for the time before our start, or a rolling restart would be an outage.
    pub(super) fn on_heard(&mut self, since: Option<u64>) {
        if let Some((streak, since)) = self.streak.as_mut().zip(since) {
            streak.since = streak.since.min(since);
        }
    }
}

impl Succession {
    pub(super) fn is_obsolete(self) -> bool {
        self.successor.map(|successor| successor.group) > self.kept_beside
    }

    pub(super) fn kept(self) -> Succession {
        let successor = self.successor.map(|successor| successor.group);
        Succession { kept_beside: self.kept_beside.max(successor), ..self }
    }

    /// Adds some news, and keeps the group if it has had a quorum all along.
    pub(super) fn merged(
        self, news: Succession, membership: &Membership, quorum_since: Option<u64>,
    ) -> Succession {
        // A replica that was off for long may call a former member, whose address is free for reuse.
        // Right after our start, we don't know the members yet.
        let is_at_member = |it: &Successor| membership.members().contains(&it.found_at);
        let known = self.successor.filter(|it| membership.voters.is_empty() || is_at_member(it));
        let successor = known.max(news.successor.filter(is_at_member));
        let merged = Succession { successor, kept_beside: self.kept_beside.max(news.kept_beside) };
        match successor.zip(quorum_since) {
            Some((successor, since)) if since < successor.group.created_at() => merged.kept(),
            _ => merged,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::meta::GroupID;

    #[test]
    fn a_restore_at_the_address_of_a_former_member_is_no_successor() {
        let successor = Some(Successor { group: GroupID::generate(true), found_at: 3 });
        let news = Succession { successor, kept_beside: None };
        let mut membership = Membership::default();
        membership.voters.extend([1, 2, 3]);
        let known = Succession::default().merged(news, &membership, None);
        assert!(known.is_obsolete());
        membership.voters.remove(&3);
        assert!(!known.merged(news, &membership, None).is_obsolete());
    }
}
