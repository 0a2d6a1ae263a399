//! Tests the promises of a handle and of a test cluster, over channels.

use crate::{Add, Sum, alone};
use little_raft::{LogUpdate, RejectionReason, Snapshot, Storage};
use little_raft::{StateMachine, StateMachineTransition, TransitionState};
use little_raft_cluster::{ChannelNetwork, Command, Config, Error, Handle};
use little_raft_cluster::{MemoryStorage, Plain, State, TestCluster};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use std::{io, thread};

type Sums = TestCluster<Plain<Sum>, Add, Sum>;

/// A cluster that keeps its leader until the test replaces it, however busy the machine is.
fn steady() -> (Sums, usize) {
    let mut config = Config::new(1..=3, 0);
    config.heartbeat_timeout = Duration::from_millis(50);
    config.election_timeout_range = (Duration::from_secs(2), Duration::from_secs(3));
    let cluster = TestCluster::start(config, |_| Plain::default(), Command::default());
    cluster.wait_until_converged(|_| ()).unwrap();
    let leader = cluster.wait_for_leader().unwrap();
    (cluster, leader)
}

#[test]
fn a_follower_names_the_leader_in_every_error() {
    let (cluster, leader) = steady();
    let follower = cluster.replica(leader % 3 + 1);
    let error = Error::NotLeader { leader: Some(leader) };
    assert_eq!(follower.submit(1), Err(error));
    assert_eq!(follower.read(|_| ()), Err(error));
    assert_eq!(follower.change_members([1], []), Err(error));
    assert_eq!(follower.transfer_leadership(1), Err(error));
    assert!(error.to_string().ends_with(&format!("ask replica {leader}")));
    assert_eq!(cluster.wait_until_converged(|sum| sum.value), Ok(0));
}

#[test]
fn a_rejected_request_reaches_its_caller_with_the_reason() {
    let (cluster, leader) = steady();
    let leader = cluster.replica(leader);
    let no_quorum = Err(Error::Rejected(RejectionReason::NoQuorum));
    assert_eq!(leader.change_members([1, 8, 9], []), no_quorum);
    assert_eq!(leader.change_members([], [1]), no_quorum);
    let invalid = Err(Error::Rejected(RejectionReason::InvalidTransferee));
    assert_eq!(leader.transfer_leadership(9), invalid);
    assert_eq!(leader.change_members(1..=3, [9]), Ok(()));
    assert_eq!(leader.status().unwrap().membership.learners, [9].into());
}

#[test]
fn each_of_many_callers_gets_the_state_right_after_its_own_transition() {
    let (cluster, leader) = steady();
    let leader = cluster.replica(leader);
    let add = || Vec::from_iter((0..50).map(|_| leader.submit_then(1, |sum| sum.value).unwrap()));
    let sums: BTreeSet<i64> = thread::scope(|scope| {
        let callers = [(); 8].map(|()| scope.spawn(add));
        callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
    });
    assert_eq!(sums, (1..=400).collect());
}

#[test]
fn each_of_many_callers_gets_the_outcome_of_its_own_command() {
    let (cluster, _) = steady();
    let add = || Vec::from_iter((0..50).map(|_| cluster.submit(1).unwrap()));
    let sums: BTreeSet<i64> = thread::scope(|scope| {
        let callers = [(); 8].map(|()| scope.spawn(add));
        callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
    });
    assert_eq!(sums, (1..=400).collect());
}

#[test]
fn a_new_member_gets_no_vote_before_it_has_caught_up() {
    let mut config = Config::for_tests(1);
    config.call_timeout = Duration::from_millis(300);
    let network = ChannelNetwork::default();
    let start = |id| -> crate::Replica {
        let storage = MemoryStorage::default();
        Handle::start(
            config.clone(),
            network.endpoint(id),
            storage,
            Plain::default(),
            Add::default(),
        )
        .unwrap()
    };
    let leader = start(1);
    crate::wait_until("a write", || leader.submit(1).is_ok());
    let _second = start(2);
    crate::wait_until("a second voter", || leader.add_voter(2).is_ok());
    // Two of three voters would be a quorum, so the core alone would let this one in.
    assert_eq!(leader.add_voter(3), Err(Error::Timeout));
    assert_eq!(leader.status().unwrap().membership.voters, [1, 2].into());
    let third = start(3);
    crate::wait_until("a third voter", || leader.add_voter(3).is_ok());
    assert_eq!(leader.status().unwrap().membership.voters, [1, 2, 3].into());
    assert!(third.status().unwrap().commit > 0);
}

