//! Groups that come and go, or lose their directories, while their hosts keep running.

use crate::operator::*;
use crate::support::*;
use little_raft_cluster::backup::{Recovery, recover};
use little_raft_cluster::error::{FenceReason, NotMemberReason};
use little_raft_cluster::{Config, Error, Host, State};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

fn run_all<const N: usize>(hosts: &[Host; N], group: &str, config: &Config) -> [Replica; N] {
    let replicas = hosts.each_ref().map(|host| run(host, group, config));
    wait_for_voters(&replicas.each_ref());
    replicas
}

#[test]
fn a_group_is_deleted_and_created_again_while_another_one_runs() {
    let disks = Disks::new(3, 0);
    let hosts = [1, 2, 3].map(|id| disks.host(id));
    let other = run_all(&hosts, "other", &disks.config);
    let tenant = run_all(&hosts, "tenant", &disks.config);
    write(&other[0], 200..205);
    write(&tenant[0], 0..5);

    drop(tenant);
    for host in &hosts {
        host.erase("tenant").unwrap();
    }
    assert!(!disks.dir(1).join("groups/tenant").exists());

    let start =
        |host: &Host| host.start("tenant", disks.config.clone(), numbers(100..105)).unwrap();
    let tenant = hosts.each_ref().map(start);
    assert_has(&tenant[2], 100..105);
    assert_has(&other[2], 200..205);
}

/// Three voters take some writes and stop. Then these machines erase the group.
fn erased_on(ids: &[usize]) -> Disks {
    let disks = Disks::new(3, 0);
    let hosts = [1, 2, 3].map(|id| disks.host(id));
    write(&run_all(&hosts, "main", &disks.config)[2], 0..5);
    for id in ids {
        hosts[id - 1].erase("main").unwrap();
    }
    disks
}

#[test]
fn a_straggler_of_a_deleted_group_serves_no_calls() {
    let disks = erased_on(&[1, 2]).impatient();
    let [one, _two, three] = [1, 2, 3].map(|id| disks.boot(id));
    wait_for_reason(&one, NotMemberReason::Wiped);
    let (read, write) = (three.read(|_| ()), three.submit(5));
    assert!(read.wait().is_err() && write.wait().is_err());
}

#[test]
fn a_straggler_takes_part_in_the_next_bootstrap_once_it_is_erased() {
    let disks = erased_on(&[1, 2]);
    let [one, two, three] = [1, 2, 3].map(|id| disks.boot(id));
    wait_for_reason(&one, NotMemberReason::Wiped);
    wait_for_reason(&two, NotMemberReason::Wiped);
    drop(three);
    disks.host(3).erase("main").unwrap();
    let three = disks.boot(3);
    wait_for_voters(&[&one, &two, &three]);
    write(&three, 100..105);
    assert_has(&one, 100..105);
}

#[test]
fn a_straggler_does_not_supersede_the_sole_initial_member_of_the_next_group() {
    keep_warnings();
    let disks = erased_on(&[1, 2]);
    let one = disks.boot_with(1, disks.listing(&[1]));
    write(&one, 100..105);
    let three = disks.boot(3);
    wait_for_warning(&format!("{} of main ignores {}", one.address(), three.address()));
    drop(three);
    assert_has(&disks.erase_and_add(3, &one), 100..105);
}

#[test]
fn once_a_straggler_is_gone_only_a_host_that_has_not_erased_its_group_needs_a_restart() {
    let disks = erased_on(&[2]);
    disks.wipe(1);
    let config = disks.listing(&[1, 2]);
    let three = disks.boot(3);
    let one = disks.boot_with(1, config.clone());
    wait_for_reason(&one, NotMemberReason::Wiped);
    let two = disks.boot_with(2, config.clone());
    wait_for_reason(&two, NotMemberReason::Wiped);
    drop(three);
    wait_for_reason(&two, NotMemberReason::Unwilling { addresses: disks.addresses_of(&[1]) });

    drop(one);
    let one = disks.boot_with(1, config);
    wait_for_voters(&[&one, &two]);
    assert_has(&two, 0..0);
}

#[test]
fn an_erased_member_that_has_bootstrapped_alone_is_superseded_if_its_group_lives_on() {
    let disks = erased_on(&[1]);
    let one = disks.boot_with(1, disks.listing(&[1]));
    write(&one, 100..105);
    let [two, _three] = [2, 3].map(|id| disks.boot(id));
    wait_until_fenced(&one, FenceReason::Superseded);
    assert_has(&disks.erase_and_add(1, &two), 0..5);
}

#[test]
fn a_group_is_not_presumed_deleted_because_a_fenced_member_was_erased() {
    let disks = erased_on(&[]);
    let old_copy = Image::of(&disks.dir(1));
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    write(&one, 5..10);
    // This makes replica 2 ask who is there, so it learns of the restart.
    add(&two, &one);
    drop(one);
    old_copy.write_to(&disks.dir(1));
    wait_until_fenced(&disks.boot(1), FenceReason::RolledBack);
    drop(two);

    disks.host(1).erase("main").unwrap();
    let one = disks.boot_with(1, disks.listing(&[1]));
    write(&one, 100..105);
    let _two = disks.boot(2);
    wait_until_fenced(&one, FenceReason::Superseded);
}

#[test]
fn a_group_leaves_a_host_and_comes_back_while_another_one_runs() {
    let disks = Disks::new(2, 0);
    let hosts = [1, 2].map(|id| disks.host(id));
    let other = run_all(&hosts, "other", &disks.config);
    let [one, two] = run_all(&hosts, "main", &disks.config.clone().joining());
    write(&two, 0..5);
    insist(|| one.remove_member(two.address()).wait());
    wait_until_fenced(&two, FenceReason::Removed);
    hosts[1].erase("main").unwrap();
    write(&one, 5..10);
    write(&other[1], 200..205);

    let two = run(&hosts[1], "main", &disks.config.clone().joining());
    assert_has(&two, 0..10);
    wait_for_voters(&[&one, &two]);
    assert_has(&other[0], 200..205);
}

