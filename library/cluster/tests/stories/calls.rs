//! Writes, reads and subscriptions, at any replica.

use crate::support::*;
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Config, Error, Handle, State};
use little_raft_simulator::linearizability::{Call, Linearizability, Model, check};
use serde::{Deserialize, Serialize};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

fn follower_of<S: State>(cluster: &TestCluster<S>) -> &Handle<S> {
    cluster.replica(cluster.wait_for_leader().unwrap() % 3 + 1)
}

/// A cluster that takes no snapshots, so that no replica loses track of its commands.
fn without_snapshots(mut config: Config) -> TestCluster<Sum> {
    config.snapshot_bytes = usize::MAX;
    TestCluster::start(config, Sum::default())
}

#[test]
fn every_replica_takes_writes_and_reads_from_its_very_start() {
    let cluster = without_snapshots(Config::for_tests(3));
    for (count, replica) in (1..).zip(cluster.running()) {
        assert_eq!(replica.submit(1).wait(), Ok(count));
        for reader in cluster.running() {
            assert_eq!(reader.read(|sum| sum.value).wait(), Ok(count));
        }
    }
}

#[test]
fn commands_in_flight_are_applied_once_and_in_order_on_a_bad_network_with_changing_leaders() {
    let cluster = without_snapshots(Config::for_tests(3));
    cluster.network().set_unreliable(true);
    let mut calls = Vec::new();
    for round in 0..6 {
        calls.extend((0..200).map(|_| cluster.replica(1).submit(1)));
        let _ = cluster.replica(2).transfer_leadership(&(round % 3 + 1).to_string()).wait();
    }
    for (count, call) in (1..).zip(calls) {
        assert_eq!(call.wait(), Ok(count));
    }
    assert_eq!(cluster.wait_until_converged(|sum| sum.value), Ok(1200));
}

#[test]
fn a_command_that_a_new_leader_replaces_is_sent_again() {
    let cluster = without_snapshots(Config::for_tests(3));
    assert_eq!(cluster.submit(1), Ok(1));
    let old = cluster.at_leader().unwrap();
    cluster.partition([old.id()]);
    let call = old.submit(20);
    assert_eq!(cluster.submit(300), Ok(301));
    cluster.heal();
    assert_eq!(call.wait(), Ok(321));
}

#[test]
fn a_partitioned_replica_answers_no_read_until_it_is_back() {
    let cluster = TestCluster::of(Sum::default(), 3);
    let old = cluster.at_leader().unwrap();
    cluster.partition([old.id()]);
    assert_eq!(cluster.submit(5), Ok(5));
    let mut read = old.read(|sum| sum.value);
    // By the time that it steps down, the old leader has had every chance to answer by itself.
    wait_until("the end of the old leadership", || old.health().leader.is_none());
    assert_eq!(Pin::new(&mut read).poll(&mut Context::from_waker(Waker::noop())), Poll::Pending);
    cluster.heal();
    assert_eq!(read.wait(), Ok(5));
}

#[test]
fn a_snapshot_that_may_contain_a_command_leaves_its_outcome_unknown() {
    let mut config = calm(3);
    // Otherwise the follower would catch up with old entries instead of a snapshot.
    config.catch_up_bytes = 0;
    let cluster = TestCluster::start(config, Sum::default());
    let leader = cluster.at_leader().unwrap();
    let follower = follower_of(&cluster);
    follower.read(|_| ()).wait().unwrap();
    cluster.network().cut(leader.id(), follower.id());
    let call = follower.submit(100);
    wait_until("the command", || leader.read_stale(|sum| sum.value) == Ok(100));
    for _ in 0..3 {
        cluster.submit(0).unwrap();
        leader.snapshot().wait().unwrap();
    }
    cluster.heal();
    assert_eq!(call.wait(), Err(Error::OutcomeUnknown));
    assert_eq!(cluster.wait_until_converged(|sum| sum.value), Ok(100));
}

