//! Initial members that disagree, or that have lost their disks.

use crate::operator::*;
use crate::streams::Switchboard;
use crate::support::*;
use little_raft_cluster::backup::{self, Recovery, recover};
use little_raft_cluster::config::{Bootstrap, Consent};
use little_raft_cluster::error::{FenceReason, NotMemberReason};
use little_raft_cluster::{Error, Host};
use std::time::Duration;

#[test]
fn initial_members_wait_for_each_other_and_their_calls_say_who_is_missing() {
    let disks = Disks::new(3, 0).impatient();
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    let missing = NotMemberReason::NoAnswer { addresses: disks.addresses_of(&[3]) };
    wait_for_reason(&two, missing.clone());
    wait_until_eq(|| one.submit(100).wait(), Err(Error::NotMember(missing)));

    let three = disks.boot(3);
    write(&three, 0..5);
    assert_has(&one, 0..5);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn nobody_bootstraps_a_group_without_being_told_to() {
    let disks = Disks::new(2, 0);
    let mut passive = disks.config.clone();
    passive.bootstrap = Bootstrap::Never;
    let one = disks.boot(1);
    let two = disks.boot_with(2, passive);
    wait_for_reason(&one, NotMemberReason::Unwilling { addresses: disks.addresses_of(&[2]) });
    wait_for_reason(&two, NotMemberReason::NoGroup);

    drop(two);
    write(&disks.boot(2), 0..5);
}

#[test]
fn one_initial_member_brings_the_state_if_all_others_consent() {
    let disks = Disks::new(3, 0);
    let config = |bootstrap, consent| {
        let mut config = disks.config.clone();
        config.bootstrap = bootstrap;
        config.consent = consent;
        config
    };
    let start = |config| disks.host(3).start("main", config, numbers(0..5)).unwrap();
    let one = disks.boot_with(1, config(Bootstrap::Never, Consent::ToAny));
    let two = disks.boot_with(2, config(Bootstrap::Never, Consent::ToRestore));
    let three = start(config(Bootstrap::New, Consent::Never));
    wait_for_reason(&three, NotMemberReason::Unwilling { addresses: disks.addresses_of(&[2]) });

    // A restore also wins over a plan to bootstrap an empty group.
    drop((two, three));
    let two = disks.boot_with(2, config(Bootstrap::New, Consent::ToRestore));
    assert_eq!(two.group_id(), None);
    let three = start(config(Bootstrap::Restore, Consent::Never));
    wait_for_voters(&[&one, &two, &three]);
    assert_has(&one, 0..5);
    assert_has(&two, 0..5);
    assert!(one.group_id().is_some() && one.group_id() == three.group_id());
}

#[test]
fn a_wrong_list_of_initial_members_is_named_and_can_be_mended() {
    let disks = Disks::new(3, 1);
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    let three = disks.boot_with(3, disks.listing(&[1, 3, 4]));
    let other_list = |id, initial_members| NotMemberReason::OtherInitialMembers {
        address: disks.address(id).into(),
        initial_members: disks.addresses_of(initial_members),
    };
    wait_for_reason(&one, other_list(3, &[1, 3, 4]));
    wait_for_reason(&three, other_list(2, &[1, 2, 3]));

    drop(three);
    // The order makes no difference.
    let three = disks.boot_with(3, disks.listing(&[3, 1, 2]));
    write(&three, 0..5);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn the_list_of_initial_members_no_longer_matters_once_the_group_exists() {
    let disks = Disks::new(2, 1);
    let [one, two] = disks.bootstrap();
    write(&one, 0..5);
    drop((one, two));
    let one = disks.boot_with(1, disks.listing(&[1]));
    let two = disks.boot_with(2, disks.listing(&[2, 3]));
    assert_has(&one, 0..5);
    wait_for_voters(&[&one, &two]);
}

#[test]
fn initial_members_that_lack_the_backup_cannot_make_the_group_start_empty() {
    for lacking in [&[3][..], &[1, 2]] {
        let disks = Disks::new(3, 0);
        let file = disks.dir(1).with_file_name("backup");
        backup::write(&file, &numbers(0..50)).unwrap();
        let restore = |id| {
            let state: Numbers = backup::read(&file).unwrap();
            disks.host(id).start("main", disks.config.clone().restoring(), state).unwrap()
        };
        let mut replicas =
            [1, 2, 3].map(|id| if lacking.contains(&id) { disks.boot(id) } else { restore(id) });
        wait_for_reason(
            &replicas[0],
            NotMemberReason::OtherState { address: disks.address(3).into() },
        );
        wait_for_reason(
            &replicas[2],
            NotMemberReason::OtherState { address: disks.address(1).into() },
        );

        for id in lacking {
            replicas[id - 1].stop().unwrap();
            replicas[id - 1] = restore(*id);
        }
        for replica in &replicas {
            assert_has(replica, 0..50);
        }
    }
}

#[test]
fn initial_members_with_a_timestamp_in_their_states_work_once_it_is_gone() {
    let disks = Disks::new(3, 0);
    let stamped = [1, 2, 3].map(|id| disks.try_start(id, numbers(0..id as u32)).unwrap());
    wait_for_reason(&stamped[0], NotMemberReason::OtherState { address: disks.address(2).into() });
    wait_for_reason(&stamped[2], NotMemberReason::OtherState { address: disks.address(1).into() });
    drop(stamped);

    let replicas = [1, 2, 3].map(|id| disks.try_start(id, numbers(7..8)).unwrap());
    assert_has(&replicas[0], 7..8);
}

#[test]
fn a_bootstrap_survives_a_restart_before_the_other_initial_member_has_heard_of_it() {
    let disks = Disks::new(2, 0);
    // This replica responds at once, but seldom sends a discovery request, so it is slow to find
    // that the group exists.
    let mut sleepy = disks.config.clone();
    sleepy.heartbeat_interval = Duration::from_millis(900);
    sleepy.election_timeout_range = (Duration::from_secs(1), Duration::from_secs(2));
    let two = disks.host(2).start("main", sleepy, numbers(0..50)).unwrap();
    let one = disks.try_start(1, numbers(0..50)).unwrap();
    wait_until_eq(|| one.members().len(), 2);
    drop((one, two));

    let [_one, two] = [1, 2].map(|id| disks.boot(id));
    assert_has(&two, 0..50);
}

#[test]
fn a_majority_of_wiped_initial_members_does_not_bootstrap_a_second_group() {
    let disks = Disks::new(3, 0);
    write(&disks.bootstrap::<Numbers, 3>()[2], 0..20);
    disks.wipe(1);
    disks.wipe(2);
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    wait_for_reason(&one, NotMemberReason::NoAnswer { addresses: disks.addresses_of(&[3]) });

    let three = disks.boot(3);
    wait_for_reason(&one, NotMemberReason::Wiped);
    wait_for_reason(&two, NotMemberReason::Wiped);
    assert_eq!(insist(|| three.read_stale(Numbers::clone)), numbers(0..20));
}

#[test]
fn a_rollout_that_gives_every_replica_an_empty_volume_bootstraps_no_second_group() {
    let disks = Disks::new(3, 0);
    let mut pods: [Replica; 3] = disks.bootstrap();
    for id in [1, 2, 3] {
        pods[id - 1].stop().unwrap();
        disks.wipe(id);
        pods[id - 1] = disks.boot(id);
        if id < 3 {
            wait_for_reason(&pods[id - 1], NotMemberReason::Wiped);
        }
    }
    wait_until("the first initial member to miss the group", || {
        matches!(
            pods[0].read_stale(|_| ()),
            Err(Error::NotMember(NotMemberReason::EarlierGroup { .. }))
        )
    });
    wait_for_reason(
        &pods[2],
        NotMemberReason::Unwilling { addresses: disks.addresses_of(&[1, 2]) },
    );
}

#[test]
fn wiped_initial_members_rejoin_the_members_that_joined_after_them() {
    let mut disks = Disks::new(2, 3);
    disks.config = disks.config.replacing();
    disks.config.heartbeat_interval *= 3;
    let [one, two, three, four, five] = [1, 2, 3, 4, 5].map(|id| disks.boot(id));
    wait_for_voters(&[&one, &two, &three, &four, &five]);
    write(&five, 0..5);
    drop((one, two));
    disks.wipe(1);
    disks.wipe(2);

    // However busy the machine is, this gives the others enough time to reach the initial members.
    disks.config.election_timeout_range = (DEADLINE, DEADLINE);
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    wait_for_voters(&[&one, &two, &three, &four, &five]);
    assert_has(&one, 0..5);
    assert_has(&two, 0..5);
}

/// A group of one grows to three voters, takes 20 writes, and is stopped.
fn grown_cluster() -> Disks {
    let disks = Disks::new(1, 2);
    let replicas = disks.grow_to_three();
    write(&replicas[0], 0..20);
    disks
}

#[test]
fn a_wiped_sole_initial_member_that_its_peers_reach_in_time_waits_to_be_added() {
    let disks = grown_cluster();
    disks.wipe(1);
    let [two, three] = [2, 3].map(|id| disks.boot(id));
    // However busy the machine is, this gives the peers enough time.
    let mut config = disks.config.clone();
    config.election_timeout_range = (DEADLINE, DEADLINE);
    let one = disks.boot_with(1, config);
    wait_for_reason(&one, NotMemberReason::Wiped);
    assert_eq!(one.submit(100).wait(), Err(Error::NotMember(NotMemberReason::Wiped)));

    add(&two, &one);
    assert_has(&one, 0..20);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_wiped_replica_that_has_bootstrapped_alone_again_is_fenced_when_its_peers_reach_it() {
    let disks = grown_cluster();
    disks.wipe(1);
    // The peers are healthy throughout, but at first nobody can dial the new machine of replica 1.
    let board = Switchboard::default();
    let hosts = [1, 2, 3].map(|id| {
        Host::open_with(disks.dir(id), CLUSTER, disks.address(id), board.transport()).unwrap()
    });
    let _plugs = [board.plug(&hosts[1]), board.plug(&hosts[2])];
    let [one, two, three] = hosts.each_ref().map(|host| run(host, "main", &disks.config));
    write(&one, 100..105);
    write(&two, 20..30);

    let _plug = board.plug(&hosts[0]);
    wait_until_fenced(&one, FenceReason::Superseded);
    wait_until_fenced(&run(&hosts[0], "main", &disks.config), FenceReason::Superseded);
    assert_has(&three, 0..30);

    // The operator saves what the second group has acknowledged, and decides for the first.
    assert_eq!(
        recover([disks.dir(1)], "main", Recovery::from_quorum(), |_| Ok(Numbers::default()))
            .unwrap()
            .state,
        numbers(100..105)
    );
    hosts[0].erase("main").unwrap();
    let one = run(&hosts[0], "main", &disks.listing(&[2]));
    add(&two, &one);
    assert_has(&one, 0..30);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_superseded_initial_member_is_a_member_again_if_its_old_directory_turns_up() {
    let disks = grown_cluster();
    let original = Image::of(&disks.dir(1));
    disks.wipe(1);
    let one = disks.boot(1);
    write(&one, 100..105);
    let two = disks.boot(2);
    wait_until_fenced(&one, FenceReason::Superseded);

    original.write_to(&disks.dir(1));
    assert_has(&disks.boot(1), 0..20);
    drop(two);
}

#[test]
fn a_group_that_has_kept_its_quorum_only_warns_of_a_restore_even_after_a_restart() {
    keep_warnings();
    let disks = grown_cluster().calm();
    let [two, three] = [2, 3].map(|id| disks.boot(id));
    assert_has(&two, 0..20);
    let [one] = disks.restore([1], &numbers(100..105));
    wait_for_warning(&format!("replica {} of main ignores", one.address()));
    write(&one, 105..110);
    assert_has(&one, 100..110);
    wait_for_warning(&format!("of main ignores {},", one.address()));
    assert_has(&two, 0..20);
    drop((two, three));
    assert_has(&[2, 3].map(|id| disks.boot(id))[0], 0..20);
}

#[test]
fn old_machines_refuse_calls_beside_a_restored_group_until_the_operator_keeps_theirs() {
    let disks = grown_cluster();
    let [one] = disks.restore([1], &numbers(0..20));
    write(&one, 20..25);
    for old in &[2, 3].map(|id| disks.boot(id)) {
        wait_until_eq(|| old.read_stale(|_| ()), Err(Error::Obsolete));
        assert_eq!(old.submit(100).wait(), Err(Error::Obsolete));
        assert_eq!(old.remove_member(one.address()).wait(), Err(Error::Obsolete));
    }
    assert_has(&one, 0..25);
    drop(one);

    let [two, three] = [2, 3].map(|id| disks.boot(id));
    assert_eq!(three.read(|_| ()).wait(), Err(Error::Obsolete));
    insist(|| two.keep_group().wait());
    assert_has(&three, 0..20);
    assert_has(&two, 0..20);
}

#[test]
fn a_sole_initial_member_does_not_yield_to_the_group_that_it_bootstrapped_on_a_wrong_volume() {
    keep_warnings();
    let disks = Disks::new(1, 1);
    write(&disks.boot(1), 0..5);
    let right_volume = Image::of(&disks.dir(1));
    disks.wipe(1);
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    add(&one, &two);
    drop(one);

    right_volume.write_to(&disks.dir(1));
    let one = disks.boot(1);
    wait_for_warning(&format!("{} of main ignores {}", one.address(), two.address()));
    write(&one, 5..10);
    drop(two);
    assert_has(&disks.erase_and_add(2, &one), 0..10);
}

#[test]
fn a_sole_initial_member_that_was_once_removed_and_added_again_still_yields() {
    let disks = Disks::new(1, 2);
    let [one, two, three] = disks.grow_to_three();
    insist(|| two.remove_member(one.address()).wait());
    wait_until_fenced(&one, FenceReason::Removed);
    disks.host(1).erase("main").unwrap();
    let one = disks.boot_with(1, disks.listing(&[2]));
    add(&two, &one);
    wait_for_voters(&[&one, &two, &three]);
    drop((one, two, three));

    std::fs::remove_dir_all(disks.group_dir(1)).unwrap();
    disks.host(1).erase("main").unwrap();
    let one = disks.boot(1);
    write(&one, 100..105);
    let _two = disks.boot(2);
    wait_until_fenced(&one, FenceReason::Superseded);
}

#[test]
fn a_replica_that_is_wiped_long_after_a_restore_asks_to_be_added_rather_than_to_restore_again() {
    let disks = Disks::new(3, 0);
    let [one, _two, three] = disks.restore([1, 2, 3], &numbers(0..5));
    write(&three, 5..10);
    drop(three);
    disks.wipe(3);
    let three = disks.boot_with(3, disks.config.clone().restoring());
    wait_for_reason(&three, NotMemberReason::Wiped);
    add(&one, &three);
    assert_has(&three, 0..10);
}

#[test]
fn an_operator_can_decide_for_a_superseded_group() {
    let disks = grown_cluster();
    disks.wipe(1);
    let one = disks.boot(1);
    write(&one, 100..105);
    let _two = disks.boot(2);
    wait_until_fenced(&one, FenceReason::Superseded);

    let one = disks.boot_with(1, disks.config.clone().restoring());
    write(&one, 105..110);
    drop(one);
    assert_has(&disks.boot(1), 100..110);
}

#[test]
fn an_initial_member_that_lists_only_itself_waits_if_others_count_on_it() {
    let disks = Disks::new(2, 0);
    let two = disks.boot(2);
    // However busy the machine is, this gives the other initial member enough time.
    let mut config = disks.listing(&[1]);
    config.election_timeout_range = (Duration::from_secs(3), DEADLINE);
    let one = disks.boot_with(1, config);
    let initial_members = disks.addresses_of(&[1, 2]);
    wait_for_reason(
        &one,
        NotMemberReason::OtherInitialMembers { address: disks.address(2).into(), initial_members },
    );

    drop(one);
    wait_for_voters(&[&disks.boot(1), &two]);
}

#[test]
fn an_initial_member_with_a_backup_does_not_join_a_group_that_lacks_it() {
    let disks = Disks::new(1, 1);
    let one = disks.boot(1);
    write(&one, 100..105);
    let config = disks.listing(&[1, 2]).restoring().joining();
    let two = disks.host(2).start("main", config, numbers(0..50)).unwrap();
    wait_for_reason(&two, NotMemberReason::Unwilling { addresses: disks.addresses_of(&[1]) });
}

#[test]
fn a_mistyped_cluster_name_can_be_corrected_until_there_is_data() {
    let disks = Disks::new(2, 0);
    let mistyped = Host::open(disks.dir(2), "mistyped", disks.address(2)).unwrap();
    let two = run(&mistyped, "main", &disks.config);
    wait_for_reason(&two, NotMemberReason::NoAnswer { addresses: disks.addresses_of(&[1]) });
    drop((two, mistyped));
    write(&disks.bootstrap::<Numbers, 2>()[1], 0..5);
}

#[test]
fn a_new_group_elects_its_first_leader_without_an_election_timeout() {
    let mut disks = Disks::new(3, 0);
    let (shortest, _) = disks.config.election_timeout_range;
    disks.config.election_timeout_range = (shortest, 10_000 * DEADLINE);
    let [_first, second, _third] = disks.bootstrap::<Sum, 3>();
    assert_eq!(second.submit(1).wait(), Ok(1));
}
