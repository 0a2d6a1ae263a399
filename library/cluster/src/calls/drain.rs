//! What a replica does before a clean stop, so that callers don't notice it: it finishes its open
//! calls, and then hands the leadership over (thesis §3.10).
//!
//! [`drain`] runs on the thread that asks for the stop, for a `Handle` and for the two traits alike.

use super::handover::{Handover, HandoverStep, READY_TIMEOUT_FRACTION};
use little_raft::{Index, ReplicaID, Role, Status};
use little_raft_system as system;
use std::time::{Duration, Instant};

/// A handover takes a few milliseconds, so we should not be much slower to notice it.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A replica that has begun to refuse new calls.
pub(crate) trait Draining {
    /// The core's latest status, or `None` if the core is not running.
    fn status(&self) -> Option<Status>;

    fn has_open_calls(&self) -> bool;

    /// Fails the open calls that are certain to have had no effect.
    fn refuse_waiting_calls(&self);

    /// As for [`KeepsUp`](super::handover::KeepsUp).
    fn keeps_up(&self, voter: ReplicaID, index: Index) -> bool;

    /// Asks the core to begin a transfer, which it may refuse.
    fn hand_over(&self, successor: ReplicaID);
}

/// How much of the time for a whole stop goes to [`drain`]. Saving the state may take long, so it gets
/// the larger part.
pub(crate) fn share_of_stop(stop_timeout: Duration) -> Duration {
    stop_timeout / 8 * 3
}

/// Returns when the replica may stop, and at the latest after `timeout`. `election` is its longest election timeout.
pub(crate) fn drain(replica: &dyn Draining, timeout: Duration, election: Duration) {
    let began = system::now();
    let third = timeout / 3;
    // A long queue gets half of the time for the calls, so that what we have sent can still finish.
    if !wait_for_calls(replica, began + third) {
        replica.refuse_waiting_calls();
        wait_for_calls(replica, began + 2 * third);
    }
    let Some(before) = replica.status().filter(|it| matches!(it.role, Role::Leader { .. })) else {
        return;
    };
    let deadline = began + timeout;
    let mut now = system::now();
    // Whichever voter we settle for needs some of the time too.
    let ready_timeout =
        (election / READY_TIMEOUT_FRACTION).min(deadline.saturating_duration_since(now) / 2);
    let mut handover = Handover::new(&before, ready_timeout, now);
    let mut attempted_at = now;
    while now < deadline.min(attempted_at + election + ready_timeout) {
        let Some(status) = replica.status() else { return };
        // We stay until we have applied the successor's first entry. That may need our vote, it settles
        // all that we have proposed, and after a restart, we can be read without a quorum.
        let is_replaced = status.leader.is_some() && status.leader != before.leader;
        if is_replaced && !status.is_changing && status.applied > before.commit {
            return;
        }
        handover.on_status(&status, now);
        let keeps_up = |id, index| replica.keeps_up(id, index);
        match handover.step_down(&status.membership, &status, &keeps_up) {
            HandoverStep::Wait => {}
            HandoverStep::Transfer(successor) => {
                replica.hand_over(successor);
                attempted_at = now;
            }
            HandoverStep::GiveUp => return,
        }
        system::thread::sleep(POLL_INTERVAL);
        now = system::now();
    }
}

/// Returns whether the open calls have ended before the deadline, and while the core was running.
fn wait_for_calls(replica: &dyn Draining, deadline: Instant) -> bool {
    while replica.status().is_some() {
        if !replica.has_open_calls() {
            return true;
        }
        if system::now() >= deadline {
            break;
        }
        system::thread::sleep(POLL_INTERVAL);
    }
    false
}
