//! What an operator can see and repair, and the idempotency keys, which should never need one.

use crate::cluster::{v1, v2};
use crate::support::{Cluster, gauge, make_leader, wait_for, wait_for_phase, wait_for_warning};
use little_raft_cluster::backup;
use little_raft_cluster::health::Phase;
use little_raft_methods::console::Value;
use little_raft_methods::{Advice, CallError, Consistency, Replicated, cli, replicated};
use little_raft_sqlite::{Database, Extensions, Result, rusqlite};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, thread};

const DAY: Duration = Duration::from_secs(86_400);

struct Jobs {
    db: Database,
}

#[replicated(sqlite = ["CREATE TABLE leased (job, until); CREATE TABLE ready (job UNIQUE)"])]
impl Jobs {
    fn next_end(&self) -> Result<Option<SystemTime>> {
        let until: Option<u64> =
            self.db.query_row("SELECT min(until) FROM leased", [], |row| row.get(0))?;
        Ok(until.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds)))
    }

    #[call_at(next_end)]
    fn end_leases(&mut self) -> Result<usize> {
        self.db.execute("INSERT INTO ready SELECT job FROM leased", [])?;
        self.db.execute("DELETE FROM leased", [])
    }
}

#[test]
fn status_shows_why_a_timer_fails_until_sql_repairs_the_data() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Jobs>(0);
    node.execute("INSERT INTO leased VALUES ('mail', 0.5), ('mail', 2)").wait().unwrap();
    wait_for_warning(&node, "Invalid column type");
    node.execute("UPDATE leased SET until = rowid").wait().unwrap();
    wait_for_warning(&node, "UNIQUE constraint failed");
    assert_eq!(gauge(&node, "overdue_timers"), 1);

    let first_job = node.read_when(Consistency::Stale, |jobs| {
        jobs.db.query_row("SELECT job FROM ready", [], |row| row.get::<_, String>(0)).ok()
    });
    let first_job = thread::spawn(|| first_job.wait());
    wait_for("the query to block", || (gauge(&node, "blocked_queries") == 1).then_some(()));
    assert_eq!(node.execute("DELETE FROM leased WHERE until = 2").wait().unwrap().changed, 1);
    assert_eq!(first_job.join().unwrap().unwrap(), "mail");
    assert_eq!(["overdue_timers", "blocked_queries"].map(|name| gauge(&node, name)), [0, 0]);

    let readme = include_str!("../../../methods/README.md");
    for name in node.handle().health().gauges.keys() {
        assert!(readme.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn a_statement_follows_the_rules_of_a_method_and_runs_on_every_node() {
    let cluster = Cluster::new(2);
    let [first, second] = cluster.start_all::<v1::Notes, 2>();
    let added = first.execute("INSERT INTO notes VALUES (1, random()) RETURNING *").wait().unwrap();
    assert!(matches!(first.query("DELETE FROM notes").wait(), Err(CallError::Invalid(_))));
    for statement in [
        "",
        "COMMIT",
        "DROP TABLE notes",
        "DELETE FROM little_raft_keys",
        "DELETE FROM notes WHERE id = ?",
        "DELETE FROM notes; SELECT 1",
        "WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1e9)
         DELETE FROM notes WHERE id < (SELECT max(i) FROM n)",
        "DELETE FROM notes RETURNING zeroblob(9000000)",
        "INSERT OR FAIL INTO notes VALUES (2, 'a'), (1, 'b')",
    ] {
        let result = first.execute(statement).wait();
        assert!(matches!(result, Err(CallError::Invalid(_))), "{statement}: {result:?}");
    }
    for node in [&first, &second] {
        assert_eq!(node.query("SELECT * FROM notes").wait().unwrap().rows, added.rows);
    }
    assert_eq!(
        second.query("SELECT * FROM notes WHERE false").wait().unwrap().columns,
        ["id", "text"]
    );
}

#[test]
fn a_restored_cluster_whose_migration_fails_waits_until_sql_repairs_it() {
    let old = Cluster::new(1);
    let node = old.start::<v1::Notes>(0);
    node.execute("INSERT INTO notes (text) VALUES ('milk'), ('milk!')").wait().unwrap();
    node.handle().write_backup(old.path("backup")).unwrap();
    assert_eq!(backup::verify(old.path("backup")).unwrap().version, Some(1));

    let (_cluster, node) = Cluster::restore::<v2::Notes>(&old.path("backup"));
    wait_for_warning(&node, "stays at version 1");
    wait_for_phase(&node, Phase::Waiting);
    assert_eq!(node.query("SELECT max(id) FROM notes").wait().unwrap().rows, [[Value::Integer(2)]]);
    node.execute("DELETE FROM notes WHERE id = 2").wait().unwrap();
    node.migrate().wait().unwrap();
    wait_for_phase(&node, Phase::Serving);
}

/// Unless the key is known, this fails at the second time, because the text is a duplicate.
fn add_once(node: &Replicated<v1::Notes>, text: &str, lifetime: Duration) -> Option<i64> {
    node.client().with_key(text, lifetime).add(text).wait().unwrap().ok()
}

#[test]
fn keys_take_no_memory_and_survive_a_restart_a_join_and_a_restore() {
    let mut cluster = Cluster::new(1);
    cluster.config = cluster.config.joining();
    let node = cluster.start_with(0, |store| store.with_max_key_bytes(1));
    let add_all = |node: &_| ["a", "b"].map(|text| add_once(node, text, Duration::MAX).unwrap());
    assert_eq!(add_all(&node), [1, 2]);
    // This makes SQLite drop its open transaction, right before the keys go into it.
    node.execute("INSERT OR ROLLBACK INTO notes VALUES (1, 'c')").wait().unwrap_err();
    node.handle().snapshot().wait().unwrap();
    node.handle().write_backup(cluster.path("backup")).unwrap();
    drop(node);
    let (_restored, restored) = Cluster::restore(&cluster.path("backup"));
    for node in &[cluster.start(0), cluster.join(), restored] {
        wait_for_phase(node, Phase::Serving);
        assert_eq!(add_all(node), [1, 2]);
        assert_eq!(gauge(node, "idempotency_keys"), 2);
    }
}

#[test]
fn recover_finds_the_keys_and_the_writes_since_the_checkpoint_and_changes_nothing() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all::<v1::Notes, 2>();
    assert_eq!(add_once(&nodes[0], "first", DAY), Some(1));
    nodes[0].handle().snapshot().wait().unwrap();
    let path = |name| cluster.path(name).display().to_string();
    let [node, other] = nodes;
    drop(node);
    // The stop has made a checkpoint. We put it back later, as if the node had been killed.
    let checkpoint = Command::new("cp").args(["-a", &path("0/state"), &path("state")]).status();
    assert!(checkpoint.unwrap().success());
    let node = cluster.start::<v1::Notes>(0);
    assert_eq!(add_once(&node, "second", DAY), Some(2));
    drop([node, other]);
    fs::remove_dir_all(path("0/state")).unwrap();
    fs::rename(path("state"), path("0/state")).unwrap();

    let recover = ["notes", "recover", &path("backup"), &path("0"), "--accept-loss"];
    assert_eq!(cli::main::<v1::Notes>(recover, |_| Ok(())), ExitCode::SUCCESS);
    let (_restored, restored) = Cluster::restore(&cluster.path("backup"));
    let [original, _other] = cluster.start_all::<v1::Notes, 2>();
    for node in [restored, original] {
        wait_for_phase(&node, Phase::Serving);
        let ids = ["first", "second", "third"].map(|text| add_once(&node, text, DAY).unwrap());
        assert_eq!(ids, [1, 2, 3]);
    }
}

#[test]
fn a_stored_key_expires_on_time_however_many_others_have_yet_to_be_deleted() {
    static DAYS: AtomicU32 = AtomicU32::new(0);
    let clock = || SystemTime::now() + DAY * DAYS.load(SeqCst);
    let mut cluster = Cluster::new(1);
    cluster.config.consistency_check_interval = None;
    let node = cluster.start_with::<v1::Notes>(0, |store| store.with_clock(clock));
    assert_eq!(add_once(&node, "long", 3 * DAY), Some(1));
    let call = |key: u32| node.client().with_key(&key.to_string(), DAY).remove(0);
    for call in Vec::from_iter((0..7000).map(call)) {
        call.wait().unwrap().unwrap();
    }
    assert_eq!(add_once(&node, "brief", DAY), Some(2));
    node.handle().snapshot().wait().unwrap();

    DAYS.store(2, SeqCst);
    let is_later = || {
        node.read(Consistency::Linearizable, |_| {
            little_raft_methods::now() > SystemTime::now() + DAY
        })
    };
    wait_for("the new time", || is_later().wait().unwrap().then_some(()));
    assert_eq!(add_once(&node, "brief", DAY), None);
    wait_for("the deletions", || {
        assert_eq!(add_once(&node, "long", DAY), Some(1));
        node.handle().snapshot().wait().unwrap();
        (gauge(&node, "idempotency_keys") == 2).then_some(())
    });
}

#[test]
fn a_statement_whose_dry_run_is_slow_or_fails_never_reaches_the_log() {
    static RUNS: AtomicU32 = AtomicU32::new(0);

    fn extend(sqlite: &mut Extensions) -> rusqlite::Result<()> {
        sqlite.function("nap", 1, |call| {
            RUNS.fetch_add(1, SeqCst);
            thread::sleep(Duration::from_millis(call.get(0)?));
            Ok(1)
        })
    }

    struct Naps {
        db: Database,
    }

    #[replicated(sqlite = ["CREATE TABLE t (a UNIQUE)"], extensions = extend)]
    impl Naps {}

    let cluster = Cluster::new(1);
    let node = cluster.start::<Naps>(0);
    for values in ["(nap(2100))", "(1), (nap(0))"] {
        node.execute(&format!("INSERT INTO t VALUES {values}")).wait().unwrap_err();
        assert_eq!(RUNS.swap(0, SeqCst), 1);
    }
}

#[test]
fn a_statement_that_never_gets_to_its_dry_run_has_definitely_failed() {
    let mut cluster = Cluster::new(2);
    cluster.config.call_timeout = Duration::from_secs(1);
    let [node, other] = cluster.start_all::<v1::Notes, 2>();
    wait_for("a statement", || node.execute("DELETE FROM notes").wait().ok());
    make_leader(&node);
    drop(other);
    let error = node.execute("DELETE FROM notes").wait().unwrap_err();
    assert_ne!(error.advice(), Advice::OutcomeUnknown, "{error:?}");
}
