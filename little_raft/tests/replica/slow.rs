//! What happens when the user's methods are slow.

use crate::support::*;

#[test]
fn heartbeats_leave_between_slow_transitions() {
    let replica = Running::leader();
    replica.user().event = Some(("apply_transition", Event::Sleep(HEARTBEAT)));
    replica.user().pending.extend((1..=40).map(Write));
    let before = replica.user().iterations.get();
    replica.notify_transition.send(()).unwrap();
    replica.wait_until("all numbers", |user| user.written.len() == 41);
    let iterations = replica.user().iterations.get() - before;
    assert!(
        iterations >= 30,
        "{iterations} iterations for 40 transitions, each as long as a heartbeat timeout"
    );
}