#[test]
fn a_learner_that_is_removed_while_it_catches_up_is_not_promoted() {
    let (cluster, leader) = steady();
    let leader = cluster.replica(leader);
    thread::scope(|scope| {
        let adding = scope.spawn(|| leader.add_voter(9));
        leader.wait_for(|status| status.membership.learners.contains(&9)).unwrap();
        leader.remove_member(9).unwrap();
        assert_eq!(adding.join().unwrap(), Err(Error::Removed));
    });
    assert_eq!(leader.status().unwrap().membership.members(), [1, 2, 3].into());
}

#[test]
fn adding_a_voter_again_does_not_wait_for_it_to_catch_up() {
    let (mut cluster, leader) = steady();
    let down = leader % 3 + 1;
    cluster.crash(down);
    cluster.submit(1).unwrap();
    assert_eq!(cluster.replica(leader).add_voter(down), Ok(()));
}

#[test]
fn a_transfer_to_a_voter_that_is_down_says_what_is_going_on() {
    let (mut cluster, leader) = steady();
    let down = leader % 3 + 1;
    cluster.crash(down);
    let leader = cluster.replica(leader);
    thread::scope(|scope| {
        let transfer = scope.spawn(|| leader.transfer_leadership(down));
        let in_progress = Err(Error::Rejected(RejectionReason::TransferInProgress));
        crate::wait_until("a refusal", || leader.submit(0) == in_progress);
        assert_eq!(transfer.join().unwrap(), Err(Error::TransferFailed));
    });
}

#[test]
fn a_replica_that_was_removed_says_so() {
    let (cluster, leader) = steady();
    let removed = cluster.replica(leader);
    removed.remove_member(leader).unwrap();
    removed.wait_for(|status| status.leader.is_none()).unwrap();
    assert_eq!(removed.submit(1), Err(Error::NotMember));
}

#[test]
fn a_partitioned_leader_answers_no_read() {
    let cluster = TestCluster::of(Sum::default(), 3);
    let old = cluster.wait_for_leader().unwrap();
    cluster.partition([old]);
    assert_eq!(cluster.replica(old).read(|_| ()), Err(Error::NotLeader { leader: None }));
    assert_ne!(cluster.wait_for_leader().unwrap(), old);
}

#[test]
fn a_transition_that_a_new_leader_replaces_ends_as_overwritten() {
    let (cluster, old) = steady();
    cluster.partition([old]);
    thread::scope(|scope| {
        let caller = scope.spawn(|| cluster.replica(old).submit(100));
        cluster.submit(1).unwrap();
        cluster.heal();
        assert_eq!(caller.join().unwrap(), Err(Error::Overwritten));
    });
    assert_eq!(cluster.wait_until_converged(|sum| sum.value), Ok(1));
}

#[test]
fn a_crashed_leader_is_replaced_without_an_election_timeout() {
    // The timeouts are such that only the first election happens by itself before a call times out.
    let network = ChannelNetwork::default();
    let start = |id, election_timeout| {
        let mut config = Config::new(1..=3, 0);
        config.election_timeout_range = (election_timeout, 2 * election_timeout);
        let storage = MemoryStorage::default();
        let machine = Plain(Sum::default());
        Handle::start(config, network.endpoint(id), storage, machine, Command::default()).unwrap()
    };
    let followers = [2, 3].map(|id| start(id, Duration::from_secs(64)));
    let first = start(1, Duration::from_millis(200));
    let leader = first.wait_for(|status| status.commit > 0).unwrap().leader.unwrap();
    let mut replicas = Vec::from(followers);
    replicas.push(first);
    for replica in &replicas {
        replica.wait_for(|status| status.commit > 0).unwrap();
    }
    replicas.retain(|replica| replica.id() != leader);
    replicas[0].wait_for(|status| status.leader.is_some_and(|id| id != leader)).unwrap();
}

