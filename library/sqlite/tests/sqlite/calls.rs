//! A call is a transaction, and only errors of the machine stop a node.

use crate::ledger::{Ledger, Refusal};
use crate::replicas::{Replica, Replicas, Sql, statements};
use crate::space::{DISK, rerun_on_small_disk};
use little_raft_methods::check::Check;
use little_raft_methods::macros::Durable;
use little_raft_methods::replicated;
use little_raft_methods::testing::{at, run_timers};
use little_raft_sqlite::{Database, ErrorKind, Result, macros, named_params};
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{env, fs};
use tempfile::TempDir;

const MIGRATIONS: &[&str] = &["CREATE TABLE numbers (n INTEGER UNIQUE)"];

struct Numbers {
    db: Database,
}

#[replicated(sqlite = MIGRATIONS)]
impl Numbers {
    pub fn add(&mut self, numbers: Vec<u64>) -> Result<()> {
        for number in numbers {
            assert_ne!(number, 13, "bad luck");
            self.db.execute(
                "INSERT INTO numbers VALUES (:n + 0 * :n)",
                named_params! {":n": number},
            )?;
        }
        Ok(())
    }

    /// Returns how many of the groups it could add.
    pub fn add_groups(&mut self, groups: Vec<Vec<u64>>) -> Result<usize> {
        let mut added = 0;
        for group in groups {
            added += usize::from(self.add(group).is_ok());
        }
        Ok(added)
    }

    pub fn all(&self) -> Result<Vec<u8>> {
        self.db.query_all("SELECT n FROM numbers ORDER BY n", [], |row| row.get(0))
    }

    fn next_cleanup(&self) -> Option<SystemTime> {
        let seconds = self.db.query_row("SELECT min(n) FROM numbers", [], |row| row.get(0));
        Some(UNIX_EPOCH + Duration::from_secs(seconds.ok()?))
    }

    #[call_at(next_cleanup)]
    fn clean_up(&mut self) -> Result<()> {
        self.db.execute("DELETE FROM numbers WHERE n <= unixepoch()", []).map(drop)
    }
}

fn numbers() -> Numbers {
    Numbers { db: Database::in_memory(MIGRATIONS).unwrap() }
}

#[test]
fn a_call_that_returns_an_error_or_panics_changes_nothing() {
    let mut numbers = numbers();
    numbers.add(vec![1]).unwrap();
    assert_eq!(numbers.add(vec![2, 1]).unwrap_err().kind(), ErrorKind::Duplicate);
    assert_eq!(numbers.add(vec![3, u64::MAX]).unwrap_err().kind(), ErrorKind::Conversion);
    assert!(catch_unwind(AssertUnwindSafe(|| numbers.add(vec![4, 13]))).is_err());
    numbers.add(vec![5]).unwrap();
    assert_eq!(numbers.all().unwrap(), [1, 5]);
}

#[test]
fn a_method_that_another_one_calls_is_a_transaction_of_its_own() {
    let mut numbers = numbers();
    assert_eq!(numbers.add_groups(vec![vec![1], vec![2, 1], vec![3]]), Ok(2));
    assert!(
        catch_unwind(AssertUnwindSafe(|| numbers.add_groups(vec![vec![4], vec![13]]))).is_err()
    );
    assert_eq!(numbers.all().unwrap(), [1, 3]);
}

#[test]
fn a_row_that_does_not_fit_its_rust_type_is_an_error_of_the_data() {
    let mut numbers = numbers();
    numbers.add(vec![1, 256]).unwrap();
    assert_eq!(numbers.all().unwrap_err().kind(), ErrorKind::Conversion);
}

#[test]
fn a_timer_is_a_transaction_at_the_cluster_time() {
    let mut numbers = numbers();
    numbers.add(vec![10, 20]).unwrap();
    let called = at(UNIX_EPOCH + Duration::from_secs(15), || run_timers(&mut numbers));
    assert_eq!(called, ["clean_up"]);
    assert_eq!(numbers.all().unwrap(), [20]);
}

#[test]
fn a_read_cannot_write() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (a)"]);
    replicas.call("INSERT INTO t VALUES (1)");
    // The statement is in the cache by now, so the authorizer would not see it.
    let error = replicas.steady.sql.query("INSERT INTO t VALUES (1)").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused);
}

#[test]
fn text_that_is_not_one_statement_is_an_error_of_the_data() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (a)"]);
    for sql in ["", "-- nothing", "SELECT 1; SELECT 2", "SELECT FROM", "INSERT INTO t VALUES (?)"] {
        let result = replicas.both(|state| state.run(vec![sql.into()]));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Sql, "{sql}");
    }
}

/// Runs a call that ignores its errors, and returns why it stopped the node all the same.
pub fn failure_in(state: &mut Sql, sql: &str) -> String {
    let call = AssertUnwindSafe(|| state.run_carelessly(statements(sql)));
    *catch_unwind(call).unwrap_err().downcast::<String>().unwrap()
}

