//! Disks that are nearly full: deleting must help, and a node must warn before a backup fails.

use crate::replicas::{Replica, Sql, statements};
use crate::support::{Cluster, wait_for, wait_for_warning};
use little_raft_methods::Replicated;
use little_raft_methods::macros::{Durable, Shrinking};
use little_raft_sqlite::macros;
use std::env;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const MIB: u64 = 1 << 20;

/// The environment variable that names the disk of a test in its own mount namespace.
pub const DISK: &str = "LITTLE_RAFT_SMALL_DISK";

/// Runs the calling test again in a mount namespace, with a disk of this many MiB at [`DISK`], after
/// this shell script.
pub fn rerun_on_small_disk(mebibytes: u64, script: &str) {
    let unshare = ["unshare", "--map-root-user", "--mount"];
    if !Command::new("env").args(unshare).arg("true").status().is_ok_and(|it| it.success()) {
        return test_support::skip("`unshare` cannot create a mount namespace");
    }
    let dir = TempDir::new().unwrap();
    let setting = format!("{DISK}={}", dir.path().display());
    let mount = format!("mount -t tmpfs -o size={mebibytes}m none ${DISK}");
    let launcher = [&[setting.as_str()], unshare.as_slice()].concat();
    test_support::is_alone(&launcher, &format!("{mount}\n{script}"));
}

/// Whether the test's temporary directories are on a small disk. If not, this runs it again on one.
fn is_on_small_disk(mebibytes: u64) -> bool {
    let is_rerun = env::var_os(DISK).is_some();
    if !is_rerun {
        rerun_on_small_disk(mebibytes, &format!("export TMPDIR=${DISK}"));
    }
    is_rerun
}

/// Returns a file that takes up all of the small disk but this many bytes.
fn fill_disk(but: u64) -> File {
    let mut filler = tempfile::tempfile().unwrap();
    while filler.write_all(&[1; 1 << 16]).is_ok() {}
    release(&filler, but);
    filler
}

fn release(filler: &File, bytes: u64) {
    filler.set_len(filler.metadata().unwrap().len() - bytes).unwrap();
}

/// Does what a node does while it is idle.
pub fn shrink(replica: &mut Replica) {
    while replica.sql.shrinking().unwrap() == Shrinking::Due {
        replica.checkpoint();
        replica.sql.shrink().unwrap();
    }
}

fn size_of(file: &Path) -> u64 {
    fs::metadata(file).unwrap().len()
}

/// With `auto_vacuum = FULL`, SQLite 3.55.0 writes nearly every freed page to its log, because it has
/// to move the newer row.
#[test]
fn freeing_space_needs_no_space_in_proportion_to_what_is_freed() {
    if !is_on_small_disk(300) {
        return;
    }
    const SCHEMA: &str = "CREATE TABLE junk (a); CREATE TABLE kept (a)";
    const PARTIAL: &str = "CREATE INDEX i ON junk (a); CREATE INDEX stays ON junk (a) WHERE 1";
    const FILL: &str =
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400)
        INSERT INTO junk SELECT zeroblob(100000) FROM n";
    for (index, deletion) in [
        ("", "DELETE FROM junk WHERE rowid > 0"),
        ("", "DROP TABLE junk"),
        ("CREATE INDEX i ON junk (a)", "DROP INDEX i"),
        (PARTIAL, "DROP INDEX i"),
        (PARTIAL, "BEGIN; DROP INDEX i; COMMIT"),
    ] {
        let schema = format!("{SCHEMA}; {index}").leak();
        let mut replica = Replica::new(vec![&*schema, deletion].leak());
        replica.sql.run(statements(FILL)).unwrap();
        replica.sql.run(statements("INSERT INTO kept VALUES (zeroblob(20000))")).unwrap();
        replica.restart(|_| {});
        let file = replica.dir.path().join("db.sqlite");
        let before = size_of(&file);

        let _filler = fill_disk(8 * MIB);
        macros::migrate(&mut replica.sql.db, 2).unwrap();
        shrink(&mut replica);
        assert!(size_of(&file) < before - 30 * MIB, "{deletion}");
        assert_eq!(size_of(&file.with_extension("sqlite-wal")), 0);
        assert_eq!(replica.sql.query("SELECT length(a) FROM kept").unwrap(), "20000");
    }
}

/// A lone node whose database has this many MiB, and then one small row.
fn node_with(cluster: &Cluster, mebibytes: u64) -> Replicated<Sql> {
    let node = cluster.start::<Sql>(0);
    for _ in 0..mebibytes {
        write(&node, "INSERT INTO t VALUES (zeroblob(1 << 20))");
    }
    write(&node, "INSERT INTO t VALUES (zeroblob(20000))");
    node.handle().snapshot().wait().unwrap();
    node
}

fn write(node: &Replicated<Sql>, sql: &str) {
    node.client().run(statements(sql)).wait().unwrap().unwrap();
}