#[test]
fn callers_are_released_when_the_replica_stops() {
    let (cluster, leader) = steady();
    cluster.partition([leader]);
    let replica = cluster.replica(leader);
    thread::scope(|scope| {
        let writer = scope.spawn(|| replica.submit(1));
        let reader = scope.spawn(|| replica.read(|_| ()));
        replica.stop().unwrap();
        assert_eq!(writer.join().unwrap(), Err(Error::Stopped));
        assert_eq!(reader.join().unwrap(), Err(Error::Stopped));
    });
    assert_eq!(replica.change_members([1], []), Err(Error::Stopped));
    assert!(replica.status().is_none());
}

#[test]
fn a_panic_of_the_state_machine_stops_the_replica_and_is_reported() {
    let replica = alone(MemoryStorage::default()).unwrap();
    assert_eq!(replica.submit(13), Err(Error::Stopped));
    let error = replica.wait_until_stopped().unwrap_err().to_string();
    assert!(error.contains("panicked") && error.contains("panics at 13"), "{error}");
}

#[test]
fn a_storage_that_cannot_load_fails_the_start() {
    struct Corrupt;
    impl Storage<Add, Sum> for Corrupt {
        fn load(&mut self) -> io::Result<Option<LogUpdate<Add, Sum>>> {
            Err(io::ErrorKind::InvalidData.into())
        }

        fn persist(&mut self, _: LogUpdate<Add, Sum>) -> io::Result<()> {
            unreachable!("the replica has not started")
        }
    }
    assert_eq!(alone(Corrupt).unwrap_err().kind(), io::ErrorKind::InvalidData);
}

#[test]
fn without_a_quorum_calls_time_out() {
    let call_timeout = Duration::from_millis(200);
    let mut config = Config::new(1..=2, 0);
    config.call_timeout = call_timeout;
    let mut cluster: Sums = TestCluster::start(config, |_| Plain::default(), Command::default());
    cluster.crash(1);
    assert_eq!(cluster.submit(1), Err(Error::Timeout));
}

#[test]
fn a_condition_may_call_the_replica_that_it_waits_for() {
    let replica = alone(MemoryStorage::default()).unwrap();
    replica.wait_for(|_| replica.submit_then(1, |sum| sum.value) == Ok(3)).unwrap();
}

#[test]
fn the_leader_can_be_removed() {
    let (mut cluster, old) = steady();
    cluster.submit(5).unwrap();
    cluster.remove_member(old).unwrap();
    assert_eq!(cluster.wait_until_converged(|sum| sum.value), Ok(5));
    assert_eq!(cluster.running().count(), 2);
}

/// A hand-written state machine whose snapshots lose the state.
#[derive(Default)]
struct Forgetful {
    count: usize,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Numbered(usize);

impl StateMachineTransition for Numbered {
    type TransitionID = usize;

    fn get_id(&self) -> usize {
        self.0
    }
}

impl StateMachine<Numbered, ()> for Forgetful {
    fn register_transition_state(&mut self, _: usize, _: TransitionState) {}

    fn apply_transition(&mut self, Numbered(number): Numbered) {
        self.count += usize::from(number > 0);
    }

    fn get_pending_transitions(&mut self) -> Vec<Numbered> {
        Vec::new()
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<()> {
        Snapshot { last_included_index: last_index, last_included_term: last_term, data: () }
    }

    fn set_snapshot(&mut self, _: Snapshot<()>) {}
}

#[test]
#[should_panic = "differs from the leader"]
fn replicas_that_have_diverged_are_found() {
    let config = Config::new(1..=3, 2);
    let mut cluster = TestCluster::start(config, |_| Forgetful::default(), Numbered(0));
    for number in 1..=10 {
        cluster.propose(Numbered(number)).unwrap();
    }
    cluster.add_member(4).unwrap();
    let _ = cluster.wait_until_converged(|machine| machine.count);
}

/// A command whose amount does not survive serialization.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Skipped {
    #[serde(skip)]
    amount: i64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct SkippedSum {
    value: i64,
}

impl State for SkippedSum {
    type Command = Skipped;
    type Outcome = ();

    fn apply(&mut self, command: Skipped) {
        self.value += command.amount;
    }
}

#[test]
#[should_panic = "differs from the leader"]
fn followers_in_a_test_cluster_only_get_what_survives_serialization() {
    let config = Config::new(1..=3, 0);
    let cluster = TestCluster::start(config, |_| Plain(SkippedSum::default()), Command::default());
    cluster.submit(Skipped { amount: 1 }).unwrap();
    let _ = cluster.wait_until_converged(|sum| sum.value);
}
