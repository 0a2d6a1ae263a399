//! Upgrades to a release that has the same types, but may have another rule.

use crate::support::*;
use little_raft_cluster::StoreResult;
use little_raft_cluster::backup::{Recovery, recover};
use little_raft_cluster::health::Phase;
use little_raft_cluster::{Batch, Error, Handle, Position, SnapshotWriter, State, Store};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::sync::Arc;

/// What a release does with a deposit.
#[derive(Clone, Copy, Debug)]
enum Release {
    Original,
    Rebuilt,
    HigherFee,
    Panics,
    /// It no longer has deposits.
    Retired,
    /// It reads only the lowest bits of a stored balance.
    Misreads,
}

type Disk = Arc<Mutex<(u64, Option<Position>)>>;

struct Account {
    release: Release,
    balance: u64,
    /// `None` if it lives in memory.
    disk: Option<Disk>,
}

impl Store for Account {
    type Command = u64;
    type Outcome = u64;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let commit = batch.for_each(|amount, _| {
            self.balance += match self.release {
                Release::Original | Release::Rebuilt | Release::Misreads => amount - 1,
                Release::HigherFee => amount - 2,
                Release::Retired => {
                    return Err(little_raft_cluster::store::outdated("no such command"));
                }
                Release::Panics => panic!("this release has no deposits"),
            };
            Ok(self.balance)
        })?;
        if let Some(disk) = &self.disk {
            *disk.lock() = (self.balance, Some(commit.position));
        }
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let bytes = self.balance.to_le_bytes();
        Ok(SnapshotWriter::new(move |to| Ok(to.write_all(&bytes)?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes)?;
        self.balance = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.disk.as_ref().and_then(|disk| disk.lock().1))
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok(Some(if matches!(self.release, Release::Misreads) {
            self.balance % 64
        } else {
            self.balance
        }))
    }
}

struct Bank {
    disks: Disks,
    /// Empty if the accounts live in memory.
    stores: Vec<Disk>,
}

impl Bank {
    /// It has a spare machine after the voters.
    fn in_memory(voters: usize) -> Bank {
        let mut disks = Disks::new(voters, 1).calm();
        disks.config.snapshot_bytes = usize::MAX;
        Bank { disks, stores: Vec::new() }
    }

    fn on_disk(voters: usize) -> Bank {
        Bank { stores: (0..=voters).map(|_| Disk::default()).collect(), ..Bank::in_memory(voters) }
    }

    fn start(&mut self, id: usize, release: Release) -> Handle<Account> {
        self.disks.config.release = Some(format!("{release:?}"));
        self.disks.try_start(id, self.account(id, release)).unwrap()
    }

    fn account(&self, id: usize, release: Release) -> Account {
        let disk = self.stores.get(id - 1).cloned();
        let (balance, _) = disk.as_ref().map(|disk| *disk.lock()).unwrap_or_default();
        Account { release, balance, disk }
    }

    fn start_all<const N: usize>(&mut self, release: Release) -> [Handle<Account>; N] {
        std::array::from_fn(|index| self.start(index + 1, release))
    }

    /// Starts the original release, and makes the balance 99.
    fn open<const N: usize>(&mut self) -> [Handle<Account>; N] {
        let replicas = self.start_all(Release::Original);
        replicas.iter().for_each(|replica| assert_eq!(balance(replica), Ok(0)));
        assert_eq!(replicas[0].submit(100).wait(), Ok(99));
        replicas.iter().for_each(|replica| assert_eq!(balance(replica), Ok(99)));
        replicas
    }

    fn restart(
        &mut self, id: usize, replica: Handle<Account>, release: Release,
    ) -> Handle<Account> {
        drop(replica);
        self.start(id, release)
    }
}

fn balance(replica: &Handle<Account>) -> Result<u64, Error> {
    replica.read(|account| account.balance).wait()
}

fn wait_until_rejected<S: Store>(replica: &Handle<S>) {
    wait_until_eq(|| replica.health().phase, Phase::Rejected);
    assert!(replica.health().reason.contains("go back to the previous release"));
    assert!(matches!(replica.read_stale(|_| ()), Err(Error::ReleaseRejected { .. })));
}

