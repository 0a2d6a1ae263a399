//! Decides whether all members have upgraded. `wait_for_release` asks here, and so do the products
//! that are built on [`Handle::have_upgraded`](crate::Handle::have_upgraded).
//!
//! It is not enough that each member has reported the new release at some time. Suppose that A is
//! upgraded, and then stopped for a rollback, just before B is upgraded. The latest reports of both
//! name the new release, but A comes back with the old one. So we must have heard from each member
//! since the latest start of any other, which shows that their processes have run at the same time.
//!
//! The library applies the same rule to its own release, in [`Gate`], before it writes a format
//! that release 0.4 cannot read.

use little_raft::ReplicaID;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Instant;

/// What we know about the latest process of a member.
pub(crate) struct Sighting<T> {
    /// What the process has said about its release.
    pub(crate) claim: T,
    /// When we first and last heard from the process, which has run for all that time.
    pub(crate) heard: RangeInclusive<Instant>,
}

/// Returns a member that may still run an earlier release, or `None` if they have all upgraded. A
/// member that we have not heard from after `since` counts as not upgraded, because it may be in
/// the middle of a rollback.
pub(crate) fn find_laggard<M, T>(
    members: &[(M, Option<Sighting<T>>)], since: Option<Instant>, is_upgraded: impl Fn(&T) -> bool,
) -> Option<&M> {
    let mut upgraded = Vec::new();
    for (member, sighting) in members {
        match sighting {
            Some(Sighting { claim, heard }) if Some(*heard.end()) > since && is_upgraded(claim) => {
                upgraded.push((member, heard));
            }
            _ => return Some(member),
        }
    }
    let latest_start = upgraded.iter().map(|(_, heard)| heard.start()).max()?;
    let unconfirmed = upgraded.iter().find(|(_, heard)| heard.end() < latest_start);
    unconfirmed.map(|(member, _)| *member)
}

/// How far the group's upgrade from release 0.4 to 0.5 has got, as far as this replica knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Rollout {
    /// A member ran 0.4 when it last answered the leader.
    Mixed,
    /// No member is known to run 0.4, but one that is silent might.
    #[default]
    Unconfirmed,
    /// All members have run 0.5 at the same time, so none of them may go back.
    Complete,
}

/// Tracks this replica's [`Rollout`]. The gate is *open* once that is `Complete`, and we may then
/// write the formats of release 0.5. Leader and followers send their `Rollout` with each append and
/// each response. Release 0.4 sends none, which is how we recognize it.
#[derive(Default)]
pub(crate) struct Gate {
    pub(crate) rollout: Rollout,
    /// The followers that have answered us, each with the run of its process that answered last.
    followers: BTreeMap<ReplicaID, Follower>,
}

struct Follower {
    incarnation: Option<usize>,
    is_upgraded: bool,
    heard: RangeInclusive<Instant>,
}

impl Gate {
    pub(crate) fn new(is_open: bool) -> Gate {
        let rollout = if is_open { Rollout::Complete } else { Rollout::Unconfirmed };
        Gate { rollout, followers: BTreeMap::new() }
    }

    pub(crate) fn on_leader(&mut self, said: Option<Rollout>) {
        self.followers.clear();
        // Stay at `Complete` if the leader only says `Unconfirmed`. It may have been down when the
        // rollout completed.
        if self.rollout != Rollout::Complete || said != Some(Rollout::Unconfirmed) {
            self.rollout = said.unwrap_or(Rollout::Mixed);
        }
    }

    pub(crate) fn on_follower(
        &mut self, id: ReplicaID, incarnation: Option<usize>, said: Option<Rollout>, now: Instant,
    ) {
        match said {
            None => self.rollout = Rollout::Mixed,
            Some(Rollout::Complete) if self.rollout != Rollout::Mixed => {
                self.rollout = Rollout::Complete;
            }
            Some(_) => {}
        }
        if self.rollout == Rollout::Complete {
            return;
        }
        let known = self.followers.get(&id).filter(|known| known.incarnation == incarnation);
        let heard = known.map_or(now, |known| *known.heard.start())..=now;
        self.followers.insert(id, Follower { incarnation, is_upgraded: said.is_some(), heard });
    }

    /// While we lead these `followers`, decides whether they have all upgraded.
    pub(crate) fn check(&mut self, followers: &BTreeSet<ReplicaID>) {
        self.followers.retain(|id, _| followers.contains(id));
        let sighting = |id| {
            let Follower { is_upgraded, heard, .. } = self.followers.get(id)?;
            Some(Sighting { claim: *is_upgraded, heard: heard.clone() })
        };
        let sightings = Vec::from_iter(followers.iter().map(|id| (id, sighting(id))));
        self.rollout = if self.followers.values().any(|follower| !follower.is_upgraded) {
            Rollout::Mixed
        } else if find_laggard(&sightings, None, |is_upgraded| *is_upgraded).is_some() {
            Rollout::Unconfirmed
        } else {
            Rollout::Complete
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn all_members_must_have_run_the_new_release_lately_and_at_the_same_time() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let seen = |claim, first, last| Some(Sighting { claim, heard: at(first)..=at(last) });
        for (case, other, laggard) in [
            ("upgraded", seen(2, 0, 6), None),
            ("never heard of", None, Some("other")),
            ("on the old release", seen(1, 0, 9), Some("other")),
            ("silent for too long", seen(2, 0, 2), Some("other")),
            ("silent since before the other one started", seen(2, 0, 4), Some("other")),
        ] {
            let members = [("new", seen(2, 5, 9)), ("other", other)];
            let found = find_laggard(&members, Some(at(3)), |release| *release >= 2);
            assert_eq!(found.copied(), laggard, "{case}");
        }
        let silent = [("only", seen(2, 0, 2))];
        assert_eq!(find_laggard(&silent, Some(at(3)), |_| true), Some(&"only"));
    }

    #[test]
    fn the_gate_opens_once_all_followers_have_answered_with_the_new_release() {
        use Rollout::{Complete, Mixed, Unconfirmed};
        let mut now = Instant::now();
        let mut gate = Gate::default();
        for (id, incarnation, said, expected) in [
            (2, 1, Some(Unconfirmed), Unconfirmed),
            (3, 1, None, Mixed),
            // 2 may have been stopped for a rollback before 3 was upgraded.
            (3, 2, Some(Unconfirmed), Unconfirmed),
            (2, 1, Some(Unconfirmed), Complete),
        ] {
            now += Duration::from_secs(1);
            gate.on_follower(id, Some(incarnation), said, now);
            gate.check(&[2, 3].into());
            assert_eq!(gate.rollout, expected);
        }
        gate.on_leader(Some(Unconfirmed));
        assert_eq!(gate.rollout, Complete);
        gate.on_leader(None);
        assert_eq!(gate.rollout, Mixed);
    }
}
