//! Linearizable reads, at the leader.

use crate::support::*;
use little_raft::ReadState::*;

#[test]
fn a_leader_answers_when_its_state_has_everything_from_before() {
    let cluster = start_cluster(3, 0);
    let mut ready = 0;
    for (count, written) in (1..=20).zip((1..).filter(|number| write(&cluster, *number))) {
        let leader = cluster.wait_for_leader();
        cluster.with(leader, |user| user.pending_reads.push(written));
        let answer =
            cluster.wait_for("an answer", || cluster.with(leader, |user| user.answers.pop()));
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
    let cluster = start_cluster(3, 0);
    let old = cluster.wait_for_leader();
    cluster.isolate(old);
    let mut last = 0;
    cluster.wait_until("another leader", || {
        last += 1;
        cluster.with(old, |user| user.pending_reads.push(last));
        cluster.leader().is_some()
    });
    cluster.wait_until("all answers", || cluster.with(old, |user| user.answers.len() == last));
    let answers = cluster.with(old, |user| user.answers.clone());
    assert!(answers.iter().all(|answer| answer.state == Abandoned), "{answers:?}");
}
