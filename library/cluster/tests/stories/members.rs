//! Membership changes and leadership transfers.

use crate::support::{wait_for_status, *};
use little_raft_cluster::error::AddressError;
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::health::{Phase, Role};
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::transport::ChannelNetwork;
use little_raft_cluster::{Config, Error, Handle};
use std::collections::BTreeSet;
use std::time::Duration;

fn voters(cluster: &TestCluster<Sum>) -> BTreeSet<usize> {
    cluster.at_leader().unwrap().status().unwrap().membership.voters.clone()
}

#[test]
fn members_change_and_the_leadership_moves_at_the_request_of_a_follower() {
    let mut cluster = TestCluster::start(calm(1), Sum::default());
    cluster.submit(1).unwrap();
    cluster.add_member(2).unwrap();
    cluster.add_member(3).unwrap();
    assert_eq!(cluster.replica(3).transfer_leadership("2").wait(), Ok(()));
    assert_eq!(cluster.wait_for_leader(), Ok(2));
    assert_eq!(cluster.replica(3).remove_member("1").wait(), Ok(()));
    assert_eq!(voters(&cluster), [2, 3].into());
    assert_eq!(cluster.replica(3).submit(1).wait(), Ok(2));
}

#[test]
fn a_leader_hands_over_before_it_is_removed() {
    let cluster = TestCluster::start(calm(3), Sum::default());
    let leader = cluster.at_leader().unwrap();
    let term = leader.status().unwrap().term;
    assert_eq!(leader.remove_member(leader.address()).wait(), Ok(()));
    // Had it committed its own removal, it would have no successor yet.
    let mut statuses = cluster.running().filter_map(Handle::status);
    assert!(
        statuses.any(|status| status.term > term && matches!(status.role, Role::Leader { .. }))
    );
    assert!(!voters(&cluster).contains(&leader.id()));
    wait_until_eq(|| leader.read(|_| ()).wait(), Err(Error::Fenced(FenceReason::Removed)));
    assert_eq!(leader.submit(1).wait(), Err(Error::Fenced(FenceReason::Removed)));
}

#[test]
fn a_removal_leaves_no_write_with_an_unknown_outcome() {
    for removed in [1, 3] {
        let cluster = TestCluster::start(calm(3), Sum::default());
        make_leader(cluster.replica(1));
        let replica = cluster.replica(removed);
        let write_until_fenced = || {
            let mut applied = 0;
            loop {
                match replica.submit(1).wait() {
                    Ok(_) => applied += 1,
                    Err(error) => return (applied, error),
                }
            }
        };
        let ends = std::thread::scope(|scope| {
            let clients = [(); 4].map(|()| scope.spawn(write_until_fenced));
            insist(|| cluster.replica(2).remove_member(replica.address()).wait());
            clients.map(|client| client.join().unwrap())
        });
        let fenced = Error::Fenced(FenceReason::Removed);
        assert!(ends.iter().all(|(_, error)| *error == fenced), "{ends:?}");
        let applied: i64 = ends.iter().map(|(applied, _)| applied).sum();
        assert_eq!(cluster.replica(2).submit(0).wait(), Ok(applied));
    }
}

#[test]
fn all_voters_can_be_replaced_at_once() {
    let mut cluster = TestCluster::of(Sum { value: 5 }, 1);
    cluster.add_member(2).unwrap();
    insist(|| cluster.replica(1).change_members(&["1"], &["2"]).wait());
    assert_eq!(cluster.replica(2).change_members(&["2"], &[]).wait(), Ok(()));
    assert_eq!(cluster.replica(2).submit(1).wait(), Ok(6));
}

