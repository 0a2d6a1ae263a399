//! A clean stop finishes the open calls, and hands the leadership over.

use crate::support::*;
use little_raft_cluster::Error;
use std::time::Duration;

#[test]
fn a_clean_stop_finishes_the_open_writes_and_leaves_the_group_with_a_leader() {
    let disks = Disks::new(3, 0).calm();
    let [first, second, third] = disks.bootstrap::<Sum, 3>();
    make_leader(&first);
    let writes = Vec::from_iter((0..200).map(|_| first.submit(1)));
    let read = first.read(|sum| sum.value);
    assert!(first.stop().unwrap().has_saved);

    assert!(writes.into_iter().map(|write| write.wait()).eq((1..=200).map(Ok)));
    assert!(read.wait().is_ok());
    assert_eq!(first.submit(1).wait(), Err(Error::Stopped));
    let leads =
        |it: &little_raft_cluster::Handle<Sum>| it.leader().as_deref() == Some(it.address());
    assert!(leads(&second) || leads(&third));
    assert_eq!(second.submit(1).wait(), Ok(201));
}

#[test]
fn a_stop_without_a_quorum_gives_up_on_its_calls_and_still_saves() {
    let mut disks = Disks::new(2, 0).calm();
    disks.config.call_timeout = Duration::from_secs(3600);
    let [first, second] = disks.bootstrap::<Sum, 2>();
    make_leader(&first);
    assert_eq!(first.submit(1).wait(), Ok(1));
    drop(second);
    let write = first.submit(1);
    assert!(first.stop().unwrap().has_saved);
    assert!(matches!(write.wait(), Err(Error::OutcomeUnknown | Error::Stopped)));
}
