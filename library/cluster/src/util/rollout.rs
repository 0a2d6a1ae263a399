//! Decides whether all members have upgraded. `wait_for_release` asks here, and so do the products
//! that are built on [`Handle::have_upgraded`](crate::Handle::have_upgraded).
//!
//! It is not enough that each member has named the new release at some time. Suppose that A is
//! upgraded, and then stopped for a rollback, just before B is upgraded. The latest words of both
//! name the new release, but A comes back with the old one. So we must have heard from each member
//! since the latest start of any other, which shows that their processes have run at the same time.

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
/// member that has been silent `since` that time may be in the middle of a rollback.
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
}
