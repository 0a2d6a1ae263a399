//! What replicas tell each other past the log.

use crate::support::*;
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Error, Handle};

fn note_of(author: usize, reader: &Handle<Sum>) -> Option<Vec<u8>> {
    Some(reader.notes().remove(&author)?.bytes)
}

#[test]
fn members_see_the_latest_note_of_each_other_even_without_a_quorum() {
    let mut cluster = TestCluster::of(Sum::default(), 5);
    cluster.wait_until_converged(|_| ()).unwrap();
    cluster.partition([1, 2]);
    cluster.network().set_unreliable(true);
    for number in 0..=100 {
        cluster.replica(1).publish_note([number]).unwrap();
    }
    wait_until_eq(|| note_of(1, cluster.replica(2)), Some(vec![100]));
    assert_eq!(note_of(1, cluster.replica(1)), Some(vec![100]));
    assert_eq!(note_of(1, cluster.replica(3)), None);

    cluster.restart(1);
    cluster.replica(1).publish_note([0]).unwrap();
    wait_until_eq(|| note_of(1, cluster.replica(2)), Some(vec![0]));
    assert!(matches!(cluster.replica(1).publish_note([0; 4097]), Err(Error::Invalid(_))));
}

#[test]
fn a_new_member_learns_how_old_a_note_is_and_a_removed_ones_note_goes() {
    let mut cluster = TestCluster::of(Sum::default(), 2);
    cluster.replica(1).publish_note("one").unwrap();
    wait_until_eq(|| note_of(1, cluster.replica(2)), Some("one".into()));
    cluster.wait_until_converged(|_| ()).unwrap();
    let earlier_age = cluster.replica(1).notes()[&1].age;
    cluster.add_member(3).unwrap();
    let mut note = None;
    wait_until("the note", || {
        note = cluster.replica(3).notes().remove(&1);
        note.is_some()
    });
    assert!(note.unwrap().age >= earlier_age);
    cluster.remove_member(1).unwrap();
    wait_until_eq(|| note_of(1, cluster.replica(3)), None);
}

#[test]
fn a_note_does_not_outlive_its_process() {
    let mut cluster = TestCluster::of(Sum::default(), 3);
    cluster.wait_until_converged(|_| ()).unwrap();
    for author in 1..=3 {
        let readers = Vec::from_iter((1..=3).filter(|id| *id != author));
        cluster.replica(author).publish_note("new release").unwrap();
        for reader in &readers {
            wait_until("the note", || note_of(author, cluster.replica(*reader)).is_some());
        }
        cluster.restart(author);
        for reader in &readers {
            wait_until_eq(|| note_of(author, cluster.replica(*reader)), None);
        }
    }
}