#[test]
fn calls_are_futures_that_any_executor_can_run() {
    let cluster = without_snapshots(Config::for_tests(3));
    let follower = follower_of(&cluster);
    let task = async {
        let mut subscription = follower.subscribe();
        let before = subscription.changed().await?;
        follower.submit(7).await?;
        while subscription.changed().await?.applied == before.applied {}
        follower.read(|sum| sum.value).await
    };
    let mut task: std::pin::Pin<&mut (dyn Future<Output = _> + Send)> = pin!(task);
    let (signal, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(Signal(signal)));
    let result = loop {
        match task.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => break result,
            Poll::Pending => woken.recv_timeout(DEADLINE).unwrap(),
        }
    };
    assert_eq!(result, Ok(7));
}

#[test]
fn a_subscriber_hears_of_a_new_leader_and_of_the_end() {
    let mut cluster = TestCluster::of(Sum::default(), 3);
    let old = cluster.wait_for_leader().unwrap();
    let id = old % 3 + 1;
    let mut subscription = cluster.replica(id).subscribe();
    cluster.crash(old);
    while subscription.changed().wait().unwrap().leader.is_none_or(|leader| leader == old) {}
    cluster.crash(id);
    assert_eq!(subscription.changed().wait(), Err(Error::Stopped));
}

