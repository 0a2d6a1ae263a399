//! A store that the program owns: its restarts, its failures, its slowness and its backups.

use crate::operator::Image;
use crate::rows::*;
use crate::support::{wait_for_status, *};
use little_raft_cluster::backup::{self, Recovery, recover};
use little_raft_cluster::error::NotMemberReason;
use little_raft_cluster::health::SnapshotTask;
use little_raft_cluster::storage::Wal;
use little_raft_cluster::{Batch, SnapshotWriter, Store, StoreResult};
use little_raft_cluster::{Config, Error, Handle, Position, Transition};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::{fs, thread};

fn term_at(replica: &Handle<Rows>) -> usize {
    replica.status().unwrap().term
}

fn snapshot_file(group: &Group, id: usize) -> PathBuf {
    let files = fs::read_dir(group.disks.dir(id).join("groups/main")).unwrap();
    let mut paths = files.map(|file| file.unwrap().path());
    paths.find(|path| path.extension().is_some_and(|it| it == "state")).unwrap()
}

fn flip_a_bit(file: PathBuf) {
    let mut content = fs::read(&file).unwrap();
    let last_before_checksum = content.len() - 5;
    content[last_before_checksum] ^= 1;
    fs::write(file, content).unwrap();
}

#[test]
fn a_store_without_a_position_loads_a_snapshot_at_each_start() {
    let group = Group::new(1, 0, false);
    let [replica] = group.bootstrap();
    write_and_compact(&replica);
    replica.submit("row".into()).wait().unwrap();
    drop(replica);
    let restores = group.machine(1).restore.calls();
    assert_eq!(rows_at(&group.start(1)), 3);
    assert_eq!(group.machine(1).restore.calls(), restores + 1);
}

#[test]
fn a_store_with_a_position_needs_no_snapshot_and_only_repeats_what_it_has_lost() {
    let mut group = Group::new(1, 0, true);
    group.disks.config.snapshot_bytes = usize::MAX;
    let [replica] = group.bootstrap();
    let machine = group.machine(1);
    let at_bootstrap = (machine.snapshot.calls(), machine.restore.calls());
    write_and_compact(&replica);
    let synced = machine.disk.lock().clone();
    replica.submit("row".into()).wait().unwrap();
    drop(replica);
    // A clean stop makes the store durable, which a crash would not have.
    *machine.disk.lock() = synced;
    assert_eq!(machine.open_stores.load(SeqCst), 0);
    assert_eq!(rows_at(&group.start(1)), 3);
    assert_eq!((machine.snapshot.calls(), machine.restore.calls()), at_bootstrap);
    assert_eq!(machine.apply.calls(), 4);
}

#[test]
fn a_failed_apply_stops_and_hides_that_replica_alone_and_loses_nothing() {
    for keeps_position in [false, true] {
        let group = Group::new(3, 0, keeps_position);
        let [first, _second, third] = group.bootstrap();
        group.machine(3).apply.fails.store(true, SeqCst);
        assert_eq!(first.submit("row".into()).wait(), Ok(1));
        assert!(third.wait_until_stopped().unwrap_err().to_string().contains("on fire"));
        assert_eq!(third.read_stale(Rows::len), Err(Error::Stopped));
        assert!(third.write_backup(group.disks.dir(3).join("backup")).is_err());
        assert_eq!(first.submit("row".into()).wait(), Ok(2));
        drop(third);
        assert_eq!(rows_at(&group.start(3)), 2);
    }
}

#[test]
fn the_log_is_not_compacted_if_the_store_cannot_become_durable() {
    let mut group = Group::new(1, 0, true);
    group.disks.config.snapshot_bytes = usize::MAX;
    let [mut replica] = group.bootstrap();
    for rows in 1..=3 {
        assert_eq!(replica.submit("row".into()).wait(), Ok(rows));
        group.machine(1).sync.fails.store(true, SeqCst);
        assert_eq!(replica.snapshot().wait(), Err(Error::Stopped));
        drop(replica);
        replica = group.start(1);
        assert_eq!(rows_at(&replica), rows);
    }
}

