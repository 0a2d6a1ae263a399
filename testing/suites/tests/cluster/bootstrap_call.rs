//! `Handle::bootstrap` and `bootstrap_from`, at the right time and at the wrong one.

use crate::operator::*;
use crate::rows::*;
use crate::support::*;
use little_raft_cluster::config::{Bootstrap, Consent};
use little_raft_cluster::error::{BootstrapRefusal, NotMemberReason};
use little_raft_cluster::health::Phase;
use little_raft_cluster::{Error, Handle, Store, backup};
use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::{fs, thread};

fn waiting(mut disks: Disks) -> Disks {
    disks.config.bootstrap = Bootstrap::Never;
    disks.config.consent = Consent::ToAny;
    disks
}

fn backup_of(disks: &Disks, store: &impl Store) -> PathBuf {
    let file = disks.dir(1).with_file_name("backup");
    backup::write(&file, store).unwrap();
    file
}

fn refused(reason: BootstrapRefusal) -> Result<(), Error> {
    Err(Error::CannotBootstrap(reason))
}

fn is_unusable(result: &Result<(), Error>) -> bool {
    matches!(result, Err(Error::CannotBootstrap(BootstrapRefusal::UnusableBackup(_))))
}

fn no_answer(disks: &Disks, id: usize) -> Result<(), Error> {
    Err(Error::NotMember(NotMemberReason::NoAnswer { addresses: disks.addresses_of(&[id]) }))
}

/// Waiting replicas whose stores begin with one row, and a backup with three.
fn with_stores(initial_members: usize, keeps_position: bool) -> (Group, PathBuf) {
    let mut group = Group::new(initial_members, 0, keeps_position);
    group.disks = waiting(group.disks);
    for id in 1..=initial_members {
        *group.machine(id).disk.lock() = ([(0, "initial".into())].into(), None);
    }
    let mut rows = Machine::new(false).open();
    rows.table.extend((0..3).map(|key| (key, "restored".into())));
    let file = backup_of(&group.disks, &rows);
    (group, file)
}

#[test]
fn a_failed_bootstrap_withdraws_its_plan() {
    let disks = waiting(Disks::new(2, 0).impatient());
    let file = backup_of(&disks, &numbers(0..5));
    let one = disks.boot(1);
    let before = Image::of(&disks.dir(1));
    assert_eq!(one.bootstrap_from(&file), no_answer(&disks, 2));
    assert_eq!(one.bootstrap(), no_answer(&disks, 2));
    assert!(before == Image::of(&disks.dir(1)));

    let two = disks.boot(2);
    wait_for_reason(&one, NotMemberReason::NoGroup);
    insist(|| two.bootstrap_from(&file));
    assert!(two.group_id().is_some());
    assert_has(&one, 0..5);
}

#[test]
fn the_plan_of_the_configuration_comes_back_after_a_failed_call() {
    let disks = Disks::new(2, 0).impatient();
    let one = disks.boot(1);
    assert_eq!(one.bootstrap_from(backup_of(&disks, &numbers(0..5))), no_answer(&disks, 2));
    assert_has(&disks.boot(2), 0..0);
}

#[test]
fn only_an_empty_seed_of_a_group_that_does_not_exist_can_bootstrap() {
    let disks = waiting(Disks::new(2, 1));
    let file = backup_of(&disks, &numbers(7..9));
    let restoring = disks.boot_with(1, disks.config.clone().restoring());
    assert_eq!(restoring.bootstrap(), refused(BootstrapRefusal::InProgress));
    drop(restoring);
    let [one, two, three] = [1, 2, 3].map(|id| disks.boot(id));
    assert_eq!(three.bootstrap(), refused(BootstrapRefusal::NotASeed));
    assert_eq!(two.bootstrap(), Ok(()));
    write(&one, 0..5);
    assert_eq!(one.bootstrap(), refused(BootstrapRefusal::AlreadyMember));
    assert_eq!(two.bootstrap_from(&file), refused(BootstrapRefusal::AlreadyMember));

    drop(two);
    disks.wipe(2);
    let two = disks.boot(2);
    let wiped = Err(Error::NotMember(NotMemberReason::Wiped));
    assert_eq!(two.bootstrap_from(&file), wiped);
    wait_for_reason(&two, NotMemberReason::Wiped);
    drop(one);
    assert_eq!(two.bootstrap(), wiped);
}

#[test]
fn a_backup_that_cannot_be_used_leaves_the_store_as_it_was() {
    for keeps_position in [false, true] {
        let (group, file) = with_stores(1, keeps_position);
        let mut one = group.start(1);
        group.machine(1).restore.fails.store(true, SeqCst);
        assert!(is_unusable(&one.bootstrap_from(&file)));
        let restores = group.machine(1).restore.calls();
        let bytes = fs::read(&file).unwrap();
        fs::write(&file, &bytes[..bytes.len() - 5]).unwrap();
        assert!(is_unusable(&one.bootstrap_from(&file)));
        assert_eq!(group.machine(1).restore.calls(), restores);
        if keeps_position {
            drop(one);
            one = group.start(1);
        }
        assert_eq!(one.bootstrap(), Ok(()));
        assert_eq!(rows_at(&one), 1);
    }
}

#[test]
fn a_backup_of_another_release_does_not_make_the_replica_outdated() {
    let disks = waiting(Disks::new(1, 0));
    let one = disks.boot(1);
    assert!(is_unusable(&one.bootstrap_from(backup_of(&disks, &Sum { value: 1 }))));
    assert!(matches!(one.read_stale(|_| ()), Err(Error::NotMember(_))));
    assert_eq!(one.bootstrap(), Ok(()));
    assert_has(&one, 0..0);
}

