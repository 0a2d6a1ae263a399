//! Files that are deleted or damaged under a running replica.

use crate::rows::{Group, Rows, rows_at, write_and_compact};
use crate::support::{insist, wait_until};
use little_raft_cluster::Handle;
use std::fs;
use std::io::Write;
use std::path::PathBuf;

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
    for ending in [".state", ".segment", "meta", "identity", "lock", "applied"] {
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