#[test]
fn a_damaged_file_yields_no_snapshot_and_stops_the_node_even_if_the_method_ignores_errors() {
    let mut replica = Replica::new(&["CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(9000))"]);
    replica.restart(|path| {
        let connection = little_raft_sqlite::rusqlite::Connection::open(path).unwrap();
        let query = "SELECT (rootpage - 1) * page_size FROM sqlite_schema, pragma_page_size
            WHERE name = 't'";
        let offset = connection.query_row(query, [], |row| row.get(0)).unwrap();
        drop(connection);
        fs::File::options()
            .write(true)
            .open(path)
            .unwrap()
            .write_all_at(&[0xff; 8], offset)
            .unwrap();
    });
    let error = replica.sql.snapshot().unwrap()(&mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("is damaged"), "{error}");
    assert!(failure_in(&mut replica.sql, "SELECT * FROM t").contains("malformed"));
}

#[test]
fn a_full_disk_stops_the_node_even_if_the_method_ignores_errors() {
    let Some(dir) = env::var_os(DISK) else {
        return rerun_on_small_disk(1, "");
    };
    let mut state = Sql { db: macros::open(Path::new(&dir), &["CREATE TABLE t (a)"]).unwrap() };
    // The value must be larger than SQLite's cache, or nothing is written before a checkpoint.
    let failure = failure_in(&mut state, "INSERT INTO t VALUES (zeroblob(40e6))");
    assert!(failure.contains("disk is full"), "{failure}");
}

/// A state whose timer needs a temporary file to find out when it is due.
struct LargeTimer {
    db: Database,
}

#[replicated(sqlite = MIGRATIONS)]
impl LargeTimer {
    pub fn count(&self) -> Result<u64> {
        let sql = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)
            SELECT count(DISTINCT i || hex(zeroblob(50000))) FROM n";
        self.db.query_row(sql, [], |row| row.get(0))
    }

    fn next_ring(&self) -> Option<SystemTime> {
        Some(UNIX_EPOCH + Duration::from_secs(self.count().ok()?))
    }

    #[call_at(next_ring)]
    fn ring(&mut self) -> Result<()> {
        Ok(())
    }
}

#[test]
fn a_full_temporary_disk_fails_a_read_but_never_skips_a_timer() {
    if env::var_os(DISK).is_none() {
        return rerun_on_small_disk(1, &format!("export SQLITE_TMPDIR=${DISK}"));
    }
    let mut state = LargeTimer { db: Database::in_memory(MIGRATIONS).unwrap() };
    assert_eq!(state.count().unwrap_err().kind(), ErrorKind::TooBig);
    let failure = catch_unwind(AssertUnwindSafe(|| run_timers(&mut state))).unwrap_err();
    assert!(failure.downcast::<String>().unwrap().contains("disk is full"));
}

#[test]
fn a_large_call_needs_no_temporary_directory() {
    // These are all the places in which SQLite looks.
    const MAKE_READ_ONLY: &str = "
        unset SQLITE_TMPDIR TMPDIR
        for dir in /var/tmp /usr/tmp /tmp; do
            if [ -d $dir ]; then mount --rbind $dir $dir; mount -o remount,bind,ro $dir; fi
        done
        cd /tmp";
    let Some(dir) = env::var_os(DISK) else {
        return rerun_on_small_disk(1, MAKE_READ_ONLY);
    };
    let mut state = Sql { db: macros::open(Path::new(&dir), &["CREATE TABLE t (a)"]).unwrap() };
    state.run(statements("INSERT INTO t VALUES (zeroblob(200000))")).unwrap();
    state.run(statements("UPDATE t SET a = randomblob(200000)")).unwrap();
}

#[test]
fn the_ledger_moves_money_only_if_all_is_well() {
    let dir = TempDir::new().unwrap();
    let mut ledger: Ledger = little_raft_methods::macros::Durable::open(dir.path()).unwrap();
    ledger.open_account("ada", 100).unwrap();
    ledger.open_account("bob", 0).unwrap();
    assert_eq!(ledger.open_account("bob", 5), Err(Refusal::NameIsTaken));
    assert_eq!(ledger.transfer("ada", "eve", 1), Err(Refusal::NoSuchAccount));
    assert_eq!(ledger.transfer("ada", "bob", 101), Err(Refusal::NotEnoughMoney));
    assert!(matches!(ledger.transfer("ada", "bob", 0), Err(Refusal::Invalid(_))));
    assert_eq!(at(UNIX_EPOCH, || ledger.transfer("ada", "bob", 30)), Ok(1));
    assert_eq!([ledger.balance("ada"), ledger.balance("bob")], [Ok(Some(70)), Ok(Some(30))]);
    assert_eq!(ledger.payments("ada").unwrap(), [("1970-01-01 00:00:00".into(), "bob".into(), 30)]);
}

#[test]
fn the_ledger_passes_the_check() {
    Check::<Ledger>::new()
        .example("open_account", ("ada", 100))
        .example("open_account", ("bob", 0))
        .example("transfer", ("ada", "bob", 30))
        .run(0..1);
}
