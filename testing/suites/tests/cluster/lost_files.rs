//! Files that are deleted or damaged under a running replica.

use crate::rows::{Group, Rows, rows_at, write_and_compact};
use crate::support::{insist, wait_until};
use little_raft_cluster::Handle;
use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;

/// In the order of their names.
fn files(group: &Group, ending: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(group.disks.dir(1).join("groups/main")).unwrap();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.retain(|path| path.to_str().unwrap().ends_with(ending));
    paths.sort();
    paths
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
    files(&group, ".segment").iter().for_each(|path| fs::remove_file(path).unwrap());
    assert_eq!(replica.submit("row".into()).wait(), Ok(4));
    drop(replica);
    assert_eq!(rows_at(&group.start(1)), 4);
}

#[test]
fn a_probe_only_succeeds_once_the_replica_could_start_again() {
    let (group, mut replica) = start();
    for ending in [".state", ".segment", "meta", "identity", "applied"] {
        fs::remove_file(files(&group, ending).pop().unwrap()).unwrap();
        fs::remove_file(group.disks.dir(1).join("manifest")).unwrap();
        insist(|| replica.probe_voters().wait());
        drop(replica);
        replica = group.start(1);
        assert_eq!(rows_at(&replica), 3, "without {ending}");
    }
    for ending in [".state", ".segment", "meta", "identity"] {
        let mut file =
            fs::File::options().write(true).open(files(&group, ending).pop().unwrap()).unwrap();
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
    fs::remove_file(files(&group, ".state").pop().unwrap()).unwrap();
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
    assert!(files(&group, ".segment").len() >= 8);
    drop(gate);
    write_and_compact(&replica);
    wait_until("the space", || files(&group, ".segment").len() <= 3);

    // The replica may be deleting it too.
    let _ = fs::remove_file(&files(&group, ".segment")[0]);
    write();
    write();
    drop(replica);
    assert_eq!(rows_at(&group.start(1)), 26);
}

/// Version 252 skips a directory on which somebody holds a `flock`.
#[test]
#[cfg(target_os = "linux")]
fn systemd_tmpfiles_leaves_a_running_host_alone() {
    let (group, replica) = start();
    let dir = group.disks.dir(1);
    let [inside, beside] = [dir.join("unused"), dir.with_file_name("unused")];
    let rule = tempfile::NamedTempFile::new().unwrap();
    fs::write(&rule, format!("d {} - - - 0", dir.parent().unwrap().display())).unwrap();
    fs::write(&inside, "").unwrap();
    fs::write(&beside, "").unwrap();
    if std::process::Command::new("systemd-tmpfiles")
        .arg("--clean")
        .arg(rule.path())
        .status()
        .is_err()
    {
        return test_support::skip("systemd-tmpfiles is missing");
    }
    assert!(inside.exists() && !beside.exists());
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
        let [replica] = group.bootstrap();
        let snapshots = &group.machine(1).snapshot;
        let gate = snapshots.gate.lock();
        snapshots.fails.store(fails, SeqCst);
        // One large command makes only one snapshot due. `Rows` does not keep these.
        let count = if fails { 1 } else { 8 };
        for _ in 0..count {
            replica.submit("#".repeat((4 << 20) / count)).wait().unwrap();
        }
        let size = |path: &PathBuf| fs::metadata(path).map_or(0, |file| file.len());
        let log_bytes = || files(&group, ".segment").iter().map(size).sum::<u64>();
        assert!(log_bytes() > 4 << 20);
        drop(gate);
        wait_until("the space", || log_bytes() < 1 << 20);
    }
}