#[test]
fn a_failed_snapshot_only_keeps_the_log() {
    let mut group = Group::new(1, 0, false);
    group.disks.config.snapshot_bytes = usize::MAX;
    let [replica] = group.bootstrap();
    replica.submit("row".into()).wait().unwrap();
    group.machine(1).snapshot.fails.store(true, SeqCst);
    assert_eq!(replica.snapshot().wait(), Err(Error::SnapshotFailed));
    assert_eq!(replica.snapshot().wait(), Ok(()));
}

#[test]
fn a_writer_that_panics_only_fails_its_snapshot_or_backup() {
    let mut group = Group::new(1, 0, false);
    group.disks.config.snapshot_bytes = usize::MAX;
    let [replica] = group.bootstrap();
    replica.submit("row".into()).wait().unwrap();
    group.machine(1).snapshot.panics.store(true, SeqCst);
    assert_eq!(replica.snapshot().wait(), Err(Error::SnapshotFailed));

    let backup = group.disks.dir(1).with_file_name("backup");
    group.machine(1).snapshot.panics.store(true, SeqCst);
    thread::scope(|scope| scope.spawn(|| replica.write_backup(&backup)).join().unwrap_err());
    assert!(!backup.exists());
    write_and_compact(&replica);
    replica.write_backup(&backup).unwrap();
}

#[test]
fn a_large_store_writes_no_new_snapshot_until_the_log_has_grown_by_its_size() {
    let mut group = Group::new(1, 0, false);
    // A pause between two writes would otherwise get the quiet store saved after a check.
    group.disks.config.consistency_check_interval = None;
    let [replica] = group.bootstrap();
    let write = |bytes| replica.submit("x".repeat(bytes)).wait().unwrap();
    write(100_000);
    replica.snapshot().wait().unwrap();
    let snapshot = &group.machine(1).snapshot;
    let snapshots = snapshot.calls();
    for _ in 0..10 {
        write(group.disks.config.snapshot_bytes);
    }
    assert_eq!(snapshot.calls(), snapshots);
    write(100_000);
    wait_until("the next snapshot", || snapshot.calls() > snapshots);
}

#[test]
fn a_store_shows_nothing_while_it_loads_a_snapshot_and_starts_over_if_interrupted() {
    let group = Group::new(3, 0, true);
    let [first, _second, third] = group.bootstrap();
    drop(third);
    write_and_compact(&first);
    let restore = &group.machine(3).restore;
    let gate = restore.gate.lock();
    let earlier_restores = restore.calls();
    let third = group.start(3);
    wait_until("the restore", || restore.calls() > earlier_restores);
    assert_eq!(third.read_stale(Rows::len), Err(Error::NotCurrent));
    assert!(
        third
            .health()
            .progress
            .iter()
            .any(|it| it.task == SnapshotTask::Restoring && it.total.is_some())
    );
    restore.fails.store(true, SeqCst);
    drop(gate);
    third.wait_until_stopped().unwrap_err();
    assert_eq!(third.read_stale(Rows::len), Err(Error::Stopped));
    drop(third);
    let backup = backup::write(group.disks.dir(3).join("backup"), &group.machine(3).open());
    assert_eq!(backup.unwrap_err().kind(), ErrorKind::InvalidData);
    assert_eq!(rows_at(&group.start(3)), 2);
}

#[test]
fn a_corrupt_snapshot_never_reaches_the_store() {
    let group = Group::new(1, 0, false);
    let [replica] = group.bootstrap();
    write_and_compact(&replica);
    drop(replica);
    flip_a_bit(snapshot_file(&group, 1));
    let restores = group.machine(1).restore.calls();
    let started = group.disks.try_start(1, group.machine(1).open());
    let error = started.and_then(|replica| replica.wait_until_stopped()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    assert_eq!(group.machine(1).restore.calls(), restores);
}

#[test]
fn a_leader_whose_snapshot_is_corrupt_or_cut_off_writes_another() {
    join_after_damage(flip_a_bit);
    join_after_damage(|file| fs::write(file, "").unwrap());
}

fn join_after_damage(damage: fn(PathBuf)) {
    let mut group = Group::new(1, 1, false);
    group.disks.config.snapshot_bytes = usize::MAX;
    let [first] = group.bootstrap();
    write_and_compact(&first);
    damage(snapshot_file(&group, 1));
    let second = group.start(2);
    insist(|| first.add_voter(second.address()).wait());
    assert_eq!(second.read(|rows| rows.table[&1].clone()).wait(), Ok("row".into()));
}

#[test]
fn a_store_that_does_not_go_with_the_log_is_refused_and_left_alone() {
    let group = Group::new(1, 0, true);
    let other = Group::new(1, 0, true);
    write_and_compact(&other.start(1));
    let [replica] = group.bootstrap();
    write_and_compact(&replica);
    write_and_compact(&replica);
    drop(replica);
    let before = other.machine(1).disk.lock().clone();
    let refusal = group.disks.try_start(1, other.machine(1).open()).unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::InvalidInput);
    assert_eq!(*other.machine(1).disk.lock(), before);
    assert_eq!(rows_at(&group.start(1)), 4);
}

