//! How replicas on hosts join a group, and how they leave it.

use crate::operator::*;
use crate::rows::*;
use crate::support::*;
use little_raft_cluster::error::{AddressError, FenceReason, NotMemberReason};
use little_raft_cluster::{Error, Host};

#[test]
fn a_stateful_set_has_the_same_settings_at_every_start() {
    let mut disks = Disks::new(3, 1);
    disks.config = disks.config.joining();
    let mut pods = [1, 2, 3].map(|id| disks.boot(id));
    write(&pods[0], 0..5);
    for id in [3, 2, 1] {
        pods[id - 1].stop().unwrap();
        pods[id - 1] = disks.boot(id);
        assert_has(&pods[id - 1], 0..5);
    }
    drop(pods);

    let pods = [1, 2, 3, 4].map(|id| disks.boot(id));
    wait_for_voters(&pods.each_ref());
    assert_has(&pods[3], 0..5);
}

#[test]
fn a_single_replica_grows_with_the_same_settings_at_every_start() {
    let mut disks = Disks::new(1, 2);
    disks.config = disks.config.joining();
    write(&disks.boot(1), 0..5);
    let pods = [1, 2, 3].map(|id| disks.boot(id));
    wait_for_voters(&pods.each_ref());
    write(&pods[2], 5..10);
    drop(pods);

    // The others no longer need the initial member, although it is their only seed.
    let [two, three] = [2, 3].map(|id| disks.boot(id));
    write(&two, 10..15);
    let one = disks.boot(1);
    assert_has(&one, 0..15);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_joiner_only_needs_the_address_of_a_follower_but_has_to_ask() {
    let disks = Disks::new(2, 1);
    let [one, two] = [1, 2].map(|id| disks.boot_with(id, disks.config.clone().joining()));
    write(&one, 0..5);
    make_leader(&one);
    let shy = disks.boot_with(3, disks.listing(&[2]));
    let not_added = NotMemberReason::NotAdded { member: two.address().into() };
    wait_for_reason(&shy, not_added.clone());
    assert_eq!(shy.submit(100).wait(), Err(Error::NotMember(not_added)));
    wait_for_voters(&[&one, &two]);
    drop(shy);

    let three = disks.boot_with(3, disks.listing(&[2]).joining());
    assert_has(&three, 0..5);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_joiner_only_replaces_a_member_if_it_is_told_to() {
    keep_warnings();
    let disks = Disks::new(3, 0);
    let [one, two, three] =
        [1, 2, 3].map(|id| disks.boot_with(id, disks.config.clone().replacing()));
    write(&one, 0..5);
    wait_for_voters(&[&one, &two, &three]);
    let members = one.members();
    drop(three);
    disks.wipe(3);

    let three = disks.boot_with(3, disks.listing(&[2]).joining());
    // By the time that it logs this, it has asked many times.
    wait_for_warning(&format!(
        "{} of main is not a member yet: {}",
        three.address(),
        NotMemberReason::Wiped
    ));
    assert_eq!(one.members(), members);
    drop(three);

    let three = disks.boot_with(3, disks.listing(&[2]).replacing());
    assert_has(&three, 0..5);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn the_members_decide_who_joins_or_replaces() {
    keep_warnings();
    let disks = Disks::new(3, 1);
    let one = disks.boot(1);
    let [two, three] = [2, 3].map(|id| disks.boot_with(id, disks.config.clone().joining()));
    write(&one, 0..5);
    wait_for_voters(&[&one, &two, &three]);
    let members = one.members();
    drop(three);
    disks.wipe(3);

    let replacer = disks.boot_with(3, disks.listing(&[2]).replacing());
    let joiner = disks.boot_with(4, disks.listing(&[1]).joining());
    for newcomer in [&replacer, &joiner] {
        wait_for_warning(&format!("does not let {} join by itself", newcomer.address()));
        assert!(matches!(newcomer.read_stale(|_| ()), Err(Error::NotMember(_))));
    }
    assert_eq!(one.members(), members);
    add(&one, &joiner);
    assert_has(&joiner, 0..5);
}

/// Stops replica 3, and takes its volume away.
fn unmount(disks: &Disks, three: Replica) -> Image {
    drop(three);
    let volume = Image::of(&disks.dir(3));
    disks.wipe(3);
    volume
}

#[test]
fn a_volume_that_was_replaced_automatically_returns_under_a_new_id() {
    let mut disks = Disks::new(3, 0);
    disks.config = disks.config.replacing();
    let [one, two, three] = disks.bootstrap();
    write(&three, 0..5);
    let old_id = three.id();
    let volume = unmount(&disks, three);
    for _start in 0..2 {
        let stand_in = disks.boot(3);
        wait_for_voters(&[&one, &two, &stand_in]);
        write(&stand_in, 5..100);
        unmount(&disks, stand_in);
    }

    volume.write_to(&disks.dir(3));
    let three = disks.boot(3);
    assert_has(&three, 0..100);
    assert_ne!(three.id(), old_id);
    wait_until("its vote", || {
        one.status().is_some_and(|it| !it.is_changing && it.membership.voters.contains(&three.id()))
    });
    wait_for_voters(&[&one, &two, &three]);
    drop((one, three));
    assert_has(&disks.boot(3), 0..100);
}

#[test]
fn a_volume_that_an_operator_has_removed_or_replaced_does_not_return() {
    for is_removed in [false, true] {
        let disks = Disks::new(3, 0);
        let replacing = disks.config.clone().replacing();
        let [one, two, three] = [1, 2, 3].map(|id| disks.boot_with(id, replacing.clone()));
        wait_for_voters(&[&one, &two, &three]);
        let volume = unmount(&disks, three);
        let successor = if is_removed {
            insist(|| one.remove_member(disks.address(3)).wait());
            disks.boot_with(3, replacing.clone())
        } else {
            disks.erase_and_add(3, &one)
        };
        wait_for_voters(&[&one, &two, &successor]);
        drop(successor);
        volume.write_to(&disks.dir(3));
        wait_until_fenced(&disks.boot_with(3, replacing), FenceReason::Removed);
    }
}

#[test]
fn a_replacement_does_not_dial_the_member_that_had_its_address() {
    let disks = Disks::new(3, 0);
    let [one, _two, three] = disks.bootstrap::<Numbers, 3>();
    drop(three);
    disks.wipe(3);
    let host = disks.host(3);
    let three = run(&host, "main", &disks.config);
    insist(|| one.add_learner(three.address()).wait());
    wait_until_eq(|| three.members().len(), 4);
    // A note goes to all members.
    three.publish_note("hello").unwrap();
    wait_until("the note", || one.notes().contains_key(&three.id()));
    add(&three, &three);
    assert!(!host.traffic().contains_key(host.address()));
}

#[test]
fn a_learner_serves_calls_and_can_be_promoted_later() {
    let disks = Disks::new(1, 1);
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    insist(|| one.add_learner(two.address()).wait());
    write(&two, 0..5);
    assert_eq!(two.status().unwrap().membership.learners, [two.id()].into());
    add(&two, &two);
    wait_for_voters(&[&one, &two]);
}

#[test]
fn add_voter_says_why_it_cannot_add_an_address() {
    let disks = Disks::new(1, 2).impatient();
    let [one] = disks.bootstrap::<Numbers, 1>();
    let try_adding = |id| one.add_voter(disks.address(id)).wait();
    assert_eq!(one.add_voter("two words").wait(), Err(Error::WrongAddress(AddressError::Unknown)));
    wait_until_eq(|| try_adding(2), Err(Error::WrongAddress(AddressError::NoAnswer)));

    let host = disks.host(2);
    let _other_group = run(&host, "other", &disks.listing(&[2]));
    wait_until_eq(|| try_adding(2), Err(Error::WrongAddress(AddressError::NoAnswer)));

    let stranger = disks.boot_with(3, disks.listing(&[3]));
    write(&stranger, 100..105);
    wait_until_eq(|| try_adding(3), Err(Error::WrongAddress(AddressError::OtherGroup)));
    assert_has(&stranger, 100..105);
    wait_for_voters(&[&one]);
}

/// Replica 3 has been removed. It has to say so, also after a restart, until it is erased.
fn stays_removed_until_it_is_erased(disks: &Disks, [one, two, three]: [Replica; 3]) {
    let mut subscription = three.subscribe();
    wait_until_fenced(&three, FenceReason::Removed);
    assert_eq!(subscription.changed().wait(), Err(Error::Fenced(FenceReason::Removed)));
    write(&one, 5..10);
    wait_until_fenced(&disks.boot_with(3, disks.config.clone().replacing()), FenceReason::Removed);
    wait_for_voters(&[&one, &two]);

    let three = disks.erase_and_add(3, &one);
    assert_has(&three, 0..10);
    wait_for_voters(&[&one, &two, &three]);
}

#[test]
fn a_replica_that_is_removed_while_it_runs_is_fenced() {
    let disks = Disks::new(3, 0);
    let [one, two, three] = disks.bootstrap();
    write(&three, 0..5);
    insist(|| one.remove_member(three.address()).wait());
    stays_removed_until_it_is_erased(&disks, [one, two, three]);
}

#[test]
fn a_replica_that_was_removed_while_it_was_off_finds_out_after_the_others_have_restarted() {
    let disks = Disks::new(3, 0);
    let [one, two, three] = disks.bootstrap();
    write(&three, 0..5);
    drop(three);
    insist(|| one.remove_member(disks.address(3)).wait());
    drop((one, two));
    stays_removed_until_it_is_erased(&disks, [1, 2, 3].map(|id| disks.boot(id)));
}

#[test]
fn a_removed_replica_does_not_join_again_from_another_address() {
    let disks = Disks::new(2, 1);
    let [one, two] = disks.bootstrap();
    insist(|| one.remove_member(two.address()).wait());
    wait_until_fenced(&two, FenceReason::Removed);
    let host = Host::open(disks.dir(2), CLUSTER, disks.address(3)).unwrap();
    wait_until_fenced(&run(&host, "main", &disks.config.clone().replacing()), FenceReason::Removed);
    wait_for_voters(&[&one]);
}

#[test]
fn a_joiner_that_is_removed_while_it_loads_its_snapshot_stays_out() {
    let mut group = Group::new(1, 1, true);
    group.disks.config = group.disks.config.clone().joining();
    let [first] = group.bootstrap();
    let restore = &group.machine(2).restore;
    let gate = restore.gate.lock();
    let second = group.start(2);
    wait_until("the restore", || restore.calls() > 0);
    insist(|| first.remove_member(second.address()).wait());
    drop(gate);
    wait_until_eq(|| second.read_stale(Rows::len), Err(Error::Fenced(FenceReason::Removed)));
    assert_eq!(first.members().len(), 1);
}

#[test]
fn a_call_and_a_subscriber_that_are_already_waiting_hear_of_the_removal() {
    let disks = Disks::new(3, 0);
    let [one, two, three] = disks.bootstrap::<Numbers, 3>();
    drop(three);
    insist(|| one.remove_member(disks.address(3)).wait());
    drop((one, two));

    let three = disks.boot(3);
    let read = three.read(|_| ());
    let mut subscription = three.subscribe();
    let subscriber = std::thread::spawn(move || {
        loop {
            if let Err(error) = subscription.changed().wait() {
                return error;
            }
        }
    });
    let _others = [1, 2].map(|id| disks.boot(id));
    assert_eq!(read.wait(), Err(Error::Fenced(FenceReason::Removed)));
    assert_eq!(subscriber.join().unwrap(), Error::Fenced(FenceReason::Removed));
}

#[test]
fn a_replica_can_remove_itself() {
    let disks = Disks::new(3, 0).calm();
    let [one, two, three] = disks.bootstrap();
    make_leader(&one);
    for departing in [&three, &one] {
        assert_eq!(departing.remove_member(departing.address()).wait(), Ok(()));
        wait_until_fenced(departing, FenceReason::Removed);
    }
    wait_for_voters(&[&two]);
}

/// Machine 1 leads, and one of the three voters asks for all of them to be replaced.
fn all_voters_are_replaced_at_the_request_of(caller: usize) {
    let disks = Disks::new(3, 3).calm();
    let old: [Replica; 3] = disks.bootstrap();
    let new = [4, 5, 6].map(|id| disks.boot(id));
    write(&old[0], 0..5);
    make_leader(&old[0]);
    for learner in &new {
        insist(|| old[0].add_learner(learner.address()).wait());
    }
    for learner in &new {
        assert_has(learner, 0..5);
    }
    let voters = new.each_ref().map(Replica::address);
    assert_eq!(old[caller - 1].change_members(&voters, &[]).wait(), Ok(()));
    wait_for_voters(&new.each_ref());
    assert_has(&new[0], 0..5);
    for replica in &old {
        wait_until_fenced(replica, FenceReason::Removed);
    }
}

#[test]
fn a_follower_that_replaces_all_voters_is_told_that_it_has_worked() {
    all_voters_are_replaced_at_the_request_of(2);
}

#[test]
fn a_leader_that_replaces_all_voters_is_told_that_it_has_worked() {
    all_voters_are_replaced_at_the_request_of(1);
}
