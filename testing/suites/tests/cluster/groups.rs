//! Several groups on one port and in one directory.

use crate::streams::Switchboard;
use crate::support::*;
use little_raft_cluster::error::NotMemberReason;
use little_raft_cluster::{Error, Host};
use std::fs;
use std::io::ErrorKind;

#[test]
fn groups_keep_their_own_states_and_go_on_when_another_one_stops() {
    keep_warnings();
    let disks = Disks::new(2, 0).calm();
    let hosts = [1, 2].map(|id| disks.host(id));
    let start = |name| {
        hosts.each_ref().map(|host| host.start(name, disks.config.clone(), Sum::default()).unwrap())
    };
    let apples = start("apples");
    let pears = start("pears");
    assert_eq!(apples[0].submit(3).wait(), Ok(3));
    assert_eq!(pears[1].submit(4).wait(), Ok(4));
    assert!(warnings_with(" of pears is the leader for term") > 0);

    pears[1].stop().unwrap();
    let [one, two] = hosts.each_ref().map(Host::address);
    wait_for_warning(&format!(
        "{one} of pears cannot reach {two}, whose process is not running that group"
    ));
    assert_eq!(apples[1].submit(1).wait(), Ok(4));
    let restarted = hosts[1].start("pears", disks.config.clone(), Sum::default()).unwrap();
    assert_eq!(restarted.submit(1).wait(), Ok(5));
}

#[test]
fn a_group_whose_disk_hangs_does_not_hold_up_the_others() {
    keep_warnings();
    let board = Switchboard::default();
    let networks = [1, 2, 3].map(|id| board.numbered(id, board.transport()));
    let start = |name, index: usize, disk: &TestDisk| {
        let endpoint = networks[index].endpoint(name, 1..=3).unwrap();
        disk.start(calm(3), endpoint, Text::default())
    };
    let disks = [(); 3].map(|()| TestDisk::new());
    let slow = [0, 1, 2].map(|index| start("slow", index, &disks[index]));
    // Without replica 2, this group needs the connections to the process whose other group hangs.
    let quick = [0, 2].map(|index| start("quick", index, &TestDisk::new()));
    make_leader(&slow[0]);
    let _gate = disks[2].stall(|| drop(slow[0].submit(String::new())));
    wait_until("a full mailbox", || {
        insist(|| slow[0].submit("x".repeat(1 << 20)).wait());
        warnings_with("replica 3 of slow is not keeping up") > 0
    });
    insist(|| quick[1].submit("hello".into()).wait());
}

#[test]
fn a_group_is_not_started_with_a_bad_name_or_twice() {
    let disks = Disks::new(1, 0);
    let host = disks.host(1);
    let start = |name| host.start(name, disks.config.clone(), Sum::default());
    for name in ["", "../up", "Upper"] {
        assert_eq!(start(name).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(host.erase(name).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
    let running = start("orders").unwrap();
    assert_eq!(start("orders").unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(host.erase("orders").unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(running.submit(1).wait(), Ok(1));
    drop(running);
    assert_eq!(start("orders").unwrap().submit(1).wait(), Ok(2));
}

#[test]
fn a_group_whose_directory_is_lost_or_swapped_does_not_serve() {
    let disks = Disks::new(1, 0);
    let host = disks.host(1);
    let start = |name| host.start(name, disks.config.clone(), Sum::default());
    for name in ["one", "two"] {
        start(name).unwrap().submit(1).wait().unwrap();
    }
    let groups = disks.dir(1).join("groups");
    fs::remove_dir_all(groups.join("two")).unwrap();
    fs::rename(groups.join("one"), groups.join("two")).unwrap();
    assert_eq!(
        start("one").unwrap().submit(1).wait(),
        Err(Error::NotMember(NotMemberReason::Lost))
    );
    assert_eq!(start("two").unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[test]
fn a_directory_stays_locked_for_as_long_as_one_of_its_groups_runs() {
    let disks = Disks::new(1, 0);
    let replica = disks.start::<Sum>(1);
    let open = || Host::open(disks.dir(1), CLUSTER, "127.0.0.1:0");
    assert_eq!(open().unwrap_err().kind(), ErrorKind::ResourceBusy);
    replica.stop().unwrap();
    open().unwrap();
}
