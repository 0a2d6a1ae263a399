//! A program can tell when all members have its new command.

use crate::support::*;
use little_raft_cluster::{Error, Handle};
use std::time::Duration;

fn start(disks: &mut Disks, id: usize, release: u32) -> Handle<Sum> {
    disks.config.release = release;
    disks.start(id)
}

fn assert_waits_for(replica: &Handle<Sum>, laggard: &str) {
    let expected = Err(Error::NotUpgraded { address: laggard.into() });
    // On a busy machine, another member's note can be late too.
    wait_until("the laggard's name", || {
        let result = replica.wait_for_release(2).wait();
        assert_ne!(result, Ok(()));
        result == expected
    });
}

#[test]
fn a_release_only_counts_while_all_members_run_it_and_a_rollback_is_noticed_at_once() {
    let mut disks = Disks::new(3, 0);
    disks.config.call_timeout = Duration::from_secs(1);
    let [first, _second, third] =
        [(1, 2), (2, 3), (3, 1)].map(|(id, it)| start(&mut disks, id, it));
    insist(|| first.wait_for_release(1).wait());
    assert_waits_for(&first, disks.address(3));

    drop(third);
    let third = start(&mut disks, 3, 2);
    insist(|| first.wait_for_release(2).wait());
    insist(|| third.wait_for_release(2).wait());

    drop(third);
    assert_waits_for(&first, disks.address(3));
    let third = start(&mut disks, 3, 0);
    insist(|| third.submit(1).wait());
    assert_waits_for(&first, disks.address(3));
    assert_waits_for(&third, disks.address(3));
}
