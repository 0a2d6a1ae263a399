//! What endpoints tell each other about their replicas, beyond what the core sends.
//!
//! A [`Report`] follows the envelope of each `AppendResponse` and of each introduction. So a leader's
//! news of a follower is as fresh as that follower's latest answer, and every member hears from every
//! other about twice a second. Release 0.4 ignores these bytes, and sends none.

use crate::util::rollout::{Sighting, find_laggard};
use little_raft::{Index, Membership, ReplicaID, Term};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// How a replica was doing at the end of its latest iteration.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// As in [`Endpoint::with_release`](super::Endpoint::with_release).
    pub(super) release: u32,
    pub(super) applied: Index,
    /// Whether the replica has applied all that it knows to be committed, and is not stopping.
    pub(super) keeps_up: bool,
    /// The replica's term, if it has been a member and now has no leader. Such a replica may have
    /// been [removed](super::removal) without hearing of it, so the leader checks.
    pub(super) leaderless_in: Option<Term>,
    /// Whether the replica may be a [spare](crate::calls::spares).
    pub(super) is_idle: bool,
}

/// The latest report of each member, unless the network has told us since that the member is down.
#[derive(Default)]
pub(super) struct Reports {
    latest: BTreeMap<ReplicaID, Heard>,
}

struct Heard {
    /// `None` if the member runs release 0.4.
    report: Option<Report>,
    /// Since when the member has reported its current release without being down in between.
    since: Instant,
    at: Instant,
}

fn release_in(report: Option<Report>) -> Option<u32> {
    report.map(|report| report.release)
}

impl Reports {
    pub(super) fn record(&mut self, from: ReplicaID, report: Option<Report>, now: Instant) {
        let earlier = self.latest.get(&from);
        let unchanged = earlier.filter(|it| release_in(it.report) == release_in(report));
        let since = unchanged.map_or(now, |earlier| earlier.since);
        self.latest.insert(from, Heard { report, since, at: now });
    }

    pub(super) fn on_down(&mut self, id: ReplicaID) {
        self.latest.remove(&id);
    }

    pub(super) fn on_members(&mut self, members: &Membership) {
        let is_member = |id| {
            [&members.voters, &members.outgoing, &members.learners]
                .iter()
                .any(|it| it.contains(&id))
        };
        self.latest.retain(|id, _| is_member(*id));
    }

    pub(super) fn is_down(&self, id: ReplicaID) -> bool {
        !self.latest.contains_key(&id)
    }

    pub(super) fn sends_reports(&self, id: ReplicaID) -> bool {
        self.latest.get(&id).is_some_and(|heard| heard.report.is_some())
    }

    /// Whether a member has no backlog, and has applied the log up to `index`. A member on release
    /// 0.4 sends no reports. We assume that it keeps up, so that we can hand over to it during a
    /// rollout.
    pub(super) fn keeps_up(&self, id: ReplicaID, index: Index) -> bool {
        let Some(heard) = self.latest.get(&id) else { return false };
        heard.report.is_none_or(|report| report.keeps_up && report.applied >= index)
    }

    pub(super) fn release_of(&self, id: ReplicaID) -> Option<Sighting<u32>> {
        let heard = self.latest.get(&id)?;
        Some(Sighting {
            claim: release_in(heard.report).unwrap_or(0),
            heard: heard.since..=heard.at,
        })
    }

    /// Whether all these `peers` have run release 0.5 at the same time, after which none may be
    /// rolled back. `was_so` is the previous result. Once the result is true, it stays true while a
    /// member is down, and only turns false if we hear from a member on release 0.4.
    pub(super) fn have_upgraded(&self, peers: &BTreeSet<ReplicaID>, was_so: bool) -> bool {
        if was_so {
            return self.latest.values().all(|heard| heard.report.is_some());
        }
        let sightings = Vec::from_iter(peers.iter().map(|id| {
            let sighting = |it: &Heard| Sighting { claim: it.report, heard: it.since..=it.at };
            (id, self.latest.get(id).map(sighting))
        }));
        find_laggard(&sightings, None, Option::is_some).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_without_reports_can_take_over_until_it_is_down_and_has_release_0() {
        let now = Instant::now();
        let mut reports = Reports::default();
        reports.record(2, None, now);
        assert!(reports.keeps_up(2, 100) && !reports.sends_reports(2));
        assert_eq!(reports.release_of(2).map(|it| it.claim), Some(0));
        reports.on_down(2);
        assert!(!reports.keeps_up(2, 0));
    }

    #[test]
    fn peers_have_only_upgraded_once_they_have_sent_reports_at_the_same_time() {
        let began = Instant::now();
        let at = |second| began + std::time::Duration::from_secs(second);
        let peers = BTreeSet::from([2, 3]);
        let mut reports = Reports::default();
        reports.record(3, None, at(0));
        reports.record(2, Some(Report::default()), at(1));
        assert!(!reports.have_upgraded(&peers, false));
        // Replica 2 may have been stopped for a rollback by now.
        reports.record(3, Some(Report::default()), at(2));
        assert!(!reports.have_upgraded(&peers, false));
        reports.record(2, Some(Report::default()), at(3));
        assert!(reports.have_upgraded(&peers, false));
        reports.on_down(2);
        assert!(reports.have_upgraded(&peers, true));
        reports.record(2, None, at(4));
        assert!(!reports.have_upgraded(&peers, true));
    }
}
