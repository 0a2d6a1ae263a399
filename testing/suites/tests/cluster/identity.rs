//! Directories that are wiped, rolled back, copied, or started in the wrong place.

use crate::operator::*;
use crate::streams::Switchboard;
use crate::support::*;
use little_raft_cluster::backup::{Recovery, recover};
use little_raft_cluster::error::{AddressError, FenceReason, NotMemberReason};
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Error, Host};
use std::fs;
use std::io::ErrorKind;
use std::net::TcpStream;

/// For tests that copy the directory of a running replica, whose files must then hold still.
fn without_snapshots(mut disks: Disks) -> Disks {
    disks.config.snapshot_bytes = usize::MAX;
    disks
}

#[test]
fn a_wiped_replica_has_no_vote_until_it_is_added() {
    let disks = Disks::new(3, 0).impatient();
    let [one, two, three] = disks.bootstrap();
    drop(three);
    write(&one, 0..50);
    let old_id = two.id();
    drop((one, two));

    // Neither of these has the writes, so they must not form a quorum.
    disks.wipe(2);
    let [two, three] = [2, 3].map(|id| disks.boot(id));
    wait_for_reason(&two, NotMemberReason::Wiped);
    assert_ne!(two.id(), old_id);
    assert_eq!(two.read(|_| ()).wait(), Err(Error::NotMember(NotMemberReason::Wiped)));
    assert_eq!(three.read(|_| ()).wait(), Err(Error::Timeout));

    let one = disks.boot(1);
    assert_has(&three, 0..50);
    add(&three, &two);
    wait_for_voters(&[&one, &two, &three]);
    drop(one);
    assert_has(&two, 0..50);
}