#[test]
fn a_crash_during_a_restore_keeps_its_data_out_of_a_plain_bootstrap() {
    for (keeps_position, repeats_at) in [(false, 0), (true, 0), (true, 1)] {
        let (group, file) = with_stores(2, keeps_position);
        let [one, two] = [1, 2].map(|id| group.start(id));
        group.machine(1).restore.panics.store(true, SeqCst);
        assert_eq!(one.bootstrap_from(&file), Err(Error::Stopped));
        drop(one);

        let replicas = [group.start(1), two];
        assert_eq!(replicas[0].bootstrap(), Err(Error::NotMember(NotMemberReason::Lost)));
        assert_eq!(replicas[repeats_at].bootstrap_from(&file), Ok(()));
        assert_eq!(replicas.each_ref().map(rows_at), [3, 3]);
    }
}

#[test]
fn a_backup_never_replaces_the_store_of_a_member_that_has_lost_its_directory() {
    let (group, file) = with_stores(1, true);
    let one = group.start(1);
    one.bootstrap().unwrap();
    write_and_compact(&one);
    drop(one);
    group.disks.wipe(1);
    assert_eq!(group.start(1).bootstrap_from(file), Err(Error::NotMember(NotMemberReason::Lost)));
}

/// Restores a backup at machine 1, and runs `meanwhile` while its store is loading that.
fn restore_slowly(
    group: &Group, replica: &Handle<Rows>, file: PathBuf, meanwhile: impl FnOnce(),
) -> Result<(), Error> {
    let restore = &group.machine(1).restore;
    thread::scope(|scope| {
        let gate = restore.gate.lock();
        let call = scope.spawn(|| replica.bootstrap_from(file));
        wait_until("the store to load the backup", || restore.calls() > 0);
        meanwhile();
        drop(gate);
        call.join().unwrap()
    })
}

#[test]
fn loading_a_backup_may_take_longer_than_a_call() {
    let (mut group, file) = with_stores(1, true);
    group.disks = group.disks.impatient();
    let one = group.start(1);
    let result = restore_slowly(&group, &one, file, || {
        assert_eq!(one.bootstrap(), refused(BootstrapRefusal::InProgress));
        for _ in 0..2 {
            assert!(one.read_barrier().wait().is_err());
        }
        assert_ne!(one.health().phase, Phase::Stuck);
    });
    assert_eq!(result, Ok(()));
    assert_eq!(rows_at(&one), 3);
}

#[test]
fn a_failure_after_the_backup_was_loaded_undoes_that() {
    let (group, file) = with_stores(1, true);
    let one = group.start(1);
    let fail_first_snapshot = || group.machine(1).snapshot.fails.store(true, SeqCst);
    assert_eq!(restore_slowly(&group, &one, file, fail_first_snapshot), Err(Error::Stopped));
    drop(one);
    let one = group.start(1);
    assert_eq!(one.bootstrap(), Ok(()));
    assert_eq!(rows_at(&one), 1);
}

#[test]
fn a_stop_ends_the_call() {
    let mut disks = waiting(Disks::new(2, 0));
    disks.config.consent = Consent::Never;
    let [one, _two] = [1, 2].map(|id| disks.boot(id));
    thread::scope(|scope| {
        let call = scope.spawn(|| one.bootstrap());
        wait_for_reason(&one, NotMemberReason::Unwilling { addresses: disks.addresses_of(&[2]) });
        one.stop().unwrap();
        assert_eq!(call.join().unwrap(), Err(Error::Stopped));
    });
    assert_eq!(one.bootstrap(), Err(Error::Stopped));
}

#[test]
fn the_outcome_is_unknown_once_another_replica_can_act_on_our_plan() {
    let disks = waiting(Disks::new(3, 0));
    let mut unwilling = disks.config.clone();
    unwilling.consent = Consent::Never;
    let one = disks.boot_with(1, disks.config.clone().bootstrapping());
    let [two, _three] = [2, 3].map(|id| disks.boot_with(id, unwilling.clone()));
    thread::scope(|scope| {
        let call = scope.spawn(|| two.bootstrap());
        wait_for_reason(&one, NotMemberReason::Unwilling { addresses: disks.addresses_of(&[3]) });
        two.stop().unwrap();
        assert_eq!(call.join().unwrap(), Err(Error::OutcomeUnknown));
    });
}

#[test]
fn calls_at_two_replicas_create_one_group() {
    let mut disks = waiting(Disks::new(2, 0));
    disks.config.consent = Consent::Never;
    let [one, two] = [1, 2].map(|id| disks.boot(id));
    thread::scope(|scope| {
        let call = scope.spawn(|| one.bootstrap());
        assert_eq!(two.bootstrap(), Ok(()));
        assert_eq!(call.join().unwrap(), Ok(()));
    });
    wait_for_voters(&[&one, &two]);
}

#[test]
fn a_restore_fails_if_the_replica_ends_up_in_another_group() {
    let disks = waiting(Disks::new(2, 0));
    let file = backup_of(&disks, &numbers(0..5));
    let one = disks.boot_with(1, disks.listing(&[1]));
    one.bootstrap().unwrap();
    let two = disks.boot(2);
    thread::scope(|scope| {
        let call = scope.spawn(|| two.bootstrap_from(file));
        wait_for_reason(&two, NotMemberReason::Unwilling { addresses: disks.addresses_of(&[1]) });
        add(&one, &two);
        assert_eq!(call.join().unwrap(), refused(BootstrapRefusal::AlreadyMember));
    });
}
