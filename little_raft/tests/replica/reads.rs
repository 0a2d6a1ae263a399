//! Linearizable reads, at the leader.

use crate::support::*;
use crate::threads::Threads;
use little_raft::ReadState::*;

#[test]
fn a_leader_answers_when_its_state_has_everything_from_before() {
    let cluster = Threads::start(3, 0);
    let mut ready = 0;
    for (count, written) in (1..=20).zip((1..).filter(|number| cluster.write(*number))) {
        let leader = &cluster.replicas[cluster.wait_for_leader()];
        leader.enqueue(|user| user.pending_reads.push(written));
        wait_until("an answer", || leader.user().answer_to(written).is_some());
        let answer = leader.user().answers.last().cloned().unwrap();
        if answer.state == Ready {
            ready += 1;
            // The no-op is there as well.
            assert!(answer.length > count, "it misses a number: {answer:?}");
        }
    }
    assert!(ready > 0);
}

#[test]
fn a_follower_abandons_a_read_at_once() {
    let replica = Running::follower();
    replica.read(7);
    replica.wait_until("an answer", |user| user.answer_to(7) == Some(Abandoned));
}

#[test]
fn a_partitioned_leader_answers_no_read() {
    let cluster = Threads::start(3, 0);
    let id = cluster.wait_for_leader();
    cluster.partition(id);
    let old = &cluster.replicas[id];
    let mut last = 0;
    wait_until("another leader", || {
        last += 1;
        old.enqueue(|user| user.pending_reads.push(last));
        cluster.leader().is_some()
    });
    wait_until("all answers", || old.user().answers.len() == last);
    let answers = old.user().answers.clone();
    assert!(answers.iter().all(|answer| answer.state == Abandoned), "{answers:?}");
}
