//! Replicas whose programs have different types.

use crate::support::*;
use little_raft_cluster::backup;
use little_raft_cluster::health::Phase;
use little_raft_cluster::{Config, Error, Handle, State};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;

/// Defines one release of a program with an account.
macro_rules! release {
    ($name:ident, $unchecked:expr, { $($field:tt)* }, { $($variant:tt)* }, $amount:expr) => {
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Account { $($field)* pub(super) balance: i64 }

            #[derive(Serialize, Deserialize)]
            pub(super) enum Change { $($variant)* }

            impl State for Account {
                type Command = Change;
                type Outcome = i64;
                const UNCHECKED_FIELDS: &[&str] = &$unchecked;

                fn apply(&mut self, change: Change) -> i64 {
                    self.balance += $amount(change);
                    self.balance
                }
            }
        }
    };
}

release!(first, [], {}, { Deposit { amount: u32 }, Bonus }, |change| match change {
    Change::Deposit { amount } => i64::from(amount),
    Change::Bonus => 1,
});

// The second release adds a variant in front, widens a number, adds fields and drops `Bonus`.
release!(
    second, [],
    { #[serde(default, skip_serializing_if = "is_default")] pub(super) is_frozen: bool, },
    { Charge(i64), Deposit { #[serde(default, skip_serializing_if = "is_default")] fee: i64, amount: i64 } },
    |change| match change {
        Change::Charge(amount) => -amount,
        Change::Deposit { amount, fee } => amount - fee,
    }
);

// The third release drops the field again, and declares that it did.
release!(third, ["is_frozen"], {}, { Charge(i64) }, |Change::Charge(amount)| -amount);

fn is_outdated<V>(result: Result<V, Error>) -> bool {
    matches!(result, Err(Error::Outdated(_)))
}

#[test]
fn a_new_release_reads_the_log_and_the_snapshot_of_an_old_one() {
    let disks = Disks::new(1, 0);
    let old = disks.start::<first::Account>(1);
    old.submit(first::Change::Deposit { amount: 100 }).wait().unwrap();
    old.snapshot().wait().unwrap();
    old.submit(first::Change::Deposit { amount: 51 }).wait().unwrap();
    drop(old);
    let new = disks.start::<second::Account>(1);
    assert_eq!(new.read(|account| (account.balance, account.is_frozen)).wait(), Ok((151, false)));
}

#[test]
fn a_command_can_be_deleted_after_a_clean_stop() {
    let mut disks = Disks::new(1, 0);
    disks.config.snapshot_bytes = usize::MAX;
    // Otherwise a check would be followed by a snapshot.
    disks.config.consistency_check_interval = None;
    let killed = disks.start::<first::Account>(1);
    killed.submit(first::Change::Bonus).wait().unwrap();
    disks.kill(1, killed);
    assert!(is_outdated(disks.start::<second::Account>(1).read(|_| ()).wait()));

    let old = disks.start::<first::Account>(1);
    old.read(|_| ()).wait().unwrap();
    drop(old);
    assert_eq!(disks.start::<second::Account>(1).read(|account| account.balance).wait(), Ok(1));
}

#[test]
fn a_snapshot_is_in_the_storage_when_its_call_returns() {
    let disk = TestDisk::new();
    let old: Handle<first::Account> = disk.start_alone(Config::new(["1"]));
    old.submit(first::Change::Bonus).wait().unwrap();
    let mut snapshot = None;
    let gate = disk.stall(|| snapshot = Some(old.snapshot()));
    assert!(format!("{snapshot:?}").contains("is_done: false"));
    drop(gate);
    snapshot.unwrap().wait().unwrap();
    drop(old);
    let new: Handle<second::Account> = disk.start_alone(Config::new(["1"]));
    assert_eq!(new.read(|account| account.balance).wait(), Ok(1));
}

#[test]
fn a_field_with_data_is_only_dropped_on_request() {
    let disks = Disks::new(1, 0);
    let frozen = second::Account { is_frozen: true, balance: 9 };
    let old = disks.try_start(1, frozen).unwrap();
    old.read(|_| ()).wait().unwrap();
    wait_for_agreement(&old);
    drop(old);
    assert!(is_outdated(disks.start::<first::Account>(1).read(|_| ()).wait()));
    let new = disks.start::<third::Account>(1);
    wait_until_diverged(&new);
    drop(new);
    let recovery = backup::Recovery::from_quorum().with_state_of(disks.dir(1));
    let recovered =
        backup::recover([disks.dir(1)], "main", recovery, |_| Ok(third::Account::default()));
    assert_eq!(recovered.unwrap().state.balance, 9);
}

#[test]
fn a_release_can_be_rolled_back_until_its_new_field_is_used() {
    let disks = Disks::new(1, 0);
    let new = disks.start::<second::Account>(1);
    new.submit(second::Change::Deposit { amount: 5, fee: 0 }).wait().unwrap();
    new.snapshot().wait().unwrap();
    new.submit(second::Change::Deposit { amount: 2, fee: 0 }).wait().unwrap();
    drop(new);
    assert_eq!(disks.start::<first::Account>(1).read(|account| account.balance).wait(), Ok(7));
}

#[test]
fn a_test_finds_the_field_that_a_new_release_would_read_differently() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Rounded {
        balance: f32,
    }
    impl State for Rounded {
        type Command = ();
        type Outcome = ();

        fn apply(&mut self, (): ()) {}
    }

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    backup::write(&file, &first::Account { balance: (1 << 24) + 1 }).unwrap();
    assert!(backup::read_exactly::<second::Account>(&file).is_ok());
    for result in [backup::read::<Rounded>(&file), backup::read_exactly::<Rounded>(&file)] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert!(error.to_string().contains("`balance`"), "{error}");
    }
}

#[test]
fn old_and_new_replicas_elect_a_leader_after_a_power_loss_before_their_first_snapshot() {
    let mut disks = Disks::new(2, 0);
    disks.config.snapshot_bytes = usize::MAX;
    let replicas = [1, 2].map(|id| disks.start::<first::Account>(id));
    replicas[0].submit(first::Change::Deposit { amount: 7 }).wait().unwrap();
    replicas[1].read(|_| ()).wait().unwrap();
    for (id, replica) in (1..).zip(replicas) {
        disks.kill(id, replica);
        std::fs::remove_file(disks.dir(id).join("groups/main/applied")).unwrap();
    }
    let _old = disks.start::<first::Account>(1);
    assert_eq!(disks.start::<second::Account>(2).read(|account| account.balance).wait(), Ok(7));
}

/// Replica 1 runs the second release, and the other two still run the first.
fn half_upgraded(disks: &Disks) -> (Handle<second::Account>, [Handle<first::Account>; 2]) {
    let [initial_member, old, other] = disks.bootstrap::<first::Account, 3>();
    drop(initial_member);
    (disks.start(1), [old, other])
}

#[test]
fn old_and_new_replicas_serve_side_by_side() {
    let mut disks = Disks::new(3, 0);
    disks.config.snapshot_bytes = usize::MAX;
    let (new, [old, behind]) = half_upgraded(&disks);
    assert_eq!(new.submit(second::Change::Deposit { amount: 10, fee: 0 }).wait(), Ok(10));
    assert_eq!(old.submit(first::Change::Deposit { amount: 5 }).wait(), Ok(15));

    // The new field is not in use yet, so an old replica can load the snapshot of a new one.
    drop(behind);
    new.submit(second::Change::Deposit { amount: 3, fee: 0 }).wait().unwrap();
    assert_eq!(new.snapshot().wait(), Ok(()));
    make_leader(&new);
    assert_eq!(disks.start::<first::Account>(3).read(|account| account.balance).wait(), Ok(18));
}

fn survives_an_early(change: second::Change) {
    keep_warnings();
    let disks = Disks::new(3, 0).calm();
    let (new, [old, other]) = half_upgraded(&disks);
    make_leader(&old);
    assert_eq!(new.submit(change).wait(), Ok(-1));
    assert!(is_outdated(old.read(|_| ()).wait()));
    assert!(is_outdated(old.read_stale(|_| ())));
    assert!(is_outdated(old.submit(first::Change::Bonus).wait()));
    wait_for_warning(&format!("{} of main has stopped applying", old.address()));

    // An outdated replica is not made the leader, but can go on leading. It never takes a snapshot.
    wait_until("the health report", || {
        new.health().members.iter().filter(|it| it.phase == Phase::Outdated).count() == 2
    });
    let transfer = new.transfer_leadership(other.address());
    assert_eq!(transfer.wait(), Err(Error::NotReady(Some(Phase::Outdated))));
    for balance in 0..10 {
        assert_eq!(new.submit(second::Change::Deposit { amount: 1, fee: 0 }).wait(), Ok(balance));
    }
    assert_eq!(new.read(|account| account.balance).wait(), Ok(9));
    drop((old, other));
    assert_eq!(disks.start::<second::Account>(2).read(|account| account.balance).wait(), Ok(9));
}

#[test]
fn a_new_command_that_comes_too_early_does_not_stop_the_cluster() {
    survives_an_early(second::Change::Charge(1));
}

#[test]
fn a_new_field_that_is_used_too_early_is_not_skipped() {
    survives_an_early(second::Change::Deposit { amount: 1, fee: 2 });
}

#[test]
fn a_newcomer_with_the_previous_release_only_gets_its_vote_once_it_is_upgraded() {
    let disks = Disks::new(1, 1).calm();
    let voter = disks.try_start(1, second::Account { is_frozen: true, balance: 9 }).unwrap();
    voter.read(|_| ()).wait().unwrap();
    let newcomer = disks.start::<first::Account>(2);
    assert_eq!(
        voter.add_voter(newcomer.address()).wait(),
        Err(Error::NotPromoted(Phase::Outdated))
    );
    drop(newcomer);
    let newcomer = disks.start::<second::Account>(2);
    wait_for_status(&voter, |status| status.membership.voters.contains(&newcomer.id()));
}
