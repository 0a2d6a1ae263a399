//! A short statement cannot take a gigabyte on every node, but large rows stay usable.

use crate::replicas::{Replica, Replicas, Sql, statements};
use little_raft_methods::macros::Durable;
use little_raft_sqlite::{Database, ErrorKind, Extend, macros};
use std::cell::Cell;

fn rows(count: u32) -> String {
    format!("WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT {count})")
}

#[test]
fn a_write_cannot_make_a_huge_value() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (a, b)"]).with_rules(3);
    replicas.call("INSERT INTO t VALUES (1, 1)");
    for sql in [
        "INSERT INTO t VALUES (zeroblob(2e8), 0)",
        "SELECT length(randomblob(2e8))",
        "UPDATE t SET a = printf('%.*c', 200000000, 'x')",
        "SELECT length(hex(zeroblob(7e7)))",
        "SELECT length(a || a || a) FROM (SELECT zeroblob(5e7) AS a)",
        "SELECT length(zeroblob(1e8)), length(zeroblob(1e8 + 1))",
    ] {
        assert_eq!(replicas.error_of(sql), ErrorKind::TooBig, "{sql}");
    }
    assert_eq!(replicas.call("SELECT * FROM t"), "1|1");
    // Only one node runs a read.
    assert_eq!(replicas.steady.sql.query("SELECT length(zeroblob(2e8))").unwrap(), "200000000");
    assert!(Database::in_memory(&["", "CREATE TABLE t AS SELECT zeroblob(2e8)"]).is_err());
}

#[test]
fn a_write_cannot_give_a_large_blob_to_many_rows() {
    thread_local!(static HAS_PROBED: Cell<bool> = const { Cell::new(false) });
    let extend: Extend = |sqlite| sqlite.function("probe", 1, |_| Ok(HAS_PROBED.replace(true)));
    let mut sql = Sql { db: Database::in_memory_with(&["CREATE TABLE t (a)"], extend).unwrap() };
    let mut run = |text: String| sql.run(statements(&text)).map_err(|error| error.kind());
    run("INSERT INTO t VALUES (0)".into()).unwrap();
    // The first statement ends before it can be interrupted, and the second must not reach its last row.
    let few = "INSERT INTO t SELECT zeroblob(7e7) FROM (VALUES (1), (2))";
    assert_eq!(run(few.into()), Err(ErrorKind::TooBig));
    let many = "INSERT INTO t SELECT zeroblob(1e6) FROM n WHERE i < 200 OR probe(i)";
    assert_eq!(run(format!("{} {many}", rows(200))), Err(ErrorKind::TooBig));
    assert!(!HAS_PROBED.get());
    let computed = format!("{} SELECT sum(length(zeroblob(1e6 + i))) FROM n", rows(200));
    assert_eq!(run(computed), Err(ErrorKind::TooBig));

    run(format!("{} INSERT INTO t SELECT zeroblob(1e4) FROM n", rows(199))).unwrap();
    run(format!("{} SELECT sum(length(zeroblob(999 - i % 2))) FROM n", rows(150_000))).unwrap();
    assert_eq!(run("SELECT count(*), max(length(a)) FROM t".into()).unwrap(), "200|10000");
}

#[test]
fn a_large_row_from_before_the_gate_can_be_read_updated_migrated_and_deleted() {
    let mut replica = Replica::new(&[
        "CREATE TABLE t (a, b)",
        "CREATE TABLE n (a, b, c); INSERT INTO n SELECT *, 3 FROM t; DROP TABLE t",
    ]);
    replica.sql.raise_rules(2).unwrap();
    replica.sql.run(statements("INSERT INTO t VALUES (zeroblob(135e6), 1)")).unwrap();
    replica.sql.raise_rules(3).unwrap();
    replica.restart(|_| {});
    let sql = &mut replica.sql;
    sql.run(statements("UPDATE t SET b = b + 1")).unwrap();
    macros::migrate(&mut sql.db, 2).unwrap();
    let deleted = sql.run(statements("DELETE FROM n RETURNING length(a), hex(substr(a, -1)), b"));
    assert_eq!(deleted.unwrap(), "135000000|00|2");
    for huge in ["zeroblob(2e8)", "printf('%.*c', 300000000, 'x')"] {
        let error = sql.run(statements(&format!("SELECT length({huge})"))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TooBig);
    }
}
