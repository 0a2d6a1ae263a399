//! How a leader counts its open proposals.

use crate::support::*;
use little_raft::{Body, LogId, Message, Replica};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

/// The follower is slow to respond, and the clients send one transition at a time.
#[test]
fn a_leader_is_full_exactly_while_too_many_proposals_are_open() {
    const LIMIT: usize = 20_000;
    let user: Arc<Mutex<User>> = Arc::default();
    let mut replica =
        Replica::new(1, vec![2], user.clone(), user.clone(), Write(NOOP), HEARTBEAT, ELECTION)
            .with_snapshots(LIMIT);
    let alarm = AtomicBool::new(false);
    let receive = |replica: &mut TestReplica, term, body| {
        lock(&user).inbox.push(Message::new(2, 1, term, body));
        replica.iterate(true, || false, &alarm).unwrap();
    };
    let propose = |replica: &mut TestReplica, number| {
        assert!(!replica.is_full(), "no room for {number}");
        lock(&user).pending.push(Write(number));
        replica.iterate(false, || true, &alarm).unwrap();
    };
    replica.raft.now = DEADLINE;
    replica.iterate(false, || false, &alarm).unwrap();
    receive(&mut replica, 0, Body::Vote { pre_vote: true });
    receive(&mut replica, 1, Body::Vote { pre_vote: false });

    for number in 1..=LIMIT {
        propose(&mut replica, number);
    }
    assert!(replica.is_full());

    // Applying the first proposal, which follows the no-op, makes room for exactly one more.
    let last = LogId { term: 1, index: 2 };
    let response = Body::AppendResponse { success: true, last, commit: 0, sent_at: DEADLINE };
    receive(&mut replica, 1, response);
    propose(&mut replica, LIMIT + 1);
    assert!(replica.is_full());

    // Another leader replaces all the others.
    let mut conflict = append(2, 0, &[LIMIT + 2], 3);
    if let Body::Append { prev, .. } = &mut conflict {
        *prev = last;
    }
    receive(&mut replica, 2, conflict);
    assert!(!replica.is_full());
}