#[test]
fn a_deleted_store_is_fetched_again_while_its_replica_keeps_its_vote() {
    let group = Group::new(2, 0, true);
    let [first, second] = group.bootstrap();
    write_and_compact(&second);
    second.submit("row".into()).wait().unwrap();
    let id = second.id();
    drop(second);
    let empty = Machine::new(true);
    let gate = group.machine(1).snapshot.gate.lock();
    let second = group.disks.try_start(2, empty.open()).unwrap();
    assert_eq!(first.submit("row".into()).wait(), Ok(4));
    assert_eq!(second.read_stale(Rows::len), Err(Error::NotCurrent));
    assert_eq!(empty.apply.calls(), 0);
    drop(gate);
    assert_eq!((rows_at(&second), second.id()), (4, id));
}

#[test]
fn a_replica_waits_if_no_member_has_the_data_of_its_deleted_store() {
    let group = Group::new(1, 0, true);
    let [replica] = group.bootstrap();
    write_and_compact(&replica);
    replica.submit("row".into()).wait().unwrap();
    drop(replica);
    let empty = Machine::new(true);
    let replica = group.disks.try_start(1, empty.open()).unwrap();
    wait_for_status(&replica, |status| status.leader.is_some() && status.applied == status.commit);
    assert!(replica.health().reason.contains("its store is empty"));
    assert_eq!(replica.submit("row".into()).wait(), Err(Error::NotCurrent));
    drop(replica);
    assert_eq!(*empty.disk.lock(), Default::default());
    assert_eq!(rows_at(&group.start(1)), 3);
}

#[test]
fn a_store_that_is_older_than_its_log_keeps_its_data_until_a_snapshot_has_arrived() {
    let group = Group::new(2, 0, true);
    let [first, second] = group.bootstrap();
    write_and_compact(&second);
    let old_copy = group.machine(2).disk.lock().clone();
    write_and_compact(&second);
    drop([first, second]);
    *group.machine(2).disk.lock() = old_copy.clone();

    let second = group.start(2);
    assert!(second.health().reason.contains("older than its log"));
    assert_eq!(second.read_stale(Rows::len), Err(Error::NotCurrent));
    drop(second);
    assert_eq!(*group.machine(2).disk.lock(), old_copy);

    let [first, second] = [1, 2].map(|id| group.start(id));
    assert_eq!((rows_at(&first), rows_at(&second)), (4, 4));
}

#[test]
fn a_store_that_keeps_its_position_cannot_leave_sync_out() {
    struct Forgetful(Option<Position>);

    impl Store for Forgetful {
        type Command = ();
        type Outcome = ();

        fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
            self.0 = Some(batch.for_each(|(), _| Ok(()))?);
            Ok(())
        }

        fn snapshot(&self) -> StoreResult<SnapshotWriter> {
            Ok(SnapshotWriter::new(|to| Ok(to.write_all(b"nothing")?)))
        }

        fn restore(&mut self, _: &mut dyn Read) -> StoreResult<()> {
            Ok(())
        }

        fn committed(&self) -> StoreResult<Option<Position>> {
            Ok(self.0)
        }
    }

    let disks = Disks::new(1, 0);
    let stopped = disks.try_start(1, Forgetful(None)).and_then(|it| it.wait_until_stopped());
    assert!(stopped.unwrap_err().to_string().contains("has to implement `Store::sync`"));
}