#[test]
fn a_full_queue_refuses_calls_and_loses_none_of_the_others() {
    let mut config = Config::for_tests(3);
    config.max_pending_bytes = 1000;
    let cluster = without_snapshots(config);
    let replica = cluster.replica(1);
    cluster.partition([1]);
    let mut writes = Vec::from_iter((0..100).map(|_| replica.submit(1)));
    let mut reads = Vec::from_iter((0..100).map(|_| replica.read(|_| ())));
    assert_eq!(writes.pop().unwrap().wait(), Err(Error::Busy));
    assert_eq!(reads.pop().unwrap().wait(), Err(Error::Busy));
    let essential = replica.submit_essential(0);
    cluster.heal();
    essential.wait().unwrap();
    let accepted = writes.into_iter().filter_map(|write| write.wait().ok()).count();
    assert!(accepted > 0);
    // Until these are answered, their queue has no room for another read.
    let answered = reads.into_iter().filter_map(|read| read.wait().ok()).count();
    assert!(answered > 0);
    assert_eq!(cluster.read(|sum| sum.value), Ok(accepted as i64));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Ignorer;

#[derive(Serialize, Deserialize)]
enum Awkward {
    Fine,
    Deep(Box<Awkward>),
    Forgetful(#[serde(skip_deserializing)] u8, u8),
}

impl State for Ignorer {
    type Command = Awkward;
    type Outcome = ();

    fn apply(&mut self, _: Awkward) {}
}

#[test]
fn a_command_that_cannot_be_read_back_is_refused_and_the_replica_carries_on() {
    let cluster = TestCluster::of(Ignorer, 3);
    let deep = |levels| (0..levels).fold(Awkward::Fine, |inner, _| Awkward::Deep(inner.into()));
    assert!(matches!(cluster.submit(Awkward::Forgetful(1, 2)), Err(Error::Invalid(_))));
    assert!(matches!(cluster.submit(deep(129)), Err(Error::Invalid(_))));
    assert_eq!(cluster.submit(deep(128)), Ok(()));
    cluster.wait_until_converged(|_| ()).unwrap();
}

/// The sum, as the linearizability checker sees it.
struct Counter;

struct Operation {
    added: i64,
    /// The sum afterwards, if we know it.
    seen: Option<i64>,
}

impl Model for Counter {
    type State = i64;
    type Operation = Operation;

    fn initial(&self) -> i64 {
        0
    }

    fn apply(&self, sum: &i64, operation: &Operation) -> Option<i64> {
        Some(sum + operation.added).filter(|sum| operation.seen.is_none_or(|seen| seen == *sum))
    }
}

/// Alternates reads and writes. We give up at the first failure, so that a partition does not take
/// long.
fn run_client(replica: &Handle<Sum>, clock: &AtomicU64) -> Vec<Call<Operation>> {
    let mut history = Vec::new();
    for added in [1, 0].repeat(6) {
        let invoked = clock.fetch_add(1, SeqCst);
        let result = match added {
            0 => replica.read(|sum| sum.value).wait(),
            _ => replica.submit(added).wait(),
        };
        if result.as_ref().is_err_and(Error::is_definite) {
            break;
        }
        let seen = result.ok();
        let returned = seen.map(|_| clock.fetch_add(1, SeqCst));
        history.push(Call { operation: Operation { added, seen }, invoked, returned });
        if seen.is_none() {
            break;
        }
    }
    history
}

#[test]
fn calls_at_all_replicas_are_linearizable_under_partitions_and_restarts() {
    let mut config = Config::for_tests(3);
    config.call_timeout = Duration::from_secs(1);
    let mut cluster = TestCluster::start(config, Sum::default());
    cluster.network().set_unreliable(true);
    let clock = &AtomicU64::new(0);
    let mut history: Vec<Call<Operation>> = Vec::new();
    let mut round = 0;
    wait_until("enough calls", || {
        round += 1;
        let victim = round % 3 + 1;
        thread::scope(|scope| {
            let run = |replica| scope.spawn(move || run_client(replica, clock));
            let clients = Vec::from_iter(cluster.running().chain(cluster.running()).map(run));
            cluster.network().cut(victim, victim % 3 + 1);
            if round % 2 == 0 {
                cluster.partition([victim]);
            }
            history.extend(clients.into_iter().flat_map(|client| client.join().unwrap()));
        });
        cluster.heal();
        cluster.restart(victim % 3 + 1);
        round >= 4 && history.iter().filter(|call| call.returned.is_some()).count() >= 150
    });
    assert_eq!(check(&Counter, &history, 100_000_000), Linearizability::Linearizable);
}

#[test]
fn only_the_leader_stamps_an_entry_and_no_caller_gets_the_outcome_of_a_stamp() {
    let cluster = TestCluster::start(calm(2), Sum::default());
    cluster.replica(1).stamp_entries(|| 100);
    cluster.replica(2).stamp_entries(|| 10_000);
    make_leader(cluster.replica(1));
    assert_eq!(cluster.replica(2).submit(1).wait(), Ok(101));
    assert_eq!(cluster.replica(1).submit(1).wait(), Ok(202));
    // The entries of an election have no commands, and so get no stamp.
    make_leader(cluster.replica(2));
    assert_eq!(cluster.replica(1).submit(1).wait(), Ok(10_203));
}

#[test]
fn slow_commands_that_are_packed_together_cause_no_election_and_are_answered_one_by_one() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Slow {
        count: usize,
    }

    impl little_raft_cluster::State for Slow {
        type Command = ();
        type Outcome = usize;

        fn apply(&mut self, (): ()) -> usize {
            std::thread::sleep(std::time::Duration::from_millis(150));
            self.count += 1;
            self.count
        }
    }

    let disks = Disks::new(3, 0).calm();
    let replicas = [1, 2, 3].map(|id| disks.try_start(id, Slow::default()).unwrap());
    make_leader(&replicas[0]);
    let term = replicas[0].status().unwrap().term;
    let calls = Vec::from_iter((1..=32).map(|count| (count, replicas[0].submit(()))));
    for (count, call) in calls {
        assert_eq!(call.wait(), Ok(count));
        if count == 8 {
            assert!(replicas[0].read_stale(|slow| slow.count).unwrap() < 32);
        }
    }
    for replica in &replicas {
        assert_eq!(insist(|| replica.read(|slow| slow.count).wait()), 32);
        assert_eq!(replica.status().unwrap().term, term);
    }
}