#[test]
fn a_change_that_cannot_work_is_refused_with_the_reason() {
    let mut config = calm(3);
    config.call_timeout = Duration::from_secs(10);
    let cluster = TestCluster::start(config, Sum::default());
    let leader = insist(|| cluster.wait_for_leader());
    let down = leader % 3 + 1;
    let follower = cluster.replica(down % 3 + 1);
    let [leader_address, down_address] = [leader, down].map(|id| id.to_string());
    assert_eq!(
        follower.change_members(&["7", "8", "9"], &[]).wait(),
        Err(Error::WrongAddress(AddressError::Unknown))
    );
    assert_eq!(follower.remove_member("7").wait(), Err(Error::WrongAddress(AddressError::Unknown)));
    assert_eq!(
        follower.transfer_leadership("7").wait(),
        Err(Error::WrongAddress(AddressError::NotVoter))
    );
    // It counts as ready for a few more seconds.
    wait_until("the health report", || cluster.replica(leader).health().can_spare_a_voter);
    cluster.partition([down]);
    // Once this is committed, the leader has read all that the other voter has sent.
    assert_eq!(follower.submit(1).wait(), Ok(1));
    let transfer = follower.transfer_leadership(&down_address);
    wait_until("the health report", || {
        let role = cluster.replica(leader).status().unwrap().role;
        assert!(
            !matches!(role, Role::Leader { transferee: Some(_), .. }),
            "it holds up all writes"
        );
        !follower.health().can_spare_a_voter
    });
    assert_eq!(transfer.wait(), Err(Error::NotReady(Some(Phase::Unreachable))));
    let too_few = follower.change_members(&[&leader_address, &down_address], &[]);
    assert_eq!(too_few.wait(), Err(Error::NotReady(None)));
}

/// Starts replica 4, which cannot catch up while the gate of its disk is closed.
fn newcomer(cluster: &TestCluster<Sum>, disk: &TestDisk) -> Handle<Sum> {
    disk.start(calm(3), cluster.network().endpoint(4), Sum::default())
}

#[test]
fn a_new_member_gets_no_vote_before_it_has_caught_up() {
    let mut config = Config::for_tests(3);
    config.call_timeout = Duration::from_secs(2);
    let cluster = TestCluster::start(config, Sum::default());
    let disk = TestDisk::new();
    let _newcomer = newcomer(&cluster, &disk);
    let _gate = disk.close();
    wait_until("a learner", || {
        assert!(cluster.replica(1).add_voter("4").wait().is_err());
        cluster.replica(1).status().unwrap().membership.members().contains(&4)
    });
    assert_eq!(cluster.replica(1).status().unwrap().membership.learners, [4].into());
}

#[test]
fn a_learner_that_is_removed_while_it_catches_up_is_not_promoted() {
    let cluster = TestCluster::start(calm(3), Sum::default());
    let disk = TestDisk::new();
    let _newcomer = newcomer(&cluster, &disk);
    let _gate = disk.close();
    let replica = cluster.at_leader().unwrap();
    let adding = replica.add_voter("4");
    wait_for_status(replica, |status| status.membership.learners.contains(&4));
    let removing = replica.remove_member("4");
    assert_eq!(adding.wait(), Err(Error::WrongAddress(AddressError::Removed)));
    assert_eq!(removing.wait(), Ok(()));
    assert_eq!(replica.status().unwrap().membership.members(), [1, 2, 3].into());
}

#[test]
fn two_voters_that_are_demoted_at_once_both_become_learners() {
    let cluster = TestCluster::start(calm(3), Sum::default());
    make_leader(cluster.replica(1));
    let demotions = ["1", "2"].map(|address| cluster.replica(3).demote_voter(address));
    assert_eq!(demotions.map(|it| it.wait()), [Ok(()), Ok(())]);
    let replica = cluster.replica(3);
    assert_eq!(replica.demote_voter("1").wait(), Ok(()));
    assert_eq!(replica.demote_voter("3").wait(), Err(Error::NotReady(None)));
    assert_eq!(replica.demote_voter("7").wait(), Err(Error::WrongAddress(AddressError::Unknown)));
    assert_eq!(voters(&cluster), [3].into());
    assert_eq!(replica.status().unwrap().membership.learners, [1, 2].into());
}