fn assert_never_serves(replica: &Handle<Account>) {
    assert!(replica.read_stale(|_| ()).is_err());
    assert!(matches!(balance(replica), Err(Error::ReleaseRejected { .. })));
    wait_until_rejected(replica);
}

fn wait_until_accepted(replica: &Handle<Account>) {
    wait_until("the release to be accepted", || replica.health().is_release_accepted);
}

#[test]
fn a_release_that_changes_a_balance_is_rejected_but_still_votes() {
    let mut bank = Bank::in_memory(3);
    let [first, second, third] = bank.open();
    let first = bank.restart(1, first, Release::HigherFee);
    assert_never_serves(&first);
    let second = bank.restart(2, second, Release::HigherFee);
    assert_never_serves(&second);
    assert_eq!(third.submit(100).wait(), Ok(198));

    assert_eq!(balance(&bank.restart(1, first, Release::Original)), Ok(198));
}

fn upgrade_all_at_once<const N: usize>() {
    let mut bank = Bank::in_memory(N);
    // So only the clean stop can have recorded the balance.
    bank.disks.config.consistency_check_interval = Some(100 * DEADLINE);
    drop(bank.open::<N>());
    bank.start_all::<N>(Release::HigherFee).iter().for_each(assert_never_serves);
    for release in [Release::Original, Release::Rebuilt] {
        for replica in &bank.start_all::<N>(release) {
            assert_eq!(balance(replica), Ok(99));
            wait_until_accepted(replica);
        }
    }
}

#[test]
fn a_release_is_checked_even_if_all_replicas_get_it_at_once() {
    upgrade_all_at_once::<1>();
    upgrade_all_at_once::<3>();
}

#[test]
fn a_new_member_is_checked_on_the_entries_that_it_catches_up_on() {
    let mut bank = Bank::in_memory(1);
    let [first] = bank.open();
    let learner = bank.start(2, Release::HigherFee);
    insist(|| first.add_learner(learner.address()).wait());
    wait_until_rejected(&learner);
    assert_eq!(balance(&first), Ok(99));
}

#[test]
fn a_rejected_leader_hands_over_and_going_back_repairs_its_store_on_disk() {
    let mut bank = Bank::on_disk(3);
    let [first, second, third] = bank.open();
    // They replay nothing, so the difference only shows with the next deposit.
    let first = bank.restart(1, first, Release::HigherFee);
    let second = bank.restart(2, second, Release::HigherFee);
    assert_eq!([&first, &second].map(balance), [Ok(99), Ok(99)]);
    make_leader(&first);
    assert_eq!(third.submit(100).wait(), Ok(198));
    wait_until_rejected(&first);
    wait_until_rejected(&second);
    wait_for_status(&third, |status| status.leader == Some(third.id()));

    let repaired =
        [(1, first), (2, second)].map(|(id, it)| bank.restart(id, it, Release::Original));
    for replica in &repaired {
        assert_eq!(insist(|| balance(replica)), 198);
    }
    assert_eq!(balance(&third), Ok(198));
}

#[test]
fn a_learner_with_the_only_right_data_repairs_the_voters_once_it_is_promoted() {
    let mut bank = Bank::on_disk(1);
    let [voter] = bank.open();
    let learner = bank.start(2, Release::Original);
    insist(|| voter.add_learner(learner.address()).wait());
    assert_eq!(insist(|| balance(&learner)), 99);
    let voter = bank.restart(1, voter, Release::HigherFee);
    assert_eq!(learner.submit(100).wait(), Ok(198));
    wait_until_rejected(&voter);
    let voter = bank.restart(1, voter, Release::Original);
    wait_until("the advice", || voter.health().reason.contains("make it a voter"));
    insist(|| learner.add_voter(learner.address()).wait());
    assert_eq!(insist(|| balance(&voter)), 198);
}

