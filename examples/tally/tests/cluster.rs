use little_raft::ReplicaID;
use little_raft_cluster::Error;
use little_raft_cluster::endpoint::{Attempt, Callers};
use little_raft_cluster::testing::ReplicaCluster;
use std::sync::Arc;
use std::time::Duration;
use tally::{Answer, Counter, Data, Request};

type Cluster = ReplicaCluster<Counter, Attempt<Request>, Arc<Data>>;

/// Three replicas with an open session. Their limits are low, so that our tests reach them.
fn start() -> Cluster {
    let new_counter = |_id| Counter {
        data: Arc::default(),
        callers: Callers::with_limits(Duration::from_secs(10), 10_000),
    };
    let cluster = Cluster::start_with_callers(
        3,
        new_counter,
        |counter| &counter.callers,
        |_id, replica| replica.with_snapshots(2),
    );
    write(&cluster, 1, Request::OpenSession);
    cluster
}

fn callers(cluster: &Cluster, id: ReplicaID) -> Callers<Request, Answer> {
    cluster.with(id, |counter| counter.callers.clone())
}

/// Repeats a request at one replica until it is answered.
fn write(cluster: &Cluster, id: ReplicaID, request: Request) -> Answer {
    cluster.wait_for("an answer", || callers(cluster, id).submit(request.clone()).wait().ok())
}

fn read(cluster: &Cluster, id: ReplicaID) -> i64 {
    cluster.wait_for("a read", || callers(cluster, id).read_barrier().wait().ok());
    cluster.with(id, |counter| counter.data.sum)
}

/// A request in the first session.
fn add(sequence: u64, amount: i64) -> Request {
    Request::Add { session: 1, sequence, amount }
}

#[test]
fn followers_take_calls_and_the_sum_survives_the_loss_of_the_leader() {
    let mut cluster = start();
    let leader = cluster.wait_for_leader();
    let followers = Vec::from_iter(cluster.ids().into_iter().filter(|id| *id != leader));
    assert_eq!(write(&cluster, followers[0], add(1, 40)), Answer::Sum(40));
    assert_eq!(read(&cluster, followers[1]), 40);
    cluster.crash(leader);
    assert_eq!(write(&cluster, followers[1], add(2, 2)), Answer::Sum(42));
    assert_eq!(read(&cluster, followers[0]), 42);
}

#[test]
fn a_retry_gets_the_first_answer_even_after_a_restart_from_snapshots() {
    let mut cluster = start();
    write(&cluster, 2, Request::OpenSession);
    assert_eq!(write(&cluster, 1, add(1, 40)), Answer::Sum(40));
    write(&cluster, 2, Request::Add { session: 2, sequence: 1, amount: 2 });

    for id in cluster.ids() {
        cluster.restart(id);
    }
    assert_eq!(write(&cluster, 3, add(1, 40)), Answer::Sum(40));
    cluster.wait_for_all("the sum", |counter| counter.data.sum == 42);
}

#[test]
fn a_leader_that_is_cut_off_answers_no_read() {
    let cluster = start();
    let old_leader = cluster.wait_for_leader();
    cluster.isolate(old_leader);
    let late_read = callers(&cluster, old_leader).read_barrier();
    let new_leader = cluster.wait_for_leader();
    assert_eq!(write(&cluster, new_leader, add(1, 42)), Answer::Sum(42));

    assert_eq!(late_read.wait(), Err(Error::Timeout));
    assert_eq!(cluster.with(old_leader, |counter| counter.data.sum), 0);
    cluster.heal();
    assert_eq!(read(&cluster, old_leader), 42);
}

#[test]
fn a_new_member_takes_the_place_of_an_old_one() {
    let mut cluster = start();
    cluster.crash(3);
    for sequence in 1..=20 {
        write(&cluster, 1, add(sequence, 2));
    }
    cluster.change_members(&[1, 2, 4], &[]);
    cluster.crash(1);
    assert_eq!(write(&cluster, 4, add(21, 2)), Answer::Sum(42));
    cluster.wait_for_all("the sum", |counter| counter.data.sum == 42);
}

#[test]
fn a_flood_is_refused_and_callers_hear_when_their_replica_stops() {
    let mut cluster = start();
    // While we hold the state machine, the replica cannot work the queue off.
    let mut answers = cluster
        .with(1, |counter| Vec::from_iter((0..1_000).map(|_| counter.callers.submit(add(1, 42)))));
    assert_eq!(answers.pop().unwrap().wait(), Err(Error::Busy));
    assert_eq!(write(&cluster, 1, add(1, 42)), Answer::Sum(42));

    let counter = cluster.crash(1);
    assert_eq!(counter.callers.submit(add(2, 1)).wait(), Err(Error::Stopped));
    assert_eq!(counter.callers.read_barrier().wait(), Err(Error::Stopped));
}