#[test]
fn a_whole_list_does_not_call_off_a_promotion_but_a_demotion_does() {
    let cluster = TestCluster::start(calm(3), Sum::default());
    let disk = TestDisk::new();
    let _newcomer = newcomer(&cluster, &disk);
    let _gate = disk.close();
    let replica = cluster.at_leader().unwrap();
    let adding = replica.add_voter("4");
    wait_until("the nomination", || {
        replica.health().members.iter().any(|member| member.promotion.is_some())
    });
    for learners in [&[][..], &["4"]] {
        let list = replica.change_members(&["1", "2", "3"], learners);
        assert_eq!(list.wait(), Err(Error::ChangeInProgress));
    }
    assert_eq!(replica.demote_voter("4").wait(), Ok(()));
    assert_eq!(adding.wait(), Err(Error::WrongAddress(AddressError::Removed)));
    assert_eq!(replica.change_members(&["1", "2", "3"], &[]).wait(), Ok(()));
}

#[test]
fn a_removal_that_times_out_in_the_log_is_unknown_and_still_happens() {
    let mut config = Config::for_tests(1);
    config.call_timeout = Duration::from_secs(2);
    config.consistency_check_interval = None;
    config.snapshot_bytes = usize::MAX;
    let network = ChannelNetwork::default();
    let start =
        |id, disk: &TestDisk| disk.start(config.clone(), network.endpoint(id), Sum::default());
    let disk = TestDisk::new();
    let one = start(1, &disk);
    let _two = start(2, &TestDisk::new());
    insist(|| one.add_learner("2").wait());
    let gate = disk.close();
    assert_eq!(one.remove_member("2").wait(), Err(Error::OutcomeUnknown));
    drop(gate);
    wait_until_eq(|| one.members().len(), 1);
}

#[test]
fn a_leader_that_is_cut_off_does_not_report_a_change_as_done() {
    let mut config = calm(3);
    config.call_timeout = Duration::from_secs(1);
    let cluster = TestCluster::start(config, Sum::default());
    let leader = cluster.replica(1);
    make_leader(leader);
    insist(|| leader.submit(1).wait());
    cluster.partition([1]);
    // It has these members already, but cannot know whether a successor has changed them.
    assert!(leader.change_members(&["1", "2", "3"], &[]).wait().is_err());
}

#[test]
fn a_group_outlives_one_replacement_after_another() {
    let mut cluster = TestCluster::start(calm(1), Sum { value: 5 });
    for id in 2..=6 {
        cluster.add_member(id).unwrap();
        cluster.remove_member(id - 1).unwrap();
    }
    cluster.restart_all();
    assert_eq!(cluster.submit(1), Ok(6));
}

#[test]
fn adding_a_voter_again_does_not_wait_for_it_to_catch_up() {
    let cluster = TestCluster::start(calm(3), Sum::default());
    make_leader(cluster.replica(1));
    // Replica 3 can still tell replica 2 who it is, but gets no more entries.
    cluster.network().cut(1, 3);
    cluster.submit(1).unwrap();
    assert_eq!(cluster.replica(2).add_voter("3").wait(), Ok(()));
}

#[test]
fn a_crashed_leader_is_replaced_without_an_election_timeout() {
    // The timeouts are such that only the first election happens by itself before a call times out.
    let network = ChannelNetwork::default();
    let start = |id, election_timeout| {
        let mut config = Config::for_tests(3);
        config.election_timeout_range = (election_timeout, 2 * election_timeout);
        TestDisk::new().start(config, network.endpoint(id), Sum::default())
    };
    let mut replicas = Vec::from([2, 3].map(|id| start(id, Duration::from_secs(64))));
    replicas.push(start(1, Duration::from_millis(200)));
    for replica in &replicas {
        replica.read(|_| ()).wait().unwrap();
    }
    let leader = replicas[0].status().unwrap().leader.unwrap();
    replicas.retain(|replica| replica.id() != leader);
    wait_for_status(&replicas[0], |status| status.leader.is_some_and(|id| id != leader));
}
