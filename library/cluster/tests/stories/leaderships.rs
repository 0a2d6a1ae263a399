//! Work that only the leader may do.

use crate::support::*;
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Config, Error, State};
use serde::{Deserialize, Serialize};
use std::sync::Mutex;

#[test]
fn a_deposed_leaders_decision_fails_and_its_other_writes_are_sent_again() {
    let mut config = Config::for_tests(3);
    config.snapshot_bytes = usize::MAX;
    let cluster = TestCluster::start(config, Sum::default());
    assert_eq!(cluster.submit(1), Ok(1));
    let old = cluster.at_leader().unwrap();
    let leadership = old.wait_for_leadership().wait().unwrap();
    cluster.partition([old.id()]);
    let decision = old.submit_as_leader(&leadership, 4000);
    let plain = old.submit(20);
    assert_eq!(cluster.submit(300), Ok(301));
    assert_eq!(leadership.ended().wait(), Ok(()));

    let new = cluster.at_leader().unwrap();
    let next = new.wait_for_leadership().wait().unwrap();
    assert!(next.fencing_token() > leadership.fencing_token());
    assert_eq!(new.submit_as_leader(&leadership, 4000).wait(), Err(Error::LeadershipEnded));
    assert!(matches!(old.submit_as_leader(&next, 4000).wait(), Err(Error::Invalid(_))));
    cluster.heal();
    assert_eq!(decision.wait(), Err(Error::LeadershipEnded));
    assert_eq!(plain.wait(), Ok(321));
    assert_eq!(cluster.wait_until_converged(|sum| sum.value), Ok(321));
}

/// While a test holds this lock, no replica of a `Slow` can apply anything.
static APPLYING: Mutex<()> = Mutex::new(());

#[derive(Clone, Default, Serialize, Deserialize)]
struct Slow(u32);

impl State for Slow {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, (): ()) {
        let _applying = APPLYING.lock();
        self.0 += 1;
    }
}

#[test]
fn a_leadership_arrives_after_the_earlier_entries_and_ends_with_its_term() {
    let cluster = TestCluster::start(Config::for_tests(3), Slow::default());
    cluster.submit(()).unwrap();
    let old = cluster.at_leader().unwrap().clone();
    let first = old.wait_for_leadership().wait().unwrap();
    let successor = cluster.replica(old.id() % 3 + 1).clone();
    assert!(successor.leadership().is_none());
    let second = successor.wait_for_leadership();
    make_leader(&successor);
    assert_eq!(first.ended().wait(), Ok(()));
    assert!(first.has_ended() && old.leadership().is_none());
    assert!(second.wait().unwrap().term() > first.term());
    wait_until("the new leader", || old.leader_id() == Some(successor.id()));

    let others = [old, cluster.replica(successor.id() % 3 + 1).clone()];
    let commit = successor.status().unwrap().commit;
    let applying = APPLYING.lock();
    let _write = others[0].submit(());
    wait_for_status(&others[0], |status| status.commit > commit);
    cluster.partition([successor.id()]);
    let leads = |index: &usize| {
        let status = others[*index].status().unwrap();
        status.leader == Some(others[*index].id()) && !status.is_changing
    };
    let new = &others[test_support::wait_for("an election", || (0..2).find(leads))];
    assert!(new.leadership().is_none());
    drop(applying);
    new.wait_for_leadership().wait().unwrap();
    assert_eq!(new.read_stale(|slow| slow.0), Ok(2));
}

#[test]
fn a_leadership_ends_when_its_replica_stops() {
    let replica = alone::<Sum>(Config::for_tests(1));
    let leadership = replica.wait_for_leadership().wait().unwrap();
    let end = leadership.ended();
    replica.stop().unwrap();
    assert_eq!(end.wait(), Err(Error::Stopped));
    assert_eq!(replica.wait_for_leadership().wait().err(), Some(Error::Stopped));
}
