//! What a replica does before a clean stop, so that callers don't notice it: it finishes its open
//! calls, and then hands the leadership over (thesis §3.10).
//!
//! [`depart`] runs on the thread that asks for the stop, for a `Handle` and for the two traits alike.
//! It takes at most three eighths of the time for the stop, and leaves the rest for saving the state.

use little_raft::{ReplicaID, Role, Status};
use little_raft_system as system;
use std::time::{Duration, Instant};

/// A handover takes a few milliseconds, so we should not be much slower to notice it.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A replica that has begun to refuse new calls.
pub(crate) trait Departing {
    /// The core's latest status, or `None` if the core is not running.
    fn status(&self) -> Option<Status>;

    fn has_open_calls(&self) -> bool;

    /// Fails the open calls that are certain to have had no effect.
    fn refuse_waiting_calls(&self);

    /// Whether a voter's store keeps up, as far as we know.
    fn is_ready(&self, voter: ReplicaID) -> bool;

    /// Asks the core to begin a transfer, which it may refuse.
    fn hand_over(&self, successor: ReplicaID);
}

/// Returns when the replica may stop. `election` is its longest election timeout.
pub(crate) fn depart(replica: &dyn Departing, stop_timeout: Duration, election: Duration) {
    let began = system::now();
    let eighth = stop_timeout / 8;
    // A long queue gets half of the time for the calls, so that what we have sent can still finish.
    if wait_for(replica, began + eighth, |_| (!replica.has_open_calls()).then_some(())).is_none() {
        replica.refuse_waiting_calls();
        wait_for(replica, began + 2 * eighth, |_| (!replica.has_open_calls()).then_some(()));
    }
    let Some(before) = replica.status().filter(|it| matches!(it.role, Role::Leader { .. })) else {
        return;
    };
    let within = |time: Duration| (system::now() + time).min(began + 3 * eighth);
    // A quarter of the longest election timeout usually has two heartbeats.
    let choose = |status: &Status| successor(&before, status, |id| replica.is_ready(id));
    let Some(successor) = wait_for(replica, within(election / 4), choose) else { return };
    // We stay until we have applied the successor's first entry. That may need our vote, it settles all
    // that we have proposed, and after a restart, we can be read without a quorum.
    wait_for(replica, within(election), |status| {
        if let Role::Leader { transferee: None, .. } = status.role {
            replica.hand_over(successor);
        }
        let is_replaced = status.leader.is_some() && status.leader != before.leader;
        (is_replaced && !status.is_changing && status.applied > before.commit).then_some(())
    });
}

/// The best of the voters that have answered since `before`, once they are a quorum without us. With
/// fewer, no leader could commit anything after our stop, so a handover would be of no use.
fn successor(
    before: &Status, now: &Status, is_ready: impl Fn(ReplicaID) -> bool,
) -> Option<ReplicaID> {
    let (Role::Leader { peers: earlier, .. }, Role::Leader { peers, .. }) =
        (&before.role, &now.role)
    else {
        return None;
    };
    let has_answered = |id| {
        peers.get(&id).zip(earlier.get(&id)).is_some_and(|(now, then)| now.acked_at > then.acked_at)
    };
    if !now.membership.reached_by_quorum(has_answered) {
        return None;
    }
    let candidates = now.membership.voters.iter().copied().filter(|id| has_answered(*id));
    candidates.max_by_key(|id| (is_ready(*id), peers[id].matched))
}

/// Returns the first result of `find`, unless the deadline passes or the core stops before then.
fn wait_for<V>(
    replica: &dyn Departing, deadline: Instant, find: impl Fn(&Status) -> Option<V>,
) -> Option<V> {
    loop {
        let found = find(&replica.status()?);
        if found.is_some() || system::now() >= deadline {
            return found;
        }
        system::thread::sleep(POLL_INTERVAL);
    }
}
