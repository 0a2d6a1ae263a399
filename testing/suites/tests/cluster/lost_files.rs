//! Files that are deleted or damaged under a running replica.

use crate::rows::{Group, Rows, rows_at, write_and_compact};
use crate::support::{Disks, Text, insist, wait_until};
use little_raft_cluster::{Config, Handle};
use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;

/// In the order of their names.
fn files(disks: &Disks, id: usize, ending: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(disks.dir(id).join("groups/main")).unwrap();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.retain(|path| path.to_str().unwrap().ends_with(ending));
    paths.sort();
    paths
}

fn bytes_of(paths: &[PathBuf]) -> u64 {
    paths.iter().map(|path| fs::metadata(path).map_or(0, |file| file.len())).sum()
}

/// A lone replica with three rows, of which the last is only in its log.
fn start() -> (Group, Handle<Rows>) {
    let mut group = Group::new(1, 0, false);
    group.disks.config.snapshot_bytes = usize::MAX;
    let [replica] = group.bootstrap();
    write_and_compact(&replica);
    replica.submit("row".into()).wait().unwrap();
    (group, replica)
}

#[test]
fn a_write_is_not_acknowledged_into_a_segment_that_was_deleted() {
    let (group, replica) = start();
    files(&group.disks, 1, ".segment").iter().for_each(|path| fs::remove_file(path).unwrap());
    assert_eq!(replica.submit("row".into()).wait(), Ok(4));
    drop(replica);
    assert_eq!(rows_at(&group.start(1)), 4);
}

#[test]
fn an_identity_that_goes_bad_during_a_snapshot_does_not_stop_the_replica() {
    let (group, replica) = start();
    let snapshots = &group.machine(1).snapshot;
    let earlier_calls = snapshots.calls();
    let gate = snapshots.gate.lock();
    let snapshot = replica.snapshot();
    wait_until("the snapshot", || snapshots.calls() > earlier_calls);
    fs::write(&files(&group.disks, 1, "identity")[0], "damaged").unwrap();
    drop(gate);
    assert_eq!(snapshot.wait(), Ok(()));
    insist(|| replica.probe_voters().wait());
    drop(replica);
    assert_eq!(rows_at(&group.start(1)), 3);
}

#[test]
fn a_probe_only_succeeds_once_the_replica_could_start_again() {
    let (group, mut replica) = start();
    for ending in [".state", ".segment", "meta", "identity", "applied"] {
        fs::remove_file(files(&group.disks, 1, ending).pop().unwrap()).unwrap();
        fs::remove_file(group.disks.dir(1).join("manifest")).unwrap();
        insist(|| replica.probe_voters().wait());
        drop(replica);
        replica = group.start(1);
        assert_eq!(rows_at(&replica), 3, "without {ending}");
    }
    for ending in [".state", ".segment", "meta", "identity"] {
        let mut file = fs::File::options()
            .write(true)
            .open(files(&group.disks, 1, ending).pop().unwrap())
            .unwrap();
        file.write_all(b"rot").unwrap();
        insist(|| replica.probe_voters().wait());
        drop(replica);
        replica = group.start(1);
        assert_eq!(rows_at(&replica), 3, "with a bad {ending}");
    }
}

#[test]
fn an_idle_replica_warns_of_a_lost_snapshot_and_writes_another() {
    let (group, replica) = start();
    let warns = || replica.health().warnings.iter().any(|it| it.contains("could not start again"));
    let gate = group.machine(1).snapshot.gate.lock();
    fs::remove_file(files(&group.disks, 1, ".state").pop().unwrap()).unwrap();
    wait_until("the warning", warns);
    drop(gate);
    wait_until("the end of the warning", || !warns());
    drop(replica);
    assert_eq!(rows_at(&group.start(1)), 3);
}

#[test]
fn compacted_segments_are_freed_at_once_and_nobody_misses_them() {
    let mut group = Group::new(1, 0, false);
    group.disks.config.catch_up_bytes = 64 << 20;
    let [replica] = group.bootstrap();
    let write = || (0..8).for_each(|_| _ = replica.submit("x".repeat(100 << 10)).wait().unwrap());
    let gate = group.machine(1).snapshot.gate.lock();
    write();
    assert!(files(&group.disks, 1, ".segment").len() >= 8);
    drop(gate);
    write_and_compact(&replica);
    wait_until("the space", || files(&group.disks, 1, ".segment").len() <= 3);

    // The replica may be deleting it too.
    let _ = fs::remove_file(&files(&group.disks, 1, ".segment")[0]);
    write();
    write();
    drop(replica);
    assert_eq!(rows_at(&group.start(1)), 26);
}

#[test]
#[cfg(target_os = "linux")]
fn systemd_tmpfiles_leaves_a_running_host_alone() {
    let (group, replica) = start();
    test_support::assert_tmpfiles_skips(&group.disks.dir(1));
    assert_eq!(rows_at(&replica), 3);
}

/// The core only compacts its log up to the previous snapshot, so this takes two more snapshots,
/// and an entry between them.
#[test]
fn a_log_that_has_grown_during_a_slow_or_failed_snapshot_shrinks_without_further_writes() {
    for fails in [false, true] {
        let mut group = Group::new(1, 0, false);
        group.disks.config.snapshot_bytes = 64 << 10;
        group.disks.config.consistency_check_interval = None;
        // The pause after a failed snapshot is a multiple of these, and a lone voter can do with short ones.
        group.disks.config.election_timeout_range = Config::for_tests(1).election_timeout_range;
        let [replica] = group.bootstrap();
        let snapshots = &group.machine(1).snapshot;
        let gate = snapshots.gate.lock();
        snapshots.fails.store(fails, SeqCst);
        // One large command makes only one snapshot due. `Rows` does not keep these.
        let count = if fails { 1 } else { 8 };
        for _ in 0..count {
            replica.submit("#".repeat((4 << 20) / count)).wait().unwrap();
        }
        let log_bytes = || bytes_of(&files(&group.disks, 1, ".segment"));
        assert!(log_bytes() > 4 << 20);
        drop(gate);
        wait_until("the space", || log_bytes() < 1 << 20);
    }
}

#[test]
fn a_large_state_that_is_emptied_gives_its_space_back_without_further_writes() {
    let mut disks = Disks::new(3, 0).calm();
    disks.config.snapshot_bytes = 64 << 10;
    let replicas = disks.bootstrap::<Text, 3>();
    insist(|| replicas[0].submit("x".repeat(4 << 20)).wait());
    for replica in &replicas {
        insist(|| replica.read(|_| ()).wait());
        replica.snapshot().wait().unwrap();
    }
    // This goes into a segment that is sized for the large state, and so does the next command.
    insist(|| replicas[0].submit("y".repeat(3 << 20)).wait());
    let bytes_at = |id| bytes_of(&files(&disks, id, ""));
    assert!((1..=3).all(|id| bytes_at(id) > 4 << 20));
    insist(|| replicas[0].submit(String::new()).wait());
    wait_until("the space", || (1..=3).all(|id| bytes_at(id) < 1 << 20));
}
