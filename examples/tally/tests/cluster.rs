use little_raft_cluster::testing::ReplicaCluster;
use tally::{Answer, Counter, NOOP, Request};

/// A request in the first session.
fn add(sequence: u64, amount: i64) -> Request {
    Request::Add { session: 1, sequence, amount }
}

#[test]
fn the_sum_survives_the_loss_of_the_leader() {
    let mut cluster = ReplicaCluster::start(3, NOOP, |_id| Counter::default());
    cluster.call(|counter| counter.submit(Request::OpenSession));
    assert_eq!(cluster.call(|counter| counter.submit(add(1, 40))), Answer::Sum(40));
    cluster.crash(cluster.wait_for_leader());
    assert_eq!(cluster.call(|counter| counter.submit(add(2, 2))), Answer::Sum(42));
}

#[test]
fn a_retry_gets_the_first_answer_even_after_a_restart_from_snapshots() {
    let new_counter = |_id| Counter::default();
    let mut cluster =
        ReplicaCluster::start_with(3, NOOP, new_counter, |_id, replica| replica.with_snapshots(2));
    cluster.call(|counter| counter.submit(Request::OpenSession));
    cluster.call(|counter| counter.submit(Request::OpenSession));
    assert_eq!(cluster.call(|counter| counter.submit(add(1, 40))), Answer::Sum(40));
    cluster.call(|counter| counter.submit(Request::Add { session: 2, sequence: 1, amount: 2 }));

    for id in cluster.ids() {
        cluster.restart(id);
    }
    assert_eq!(cluster.call(|counter| counter.submit(add(1, 40))), Answer::Sum(40));
    cluster.wait_for_all("the sum", |counter| counter.data.sum == 42);
}

#[test]
fn a_leader_that_is_cut_off_answers_no_read() {
    let cluster = ReplicaCluster::start(3, NOOP, |_id| Counter::default());
    cluster.call(|counter| counter.submit(Request::OpenSession));
    let old_leader = cluster.wait_for_leader();
    cluster.isolate(old_leader);
    let late_read = cluster.with(old_leader, Counter::read);
    cluster.call(|counter| counter.submit(add(1, 42)));

    assert_eq!(cluster.wait_for_answer(&late_read), None);
    assert_eq!(cluster.with(old_leader, |counter| counter.data.sum), 0);
    assert_eq!(cluster.call(Counter::read), Answer::Sum(42));
    cluster.heal();
    cluster.wait_for_all("the sum", |counter| counter.data.sum == 42);
}

#[test]
fn a_new_member_takes_the_place_of_an_old_one() {
    let new_counter = |_id| Counter::default();
    let mut cluster =
        ReplicaCluster::start_with(3, NOOP, new_counter, |_id, replica| replica.with_snapshots(2));
    cluster.crash(3);
    cluster.call(|counter| counter.submit(Request::OpenSession));
    for sequence in 1..=20 {
        cluster.call(|counter| counter.submit(add(sequence, 2)));
    }
    cluster.change_members(&[1, 2, 4], &[]);
    cluster.crash(1);
    assert_eq!(cluster.call(|counter| counter.submit(add(21, 2))), Answer::Sum(42));
    cluster.wait_for_all("the sum", |counter| counter.data.sum == 42);
}

#[test]
fn a_flood_is_refused_and_callers_hear_when_their_replica_stops() {
    let mut cluster = ReplicaCluster::start(3, NOOP, |_id| Counter::default());
    cluster.call(|counter| counter.submit(Request::OpenSession));
    let flood =
        |counter: &mut Counter| Vec::from_iter((0..5_000).map(|_| counter.submit(add(1, 42))));
    let answers = cluster.with(cluster.wait_for_leader(), flood);
    assert_eq!(cluster.wait_for_answer(&answers[4_999]), Some(Answer::Busy));
    for answer in &answers {
        cluster.wait_for_answer(answer);
    }
    assert_eq!(cluster.call(|counter| counter.submit(add(1, 42))), Answer::Sum(42));

    let mut counter = cluster.crash(1);
    let early = counter.read();
    counter.stop();
    for answer in [early, counter.read()] {
        assert_eq!(cluster.wait_for_answer(&answer), None);
    }
}