#[test]
fn the_first_replica_to_go_back_does_not_overwrite_better_stores() {
    let mut bank = Bank::on_disk(3);
    // A routine check would tell the first replica that it is the one that is wrong.
    bank.disks.config.consistency_check_interval = Some(100 * DEADLINE);
    let [first, second, third] = bank.open();
    make_leader(&second);
    drop(first);
    assert_eq!(second.submit(100).wait(), Ok(198));
    assert_eq!(balance(&third), Ok(198));
    drop([second, third]);
    let [first, second, third] = bank.start_all(Release::HigherFee);
    [&first, &second, &third].into_iter().for_each(wait_until_rejected);
    let first = bank.restart(1, first, Release::Original);
    wait_until("a check", || {
        first.health().members.iter().any(|it| {
            it.id == first.id()
                && it.release == Some(first.health().release)
                && it.last_check.is_some()
        })
    });
    assert_eq!(first.read_stale(|_| ()), Err(Error::NotCurrent));
    let second = bank.restart(2, second, Release::Original);
    let third = bank.restart(3, third, Release::Original);
    assert_eq!([&first, &second, &third].map(|it| insist(|| balance(it))), [198; 3]);
}

#[test]
fn a_release_that_misreads_the_data_is_rejected_although_it_replays_nothing() {
    for mut bank in [Bank::in_memory(1), Bank::on_disk(1)] {
        drop(bank.open::<1>());
        bank.start_all::<1>(Release::Rebuilt).iter().for_each(wait_until_accepted);
        let on_disk = |bank: &Bank| bank.stores.first().map(|disk| *disk.lock());
        let before = on_disk(&bank);
        for _ in 0..2 {
            let replica = bank.start(1, Release::Misreads);
            assert_never_serves(&replica);
            insist(|| replica.probe_voters().wait());
        }
        assert_eq!(on_disk(&bank), before);
        assert_eq!(balance(&bank.start(1, Release::Rebuilt)), Ok(99));

        let replica = bank.start(1, Release::Misreads);
        assert_never_serves(&replica);
        insist(|| replica.accept_release().wait());
        wait_until_eq(|| balance(&replica), Ok(99));
    }
}

#[test]
fn a_recovery_passes_over_a_store_that_a_trial_has_changed() {
    let mut bank = Bank::on_disk(2);
    let [first, second] = bank.open();
    second.snapshot().wait().unwrap();
    let second = bank.restart(2, second, Release::HigherFee);
    make_leader(&second);
    assert_eq!(first.submit(100).wait(), Ok(198));
    wait_until_rejected(&second);
    drop([first, second]);
    let dirs = [1, 2].map(|id| bank.disks.dir(id));
    let recovered = recover(&dirs, "main", Recovery::from_quorum(), |dir| {
        Ok(bank.account(if dir == dirs[0] { 1 } else { 2 }, Release::Original))
    });
    assert_eq!(recovered.unwrap().state.balance, 198);
}

#[test]
fn a_rollout_ends_although_its_last_replica_has_lost_its_store() {
    let mut bank = Bank::on_disk(2);
    let [first, second] = bank.open();
    [&first, &second].iter().for_each(|replica| replica.snapshot().wait().unwrap());
    let _first = bank.restart(1, first, Release::Rebuilt);
    drop(second);
    bank.stores[1] = Disk::default();
    let second = bank.start(2, Release::Rebuilt);
    assert_eq!(insist(|| balance(&second)), 99);
}

#[test]
fn a_release_that_panics_on_trial_keeps_its_vote() {
    let mut bank = Bank::in_memory(2);
    let [first, second] = bank.open();
    let first = bank.restart(1, first, Release::Panics);
    wait_until_eq(|| first.health().phase, Phase::Outdated);
    assert_eq!(second.submit(100).wait(), Ok(198));
    assert_eq!(balance(&bank.restart(1, first, Release::Original)), Ok(198));
}

#[test]
fn a_release_can_retire_a_command_that_is_still_in_the_log() {
    let mut bank = Bank::in_memory(1);
    drop(bank.open::<1>());
    let mut upgraded = vec![bank.start(1, Release::Retired)];
    let mut bank = Bank::in_memory(3);
    for (id, replica) in (1..).zip(bank.open::<3>()) {
        upgraded.push(bank.restart(id, replica, Release::Retired));
        assert_eq!(balance(&upgraded[id]), Ok(99));
    }
    for replica in &upgraded {
        wait_until_accepted(replica);
        assert_eq!(balance(replica), Ok(99));
    }
}