#[test]
fn a_recovery_passes_over_a_deleted_store() {
    let group = Group::new(2, 0, true);
    let [first, second] = group.bootstrap();
    write_and_compact(&second);
    write_and_compact(&first);
    assert_eq!(rows_at(&second), 4);
    second.snapshot().wait().unwrap();
    drop([first, second]);
    let dirs = [1, 2].map(|id| group.disks.dir(id));
    for intact in [1, 2] {
        let recovered = recover(&dirs, "main", Recovery::from_quorum(), |dir| {
            Ok(if dir == dirs[intact - 1] {
                group.machine(intact).open()
            } else {
                Machine::new(true).open()
            })
        });
        assert_eq!(recovered.unwrap().state.len(), 4);
    }
}

#[test]
fn each_initial_member_loads_a_backup_once() {
    let old = Group::new(1, 0, true);
    let [replica] = old.bootstrap();
    replica.submit("row".into()).wait().unwrap();
    let file = old.disks.dir(1).with_file_name("backup");
    replica.write_backup(&file).unwrap();
    let mut group = Group::new(3, 0, true);
    group.disks.config = group.disks.config.clone().restoring();
    group.disks.config.snapshot_bytes = usize::MAX;
    for id in 1..=3 {
        backup::restore(&file, &mut group.machine(id).open()).unwrap();
    }
    for (id, replica) in (1..).zip(&group.bootstrap::<3>()) {
        assert_eq!((rows_at(replica), group.machine(id).restore.calls()), (1, 1));
    }
}

