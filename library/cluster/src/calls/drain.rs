//! What a replica does before a clean stop, so that callers don't notice it: it finishes its open
//! calls, and then hands the leadership over (thesis §3.10).
//!
//! [`drain`] runs on the thread that asks for the stop. `Handle` and `Control` both use it.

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

    /// Whether `voter` applies its log without a backlog, and has applied the entry at `index` as
    /// far as we know.
    fn keeps_up(&self, voter: ReplicaID, index: Index) -> bool;

    /// Asks the core to begin a transfer, which it may refuse.
    fn hand_over(&self, successor: ReplicaID);
}

/// How much of `stop_timeout` goes to [`drain`]. The larger part is left for saving the state,
/// which may take long.
pub(crate) fn share_of_stop(stop_timeout: Duration) -> Duration {
    stop_timeout / 8 * 3
}

/// Lets the open calls finish, and hands the leadership over. Returns when the replica may stop,
/// and at the latest after `timeout`. `election` is the longest election timeout.
pub(crate) fn drain(replica: &dyn Draining, timeout: Duration, election: Duration) {
    let began = system::now();
    let third = timeout / 3;
    // The open calls get two thirds of `timeout`. If some are left after the first third, we fail
    // those that are still queued, so that the ones that we have sent can finish.
    if !wait_for_calls(replica, began + third) {
        replica.refuse_waiting_calls();
        wait_for_calls(replica, began + 2 * third);
    }
    let Some(before) = replica.status().filter(|it| matches!(it.role, Role::Leader { .. })) else {
        return;
    };
    let deadline = began + timeout;
    let mut now = system::now();
    // Spend at most half of the remaining time waiting for a ready voter, because the transfer
    // itself needs time too.
    let ready_timeout =
        (election / READY_TIMEOUT_FRACTION).min(deadline.saturating_duration_since(now) / 2);
    let mut handover = Handover::new(&before, ready_timeout, now);
    let mut attempted_at = now;
    while now < deadline.min(attempted_at + election + ready_timeout) {
        let Some(status) = replica.status() else { return };
        // We keep running until we have applied the successor's first entry, because the successor
        // may need us to commit it. Applying that entry also tells us the fate of all our
        // proposals, and lets us serve stale reads without a quorum after a restart.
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

/// Waits for the open calls to end. Returns false if the deadline passes or the core stops first.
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