#[test]
fn a_voter_that_needs_a_snapshot_during_a_trial_votes_without_getting_one() {
    let mut bank = Bank::on_disk(3);
    bank.disks.config.catch_up_bytes = 0;
    let [first, second, third] = bank.open();
    drop(third);
    for _ in 0..2 {
        first.submit(100).wait().unwrap();
        first.snapshot().wait().unwrap();
    }
    drop([first, second]);

    let first = bank.start(1, Release::Rebuilt);
    let third = bank.start(3, Release::Rebuilt);
    assert_eq!(first.submit(100).wait(), Ok(396));
    let third = bank.restart(3, third, Release::Rebuilt);
    assert_eq!(first.submit(100).wait(), Ok(495));
    assert_eq!(third.read_stale(|_| ()), Err(Error::NotCurrent));
    assert_eq!(bank.account(3, Release::Rebuilt).balance, 99);

    let _second = bank.start(2, Release::Rebuilt);
    assert_eq!(insist(|| balance(&third)), 495);
}

#[test]
fn the_operator_can_accept_a_difference() {
    let mut bank = Bank::in_memory(3);
    let [first, second, third] = bank.open();
    let first = bank.restart(1, first, Release::HigherFee);
    assert_never_serves(&first);
    insist(|| first.accept_release().wait());
    wait_until_eq(|| balance(&first), Ok(98));
    assert_eq!(balance(&second), Ok(99));
    let others = [(2, second), (3, third)].map(|(id, it)| bank.restart(id, it, Release::HigherFee));
    for replica in &others {
        wait_until_eq(|| balance(replica), Ok(98));
    }
}

#[test]
fn a_release_is_accepted_once_even_the_learners_run_it() {
    let mut bank = Bank::on_disk(1);
    let [voter] = bank.open();
    let learner = bank.start(2, Release::Original);
    insist(|| voter.add_learner(learner.address()).wait());
    assert_eq!(insist(|| balance(&learner)), 99);
    let voter = bank.restart(1, voter, Release::Rebuilt);
    assert_eq!(voter.submit(100).wait(), Ok(198));
    assert_eq!(voter.snapshot().wait(), Err(Error::ReleaseNotAccepted));
    voter.write_backup(bank.disks.dir(1).with_file_name("backup")).unwrap_err();
    let learner = bank.restart(2, learner, Release::Rebuilt);
    wait_until_accepted(&voter);
    wait_until_accepted(&learner);
    assert_eq!(voter.snapshot().wait(), Ok(()));
}

#[test]
fn nobody_applies_the_entries_from_before_an_acceptance_again() {
    let mut bank = Bank::in_memory(1);
    let [first] = bank.open();
    let first = bank.restart(1, first, Release::Rebuilt);
    wait_until_accepted(&first);
    let second = bank.start(2, Release::Panics);
    insist(|| first.add_learner(second.address()).wait());
    assert_eq!(insist(|| balance(&second)), 99);
    assert_eq!(balance(&bank.restart(1, first, Release::Panics)), Ok(99));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue<const IS_REVERSED: bool>(Vec<u32>);

impl<const IS_REVERSED: bool> State for Queue<IS_REVERSED> {
    type Command = u32;
    type Outcome = ();

    fn apply(&mut self, job: u32) {
        let Queue(jobs) = self;
        jobs.insert(if IS_REVERSED { 0 } else { jobs.len() }, job);
    }
}

#[test]
fn a_state_whose_release_only_changes_an_order_is_rejected() {
    let disks = Bank::in_memory(1).disks;
    let old = disks.start::<Queue<false>>(1);
    for job in [1, 2] {
        old.submit(job).wait().unwrap();
    }
    drop(old);
    wait_until_rejected(&disks.start::<Queue<true>>(1));
}