/// Replica 2 has got past `old`, a copy of its directory. Then 50 writes reach only 1 and 2, and 2
/// is rolled back while 1 is off. That leaves 3, which has only ever followed, and has restarted.
fn a_follower_exposes_the_rollback(disks: &Disks, [one, two, three]: [Replica; 3], old: Image) {
    // These reads carry the news of how far 2 has come to the leader, and from there to 3.
    insist(|| two.read(|_| ()).wait());
    insist(|| three.read(|_| ()).wait());
    drop(three);
    write(&one, 0..50);
    drop((one, two));

    old.write_to(&disks.dir(2));
    let [two, three] = [2, 3].map(|id| disks.boot(id));
    wait_until_fenced(&two, FenceReason::RolledBack);
    wait_until_fenced(&disks.boot(2), FenceReason::RolledBack);
    assert_eq!(three.read(|_| ()).wait(), Err(Error::Timeout));

    let one = disks.boot(1);
    assert_has(&three, 0..50);
    let two = disks.erase_and_add(2, &one);
    assert_has(&two, 0..50);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_copy_from_before_the_last_start_is_exposed_even_if_the_group_was_idle() {
    let disks = Disks::new(3, 0).impatient();
    let [one, two, three] = disks.bootstrap();
    make_leader(&one);
    drop(two);
    let old = Image::of(&disks.dir(2));
    let two = disks.boot(2);
    assert_has(&two, 0..0);
    // Replica 3 soon asks by itself whether 2 has restarted, but we cannot tell when. This call
    // makes it ask, and writes nothing to the log.
    add(&three, &two);
    a_follower_exposes_the_rollback(&disks, [one, two, three], old);
}

#[test]
fn a_copy_of_a_running_replica_is_exposed() {
    let disks = without_snapshots(Disks::new(3, 0).impatient());
    let [one, two, three] = disks.bootstrap();
    make_leader(&one);
    insist(|| two.read(|_| ()).wait());
    let old = Image::of(&disks.dir(2));
    write(&two, 0..5);
    a_follower_exposes_the_rollback(&disks, [one, two, three], old);
}

#[test]
fn a_copy_is_exposed_even_if_its_log_has_since_grown_longer_than_the_original() {
    let disks = Disks::new(1, 2);
    write(&disks.boot(1), 0..5);
    let old = Image::of(&disks.dir(1));
    let replicas = disks.grow_to_three();
    write(&replicas[1], 5..10);
    drop(replicas);

    // The copy still takes itself for the only voter.
    old.write_to(&disks.dir(1));
    let one = disks.boot(1);
    for number in 100..150 {
        write(&one, number..number + 1);
    }
    let [two, _three] = [2, 3].map(|id| disks.boot(id));
    wait_until_fenced(&one, FenceReason::RolledBack);
    assert_has(&two, 0..10);
}

#[test]
fn a_replica_keeps_the_committed_writes_that_a_copy_and_a_laggard_have_lost() {
    let mut disks = without_snapshots(Disks::new(3, 0).impatient());
    disks.config.heartbeat_interval *= 3;
    let [one, two, three] = disks.bootstrap();
    write(&one, 0..5);
    assert_has(&two, 0..5);
    drop((three, two));
    let old = Image::of(&disks.dir(2));
    let two = disks.boot(2);
    assert_has(&two, 0..5);
    // This makes replica 1 ask whether 2 has restarted.
    add(&one, &two);
    write(&one, 5..10);
    let term = one.status().unwrap().term;
    drop((one, two));

    // Neither of these knows better, so they commit other entries at the same indices.
    old.write_to(&disks.dir(2));
    let [two, three] = [2, 3].map(|id| disks.boot(id));
    for number in 100..110 {
        write(&three, number..number + 1);
    }
    while three.status().unwrap().term <= term {
        make_leader(&two);
        make_leader(&three);
    }
    write(&three, 110..111);

    let one = disks.boot(1);
    wait_until_fenced(&two, FenceReason::RolledBack);
    wait_until_eq(|| one.status().unwrap().leader, Some(three.id()));
    assert!(three.submit(200).wait().is_err());
    assert_eq!(one.read_stale(Numbers::clone), Ok(numbers(0..10)));
    drop(one);
    let recovered =
        recover([disks.dir(1)], "main", Recovery::accepting_loss(), |_| Ok(Numbers::default()));
    assert_eq!(recovered.unwrap().state, numbers(0..10));
}

#[test]
fn a_rollback_is_undone_by_putting_the_current_directory_back() {
    let disks = Disks::new(2, 0);
    let [one, two] = disks.bootstrap();
    drop(two);
    let old = Image::of(&disks.dir(2));
    let two = disks.boot(2);
    write(&one, 0..5);
    assert_has(&two, 0..5);
    drop(two);
    let current = Image::of(&disks.dir(2));

    old.write_to(&disks.dir(2));
    wait_until_fenced(&disks.boot(2), FenceReason::RolledBack);
    current.write_to(&disks.dir(2));
    assert_has(&disks.boot(2), 0..5);
}

#[test]
fn a_copy_that_never_had_a_leader_does_not_shut_out_the_current_directory() {
    let disks = Disks::new(4, 0).impatient();
    let [one, two, three, four] = disks.bootstrap();
    write(&one, 0..5);
    drop((three, two));
    let old = Image::of(&disks.dir(2));
    let two = disks.boot(2);
    write(&two, 5..10);
    drop((one, two, four));
    let current = Image::of(&disks.dir(2));

    // Replica 3 knows no better than the copy, and the two are no quorum.
    old.write_to(&disks.dir(2));
    let [copy, three] = [2, 3].map(|id| disks.boot(id));
    assert_eq!(three.read(|_| ()).wait(), Err(Error::Timeout));
    drop(copy);

    current.write_to(&disks.dir(2));
    let [two, _four] = [2, 4].map(|id| disks.boot(id));
    assert_has(&two, 0..10);
}

#[test]
fn data_that_is_put_back_under_a_waiting_replica_is_not_deleted() {
    let disks = Disks::new(2, 0);
    write(&disks.boot_with(1, disks.listing(&[1])), 0..5);
    let image = Image::of(&disks.group_dir(1));
    disks.wipe(1);
    let one = disks.boot(1);
    wait_for_reason(&one, NotMemberReason::NoAnswer { addresses: disks.addresses_of(&[2]) });

    image.write_to(&disks.group_dir(1));
    let two = disks.boot(2);
    wait_until_eq(|| one.read(|_| ()).wait(), Err(Error::Stopped));
    assert_eq!(one.wait_until_stopped().unwrap_err().kind(), ErrorKind::AlreadyExists);
    drop((one, two));
    assert_has(&disks.boot(1), 0..5);
}

/// The cluster is started afresh while machine 3 is off, and keeps its old directory.
fn two_groups_of_one_name_stay_apart(old_elections: usize) {
    keep_warnings();
    let disks = Disks::new(3, 0).impatient();
    let old: [Replica; 3] = disks.bootstrap();
    for replica in old.iter().cycle().take(old_elections) {
        make_leader(replica);
    }
    write(&old[2], 0..20);
    drop(old);
    disks.wipe(1);
    disks.wipe(2);
    let [one, two] = [1, 2].map(|id| disks.boot_with(id, disks.listing(&[1, 2])));
    write(&one, 100..120);

    let three = disks.boot(3);
    wait_for_warning(&format!("{} of main ignores {}", one.address(), three.address()));
    wait_until_eq(
        || one.add_voter(three.address()).wait(),
        Err(Error::WrongAddress(AddressError::OtherGroup)),
    );
    assert_eq!(three.read(|_| ()).wait(), Err(Error::Timeout));
    write(&two, 120..130);
    assert_has(&one, 100..130);

    drop(three);
    assert_has(&disks.erase_and_add(3, &one), 100..130);
}

#[test]
fn a_replica_of_an_earlier_group_does_not_mix_its_log_with_the_new_one() {
    two_groups_of_one_name_stay_apart(0);
}

#[test]
fn a_replica_of_an_earlier_group_does_not_disturb_the_new_one_with_its_later_term() {
    two_groups_of_one_name_stay_apart(6);
}

/// Production runs with 20 writes, and its three directories have been copied for staging.
fn production_and_staging() -> (Disks, [Replica; 3], Disks) {
    let production = Disks::new(3, 0);
    let replicas: [Replica; 3] = production.bootstrap();
    write(&replicas[0], 0..20);
    drop(replicas);
    let staging = Disks::new(3, 0);
    for id in 1..=3 {
        Image::of(&production.dir(id)).write_to(&staging.dir(id));
    }
    let replicas = production.bootstrap();
    (production, replicas, staging)
}

#[test]
fn a_copy_at_other_addresses_is_no_member_and_can_become_a_cluster_of_its_own() {
    let (production, [one, two, three], staging) = production_and_staging();
    // Not even the boldest setting makes a copy call the members in its log.
    let copy = staging.boot_with(3, staging.config.clone().replacing());
    drop(three);
    write(&one, 20..25);
    let moved = NotMemberReason::Moved { from: production.address(3).into() };
    assert_eq!(copy.submit(100).wait(), Err(Error::NotMember(moved)));
    let three = production.boot(3);
    assert_has(&three, 0..25);
    drop(copy);

    let recovered =
        recover([1, 2, 3].map(|id| staging.dir(id)), "main", Recovery::from_quorum(), |_| {
            Ok(Numbers::default())
        })
        .unwrap();
    let copies = staging.restore([1, 2, 3], &recovered.state);
    write(&copies[2], 20..100);
    write(&three, 25..30);
    assert_has(&copies[0], 0..100);
    assert_has(&one, 0..30);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_copy_under_the_original_names_is_not_heard_and_does_not_shut_the_original_out() {
    keep_warnings();
    let (production, [one, two, three], staging) = production_and_staging();
    drop(two);
    // In staging, two of the names lead to the copies. The third still leads to production.
    let board = Switchboard::default();
    let hosts = [1, 2].map(|id| {
        let board = board.clone();
        let dial = move |name: &str| board.dial(name).or_else(|_| TcpStream::connect(name));
        Host::open_with(staging.dir(id), CLUSTER, production.address(id), Transport::custom(dial))
            .unwrap()
    });
    let _plugs = hosts.each_ref().map(|host| board.plug(host));
    let copies = hosts.each_ref().map(|host| run(host, "main", &production.config));
    // One copy has a running original, and the other does not. Each of them gets to lead.
    for copy in copies.iter().cycle().take(5) {
        make_leader(copy);
        write(copy, 100..110);
    }

    write(&one, 20..25);
    for copy in &copies {
        wait_for_warning(&format!("the peer claims to be {}", copy.address()));
    }
    write(&one, 25..30);
    assert_has(&three, 0..30);
    assert_has(&production.boot(2), 0..30);
}

/// Starts the directory of one machine at the address of another, and waits until its log says
/// what is wrong.
fn misplace(disks: &Disks, dir: usize, address: usize) -> Replica {
    let host = Host::open(disks.dir(dir), CLUSTER, disks.address(address)).unwrap();
    let replica = run(&host, "main", &disks.config.clone().joining());
    let moved = NotMemberReason::Moved { from: disks.address(dir).into() };
    wait_for_warning(&format!("{} of main is not a member yet: {moved}", host.address()));
    assert_eq!(replica.submit(100).wait(), Err(Error::NotMember(moved)));
    replica
}

#[test]
fn a_start_at_a_wrong_address_changes_nothing() {
    keep_warnings();
    let disks = Disks::new(3, 1);
    let [one, two, three] = disks.bootstrap();
    write(&three, 0..5);
    let id = three.id();
    drop(three);
    let before = Image::of(&disks.dir(3));
    let misplaced = misplace(&disks, 3, 4);
    write(&one, 5..10);
    drop(misplaced);
    assert!(Image::of(&disks.dir(3)) == before);

    let three = disks.boot(3);
    assert_eq!(three.id(), id);
    assert_has(&three, 0..10);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_start_with_swapped_directories_changes_nothing() {
    keep_warnings();
    let disks = Disks::new(3, 0);
    let [one, two, three] = disks.bootstrap();
    write(&one, 0..5);
    drop((two, three));
    let images = || [2, 3].map(|id| Image::of(&disks.dir(id)));
    let before = images();
    drop([misplace(&disks, 2, 3), misplace(&disks, 3, 2)]);
    assert!(images() == before);

    let [two, three] = [2, 3].map(|id| disks.boot(id));
    assert_has(&two, 0..5);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_start_with_an_empty_volume_costs_the_member_nothing() {
    let disks = Disks::new(3, 1);
    let [one, two, three] = disks.bootstrap();
    write(&three, 0..5);
    drop(three);
    let host = Host::open(disks.dir(4), CLUSTER, disks.address(3)).unwrap();
    let empty = run(&host, "main", &disks.config.clone().joining());
    wait_for_reason(&empty, NotMemberReason::Wiped);
    write(&one, 5..10);
    drop((empty, host));

    let three = disks.boot(3);
    assert_has(&three, 0..10);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_wrong_cluster_name_or_path_or_an_address_that_nobody_can_dial_is_refused() {
    let disks = Disks::new(1, 0);
    write(&disks.boot(1), 0..5);
    let dir = disks.dir(1);
    let address = disks.address(1);
    let before = Image::of(&dir);
    let kind = |dir, cluster, address| Host::open(dir, cluster, address).unwrap_err().kind();
    assert_eq!(kind(dir.clone(), "staging", address), ErrorKind::InvalidInput);
    assert_eq!(kind(dir.clone(), "", address), ErrorKind::InvalidInput);
    assert_eq!(kind(dir.clone(), CLUSTER, "0.0.0.0:7000"), ErrorKind::InvalidInput);
    assert_eq!(kind(dir.join("groups"), CLUSTER, address), ErrorKind::AlreadyExists);
    assert_eq!(kind(disks.group_dir(1), CLUSTER, address), ErrorKind::AlreadyExists);
    assert!(Image::of(&dir) == before);
    assert_has(&disks.boot(1), 0..5);
}

#[test]
fn a_directory_without_its_metadata_is_refused_rather_than_taken_for_a_new_one() {
    let disks = Disks::new(1, 0);
    write(&disks.boot(1), 0..5);
    let meta = disks.group_dir(1).join("meta");
    let content = fs::read(&meta).unwrap();
    fs::remove_file(&meta).unwrap();
    assert_eq!(disks.try_start(1, Numbers::default()).unwrap_err().kind(), ErrorKind::InvalidData);
    fs::write(&meta, content).unwrap();
    assert_has(&disks.boot(1), 0..5);
}