#[test]
fn an_idle_node_on_a_nearly_full_disk_gives_back_the_space_of_deleted_rows() {
    if !is_on_small_disk(200) {
        return;
    }
    let mut cluster = Cluster::new(1);
    cluster.config.consistency_check_interval = None;
    let node = node_with(&cluster, 60);
    let _filler = fill_disk(12 * MIB);
    write(&node, "DELETE FROM t WHERE length(a) > 20000");
    let has_room = || node.handle().health().free_bytes.unwrap() > 60 * MIB;
    wait_for("the file to shrink", || has_room().then_some(()));
    write(&node, "INSERT INTO t VALUES (1)");
    assert_eq!(node.client().query("SELECT count(*) FROM t").wait(), Ok(Ok("2".into())));
}

#[test]
fn scattered_rows_can_be_deleted_a_thousand_at_a_time_on_a_tight_disk() {
    if !is_on_small_disk(200) {
        return;
    }
    let mut cluster = Cluster::new(1);
    cluster.config.consistency_check_interval = None;
    let node = node_with(&cluster, 0);
    let numbers = |count| {
        format!("WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT {count})")
    };
    // There are four rows on a page, and each deletion hits a thousand pages that no earlier one has.
    write(&node, &format!("{} INSERT INTO t SELECT zeroblob(1000) FROM n", numbers(60_000)));
    node.handle().snapshot().wait().unwrap();
    // SQLite would reuse the space of its log.
    drop(node);
    let node = cluster.start::<Sql>(0);
    let _filler = fill_disk(20 * MIB);
    for round in 0..15 {
        let rowids = format!("SELECT 2 + 60 * i + 4 * {round} FROM n");
        write(&node, &format!("{} DELETE FROM t WHERE rowid IN ({rowids})", numbers(1000)));
    }
    node.handle().snapshot().wait().unwrap();
}

#[test]
fn a_write_that_fills_the_disk_does_not_also_fill_the_memory() {
    if !is_on_small_disk(40) {
        return;
    }
    let cluster = Cluster::new(1);
    let node = node_with(&cluster, 0);
    let gigabyte = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT 1000000)
        INSERT INTO t SELECT zeroblob(1000) FROM n";
    node.client().run(statements(gigabyte)).wait().unwrap_err();
    assert!(node.handle().wait_until_stopped().unwrap_err().to_string().contains("disk is full"));
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let kibibytes: u64 = peak.trim_end_matches("kB").trim().parse().unwrap();
    assert!(kibibytes << 10 < 400 * MIB, "{peak}");
}

#[test]
fn a_backup_has_room_unless_the_node_warns() {
    if !is_on_small_disk(300) {
        return;
    }
    let cluster = Cluster::new(1);
    let node = node_with(&cluster, 30);
    // This is enough for the reserve and for one copy, but SQLite makes two.
    let filler = fill_disk(110 * MIB);
    wait_for_warning(&node, "enlarge its disk");
    let elsewhere = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let backup = || node.handle().write_backup(elsewhere.path().join("backup"));
    assert!(backup().unwrap_err().to_string().contains("which we keep for the log"));

    let warns = || node.handle().health().warnings.iter().any(|it| it.contains("of free space"));
    while warns() {
        let free_bytes = || node.handle().health().free_bytes;
        let before = free_bytes();
        release(&filler, MIB);
        wait_for("a new measurement", || (free_bytes() != before).then_some(()));
    }
    backup().unwrap();
}

#[test]
fn a_migration_that_fills_the_disk_does_not_blame_the_data() {
    if !is_on_small_disk(8) {
        return;
    }
    let mut replica =
        Replica::new(&["CREATE TABLE t (a)", "INSERT INTO t VALUES (zeroblob(40e6))"]);
    let error = macros::migrate(&mut replica.sql.db, 2).unwrap_err();
    assert_eq!(error.downcast::<io::Error>().unwrap().kind(), io::ErrorKind::StorageFull);
}

#[test]
fn the_room_for_a_snapshot_includes_the_changed_pages_that_are_still_in_the_cache() {
    let mut replica = Replica::new(&["CREATE TABLE t (a)"]);
    for _ in 0..20 {
        replica.sql.run(statements("INSERT INTO t VALUES (zeroblob(1 << 20))")).unwrap();
    }
    // This also empties SQLite's log, which would otherwise have the room already.
    replica.checkpoint();
    replica.sql.shrink().unwrap();
    replica.sql.run(statements("UPDATE t SET a = printf('%.*c', 1 << 20, 'y')")).unwrap();
    let [file, log] = ["db.sqlite", "db.sqlite-wal"].map(|name| replica.dir.path().join(name));
    let estimate = replica.sql.snapshot_space().unwrap();
    let log_before = size_of(&log);
    replica.checkpoint();
    let growth = size_of(&log) - log_before;
    assert!(growth > 10 * MIB);
    // The snapshot makes two copies after that. Each page in the log has a small header.
    assert!(estimate + MIB >= growth + 2 * size_of(&file), "{estimate}");
}