#[test]
fn a_store_that_is_ahead_of_its_log_is_refused() {
    let group = Group::new(1, 0, true);
    drop(group.bootstrap::<1>());
    let copy = Image::of(&group.disks.dir(1));
    write_and_compact(&group.start(1));
    copy.write_to(&group.disks.dir(1));
    let error = group.disks.try_start(1, group.machine(1).open()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    let recovered = recover([group.disks.dir(1)], "main", Recovery::from_quorum(), |_| {
        Ok(group.machine(1).open())
    });
    assert_eq!(recovered.err().unwrap().kind(), ErrorKind::InvalidData);
}

#[test]
fn a_store_that_has_lost_its_host_only_bootstraps_a_group_as_a_restore() {
    let mut group = Group::new(1, 0, true);
    write_and_compact(&group.start(1));
    fs::remove_dir_all(group.disks.dir(1)).unwrap();
    assert_eq!(group.start(1).read(Rows::len).wait(), Err(Error::NotMember(NotMemberReason::Lost)));
    group.disks.config = group.disks.config.clone().restoring();
    assert_eq!(rows_at(&group.start(1)), 2);
}

/// Holds up a method of all three stores for longer than an election takes.
fn assert_no_election(group: &Group, method: fn(&Machine) -> &Method, cause: fn(&Handle<Rows>)) {
    let replicas: [_; 3] = group.bootstrap();
    let term = term_at(&replicas[0]);
    let calls = method(group.machine(1)).calls();
    let gates = [1, 2, 3].map(|id| method(group.machine(id)).gate.lock());
    cause(&replicas[0]);
    wait_until("the call", || method(group.machine(1)).calls() > calls);
    let (_, longest) = group.disks.config.election_timeout_range;
    thread::sleep(2 * longest);
    for replica in &replicas {
        let status = replica.status().unwrap();
        assert_eq!((status.term, status.leader), (term, Some(replicas[0].id())));
    }
    drop(gates);
    assert_eq!(rows_at(&replicas[2]), 1);
}

#[test]
fn a_slow_apply_causes_no_election() {
    let write = |leader: &Handle<Rows>| drop(leader.submit("row".into()));
    assert_no_election(&Group::new(3, 0, true), |machine| &machine.apply, write);
}

#[test]
fn a_slow_checkpoint_causes_no_election() {
    let write = |leader: &Handle<Rows>| drop(leader.submit("x".repeat(4096)));
    assert_no_election(&Group::new(3, 0, true), |machine| &machine.sync, write);
}

#[test]
fn loading_a_snapshot_slowly_causes_no_election_even_if_the_quorum_needs_that_replica() {
    let group = Group::new(3, 0, true);
    let [first, second, third] = group.bootstrap();
    let term = term_at(&first);
    drop(third);
    write_and_compact(&first);
    let restore = &group.machine(3).restore;
    let gate = restore.gate.lock();
    let restores = restore.calls();
    let third = group.start(3);
    wait_until("the restore", || restore.calls() > restores);
    drop(second);
    assert_eq!(first.submit("row".into()).wait(), Ok(3));
    drop(gate);
    assert_eq!((rows_at(&third), term_at(&third)), (3, term));
}

#[test]
fn a_follower_whose_store_hangs_holds_back_entries_and_catches_up_from_the_log() {
    let mut group = Group::new(3, 0, true);
    group.disks.config.catch_up_bytes = 64 << 20;
    group.disks.config.snapshot_bytes = 1 << 20;
    group.disks.config.consistency_check_interval = None;
    let [first, _second, third] = group.bootstrap();
    let restores = group.machine(3).restore.calls();
    let gate = group.machine(3).apply.gate.lock();
    // Its queue takes 16 MiB.
    for _ in 0..40 {
        first.submit("x".repeat(1 << 20)).wait().unwrap();
    }
    let commit = first.status().unwrap().commit;
    let status = wait_for_status(&third, |status| status.leader.is_some());
    assert!(status.commit + 8 < commit, "it has taken {} of {commit}", status.commit);
    drop(gate);
    assert_eq!(rows_at(&third), 40);
    assert_eq!(group.machine(3).restore.calls(), restores);
}

#[test]
fn a_follower_that_was_down_gets_compacted_entries_unless_they_exceed_the_limit() {
    let mut group = Group::new(3, 0, true);
    group.disks.config.catch_up_bytes = 100 << 10;
    let [first, _second, mut third] = group.bootstrap();
    let restores = group.machine(3).restore.calls();
    for (row_bytes, new_restores) in [(1 << 10, 0), (10 << 10, 1)] {
        rows_at(&third);
        drop(third);
        for _ in 0..20 {
            first.submit("x".repeat(row_bytes)).wait().unwrap();
        }
        write_and_compact(&first);
        third = group.start(3);
        assert_eq!(rows_at(&third), rows_at(&first));
        assert_eq!(group.machine(3).restore.calls(), restores + new_restores);
    }
}

#[test]
fn a_new_leader_has_the_entries_that_a_loading_follower_needs() {
    let mut group = Group::new(2, 1, true);
    group.disks.config.catch_up_bytes = 64 << 20;
    group.disks.config.snapshot_bytes = 1 << 20;
    group.disks.config.consistency_check_interval = None;
    let [first, second] = group.bootstrap();
    let restore = &group.machine(3).restore;
    let gate = restore.gate.lock();
    let third = group.start(3);
    first.add_learner(third.address()).wait().unwrap();
    wait_until("the restore", || restore.calls() > 0);
    wait_until("the health report", || {
        second.health().members.iter().any(|it| it.progress.is_some())
    });
    // The restoring replica takes 16 MiB of these, and both voters compact the rest.
    for _ in 0..24 {
        second.submit("x".repeat(1 << 20)).wait().unwrap();
    }
    write_and_compact(&second);
    make_leader(&second);
    drop(gate);
    assert_eq!((rows_at(&third), restore.calls()), (26, 1));
}

/// A group whose leader runs out of patience with its store after four seconds.
fn hasty_group() -> Group {
    let mut group = Group::new(3, 0, true);
    group.disks.config.election_timeout_range = Config::for_tests(3).election_timeout_range;
    group
}

#[test]
fn a_leader_whose_store_hangs_hands_over_once_that_holds_up_the_writes() {
    let mut group = hasty_group();
    group.disks.config.snapshot_bytes = usize::MAX;
    group.disks.config.consistency_check_interval = None;
    let [_first, second, _third] = group.bootstrap();
    let _gate = group.machine(1).apply.gate.lock();
    for _ in 0..24 {
        second.submit("x".repeat(1 << 20)).wait().unwrap();
    }
}

#[test]
fn a_leader_that_cannot_write_a_snapshot_hands_over() {
    let group = hasty_group();
    let [first, second, third] = group.bootstrap();
    drop(third);
    write_and_compact(&first);
    write_and_compact(&second);
    group.machine(1).snapshot.fails.store(true, SeqCst);
    let third = group.start(3);
    wait_until("the follower", || {
        group.machine(1).snapshot.fails.store(true, SeqCst);
        third.read_stale(Rows::len) == Ok(4)
    });
}

#[test]
fn one_snapshot_serves_a_follower_while_the_leader_goes_on_writing() {
    let mut group = Group::new(1, 1, true);
    group.disks.config.catch_up_bytes = 1 << 20;
    let [first] = group.bootstrap();
    write_and_compact(&first);
    let snapshot = &group.machine(1).snapshot;
    let snapshots = snapshot.calls();
    let snapshot_gate = snapshot.gate.lock();
    let restore_gate = group.machine(2).restore.gate.lock();
    let second = group.start(2);
    first.add_learner(second.address()).wait().unwrap();
    let write_a_lot = || (0..50).for_each(|_| _ = first.submit("row".into()).wait().unwrap());
    wait_until("the snapshot", || snapshot.calls() > snapshots);
    assert!(
        first.health().progress.iter().any(|it| it.task == SnapshotTask::Writing && it.bytes > 0)
    );
    write_a_lot();
    write_and_compact(&first);
    drop(snapshot_gate);
    wait_until("the restore", || group.machine(2).restore.calls() > 0);
    write_a_lot();
    write_and_compact(&first);
    drop(restore_gate);
    assert_eq!(rows_at(&second), 106);
    assert_eq!((snapshot.calls(), group.machine(2).restore.calls()), (snapshots + 1, 1));
}

fn restore_into_a_new_group(backup: &Path) -> usize {
    let mut group = Group::new(2, 0, true);
    group.disks.config = group.disks.config.clone().restoring();
    let replicas = [1, 2].map(|id| {
        let mut rows = group.machine(id).open();
        backup::restore(backup, &mut rows).unwrap();
        group.disks.try_start(id, rows).unwrap()
    });
    rows_at(&replicas[1])
}

#[test]
fn a_backup_of_a_running_store_bootstraps_a_new_group() {
    let group = Group::new(1, 0, true);
    let [replica] = group.bootstrap();
    write_and_compact(&replica);
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let gate = group.machine(1).snapshot.gate.lock();
    thread::scope(|scope| {
        scope.spawn(|| replica.write_backup(&backup).unwrap());
        wait_until("the backup", || {
            replica.health().progress.iter().any(|it| it.task == SnapshotTask::BackingUp)
        });
        assert_eq!(replica.submit("later".into()).wait(), Ok(3));
        drop(gate);
    });
    assert_eq!(restore_into_a_new_group(&backup), 2);

    let in_use = backup::restore(&backup, &mut group.machine(1).open());
    assert_eq!(in_use.unwrap_err().kind(), ErrorKind::AlreadyExists);
    flip_a_bit(backup.clone());
    let machine = Machine::new(true);
    assert_eq!(
        backup::restore(&backup, &mut machine.open()).unwrap_err().kind(),
        ErrorKind::InvalidData
    );
    assert_eq!(machine.restore.calls(), 0);
}

#[test]
fn a_store_is_recovered_from_its_log_and_then_no_longer_fits_its_replica() {
    for keeps_position in [false, true] {
        let group = Group::new(3, 0, keeps_position);
        let replicas: [_; 3] = group.bootstrap();
        write_and_compact(&replicas[0]);
        replicas[0].submit("row".into()).wait().unwrap();
        drop(replicas);
        let id_of = |dir: &Path| (1..=3).find(|id| group.disks.dir(*id) == dir).unwrap();
        let open = |dir: &Path| Ok(group.machine(id_of(dir)).open());
        let dirs = |ids: &[usize]| Vec::from_iter(ids.iter().map(|id| group.disks.dir(*id)));
        let too_few = recover(dirs(&[1]), "main", Recovery::from_quorum(), open).err().unwrap();
        assert_eq!(too_few.kind(), ErrorKind::InvalidInput);
        assert_eq!(
            recover(dirs(&[2, 3]), "main", Recovery::from_quorum(), open).unwrap().state.len(),
            3
        );
        for _ in 0..2 {
            assert_eq!(
                recover(dirs(&[1]), "main", Recovery::accepting_loss(), open).unwrap().state.len(),
                3
            );
        }
        let old_replica = group.start(1);
        if keeps_position {
            assert!(old_replica.health().reason.contains("waits for a snapshot"));
            assert_eq!(old_replica.read_stale(Rows::len), Err(Error::NotCurrent));
        }
    }
}

#[test]
fn a_restore_that_was_interrupted_bootstraps_no_group_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let mut original = Machine::new(true).open();
    original.table.insert(0, "row".into());
    backup::write(&backup, &original).unwrap();
    let mut group = Group::new(1, 0, true);
    group.disks.config = group.disks.config.clone().restoring();
    let machine = group.machine(1);
    machine.restore.fails.store(true, SeqCst);
    backup::restore(&backup, &mut machine.open()).unwrap_err();
    assert_eq!(
        group.disks.try_start(1, machine.open()).unwrap_err().kind(),
        ErrorKind::InvalidData
    );
    backup::restore(&backup, &mut machine.open()).unwrap();
    assert_eq!(rows_at(&group.start(1)), 1);
}

