//! Linearizable reads, at the leader.

use crate::support::*;
use little_raft::ReadState::*;

#[test]
fn a_leader_answers_when_its_state_has_everything_from_before() {
    let cluster = start_cluster(3, 0);
    let mut ready = 0;
    for written in 1..=20 {
        cluster.propose(Write(written)).unwrap();
        let leader = cluster.replica(cluster.wait_for_leader().unwrap());
        leader.enqueue(|user| user.pending_reads.push(written)).unwrap();
        wait_until("an answer", || leader.read_stale(|user| user.answer_to(written).is_some()));
        let answer = leader.read_stale(|user| user.answers.last().cloned()).unwrap();
        if answer.state == Ready {
            ready += 1;
            // The no-op is there as well.
            assert!(answer.length > written, "it misses a number: {answer:?}");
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
    let cluster = start_cluster(3, 0);
    let old = cluster.replica(cluster.wait_for_leader().unwrap());
    cluster.partition([old.id()]);
    let mut last = 0;
    wait_until("another leader", || {
        last += 1;
        old.enqueue(|user| user.pending_reads.push(last)).unwrap();
        cluster.leader().is_some()
    });
    wait_until("all answers", || old.read_stale(|user| user.answers.len() == last));
    let answers = old.read_stale(|user| user.answers.clone());
    assert!(answers.iter().all(|answer| answer.state == Abandoned), "{answers:?}");
}