#[test]
fn a_lost_directory_is_repaired_while_another_group_runs() {
    let disks = Disks::new(3, 0);
    let hosts = [1, 2, 3].map(|id| disks.host(id));
    let other = run_all(&hosts, "other", &disks.config);
    let [one, two, three] = run_all(&hosts, "main", &disks.config);
    write(&three, 0..5);
    drop(three);
    fs::remove_dir_all(disks.group_dir(3)).unwrap();

    let three = run(&hosts[2], "main", &disks.config);
    wait_for_reason(&three, NotMemberReason::Wiped);
    write(&other[2], 200..205);
    add(&one, &three);
    assert_has(&three, 0..5);
    wait_for_voters(&[&one, &two, &three]);
    wait_for_voters(&other.each_ref());
}

#[test]
fn a_lone_replica_whose_directory_is_lost_does_not_start_empty_until_it_is_erased() {
    let disks = Disks::new(1, 0);
    write(&disks.boot(1), 0..5);
    let image = Image::of(&disks.group_dir(1));
    fs::remove_dir_all(disks.group_dir(1)).unwrap();
    for _start in 0..2 {
        assert_eq!(disks.boot(1).submit(100).wait(), Err(Error::NotMember(NotMemberReason::Lost)));
    }
    image.write_to(&disks.group_dir(1));
    assert_has(&disks.boot(1), 0..5);

    fs::remove_dir_all(disks.group_dir(1)).unwrap();
    disks.host(1).erase("main").unwrap();
    assert_has(&disks.boot(1), 0..0);
}

#[test]
fn a_lone_replica_whose_directory_is_lost_can_be_restored() {
    let disks = Disks::new(1, 0);
    write(&disks.boot(1), 0..5);
    fs::remove_dir_all(disks.group_dir(1)).unwrap();
    let restore = || disks.host(1).start("main", disks.config.clone().restoring(), numbers(0..3));
    write(&restore().unwrap(), 3..10);
    // A start script that keeps restoring does no harm.
    assert_has(&restore().unwrap(), 0..10);
}

#[test]
fn one_group_is_recovered_while_another_one_runs() {
    let disks = Disks::new(1, 0);
    let host = disks.host(1);
    let other = run(&host, "other", &disks.config);
    write(&other, 200..205);
    write(&run(&host, "main", &disks.config), 0..5);
    assert_eq!(
        recover([disks.dir(1)], "main", Recovery::from_quorum(), |_| Ok(Numbers::default()))
            .unwrap()
            .state,
        numbers(0..5)
    );
    assert_has(&other, 200..205);
}

#[test]
fn a_new_group_whose_listed_initial_members_were_replaced_works_once_the_list_is_corrected() {
    let disks = Disks::new(3, 2);
    let hosts = [3, 4, 5].map(|id| disks.host(id));
    let retired = [1, 2].map(|id| disks.boot(id));
    let main = hosts.each_ref().map(|host| run(host, "main", &disks.config));
    write(&main[0], 0..5);
    for (old, new) in retired.into_iter().zip(&main[1..]) {
        add(&main[0], new);
        insist(|| main[0].remove_member(old.address()).wait());
    }

    let stuck = hosts.each_ref().map(|host| run(host, "new", &disks.config));
    for replica in &stuck {
        wait_for_reason(
            replica,
            NotMemberReason::NoAnswer { addresses: disks.addresses_of(&[1, 2]) },
        );
    }
    drop(stuck);
    let new = run_all(&hosts, "new", &disks.listing(&[3, 4, 5]));
    write(&new[1], 100..105);
    assert_has(&main[2], 0..5);
}

#[test]
fn a_replica_stops_with_its_last_handle_although_calls_and_subscriptions_are_left() {
    let disks = Disks::new(1, 0);
    let host = disks.host(1);
    let start = || host.start("main", disks.config.clone(), Sum::default());
    let replica = start().unwrap();
    let clone = replica.clone();
    drop(replica);
    assert_eq!(clone.submit(1).wait(), Ok(1));
    assert!(start().is_err(), "the group is still running");

    let mut subscription = clone.subscribe();
    let write = clone.submit(2);
    let read = clone.read(|sum| sum.value);
    drop(clone);
    assert_eq!(subscription.changed().wait().err(), Some(Error::Stopped));
    assert_eq!(start().unwrap().submit(0).wait().map(|sum| sum >= 1), Ok(true));
    assert_eq!(read.wait(), Err(Error::Stopped));
    drop(write);
}

#[test]
fn a_store_that_is_being_read_when_its_last_handle_goes_is_dropped_after_that_read() {
    /// The counter tells how many copies of the state are left.
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Counted(#[serde(skip)] Arc<()>);

    impl State for Counted {
        type Command = ();
        type Outcome = ();

        fn apply(&mut self, (): ()) {}
    }

    let mut disks = Disks::new(1, 0);
    // The stop may want to wait for the read that it is called from.
    disks.config.stop_timeout = Duration::from_secs(1);
    let replica = disks.start::<Counted>(1);
    replica.submit(()).wait().unwrap();
    let _idle = replica.read(|_| ());
    let last = replica.clone();
    let read = replica.read(move |state| {
        drop(last);
        Arc::downgrade(&state.0)
    });
    drop(replica);
    assert_eq!(read.wait().unwrap().strong_count(), 0);
}