/// The first entry that a stopped replica still has is the one after this.
fn base_of_log(group: &Group, id: usize) -> usize {
    let log = Wal::<Transition, ()>::read(group.disks.dir(id).join("groups/main"));
    log.unwrap().unwrap().base.index
}

#[test]
fn a_store_that_restarts_more_often_than_it_needs_a_checkpoint_still_compacts_its_log() {
    let mut group = Group::new(1, 0, true);
    group.disks.config.snapshot_bytes = 8 << 10;
    group.disks.config.election_timeout_range = Config::for_tests(1).election_timeout_range;
    wait_until("a compaction", || {
        let replica = group.start(1);
        for _ in 0..4 {
            replica.submit("row".into()).wait().unwrap();
        }
        drop(replica);
        base_of_log(&group, 1) > 1
    });
}

#[test]
fn a_position_survives_as_bytes() {
    let group = Group::new(1, 0, true);
    write_and_compact(&group.start(1));
    let (_, position) = group.machine(1).disk.lock().clone();
    let bytes = position.unwrap().to_bytes();
    assert_eq!(Position::from_bytes(&bytes).ok(), position);
    assert_eq!(Position::from_bytes(&bytes[1..]).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn a_slow_restore_is_not_followed_by_another() {
    let mut group = Group::new(1, 1, false);
    group.disks.config.catch_up_bytes = 64 << 20;
    let [first] = group.bootstrap();
    write_and_compact(&first);
    let restore = &group.machine(2).restore;
    let gate = restore.gate.lock();
    let second = group.start(2);
    first.add_learner(second.address()).wait().unwrap();
    wait_until("the restore", || restore.calls() > 0);
    for _ in 0..32 {
        first.submit("#".repeat(1 << 20)).wait().unwrap();
    }
    write_and_compact(&first);
    drop(gate);
    assert_eq!((rows_at(&second), restore.calls()), (4, 1));
}

#[test]
fn a_snapshot_that_hangs_is_reported_along_with_the_growing_log_and_holds_up_no_stop() {
    let mut group = Group::new(1, 0, false);
    group.disks.config.election_timeout_range = Config::for_tests(1).election_timeout_range;
    let [replica] = group.bootstrap();
    let gate = group.machine(1).snapshot.gate.lock();
    for _ in 0..18 {
        replica.submit("#".repeat(4 << 20)).wait().unwrap();
    }
    for text in ["no progress with writing a snapshot", "over 64 MiB of log"] {
        wait_until(text, || replica.health().warnings.iter().any(|it| it.contains(text)));
    }
    let progress = replica.health().progress[0];
    assert!(progress.age >= progress.idle && !progress.idle.is_zero());
    // A rollout has to learn that nothing was saved.
    assert!(replica.stop().unwrap_err().to_string().contains("could not save its state"));
    drop(gate);
}
