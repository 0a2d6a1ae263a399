//! Upgrades to a release that has the same types, but may have another rule.

use crate::support::*;
use little_raft_cluster::StoreResult;
use little_raft_cluster::backup::{self, Recovery, recover};
use little_raft_cluster::health::Phase;
use little_raft_cluster::store::outdated;
use little_raft_cluster::{Batch, Error, Handle, Position, SnapshotWriter, Store};
use parking_lot::Mutex;
use std::io::{ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// What a release does with a deposit.
#[derive(Clone, Copy, Debug)]
enum Release {
    Original,
    Rebuilt,
    HigherFee,
    /// It no longer has deposits.
    Retired,
    /// It reads only the lowest bits of a stored balance.
    Misreads,
    /// It hangs in `apply` or in `restore` until the test lets go of [`GATE`].
    HangsInApply,
    HangsInRestore,
}

static GATE: Mutex<()> = Mutex::new(());
static HAS_REACHED_GATE: AtomicBool = AtomicBool::new(false);

fn wait_at_gate() {
    HAS_REACHED_GATE.store(true, SeqCst);
    drop(GATE.lock());
}

type Disk = Arc<Mutex<(u64, Option<Position>)>>;

struct Account {
    release: Release,
    balance: u64,
    snapshot_bytes: usize,
    /// `None` if it lives in memory.
    disk: Option<Disk>,
}

impl Store for Account {
    type Command = u64;
    type Outcome = u64;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let position = batch.for_each(|amount, _| {
            self.balance += match self.release {
                Release::HigherFee => amount - 2,
                Release::Retired => return Err(outdated("no such command")),
                Release::HangsInApply => {
                    wait_at_gate();
                    amount - 1
                }
                _ => amount - 1,
            };
            Ok(self.balance)
        })?;
        if let Some(disk) = &self.disk {
            *disk.lock() = (self.balance, Some(position));
        }
        Ok(())
    }

    fn sync(&mut self) -> StoreResult<()> {
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let mut bytes = self.balance.to_le_bytes().to_vec();
        bytes.resize(self.snapshot_bytes, 0);
        Ok(SnapshotWriter::new(move |to| Ok(to.write_all(&bytes)?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        if matches!(self.release, Release::HangsInRestore) {
            wait_at_gate();
        }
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
    snapshot_bytes: usize,
}

impl Bank {
    /// It has a spare machine after the voters.
    fn in_memory(voters: usize) -> Bank {
        let mut disks = Disks::new(voters, 1).calm();
        disks.config.snapshot_bytes = usize::MAX;
        Bank { disks, stores: Vec::new(), snapshot_bytes: 8 }
    }

    /// It is too large to be saved after each check, so a start after a kill replays its deposits.
    fn large(voters: usize) -> Bank {
        Bank { snapshot_bytes: 2 << 20, ..Bank::in_memory(voters) }
    }

    fn on_disk(voters: usize) -> Bank {
        Bank { stores: (0..=voters).map(|_| Disk::default()).collect(), ..Bank::in_memory(voters) }
    }

    fn start(&self, id: usize, release: Release) -> Handle<Account> {
        self.disks.try_start(id, self.account(id, release)).unwrap()
    }

    fn account(&self, id: usize, release: Release) -> Account {
        let disk = self.stores.get(id - 1).cloned();
        let (balance, _) = disk.as_ref().map(|disk| *disk.lock()).unwrap_or_default();
        Account { release, balance, snapshot_bytes: self.snapshot_bytes, disk }
    }

    fn start_all<const N: usize>(&self, release: Release) -> [Handle<Account>; N] {
        std::array::from_fn(|index| self.start(index + 1, release))
    }

    /// Starts the original release, makes the balance 99, and waits until all have agreed on that.
    fn open<const N: usize>(&self) -> [Handle<Account>; N] {
        let replicas = self.start_all(Release::Original);
        replicas.iter().for_each(|replica| assert_eq!(balance(replica), Ok(0)));
        assert_eq!(replicas[0].submit(100).wait(), Ok(99));
        replicas.iter().for_each(|replica| assert_eq!(balance(replica), Ok(99)));
        wait_for_agreement(&replicas[0]);
        replicas
    }

    fn restart(&self, id: usize, replica: Handle<Account>, release: Release) -> Handle<Account> {
        drop(replica);
        self.start(id, release)
    }
}

fn balance(replica: &Handle<Account>) -> Result<u64, Error> {
    replica.read(|account| account.balance).wait()
}

fn assert_never_serves(replica: &Handle<Account>) {
    assert!(replica.read_stale(|_| ()).is_err());
    assert!(matches!(balance(replica), Err(Error::Diverged { .. })));
    wait_until_diverged(replica);
    assert!(replica.health().reason.contains("start the previous build"));
}

#[test]
fn a_clean_stop_keeps_what_happened_and_the_new_rule_applies_from_then_on() {
    for mut bank in [Bank::large(1), Bank::on_disk(1)] {
        bank.disks.config.consistency_check_interval = Some(100 * DEADLINE);
        let [old] = bank.open();
        assert_eq!(old.submit(100).wait(), Ok(198));
        assert!(old.stop().unwrap().has_saved);
        let new = bank.restart(1, old, Release::HigherFee);
        assert_eq!(new.submit(100).wait(), Ok(296));
    }
}

#[test]
fn a_rule_that_is_in_use_is_taken_back_by_a_check_and_a_clean_stop_of_all() {
    for bank in [Bank::large(3), Bank::on_disk(3)] {
        drop(bank.open::<3>());
        let bad = bank.start_all::<3>(Release::HigherFee);
        assert_eq!(bad[0].submit(100).wait(), Ok(197));
        wait_for_agreement(&bad[0]);
        drop(bad);
        let good = bank.start_all::<3>(Release::Original);
        assert_eq!(good.each_ref().map(balance), [Ok(197), Ok(197), Ok(197)]);
        assert_eq!(good[0].submit(100).wait(), Ok(296));
    }
}

#[test]
fn a_small_state_is_saved_after_a_check_so_that_a_kill_leaves_nothing_to_replay() {
    let bank = Bank::in_memory(1);
    let [old] = bank.open();
    let initial = bank.disks.dir(1).join("groups/main/000000000001-0.state");
    wait_until("a snapshot", || !initial.exists());
    bank.disks.kill(1, old);
    assert_eq!(balance(&bank.start(1, Release::HigherFee)), Ok(99));
}

#[test]
fn a_replay_that_differs_from_an_agreed_digest_is_noticed_without_a_quorum() {
    keep_warnings();
    let bank = Bank::large(3);
    (1..).zip(bank.open::<3>()).for_each(|(id, replica)| bank.disks.kill(id, replica));
    let alone = bank.start(1, Release::HigherFee);
    assert_never_serves(&alone);
    assert!(!alone.stop().unwrap().has_saved);
    let repaired = bank.restart(1, alone, Release::Original);
    wait_until_eq(|| repaired.read_stale(|account| account.balance), Ok(99));
    wait_for_warning(&format!("{} of main no longer counts as diverged", repaired.address()));
}

#[test]
fn replicas_that_have_diverged_still_vote_and_cannot_outvote_the_third() {
    let bank = Bank::large(3);
    let [first, second, third] = bank.open();
    let bad = [(1, first), (2, second)].map(|(id, replica)| {
        bank.disks.kill(id, replica);
        bank.start(id, Release::HigherFee)
    });
    bad.iter().for_each(assert_never_serves);
    assert_eq!(third.submit(100).wait(), Ok(198));
    for (id, replica) in (1..).zip(bad) {
        assert_eq!(balance(&bank.restart(id, replica, Release::Original)), Ok(198));
    }
}

#[test]
fn a_member_that_was_down_is_checked_on_the_entries_that_it_catches_up_on() {
    let bank = Bank::in_memory(3);
    let [first, _second, third] = bank.open();
    drop(third);
    assert_eq!(first.submit(100).wait(), Ok(198));
    wait_for_agreement(&first);
    let third = bank.start(3, Release::HigherFee);
    assert!(matches!(balance(&third), Err(Error::Diverged { .. })));
}

#[test]
fn a_bad_rule_is_noticed_after_an_unfinished_rollout_and_its_leader_hands_over() {
    let bank = Bank::on_disk(3);
    let [first, second, third] = bank.open();
    let second = bank.restart(2, second, Release::Rebuilt);
    // It replays nothing, so the difference only shows with the next deposit.
    let first = bank.restart(1, first, Release::HigherFee);
    assert_eq!(balance(&first), Ok(99));
    make_leader(&first);
    assert_eq!(third.submit(100).wait(), Ok(198));
    wait_until_diverged(&first);
    first.write_backup(bank.disks.dir(1).with_file_name("backup")).unwrap_err();
    wait_for_status(&second, |status| status.leader.is_some_and(|id| id != first.id()));

    // Its store has been changed, so going back is not enough.
    let first = bank.restart(1, first, Release::Original);
    assert_never_serves(&first);
    first.replace_data().wait().unwrap();
    assert_eq!(insist(|| balance(&first)), 198);
    assert_eq!(balance(&bank.restart(1, first, Release::Original)), Ok(198));
}

#[test]
fn two_voters_that_differ_refuse_calls_until_the_operator_replaces_the_data_of_one() {
    let bank = Bank::on_disk(2);
    let [first, second] = bank.open();
    let second = bank.restart(2, second, Release::HigherFee);
    make_leader(&second);
    assert_eq!(first.submit(100).wait(), Ok(198));
    wait_until("the dispute", || {
        first.health().members.iter().all(|it| it.last_check.is_some_and(|check| check.differs))
    });
    for replica in [&first, &second] {
        assert!(matches!(balance(replica), Err(Error::Disputed { .. })));
    }
    let second = bank.restart(2, second, Release::Original);
    wait_until("the next dispute", || {
        let members = second.health().members;
        let own = members.iter().find(|member| member.id == second.id());
        own.and_then(|it| it.last_check).is_some_and(|check| check.differs)
    });
    second.replace_data().wait().unwrap();
    assert_eq!(insist(|| balance(&second)), 198);
}

#[test]
fn a_learner_with_the_only_right_data_repairs_the_voter_once_it_is_promoted() {
    let bank = Bank::large(1);
    let learner = bank.start(2, Release::Original);
    let [voter] = bank.open();
    insist(|| voter.add_learner(learner.address()).wait());
    assert_eq!(voter.submit(100).wait(), Ok(198));
    wait_for_agreement(&voter);
    bank.disks.kill(1, voter);
    let voter = bank.start(1, Release::HigherFee);
    wait_until_diverged(&voter);
    insist(|| learner.add_voter(learner.address()).wait());
    voter.replace_data().wait().unwrap();
    assert_eq!(insist(|| balance(&voter)), 198);
}

#[test]
fn a_release_that_misreads_the_data_diverges_although_it_replays_nothing() {
    for bank in [Bank::in_memory(1), Bank::on_disk(1)] {
        drop(bank.open::<1>());
        for _ in 0..2 {
            let replica = bank.start(1, Release::Misreads);
            assert_never_serves(&replica);
            insist(|| replica.probe_voters().wait());
        }
        assert_eq!(balance(&bank.start(1, Release::Rebuilt)), Ok(99));
    }
}

#[test]
fn a_recovery_only_uses_a_diverged_state_that_it_is_told_to_use() {
    let bank = Bank::on_disk(3);
    let [first, second, third] = bank.open();
    let second = bank.restart(2, second, Release::HigherFee);
    assert_eq!(first.submit(100).wait(), Ok(198));
    wait_until_diverged(&second);
    drop([first, second, third]);
    let dirs = [1, 2, 3].map(|id| bank.disks.dir(id));
    let recovery = Recovery::from_quorum().with_state_of(&dirs[1]);
    let open = |dir: &Path| {
        assert_eq!(dir, dirs[1]);
        Ok(bank.account(2, Release::Original))
    };
    let error = recover([&dirs[0], &dirs[2]], "main", recovery.clone(), open).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_eq!(recover(&dirs, "main", recovery, open).unwrap().state.balance, 197);
}

#[test]
fn a_recovery_after_a_dispute_needs_to_be_told_whose_state_to_use() {
    let bank = Bank::on_disk(3);
    let [first, second, third] = bank.open();
    drop(third);
    let second = bank.restart(2, second, Release::HigherFee);
    assert_eq!(first.submit(100).wait(), Ok(198));
    wait_until("the dispute", || {
        let members = first.health().members;
        members.iter().any(|it| it.last_check.is_some_and(|check| check.differs))
    });
    drop([first, second]);
    let dirs = [1, 2, 3].map(|id| bank.disks.dir(id));
    let recover_with = |recovery| {
        let open = |dir: &Path| {
            let index = dirs.iter().position(|it| it == dir).unwrap();
            Ok(bank.account(index + 1, Release::Original))
        };
        recover(&dirs, "main", recovery, open).map(|it| it.state.balance).map_err(|it| it.kind())
    };
    assert_eq!(recover_with(Recovery::from_quorum()), Err(ErrorKind::InvalidInput));
    assert_eq!(recover_with(Recovery::accepting_loss()), Err(ErrorKind::InvalidInput));
    assert_eq!(recover_with(Recovery::from_quorum().with_state_of(&dirs[0])), Ok(198));
}

#[test]
fn a_recovery_refuses_a_build_that_misses_the_agreed_digest_unless_it_is_told_to_go_on() {
    // The first bank replays its deposit, and the second only loads the balance.
    for (bank, release, wrong_balance) in
        [(Bank::large(1), Release::HigherFee, 98), (Bank::on_disk(1), Release::Misreads, 99)]
    {
        let [voter] = bank.open();
        bank.disks.kill(1, voter);
        let dir = bank.disks.dir(1);
        let recover_with = |release, recovery| {
            let recovered = recover([&dir], "main", recovery, |_| Ok(bank.account(1, release)));
            recovered.map(|it| it.state.balance).map_err(|it| it.kind())
        };
        for _ in 0..2 {
            let refused = recover_with(release, Recovery::from_quorum());
            assert_eq!(refused, Err(ErrorKind::InvalidInput));
        }
        assert_eq!(recover_with(Release::Original, Recovery::from_quorum()), Ok(99));
        let chosen = Recovery::from_quorum().with_state_of(&dir);
        assert_eq!(recover_with(release, chosen), Ok(wrong_balance));
    }
}

#[test]
fn a_recovery_uses_the_state_of_a_healthy_learner_if_the_only_voter_has_diverged() {
    let bank = Bank::large(1);
    let learner = bank.start(2, Release::Original);
    let [voter] = bank.open();
    insist(|| voter.add_learner(learner.address()).wait());
    assert_eq!(voter.submit(100).wait(), Ok(198));
    wait_for_agreement(&voter);
    bank.disks.kill(1, voter);
    let voter = bank.start(1, Release::HigherFee);
    wait_until_diverged(&voter);
    drop([voter, learner]);
    let recovered =
        recover([1, 2].map(|id| bank.disks.dir(id)), "main", Recovery::from_quorum(), |dir| {
            assert_eq!(dir, bank.disks.dir(2));
            Ok(bank.account(2, Release::Original))
        });
    assert_eq!(recovered.unwrap().state.balance, 198);
}

#[test]
fn a_recovery_uses_the_log_of_a_replica_that_has_diverged_but_not_its_store() {
    let bank = Bank::on_disk(3);
    let [first, second, third] = bank.open();
    let second = bank.restart(2, second, Release::HigherFee);
    assert_eq!(first.submit(100).wait(), Ok(198));
    wait_until_diverged(&second);
    drop(first);
    assert_eq!(third.submit(100).wait(), Ok(297));
    drop([second, third]);
    let dirs = [1, 2].map(|id| bank.disks.dir(id));
    let recovered = recover(&dirs, "main", Recovery::from_quorum(), |dir| {
        Ok(bank.account(if dir == dirs[0] { 1 } else { 2 }, Release::Original))
    });
    assert_eq!(recovered.unwrap().state.balance, 297);
}

#[test]
fn backups_compaction_and_joins_work_while_a_member_is_down_and_the_builds_are_mixed() {
    for mut bank in [Bank::in_memory(3), Bank::on_disk(3)] {
        bank.disks.config.snapshot_bytes = 2 << 10;
        let [first, _second, third] = bank.open();
        drop(third);
        let first = bank.restart(1, first, Release::Rebuilt);
        make_leader(&first);
        let file = bank.disks.dir(1).with_file_name("backup");
        first.write_backup(&file).unwrap();
        let mut restored = Bank::in_memory(1).account(1, Release::Original);
        backup::restore(&file, &mut restored).unwrap();
        assert_eq!(restored.balance, 99);

        let initial = bank.disks.dir(1).join("groups/main/000000000001-0.state");
        wait_until("a compaction", || first.submit(1).wait().is_ok() && !initial.exists());
        let newcomer = bank.start(4, Release::Original);
        insist(|| first.add_voter(newcomer.address()).wait());
        assert_eq!(balance(&newcomer), Ok(99));
    }
}

#[test]
fn nobody_applies_the_commands_from_before_a_clean_stop_again_not_even_a_new_member() {
    for bank in [Bank::large(1), Bank::on_disk(1)] {
        let [first] = bank.open();
        let first = bank.restart(1, first, Release::Retired);
        assert_eq!(balance(&first), Ok(99));
        let second = bank.start(2, Release::Retired);
        insist(|| first.add_learner(second.address()).wait());
        assert_eq!(insist(|| balance(&second)), 99);
    }
}

#[test]
fn a_replica_that_only_ever_runs_for_a_moment_still_compacts_its_log() {
    let mut bank = Bank::in_memory(1);
    bank.disks.config.snapshot_bytes = 8 << 10;
    bank.disks.config.consistency_check_interval = None;
    let first_segment = bank.disks.dir(1).join("groups/main/000000000001.segment");
    for _ in 0..100 {
        let replica = bank.start(1, Release::Original);
        replica.submit(1).wait().unwrap();
        insist(|| replica.probe_voters().wait());
        if !first_segment.exists() {
            return;
        }
    }
    panic!("the log still begins with its first segment");
}

#[test]
fn a_stop_keeps_its_deadline_although_the_store_hangs() {
    for release in [Release::HangsInApply, Release::HangsInRestore] {
        let mut bank = Bank::in_memory(1);
        let [first] = bank.open();
        let gate = GATE.lock();
        HAS_REACHED_GATE.store(false, SeqCst);
        bank.disks.config.stop_timeout = Duration::from_millis(100);
        let second = bank.start(2, release);
        insist(|| first.add_learner(second.address()).wait());
        wait_until("the store to hang", || {
            first.submit(1).wait().unwrap();
            HAS_REACHED_GATE.load(SeqCst)
        });
        assert_eq!(second.stop().unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(second.wait_until_stopped().unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(second.health().phase, Phase::Stopped);
        drop(second);
        drop(gate);
    }
}
